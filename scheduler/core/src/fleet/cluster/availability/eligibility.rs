//! Decides whether a run on a host with an incident may be fenced, and whether it could restart
//! elsewhere.

use crate::fleet::Fleet;
use crate::fleet::admit::AdmissionRequest;
use crate::fleet::container::own_stop;
use crate::fleet::container::removal::is_connected;
use crate::fleet::volume::mounts::datastores_of_vm;
use berth_model::DatastoreFault;
use berth_model::availability::witness::LeaseStatus;
use berth_model::availability::{
    FailoverBlocker, Finding, HaPolicy, Incident, IsolationResponse, Promise,
};
use berth_model::{
    ClusterId, ContainerVm, Datastore, DatastoreId, FeatureLevel, HostId, Scope, Victim, VmState,
};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Maximum time in seconds that a fenced run gets to stop before it is killed. Also used if the
/// container's stop timeout is unlimited.
const GRACE_SECONDS_MAX: u32 = 300;

impl Fleet {
    /// Returns the grace period in seconds that the run gets if it is fenced, or the reason why it
    /// cannot be fenced. Ignores whether HA is disarmed or its circuit breaker has tripped.
    pub fn rescue(&self, incident: &Incident, vm: &ContainerVm) -> Result<u32, FailoverBlocker> {
        let ha_policy = HaPolicy::of(&vm.spec);
        let ends = self.fence_grace_period(incident, vm, &ha_policy);
        // Check that the VM could restart on another host before returning `NoProof`. `NoProof`
        // makes the leader power off the failed host, which is pointless for a VM that cannot
        // restart anywhere.
        let may_be_fenced =
            matches!(ends, Ok(_) | Err(FailoverBlocker::NoProof | FailoverBlocker::LeaseLasts));
        if may_be_fenced && wants_to_run(vm) {
            if !ha_policy.fails_over {
                return Err(FailoverBlocker::Off);
            }
            self.next_datastore(vm, &ha_policy, incident.host)?;
        }
        let grace_seconds = ends?;
        if let Some(migration) = self.migration_of(vm.id) {
            // A migrating VM may be running on either host, so both hosts must be known to have
            // failed, with the certainty that the VM's HA guarantee requires.
            let ends = [migration.from, migration.to].map(|host| self.incident_of(host));
            let is_sure =
                |end: &Incident| end.off.is_some() || ha_policy.promise == Promise::AtLeastOne;
            if !ends.into_iter().all(|end| end.is_some_and(is_sure)) {
                return Err(FailoverBlocker::Moving);
            }
        }
        Ok(grace_seconds)
    }

    fn fence_grace_period(
        &self,
        incident: &Incident,
        vm: &ContainerVm,
        ha_policy: &HaPolicy,
    ) -> Result<u32, FailoverBlocker> {
        let has_ended = |datastore: &DatastoreId| {
            let mut evidence = incident.evidence.iter();
            evidence.any(|seen| seen.datastore == *datastore && seen.lease == LeaseStatus::Ended)
        };
        let needs_proof = ha_policy.promise == Promise::ExactlyOne && incident.off.is_none();
        let is_stateless_task = vm.task().is_some() && ha_policy.promise == Promise::AtLeastOne;
        match incident.finding {
            // The leader orders this fence only after a lease period without evidence about the host.
            Finding::Suspect if is_stateless_task && self.has_safeguards() => Ok(0),
            Finding::Suspect | Finding::AgentDown | Finding::Partitioned => {
                Err(FailoverBlocker::HostLives)
            }
            Finding::Isolated => {
                let cluster_default = self.availability_policy(incident.cluster).isolation;
                match ha_policy.isolation.unwrap_or(cluster_default) {
                    IsolationResponse::Leave => Err(FailoverBlocker::Leave),
                    IsolationResponse::PowerOff => Ok(0),
                    IsolationResponse::ShutDown => {
                        let own = own_stop(vm).grace_seconds.unwrap_or(GRACE_SECONDS_MAX);
                        Ok(own.min(GRACE_SECONDS_MAX))
                    }
                }
            }
            Finding::Dead if needs_proof && !datastores_of_vm(vm).iter().any(has_ended) => {
                Err(FailoverBlocker::NoProof)
            }
            Finding::Unheard if needs_proof => Err(FailoverBlocker::NoProof),
            Finding::Dead | Finding::Unheard => Ok(0),
            Finding::DatastoreLost => match self.lost_datastores_of(incident.host, vm) {
                lost if lost.is_empty() => Err(FailoverBlocker::Unharmed),
                lost if lost.iter().any(has_ended) => Ok(0),
                _ => Err(FailoverBlocker::LeaseLasts),
            },
        }
    }

