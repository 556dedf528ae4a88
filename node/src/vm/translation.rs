//! Converts input from the hypervisor, the guest agent and the records into lifecycle events.

use super::handle::VmPhase;
use super::lifecycle::{GuestAgentEvent, LifecycleState, PreviousState};
use super::records;
use crate::vm_settings::VmSettings;
use berth_metrics::vm::VmSample;
use berth_model::guest::{GuestStatus, StartFailure};
use berth_model::stream::Sample;
use berth_model::{Exit, Timestamp};
use berth_node_hypervisor::{Hypervisor, LaunchError, LaunchPlan, RunningVm};
use std::sync::Arc;

/// Docker's exit code for a container that fails to start for a reason other than its program.
const NOT_STARTED: i32 = 128;

/// The findings on adopting a run: the state in which a previous node process left it, its VM if
/// still alive, and the start time of the container's process if known.
pub(super) type AdoptedRun = (PreviousState, Option<Arc<dyn RunningVm>>, Option<Timestamp>);

pub(super) async fn find_previous_run(
    settings: &VmSettings,
    plan: &LaunchPlan,
    hypervisor: &dyn Hypervisor,
) -> Result<AdoptedRun, LaunchError> {
    let recorded = super::recorded_exit(&settings.directory, settings.epoch)
        .await
        .map_err(LaunchError::io("inspect", &settings.directory))?;
    if let Some(recorded) = recorded {
        return Ok((PreviousState::Recorded(recorded.verdict), None, recorded.started_at));
    }
    let started_at = records::started_at(&settings.run_directory);
    if let Some(machine) = hypervisor.adopt(&settings.run_directory, &plan.name()).await? {
        return Ok((PreviousState::Machine { started_at }, Some(machine), started_at));
    }
    let launched =
        tokio::fs::try_exists(&plan.log).await.map_err(LaunchError::io("access", &plan.log))?
            || started_at.is_some();
    Ok((PreviousState::Nothing { launched }, None, started_at))
}

pub(super) fn phase_of(state: &LifecycleState) -> VmPhase {
    match state {
        LifecycleState::Adopting { .. } => VmPhase::Adopting,
        LifecycleState::New | LifecycleState::Preparing { .. } | LifecycleState::Queued => {
            VmPhase::Preparing
        }
        LifecycleState::Launching { .. } => VmPhase::Launching,
        LifecycleState::Booting => VmPhase::Booting,
        LifecycleState::SettingUp { .. } => VmPhase::SettingUp,
        LifecycleState::Running { started_at, .. } | LifecycleState::Sending { started_at, .. } => {
            VmPhase::Running { started_at: *started_at }
        }
        LifecycleState::Ending { .. }
        | LifecycleState::Seeking { .. }
        | LifecycleState::Recording { .. }
        | LifecycleState::Telling { .. }
        | LifecycleState::Cleaning { .. }
        | LifecycleState::Leaving => VmPhase::Ending,
        LifecycleState::Done { .. } | LifecycleState::Elsewhere => VmPhase::Ended,
    }
}

/// Converts the status that a guest agent reports on connecting into a lifecycle event.
pub(super) fn agent_status_event(guest_status: GuestStatus) -> GuestAgentEvent {
    match guest_status {
        GuestStatus::Idle => GuestAgentEvent::Idle,
        GuestStatus::Starting => GuestAgentEvent::Starting,
        // Treat `Ending` like `Running`, because the guest agent reports the process's exit in a
        // later message.
        GuestStatus::Running { .. } | GuestStatus::Ending => GuestAgentEvent::ProcessStarted,
        GuestStatus::Exited(status) => GuestAgentEvent::ProcessExited(records::exit_of(&status)),
        GuestStatus::StartFailed(failure) => GuestAgentEvent::StartFailed(start_failure(failure)),
        GuestStatus::SetupFailed { text } => GuestAgentEvent::StartFailed(setup_failed(&text)),
    }
}

pub(super) fn start_failure(failure: StartFailure) -> Exit {
    Exit { code: failure.code.into(), oom_killed: false, error: failure.text }
}

pub(super) fn setup_failed(text: &str) -> Exit {
    let error = format!("container could not be set up in its guest: {text}");
    Exit { code: NOT_STARTED, oom_killed: false, error }
}

pub(super) fn not_started(error: &LaunchError) -> Exit {
    Exit { code: NOT_STARTED, oom_killed: false, error: error.to_string() }
}

pub(super) fn vm_sample(sample: &Sample) -> VmSample {
    VmSample {
        cpu_seconds: sample.cpu_ns as f64 / 1e9,
        memory_bytes: sample.memory.0,
        memory_limit_bytes: sample.memory_limit.0,
        processes: sample.processes,
        disk_read_bytes: sample.disk_read.0,
        disk_written_bytes: sample.disk_written.0,
        received_bytes: sample.received.0,
        sent_bytes: sample.sent.0,
    }
}
