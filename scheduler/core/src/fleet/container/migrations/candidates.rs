//! Checks on a migration candidate, shared by apply and the planner: whether it may leave its host,
//! which container VMs must move with it, and whether a target admits it.
//!
//! Guarantees: a target is checked with the ordinary placement filters, on a fleet in which the
//! candidates do not count at their source.
//!
//! Does not: free their capacity on the source, which they need until they have arrived.

use super::super::removal::is_connected;
use crate::fleet::Fleet;
use crate::fleet::admit::Origin;
use crate::fleet::admit::{AdmissionRequest, LoadBasis};
use crate::fleet::cluster::loads::is_available;
use crate::fleet::is_scope;
use crate::fleet::rules::{MatchedRules, RuleMatch, Way};
use crate::fleet::volume::mounts::datastores_of_vm;
use berth_model::cluster::cpu::CPU_VENDOR_LABEL;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::migration::{MIGRATES_LABEL, is_rhel_upgrade, is_upgrade};
use berth_model::mobility::{DiskMove, MigrationBlocker};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, DatastoreId, Demand, EndpointId, FeatureLevel, Host,
    HostId, PlacementRefusal, Rejection, Resources, RuleKind, VmState,
};
use std::sync::Arc;

/// A container VM on a host that is considered for migration.
#[derive(Clone, Debug)]
pub(crate) struct MigrationCandidate {
    pub vm: Arc<ContainerVm>,
    pub from: HostId,
    pub cluster: ClusterId,
    /// Resources charged to the VM on its source host.
    pub charge: Resources,
    pub matched: MatchedRules,
    /// The VM's demand, with the memory size that the running VM actually has. A later update of
    /// the container's memory limit does not change that size.
    pub demand: Demand,
    pub(super) delta: DatastoreId,
    /// Set if the migration is to move disks that the target host may reach.
    pub disk_move: Option<DiskMove>,
    /// Only the VM's disks move, while it is stopped, so it needs no capacity on the target.
    pub(super) is_at_rest: bool,
    /// Whether all VMs that migrate together with this VM have the same target host. [`Origin`]
    /// describes this field and `brings_peers` in full.
    stays_together: bool,
    brings_peers: bool,
}

impl MigrationCandidate {
    pub(super) fn at_rest(
        vm: Arc<ContainerVm>,
        (from, cluster): (HostId, ClusterId),
        matched: MatchedRules,
        delta: DatastoreId,
    ) -> MigrationCandidate {
        MigrationCandidate {
            demand: vm.spec.demand.clone(),
            vm,
            from,
            cluster,
            charge: Resources::default(),
            matched,
            delta,
            disk_move: None,
            is_at_rest: true,
            stays_together: true,
            brings_peers: false,
        }
    }

    /// Returns the capacity with which a target host must admit the VM.
    pub(super) const fn load_basis(&self) -> LoadBasis {
        if self.is_at_rest { LoadBasis::Ever } else { LoadBasis::Now }
    }

    /// Sets `stays_together` and `brings_peers` for candidates that migrate as one group.
    pub fn link(group: &mut [&mut MigrationCandidate], has_one_target: bool) {
        let is_near = |rule: &&RuleMatch| matches!(rule.kind(), RuleKind::Near { .. });
        let mut peers = Vec::new();
        for one in &*group {
            let rules = one.matched.required.iter().filter(is_near).filter(|rule| rule.peer);
            peers.extend(rules.map(|rule| (rule.key(), one.vm.id)));
        }
        for one in group {
            let has_peer = |rule: &RuleMatch| {
                peers.iter().any(|(key, id)| *key == rule.key() && *id != one.vm.id)
            };
            let mut rules = one.matched.required.iter().filter(is_near).filter(|rule| rule.subject);
            one.brings_peers = has_one_target && rules.all(has_peer);
            one.stays_together = has_one_target;
        }
    }
}

pub(crate) fn immovable(vm: &ContainerVm, why: MigrationBlocker) -> Rejection {
    Rejection::Immovable { container: vm.name.clone(), why: Box::new(why) }
}

