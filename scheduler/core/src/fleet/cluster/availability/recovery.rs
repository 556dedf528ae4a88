//! The restart order of container VMs that were lost with their hosts.
//!
//! A queued container VM is in the exited state with a restart due in ten minutes, as under a
//! restart policy. Clients see it as restarting and can stop it. When its turn comes, the restart
//! is moved to an earlier time.
//!
//! Guarantees: within a cluster, a container VM waits while a VM of higher priority is starting,
//! until its dependencies are ready, and while the cluster's restart limits are reached. A VM that
//! cannot be placed or is waiting for a retry does not block others. A start that finds a disk
//! locked is retried until the disk is free.

use crate::fleet::container::removal::is_connected;
use crate::fleet::volume::mounts::datastores_of_vm;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::{DISK_IS_LOCKED, Dependency, HaPolicy, Readiness, RecoveryState};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, DatastoreId, Exit, FeatureLevel, Health, Timestamp,
    VmState,
};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum time that a VM waits in the HA restart queue. The limit is needed because
/// `berth.ha.after` dependencies can form a cycle.
pub(super) const RESTART_WAIT_MS: u64 = 600_000;
/// Maximum number of failed starts of one VM during a failover. Starts that fail because a disk is
/// locked are retried beyond this limit.
const FAILURES_MAX: u32 = 120;
const RETRY_MS: u64 = 1000;
const RETRY_MS_MAX: u64 = 5000;
/// Delay before retrying a start that found a disk locked, as happens while a file server keeps the
/// locks of a dead host. The delay is short because the node has already retried for seconds and
/// the lock may be released at any moment.
const RETRY_LOCKED_MS: u64 = 250;

/// Counts the restarts in progress.
#[derive(Default)]
struct RestartsInFlight {
    /// For each cluster, the number of HA restarts in progress and the highest restart priority
    /// among those VMs.
    in_clusters: BTreeMap<ClusterId, (u32, i16)>,
    on_datastores: BTreeMap<DatastoreId, u32>,
}

impl RestartsInFlight {
    fn count(&mut self, cluster: ClusterId, vm: &ContainerVm) {
        let (count, highest) = self.in_clusters.entry(cluster).or_insert((0, i16::MIN));
        (*count, *highest) = (*count + 1, vm.spec.demand.priority.max(*highest));
        for datastore in datastores_of_vm(vm) {
            *self.on_datastores.entry(datastore).or_default() += 1;
        }
    }
}

impl Fleet {
    /// Updates the recovery state of affected VMs and restarts the next VMs in the queue. Called
    /// after each command.
    pub(in crate::fleet) fn recover(&mut self, at: ApplyContext) {
        self.clear_datastore_losses(at);
        if self.availability.derived.open.is_empty() || self.roll_call.is_some() {
            return;
        }
        let unexamined = std::mem::take(&mut self.availability.unexamined);
        let is_current = |id| unexamined.contains(id) || self.next_fate(*id).is_none();
        debug_assert!(self.availability.derived.open.keys().all(is_current));
        for id in unexamined {
            if let Some(fate) = self.next_fate(id) {
                self.set_fate(at, id, fate);
            }
        }
        for (id, due) in self.next_restarts() {
            self.change_container(at, id, |vm| vm.restarts.due = Some(due));
            self.set_fate(at, id, RecoveryState::Restarting { failures: 0 });
        }
        self.restart_due();
    }

    /// Records a failed start and returns the time of the retry. Returns `None` if the start was
    /// not an HA restart or has failed too often.
    pub(in crate::fleet) fn retry_recovery(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        exit: &Exit,
    ) -> Option<Timestamp> {
        let RecoveryState::Restarting { failures } = self.casualty(id)?.1.fate else { return None };
        let (failures, is_locked) =
            (failures.saturating_add(1), exit.error.contains(DISK_IS_LOCKED));
        if failures > FAILURES_MAX && !is_locked {
            return None;
        }
        self.change_affected_vm(at, id, |casualty| {
            (casualty.fate, casualty.is_locked_out) =
                (RecoveryState::Restarting { failures }, is_locked);
        });
        let backoff = (RETRY_MS * u64::from(failures)).min(RETRY_MS_MAX);
        let pause = if is_locked { RETRY_LOCKED_MS } else { backoff };
        Some(Timestamp(at.time.0.saturating_add(pause)))
    }

    /// Returns the VM's new recovery state, or `None` if it is unchanged.
    fn next_fate(&self, id: ContainerId) -> Option<RecoveryState> {
        let (_, casualty) = self.casualty(id)?;
        let Some(vm) = self.container(id) else { return Some(RecoveryState::Ended) };
        if self.is_fenced(vm) && vm.state.charged().is_some() {
            return None;
        }
        match (&vm.state, casualty.fate) {
            (VmState::Running { host, .. }, _) => Some(RecoveryState::Restarted { host: *host }),
            (
                VmState::Waiting { .. } | VmState::Starting { .. },
                RecoveryState::Restarting { .. },
            ) => None,
            (VmState::Waiting { .. } | VmState::Starting { .. }, _) => {
                Some(RecoveryState::Restarting { failures: 0 })
            }
            (VmState::Exited { .. }, RecoveryState::Queued | RecoveryState::Restarting { .. })
                if vm.restarts.due.is_some() =>
            {
                None
            }
            (
                VmState::Exited { .. }
                | VmState::Pending { .. }
                | VmState::Created
                | VmState::Removing { .. },
                _,
            ) => Some(RecoveryState::Ended),
        }
    }

