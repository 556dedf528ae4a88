//! One balancing plan for the whole cell: moves between clusters, then between datastores, then
//! between the hosts of each cluster.
//!
//! Guarantees: the planner's own code computes each move, on the fleet after the earlier ones. A
//! cluster that exchanges container VMs with another is not balanced within the same plan, so that
//! no VM moves twice.

use super::cluster_plan::{self, LoadMetric};
use super::history::MigrationHistory;
use super::move_group::larger_share;
use super::round::{MoveAttempt, MoveProposal, Round};
use super::usage::Usage;
use super::{cluster_moves, storage_moves};
use crate::fleet::Fleet;
use berth_model::availability::{BalancingGoal, BalancingMode};
use berth_model::{
    Bytes, ClusterId, CommandBody, ContainerId, DatastoreId, HostId, Timestamp, VolumeId,
};
use std::collections::BTreeSet;

/// Maximum number of searches for a target host in each part of a plan.
pub(super) const SEARCHES_MAX: u32 = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Clusters { container: ContainerId, from: ClusterId, to: ClusterId },
    Hosts { container: ContainerId, from: HostId, to: HostId },
    DeltaDisk { container: ContainerId, from: DatastoreId, to: DatastoreId },
    Volume { volume: VolumeId, from: DatastoreId, to: DatastoreId },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    pub route: Route,
    /// The command that starts the move.
    pub command: CommandBody,
    pub reason: String,
    /// An estimate of the memory and disk contents to copy.
    pub cost: Bytes,
    /// The load of the source before and after the move, in millionths.
    pub load: [u64; 2],
}

/// Returns the moves that the clusters' modes `advise` and `automatic` call for. Ignores concurrency
/// limits and hold times. Once `is_cancelled` returns true, the result is incomplete.
pub fn plan_cell(
    fleet: &Fleet,
    usage: &Usage,
    now: Timestamp,
    is_cancelled: &dyn Fn() -> bool,
) -> Vec<PlannedMove> {
    let history = MigrationHistory::of(fleet, now);
    let mut round = Round::without_limits(fleet, &history, now, SEARCHES_MAX);
    round.is_cancelled = is_cancelled;
    let mut plan = cluster_moves::plan(&mut round, BalancingMode::Advise, usize::MAX);
    round.searches_left = SEARCHES_MAX;
    plan.extend(storage_moves::plan(&mut round, usage, BalancingMode::Advise, &BTreeSet::new()));
    round.searches_left = SEARCHES_MAX;
    let moves = round.proposals.iter().flat_map(|proposal| &proposal.moves);
    let hosts = moves
        .flat_map(|one| [fleet.container(one.container).and_then(|vm| vm.last_host), Some(one.to)]);
    let busy: BTreeSet<ClusterId> = hosts.filter_map(|id| Some(fleet.host(id?)?.cluster)).collect();
    for cluster in fleet.clusters().filter(|it| !busy.contains(&it.id)) {
        plan.extend(within_cluster(&mut round, cluster.id, usage));
    }
    plan
}

fn within_cluster(round: &mut Round<'_>, cluster: ClusterId, usage: &Usage) -> Vec<PlannedMove> {
    let policy = round.fleet.availability_policy(cluster).balancing;
    if policy.mode == BalancingMode::Off || round.searches_left == 0 || (round.is_cancelled)() {
        return Vec::new();
    }
    let steps = match (policy.goal, LoadMetric::of(round.fleet, cluster, usage)) {
        (BalancingGoal::Pack, _) => cluster_plan::pack(round, cluster, false).steps,
        (_, Some(metric)) => cluster_plan::balance(round, cluster, metric).steps,
        (_, None) => Vec::new(),
    };
    let planned = steps.into_iter().filter_map(|step| {
        let (container, from, to) = (step.container, round.fleet.host(step.from)?, step.to);
        let load = |fleet: &Fleet| {
            larger_share(fleet.load_of_host(from).charged, fleet.limit_of_host(from))
        };
        let before = round.projected.clone();
        (round.send(container, to, step.reason) == MoveAttempt::Proposed).then_some(())?;
        let proposal = round.proposals.last()?;
        Some(PlannedMove {
            route: Route::Hosts { container, from: from.id, to },
            command: proposal.command(),
            reason: proposal.reason.text.clone(),
            cost: copied_bytes(&before, &round.projected, proposal),
            load: [load(&before), load(&round.projected)],
        })
    });
    planned.collect()
}

/// Estimates the bytes that a proposal copies, from the fleets before and after it.
pub(super) fn copied_bytes(before: &Fleet, after: &Fleet, proposal: &MoveProposal) -> Bytes {
    let of_vm = |id| {
        let (old, new) = (before.container(id)?, after.container(id)?);
        let delta = old.datastore.filter(|_| old.datastore != new.datastore);
        let volumes = disk_volumes(before, id).into_iter().zip(disk_volumes(after, id));
        let volumes = volumes.filter(|(old, new)| old.0 != new.0);
        let disks = delta
            .map(|on| (on, old.spec.demand.disk))
            .into_iter()
            .chain(volumes.map(|(disk, _)| disk));
        let disks: Bytes = disks.map(|(on, size)| written_bytes(before, on, size)).sum();
        Some(old.state.charged()?.1.memory + disks)
    };
    proposal.moves.iter().filter_map(|one| of_vm(one.container)).sum()
}

/// Returns the datastore and the charge of each disk volume of a container VM.
pub(super) fn disk_volumes(fleet: &Fleet, id: ContainerId) -> Vec<(DatastoreId, Bytes)> {
    let mounted = fleet.container(id).into_iter().flat_map(|vm| vm.spec.mounted().into_keys());
    let volumes = mounted.filter_map(|id| fleet.volume(id));
    volumes.filter_map(|volume| Some((volume.datastore()?, volume.charge()))).collect()
}

/// Estimates the contents of a thin disk. Hosts report only the used space of a whole datastore, so
/// all of its disks count as equally full.
pub(super) fn written_bytes(fleet: &Fleet, on: DatastoreId, size: Bytes) -> Bytes {
    let Some(datastore) = fleet.datastore(on) else { return size };
    let used = datastore.capacity.saturating_sub(datastore.free).min(datastore.charged);
    let written = (u128::from(size.0) * u128::from(used.0)).checked_div(datastore.charged.0.into());
    written.and_then(|bytes| bytes.try_into().ok()).map_or(size, Bytes)
}
