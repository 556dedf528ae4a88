//! Tests of rolling maintenance. Each host has room for four container VMs.

use super::*;
use berth_model::rolling::HostPhase::{
    Done, Drained, Draining, Failed, Pending, Returning, Skipped, Working,
};
use berth_model::rolling::{HostPhase, HostStep, RollingOptions, RollingState, RollingStep};
use berth_model::{Admission, ClusterPolicy, Incarnation, change::Answer};

const OPTIONS: RollingOptions = RollingOptions {
    parallel: 10,
    timeout_seconds: 60,
    settle_seconds: 5,
    uses_failover_capacity: false,
};

impl World {
    fn step(&mut self, step: RollingStep) -> Answer {
        self.cell.apply_as_system(CommandBody::RollMaintenance { cluster: CLUSTER, step })
    }

    fn step_host(&mut self, host: u8, step: HostStep) -> Answer {
        self.step(RollingStep::Host { host: host_id(host), step })
    }

    fn start(&mut self, options: RollingOptions) {
        let hosts = self.cell.fleet.hosts().map(|host| host.id).collect();
        self.step(RollingStep::Start { hosts, options, reopens_first: false }).unwrap();
    }

    /// Advances with a new leader in every second, and without a tool.
    fn roll(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.mover = Mover::default();
            self.roll_with_same_leader();
        }
    }

    fn roll_with_same_leader(&mut self) {
        for step in self.mover.plan_rolling(&self.cell.fleet, self.now()) {
            self.cell.apply_as_system(step).unwrap();
        }
        self.advance(1);
    }

    /// Works on every drained host until the maintenance ends. Returns the most hosts that were active.
    fn work(&mut self) -> usize {
        let mut most = 0;
        for _ in 0..200 {
            self.roll_with_same_leader();
            most = most.max(self.phases().iter().filter(|phase| phase.is_active()).count());
            for (host, _) in (1..).zip(self.phases()).filter(|(_, phase)| *phase == Drained) {
                self.step_host(host, claim("a")).unwrap();
                self.step_host(host, finish("a")).unwrap();
            }
        }
        most
    }

    fn phases(&self) -> Vec<HostPhase> {
        self.cell
            .fleet
            .rolling_maintenance(CLUSTER)
            .unwrap()
            .hosts
            .iter()
            .map(|it| it.phase)
            .collect()
    }

    fn state(&self) -> (RollingState, &str) {
        let rolling = self.cell.fleet.rolling_maintenance(CLUSTER).unwrap();
        (rolling.state, &rolling.reason)
    }

    fn in_maintenance(&self) -> Vec<u8> {
        self.cell.fleet.hosts().filter(|it| it.maintenance).map(|it| it.id.as_bytes()[0]).collect()
    }

    fn tolerate(&mut self, admission: Admission) {
        let policy =
            ClusterPolicy { admission, ..self.cell.fleet.cluster(CLUSTER).unwrap().policy.clone() };
        self.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy });
    }
}

fn claim(worker: &str) -> HostStep {
    HostStep::Claim { worker: worker.to_owned() }
}

fn finish(worker: &str) -> HostStep {
    HostStep::Finish { worker: worker.to_owned() }
}

fn pause(paused: bool) -> RollingStep {
    RollingStep::Change { paused: Some(paused), parallel: None }
}

fn one_on_each(hosts: u8, labels: &str) -> World {
    World::new(hosts, &Vec::from_iter((1..=hosts).map(|host| (host, labels))))
}

#[test]
fn hosts_at_once_are_limited_by_the_limit_capacity_failover_capacity_and_rules() {
    let check = |expected: usize, parallel: u32, set_up: fn(&mut World)| {
        let mut world = one_on_each(8, "app=web");
        set_up(&mut world);
        world.start(RollingOptions { parallel, ..OPTIONS });
        assert_eq!((world.work(), world.state()), (expected, (RollingState::Done, "")));
        assert_eq!((world.hosts().len(), world.in_maintenance()), (8, Vec::new()));
    };
    check(3, 3, |_| {});
    check(5, 10, |_| {});
    check(5, 10, |world| world.tolerate(Admission::HostFailures { count: 1 }));
    check(3, 10, |world| {
        world.apply(rule(1, "app=web", RuleKind::AtMost { scope: Scope::Host, count: 2 }))
    });
}