    /// Returns the VMs in the HA restart queue that may restart next, each with the time at which
    /// to start it.
    fn next_restarts(&self) -> Vec<(ContainerId, Timestamp)> {
        let open = self.availability.derived.open.iter().filter_map(|(id, number)| {
            let incident = self.incident(*number)?;
            Some((*id, incident, incident.casualties.get(id)?))
        });
        let open: Vec<_> = open.collect();
        if !open.iter().any(|(.., casualty)| casualty.fate == RecoveryState::Queued) {
            return Vec::new();
        }
        let (mut starts, mut queued) = (RestartsInFlight::default(), Vec::new());
        for (id, incident, casualty) in open {
            let Some(vm) = self.container(id) else { continue };
            match casualty.fate {
                RecoveryState::Queued => queued.push((incident.cluster, vm)),
                RecoveryState::Restarting { .. }
                    if self.is_starting(vm) && !casualty.is_locked_out =>
                {
                    starts.count(incident.cluster, vm)
                }
                RecoveryState::Restarting { .. }
                | RecoveryState::Fenced
                | RecoveryState::Restarted { .. }
                | RecoveryState::Ended => {}
            }
        }
        queued.sort_by_cached_key(|(_, vm)| {
            (Reverse(vm.spec.demand.priority), vm.meta.created, vm.id)
        });
        let (mut next_restarts, mut hosts) = (Vec::new(), BTreeMap::new());
        for (cluster, vm) in queued {
            let hosts = *hosts.entry(cluster).or_insert_with(|| self.restart_hosts(cluster));
            if self.has_room(&starts, (cluster, hosts), vm)
                && let Some(due) = self.ready_at(vm)
            {
                if due <= self.time {
                    starts.count(cluster, vm);
                }
                next_restarts.push((vm.id, due));
            }
        }
        next_restarts
    }

    fn is_starting(&self, vm: &ContainerVm) -> bool {
        if let VmState::Starting { host, .. } = vm.state {
            return self.host(host).is_some_and(|host| is_connected(&host.state));
        }
        matches!(vm.state, VmState::Waiting { refused: None, .. })
    }

    /// `hosts` is the result of [`Self::restart_hosts`].
    fn has_room(
        &self,
        starts: &RestartsInFlight,
        (cluster, hosts): (ClusterId, u32),
        vm: &ContainerVm,
    ) -> bool {
        let Some((count, highest)) = starts.in_clusters.get(&cluster) else { return true };
        let policy = self.availability_policy(cluster);
        let limit = policy.restarts_per_host.saturating_mul(hosts);
        let is_free = |datastore: &DatastoreId| {
            starts
                .on_datastores
                .get(datastore)
                .is_none_or(|busy| *busy < policy.restarts_per_datastore)
        };
        *count < limit
            && *highest <= vm.spec.demand.priority
            && datastores_of_vm(vm).iter().all(is_free)
    }

    /// Returns the number of available hosts in the cluster or, if it has none, in its failover
    /// clusters.
    fn restart_hosts(&self, id: ClusterId) -> u32 {
        let own = self.load_of_cluster(id).hosts;
        if own > 0 || self.feature_level < FeatureLevel::TENANTS {
            return own;
        }
        let allowed = self.cluster(id).and_then(|home| home.failover_clusters.as_ref());
        let others = self.clusters().filter(|it| allowed.is_none_or(|ids| ids.contains(&it.id)));
        others.map(|cluster| self.load_of_cluster(cluster.id).hosts).sum()
    }

    /// Returns when the VM's file servers and `berth.ha.after` dependencies are all ready, or
    /// `None` if that time is not yet known.
    fn ready_at(&self, vm: &ContainerVm) -> Option<Timestamp> {
        if self.feature_level >= FeatureLevel::SYSTEM_VMS
            && self.file_servers_of(vm).any(|server| self.is_recovering(server.id))
        {
            return None;
        }
        let after = HaPolicy::of(&vm.spec).after;
        after
            .iter()
            .try_fold(self.time, |latest, one| Some(latest.max(self.dependency_ready_at(vm, one)?)))
    }

    fn dependency_ready_at(&self, vm: &ContainerVm, dependency: &Dependency) -> Option<Timestamp> {
        let other = self.container_named(vm.endpoint(), &dependency.name);
        // A container that mounts a file disk through this VM waits for this VM.
        let is_client = |other: &ContainerVm| self.file_servers_of(other).any(|it| it.id == vm.id);
        let Some(other) = other.filter(|other| other.id != vm.id && !is_client(other)) else {
            return Some(self.time);
        };
        if self.is_recovering(other.id) {
            return None;
        }
        // Do not wait for a dependency that was stopped on purpose.
        let VmState::Running { host, started_at, .. } = other.state else { return Some(self.time) };
        // Keep waiting if the dependency's host is unresponsive, because the dependency may soon be
        // fenced and restarted too.
        if self.incident_of(host).is_some() {
            return None;
        }
        match dependency.readiness {
            Readiness::Healthy => {
                other.health.is_none_or(|health| health == Health::Healthy).then_some(self.time)
            }
            // Cap `started_at` at the fleet's time, because it comes from the host's clock, which
            // may be ahead.
            Readiness::Started { seconds } => {
                let is_misdated = self.has_safeguards()
                    && self.host(host).is_some_and(|it| {
                        it.facts.labels.contains_key(berth_model::self_check::CLOCK_LABEL)
                    });
                let started_at = if is_misdated { self.time } else { started_at };
                Some(Timestamp(started_at.min(self.time).0 + u64::from(seconds) * 1000))
            }
        }
    }
}
