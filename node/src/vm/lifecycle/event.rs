//! The events and actions of a run's lifecycle.

use super::RunOutcome;
use berth_model::container::StopOrder;
use berth_model::{Exit, Timestamp};
use std::time::Duration;

/// An input to the lifecycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LifecycleEvent {
    /// Start a new run.
    Begin,
    /// Adopt a run from a previous node process.
    Adopt,
    Order(OrderEvent),
    Left(PreviousState),
    Machine(HypervisorEvent),
    Agent(GuestAgentEvent),
    /// The result of searching the run's log: the exit status and exit time from its last record,
    /// if that record has them.
    Sought(Option<(Exit, Timestamp)>),
    Expired(Timer),
    /// A task that the actor started has completed.
    Chore(TaskEvent),
    Migrating(MigrationEvent),
}

/// An event of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationEvent {
    Ordered,
    /// The migration ended, and the run remains on the source host.
    Stayed,
    /// The run has moved. Its VM on this host has stopped, and the outcome is being reported.
    Moved,
}

/// An order to stop or kill the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderEvent {
    Stop(StopOrder),
    /// Power off immediately, without preserving any of the run's state.
    Kill,
}

/// The state in which a previous node process left a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreviousState {
    /// The run's exit has already been recorded.
    Recorded(RunOutcome),
    /// The VM is running. `started_at` is set if the process is known to have started.
    Machine { started_at: Option<Timestamp> },
    /// There is no VM. `launched` is `true` if a VM was launched earlier.
    Nothing { launched: bool },
    /// The run belongs to another host, as after [`MigrationEvent::Moved`].
    Elsewhere,
}

/// An event from the hypervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HypervisorEvent {
    Prepared,
    PrepareFailed(Exit),
    /// The run has acquired a boot slot.
    SlotTaken,
    Launched,
    LaunchFailed(Exit),
    /// Whether the VM is executing, in response to [`LifecycleAction::AskExecuting`]. Also `false`
    /// if the hypervisor does not respond.
    Executing(bool),
    /// Whether the run's log has an exit record, in response to [`LifecycleAction::LookForEnd`].
    /// Also `false` if the log cannot be read.
    EndLogged(bool),
    /// The guest has written more to the log than its flow-control credit allows.
    LogOverflow,
    /// The process's final output could not be written to the log.
    OutputLost,
    /// An open disk of the VM has become unusable, as after its NFS locks expired. See
    /// `RunningVm::has_lost_disk`.
    LostDisk,
    /// The hypervisor process has exited. `last_words` is the last output of the hypervisor and the
    /// guest kernel.
    Gone {
        last_words: String,
    },
}

/// An event from the guest agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuestAgentEvent {
    /// The agent is waiting for the container's spec.
    Idle,
    /// The agent has the container's spec, and the start has neither succeeded nor failed yet.
    Starting,
    ProcessStarted,
    StartFailed(Exit),
    ProcessExited(Exit),
    /// The agent has been unresponsive for too long.
    Silent,
    /// The agent has violated the protocol.
    Broken(String),
}

/// The completion of a task that the actor started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskEvent {
    Recorded,
    /// All pending reports have been sent.
    Told,
    Cleaned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Time from the VM's start to the guest agent's first message.
    Boot,
    /// Time from the guest agent's first message to the start of the process.
    Setup,
    /// Time from the stop signal to SIGKILL.
    Grace,
    /// Time from SIGKILL to the process's exit, and then from the exit until the disks are flushed.
    End,
}

impl Timer {
    pub const ALL: [Timer; 4] = [Timer::Boot, Timer::Setup, Timer::Grace, Timer::End];
}

/// An operation for the actor to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LifecycleAction {
    /// Determine the state in which a previous node process left the run: resolve any undecided or
    /// incoming migration, then check for a recorded exit, then for a running VM.
    FindWhatIsLeft,
    Prepare,
    /// Wait for a boot slot.
    Queue,
    Launch,
    /// Open the link to the agent.
    Connect,
    /// Send the container's spec to the guest agent.
    SetUp,
    Signal(u8),
    /// Start a timer, replacing any earlier timer of the same kind.
    Arm(Timer, Duration),
    Disarm(Timer),
    /// Ask the hypervisor whether the VM is executing.
    AskExecuting,
    /// Check whether the log already has the process's exit record, while the VM is still running.
    LookForEnd,
    PowerOff,
    /// Search the log for the process's exit status.
    SeekEnd,
    /// Record the outcome in the container's directory for later queries.
    Record(RunOutcome),
    /// Report that the run started at this time.
    TellStarted(Timestamp),
    /// Report the run's outcome.
    TellEnded(RunOutcome),
    /// Start the ordered migration.
    Send,
    /// Abort the migration, or finish it at once if its outcome is already decided.
    GiveUp,
    /// Release the local resources of a run that has migrated to another host.
    Leave,
    /// Remove the run directory.
    Clean,
    /// Stop the actor.
    Finish,
}
