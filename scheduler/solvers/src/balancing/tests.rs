//! Checks balancing plans by replaying them in a model, and compares them with a plain greedy
//! planner.

use super::*;
use berth_model::{Bytes, MilliCpus, Resources};
use proptest::prelude::*;

fn amount(cpu: u64, memory: u64) -> Resources {
    Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) }
}

fn host(cpu: u64, memory: u64) -> HostRow {
    HostRow {
        size: amount(cpu, memory),
        limit: amount(cpu, memory),
        held_load: Resources::default(),
        held_charge: Resources::default(),
        may_give: true,
        may_receive: true,
    }
}

fn vm(host: usize, cpu: u64, memory: u64) -> VmRow {
    let load = amount(cpu, memory);
    VmRow { host, load, charge: load, memory: Bytes(memory), movable: true }
}

/// Balancing settings under which any reduction of the imbalance justifies a move, so that tests
/// can use small numbers.
const EAGER: Settings = Settings {
    threshold: 0,
    target: 0,
    cost_per_move: 1,
    cost_per_gib: 0,
    moves: 1_000,
    passes: 8,
};

fn anywhere(_: usize, _: usize, _: &[usize]) -> bool {
    true
}

#[test]
fn loaded_host_moves_half_its_load_to_idle_host() {
    let hosts = [host(10, 10); 2];
    let vms = [vm(0, 3, 3), vm(0, 3, 3)];
    let plan = plan(&hosts, &vms, &EAGER, anywhere);
    assert_eq!(plan.moves.len(), 1);
    assert_eq!(plan.before.sum(), 600_000);
    assert_eq!(plan.after.sum(), 0);
}

#[test]
fn imbalance_within_threshold_plans_no_moves() {
    let hosts = [host(100, 100); 2];
    let vms = [vm(0, 30, 30), vm(0, 5, 5), vm(0, 5, 5), vm(1, 30, 30)];
    let settings = Settings { threshold: 100_000, ..EAGER };
    assert_eq!(plan(&hosts, &vms, &settings, anywhere).moves, []);
    let settings = Settings { threshold: 99_999, ..EAGER };
    assert_eq!(plan(&hosts, &vms, &settings, anywhere).moves.len(), 1);
}

#[test]
fn large_vm_is_not_moved_for_small_balance_gain() {
    let hosts = [host(1_000, 1 << 40); 2];
    let vms = [VmRow { memory: Bytes::gib(500), ..vm(0, 10, 0) }];
    let settings = Settings { cost_per_gib: 100, ..EAGER };
    assert_eq!(plan(&hosts, &[vms[0], vm(0, 10, 0)], &settings, anywhere).moves[0].vm, 1);
    let settings = Settings { cost_per_gib: 10_000, ..EAGER };
    assert_eq!(plan(&hosts, &[vms[0], vms[0]], &settings, anywhere).moves, []);
}

#[test]
fn idle_but_fully_allocated_host_receives_no_vms() {
    let mut hosts = [host(10, 10); 2];
    hosts[1].held_charge = amount(9, 9);
    let vms = [vm(0, 3, 3), vm(0, 3, 3)];
    assert_eq!(plan(&hosts, &vms, &EAGER, anywhere).moves, []);
}

#[test]
fn out_of_range_setting_is_named_in_error() {
    assert_eq!(Settings::default().validate(), Ok(()));
    let settings = Settings { target: 200_000, ..Settings::default() };
    let error = settings.validate().map_err(|error| error.to_string());
    let text = "balancing setting target is 200000; it must be between 0 and 100000";
    assert_eq!(error, Err(text.to_owned()));
}

/// A local linear congruential generator, so that the benchmark cluster never changes with a crate
/// upgrade.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

/// Builds a cluster in which a third of the hosts run two thirds of the container VMs. Every VM
/// uses less than its allocation.
fn skewed(count: usize, container_vms: usize) -> (Vec<HostRow>, Vec<VmRow>) {
    const SHAPES: [(u64, u64); 6] = [(1, 2), (1, 4), (2, 4), (2, 8), (4, 8), (4, 16)];
    let size = amount(64_000, Bytes::gib(256).0);
    let hosts = vec![HostRow { size, limit: size, ..host(0, 0) }; count];
    let mut rng = Lcg(7);
    let mut free = vec![size; count];
    let mut vms = Vec::new();
    let busy = count as u64 / 3;
    while vms.len() < container_vms {
        let (cpu, memory) = SHAPES[rng.below(6) as usize];
        let charge = amount(cpu * 1000, Bytes::gib(memory).0);
        let to_busy = rng.below(3) > 0;
        let first =
            if to_busy { rng.below(busy) } else { busy + rng.below(count as u64 - busy) } as usize;
        let at = (0..count)
            .map(|step| (first + step) % count)
            .find(|&at| free[at].cpu >= charge.cpu && free[at].memory >= charge.memory);
        let Some(at) = at else { panic!("the cluster is too small for this test") };
        free[at] = free[at] - charge;
        let used = 20 + rng.below(80);
        let load = amount(charge.cpu.0 * used / 100, charge.memory.0 * (60 + rng.below(40)) / 100);
        vms.push(VmRow { host: at, load, charge, memory: charge.memory, movable: true });
    }
    (hosts, vms)
}

