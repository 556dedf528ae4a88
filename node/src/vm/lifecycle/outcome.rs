//! How a run ended, and the exit status reported for it.

use berth_model::{Exit, Timestamp};
use berth_node_hypervisor::Deadlines;
use serde::{Deserialize, Serialize};

/// A run's outcome, which is reported to the cell and stored in the container's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOutcome {
    pub kind: RunOutcomeKind,
    pub exit: Exit,
    pub finished_at: Timestamp,
}

/// The category of an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunOutcomeKind {
    /// The process started and then exited.
    Exited,
    /// The process never started.
    StartFailed,
}

/// The reason the VM was powered off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PowerOffCause {
    /// The process's own exit status is known.
    Known(RunOutcome),
    /// A stop or kill was ordered. `code` is the exit code that the signal would have produced.
    Ordered {
        code: i32,
        started: bool,
    },
    /// The guest agent did not respond after boot.
    BootTimeout,
    /// The process did not start in time after the guest agent received the spec.
    SetupTimeout,
    /// The guest agent became unresponsive while the VM was executing.
    Silent,
    /// The process did not exit after SIGKILL.
    StopTimeout,
    LogOverflow,
    Broken(String),
    /// The VM stopped for an unknown reason.
    Vanished {
        started: bool,
    },
    /// The VM was already gone when this node adopted the run.
    LostWithHost,
    /// The VM's open disks have become unusable.
    LostDisk,
}

/// Exit code of a container whose exit was not observed.
const LOST: i32 = 255;
/// Docker's exit code for a container that fails to start for a reason other than its program.
const NOT_STARTED: i32 = 128;
const KILLED: i32 = 137;

const NOT_FLUSHED: &str = "the VM was powered off before its disk was flushed";
const OUTPUT_LOST: &str = "the end of the output could not be written and may be lost; check whether the datastore is full";

impl PowerOffCause {
    /// Adds a "not flushed" error to an exit status from the log if the VM was powered off before
    /// the guest agent confirmed the flush.
    pub fn qualify(&self, exit: Exit) -> Exit {
        match self {
            PowerOffCause::Silent
            | PowerOffCause::StopTimeout
            | PowerOffCause::LogOverflow
            | PowerOffCause::Broken(_)
            | PowerOffCause::LostDisk => exit.not_flushed(NOT_FLUSHED),
            PowerOffCause::Known(_)
            | PowerOffCause::Ordered { .. }
            | PowerOffCause::BootTimeout
            | PowerOffCause::SetupTimeout
            | PowerOffCause::Vanished { .. }
            | PowerOffCause::LostWithHost => exit,
        }
    }

    /// If the process's exit status is known and has no error yet, adds the error that the end of
    /// its output was lost.
    pub fn without_all_output(mut self) -> PowerOffCause {
        if let PowerOffCause::Known(verdict) = &mut self
            && verdict.exit.error.is_empty()
        {
            verdict.exit.error = OUTPUT_LOST.to_owned();
        }
        self
    }

    /// Returns the run's outcome for this power-off cause. Used when the run's log has no exit
    /// record.
    pub fn verdict(self, last_words: &str, now: Timestamp, deadlines: &Deadlines) -> RunOutcome {
        let last_output = if last_words.is_empty() {
            String::new()
        } else {
            format!("; last output: {last_words}")
        };
        let (kind, code, error) = match self {
            PowerOffCause::Known(verdict) => return verdict,
            PowerOffCause::LostWithHost => {
                return RunOutcome {
                    kind: RunOutcomeKind::Exited,
                    exit: Exit::lost_with_host(),
                    finished_at: now,
                };
            }
            PowerOffCause::LostDisk => {
                return RunOutcome {
                    kind: RunOutcomeKind::Exited,
                    exit: Exit::lost_disk(),
                    finished_at: now,
                };
            }
            PowerOffCause::Ordered { code, started: true } => {
                (RunOutcomeKind::Exited, code, String::new())
            }
            PowerOffCause::Ordered { code, started: false } => {
                let error = "the container was stopped before its process started".to_owned();
                (RunOutcomeKind::StartFailed, code, error)
            }
            PowerOffCause::BootTimeout => {
                let error = format!(
                    "guest agent did not respond within {} s of the VM's start{last_output}",
                    deadlines.boot.as_secs()
                );
                (RunOutcomeKind::StartFailed, NOT_STARTED, error)
            }
            PowerOffCause::SetupTimeout => {
                let error = format!(
                    "guest agent did not start the process within {} s{last_output}",
                    deadlines.setup.as_secs()
                );
                (RunOutcomeKind::StartFailed, NOT_STARTED, error)
            }
            PowerOffCause::Silent => {
                let error = format!(
                    "guest agent was unresponsive for {} s while the VM was running{last_output}",
                    deadlines.silence.as_secs()
                );
                (RunOutcomeKind::Exited, LOST, error)
            }
            PowerOffCause::StopTimeout => {
                let reason = format!(
                    "process did not exit or flush within {} s of SIGKILL; the VM was powered off",
                    deadlines.end.as_secs()
                );
                let exit = Exit { code: KILLED, oom_killed: false, error: String::new() };
                (RunOutcomeKind::Exited, KILLED, exit.not_flushed(&reason).error)
            }
            PowerOffCause::LogOverflow => {
                let error = "guest exceeded its output limit; the VM was powered off".to_owned();
                (RunOutcomeKind::Exited, LOST, error)
            }
            PowerOffCause::Broken(text) => {
                (RunOutcomeKind::Exited, LOST, format!("guest agent failed: {text}{last_output}"))
            }
            PowerOffCause::Vanished { started: true } => {
                let error = format!("the VM stopped without an exit status{last_output}");
                (RunOutcomeKind::Exited, LOST, error)
            }
            PowerOffCause::Vanished { started: false } => {
                let error = format!("the VM stopped before its process started{last_output}");
                (RunOutcomeKind::StartFailed, NOT_STARTED, error)
            }
        };
        RunOutcome { kind, exit: Exit { code, oom_killed: false, error }, finished_at: now }
    }
}
