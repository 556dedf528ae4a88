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
    /// A command receives the result of a different entry that was committed at its log index.
    AnswerOfAnother,
    /// A read is served without confirming the read index with the leader.
    StaleRead,
    /// Readers are notified that an index is applied before its state is published.
    StateLate,
    /// After a restart, the last entry of a snapshot is applied again.
    AppliedTwice,
    /// A snapshot's index covers an entry that the snapshot does not contain.
    SnapshotAhead,
    /// A snapshot file gets its final name before its contents are synced to disk.
    SnapshotUnsynced,
    /// A command that may already have been applied is forwarded again to the next leader.
    ForwardedAgain,
    /// A node's report is accepted without checking the epoch of the run that it describes.
    EpochUnchecked,
    /// The state machine trusts the planner and applies a placement without checking capacity.
    CapacityUnchecked,
    /// Container VMs are created without checking the quota.
    QuotaUnchecked,
    /// A command with an already used idempotency key is executed again.
    KeyForgotten,
    /// Some state changes emit no event.
    EventDropped,
    /// A node deletes the disk of a VM that is still running.
    DiscardedRunning,
    /// The leader counts itself towards the quorum before it has synced the entry to its own disk.
    CommitBeforeSync,
    /// A node accepts an assignment from a deposed leader.
    OlderObeyed,
    /// After a restart, the Raft membership reverts to its state before the last snapshot.
    GroupForgotten,
    /// A removed replica is never notified of its removal.
    RemovalUntold,
    /// A host's report about a VM that runs on another host is accepted.
    AnyHostBelieved,
    /// The leader timestamps entries with its own wall clock, without checking it against the other
    /// replicas' clocks.
    ClockBelieved,
    /// A refused placement request is not retried when a host gains free capacity.
    HopeForgotten,
    /// A replica that lost its disk votes as if it had never voted or acknowledged entries.
    PromiseForgotten,
    /// The log's contents at startup are treated as synced, even though the last fsync failed.
    FsyncBelieved,
    /// A starting container VM gets its volumes even if another VM is writing to them.
    VolumesShared,
    /// IP address allocations are not recorded.
    LeasesForgotten,
    /// A container VM that fails over is offered only hosts of its own cluster.
    FailoverStaysHome,
    /// The planner treats a failover's preferred cluster as a hard constraint, which changes the VM
    /// counts that `spread` rules compare.
    HomeClusterPinned,
    /// The `what-if` simulation restarts container VMs that have `berth.ha=off`.
    WhatIfIgnoresPolicy,
    /// A container VM is pinned to the host of its reservation.
    ReservationPins,
    /// A violated placement rule blocks every VM move, including moves that leave the violation no
    /// worse.
    ViolationBlocksMoves,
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
