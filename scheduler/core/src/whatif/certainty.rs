//! Finds the losses whose outcome does not depend on the planner's choices, so that they need no simulation.
//!
//! A container VM certainly restarts if all its rivals together are too small to fill every host that admits it. It
//! certainly stays down if failover would not fence it. The swarm simulation compares both with real losses.
//!
//! Does not: choose a host.

use crate::fleet::Fleet;
use crate::fleet::admit::Delta;
use crate::fleet::rules::MatchedRules;
use crate::placement::PlacementQuery;
use berth_model::availability::{FailoverBlocker, HaPolicy};
use berth_model::{
    Bytes, ClusterId, ContainerId, ContainerVm, DatastoreId, Demand, Host, HostId, Resources,
    RuleKind, Scope, VmState,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The weights of CPU and memory with which loads are compared. Each pair gives a valid bound.
const WEIGHTS: [(u128, u128); 3] = [(1, 0), (0, 1), (1, 1)];

/// The container VMs that may look for a host during a failover.
#[derive(Clone, Default)]
struct Rivals {
    count: usize,
    load: Resources,
    disk: Bytes,
    /// The sizes with the least and the most memory for each CPU.
    extremes: Option<[Resources; 2]>,
}

pub(super) struct Certainty<'a> {
    fleet: &'a Fleet,
    /// The largest overhead of any host.
    overhead: Bytes,
    /// The rivals in every loss.
    waiting: Rivals,
    /// The hosts of each datastore and of the cell, with the most free memory first.
    hosts: BTreeMap<Option<DatastoreId>, Vec<HostId>>,
}

impl<'a> Certainty<'a> {
    /// Returns `None` if a quota or a preemption could decide any loss.
    pub fn of(fleet: &'a Fleet) -> Option<Self> {
        let overhead = fleet.hosts().map(|it| it.facts.vm_overhead).max()?;
        let may_start = |vm: &&ContainerVm| {
            matches!(vm.state, VmState::Pending { .. } | VmState::Waiting { .. })
                || vm.restarts.due.is_some()
                || vm.comes_back
                || vm.displaced
                || fleet.downtime_of_host(vm).is_some()
        };
        let waiting = Rivals::default().with(fleet.containers().filter(may_start), overhead);
        let may_preempt = waiting.count > 0 && fleet.clusters().any(|it| it.policy.preemption);
        (fleet.has_safeguards() && !may_preempt).then(|| Certainty {
            fleet,
            overhead,
            waiting,
            hosts: BTreeMap::new(),
        })
    }

    /// Returns the container VMs that restart, if all others of the `lost` hosts stay down. These hosts are
    /// unresponsive in `silent`.
    pub fn restarts(&mut self, silent: &Fleet, lost: &[HostId]) -> Option<BTreeSet<ContainerId>> {
        let (mut fenced, mut classes) = (Vec::new(), BTreeMap::new());
        for host in lost.iter().filter_map(|id| silent.host(*id)) {
            for vm in silent.placed_on(host.id) {
                let policy = HaPolicy::of(&vm.spec);
                if !is_ordinary(silent, vm) {
                    return None;
                }
                if !policy.fails_over || vm.spec.auto_remove {
                    continue;
                }
                let matched = silent.matched(vm.endpoint(), vm.labels());
                let is_alike = is_plain(vm, &matched) == Some(true);
                let rules: Vec<_> = matched.required.iter().map(|it| it.rule.id).collect();
                let disks = (vm.datastore, vm.spec.image, policy.delta_is_expendable);
                let class = (
                    disks,
                    &vm.spec.demand,
                    host.cluster,
                    vm.endpoint(),
                    rules,
                    (!is_alike).then_some(vm.id),
                );
                let (.., next) = classes.entry(class).or_insert_with(|| {
                    (vm, host.cluster, silent.next_datastore(vm, &policy, host.id))
                });
                match next {
                    Ok(_) => fenced.push(vm),
                    Err(FailoverBlocker::NoDatastore) => return None,
                    Err(_) => {}
                }
            }
        }
        let rivals = self.waiting.clone().with(fenced.iter().copied(), self.overhead);
        let has_room = |(vm, home, next): (&ContainerVm, _, Result<_, _>)| {
            next.ok().is_none_or(|next| {
                self.has_room(silent, (vm, home), vm.datastore.filter(|it| *it == next), &rivals)
            })
        };
        classes.into_values().all(has_room).then(|| fenced.into_iter().map(|vm| vm.id).collect())
    }

