//! Storage balancing: moves volumes and delta disks off datastores that
//! are above their space threshold, are about to be, or stay slow.
//!
//! Guarantees: a disk goes to a datastore of its class that all hosts of its source reach, so failover
//! loses no host. The target stays [`TARGET_MARGIN`] below its own threshold, and a disk moves at most
//! once a day, so no disk moves back and forth. A datastore with a move in progress gives no further
//! disk until its free space is known again.

use super::cell_plan::{PlannedMove, Route, SEARCHES_MAX, copied_bytes, written_bytes};
use super::history::MigrationHistory;
use super::later;
use super::move_group::{MoveInitiator, migration_mode, millionths};
use super::round::{MoveAttempt, Round};
use super::usage::Usage;
use crate::fleet::Fleet;
use crate::fleet::admit::AdmissionRequest;
use crate::fleet::rules::datastore_breaks;
use berth_model::availability::{BalancingMode, HaPolicy, Mobility};
use berth_model::mobility::{Cause, DiskMove, MigrationReason};
use berth_model::volume::StorePlace;
use berth_model::{
    Bytes, CommandBody, ContainerId, ContainerVm, Datastore, DatastoreId, EndpointId, FeatureLevel,
    Scope, Timestamp, VmState, Volume, VolumeId, VolumeState, VolumeWork,
};
use std::collections::{BTreeMap, BTreeSet};

/// Distance that a target keeps from its threshold, in millionths of its capacity.
const TARGET_MARGIN: u64 = 50_000;
const DAY_MS: u64 = 86_400_000;
const CHECK_INTERVAL_MS: u64 = 30_000;
/// Time for which a datastore must be slow before each disk that the leader moves off it.
const SLOW_MS: u64 = 300_000;
/// Maximum number of moves off one datastore that the leader starts together.
const AUTOMATIC_MOVES: usize = 4;
/// Number of disks without a target after which a plan gives up on a datastore.
const REFUSALS_MAX: usize = 256;

/// Starts the moves for the datastores in the mode `automatic`.
#[derive(Debug, Default)]
pub(super) struct StorageBalancer {
    next_check: Timestamp,
    /// The datastores that had a move at the last check. Their reported free space may be outdated.
    were_busy: BTreeSet<DatastoreId>,
    slow_since: BTreeMap<DatastoreId, Timestamp>,
}

impl StorageBalancer {
    pub fn tick(
        &mut self,
        fleet: &Fleet,
        history: &MigrationHistory,
        usage: &Usage,
        now: Timestamp,
    ) -> Vec<CommandBody> {
        let is_automatic = |id| fleet.cell_balancing(id).storage == BalancingMode::Automatic;
        if now < self.next_check || !fleet.clusters().any(|it| is_automatic(it.id)) {
            return Vec::new();
        }
        self.next_check = later(now, CHECK_INTERVAL_MS);
        let mut resting = std::mem::replace(&mut self.were_busy, busy_datastores(fleet));
        let slow =
            fleet.datastores().filter(|it| is_slow(fleet, it) && !self.were_busy.contains(&it.id));
        self.slow_since =
            slow.map(|it| (it.id, self.slow_since.get(&it.id).copied().unwrap_or(now))).collect();
        resting.extend(
            self.slow_since
                .iter()
                .filter(|(_, since)| now < later(**since, SLOW_MS))
                .map(|(id, _)| *id),
        );
        let mut round = Round::within_limits(fleet, history, now, SEARCHES_MAX / 8);
        let moves = plan(&mut round, usage, BalancingMode::Automatic, &resting);
        for one in &moves {
            if let Route::DeltaDisk { from, to, .. } | Route::Volume { from, to, .. } = one.route {
                self.were_busy.extend([from, to]);
                self.slow_since.remove(&from);
            }
        }
        moves.into_iter().map(|one| one.command).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Disk {
    Volume(VolumeId),
    Delta(ContainerId),
}

/// A datastore that takes part, as the plan so far leaves it.
#[derive(Clone, Copy)]
struct Space<'a> {
    datastore: &'a Datastore,
    threshold: u64,
    used: Bytes,
    /// The expected growth; see [`Usage::growth`].
    growth: Bytes,
    is_slow: bool,
}

impl Space<'_> {
    fn share(&self, bytes: Bytes) -> u64 {
        millionths(bytes.0, self.datastore.capacity.0)
    }

