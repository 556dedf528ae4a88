//! Predicts what each running container VM and service would survive: the loss of its host, of each of the
//! host's fault domains, and of its cluster.
//!
//! Guarantees: each outcome is that of `what-if lose` for those hosts.
//!
//! Does not: follow the container VMs that a failover preempts.

use super::certainty::Certainty;
use super::moves::{arrival, declare_dead, silence};
use super::simulation::Simulation;
use crate::fleet::{Fleet, datastores_of_vm};
use crate::placement::PlacementIndex;
use berth_model::availability::{FailoverBlocker, HaPolicy, Promise};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, DatastoreId, Explanation, Filter, Host, HostId,
    PlacementRefusal, RuleId, Scope, ServiceId, VmState,
};
use berth_wire::planted::{self, Bug};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;

/// Hosts that fail together.
#[derive(Debug, PartialEq, Eq)]
pub struct Loss {
    pub scope: Scope,
    pub hosts: Vec<HostId>,
    /// Whether no connected host would be left in the cell.
    pub is_total: bool,
    /// Whether its cluster has no other hosts, not even out of service.
    pub is_whole_cluster: bool,
}

/// The effect of a loss on a workload, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The service has a ready replica on another host.
    Serves,
    Restarts,
    /// It restarts once an operator has acted.
    Waits(Wait),
    StaysDown(Cause),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    Disarmed,
    Brake,
    /// No other host could read a lease that proves that the VM has stopped.
    Proof,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// It has `berth.ha=off`, or is removed when it ends.
    OptedOut,
    Pinned,
    NoOtherHost,
    /// No host that may run it reaches this datastore.
    Disk(DatastoreId),
    Image,
    FileServer,
    Rule(RuleId),
    Capacity,
    /// Other filters refuse every host.
    NoSuitableHost,
}

/// The outcomes for one workload, from the smallest loss to the largest.
pub type Outcomes = Vec<(Arc<Loss>, Outcome)>;

#[derive(Debug, Default)]
pub struct Protection {
    /// The container VMs that run on a connected host.
    pub vms: BTreeMap<ContainerId, Outcomes>,
    /// For each service with such a task, the worst loss of each scope.
    pub services: BTreeMap<ServiceId, Outcomes>,
}

impl Protection {
    /// Keeps only the outcomes that are worse than they were in `before`. Another cause alone is not worse.
    pub fn lowered_from(mut self, before: &Protection) -> Protection {
        fn keep<K: Ord>(now: &mut BTreeMap<K, Outcomes>, before: &BTreeMap<K, Outcomes>) {
            now.retain(|id, outcomes| {
                outcomes.retain(|(loss, new)| {
                    let old =
                        before.get(id).into_iter().flatten().find(|(it, _)| it.scope == loss.scope);
                    old.is_some_and(|(_, old)| old < new && discriminant(old) != discriminant(new))
                });
                !outcomes.is_empty()
            });
        }
        keep(&mut self.vms, &before.vms);
        keep(&mut self.services, &before.services);
        self
    }
}

/// Simulates every loss that includes one of the `wanted` hosts. The result is incomplete once `is_cancelled`
/// returns true.
pub fn assess(
    fleet: &Arc<Fleet>,
    wanted: impl Fn(&Host) -> bool,
    is_cancelled: &dyn Fn() -> bool,
) -> Protection {
    let losses = Losses::of(fleet, wanted);
    losses.protection(losses.judge(0.., is_cancelled))
}

/// The losses of an assessment, for callers that share the work among threads.
pub struct Losses {
    fleet: Arc<Fleet>,
    all: Vec<Arc<Loss>>,
}

/// The outcomes for the container VMs of each loss, by the number of the loss.
pub type Judgements = BTreeMap<usize, BTreeMap<ContainerId, Outcome>>;

impl Losses {
    pub fn of(fleet: &Arc<Fleet>, wanted: impl Fn(&Host) -> bool) -> Losses {
        // A migrating VM counts on its target.
        let fleet = Arc::new(fleet.settled().into_scratch());
        Losses { all: losses(&fleet, wanted).into_iter().map(Arc::new).collect(), fleet }
    }

