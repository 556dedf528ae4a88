//! Compares cached restart plans with plans computed from scratch and with a linear-scan reference
//! implementation.

mod churn;

use proptest::prelude::*;

use super::*;

/// Reference implementation of the restart plan, using linear scans.
fn plain(cluster: &Cluster, lost: &[Slot]) -> Vec<(Handle, Option<Slot>)> {
    let lost: Vec<u32> = lost.iter().map(|slot| cluster.ring.position(*slot)).collect();
    let mut order: Vec<(Handle, &cluster::PlacedVm)> =
        cluster.handles().filter(|(_, placed)| lost.contains(&placed.home)).collect();
    order.sort_by_key(|(handle, placed)| {
        let CpuMemory { cpu, memory } = placed.vm.demand;
        let size = std::cmp::Reverse((placed.vm.priority, memory, cpu));
        (size, placed.vm.hash, *handle)
    });
    let mut done: Vec<(Handle, Option<u32>)> = Vec::new();
    for (handle, placed) in order {
        let ranges = cluster.ring.search_order(placed.entry);
        let tried = ranges.into_iter().flat_map(|(from, to)| from..to);
        let target = tried.into_iter().find(|at| {
            let Some(free) = cluster.free(*at) else { return false };
            let here = done.iter().filter(|(_, target)| *target == Some(*at));
            let load = here.fold(placed.vm.demand, |sum, (other, _)| {
                sum.plus(cluster.expect_placed(*other).vm.demand)
            });
            !lost.contains(at)
                && free.covers(load)
                && cluster.allowed(placed.vm.class).is_none_or(|hosts| hosts.contains(*at))
                && placed.vm.groups.iter().all(|group| {
                    room_in_group(cluster, &lost, &done, *group, *at)
                        >= cluster.group(*group).amount(placed.vm.class)
                })
        });
        done.push((handle, target));
    }
    done.iter().map(|(vm, target)| (*vm, target.map(|at| cluster.ring.slot(at)))).collect()
}

fn room_in_group(
    cluster: &Cluster,
    lost: &[u32],
    done: &[(Handle, Option<u32>)],
    group: u32,
    at: u32,
) -> i64 {
    let bucket = cluster.bucket(group, at);
    let member = |vm: &cluster::PlacedVm| vm.vm.groups.contains(&group);
    let run = cluster.handles().filter(|(_, other)| {
        member(other) && !lost.contains(&other.home) && cluster.bucket(group, other.home) == bucket
    });
    let restarted = done.iter().filter(|(vm, target)| {
        member(cluster.expect_placed(*vm))
            && target.is_some_and(|to| cluster.bucket(group, to) == bucket)
    });
    let members = run.map(|(_, it)| it).chain(restarted.map(|(vm, _)| cluster.expect_placed(*vm)));
    let used: i64 = members.map(|it| cluster.group(group).amount(it.vm.class)).sum();
    bucket.map_or(0, |bucket| cluster.group(group).limit_in(bucket) - used)
}

/// Returns every combination of lost hosts that `failover` must tolerate in `cluster`.
fn losses(cluster: &Cluster, failover: &Failover) -> Vec<Vec<Slot>> {
    let counted: Vec<Slot> =
        (0..cluster.hosts()).filter(|slot| cluster.host(*slot).counted).collect();
    let plan_of = |slot: Slot| failover.plan_of[cluster.ring.position(slot) as usize];
    let mut domains: BTreeMap<u32, Vec<Slot>> = BTreeMap::new();
    counted.iter().for_each(|slot| domains.entry(plan_of(*slot)).or_default().push(*slot));
    let mut losses: Vec<Vec<Slot>> = domains.into_values().collect();
    if failover.tolerance == Tolerance::Two {
        for (nth, a) in counted.iter().enumerate() {
            losses.extend(counted[nth + 1..].iter().map(|b| vec![*a, *b]));
        }
    }
    losses
}

fn covered(cluster: &Cluster, failover: &Failover) -> bool {
    losses(cluster, failover)
        .iter()
        .all(|lost| plain(cluster, lost).iter().all(|(_, target)| target.is_some()))
}