#[test]
fn failover_capacity_is_used_only_on_request_and_for_one_host() {
    let mut world = World::new(3, &[(1, ""), (1, ""), (2, ""), (2, ""), (3, ""), (3, "")]);
    world.tolerate(Admission::HostFailures { count: 1 });
    world.start(OPTIONS);
    assert_eq!((world.work(), world.state().0), (0, RollingState::Stopped));
    assert!(world.state().1.contains("--use-failover-capacity"), "{:?}", world.state());
    world.step(RollingStep::Cancel).unwrap();
    world.start(RollingOptions { uses_failover_capacity: true, ..OPTIONS });
    assert_eq!((world.work(), world.state().0), (1, RollingState::Done));
}

#[test]
fn host_is_claimed_by_one_worker_only_when_empty_and_not_while_paused() {
    let mut world = one_on_each(2, "");
    world.start(OPTIONS);
    world.roll(1);
    assert_eq!(world.phases(), [Draining, Pending]);
    world.step_host(1, claim("a")).unwrap_err();
    world.step(pause(true)).unwrap();
    world.roll(3);
    assert_eq!(world.phases(), [Drained, Pending]);
    world.step_host(1, claim("a")).unwrap_err();
    world.step(pause(false)).unwrap();
    for _ in 0..2 {
        world.step_host(1, claim("a")).unwrap();
    }
    assert!(world.step_host(1, claim("b")).unwrap_err().to_string().contains("claimed by a"));
    world.step_host(1, finish("b")).unwrap_err();
    world.step_host(1, HostStep::Retry).unwrap();
    world.roll(1);
    world.step_host(1, claim("b")).unwrap();
    world.step_host(1, finish("a")).unwrap_err();
    world.step_host(1, finish("b")).unwrap();
    world.step(pause(true)).unwrap();
    world.roll(4);
    assert_eq!((world.phases(), world.in_maintenance()), (vec![Returning, Pending], vec![1]));
    world.roll(9);
    assert_eq!((world.phases(), world.in_maintenance()), (vec![Done, Pending], vec![]));
}

#[test]
fn host_that_does_not_return_stops_the_maintenance_until_it_is_resumed() {
    for has_finished in [false, true] {
        let mut world = one_on_each(3, "");
        world.start(RollingOptions { parallel: 1, ..OPTIONS });
        world.roll(3);
        world.step_host(1, claim("a")).unwrap();
        world.cell.silence(1);
        if has_finished {
            world.step_host(1, finish("a")).unwrap();
        }
        world.roll(59);
        assert_eq!(world.state().0, RollingState::Running);
        world.roll(10);
        let reason = "host host-1: it did not return within 60 s: it is unresponsive";
        assert_eq!(
            (world.phases(), world.state()),
            (vec![Failed, Pending, Pending], (RollingState::Stopped, reason))
        );
        world.cell.host(1, Cell::mobile_facts(1));
        world.step(pause(false)).unwrap();
        assert_eq!(
            (world.work(), world.state().0, world.in_maintenance()),
            (1, RollingState::Done, vec![])
        );
    }
}

#[test]
fn failure_of_another_host_prevents_claims_and_stops_the_maintenance() {
    let mut world = World::new(3, &[]);
    world.start(RollingOptions { parallel: 1, ..OPTIONS });
    world.roll(2);
    world.cell.silence(3);
    world.step_host(1, claim("a")).unwrap_err();
    world.roll(1);
    assert_eq!(world.state(), (RollingState::Stopped, "host host-3 has become unresponsive"));
    world.step(pause(false)).unwrap();
    world.work();
    assert_eq!(
        (world.phases(), world.state().0),
        (vec![Done, Done, Pending], RollingState::Stopped)
    );
    world.step_host(3, HostStep::Skip).unwrap();
    assert_eq!(world.state().0, RollingState::Done);
}