impl Fleet {
    /// Returns `None` if the container VM is not placed on a host.
    pub(crate) fn migration_candidate(&self, id: ContainerId) -> Option<MigrationCandidate> {
        let vm = Arc::clone(self.containers.get(&id)?);
        let (from, charge) = vm.state.charged()?;
        let host = self.host(from)?;
        let mut demand = vm.spec.demand.clone();
        let vm_memory = charge.memory.saturating_sub(host.facts.vm_overhead);
        demand.machine_memory = Some(vm_memory.max(demand.memory_class()));
        let matched = self.matched(vm.endpoint(), vm.labels());
        let delta = vm.datastore?;
        Some(MigrationCandidate {
            vm,
            from,
            cluster: host.cluster,
            charge,
            matched,
            demand,
            delta,
            disk_move: None,
            is_at_rest: false,
            stays_together: true,
            brings_peers: false,
        })
    }

    /// Checks that the VM may leave its host, by either live or cold migration.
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

    /// Checks that the VM is not paused and has no volume job in progress. Both block a live
    /// migration.
    pub(crate) fn check_live_migratable(&self, vm: &ContainerVm) -> Result<(), MigrationBlocker> {
        if vm.is_paused() {
            return Err(MigrationBlocker::Paused);
        }
        let mut volumes = vm.spec.mounted().into_keys().filter_map(|id| self.volume(id));
        match volumes.find(|volume| volume.work().is_some()) {
            Some(volume) => Err(MigrationBlocker::VolumeBusy { volume: volume.name.clone() }),
            None => Ok(()),
        }
    }

    /// Checks that `target` is compatible with `source` for live migration.
    pub(crate) fn check_migration_compatible(
        &self,
        source: HostId,
        target: &Host,
    ) -> Result<(), MigrationBlocker> {
        let labels = |name: &str| {
            let own = self.host(source).and_then(|host| host.facts.labels.get(name));
            own.zip(target.facts.labels.get(name))
        };
        let vendors_differ = self.feature_level >= FeatureLevel::CPU_LEVELS
            && labels(CPU_VENDOR_LABEL).is_some_and(|(own, other)| own != other);
        // Migrating to a newer QEMU requires the source node to send its QEMU machine type to the
        // target, which older nodes do not do.
        let sends_machine_type =
            self.feature_level >= FeatureLevel::CPU_LEVELS && labels(DEVICES_LABEL).is_some();
        let fits = |(own, other): (&String, &String)| {
            own == other
                || sends_machine_type && is_upgrade(own, other)
                || self.feature_level >= FeatureLevel::CPU_FLAGS && is_rhel_upgrade(own, other)
        };
        if labels(MIGRATES_LABEL).is_some_and(fits) && !vendors_differ {
            return self.check_cpu_models(source, target);
        }
        Err(MigrationBlocker::Unlike { host: target.facts.name.clone() })
    }

    /// Removes a migrating VM from the placement rules' member counts and from its cluster's load,
    /// or adds the VM back.
    pub(super) fn count_at_source(&mut self, candidate: &MigrationCandidate, way: Way) {
        if candidate.is_at_rest {
            return;
        }
        self.count_on_host(&candidate.matched, candidate.from, way);
        if self.host(candidate.from).is_some_and(is_available) {
            self.load(candidate.cluster, candidate.charge, way);
        }
    }