    /// Stops at the first number that has no loss.
    pub fn judge(
        &self,
        numbers: impl Iterator<Item = usize>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Judgements {
        let (fleet, mut index, mut certainty) = (&self.fleet, None, Certainty::of(&self.fleet));
        let judge = |number| {
            let loss: &Arc<Loss> = self.all.get(number).filter(|_| !is_cancelled())?;
            let mut failure = Failure {
                before: fleet,
                after: Arc::clone(fleet),
                loss,
                suspended: BTreeSet::new(),
                certain: BTreeSet::new(),
            };
            if !loss.is_total {
                let mut after = Simulation::of(Arc::clone(fleet)).unless(is_cancelled);
                failure.suspended = silence(&mut after, &loss.hosts);
                match certainty.as_mut().and_then(|it| it.restarts(&after.fleet, &loss.hosts)) {
                    Some(certain) => (failure.after, failure.certain) = (after.fleet, certain),
                    None => failure.after = self.simulate(after, loss, &mut index),
                }
            }
            let vms =
                loss.hosts.iter().flat_map(|host| running_on(fleet, *host).map(|vm| (vm, *host)));
            Some((number, vms.map(|(vm, host)| (vm.id, failure.outcome(vm, host))).collect()))
        };
        numbers.map_while(judge).collect()
    }

    fn simulate(
        &self,
        silent: Simulation<'_>,
        loss: &Loss,
        reused: &mut Option<PlacementIndex>,
    ) -> Arc<Fleet> {
        let mut index =
            reused.take().unwrap_or_else(|| PlacementIndex::new(Arc::clone(&self.fleet)));
        // Two simulations can have the same version of their topology, so the index must pass their origin.
        index.sync(&self.fleet);
        let mut after = silent.with_index(index);
        declare_dead(&mut after, &loss.hosts);
        let fleet = Arc::clone(&after.fleet);
        // An unfinished preemption still holds capacity in the index.
        *reused = Some(after.into_index()).filter(|it| !it.has_tickets());
        fleet
    }

    pub fn protection(&self, judgements: Judgements) -> Protection {
        let (fleet, mut protection) = (&*self.fleet, Protection::default());
        for (number, lost) in judgements {
            let (loss, mut services) = (Arc::clone(&self.all[number]), BTreeSet::new());
            for (vm, outcome) in
                lost.iter().filter_map(|(id, it)| Some((fleet.container(*id)?, *it)))
            {
                protection.vms.entry(vm.id).or_default().push((Arc::clone(&loss), outcome));
                let clients = vm.spec.exported_volumes().flat_map(|(id, _)| fleet.volume_users(id));
                services.extend(clients.chain([vm]).filter_map(|it| Some(it.task()?.service)));
            }
            for id in services {
                let Some(outcome) = best_replica(fleet, id, &lost) else { continue };
                let all = protection.services.entry(id).or_default();
                match all.iter_mut().find(|(other, _)| other.scope == loss.scope) {
                    Some(worst) if worst.1 < outcome => *worst = (Arc::clone(&loss), outcome),
                    Some(_) => {}
                    None => all.push((Arc::clone(&loss), outcome)),
                }
            }
        }
        protection
    }
}

/// A replica fares as badly as the worst of its task and that task's file servers.
fn best_replica(
    fleet: &Fleet,
    service: ServiceId,
    lost: &BTreeMap<ContainerId, Outcome>,
) -> Option<Outcome> {
    let outcome = |vm: &ContainerVm| {
        let parts = fleet.file_servers_of(vm).map(|it| it.id).chain([vm.id]);
        parts.filter_map(|id| lost.get(&id).copied()).max().unwrap_or(Outcome::Serves)
    };
    let all = || {
        fleet
            .tasks_of(service)
            .filter(|vm| fleet.is_ready(vm) || lost.contains_key(&vm.id))
            .map(outcome)
    };
    all().find(|it| *it == Outcome::Serves).or_else(|| all().min())
}

fn running_on(fleet: &Fleet, host: HostId) -> impl Iterator<Item = &ContainerVm> {
    let runs = |vm: &&ContainerVm| {
        matches!(
            vm.state,
            VmState::Starting { stop: None, .. } | VmState::Running { stop: None, .. }
        )
    };
    fleet.placed_on(host).filter(runs)
}

/// Returns the losses of hosts, then of fault domains by size, then of clusters.
fn losses(fleet: &Fleet, wanted: impl Fn(&Host) -> bool) -> Vec<Loss> {
    let (mut groups, mut connected) = (BTreeMap::<_, Vec<HostId>>::new(), 0);
    for host in fleet.hosts().filter(|host| host.is_connected()) {
        connected += 1;
        let domains =
            host.facts.supply.domain.iter().map(|(level, _)| Scope::Domain(level.clone()));
        for scope in domains.chain([Scope::Host, Scope::Cluster]) {
            groups.entry((fleet.bucket(host, &scope), scope)).or_default().push(host.id);
        }
    }
    let matters = |id: &HostId| {
        fleet.host(*id).is_some_and(&wanted) && running_on(fleet, *id).next().is_some()
    };
    let is_whole_cluster = |scope: &Scope, hosts: &[HostId]| {
        let first = hosts.first().and_then(|id| fleet.host(*id));
        first.is_none_or(|first| {
            fleet
                .hosts_of(first.cluster)
                .all(|it| fleet.bucket(it, scope) == fleet.bucket(first, scope))
        })
    };
    let groups = groups.into_iter().filter(|(_, hosts)| hosts.iter().any(matters));
    let mut all: Vec<_> = groups
        .map(|((_, scope), hosts)| Loss {
            is_whole_cluster: is_whole_cluster(&scope, &hosts),
            scope,
            is_total: hosts.len() == connected,
            hosts,
        })
        .collect();
    all.sort_by_key(|loss| {
        (loss.scope != Scope::Host, loss.scope == Scope::Cluster, loss.hosts.len())
    });
    all
}

/// One simulated loss.
struct Failure<'a> {
    before: &'a Fleet,
    after: Arc<Fleet>,
    loss: &'a Loss,
    suspended: BTreeSet<ClusterId>,
    /// The container VMs that restart, although `after` does not show it.
    certain: BTreeSet<ContainerId>,
}