    /// The bytes that must leave for the datastore to stay below its threshold.
    fn excess(&self) -> Bytes {
        let limit = self.datastore.capacity.0 / 1_000_000 * self.threshold;
        (self.used + self.growth).saturating_sub(Bytes(limit))
    }

    fn reason(&self) -> String {
        let (name, threshold) = (&self.datastore.name, self.threshold / 10_000);
        if self.excess() == Bytes::ZERO {
            format!("{name} is slow")
        } else if self.share(self.used) >= self.threshold {
            format!("{name} is above {threshold} % of its space")
        } else {
            format!("{name} will reach {threshold} % of its space within hours")
        }
    }
}

/// Plans the moves between the datastores whose clusters all have a mode that includes `mode`. The
/// `resting` datastores neither give nor take disks.
pub(super) fn plan(
    round: &mut Round<'_>,
    usage: &Usage,
    mode: BalancingMode,
    resting: &BTreeSet<DatastoreId>,
) -> Vec<PlannedMove> {
    let (fleet, busy) = (round.fleet, busy_datastores(round.fleet));
    let space = |datastore| {
        Some(Space {
            datastore,
            threshold: threshold_of(fleet, datastore, mode)?,
            used: datastore.capacity.saturating_sub(datastore.free),
            growth: usage.growth(datastore.id),
            is_slow: is_slow(fleet, datastore),
        })
    };
    let ready = fleet.datastores().filter(|it| !busy.contains(&it.id) && !resting.contains(&it.id));
    let (mut sources, mut targets): (Vec<Space>, Vec<Space>) =
        ready.filter_map(space).partition(|it| it.is_slow || it.excess() > Bytes::ZERO);
    sources.retain(|from| targets.iter().any(|to| is_peer(from.datastore, to.datastore)));
    if sources.is_empty() || fleet.check_level(FeatureLevel::HOST_GROUPS).is_err() {
        return Vec::new();
    }
    sources.sort_by_key(|it| std::cmp::Reverse(it.share(it.used)));
    let (mut disks, mut moves) = (movable_disks(round, &sources), Vec::new());
    let most = if mode == BalancingMode::Automatic { AUTOMATIC_MOVES } else { usize::MAX };
    for mut from in sources {
        let mut disks = disks.remove(&from.datastore.id).unwrap_or_default();
        let (mut count, mut refusals) = (0, 0);
        // The disk that loads a slow datastore is unknown, so such a datastore gives one at a time.
        while (from.excess() > Bytes::ZERO || from.is_slow && count == 0)
            && count < most
            && refusals < REFUSALS_MAX
            && !(round.is_cancelled)()
            && let Some(disk) = take_cheapest(fleet, &mut disks, &from)
        {
            match move_disk(round, disk, &mut from, &mut targets) {
                Some(planned) => {
                    moves.push(planned);
                    count += 1;
                }
                None => refusals += 1,
            }
        }
    }
    moves
}

/// Volumes and delta disks, each by provisioned size.
type Disks = [BTreeSet<(Bytes, Disk)>; 2];

/// Takes the largest disk that is not more than must leave, or else the smallest. Volumes come first,
/// because the move of a delta disk copies the VM's memory too.
fn take_cheapest(fleet: &Fleet, disks: &mut Disks, from: &Space<'_>) -> Option<(Bytes, Disk)> {
    let is_needed = |(size, _): &&(Bytes, Disk)| {
        written_bytes(fleet, from.datastore.id, *size) <= from.excess()
    };
    let needed = disks.iter().find_map(|kind| kind.iter().rfind(is_needed));
    let disk = *needed.or_else(|| disks.iter().filter_map(BTreeSet::first).min())?;
    disks.iter_mut().any(|kind| kind.remove(&disk)).then_some(disk)
}