    /// `kept` is the datastore of the delta disk, or `None` if an empty disk replaces it.
    fn has_room(
        &mut self,
        silent: &Fleet,
        (vm, home): (&ContainerVm, ClusterId),
        kept: Option<DatastoreId>,
        rivals: &Rivals,
    ) -> bool {
        // A new disk needs a datastore that has space for the disks of all rivals.
        let demand = &Demand { disk: rivals.disk, ..vm.spec.demand.clone() };
        let query = PlacementQuery {
            demand,
            delta: kept.map_or(Delta::Anywhere, Delta::Placed),
            recovers: true,
            holds_quota: true,
            lost_in: Some(home),
            ..PlacementQuery::of_container(silent, vm)
        };
        let matched = query.matched(silent);
        let (request, Some(is_plain)) = (query.admission_request(&matched), is_plain(vm, &matched))
        else {
            return false;
        };
        let admits = |host: &&Host| {
            silent.admit(host, &request).is_ok()
                && (kept.is_some() || !silent.is_reserved_for_failover(host))
        };
        let hosts = self.hosts_at(kept).iter().filter_map(|id| silent.host(*id));
        !rivals.could_fill(hosts.filter(admits).map(|host| match is_plain {
            true => silent.free_on_host(host) - demand.charge(host.facts.vm_overhead),
            false => Resources::default(),
        }))
    }

    fn hosts_at(&mut self, datastore: Option<DatastoreId>) -> &[HostId] {
        self.hosts.entry(datastore).or_insert_with(|| {
            let mut hosts: Vec<&Host> = match datastore {
                Some(id) => self.fleet.hosts_at(id).collect(),
                None => self.fleet.hosts().collect(),
            };
            hosts.sort_by_cached_key(|it| Reverse(self.fleet.free_on_host(it).memory));
            hosts.into_iter().map(|it| it.id).collect()
        })
    }
}

impl Rivals {
    fn with<'a>(mut self, vms: impl Iterator<Item = &'a ContainerVm>, overhead: Bytes) -> Rivals {
        let has_less_memory = |one, other| {
            let ([cpu, memory], other) = (wide(one), wide(other));
            memory * other[0] < other[1] * cpu
        };
        for vm in vms {
            let size = vm.spec.demand.charge(overhead);
            (self.count, self.load, self.disk) =
                (self.count + 1, self.load + size, self.disk + vm.spec.demand.disk);
            let [least, most] = self.extremes.get_or_insert([size; 2]);
            if has_less_memory(size, *least) {
                *least = size;
            }
            if has_less_memory(*most, size) {
                *most = size;
            }
        }
        self
    }

    /// Whether the others could take all hosts from one rival. To take a host, at least one of them must go there.
    /// They must use more than its `spare` CPU or memory, and so also a minimum of the other resource.
    fn could_fill(&self, spare: impl Iterator<Item = Resources>) -> bool {
        let ([least, most], all) = (self.extremes.unwrap_or_default().map(wide), wide(self.load));
        let weigh = |[cpu, memory]: [u128; 2], (one, other): (u128, u128)| {
            cpu.saturating_mul(all[1].max(1) * one)
                .saturating_add(memory.saturating_mul(all[0].max(1) * other))
        };
        let mut left = WEIGHTS.map(|weights| Some(weigh(all, weights)));
        for (count, [cpu, memory]) in (1..).zip(spare.map(wide)) {
            let by_cpu = [cpu, (cpu * least[1]).checked_div(least[0]).unwrap_or(0)];
            let by_memory = [(memory * most[0]).checked_div(most[1]).unwrap_or(0), memory];
            for (left, weights) in left.iter_mut().zip(WEIGHTS) {
                *left = left.and_then(|it| {
                    it.checked_sub(weigh(by_cpu, weights).min(weigh(by_memory, weights)))
                });
            }
            if count >= self.count || left.contains(&None) {
                return false;
            }
        }
        true
    }
}

fn wide(size: Resources) -> [u128; 2] {
    [size.cpu.0.into(), size.memory.0.into()]
}

/// Whether a failover would do no more than find a host and a datastore for the container VM.
fn is_ordinary(fleet: &Fleet, vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Starting { stop: None, .. } | VmState::Running { stop: None, .. })
        && !(vm.restarts.held || vm.extension.unconfirmed() || vm.is_system_vm())
        && vm.spec.shared_volumes().next().is_none()
        && vm.spec.exported_volumes().next().is_none()
        && fleet.check_volumes(vm).is_ok()
        && fleet.leftovers_of(vm.id).next().is_none()
}

/// Whether rivals can take only CPU and memory from the container VM. `None` if they can also close a host that
/// they do not use.
fn is_plain(vm: &ContainerVm, matched: &MatchedRules) -> Option<bool> {
    let demand = &vm.spec.demand;
    let is_plain = demand.resources.is_empty()
        && demand.numa.is_none()
        && demand.memory_reservation == Bytes::ZERO;
    matched.required.iter().try_fold(is_plain, |is_plain, rule| match rule.kind() {
        RuleKind::Hosts { .. } | RuleKind::Datastores { .. } => Some(is_plain),
        RuleKind::Apart { scope, .. }
        | RuleKind::AtMost { scope, .. }
        | RuleKind::Away { scope, .. } => (*scope == Scope::Host).then_some(false),
        RuleKind::Together { .. } | RuleKind::Spread { .. } | RuleKind::Near { .. } => None,
    })
}
