//! The part of a cluster's drain that moves stored objects: the disks of stopped container VMs, volumes
//! that no container mounts, and images.
//!
//! Guarantees: an unchanged fleet accepts the planned commands, in order. A container VM's volumes move
//! with it. One call searches for a bounded number of targets, and keeps no state.

use super::history::MigrationHistory;
use super::move_group::fullness;

use crate::fleet::{Fleet, datastores_of_vm, immovable};
use berth_model::mobility::{
    Cause, DiskMove, MigrationBlocker, MigrationMode, MigrationReason, Move,
};
use berth_model::{
    Bytes, ClusterId, CommandBody, ContainerId, ContainerVm, Datastore, DatastoreId, EndpointId,
    FeatureLevel, Host, HostState, Image, ImageId, JobState, Rejection, Timestamp, VmState, Volume,
    VolumeId, VolumeState, VolumeWork,
};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Maximum number of hosts that are tried for one container VM.
const TRIES_MAX: usize = 16;
/// Maximum number of container VMs for which one call searches a host.
const SEARCHES_MAX: u32 = 512;
/// Maximum number of volumes that move at once.
const VOLUME_MOVES_MAX: usize = 4;

const CLUSTER_LABEL: &str = "berth.cluster";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredObject {
    ContainerVm(ContainerId),
    Volume(VolumeId),
    Image(EndpointId, ImageId),
}

/// The next step for an object that only the drained cluster can reach.
#[derive(Clone, Debug, PartialEq)]
pub enum EvacuationStep {
    Start(Box<CommandBody>),
    CopyImage(DatastoreId),
    UnderWay,
    /// The object waits for a limit or a temporary condition.
    Later,
    /// The last move failed for this reason, and will be retried.
    Failed(String),
    /// The object cannot move. The text gives the reason and the remedy.
    Held(String),
}

struct Evacuation<'a> {
    fleet: &'a Fleet,
    /// The fleet after the commands that are planned so far.
    projected: Fleet,
    history: MigrationHistory,
    now: Timestamp,
    /// The start of the drain.
    since: Timestamp,
    /// The datastores that no other cluster reaches.
    private: BTreeSet<DatastoreId>,
    /// The clusters that may receive objects, emptiest first.
    targets: Vec<ClusterId>,
    cluster: ClusterId,
    moves_pinned: bool,
    searches_left: u32,
}

/// Returns the next step for each stored object that keeps a drained cluster from being switched off.
/// Returns nothing if the cluster is not being drained.
pub fn plan_evacuation(
    fleet: &Fleet,
    cluster: ClusterId,
    now: Timestamp,
) -> Vec<(StoredObject, EvacuationStep)> {
    let drain = fleet.cluster(cluster).and_then(|it| it.drain.as_ref());
    let Some(drain) = drain.filter(|_| fleet.feature_level() >= FeatureLevel::HOST_GROUPS) else {
        return Vec::new();
    };
    if fleet.hosts_of(cluster).any(|it| fleet.hold_on(&berth_model::Record::Host(it.id)).is_some())
    {
        return Vec::new();
    }
    let is_open = |id: &ClusterId| fleet.cluster(*id).is_some_and(|it| it.drain.is_none());
    let is_private = |id: &DatastoreId| {
        fleet.clusters_at(*id).any(|it| it == cluster)
            && !fleet.clusters_at(*id).any(|it| is_open(&it))
    };
    let targets = fleet.clusters().map(|it| it.id).filter(is_open);
    let mut targets: Vec<_> = targets.filter(|id| drain.to.is_none_or(|to| to == *id)).collect();
    targets.sort_by_cached_key(|id| (fullness(fleet, *id), *id));
    let mut plan = Evacuation {
        fleet,
        projected: fleet.clone(),
        history: MigrationHistory::of(fleet, now),
        now,
        since: fleet
            .hosts_of(cluster)
            .filter_map(|host| Some(fleet.drain_of(host.id)?.since))
            .max()
            .unwrap_or(now),
        private: fleet.datastores().map(|it| it.id).filter(is_private).collect(),
        targets,
        cluster,
        moves_pinned: drain.move_pinned,
        searches_left: SEARCHES_MAX,
    };
    let mut steps = Vec::new();
    let mut stopped: Vec<_> =
        fleet.containers().filter(|vm| fleet.is_at_rest(vm) && plan.is_bound(vm)).collect();
    if stopped.len() > SEARCHES_MAX as usize {
        // Begin elsewhere each time, so that container VMs that cannot move do not use up every call's searches.
        let first = usize::try_from(now.0 % stopped.len() as u64).unwrap_or(0);
        stopped.rotate_left(first);
    }
    for vm in stopped {
        steps.push((StoredObject::ContainerVm(vm.id), plan.container(vm)));
    }
    for volume in fleet.volumes().filter(|it| it.state != VolumeState::Removing) {
        steps.extend(plan.volume(volume).map(|step| (StoredObject::Volume(volume.id), step)));
    }
    for image in fleet.images_of(EndpointId::SYSTEM) {
        let object = StoredObject::Image(image.meta.endpoint, image.id);
        steps.extend(plan.image(image).map(|step| (object, step)));
    }
    steps
}

