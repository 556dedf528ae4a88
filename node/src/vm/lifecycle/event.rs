//! The events and actions of a run's lifecycle.

use super::RunOutcome;
use berth_model::container::StopOrder;
use berth_model::{Exit, Timestamp};
use std::time::Duration;

/// An input to the lifecycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LifecycleEvent {
    /// Start anew.
    Begin,
    /// Find out what an earlier node left.
    Adopt,
    Order(OrderEvent),
    Left(PreviousState),
    Machine(HypervisorEvent),
    Agent(GuestAgentEvent),
    /// What the log's last record says of the process's end, and when that was.
    Sought(Option<(Exit, Timestamp)>),
    Expired(Timer),
    Chore(TaskEvent),
    Migrating(MigrationEvent),
}

/// An event of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationEvent {
    Ordered,
    Stayed,
    /// Its machine here is gone, and the outcome is being told.
    Moved,
}

/// An order to the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderEvent {
    Stop(StopOrder),
    /// End it at once; nothing of it is needed any more.
    Kill,
}

/// The state that a previous node process left behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreviousState {
    /// The end was recorded already.
    Recorded(RunOutcome),
    /// The machine lives; `started_at` if it is known that the process ran.
    Machine { started_at: Option<Timestamp> },
    /// No machine; `launched` if there ever was one.
    Nothing { launched: bool },
    /// The run is another host's, as after [`MigrationEvent::Moved`].
    Elsewhere,
}

/// An event from the hypervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HypervisorEvent {
    Prepared,
    PrepareFailed(Exit),
    /// It is this run's turn to boot.
    SlotTaken,
    Launched,
    LaunchFailed(Exit),
    /// Answer to [`LifecycleAction::AskExecuting`]; `false` also if the hypervisor does not answer.
    Executing(bool),
    /// Answer to [`LifecycleAction::LookForEnd`]; `false` also if the log cannot be read.
    EndLogged(bool),
    /// The log grew beyond what the agent had credit for.
    LogOverflow,
    /// What the process said last did not get into the log.
    OutputLost,
    /// See `RunningVm::has_lost_disk`.
    LostDisk,
    Gone {
        last_words: String,
    },
}

/// An event from the guest agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuestAgentEvent {
    /// It waits to be told what to run.
    Idle,
    /// It was told before and has no verdict yet.
    Starting,
    ProcessStarted,
    StartFailed(Exit),
    ProcessExited(Exit),
    /// Nothing, for too long.
    Silent,
    /// It does what no agent does.
    Broken(String),
}

/// The completion of a task that the actor started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskEvent {
    Recorded,
    Told,
    Cleaned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// From the machine's start to the agent's first word.
    Boot,
    /// From there to the process running.
    Setup,
    /// From the stop signal to SIGKILL.
    Grace,
    /// From SIGKILL to the process's end, and from there to its disks being at rest.
    End,
}

impl Timer {
    pub const ALL: [Timer; 4] = [Timer::Boot, Timer::Setup, Timer::Grace, Timer::End];
}

/// An operation for the actor to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LifecycleAction {
    /// Settle a migration that is open, or that brings the run; look for a recorded end, then for the machine.
    FindWhatIsLeft,
    Prepare,
    /// Wait for this run's turn to boot.
    Queue,
    Launch,
    /// Open the link to the agent.
    Connect,
    /// Tell the agent what to run.
    SetUp,
    Signal(u8),
    /// An earlier timer of the same kind is forgotten.
    Arm(Timer, Duration),
    Disarm(Timer),
    AskExecuting,
    /// Find out whether the log has the process's end already, while the machine runs.
    LookForEnd,
    PowerOff,
    /// Search the log for how the process ended.
    SeekEnd,
    /// Record the outcome in the container's directory for later queries.
    Record(RunOutcome),
    TellStarted(Timestamp),
    TellEnded(RunOutcome),
    /// Begin the migration that is ordered.
    Send,
    /// Bring it to its outcome at once.
    GiveUp,
    /// Let go of what serves a run that is another host's.
    Leave,
    /// Remove the run directory.
    Clean,
    /// Nothing is left to do.
    Finish,
}
