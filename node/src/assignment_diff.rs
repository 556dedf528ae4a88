//! Computes the steps that make a host run exactly what its assignment lists. Pure: the agent
//! collects the state, calls this module and executes the steps.
//!
//! Guarantees:
//! - A run is never started twice under one epoch, or under a lower epoch than this host has seen.
//! - A run that the assignment does not list is stopped.
//! - Steps are not repeated, so a call with unchanged input returns none.
//! - Without an assignment there are no steps.
//!
//! Datastores are not read here. [`DiffStep::Start`] means "start this run unless it was started
//! before". The files that a run left show whether it ended while the node was down.

pub mod migrations;

use berth_model::assignment::{Assignment, RunOrder, VmOrder, Want};
use berth_model::container::StopOrder;
use berth_model::{ContainerId, DatastoreId, Epoch};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::in_assignment_diff::*;

/// The agent's state for one container VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalVm {
    /// The run is active: the agent is checking whether it was started before, or it is starting,
    /// running or stopping.
    Run { epoch: Epoch, ending: StopSent },
    /// The run has ended. `told` is true if its exit was reported, or is queued for reporting, in
    /// the current session with the leader.
    Ended { epoch: Epoch, told: bool },
    /// The container's directory is being deleted, or the deletion is waiting for a retry.
    Discarding,
    /// The container's directory has been deleted. `told` is true if the deletion was reported, or
    /// is queued for reporting, in the current session with the leader.
    Discarded { told: bool },
}

/// The stop, kill or freeze order, if any, that the agent has already sent to a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopSent {
    /// No stop order has been sent.
    NotAsked,
    /// The run was adopted from a previous node process, so it may or may not be frozen.
    Adopted,
    Frozen,
    Stopping(StopOrder),
    Killed,
}

/// An action for the agent to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiffStep {
    Start {
        container: ContainerId,
        epoch: Epoch,
        datastore: DatastoreId,
        order: Box<RunOrder>,
    },
    Stop {
        container: ContainerId,
        order: StopOrder,
    },
    /// Freeze or thaw the container's processes.
    Freeze {
        container: ContainerId,
        frozen: bool,
    },
    /// Power off the VM.
    Kill {
        container: ContainerId,
    },
    /// Delete the directory of a container VM that is not running.
    Discard {
        container: ContainerId,
        datastore: DatastoreId,
    },
    /// Report a run's exit that has not been reported in the current session with the leader.
    ReportExit {
        container: ContainerId,
        epoch: Epoch,
    },
    ReportDiscarded {
        container: ContainerId,
    },
    /// Drop the state of an ended run that is not in the assignment.
    Forget {
        container: ContainerId,
    },
}

impl DiffStep {
    /// Returns the label for logs and metrics, or `None` for a step with no external effect.
    pub const fn name(&self) -> Option<&'static str> {
        match self {
            DiffStep::Start { .. } => Some("start"),
            DiffStep::Stop { .. } => Some("stop"),
            DiffStep::Freeze { .. } => Some("freeze"),
            DiffStep::Kill { .. } => Some("kill"),
            DiffStep::Discard { .. } => Some("discard"),
            DiffStep::ReportExit { .. } => Some("report_exit"),
            DiffStep::ReportDiscarded { .. } => Some("report_discarded"),
            DiffStep::Forget { .. } => None,
        }
    }
}

/// Returns the steps that bring `local` in line with `assignment`, in container id order. If
/// `assignment` is `None`, the current session with the leader has delivered none yet, and there
/// are no steps, because an earlier one may be stale.
pub fn diff(
    local: &BTreeMap<ContainerId, LocalVm>,
    assignment: Option<&Assignment>,
) -> Vec<DiffStep> {
    let Some(assignment) = assignment else {
        return Vec::new();
    };
    let ordered = assignment
        .vms
        .iter()
        .filter_map(|(container, order)| step_for_order(*container, local.get(container), order));
    let unwanted = local
        .iter()
        .filter(|(container, _)| !assignment.vms.contains_key(container))
        .filter_map(|(container, state)| abandon(*container, state));
    ordered.chain(unwanted).collect()
}

