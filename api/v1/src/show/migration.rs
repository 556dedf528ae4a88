//! Views of migrations, host drains and balancing proposals.

use super::names::{cell_name, cluster_name, endpoint_name, host_name};
use crate::revision::revision;
use berth_api_operations::outcome::rejection_message;
use berth_model::mobility::{Migration, MigrationMode, MigrationOutcome, Move};
use berth_model::view::{
    AdviceView, HostDrainView, ImbalanceView, LeavingState, LeavingView, MigrationView,
    ProposalView, ProposedMoveView,
};
use berth_model::{ClusterId, ContainerId, HostId, Rejection};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{Advice, DrainStatus, Leaving, MoveProposal};
use berth_scheduler_solvers::balancing::Imbalance;

pub fn migration(fleet: &Fleet, migration: &Migration) -> MigrationView {
    let (state, why) = match (migration.outcome(), &migration.cancelled) {
        (Some(outcome), _) => (outcome.name(), outcome.why()),
        (None, Some(why)) => ("cancelling", Some(why.as_str())),
        (None, None) => ("going", None),
    };
    let is_live = migration.manner == MigrationMode::Live;
    let cost = match migration.outcome() {
        Some(MigrationOutcome::Moved(cost)) if is_live || !migration.copies.is_empty() => {
            Some(cost)
        }
        Some(
            MigrationOutcome::Moved(_)
            | MigrationOutcome::Failed { .. }
            | MigrationOutcome::Cancelled { .. },
        )
        | None => None,
    };
    let progress = migration.progress.filter(|_| migration.ended.is_none());
    MigrationView {
        cell: cell_name(fleet),
        number: migration.number.count,
        container: migration.container.to_string(),
        name: migration.name.clone(),
        endpoint: endpoint_name(fleet, migration.endpoint),
        from: host_name(fleet, migration.from),
        to: host_name(fleet, migration.to),
        manner: migration.manner,
        cause: migration.reason.cause,
        reason: migration.reason.text.clone(),
        state: state.to_owned(),
        why: why.map(str::to_owned),
        began_at_ms: migration.since.0,
        ended_at_ms: migration.ended.as_ref().map(|(at, _)| at.0),
        downtime_ms: cost.filter(|_| is_live).map(|cost| cost.downtime_ms),
        sent_bytes: cost.map(|cost| cost.sent.0),
        left_bytes: progress.map(|progress| progress.left.0),
        total_bytes: progress.map(|progress| progress.total.0),
    }
}

pub fn host_drain(fleet: &Fleet, host: HostId, status: &DrainStatus) -> HostDrainView {
    let drain = status.drain.as_ref();
    HostDrainView {
        cell: cell_name(fleet),
        revision: revision(fleet, fleet.index()),
        host: host_name(fleet, host),
        since_ms: drain.map(|drain| drain.since.0),
        shutdown: drain.and_then(|drain| drain.shutdown.as_ref()).map(|shutdown| shutdown.policy),
        left: status.left.iter().map(|(id, how)| leaving(fleet, *id, how)).collect(),
        frozen: status.frozen.iter().map(|id| name(fleet, *id)).collect(),
        placements: status.reservations.iter().map(ToString::to_string).collect(),
    }
}

/// The failed move may be older than the drain.
fn retry_note(why: &str) -> String {
    format!("it moves after a pause, because its last move failed: {why}")
}

fn leaving(fleet: &Fleet, id: ContainerId, status: &Leaving) -> LeavingView {
    let (state, route, why) = match status {
        Leaving::UnderWay(route) => (LeavingState::Moving, Some(route), None),
        Leaving::Next(route) => (LeavingState::Waiting, Some(route), None),
        Leaving::Later => (LeavingState::Waiting, None, None),
        Leaving::InUse => {
            let minutes = berth_model::system_vm::DRAIN_WAIT_MS / 60_000;
            let why =
                format!("it runs a build or a transfer; the drain waits up to {minutes} minutes");
            (LeavingState::Waiting, None, Some(why))
        }
        Leaving::Arriving { from } => {
            let why = format!("it was being migrated here from {}", host_name(fleet, *from));
            (LeavingState::Waiting, None, Some(why))
        }
        Leaving::Failed { why, .. } => (LeavingState::Failed, None, Some(retry_note(why))),
        Leaving::Held(rejection @ Rejection::Immovable { why, .. }) if why.is_transient() => {
            (LeavingState::Waiting, None, Some(rejection_message(fleet, rejection)))
        }
        Leaving::Held(rejection) => {
            (LeavingState::Held, None, Some(rejection_message(fleet, rejection)))
        }
    };
    LeavingView {
        id: id.to_string(),
        name: name(fleet, id),
        state,
        to: route.map(|route| host_name(fleet, route.to)),
        manner: route.map(|route| route.manner),
        why,
    }
}

pub fn advice(fleet: &Fleet, cluster: ClusterId, advice: &Advice) -> AdviceView {
    let imbalance =
        |it: Imbalance| ImbalanceView { cpu_millionths: it.cpu, memory_millionths: it.memory };
    AdviceView {
        cell: cell_name(fleet),
        revision: revision(fleet, advice.revision_index),
        cluster: cluster_name(fleet, cluster),
        mode: fleet.availability_policy(cluster).balancing.mode,
        goal: advice.goal,
        before: imbalance(advice.before),
        after: imbalance(advice.after),
        proposals: advice.proposals.iter().map(|one| proposal(fleet, one)).collect(),
        could_be_emptied: advice.could_be_emptied.iter().map(|id| host_name(fleet, *id)).collect(),
    }
}

fn proposal(fleet: &Fleet, proposal: &MoveProposal) -> ProposalView {
    let to_view = |one: &Move| {
        let from = fleet.container(one.container).and_then(|vm| vm.last_host);
        ProposedMoveView {
            id: one.container.to_string(),
            name: name(fleet, one.container),
            from: from.map(|host| host_name(fleet, host)).unwrap_or_default(),
            to: host_name(fleet, one.to),
            manner: one.manner,
        }
    };
    ProposalView {
        cause: proposal.reason.cause,
        reason: proposal.reason.text.clone(),
        moves: proposal.moves.iter().map(to_view).collect(),
        begun: Vec::new(),
        refused: None,
    }
}

fn name(fleet: &Fleet, id: ContainerId) -> String {
    fleet.container(id).map_or_else(|| id.to_string(), |vm| vm.name.clone())
}
