//! Computes the steps for the migrations in an assignment. They precede all other steps. Pure.
//!
//! Guarantees:
//! - Each migration is received at most once.
//! - Each migration gets an outcome, even if its run is not on this host.
//! - The outcome is reported once per session.
//!
//! Sending is left to the run, which either acts on its migration order or ends.

use super::LocalVm;
use berth_model::assignment::{Assignment, VmOrder, Want};
use berth_model::migration::{MigrationNumber, MigrationOrder};
use berth_model::{ContainerId, Epoch};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::in_assignment_diff_migrations::*;

/// The agent's state for a container VM's latest migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalMigration {
    pub number: MigrationNumber,
    pub stage: LocalMigrationStage,
}

/// The progress of a migration on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalMigrationStage {
    /// The outcome is not known yet.
    Open,
    /// The migration's outcome is known. `told` is true if it was reported, or is queued for
    /// reporting, in the current session with the leader.
    Settled { told: bool },
}

/// An action for a container VM's assigned migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationDiffStep {
    /// Prepare to receive the run.
    Receive,
    /// Abort the migration unless its outcome is already decided, and report the outcome. Used when
    /// this host has no run of the container that would report it.
    Settle,
    Report,
    /// Drop the state of a migration that is not in the assignment.
    Forget,
}

impl MigrationDiffStep {
    /// Returns the label for logs and metrics, like [`super::DiffStep::name`].
    pub const fn name(self) -> Option<&'static str> {
        match self {
            MigrationDiffStep::Receive => Some("receive"),
            MigrationDiffStep::Settle => Some("settle_migration"),
            MigrationDiffStep::Report => Some("report_migration"),
            MigrationDiffStep::Forget => None,
        }
    }
}

/// Returns the migration steps for `assignment`, like [`super::diff`].
pub fn diff(
    local: &BTreeMap<ContainerId, LocalVm>,
    known: &BTreeMap<ContainerId, LocalMigration>,
    assignment: Option<&Assignment>,
) -> Vec<(ContainerId, MigrationDiffStep)> {
    let Some(assignment) = assignment else {
        return Vec::new();
    };
    let ordered = assignment.vms.iter().filter_map(|(container, order)| {
        let number = migration_of(order)?.number;
        let known = known.get(container).filter(|known| known.number == number);
        Some((*container, step_for_order(local.get(container), known, order)?))
    });
    let is_unassigned =
        |container: &&ContainerId| assignment.vms.get(container).and_then(migration_of).is_none();
    let to_forget =
        known.keys().filter(is_unassigned).map(|container| (*container, MigrationDiffStep::Forget));
    ordered.chain(to_forget).collect()
}

pub fn migration_of(order: &VmOrder) -> Option<&MigrationOrder> {
    match &order.want {
        Want::Send { order, .. } | Want::Receive { order, .. } => Some(order),
        Want::Run(_) | Want::Pause(_) | Want::Stop { .. } | Want::Discard => None,
    }
}

fn step_for_order(
    local: Option<&LocalVm>,
    known: Option<&LocalMigration>,
    order: &VmOrder,
) -> Option<MigrationDiffStep> {
    if let Some(known) = known {
        return (known.stage == LocalMigrationStage::Settled { told: false })
            .then_some(MigrationDiffStep::Report);
    }
    let is_past = |epoch: &Epoch| *epoch < order.epoch;
    let is_free = match local {
        // No step is needed: the local run either reports the migration's outcome itself, or has an
        // older epoch and is about to end.
        Some(LocalVm::Run { epoch, .. }) if *epoch <= order.epoch => return None,
        Some(LocalVm::Discarding) => return None,
        Some(LocalVm::Run { .. }) => false,
        Some(LocalVm::Ended { epoch, .. }) => is_past(epoch),
        Some(LocalVm::Discarded { .. }) | None => true,
    };
    let receives = is_free && matches!(order.want, Want::Receive { .. });
    Some(if receives { MigrationDiffStep::Receive } else { MigrationDiffStep::Settle })
}
