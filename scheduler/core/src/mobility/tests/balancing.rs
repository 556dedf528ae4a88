//! Tests of balancing, packing and balancing advice.

use super::*;
use berth_model::availability::BalancingGoal;
use berth_model::{Admission, Bytes, ClusterPolicy, MilliCpus, Resources};

impl World {
    fn automatic(mut self, goal: BalancingGoal) -> World {
        self.cell.change_availability(|policy| {
            (policy.balancing.mode, policy.balancing.goal) = (BalancingMode::Automatic, goal);
        });
        self
    }

    /// Advances time and reports usage every ten seconds. `cpu(vm, second)` gives the millicores.
    fn trace(&mut self, seconds: u64, cpu: impl Fn(u8, u64) -> u64) {
        for second in (0..seconds).step_by(10) {
            for (n, host) in (1..).zip(self.hosts()) {
                let used = Resources { cpu: MilliCpus(cpu(n, second)), memory: Bytes::mib(100) };
                let now = self.now();
                self.usage.note(&self.cell.fleet, host_id(host), &[(vm_id(n), used)], now);
            }
            self.advance(10);
        }
    }

    fn counts(&self) -> [usize; 3] {
        [1, 2, 3].map(|host| self.hosts().iter().filter(|on| **on == host).count())
    }

    fn advice(&self) -> Advice {
        advise(&self.cell.fleet, &self.usage, CLUSTER, self.now()).unwrap()
    }
}

const SKEWED: [(u8, &str); 6] = [(1, ""), (1, ""), (1, ""), (1, ""), (2, ""), (2, "")];
const EVEN: [(u8, &str); 4] = [(1, ""), (1, ""), (2, ""), (2, "")];

#[test]
fn skewed_cluster_is_balanced_once_after_imbalance_persists() {
    let mut world = World::new(3, &SKEWED).automatic(BalancingGoal::Reservations);
    world.advance(55);
    assert_eq!(world.causes(), []);
    world.advance(3600);
    assert_eq!((world.counts(), world.causes()), ([2, 2, 2], vec![Cause::Balance; 2]));
}

#[test]
fn advice_lists_proposed_moves_without_migrating() {
    let mut world = World::new(3, &SKEWED);
    world.cell.change_availability(|policy| policy.balancing.goal = BalancingGoal::Use);
    world.advance(200);
    let advice = world.advice();
    assert_eq!((world.causes(), advice.goal), (Vec::new(), BalancingGoal::Reservations));
    assert_eq!((advice.proposals.len(), advice.after.sum()), (2, 0));
    let text = "part of a plan that reduces the imbalance of reservations from 81.6 % to 0.0 %";
    assert_eq!(advice.proposals[0].reason.text, text);
    world.cell.change_availability(|policy| policy.balancing.mode = BalancingMode::Off);
    assert_eq!(world.advice().proposals, []);
}

#[test]
fn imbalance_below_threshold_causes_no_moves() {
    for (threshold, moves) in [(1, 0), (3, 1)] {
        let mut world = World::new(2, &[(1, ""); 3]).automatic(BalancingGoal::Use);
        world.cell.change_availability(|policy| policy.balancing.threshold = threshold);
        world.trace(600, |_, _| 500);
        assert_eq!(world.causes().len(), moves, "threshold {threshold}");
    }
}

#[test]
fn uneven_but_lightly_loaded_hosts_are_not_balanced() {
    let mut world = World::new(2, &[(1, ""); 3]).automatic(BalancingGoal::Use);
    world.trace(600, |_, _| 400);
    assert_eq!(world.causes(), []);
}

#[test]
fn balancing_respects_labels_and_rules_and_pauses_while_disarmed() {
    let vms = [(1, "berth.ha.move=never"), (1, "home=x"), (1, "app=a"), (1, "app=a")];
    let mut world = World::new(3, &vms).automatic(BalancingGoal::Reservations);
    world.apply(prefer("home=x", 1));
    world.apply(rule(1, "app=a", TOGETHER));
    world.cell.change_availability(|policy| policy.armed = false);
    world.advance(200);
    assert_eq!(world.causes(), []);
    world.cell.change_availability(|policy| policy.armed = true);
    world.advance(600);
    assert_eq!(world.hosts(), [1, 1, 2, 2]);
}