/// Baseline greedy planner: repeats the best single move until the imbalance is at most `until`.
/// Returns the number of moves and the final imbalance.
fn greedy_baseline(hosts: &[HostRow], vms: &[VmRow], until: u64) -> (usize, u64) {
    let mut state = super::state::BalanceState::new(hosts, vms);
    let mut moves = 0;
    loop {
        let now = state.spread();
        if state.imbalance().sum() <= until {
            return (moves, state.imbalance().sum());
        }
        let mut best: Option<(u64, usize, usize)> = None;
        for vm in 0..vms.len() {
            for to in 0..hosts.len() {
                if state.may_move(vm, to) {
                    let after = (state.spread_after(vm, to), vm, to);
                    if after.0 < now && best.is_none_or(|best| after < best) {
                        best = Some(after);
                    }
                }
            }
        }
        let Some((_, vm, to)) = best else { return (moves, state.imbalance().sum()) };
        state.shift(vm, to);
        moves += 1;
    }
}

#[test]
fn plan_needs_fewer_moves_than_greedy_baseline() {
    let (hosts, vms) = skewed(30, 640);
    for target in [100_000, 50_000, 20_000] {
        let settings = Settings { threshold: target, target, ..Settings::default() };
        let plan = plan(&hosts, &vms, &settings, anywhere);
        let (moves, reached) = greedy_baseline(&hosts, &vms, plan.after.sum());
        assert!(
            plan.moves.len() < moves || plan.after.sum() < reached,
            "plan: {} moves to reach {}; greedy: {moves} moves to reach {reached}",
            plan.moves.len(),
            plan.after.sum()
        );
    }
}

#[test]
fn hundred_unevenly_loaded_hosts_reach_target_imbalance() {
    let (hosts, vms) = skewed(100, 2_126);
    let settings = Settings::default();
    let plan = plan(&hosts, &vms, &settings, anywhere);
    assert!(plan.before.sum() > 300_000, "{:?}", plan.before);
    assert!(plan.after.sum() <= u64::from(settings.target), "{:?}", plan.after);
    // The busy hosts run two thirds of the container VMs, but fewer than a tenth of all VMs need to
    // move.
    assert!(plan.moves.len() < 200, "{} moves", plan.moves.len());
}

fn cluster() -> impl Strategy<Value = (Vec<HostRow>, Vec<VmRow>, Vec<bool>)> {
    let flags = (prop::bool::weighted(0.9), prop::bool::weighted(0.9));
    let hosts = prop::collection::vec((4_u64..20, 4_u64..20, 0_u64..3, flags), 1..8);
    let vms = prop::collection::vec((any::<usize>(), 0_u64..6, 0_u64..6, 0_u8..10), 0..30);
    let rules = prop::collection::vec(prop::bool::weighted(0.8), 240);
    (hosts, vms, rules).prop_map(|(hosts, vm_specs, rules)| {
        let hosts: Vec<HostRow> = hosts
            .into_iter()
            .map(|(cpu, memory, held, (may_give, may_receive))| HostRow {
                held_load: amount(held, 0),
                held_charge: amount(held / 2, held / 2),
                limit: amount(cpu, memory + 2),
                may_give,
                may_receive,
                ..host(cpu, memory)
            })
            .collect();
        let mut free: Vec<Resources> = hosts.iter().map(|h| h.limit - h.held_charge).collect();
        let mut vms = Vec::new();
        for (at, cpu, memory, movable) in vm_specs {
            let at = at % hosts.len();
            let charge = amount(cpu, memory);
            if cpu <= free[at].cpu.0 && memory <= free[at].memory.0 {
                free[at] = free[at] - charge;
                let load = amount(cpu / 2 + at as u64 % 2, memory);
                vms.push(VmRow { load, charge, movable: movable > 0, ..vm(at, cpu, memory) });
            }
        }
        (hosts, vms, rules)
    })
}

proptest! {
    #[test]
    fn moves_are_legal_in_order_and_replanning_finds_nothing(
        (hosts, vms, rules) in cluster(),
        per_move in 1_u32..200_000,
        target in 0_u32..200_000,
        moves in 0_u32..40,
    ) {
        let settings = Settings {
            cost_per_move: per_move, target, threshold: target + 1_000, moves, ..EAGER
        };
        // Besides the fixed table `rules` of allowed hosts, no two VMs whose index is a multiple of
        // 5 may share a host.
        let allowed = |vm: usize, host: usize, at: &[usize]| {
            let lone = |vm: usize| vm.is_multiple_of(5);
            let apart = |other: usize| lone(vm) && lone(other) && other != vm;
            rules[vm * 8 + host] && !(0..at.len()).any(|other| apart(other) && at[other] == host)
        };
        let result = plan(&hosts, &vms, &settings, allowed);
        prop_assert_eq!(&result, &plan(&hosts, &vms, &settings, allowed));
        prop_assert!(result.moves.len() <= moves as usize);
        let mut now = vms.clone();
        for step in &result.moves {
            let at: Vec<usize> = now.iter().map(|vm| vm.host).collect();
            prop_assert_eq!(at[step.vm], step.from);
            prop_assert!(step.from != step.to && allowed(step.vm, step.to, &at));
            prop_assert!(vms[step.vm].movable && hosts[step.to].may_receive);
            prop_assert!(hosts[step.from].may_give);
            now[step.vm].host = step.to;
            let charged = now.iter().filter(|vm| vm.host == step.to).fold(
                hosts[step.to].held_charge,
                |sum, vm| sum + vm.charge,
            );
            prop_assert!(charged.cpu <= hosts[step.to].limit.cpu);
            prop_assert!(charged.memory <= hosts[step.to].limit.memory);
        }
        prop_assert_eq!(result.before, imbalance(&hosts, &vms));
        prop_assert_eq!(result.after, imbalance(&hosts, &now));
        prop_assert!(result.after.sum() <= result.before.sum());
        if result.moves.len() < moves as usize {
            prop_assert_eq!(plan(&hosts, &now, &settings, allowed).moves, vec![]);
        }
    }
}
