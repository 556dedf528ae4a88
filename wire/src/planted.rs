//! Deliberately injected bugs, which test whether the simulator detects them.
//!
//! Guarantees: without the `planted` feature, which only development builds enable, [`is`] is
//! constant `false` and no bug code is compiled in. With the feature, the active bug is
//! thread-local and initially `None`.

/// A plausible bug, injected at the place where it would occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Raft votes and acknowledgements are sent before the state that they depend on is synced to
    /// disk.
    PromiseBeforeSync,
    /// The proposer of a Raft command receives the result of a different entry that was committed
    /// at the same log index.
    AnswerOfAnother,
    /// A read is served without confirming the read index with the leader.
    StaleRead,
    /// Readers are notified that a Raft log entry is applied before the resulting state is visible
    /// to them.
    StateLate,
    /// After a replica restarts, it applies the last Raft log entry that its snapshot already
    /// contains a second time.
    AppliedTwice,
    /// A Raft snapshot is labelled with a log index one higher than the last entry that it
    /// contains.
    SnapshotAhead,
    /// A snapshot file gets its final name before its contents are synced to disk.
    SnapshotUnsynced,
    /// A replica forwards a command to the new Raft leader, although the previous leader may
    /// already have applied the command.
    ForwardedAgain,
    /// A node's status report for a container VM is accepted without checking its epoch, so the
    /// report may describe an earlier run.
    EpochUnchecked,
    /// The replicated state machine applies a proposed VM placement without rechecking that the
    /// host has the capacity.
    CapacityUnchecked,
    /// Container VMs are created without checking the quota.
    QuotaUnchecked,
    /// A command with an already used idempotency key is executed again.
    KeyForgotten,
    /// Some changes to the cell's state are left out of the event stream.
    EventDropped,
    /// A node deletes the disk of a VM that is still running.
    DiscardedRunning,
    /// The leader counts itself towards the quorum before it has synced the entry to its own disk.
    CommitBeforeSync,
    /// A node accepts a list of container VMs to run (an assignment) from a deposed Raft leader.
    OlderObeyed,
    /// After a restart, the Raft membership reverts to its state before the last snapshot.
    GroupForgotten,
    /// A removed replica is never notified of its removal.
    RemovalUntold,
    /// A host's report about a VM that runs on another host is accepted.
    AnyHostBelieved,
    /// The Raft leader timestamps log entries with its own wall clock, without checking that clock
    /// against the other replicas' clocks.
    ClockBelieved,
    /// A refused placement request is not retried when a host gains free capacity.
    HopeForgotten,
    /// A replica that lost its disk votes as if it had never voted or acknowledged entries.
    PromiseForgotten,
    /// At startup, a replica assumes that its Raft log file is durable, even if the last fsync
    /// before the restart failed.
    FsyncBelieved,
    /// A starting container VM gets its volumes even if another VM is writing to them.
    VolumesShared,
    /// The IP addresses allocated to containers are not recorded as in use.
    LeasesForgotten,
    /// When a container VM fails over, only the hosts of its current cluster are considered for the
    /// restart.
    FailoverStaysHome,
    /// In a failover, the planner treats the cluster where the VM last ran as a hard constraint
    /// instead of a preference. That changes the VM counts that `spread` rules compare.
    HomeClusterPinned,
    /// The `what-if` simulation restarts container VMs that have `berth.ha=off`.
    WhatIfIgnoresPolicy,
    /// A container VM that uses a reservation is permanently pinned to the reservation's host,
    /// instead of only starting there.
    ReservationPins,
    /// A violated placement rule blocks every VM move, including moves that leave the violation no
    /// worse.
    ViolationBlocksMoves,
    /// A new task of a service is accepted without checking that its slot is free.
    SlotUnchecked,
    /// Cold migrations and preemption ignore a service's minimum of ready replicas.
    MinimumUnchecked,
    /// A task of a service that has ended is never replaced.
    TaskNotReplaced,
    /// A restored cell does not compare its services with the tasks that its hosts report.
    BackupTrusted,
    /// A container VM that no host would have room for is reported as protected.
    RiskIgnoresCapacity,
    /// A container VM that was stopped in order to start elsewhere counts as new demand.
    AdmissionForgotten,
    /// The preview of a planned operation assesses the protection before it, and not after.
    PreviewOfOldState,
    /// Container VMs that are stopped for a host's shutdown do not count as down.
    FrozenCountsAsUp,
}

impl Bug {
    /// The injected bugs that the simulation of the schedulers' Raft group must detect.
    pub const ALL: [Bug; 25] = [
        Bug::PromiseBeforeSync,
        Bug::AnswerOfAnother,
        Bug::StaleRead,
        Bug::StateLate,
        Bug::AppliedTwice,
        Bug::SnapshotAhead,
        Bug::SnapshotUnsynced,
        Bug::ForwardedAgain,
        Bug::EpochUnchecked,
        Bug::CapacityUnchecked,
        Bug::QuotaUnchecked,
        Bug::KeyForgotten,
        Bug::EventDropped,
        Bug::DiscardedRunning,
        Bug::CommitBeforeSync,
        Bug::OlderObeyed,
        Bug::GroupForgotten,
        Bug::RemovalUntold,
        Bug::AnyHostBelieved,
        Bug::ClockBelieved,
        Bug::HopeForgotten,
        Bug::PromiseForgotten,
        Bug::FsyncBelieved,
        Bug::VolumesShared,
        Bug::LeasesForgotten,
    ];
}

#[cfg(feature = "planted")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Sets the injected bug of the current thread, replacing any previous bug.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Returns a closure that another thread calls to inherit the current thread's injected bug.
#[cfg(feature = "planted")]
pub fn carried() -> impl Fn() + Copy + Send {
    let bug = PLANTED.get();
    move || plant(bug)
}

#[cfg(not(feature = "planted"))]
pub fn carried() -> impl Fn() + Copy + Send {
    || {}
}

#[cfg(feature = "planted")]
pub fn is(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn is(_: Bug) -> bool {
    false
}
