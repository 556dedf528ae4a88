//! Tests of consolidation plans, which empty the cheapest hosts first and never empty a host
//! partially.

use super::*;
use berth_model::MilliCpus;
use proptest::prelude::*;

fn shape(cpu: u64, memory: u64) -> Resources {
    Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) }
}

fn host(cpu: u64, memory: u64) -> HostRow {
    HostRow {
        limit: shape(cpu, memory),
        held: Resources::default(),
        may_give: true,
        may_receive: true,
    }
}

fn vm(host: usize, cpu: u64, memory: u64) -> VmRow {
    VmRow { host, charge: shape(cpu, memory), memory: Bytes(memory), movable: true }
}

const LARGE_BUDGET: Budget = Budget { moves: 1_000, memory: Bytes(u64::MAX) };

fn plan(hosts: &[HostRow], vms: &[VmRow], budget: Budget) -> Plan {
    let guide = Guide::best_fit();
    plan_moves(hosts, vms, budget, &guide, &Settings::default(), |_, _, _| true)
}

#[test]
fn host_that_is_cheapest_to_evacuate_is_emptied() {
    let hosts = [host(10, 10); 3];
    let vms = [vm(0, 5, 5), vm(1, 2, 2), vm(2, 8, 8)];
    let plan = plan(&hosts, &vms, LARGE_BUDGET);
    assert_eq!(plan.moves, [Move { vm: 1, from: 1, to: 2, memory: Bytes(2) }]);
    assert_eq!(plan.emptied, [1]);
}

#[test]
fn displaced_vm_moves_before_its_replacement() {
    // The VM of size 5 fits nowhere until the VM of size 2 has moved from the second host to the
    // third.
    let hosts = [host(10, 10); 3];
    let vms = [vm(0, 5, 5), vm(1, 4, 4), vm(1, 2, 2), vm(2, 8, 8)];
    let plan = plan(&hosts, &vms, LARGE_BUDGET);
    let order: Vec<_> = plan.moves.iter().map(|made| (made.vm, made.to)).collect();
    assert_eq!(order, [(2, 2), (0, 1)]);
    assert_eq!(plan.emptied, [0]);
}

#[test]
fn host_is_never_partially_emptied() {
    let hosts = [host(10, 10); 2];
    let vms = [vm(0, 3, 3), vm(0, 3, 3), vm(1, 6, 6)];
    assert_eq!(plan(&hosts, &vms, Budget { moves: 1, memory: Bytes(100) }), Plan::default());
    assert_eq!(plan(&hosts, &vms, Budget { moves: 9, memory: Bytes(5) }), Plan::default());
}

#[test]
fn host_with_unmovable_vm_is_not_emptied() {
    let hosts = [host(10, 10); 2];
    let vms = [VmRow { movable: false, ..vm(0, 1, 1) }, vm(1, 5, 5)];
    let plan = plan(&hosts, &vms, LARGE_BUDGET);
    assert_eq!(plan.emptied, [1]);
}

#[test]
fn one_vm_displaces_several() {
    let hosts = [host(10, 10); 4];
    let fixed = |host, size| VmRow { movable: false, ..vm(host, size, size) };
    let vms = [vm(0, 4, 4), vm(1, 2, 2), vm(1, 2, 2), fixed(1, 6), fixed(2, 8), fixed(3, 8)];
    let order: Vec<_> =
        plan(&hosts, &vms, LARGE_BUDGET).moves.iter().map(|it| (it.vm, it.to)).collect();
    assert_eq!(order, [(1, 2), (2, 3), (0, 1)]);
}

#[test]
fn vm_exchanges_recover_capacity_on_memory_bound_and_cpu_bound_hosts() {
    // One memory-heavy VM and six low-memory VMs would fill a host exactly. Initially each host
    // runs only one kind, so all hosts but the last are out of either memory or CPU.
    let (hosts, heavy, lean) = ([host(32, 96); 51], (8, 48), (4, 8));
    let fill = |at| match at {
        0..20 => vec![vm(at, heavy.0, heavy.1); 2],
        20..50 => vec![vm(at, lean.0, lean.1); 8],
        _ => vec![vm(at, lean.0, lean.1); 6],
    };
    let vms: Vec<VmRow> = (0..hosts.len()).flat_map(fill).collect();
    let mix: Vec<_> = vms.iter().map(|vm| (vm.charge, 1)).collect();
    let guide = Guide::learn(&[(hosts[0].limit, 51)], &mix);
    let plan = plan_moves(&hosts, &vms, LARGE_BUDGET, &guide, &Settings::default(), |_, _, _| true);
    assert_eq!(hosts.len() - plan.emptied.len(), 41);
    assert!(plan.moves.len() <= 100, "{}", plan.moves.len());
}