/// Returns the move of a stopped container VM's disks, through one of `hosts`. Hosts that reach more of
/// the disks where they are come first.
pub(super) fn move_at_rest<'a>(
    fleet: &Fleet,
    vm: &ContainerVm,
    disks: Option<DiskMove>,
    hosts: impl Iterator<Item = &'a Host>,
) -> Result<Vec<Move>, Rejection> {
    let stores = datastores_of_vm(vm);
    let mut hosts: Vec<&Host> = hosts.collect();
    hosts.sort_by_cached_key(|host| {
        let is_usable = matches!(host.state, HostState::Connected { .. })
            && !host.maintenance
            && fleet.allows_cluster(vm.endpoint(), host.cluster)
            && vm.spec.demand.host.is_none_or(|pin| pin == host.id);
        let reached = stores.iter().filter(|id| host.facts.datastores.contains_key(id)).count();
        let incoming = fleet.migrations().filter(|it| it.to == host.id).count();
        (!is_usable, Reverse(reached), incoming)
    });
    let mut first = None;
    for host in hosts.into_iter().take(TRIES_MAX) {
        let moves = vec![Move { container: vm.id, to: host.id, manner: MigrationMode::Cold }];
        let reason = MigrationReason::new(Cause::Operator, "");
        match fleet.clone().project_migrations(&moves, disks, reason) {
            Ok(()) => return Ok(moves),
            Err(rejection)
                if is_transient(&rejection) && !first.as_ref().is_some_and(is_transient) =>
            {
                first = Some(rejection);
            }
            Err(rejection) => drop(first.get_or_insert(rejection)),
        }
    }
    let why = "no host that it may use reaches the target; choose another cluster or datastore"
        .to_owned();
    Err(first.unwrap_or_else(|| immovable(vm, MigrationBlocker::DiskCannotMove { why })))
}

fn is_transient(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::Immovable { why, .. }
        if why.is_transient() && **why != MigrationBlocker::NotRunning)
}