#[test]
fn host_with_an_immovable_vm_is_never_drained_and_does_not_hold_up_the_others() {
    let mut world = World::new(3, &[(1, "berth.ha.move=never")]);
    world.apply(maintenance(3, true));
    world.start(OPTIONS);
    world.work();
    assert_eq!((world.phases(), world.in_maintenance()), (vec![Pending, Done, Done], vec![3]));
    assert!(
        world.state().1.contains("host-1 cannot be drained: container vm-1"),
        "{:?}",
        world.state()
    );
}

#[test]
fn cancel_and_skip_return_only_unclaimed_hosts_and_undrain_stops_the_maintenance() {
    let mut world = World::new(5, &[]);
    world.start(OPTIONS);
    world.roll(2);
    [1, 2].into_iter().for_each(|host| drop(world.step_host(host, claim("a")).unwrap()));
    [2, 3].into_iter().for_each(|host| drop(world.step_host(host, HostStep::Skip).unwrap()));
    world.apply(maintenance(4, false));
    assert_eq!(world.state().0, RollingState::Stopped);
    world.step(RollingStep::Cancel).unwrap();
    assert_eq!(
        (world.phases(), world.in_maintenance()),
        (vec![Working, Skipped, Skipped, Failed, Pending], vec![1, 2])
    );
    world.step_host(1, finish("a")).unwrap();
    world.roll(7);
    assert_eq!((world.in_maintenance(), world.state().0), (vec![2], RollingState::Cancelled));
}

#[test]
fn drain_of_the_cluster_neither_opens_a_claimed_host_nor_is_ended_by_a_finished_one() {
    let mut world = World::new(3, &[]);
    world.start(RollingOptions { parallel: 2, ..OPTIONS });
    world.roll(2);
    [1, 2].into_iter().for_each(|host| drop(world.step_host(host, claim("a")).unwrap()));
    world.step(pause(true)).unwrap();
    world.apply(CommandBody::DrainCluster { cluster: CLUSTER, to: None, move_pinned: false });
    world.step_host(1, finish("a")).unwrap();
    world.roll(7);
    assert_eq!(world.in_maintenance(), [1, 2, 3]);
    world.apply(CommandBody::UndrainCluster { cluster: CLUSTER });
    assert_eq!(world.in_maintenance(), [2]);
    world.step_host(2, finish("a")).unwrap();
    world.roll(7);
    assert_eq!((world.phases(), world.in_maintenance()), (vec![Done, Done, Pending], vec![]));
}

fn with_replicas(hosts: u8, replicas: u8) -> World {
    let mut world = World::new(hosts, &[]);
    for n in 1..=replicas {
        let (mut facts, address) = (Cell::mobile_facts(n), format!("192.0.2.{n}"));
        facts.labels.insert(berth_model::network::ADDRESSES_LABEL.to_owned(), address.clone());
        world.cell.host(n, facts);
        let (nodes, newest) = (format!("{address}:7121").parse().unwrap(), FeatureLevel::NEWEST);
        world.apply(CommandBody::ReplicaSpeaks {
            replica: n.into(),
            newest,
            nodes,
            certified_at: Timestamp(0),
        });
    }
    world
}

#[test]
fn host_whose_scheduler_the_majority_needs_is_not_drained() {
    for (replicas, first) in [(3, Pending), (5, Drained)] {
        let mut world = with_replicas(replicas, replicas);
        world.cell.silence(replicas);
        world.start(OPTIONS);
        world.roll(5);
        assert_eq!(world.phases()[0], first, "{replicas} replicas");
    }
}

