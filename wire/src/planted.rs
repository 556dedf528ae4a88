//! Bugs on purpose, to see whether the simulator finds them.
//!
//! Guarantees: without feature `planted`, which only development builds switch on, [`is`] is a
//! constant `false` and nothing of a bug is built. With it, each thread has its own, none at first.

/// A plausible bug, injected at the place where it would occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Votes and acknowledgements leave before what they promise is on disk.
    PromiseBeforeSync,
    /// A command is answered with what another entry at its index brought.
    AnswerOfAnother,
    /// A read is confirmed without asking the leader.
    StaleRead,
    /// Readers hear that an index is applied before they are shown its state.
    StateLate,
    /// After a restart the last entry of a snapshot is applied again.
    AppliedTwice,
    /// A snapshot claims an entry that it does not hold.
    SnapshotAhead,
    /// A snapshot has its name before its bytes are on disk.
    SnapshotUnsynced,
    /// A command that may have been applied is sent to the next leader again.
    ForwardedAgain,
    /// What a node saw counts whatever run it was of.
    EpochUnchecked,
    /// The planner's word is taken: apply does not look whether there is room.
    CapacityUnchecked,
    /// As many container VMs as are asked for.
    QuotaUnchecked,
    /// A command under a key that was used is carried out again.
    KeyForgotten,
    /// Some things happen without an event.
    EventDropped,
    /// A node deletes the disk of what still runs.
    DiscardedRunning,
    /// The leader counts itself before its own disk has the entry.
    CommitBeforeSync,
    /// A node does what a leader says that is none any more.
    OlderObeyed,
    /// After a restart the group is the one before the last snapshot.
    GroupForgotten,
    /// Nobody tells a removed replica that it was.
    RemovalUntold,
    /// A host is believed about what runs on another.
    AnyHostBelieved,
    /// The leader stamps by its own clock, whatever it shows.
    ClockBelieved,
    /// A refused request is not retried when a host has free capacity.
    HopeForgotten,
    /// A replica that lost its disk votes as if it had promised nothing.
    PromiseForgotten,
    /// What a log holds at its start counts as synced, though the last sync failed.
    FsyncBelieved,
    /// A starting container VM gets its volumes even if another one writes to them.
    VolumesShared,
    /// Nobody remembers who has which address.
    LeasesForgotten,
    /// A container VM that fails over is offered only hosts of its own cluster.
    FailoverStaysHome,
    /// The planner treats a failover's preferred cluster as a pin, which changes what `spread` counts.
    HomeClusterPinned,
    /// `what-if` restarts container VMs that have `berth.ha=off`.
    WhatIfIgnoresPolicy,
    /// A container VM is pinned to the host of its reservation.
    ReservationPins,
    /// A violated rule blocks every move.
    ViolationBlocksMoves,
}

impl Bug {
    /// The bugs that the simulation of the scheduler group must find.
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

/// This thread has this bug from now on, and no other.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// What another thread calls to have the bug that this one has.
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