/// Asserts that every cached restart plan equals the plan from the reference implementation. For
/// two lost hosts without a cached plan, the reference plan must equal the union of their
/// single-host plans.
fn check_plans(failover: &mut Failover) {
    let holds = failover.holds();
    let cluster = failover.cluster.clone();
    assert_eq!(holds.is_ok(), covered(&cluster, failover), "{holds:?}");
    for lost in losses(&cluster, failover) {
        let expected = plain(&cluster, &lost);
        assert_eq!(cluster.restart_plan(&lost), expected, "restart plan for {lost:?}");
        let mut cached = BTreeMap::new();
        let at: Vec<u32> = lost.iter().map(|slot| cluster.ring.position(*slot)).collect();
        let plans = match at.as_slice() {
            [a, b] if failover.tolerance == Tolerance::Two => {
                match failover.partners[*a as usize].get(b) {
                    Some(pair) => vec![*a, *b, *pair],
                    None => vec![*a, *b],
                }
            }
            domain => vec![failover.plan_of[domain[0] as usize]],
        };
        for plan in plans {
            assert!(!failover.plan_cache.plan(plan).dirty);
            for step in &failover.plan_cache.plan(plan).steps {
                let target =
                    (step.step.target != NOWHERE).then(|| cluster.ring.slot(step.step.target));
                cached.insert(step.step.vm, target);
            }
        }
        let mut expected = expected;
        expected.sort_unstable();
        assert_eq!(cached.into_iter().collect::<Vec<_>>(), expected, "cached plan for {lost:?}");
    }
}

/// Asserts that a placement passes if it strands no further VM, and fails if it strands a VM without rules.
fn check_comparison(failover: &mut Failover, after: &Cluster, handle: Handle, vm: &Vm, slot: Slot) {
    let stranded = |cluster: &Cluster, lost: &[Slot]| -> Vec<Handle> {
        plain(cluster, lost).into_iter().filter(|(_, to)| to.is_none()).map(|(vm, _)| vm).collect()
    };
    let (mut further, mut earlier) = (Vec::new(), Vec::new());
    for lost in losses(after, failover) {
        let before = stranded(failover.cluster(), &lost);
        further.extend(stranded(after, &lost).into_iter().filter(|vm| !before.contains(vm)));
        earlier.extend(before);
    }
    let is_harmed =
        |vm: &Handle| !earlier.contains(vm) && after.expect_placed(*vm).vm.groups.is_empty();
    let is_admitted = failover.admits(handle, vm, slot);
    let outcome = failover.would_not_worsen(handle, vm, slot);
    assert_eq!(is_admitted, outcome.is_ok());
    match outcome {
        Ok(()) => assert!(!further.iter().any(is_harmed), "{further:?}"),
        Err(shortfall) => assert!(!further.is_empty(), "{shortfall}"),
    }
}

#[derive(Clone, Debug)]
enum Operation {
    Place {
        vm: Vm,
        slot: Slot,
    },
    Try {
        vm: Vm,
        slot: Slot,
        keep: bool,
    },
    Remove {
        nth: usize,
    },
    /// Changes a VM's anti-affinity groups and its set of allowed hosts, keeping its handle, host
    /// and demand.
    Relabel {
        nth: usize,
        vm: Vm,
    },
    Resize {
        slot: Slot,
        limit: CpuMemory,
    },
    Receive {
        slot: Slot,
        receives: bool,
    },
    Count {
        slot: Slot,
        counted: bool,
    },
    Class {
        class: u32,
        mask: u32,
    },
    Limit {
        group: u32,
        limit: u32,
    },
    Supply {
        slot: Slot,
        units: u64,
    },
    Settle,
}

const GROUPS: u32 = 4;
/// The group of a countable resource.
const GPUS: u32 = GROUPS;

fn amounts(max: u64) -> impl Strategy<Value = CpuMemory> {
    (0..=max, 0..=max).prop_map(|(cpu, memory)| CpuMemory::new(cpu, memory))
}