#[test]
fn only_one_host_with_a_scheduler_replica_is_out_of_service() {
    let mut world = with_replicas(3, 2);
    world.start(OPTIONS);
    world.roll(5);
    assert_eq!(world.phases(), [Drained, Pending, Drained]);
    world.work();
    assert_eq!(world.state().0, RollingState::Done);
}

#[test]
fn maintenance_survives_a_snapshot_skips_a_removed_host_and_is_stopped_by_a_restore() {
    let mut world = World::new(2, &[]);
    world.cell.silence(2);
    world.start(OPTIONS);
    world.apply(CommandBody::RemoveHost { host: host_id(2) });
    world.roll(3);
    let hash = world.cell.fleet.state_hash();
    world.cell.fleet = Fleet::decode(&world.cell.fleet.encode()).unwrap();
    assert_eq!((world.phases(), world.cell.fleet.state_hash()), (vec![Drained, Skipped], hash));
    world.cell.fleet.start_new_incarnation(world.cell.index, Incarnation(9));
    world.cell.fleet.check_invariants().unwrap();
    assert_eq!(world.state().0, RollingState::Stopped);
}

#[test]
fn maintenance_of_an_operator_outlasts_a_turn_a_cluster_drain_and_a_reboot() {
    for close in [maintenance(1, true), drain(1)] {
        let mut world = World::new(2, &[]);
        world.start(OPTIONS);
        world.roll(2);
        world.apply(close.clone());
        world.work();
        assert_eq!((world.state().0, world.in_maintenance()), (RollingState::Done, vec![1]));

        let mut world = World::new(2, &[]);
        world.apply(CommandBody::DrainCluster { cluster: CLUSTER, to: None, move_pinned: false });
        world.apply(close.clone());
        world.apply(CommandBody::UndrainCluster { cluster: CLUSTER });
        assert_eq!(world.in_maintenance(), [1]);

        let mut world = World::new(2, &[]);
        world.apply(CommandBody::ShutDownHost { host: host_id(1), reboot: true, policy: None });
        world.apply(close);
        world.cell.silence(1);
        world.cell.host(1, Cell::mobile_facts(1));
        assert_eq!(world.in_maintenance(), [1]);
    }
}

#[test]
fn turn_waits_a_limited_time_for_a_starting_vm() {
    let mut world = one_on_each(2, "");
    world.cell.create(9, 100, demand());
    world.cell.start(9, 1);
    world.start(OPTIONS);
    for (wait_ms, steps) in [(1000, 0), (31_000, 1)] {
        let now = crate::mobility::later(world.cell.fleet.time(), wait_ms);
        assert_eq!(world.mover.plan_rolling(&world.cell.fleet, now).len(), steps);
    }
}

#[test]
fn empty_host_is_offered_once_it_has_reset_its_connections_or_at_the_timeout() {
    use berth_model::network::{CONNECTIONS_RESET_LABEL, RESETS_CONNECTIONS_LABEL};
    let label = |world: &mut World, host: u8, name: &str| {
        let facts = &world.cell.fleet.host(host_id(host)).unwrap().facts;
        let mut facts = berth_model::HostFacts::clone(facts);
        facts.labels.insert(name.to_owned(), "1".to_owned());
        world.cell.host(host, facts);
    };
    let mut world = World::new(4, &[]);
    (1..=2).for_each(|host| label(&mut world, host, RESETS_CONNECTIONS_LABEL));
    world.start(RollingOptions { parallel: 2, ..OPTIONS });
    world.roll(10);
    assert_eq!(world.phases()[..2], [Draining; 2]);
    label(&mut world, 1, CONNECTIONS_RESET_LABEL);
    world.roll(1);
    assert_eq!(world.phases()[..2], [Drained, Draining]);
    world.roll(OPTIONS.timeout_seconds.into());
    assert_eq!(world.phases()[..2], [Drained; 2]);
}