fn move_disk(
    round: &mut Round<'_>,
    (size, disk): (Bytes, Disk),
    from: &mut Space<'_>,
    targets: &mut [Space<'_>],
) -> Option<PlannedMove> {
    let (fleet, before) = (round.fleet, round.projected.clone());
    let written = written_bytes(fleet, from.datastore.id, size);
    let users: Vec<&ContainerVm> = match disk {
        Disk::Volume(id) => fleet.direct_users(id).collect(),
        Disk::Delta(id) => fleet.container(id).into_iter().collect(),
    };
    // A volume cannot move while its container VM migrates.
    if users.iter().any(|vm| round.host_of(vm.id) != vm.state.charged().map(|(host, _)| host)) {
        return None;
    }
    let takes = |to: &&mut Space<'_>| {
        is_peer(from.datastore, to.datastore)
            && to.share(to.used + to.growth + written) + TARGET_MARGIN <= to.threshold
            && to.used + size <= to.datastore.capacity
            && before
                .datastore(to.datastore.id)
                .is_some_and(|it| before.free_on_datastore(it) >= size)
            && users.iter().all(|vm| obeys_rules(&before, vm, from.datastore, to.datastore))
    };
    let target = targets.iter_mut().filter(takes).min_by_key(|to| to.share(to.used + to.growth))?;
    let (source, to, reason) = (from.datastore.id, target.datastore.id, from.reason());
    let (route, command, cost) = match disk {
        Disk::Volume(volume) => {
            round.projected.project_volume_move(volume, to).ok()?;
            let command =
                CommandBody::StartVolumeJob { id: volume, work: Box::new(VolumeWork::Move { to }) };
            (Route::Volume { volume, from: source, to }, command, written)
        }
        Disk::Delta(container) if round.host_of(container).is_none() => {
            let disks = DiskMove { container, to, with_volumes: false };
            let reason = MigrationReason::new(Cause::Balance, reason.clone());
            let moves = round.send_at_rest(disks, reason.clone())?;
            (
                Route::DeltaDisk { container, from: source, to },
                CommandBody::MigrateDisks { moves, reason, disks },
                written,
            )
        }
        Disk::Delta(container) => {
            let cluster = fleet.host(round.host_of(container)?)?.cluster;
            let disks = DiskMove { container, to, with_volumes: false };
            let why = MigrationReason::new(Cause::Balance, reason.clone());
            let attempt = round.send_copying(container, (cluster, Some(disks)), why);
            let proposal = round.proposals.last().filter(|_| attempt == MoveAttempt::Proposed)?;
            let (moves, reason) = (proposal.moves.clone(), proposal.reason.clone());
            let memory = copied_bytes(&before, &before, proposal);
            (
                Route::DeltaDisk { container, from: source, to },
                CommandBody::MigrateDisks { moves, reason, disks },
                memory + written,
            )
        }
    };
    let load = [from.used, from.used.saturating_sub(written)].map(|used| from.share(used));
    (from.used, target.used) = (from.used.saturating_sub(written), target.used + written);
    Some(PlannedMove { route, command, reason, cost, load })
}

/// Returns the disks that may leave each source. A slow source gives only disks that are in use.
fn movable_disks(round: &Round<'_>, sources: &[Space<'_>]) -> BTreeMap<DatastoreId, Disks> {
    let (fleet, mut all) = (round.fleet, BTreeMap::<DatastoreId, Disks>::new());
    let only_in_use: BTreeMap<DatastoreId, bool> =
        sources.iter().map(|it| (it.datastore.id, it.excess() == Bytes::ZERO)).collect();
    let is_recent = |at| round.now < later(at, DAY_MS);
    for volume in fleet.volumes() {
        let has_moved = volume.job.as_ref().is_some_and(|job| {
            matches!(job.work, VolumeWork::Move { .. } | VolumeWork::Clear { .. })
                && is_recent(job.since)
        });
        if let Some((on, only_in_use)) =
            volume.datastore().and_then(|id| only_in_use.get_key_value(&id))
            && (!only_in_use || fleet.volume_holders(volume.id).next().is_some())
            && !has_moved
            && is_free_to_move(fleet, volume)
        {
            all.entry(*on).or_default()[0].insert((volume.charge(), Disk::Volume(volume.id)));
        }
    }
    let copied =
        fleet.ended_migrations().filter(|it| it.copies.delta.is_some() && is_recent(it.since));
    let copied: BTreeSet<ContainerId> = copied.map(|it| it.container).collect();
    for vm in fleet.containers() {
        if let Some(on) = vm.datastore.filter(|id| only_in_use.contains_key(id))
            && vm.spec.demand.datastore.is_none()
            && !copied.contains(&vm.id)
            && (migration_mode(fleet, vm, MoveInitiator::Copying).is_ok()
                || !only_in_use[&on] && is_idle(fleet, vm))
        {
            all.entry(on).or_default()[1].insert((vm.spec.demand.disk, Disk::Delta(vm.id)));
        }
    }
    all
}