fn vm() -> impl Strategy<Value = Vm> {
    let class = prop_oneof![3 => Just(ANY_HOST), 1 => 0u32..2];
    let groups = prop_oneof![
        3 => Just(vec![]),
        2 => (0..GROUPS).prop_map(|group| vec![group]),
        1 => Just(vec![0, 2]),
        2 => Just(vec![GPUS]),
    ];
    (amounts(4), 0i16..2, any::<u64>(), class, groups).prop_map(
        |(demand, priority, hash, class, groups)| Vm {
            demand,
            priority,
            hash,
            class,
            groups: groups.into(),
        },
    )
}

fn operation(hosts: u32) -> impl Strategy<Value = Operation> {
    let slot = 0..hosts;
    prop_oneof![
        6 => (vm(), slot.clone()).prop_map(|(vm, slot)| Operation::Place { vm, slot }),
        6 => (vm(), slot.clone(), any::<bool>())
            .prop_map(|(vm, slot, keep)| Operation::Try { vm, slot, keep }),
        5 => (0usize..100).prop_map(|nth| Operation::Remove { nth }),
        3 => (0usize..100, vm()).prop_map(|(nth, vm)| Operation::Relabel { nth, vm }),
        2 => (slot.clone(), amounts(14)).prop_map(|(slot, limit)| Operation::Resize { slot, limit }),
        1 => (slot.clone(), any::<bool>())
            .prop_map(|(slot, receives)| Operation::Receive { slot, receives }),
        1 => (slot, any::<bool>()).prop_map(|(slot, counted)| Operation::Count { slot, counted }),
        1 => (0u32..2, any::<u32>()).prop_map(|(class, mask)| Operation::Class { class, mask }),
        1 => (0..GROUPS, 0u32..4).prop_map(|(group, limit)| Operation::Limit { group, limit }),
        1 => (0..hosts, 0u64..5).prop_map(|(slot, units)| Operation::Supply { slot, units }),
        8 => Just(Operation::Settle),
    ]
}

/// Builds a test cluster in which anti-affinity can apply per host or per rack of three hosts.
/// Leftover hosts belong to no rack.
fn test_cluster(hosts: u32, standby: u32, tolerance: Tolerance) -> Failover {
    cluster_with(hosts, standby, |hosts| Failover::new(hosts, tolerance))
}

fn cluster_with(hosts: u32, standby: u32, new: impl Fn(&[Host]) -> Failover) -> Failover {
    let hosts: Vec<Host> = (0..hosts)
        .map(|slot| Host {
            limit: CpuMemory::new(10 + u64::from(slot) % 3, 12),
            receives: true,
            counted: slot % 7 != 6,
            standby: standby >> slot & 1 == 1,
        })
        .collect();
    let racks = hosts.len() as u32 / 3;
    let mut failover = new(&hosts);
    failover.set_scope(0, Some);
    failover.set_scope(1, |slot| (slot / 3 < racks).then_some(slot / 3));
    for group in 0..GROUPS {
        failover.set_group(group, group % 2, 1 + group / 2);
    }
    failover.set_group(GPUS, 0, 0);
    failover.set_amount(GPUS, 0, 2);
    (0..hosts.len() as u32).for_each(|slot| failover.set_supply(GPUS, slot, u64::from(slot % 4)));
    failover.set_class(0, |slot| slot % 2 == 0);
    failover.set_class(1, |slot| slot < 4);
    failover
}