fn fleet() -> impl Strategy<Value = (Vec<HostRow>, Vec<VmRow>, Vec<bool>)> {
    let hosts = prop::collection::vec(
        (4_u64..20, 4_u64..20, 0_u64..3, any::<bool>(), prop::bool::weighted(0.9)),
        1..8,
    );
    let vms = prop::collection::vec((any::<usize>(), 0_u64..6, 0_u64..6, 0_u8..10), 0..30);
    (hosts, vms, prop::collection::vec(prop::bool::weighted(0.8), 240)).prop_map(
        |(hosts, vm_specs, rules)| {
            let hosts: Vec<HostRow> = hosts
                .into_iter()
                .map(|(cpu, memory, held, give, receive)| HostRow {
                    limit: shape(cpu, memory),
                    held: shape(held / 2, held / 2),
                    may_give: give,
                    may_receive: receive,
                })
                .collect();
            let mut free: Vec<Resources> = hosts.iter().map(|h| h.limit - h.held).collect();
            let mut vms = Vec::new();
            for (at, cpu, memory, movable) in vm_specs {
                let at = at % hosts.len();
                if cpu <= free[at].cpu.0 && memory <= free[at].memory.0 {
                    free[at] = free[at] - shape(cpu, memory);
                    vms.push(VmRow { movable: movable > 0, ..vm(at, cpu, memory) });
                }
            }
            (hosts, vms, rules)
        },
    )
}

proptest! {
    #[test]
    fn every_move_fits_and_is_allowed_in_plan_order(
        (hosts, vms, rules) in fleet(), moves in 0_u32..12, memory in 0_u64..60
    ) {
        // Besides the fixed table `rules` of allowed hosts, no two VMs whose index is a multiple of
        // 5 may share a host.
        let allowed = |vm: usize, host: usize, at: &[usize]| {
            let lone = |vm: usize| vm.is_multiple_of(5);
        let apart = |other: usize| lone(vm) && lone(other) && other != vm;
            let conflicts = (0..at.len()).any(|other| apart(other) && at[other] == host);
            rules[vm * 8 + host] && !conflicts
        };
        let budget = Budget { moves, memory: Bytes(memory) };
        let mix: Vec<_> = vms.iter().map(|vm| (vm.charge, 1)).collect();
        let sizes: Vec<_> = hosts.iter().map(|host| (host.limit, 1)).collect();
        let guide = Guide::learn(&sizes, &mix);
        let settings = Settings::default();
        let plan = plan_moves(&hosts, &vms, budget, &guide, &settings, allowed);
        let again = plan_moves(&hosts, &vms, budget, &guide, &settings, allowed);
        prop_assert_eq!(&plan, &again);
        let start: Vec<usize> = vms.iter().map(|vm| vm.host).collect();
        let mut at = start.clone();
        let used = |at: &[usize], host: usize| {
            let mut used = hosts[host].held;
            for (vm, row) in vms.iter().enumerate() {
                if at[vm] == host {
                    used = used + row.charge;
                }
            }
            used
        };
        let mut moved = std::collections::BTreeSet::new();
        let mut copied = Bytes::ZERO;
        for step in &plan.moves {
            prop_assert_eq!(at[step.vm], step.from);
            prop_assert!(step.from != step.to && allowed(step.vm, step.to, &at));
            prop_assert!(vms[step.vm].movable && hosts[step.from].may_give);
            prop_assert!(hosts[step.to].may_receive);
            prop_assert!(moved.insert(step.vm), "a VM was moved twice");
            prop_assert!(used(&start, step.to) != Resources::default(), "a VM was moved to an empty host");
            at[step.vm] = step.to;
            copied += step.memory;
            let after = used(&at, step.to);
            prop_assert!(after.cpu <= hosts[step.to].limit.cpu);
            prop_assert!(after.memory <= hosts[step.to].limit.memory);
        }
        prop_assert!(plan.moves.len() <= moves as usize && copied <= budget.memory);
        for host in &plan.emptied {
            prop_assert!(!at.contains(host));
        }
        let in_use = |at: &[usize]| {
            let held = |host: usize| hosts[host].held != Resources::default();
            (0..hosts.len()).filter(|host| held(*host) || at.contains(host)).count()
        };
        let before = in_use(&start);
        let after = in_use(&at);
        prop_assert_eq!(before - after, plan.emptied.len());
    }
}