/// Whether the container VM has exited, stays so, and may be moved.
fn is_idle(fleet: &Fleet, vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Exited { .. })
        && !vm.is_restarting()
        && fleet.is_at_rest(vm)
        && HaPolicy::of(&vm.spec).mobility != Mobility::Never
}

/// Whether the volume has a disk, and its store names a class rather than one datastore.
fn is_free_to_move(fleet: &Fleet, volume: &Volume) -> bool {
    let store = fleet.volume_store(volume.endpoint(), &volume.store);
    volume.state == VolumeState::Ready
        && volume.work().is_none()
        && store.is_some_and(|store| matches!(store.place, StorePlace::Class { .. }))
}

/// Whether one disk of the VM may go to `to`. A rule that counts disks on datastores is checked as for
/// a new disk, so disks that a rule keeps together stay.
fn obeys_rules(fleet: &Fleet, vm: &ContainerVm, from: &Datastore, to: &Datastore) -> bool {
    let matched = fleet.matched(vm.endpoint(), vm.labels());
    let request = AdmissionRequest::create(&vm.spec.demand, None).by(EndpointId::SYSTEM, &matched);
    let counts =
        |rule: &crate::fleet::rules::RuleMatch| matches!(rule.scope(), Some(Scope::Datastore));
    fleet.rule_against_datastore(to, &request).is_ok()
        && !matched.required.iter().any(|rule| counts(rule) && rule.peer)
        && matched
            .preferred
            .iter()
            .all(|rule| !counts(rule) && datastore_breaks(rule, to) <= datastore_breaks(rule, from))
}

fn is_peer(from: &Datastore, to: &Datastore) -> bool {
    from.class == to.class && from.hosts.is_subset(&to.hosts)
}

/// Returns the lowest threshold of the datastore's clusters in millionths, if it takes part.
fn threshold_of(fleet: &Fleet, datastore: &Datastore, mode: BalancingMode) -> Option<u64> {
    let of_cluster = |id| {
        let settings = fleet.cell_balancing(id);
        (settings.storage.includes(mode) && fleet.allows_automatic_moves(id))
            .then_some(u64::from(settings.space_threshold) * 10_000)
    };
    let threshold = fleet.clusters_at(datastore.id).map(of_cluster).min().flatten();
    threshold.filter(|_| !datastore.maintenance && datastore.capacity > Bytes::ZERO)
}

/// Whether most of the datastore's hosts report it as slow. A few may have a problem of their own.
fn is_slow(fleet: &Fleet, datastore: &Datastore) -> bool {
    let slow = fleet.hosts_at(datastore.id).filter(|host| host.facts.finds_slow(datastore.id));
    2 * slow.count() > datastore.hosts.len()
}

/// Returns the datastores from or to which a disk is moving.
fn busy_datastores(fleet: &Fleet) -> BTreeSet<DatastoreId> {
    let moving = fleet
        .busy_volumes()
        .filter(|it| matches!(it.work(), Some(VolumeWork::Move { .. } | VolumeWork::Clear { .. })));
    let mut busy: BTreeSet<DatastoreId> =
        moving.flat_map(Volume::charges).map(|(on, _)| on).collect();
    for migration in fleet.migrations().filter(|it| !it.copies.is_empty()) {
        busy.extend(
            fleet
                .container(migration.container)
                .into_iter()
                .flat_map(crate::fleet::datastores_of_vm),
        );
        busy.extend(
            migration.copies.volumes.iter().map(|(_, to)| *to).chain(migration.copies.delta),
        );
    }
    busy
}