fn run(failover: &mut Failover, operations: Vec<Operation>) {
    let mut placed: Vec<Handle> = Vec::new();
    let mut vacant: Vec<Handle> = (0..200).rev().collect();
    for operation in operations {
        match operation {
            Operation::Place { vm, slot } => {
                let handle = vacant.pop().expect("fewer operations than handles");
                failover.place(handle, vm, slot);
                placed.push(handle);
            }
            Operation::Try { vm, slot, keep } => {
                let handle = *vacant.last().expect("fewer operations than handles");
                let mut after = failover.cluster().clone();
                after.place(handle, vm.clone(), slot);
                check_comparison(failover, &after, handle, &vm, slot);
                let answer = failover.would_hold(handle, &vm, slot);
                assert_eq!(answer.is_ok(), covered(&after, failover), "{answer:?}");
                if let Err(Shortfall::Loss { lost, vms, vm, .. }) = &answer {
                    let plan = plain(&after, lost);
                    let unplaced: Vec<Handle> =
                        plan.iter().filter(|(_, to)| to.is_none()).map(|(vm, _)| *vm).collect();
                    assert_eq!((unplaced.len(), unplaced.first()), (*vms as usize, Some(vm)));
                }
                if keep {
                    failover.place(handle, vm, slot);
                    placed.extend(vacant.pop());
                }
            }
            Operation::Remove { nth } => {
                if !placed.is_empty() {
                    let handle = placed.swap_remove(nth % placed.len());
                    assert!(failover.remove(handle).is_some());
                    vacant.push(handle);
                }
            }
            Operation::Relabel { nth, vm } => {
                let Some(handle) = placed.get(nth % placed.len().max(1)) else { continue };
                let (old, slot) = failover.remove(*handle).expect("placed");
                failover.place(*handle, Vm { class: vm.class, groups: vm.groups, ..old }, slot);
            }
            Operation::Resize { slot, limit } => {
                let host = failover.cluster().host(slot);
                failover.set_host(slot, Host { limit, ..host });
            }
            Operation::Receive { slot, receives } => {
                let host = failover.cluster().host(slot);
                failover.set_host(slot, Host { receives, ..host });
            }
            Operation::Count { slot, counted } => {
                let host = failover.cluster().host(slot);
                failover.set_host(slot, Host { counted, ..host });
            }
            Operation::Class { class, mask } => {
                failover.set_class(class, |slot| mask >> slot & 1 == 1);
            }
            Operation::Limit { group, limit } => failover.set_group(group, group % 2, limit),
            Operation::Supply { slot, units } => failover.set_supply(GPUS, slot, units),
            Operation::Settle => check_plans(failover),
        }
    }
    check_plans(failover);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn cached_single_failure_plans_match_recomputed_plans_after_random_operations(
        hosts in 1u32..14,
        standby in prop_oneof![3 => Just(0u32), 1 => any::<u32>()],
        operations in prop::collection::vec(operation(14), 1..120),
    ) {
        run(&mut test_cluster(hosts, standby, Tolerance::One), wrap_slots(operations, hosts));
    }

    #[test]
    fn cached_domain_failure_plans_match_recomputed_plans_after_random_operations(
        hosts in 1u32..14,
        size in 1usize..5,
        operations in prop::collection::vec(operation(14), 1..120),
    ) {
        let slots: Vec<Slot> = (0..hosts).collect();
        let domains = || slots.chunks_exact(size).map(<[Slot]>::to_vec);
        let mut failover = cluster_with(hosts, 0, |hosts| Failover::with_domains(hosts, domains()));
        run(&mut failover, wrap_slots(operations, hosts));
    }

    #[test]
    fn cached_double_failure_plans_match_recomputed_plans_after_random_operations(
        hosts in 1u32..11,
        standby in prop_oneof![3 => Just(0u32), 1 => any::<u32>()],
        operations in prop::collection::vec(operation(11), 1..80),
    ) {
        run(&mut test_cluster(hosts, standby, Tolerance::Two), wrap_slots(operations, hosts));
    }
}