    /// Returns a copy of the fleet that does not count the given migration candidates on their
    /// source hosts, for use with [`Self::admit_candidate`] and [`Self::check_stable_target`].
    pub(crate) fn without_candidates<'a>(
        &self,
        candidates: impl IntoIterator<Item = &'a MigrationCandidate>,
    ) -> Fleet {
        let mut fleet = self.clone();
        candidates.into_iter().for_each(|candidate| fleet.count_at_source(candidate, Way::Out));
        fleet
    }

    /// Returns the reason that prevents a migration without disk copies, if the host cannot reach
    /// one of the VM's disks.
    pub(crate) fn unreached_disk(&self, host: &Host, vm: &ContainerVm) -> Option<MigrationBlocker> {
        let mut datastores = datastores_of_vm(vm).into_iter();
        let unreachable = datastores.find(|id| !host.facts.datastores.contains_key(id))?;
        let why = "a cold migration copies disks only between hosts with the label berth.copies-disks; \
                   upgrade both hosts, or share a datastore between them";
        Some(self.disk_stays(host, unreachable, why.to_owned()))
    }

    /// Whether the host is in another cluster while the feature level forbids cross-cluster
    /// migration.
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

    /// A migrated guest keeps its CPU model, so every host of the target's cluster must support
    /// that model.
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

    /// Runs the placement filters on a target host for a VM that is to migrate. `self` must not
    /// count the VM on its source host; see [`Self::without_candidates`].
    pub(crate) fn admit_candidate(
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

    /// Refuses a target host on which the migrating VM would violate a required rule and so have to
    /// move again, unless the violation is no worse than on the source host. `self` must not count
    /// the VM on its source host.
    pub(crate) fn check_stable_target(
        &self,
        host: &Host,
        one: &MigrationCandidate,
    ) -> Result<(), PlacementRefusal> {
        let request = self.admission_request(one);
        self.rule_against_host(host, &request, true)?;
        let source = request.origin.and_then(|origin| self.host(origin.host));
        let is_worse = |rule: &&RuleMatch| {
            let tolerated = source.map_or(0, |source| self.behind_majority(source, rule));
            self.behind_majority(host, rule) > tolerated
        };
        one.matched.required.iter().find(is_worse).map_or(Ok(()), |violated| {
            let (rule, name) = (violated.rule.id, violated.rule.name.clone());
            Err(PlacementRefusal::RuleBroken {
                rule,
                name,
                kind: violated.kind().name().to_owned(),
            })
        })
    }

    /// Returns the required rules that the migrating VM would violate on `host`, excluding the
    /// internal rules that limit it to certain clusters. `self` must not count the VM on its source
    /// host.
    pub(crate) fn violated_on<'a>(
        &self,
        host: &Host,
        one: &'a MigrationCandidate,
    ) -> Vec<&'a RuleMatch> {
        let request = self.admission_request(one);
        let is_violated = |rule: &&RuleMatch| {
            self.breaks_on(host, rule, &request) > 0 || self.behind_majority(host, rule) > 0
        };
        one.matched.required.iter().filter(|it| !is_scope(&it.rule)).filter(is_violated).collect()
    }

    /// For a `together` rule, returns how many more of the group's VMs are in the fullest bucket
    /// (host, fault domain or cluster) than in the bucket of `host`. The placement filters admit
    /// any bucket that has a member, but a VM outside the fullest bucket would have to move again.
    fn behind_majority(&self, host: &Host, rule: &RuleMatch) -> u32 {
        let RuleKind::Together { scope } = rule.kind() else { return 0 };
        let place = self.group_of(rule).zip(self.bucket(host, scope));
        place.map_or(0, |(group, bucket)| group.highest() - group.subjects_in(bucket))
    }

    pub(super) fn origin_of(&self, one: &MigrationCandidate) -> Option<Origin> {
        let origin = Origin {
            host: one.from,
            stays_together: one.stays_together,
            brings_peers: one.brings_peers,
        };
        (self.feature_level >= FeatureLevel::VIOLATED_RULES && !one.is_at_rest).then_some(origin)
    }

    /// Builds the admission request for a migrating VM. The request names the system endpoint, so
    /// that the VM is not counted twice against its own endpoint's quota.
    pub(super) fn admission_request<'a>(
        &'a self,
        one: &'a MigrationCandidate,
    ) -> AdmissionRequest<'a> {
        let request =
            AdmissionRequest::start(&one.demand, self.image_datastores(&one.vm), one.delta);
        let (origin, anchor) = (self.origin_of(one), self.anchor_of(&one.vm));
        AdmissionRequest { origin, anchor, ..request.by(EndpointId::SYSTEM, &one.matched) }
    }
}