impl Evacuation<'_> {
    fn is_bound(&self, vm: &ContainerVm) -> bool {
        vm.spec.demand.cluster == Some(self.cluster)
            || datastores_of_vm(vm).iter().any(|id| self.private.contains(id))
    }

    fn container(&mut self, vm: &ContainerVm) -> EvacuationStep {
        let (fleet, is_pinned) = (self.fleet, vm.spec.demand.cluster == Some(self.cluster));

        if fleet.migration_of(vm.id).is_some() {
            return EvacuationStep::UnderWay;
        }
        if is_pinned && !self.moves_pinned {
            return EvacuationStep::Held(MigrationBlocker::PinnedToCluster.to_string());
        }
        if let Some(failure) = self.history.failure(vm.id).filter(|it| self.now < it.until) {
            return EvacuationStep::Failed(failure.why.clone());
        }
        // The planner moves an unused delta disk to where the container VM can start, and would undo this move.
        let is_being_placed = matches!(vm.state, VmState::Waiting { refused: None, .. })
            && fleet.has_unused_delta(vm);
        if is_being_placed || self.searches_left == 0 {
            return EvacuationStep::Later;
        }
        self.searches_left -= 1;
        let pin = vm.spec.demand.cluster.filter(|_| !is_pinned);
        let clusters = self.targets.iter().filter(|id| pin.is_none_or(|pin| pin == **id));
        let hosts = clusters.flat_map(|id| fleet.hosts_of(*id));
        let reason = MigrationReason::new(Cause::Drain, "its cluster is being drained");
        let started = move_at_rest(&self.projected, vm, None, hosts).and_then(|moves| {
            self.projected.project_migrations(&moves, None, reason.clone())?;
            Ok(CommandBody::Migrate { moves, reason })
        });
        match started {
            Ok(command) => EvacuationStep::Start(Box::new(command)),
            Err(Rejection::Immovable { why, .. })
                if matches!(*why, MigrationBlocker::Limit { .. }) =>
            {
                self.searches_left = 0;
                EvacuationStep::Later
            }
            Err(rejection) if is_transient(&rejection) => EvacuationStep::Later,
            Err(rejection) => EvacuationStep::Held(rejection.to_string()),
        }
    }

    fn volume(&mut self, volume: &Volume) -> Option<EvacuationStep> {
        let from = volume.datastore().filter(|id| self.private.contains(id))?;
        let from = self.fleet.datastore(from)?;
        if self.fleet.direct_users(volume.id).next().is_some() {
            return None;
        }
        let is_move = |it: &&Volume| matches!(it.work(), Some(VolumeWork::Move { .. }));
        if is_move(&volume) {
            return Some(EvacuationStep::UnderWay);
        }
        if let Some(job) = volume.job.as_ref().filter(|job| job.since >= self.since)
            && let (VolumeWork::Move { .. }, JobState::Failed { why }) = (&job.work, &job.state)
        {
            return Some(EvacuationStep::Held(format!(
                "its move failed ({why}); move it with `berth volume move`"
            )));
        }
        if !self.moves_pinned && volume.meta.labels.contains_key(CLUSTER_LABEL) {
            let why = "it has the label berth.cluster; drain the cluster with --move-pinned";
            return Some(EvacuationStep::Held(why.to_owned()));
        }
        if volume.work().is_some()
            || self.projected.busy_volumes().filter(is_move).count() >= VOLUME_MOVES_MAX
        {
            return Some(EvacuationStep::Later);
        }
        let Some(to) = self.datastore_for(volume.endpoint(), volume.charge(), |it| {
            from.class.is_empty() || it.class == from.class
        }) else {
            return Some(EvacuationStep::Held(
                "no other cluster has a datastore of its class with enough space; add one, or use \
                 `berth volume move`"
                    .to_owned(),
            ));
        };
        let work = Box::new(VolumeWork::Move { to });
        Some(match self.projected.project_volume_move(volume.id, to) {
            Ok(()) => {
                EvacuationStep::Start(Box::new(CommandBody::StartVolumeJob { id: volume.id, work }))
            }
            Err(rejection) => EvacuationStep::Held(rejection.to_string()),
        })
    }

    fn image(&self, image: &Image) -> Option<EvacuationStep> {
        let stranded =
            crate::image_copies::stranded_on(self.fleet, image, |id| self.private.contains(id));
        stranded.map(|_| match self.datastore_for(image.meta.endpoint, image.size, |_| true) {
            Some(to) => EvacuationStep::CopyImage(to),
            None => EvacuationStep::Held(
                "no other cluster of its endpoint has space for it; add one, or remove the image"
                    .to_owned(),
            ),
        })
    }

    /// Chooses the datastore that the most hosts reach, in the first target cluster that has one with space.
    fn datastore_for(
        &self,
        endpoint: EndpointId,
        size: Bytes,
        suits: impl Fn(&Datastore) -> bool,
    ) -> Option<DatastoreId> {
        let fleet = &self.projected;
        let fits = |it: &&Datastore| {
            suits(it)
                && fleet.takes_disks(it)
                && fleet.free_on_datastore(it) >= size
                && fleet.copying_hosts(it.id).next().is_some()
        };
        self.targets.iter().filter(|id| fleet.allows_cluster(endpoint, **id)).find_map(|cluster| {
            let own =
                fleet.datastores().filter(|it| fleet.clusters_at(it.id).any(|id| id == *cluster));
            own.filter(fits)
                .max_by_key(|it| (it.hosts.len(), fleet.free_on_datastore(it)))
                .map(|it| it.id)
        })
    }
}