/// Maps the host indexes in the operations into `0..hosts`.
fn wrap_slots(operations: Vec<Operation>, hosts: u32) -> Vec<Operation> {
    let fold = |operation| match operation {
        Operation::Place { vm, slot } => Operation::Place { vm, slot: slot % hosts },
        Operation::Try { vm, slot, keep } => Operation::Try { vm, slot: slot % hosts, keep },
        Operation::Resize { slot, limit } => Operation::Resize { slot: slot % hosts, limit },
        Operation::Receive { slot, receives } => {
            Operation::Receive { slot: slot % hosts, receives }
        }
        Operation::Count { slot, counted } => Operation::Count { slot: slot % hosts, counted },
        Operation::Supply { slot, units } => Operation::Supply { slot: slot % hosts, units },
        Operation::Remove { .. }
        | Operation::Relabel { .. }
        | Operation::Class { .. }
        | Operation::Limit { .. }
        | Operation::Settle => operation,
    };
    operations.into_iter().map(fold).collect()
}

fn plain_vm(memory: u64, hash: u64) -> Vm {
    let demand = CpuMemory::new(1_000, memory);
    Vm { demand, priority: 0, hash, class: ANY_HOST, groups: Box::new([]) }
}

fn plain_hosts(count: usize, memory: u64) -> Vec<Host> {
    let limit = CpuMemory::new(16_000, memory);
    vec![Host { limit, receives: true, counted: true, standby: false }; count]
}

#[test]
fn placement_on_last_spare_host_is_refused_and_names_uncovered_host_failure() {
    let mut failover = Failover::new(&plain_hosts(3, 10), Tolerance::One);
    failover.place(0, plain_vm(10, 1), 0);
    failover.place(1, plain_vm(9, 2), 1);
    assert_eq!(failover.holds(), Ok(()));
    let refusal = failover
        .would_hold(2, &plain_vm(1, 3), 2)
        .expect_err("no host could restart the VM of size 10");
    let needs = CpuMemory::new(1_000, 10);
    assert_eq!(
        refusal,
        Shortfall::Loss { lost: vec![0], vms: 1, missing: needs, vm: 0, needs },
        "a VM of size 9 fits beside a VM of size 1, but size 10 does not"
    );
    assert_eq!(failover.holds(), Ok(()), "would_hold must not change the state");
}

#[test]
fn two_failures_need_two_spare_hosts() {
    for (hosts, fits) in [(3, false), (4, true)] {
        let mut failover = Failover::new(&plain_hosts(hosts, 10), Tolerance::Two);
        failover.place(0, plain_vm(10, 1), 0);
        assert_eq!(failover.would_hold(1, &plain_vm(10, 2), 1).is_ok(), fits);
    }
}

#[test]
fn high_priority_vm_restarts_first_when_capacity_is_short() {
    let mut cluster = Cluster::new(&plain_hosts(2, 10));
    cluster.place(0, plain_vm(6, 1), 0);
    cluster.place(1, Vm { priority: 5, ..plain_vm(4, 2) }, 0);
    cluster.place(2, plain_vm(3, 3), 1);
    assert_eq!(cluster.restart_plan(&[0]), [(1, Some(1)), (0, None)]);
}

#[test]
fn restart_plan_respects_anti_affinity() {
    let mut cluster = Cluster::new(&plain_hosts(4, 10));
    cluster.set_scope(0, |slot| Some(slot / 2));
    cluster.set_group(0, 0, 1);
    let member = |hash| Vm { groups: Box::new([0]), ..plain_vm(1, hash) };
    cluster.place(0, member(1), 0);
    cluster.place(1, member(2), 2);
    assert_eq!(
        cluster.restart_plan(&[0]),
        [(0, Some(1))],
        "the other rack already has a member of the group"
    );
    assert_eq!(
        cluster.restart_plan(&[0, 1]),
        [(0, None)],
        "no host is allowed once the VM's own rack is lost"
    );
}

#[test]
fn committing_trial_placement_recomputes_no_plans() {
    let mut failover = Failover::new(&plain_hosts(5, 10), Tolerance::One);
    failover.place(0, plain_vm(3, 1 << 60), 0);
    assert_eq!(failover.would_hold(1, &plain_vm(3, 1 << 61), 0), Ok(()));
    let before = failover.effort().plans_made;
    failover.place(1, plain_vm(3, 1 << 61), 0);
    assert_eq!(failover.holds(), Ok(()));
    assert_eq!(failover.effort().plans_made, before);
}