    /// Returns the datastore of the VM's delta disk after a failover from the host `lost`: the
    /// current datastore if another host reaches it, otherwise a datastore for a new, empty delta
    /// disk.
    pub(crate) fn next_datastore(
        &self,
        vm: &ContainerVm,
        ha_policy: &HaPolicy,
        lost: HostId,
    ) -> Result<DatastoreId, FailoverBlocker> {
        let demand = &vm.spec.demand;
        if demand.host.is_some() {
            return Err(FailoverBlocker::Pinned);
        }
        let volumes: Vec<DatastoreId> =
            demand.disks.iter().filter_map(|disk| disk.datastore).collect();
        let home = self.host(lost).map(|host| host.cluster);
        let is_target = |cluster| home.is_none_or(|home| self.may_fail_over(vm, home, cluster));
        let is_reached = |one: &DatastoreId| self.is_reached_by(is_target, lost, *one, &volumes);
        if !volumes.first().is_none_or(is_reached) {
            return Err(FailoverBlocker::VolumeLost);
        }
        let image = self.image_datastores(vm);
        let own = vm.datastore.filter(is_reached);
        let is_beside_delta =
            |with_image: &BTreeSet<_>| own.is_some_and(|it| with_image.contains(&it));
        if !image.is_none_or(|with_image| {
            is_beside_delta(with_image) || with_image.iter().any(is_reached)
        }) {
            return Err(FailoverBlocker::ImageLost);
        }
        if let Some(own) = own {
            return Ok(own);
        }
        if self.has_safeguards() && vm.datastore.is_some_and(|own| self.is_away(own, lost)) {
            return Err(FailoverBlocker::DatastoreAway);
        }
        if !ha_policy.delta_is_expendable || demand.datastore.is_some() {
            return Err(FailoverBlocker::DeltaLost);
        }
        let matched = self.with_failover_scope(self.matched(vm.endpoint(), vm.labels()), home);
        let request = AdmissionRequest::create(demand, image).by(vm.endpoint(), &matched);
        let request = AdmissionRequest { recovers: self.has_safeguards(), ..request };
        let mut datastores: Vec<&Datastore> = self.datastores().collect();
        // Prefer shared datastores, which survive the next host failure.
        datastores
            .sort_by_cached_key(|one| Reverse((one.hosts.len(), self.free_on_datastore(one))));
        // Skip a datastore with an orphaned delta disk of this VM. The old disk would be mistaken
        // for the new one and then discarded.
        let has_leftover = |one: &Datastore| self.has_leftover_on(one.id, vm.id);
        // Check the placement rules against a fleet without the VM's old delta disk, so that
        // per-datastore rules do not count the disk that is being replaced.
        let counts_disks =
            matched.required.iter().any(|rule| rule.scope() == Some(&Scope::Datastore));
        let freed = (counts_disks && self.feature_level >= FeatureLevel::UNUSED_DELTAS)
            .then(|| self.without(&[Victim::ContainerVm(vm.id)]).without_delta(vm));
        let fleet = freed.as_ref().unwrap_or(self);
        let is_suitable = |one: &&Datastore| {
            is_reached(&one.id) && !has_leftover(one) && fleet.admit_delta(one, &request).is_ok()
        };
        datastores
            .into_iter()
            .find(is_suitable)
            .map(|one| one.id)
            .ok_or(FailoverBlocker::NoDatastore)
    }

    /// Whether no connected host reaches the datastore, and nothing shows that it was lost with the host
    /// `lost`: only a local datastore is lost with its host, and a shared one with its whole cluster.
    fn is_away(&self, id: DatastoreId, lost: HostId) -> bool {
        let (Some(datastore), Some(host)) = (self.datastore(id), self.host(lost)) else {
            return false;
        };
        let faults = self.indexes.datastore_faults.get(&datastore.name).into_iter().flatten();
        let mut others = faults.filter(|other| **other != lost);
        let has_other_fault = others.next().is_some();
        let is_shared = has_other_fault || datastore.hosts.iter().any(|other| *other != lost);
        if !is_shared {
            let is_broken = host
                .facts
                .datastore_faults()
                .any(|(name, fault)| name == datastore.name && fault != DatastoreFault::Gone);
            return !datastore.hosts.contains(&lost) && !is_broken;
        }
        let is_cluster_up = self.levels.connected_in(host.cluster).next().is_some();
        (is_cluster_up || has_other_fault) && !self.hosts_at(id).any(|it| is_connected(&it.state))
    }

    /// Returns whether some connected host other than `lost`, in a cluster that satisfies
    /// `is_target`, reaches `datastore` and all of `others`.
    fn is_reached_by(
        &self,
        is_target: impl Fn(ClusterId) -> bool,
        lost: HostId,
        datastore: DatastoreId,
        others: &[DatastoreId],
    ) -> bool {
        let has_target =
            |cluster| self.levels.connected_in(cluster).next().is_some() && is_target(cluster);
        self.clusters_at(datastore).any(has_target)
            && self.hosts_at(datastore).any(|host| {
                host.id != lost
                    && is_connected(&host.state)
                    && is_target(host.cluster)
                    && others.iter().all(|id| host.facts.datastores.contains_key(id))
            })
    }
}

/// Returns whether the VM should be restarted if its current run is lost.
pub(super) fn wants_to_run(vm: &ContainerVm) -> bool {
    match &vm.state {
        VmState::Starting { stop, .. } | VmState::Running { stop, .. } => {
            let stays = stop.is_none() && !vm.restarts.held && !vm.spec.auto_remove;
            stays || vm.comes_back || vm.displaced
        }
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => false,
    }
}