#[test]
fn balancing_by_usage_needs_measurements_and_spreads_sustained_load() {
    let mut world = World::new(2, &EVEN).automatic(BalancingGoal::Use);
    world.trace(900, |n, _| if n <= 2 { 1000 } else { 10 });
    assert_eq!((world.causes().len(), world.hosts()[0] == world.hosts()[1]), (1, false));
    let mut unmeasured = World::new(3, &SKEWED).automatic(BalancingGoal::Use);
    unmeasured.advance(200);
    assert_eq!(unmeasured.causes(), []);
}

#[test]
fn oscillating_load_does_not_cause_migration_thrashing() {
    for half_period in [20, 50, 130, 600, 1500] {
        // The high load alternates between the VMs of the two hosts, so no migration improves the
        // balance for long.
        let mut world = World::new(2, &EVEN).automatic(BalancingGoal::Use);
        for turn in 0..7200 / half_period {
            let (hosts, busy) = (world.hosts(), 1 + (turn % 2) as u8);
            world.trace(
                half_period,
                |n, _| if hosts[usize::from(n) - 1] == busy { 1000 } else { 10 },
            );
        }
        let moves: Vec<&Migration> = world.cell.fleet.ended_migrations().collect();
        for (position, one) in moves.iter().enumerate() {
            let next = moves[position + 1..].iter().find(|next| next.container == one.container);
            let after_ms = next.map_or(u64::MAX, |next| next.since.0 - one.since.0);
            assert!(
                after_ms >= 3_600_000,
                "migrated again after {after_ms} ms, half period {half_period}"
            );
        }
        assert!(half_period < 600 || !moves.is_empty(), "sustained load must cause a migration");
        assert!(
            half_period > 60 || moves.is_empty(),
            "{} migrations with half period {half_period}",
            moves.len()
        );
    }
}

#[test]
fn balancing_respects_hourly_move_budget_per_vm() {
    let vms = [(1, ""), (1, "berth.ha.move=never"), (2, "berth.ha.move=never")];
    for (budget, moves) in [(1, 1), (2, 2)] {
        let mut world = World::new(2, &vms).automatic(BalancingGoal::Use);
        world.cell.change_availability(|policy| policy.balancing.moves_per_hour = budget);
        world.trace(300, |n, _| if n == 3 { 10 } else { 1000 });
        world.cell.host(3, Cell::mobile_facts(3));
        world.trace(1500, |_, _| 1000);
        assert_eq!(world.causes().len(), moves);
    }
}

#[test]
fn packing_empties_hosts_but_preserves_failover_capacity() {
    let vms = [(1, ""), (1, ""), (2, ""), (3, "")];
    let mut world = World::new(3, &vms).automatic(BalancingGoal::Pack);
    assert_eq!(world.advice().could_be_emptied.len(), 2);
    world.advance(600);
    assert_eq!(world.counts(), [4, 0, 0]);

    let mut world = World::new(3, &vms).automatic(BalancingGoal::Pack);
    let (cpu, memory) = (MilliCpus::whole(1), Bytes::gib(1));
    let admission = Admission::Slots { cpu, memory, failures: 3 };
    let policy =
        ClusterPolicy { admission, ..world.cell.fleet.cluster(CLUSTER).unwrap().policy.clone() };
    world.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy });
    world.advance(200);
    assert_eq!(world.causes(), []);
}

#[test]
fn cancelled_advice_and_drain_status_search_for_no_target() {
    let world = World::new(3, &SKEWED);
    let (fleet, now) = (&world.cell.fleet, world.now());
    let advice = |stop: bool| advise_until(fleet, &world.usage, CLUSTER, now, &|| stop).unwrap();
    assert_eq!([false, true].map(|stop| advice(stop).proposals.len()), [2, 0]);
    let unplanned = |stop: bool| {
        let left = drain_status_until(fleet, host_id(1), now, &|| stop).unwrap().left;
        left.iter().filter(|(_, leaving)| *leaving == Leaving::Later).count()
    };
    assert_eq!([false, true].map(unplanned), [0, 4]);
}
