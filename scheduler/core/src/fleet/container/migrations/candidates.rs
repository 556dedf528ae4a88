//! Checks on a migration candidate, shared by apply and the planner: whether it may leave its host,
//! which container VMs must move with it, and whether a target admits it.
//!
//! Guarantees: a target is checked with the ordinary placement filters, on a fleet in which the
//! candidates do not count at their source.
//!
//! Does not: free their capacity on the source, which they need until they have arrived.

use super::super::removal::is_connected;
use crate::fleet::Fleet;
use crate::fleet::admit::{AdmissionRequest, LoadBasis};
use crate::fleet::cluster::loads::is_available;
use crate::fleet::rules::{Bucket, MatchedRules, RuleMatch, Way};
use crate::fleet::volume::mounts::datastores_of_vm;
use berth_model::cluster::cpu::CPU_VENDOR_LABEL;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::migration::{MIGRATES_LABEL, is_rhel_upgrade, is_upgrade};
use berth_model::mobility::MigrationBlocker;
use berth_model::{
    ClusterId, ContainerId, ContainerVm, DatastoreId, Demand, EndpointId, FeatureLevel, Host,
    HostId, PlacementRefusal, Rejection, Resources, RuleKind, Scope, VmState,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A container VM on a host that is considered for migration.
#[derive(Clone, Debug)]
pub(crate) struct MigrationCandidate {
    pub vm: Arc<ContainerVm>,
    pub from: HostId,
    pub cluster: ClusterId,
    /// What it is charged there.
    pub charge: Resources,
    pub matched: MatchedRules,
    /// With the memory that its machine has, whatever limits it was given since.
    pub demand: Demand,
    pub(super) delta: DatastoreId,
}

pub(crate) fn immovable(vm: &ContainerVm, why: MigrationBlocker) -> Rejection {
    Rejection::Immovable { container: vm.name.clone(), why: Box::new(why) }
}

impl Fleet {
    /// `None` for one that is on no host.
    pub(crate) fn migration_candidate(&self, id: ContainerId) -> Option<MigrationCandidate> {
        let vm = Arc::clone(self.containers.get(&id)?);
        let (from, charge) = vm.state.charged()?;
        let host = self.host(from)?;
        let mut demand = vm.spec.demand.clone();
        let machine = charge.memory.saturating_sub(host.facts.vm_overhead);
        demand.machine_memory = Some(machine.max(demand.memory_class()));
        let matched = self.matched(vm.endpoint(), vm.labels());
        let delta = vm.datastore?;
        Some(MigrationCandidate { vm, from, cluster: host.cluster, charge, matched, demand, delta })
    }

    /// Whether it may leave its host in any manner.
    pub(crate) fn may_leave(&self, vm: &ContainerVm) -> Result<(), MigrationBlocker> {
        if self.migration_of(vm.id).is_some() {
            return Err(MigrationBlocker::Moving);
        }
        if self.is_fenced(vm) || self.is_recovering(vm.id) {
            return Err(MigrationBlocker::Recovering);
        }
        let host = match &vm.state {
            VmState::Running { host, stop: None, .. } => *host,
            VmState::Starting { stop: None, .. } => return Err(MigrationBlocker::Starting),
            VmState::Running { .. } | VmState::Starting { .. } | VmState::Removing { .. } => {
                return Err(MigrationBlocker::Stopping);
            }
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. } => return Err(MigrationBlocker::NotRunning),
        };
        if !self.host(host).is_some_and(|host| is_connected(&host.state)) {
            return Err(MigrationBlocker::SourceSilent);
        }
        if vm.spec.demand.host.is_some() { Err(MigrationBlocker::Pinned) } else { Ok(()) }
    }

    /// Whether nothing goes on that a live migration would disturb.
    pub(crate) fn is_undisturbed(&self, vm: &ContainerVm) -> Result<(), MigrationBlocker> {
        if vm.is_paused() {
            return Err(MigrationBlocker::Paused);
        }
        let mut volumes = vm.spec.mounted().into_keys().filter_map(|id| self.volume(id));
        match volumes.find(|volume| volume.work().is_some()) {
            Some(volume) => Err(MigrationBlocker::VolumeBusy { volume: volume.name.clone() }),
            None => Ok(()),
        }
    }

    /// Whether `target` can take over a machine that runs on `source`.
    pub(crate) fn are_alike(&self, source: HostId, target: &Host) -> Result<(), MigrationBlocker> {
        let labels = |name: &str| {
            let own = self.host(source).and_then(|host| host.facts.labels.get(name));
            own.zip(target.facts.labels.get(name))
        };
        let vendors_differ = self.feature_level >= FeatureLevel::CPU_LEVELS
            && labels(CPU_VENDOR_LABEL).is_some_and(|(own, other)| own != other);
        // Older nodes do not tell each other the machine type.
        let tell_types =
            self.feature_level >= FeatureLevel::CPU_LEVELS && labels(DEVICES_LABEL).is_some();
        let fits = |(own, other): (&String, &String)| {
            own == other
                || tell_types && is_upgrade(own, other)
                || self.feature_level >= FeatureLevel::CPU_FLAGS && is_rhel_upgrade(own, other)
        };
        if labels(MIGRATES_LABEL).is_some_and(fits) && !vendors_differ {
            return self.check_cpu_models(source, target);
        }
        Err(MigrationBlocker::Unlike { host: target.facts.name.clone() })
    }

    /// It, and all in its cluster that required rules keep on one host with it, or with one of those.
    pub fn companions(&self, id: ContainerId) -> BTreeSet<ContainerId> {
        self.kept_with(id, Self::hosts_of_affinity_group)
    }

    /// The same, with those that they keep in one fault domain.
    pub(crate) fn rack_move_members(&self, id: ContainerId) -> BTreeSet<ContainerId> {
        self.kept_with(id, |fleet, spoken, from| {
            let RuleKind::Together { scope: scope @ Scope::Domain(_) } = spoken.kind() else {
                return fleet.hosts_of_affinity_group(spoken, from);
            };
            let Some((group, from)) = fleet.group_of(spoken).zip(fleet.host(from)) else {
                return Vec::new();
            };
            let has_any = |host: &&Host| {
                fleet.bucket(host, scope).is_some_and(|bucket| group.subjects_in(bucket) > 0)
            };
            fleet.hosts_of(from.cluster).filter(has_any).map(|host| host.id).collect()
        })
    }

    fn kept_with(
        &self,
        id: ContainerId,
        hosts_of: fn(&Fleet, &RuleMatch, HostId) -> Vec<HostId>,
    ) -> BTreeSet<ContainerId> {
        let mut found = BTreeSet::from([id]);
        if self.groups.is_empty() {
            return found;
        }
        let (mut next, mut asked) = (vec![id], BTreeSet::new());
        while let Some(id) = next.pop() {
            let Some(vm) = self.container(id) else { continue };
            let Some((from, _)) = vm.state.charged() else { continue };
            for spoken in &self.matched(vm.endpoint(), vm.labels()).required {
                let key = spoken.key();
                let hosts = hosts_of(self, spoken, from).into_iter();
                let hosts = hosts.filter(|host| asked.insert((key.clone(), *host)));
                for other in hosts.flat_map(|host| self.placed_on(host)) {
                    let theirs = self.matched(other.endpoint(), other.labels());
                    if theirs.required.iter().any(|one| one.key() == key) && found.insert(other.id)
                    {
                        next.push(other.id);
                    }
                }
            }
        }
        found
    }

    /// Where those are that the rule keeps on one host with one on `from`.
    fn hosts_of_affinity_group(&self, spoken: &RuleMatch, from: HostId) -> Vec<HostId> {
        let Some(group) = self.group_of(spoken) else { return Vec::new() };
        let cluster_of = |id| self.host(id).map(|host| host.cluster);
        if matches!(spoken.kind(), RuleKind::Together { scope: Scope::Host }) {
            let hosts = group.buckets().map(|(bucket, _)| HostId::from_bytes(bucket.0));
            return hosts.filter(|host| cluster_of(*host) == cluster_of(from)).collect();
        }
        let is_near = matches!(spoken.kind(), RuleKind::Near { scope: Scope::Host, .. });
        let here = group.tally(Bucket::host(from));
        let are_both = here.is_some_and(|tally| tally.subjects > 0 && tally.peers > 0);
        if is_near && are_both { vec![from] } else { Vec::new() }
    }

    /// Takes one out of what rules count and out of its cluster's load, or puts it back.
    pub(super) fn lift(&mut self, traveller: &MigrationCandidate, way: Way) {
        self.count_on_host(&traveller.matched, traveller.from, way);
        if self.host(traveller.from).is_some_and(is_available) {
            self.load(traveller.cluster, traveller.charge, way);
        }
    }

    /// A copy to ask [`Self::takes`] and [`Self::check_stable_target`] about these.
    pub(crate) fn lifted<'a>(
        &self,
        travellers: impl IntoIterator<Item = &'a MigrationCandidate>,
    ) -> Fleet {
        let mut fleet = self.clone();
        travellers.into_iter().for_each(|traveller| fleet.lift(traveller, Way::Out));
        fleet
    }

    /// The obstacle to a migration that copies no disks, if the host cannot reach one of them.
    pub(crate) fn unreached_disk(&self, host: &Host, vm: &ContainerVm) -> Option<MigrationBlocker> {
        let mut datastores = datastores_of_vm(vm).into_iter();
        let beyond = datastores.find(|id| !host.facts.datastores.contains_key(id))?;
        let why = "disks are copied only by a live migration, which needs a compatible CPU model in \
both clusters; share a datastore between them, or recreate the container there and restore its \
                   volumes from backups";
        Some(self.disk_stays(host, beyond, why.to_owned()))
    }

    /// Below the feature level, no migration leaves its cluster.
    pub(super) fn is_out_of_reach(&self, host: &Host, one: &MigrationCandidate) -> bool {
        host.cluster != one.cluster && self.feature_level < FeatureLevel::TENANTS
    }

    /// Whether the container VM's endpoint may use the cluster.
    pub(crate) fn check_target_cluster(
        &self,
        vm: &ContainerVm,
        cluster: ClusterId,
    ) -> Result<(), MigrationBlocker> {
        match self.cluster(cluster).filter(|_| !self.allows_cluster(vm.endpoint(), cluster)) {
            Some(cluster) => {
                Err(MigrationBlocker::ClusterNotAllowed { cluster: cluster.name.clone() })
            }
            None => Ok(()),
        }
    }

    /// A guest keeps its CPU model, so every host of the target's cluster must support it.
    fn check_cpu_models(&self, source: HostId, target: &Host) -> Result<(), MigrationBlocker> {
        let source = self.host(source).filter(|_| self.feature_level >= FeatureLevel::TENANTS);
        let from = source.and_then(|host| self.cluster(host.cluster));
        let Some((from, to)) = from.zip(self.cluster(target.cluster)) else { return Ok(()) };
        if from.id == to.id || to.runs_guests_of(from) {
            return Ok(());
        }
        let (own, theirs) = (from.cpu_model_name(), to.cpu_model_name());
        Err(MigrationBlocker::OtherCpuModel { to: to.name.clone(), own, theirs })
    }

    /// Whether the filters admit one that is lifted.
    pub(crate) fn takes(
        &self,
        host: &Host,
        one: &MigrationCandidate,
        load: LoadBasis,
    ) -> Result<(), PlacementRefusal> {
        if self.is_out_of_reach(host, one) {
            return Err(PlacementRefusal::OtherCluster);
        }
        self.admit(host, &AdmissionRequest { load, ..self.admission_request(one) })
    }

    /// Whether no required rule would have one that is lifted move on from there. Of several buckets with those
    /// who are to be together, filters admit any; only the fullest is for good.
    pub(crate) fn check_stable_target(
        &self,
        host: &Host,
        one: &MigrationCandidate,
    ) -> Result<(), PlacementRefusal> {
        self.rule_against_host(host, &self.admission_request(one), true)?;
        let is_with_few = |spoken: &&RuleMatch| {
            let RuleKind::Together { scope } = spoken.kind() else { return false };
            let place = self.group_of(spoken).zip(self.bucket(host, scope));
            place.is_some_and(|(group, bucket)| group.subjects_in(bucket) < group.highest())
        };
        one.matched.required.iter().find(is_with_few).map_or(Ok(()), |spoken| {
            let (rule, name) = (spoken.rule.id, spoken.rule.name.clone());
            Err(PlacementRefusal::RuleBroken { rule, name, kind: spoken.kind().name().to_owned() })
        })
    }

    /// Of no endpoint: its own has it in its quota already.
    fn admission_request<'a>(&'a self, one: &'a MigrationCandidate) -> AdmissionRequest<'a> {
        let wish = AdmissionRequest::start(&one.demand, self.image_datastores(&one.vm), one.delta);
        wish.by(EndpointId::SYSTEM, &one.matched)
    }
}