fn step_for_order(
    container: ContainerId,
    local: Option<&LocalVm>,
    order: &VmOrder,
) -> Option<DiffStep> {
    match &order.want {
        Want::Run(run) => keep_running(container, local, order, run, RunIntent::Run),
        Want::Pause(run) => keep_running(container, local, order, run, RunIntent::Freeze),
        Want::Stop { run, order: stop } => {
            keep_running(container, local, order, run, RunIntent::Stop(*stop))
        }
        // Never start a migrating run, because the migration's other host may own it. The
        // `migrations` module computes the steps of the migration itself.
        Want::Send { run, .. } | Want::Receive { run, .. } => {
            let step = keep_running(container, local, order, run, RunIntent::Run);
            step.filter(|step| !matches!(step, DiffStep::Start { .. }))
        }
        Want::Discard => discard(container, local, order.datastore),
    }
}

/// The desired state of a run.
#[derive(Clone, Copy)]
enum RunIntent {
    Run,
    Freeze,
    Stop(StopOrder),
}

fn keep_running(
    container: ContainerId,
    local: Option<&LocalVm>,
    order: &VmOrder,
    run: &RunOrder,
    intent: RunIntent,
) -> Option<DiffStep> {
    let start = || DiffStep::Start {
        container,
        epoch: order.epoch,
        datastore: order.datastore,
        order: Box::new(run.clone()),
    };
    match local {
        None | Some(LocalVm::Discarded { .. }) => Some(start()),
        Some(LocalVm::Run { epoch, ending }) if *epoch == order.epoch => match (intent, ending) {
            (RunIntent::Stop(stop), StopSent::NotAsked | StopSent::Adopted | StopSent::Frozen) => {
                Some(DiffStep::Stop { container, order: stop })
            }
            (RunIntent::Stop(stop), StopSent::Stopping(sent)) if stop != *sent => {
                Some(DiffStep::Stop { container, order: stop })
            }
            (RunIntent::Run, StopSent::Adopted | StopSent::Frozen) => {
                Some(DiffStep::Freeze { container, frozen: false })
            }
            (RunIntent::Freeze, StopSent::Adopted | StopSent::NotAsked) => {
                Some(DiffStep::Freeze { container, frozen: true })
            }
            (RunIntent::Run, StopSent::NotAsked)
            | (RunIntent::Freeze, StopSent::Frozen)
            | (_, StopSent::Stopping(_) | StopSent::Killed) => None,
        },
        Some(LocalVm::Run { epoch, ending }) if *epoch < order.epoch => match ending {
            StopSent::NotAsked | StopSent::Adopted | StopSent::Frozen | StopSent::Stopping(_) => {
                Some(DiffStep::Kill { container })
            }
            StopSent::Killed => None,
        },
        Some(LocalVm::Ended { epoch, told: sent }) if *epoch == order.epoch => {
            (!sent).then_some(DiffStep::ReportExit { container, epoch: *epoch })
        }
        Some(LocalVm::Ended { epoch, .. }) if *epoch < order.epoch => Some(start()),
        // The order's epoch is older than this host's run, so the cell has lost its record of
        // starting that run. Do nothing: stopping the run is irreversible, and an operator should
        // inspect it first.
        Some(LocalVm::Run { .. } | LocalVm::Ended { .. }) => None,
        Some(LocalVm::Discarding) => None,
    }
}

fn discard(
    container: ContainerId,
    local: Option<&LocalVm>,
    datastore: DatastoreId,
) -> Option<DiffStep> {
    match local {
        None | Some(LocalVm::Ended { .. }) => Some(DiffStep::Discard { container, datastore }),
        Some(LocalVm::Run { .. }) if planted::is(Bug::DiscardedRunning) => {
            Some(DiffStep::Discard { container, datastore })
        }
        Some(LocalVm::Run {
            ending:
                StopSent::NotAsked | StopSent::Adopted | StopSent::Frozen | StopSent::Stopping(_),
            ..
        }) => Some(DiffStep::Kill { container }),
        Some(LocalVm::Run { ending: StopSent::Killed, .. } | LocalVm::Discarding) => None,
        Some(LocalVm::Discarded { told: reported }) => {
            (!reported).then_some(DiffStep::ReportDiscarded { container })
        }
    }
}

fn abandon(container: ContainerId, local: &LocalVm) -> Option<DiffStep> {
    match local {
        LocalVm::Run {
            ending:
                StopSent::NotAsked | StopSent::Adopted | StopSent::Frozen | StopSent::Stopping(_),
            ..
        } => Some(DiffStep::Kill { container }),
        LocalVm::Run { ending: StopSent::Killed, .. } | LocalVm::Discarding => None,
        LocalVm::Ended { .. } | LocalVm::Discarded { .. } => Some(DiffStep::Forget { container }),
    }
}

#[cfg(test)]
mod tests;