impl Failure<'_> {
    fn outcome(&self, vm: &ContainerVm, host: HostId) -> Outcome {
        let Some(home) = self.before.host(host) else {
            return Outcome::StaysDown(Cause::NoOtherHost);
        };
        if !self.certain.contains(&vm.id) && arrival(&self.after, vm.id, host).is_none() {
            let cause = self.cause(vm, home);
            let is_ignored = cause == Cause::Capacity && planted::is(Bug::RiskIgnoresCapacity);
            return if is_ignored { Outcome::Restarts } else { Outcome::StaysDown(cause) };
        }
        let needs_lease = HaPolicy::of(&vm.spec).promise == Promise::ExactlyOne;
        if !self.after.file_servers_of(vm).all(|server| self.is_spared(server)) {
            Outcome::StaysDown(Cause::FileServer)
        } else if !self.before.availability_policy(home.cluster).armed {
            Outcome::Waits(Wait::Disarmed)
        } else if self.suspended.contains(&home.cluster) {
            Outcome::Waits(Wait::Brake)
        } else if needs_lease
            && !self.before.has_fence_command(home)
            && !datastores_of_vm(vm)
                .iter()
                .any(|id| self.before.hosts_at(*id).any(|it| self.survives(it)))
        {
            Outcome::Waits(Wait::Proof)
        } else {
            Outcome::Restarts
        }
    }

    fn cause(&self, vm: &ContainerVm, home: &Host) -> Cause {
        let (before, after) = (self.before, &self.after);
        if !HaPolicy::of(&vm.spec).fails_over || vm.spec.auto_remove {
            return Cause::OptedOut;
        }
        if vm.spec.demand.host.is_some() {
            return Cause::Pinned;
        }
        let is_target = |it: &Host| {
            self.survives(it)
                && !it.maintenance
                && before.may_fail_over(vm, home.cluster, it.cluster)
        };
        if self.loss.is_total || !before.hosts_of(home.cluster).chain(before.hosts()).any(is_target)
        {
            return Cause::NoOtherHost;
        }
        let now = after.container(vm.id).unwrap_or(vm);
        let blocker = now
            .state
            .charged()
            .and_then(|_| after.next_datastore(now, &HaPolicy::of(&now.spec), home.id).err());
        let volumes = now.spec.demand.disks.iter().filter_map(|disk| disk.datastore);
        let lost_disk =
            volumes.chain(now.datastore).find(|id| !before.hosts_at(*id).any(is_target));
        match (lost_disk, &now.state) {
            _ if blocker == Some(FailoverBlocker::NoDatastore) => Cause::Capacity,
            (Some(id), _)
                if before
                    .hosts_at(id)
                    .any(|it| it.maintenance && self.survives(it) || !it.is_connected()) =>
            {
                Cause::NoOtherHost
            }
            _ if blocker == Some(FailoverBlocker::ImageLost)
                && (lost_disk.is_none() || HaPolicy::of(&now.spec).delta_is_expendable) =>
            {
                Cause::Image
            }
            (Some(id), _) => Cause::Disk(id),
            _ if !after.file_servers_of(now).all(|it| it.id == vm.id || self.is_spared(it)) => {
                Cause::FileServer
            }
            (None, VmState::Waiting { refused: Some(why), .. }) => self.cause_of_refusal(why),
            (None, _) => Cause::NoSuitableHost,
        }
    }

    /// The rules filter runs first, so a host that lacks capacity has passed it.
    fn cause_of_refusal(&self, why: &Explanation) -> Cause {
        if why.refused.contains_key(&Filter::Capacity) {
            return Cause::Capacity;
        }
        let broken = why.hosts.iter().find_map(|(_, refusal)| {
            let PlacementRefusal::RuleBroken { rule, .. } = refusal else { return None };
            self.before.rule(*rule).map(|it| it.id)
        });
        broken.map_or(Cause::NoSuitableHost, Cause::Rule)
    }

    fn is_spared(&self, vm: &ContainerVm) -> bool {
        vm.state
            .charged()
            .and_then(|(id, _)| self.before.host(id))
            .is_some_and(|host| self.survives(host))
    }

    fn survives(&self, host: &Host) -> bool {
        !self.loss.is_total && self.after.host(host.id).is_some_and(Host::is_connected)
    }
}
