//! The fleet as the replica's state machine: decodes and applies commands, and publishes the
//! result.
//!
//! Guarantees: a published fleet never contains a partly applied command. A new leader publishes
//! its fleet before it publishes its [`Leadership`]. A watched fleet is published immediately. A
//! busy follower without watchers publishes a few times per second, because each published fleet
//! forces later commands to copy the data that they change. An unreadable command or snapshot ends
//! the process, because skipping it would make the replica diverge. The last log lines give the
//! reason.

use super::clock;
use super::watchers::Watchers;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::auth::certificate::Revocations;
use berth_model::{Timestamp, VmState};
use berth_raft::{ReplicaId, Role, StateMachine, Status};
use berth_scheduler_core::fleet::{Fleet, format};
use berth_wire::codec;
use berth_wire::planted::{self, Bug};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

#[doc(hidden)]
pub use crate::compat::in_actor_machine::*;

/// The current leader, as far as this replica knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This replica is the leader and has applied everything that earlier leaders committed.
    Ours { term: u64 },
    /// Another replica is the leader, there is no leader, or this replica was elected but has not
    /// applied all entries of earlier leaders yet.
    Other { leader: Option<ReplicaId> },
}

impl Leadership {
    pub fn is_ours(self) -> bool {
        match self {
            Leadership::Ours { .. } => true,
            Leadership::Other { .. } => false,
        }
    }

    fn of(status: &Status) -> Leadership {
        match status.role {
            Role::Leader if status.settled => Leadership::Ours { term: status.term },
            Role::Leader => Leadership::Other { leader: None },
            Role::Follower | Role::Candidate | Role::Learner => {
                Leadership::Other { leader: status.leader }
            }
        }
    }
}

/// Watch channels through which the Raft state machine publishes the fleet and related state to the
/// rest of the process.
#[derive(Clone, Debug)]
pub struct PublishedState {
    pub fleet: watch::Receiver<Arc<Fleet>>,
    /// The applied index. Every log entry up to this index is included in the published fleet or
    /// had no effect.
    pub applied: watch::Receiver<u64>,
    /// This replica's leadership state.
    pub reign: watch::Receiver<Leadership>,
    /// The cell's certificate revocations, which rarely change.
    pub revoked: watch::Receiver<Arc<Revocations>>,
    /// Counts the callers that are waiting for a new fleet state. While there are any, every change
    /// is published immediately.
    pub watchers: Watchers,
}

/// The rate at which a follower has recently applied commands.
struct ApplyRate {
    since: Instant,
    bytes: usize,
}

impl ApplyRate {
    const WINDOW: Duration = Duration::from_millis(100);
    /// Bytes of commands applied per `WINDOW` above which a follower counts as busy and publishes
    /// its fleet less often. An ordinary command has a few hundred bytes, and a placement batch
    /// about a hundred times more.
    const BUSY_BYTES: usize = 16 << 10;

    /// Returns whether a follower should publish its fleet now although no caller is waiting for
    /// it: always at a low command rate, and otherwise once per `WINDOW`.
    fn allows(&mut self) -> bool {
        let now = clock::now();
        if now - self.since >= Self::WINDOW {
            *self = ApplyRate { since: now, bytes: 0 };
            return true;
        }
        self.bytes <= Self::BUSY_BYTES
    }
}

/// The Raft state machine, which applies commands to the fleet and publishes the result.
pub struct SchedulerMachine {
    state: Fleet,
    /// Whether commands have been applied since the fleet was last published to the rest of the
    /// process.
    has_unpublished: bool,
    /// Index of the last applied log entry.
    index: u64,
    /// Whether this replica believes that it is the leader.
    is_leader: bool,
    apply_rate: ApplyRate,
    watchers: Watchers,
    fleet: watch::Sender<Arc<Fleet>>,
    applied: watch::Sender<u64>,
    reign: watch::Sender<Leadership>,
    revoked: watch::Sender<Arc<Revocations>>,
    metrics: SchedulerMetrics,
}

impl SchedulerMachine {
    pub fn new(metrics: SchedulerMetrics) -> (Self, PublishedState) {
        let (fleet, fleet_receiver) = watch::channel(Arc::new(Fleet::default()));
        let (applied, applied_receiver) = watch::channel(0);
        let (reign, reign_receiver) = watch::channel(Leadership::Other { leader: None });
        let (revoked, revoked_receiver) = watch::channel(Arc::default());
        let watchers = Watchers::default();
        let machine = Self {
            state: Fleet::default(),
            has_unpublished: false,
            index: 0,
            is_leader: false,
            apply_rate: ApplyRate { since: clock::now(), bytes: 0 },
            watchers: watchers.clone(),
            fleet,
            applied,
            reign,
            revoked,
            metrics,
        };
        let published = PublishedState {
            fleet: fleet_receiver,
            applied: applied_receiver,
            reign: reign_receiver,
            revoked: revoked_receiver,
            watchers,
        };
        (machine, published)
    }

    /// Returns the applied state, including changes that are not published yet.
    pub fn fleet(&self) -> &Fleet {
        &self.state
    }

    fn publish(&mut self) {
        let late = planted::is(Bug::StateLate) && self.index.is_multiple_of(4);
        if !late && std::mem::take(&mut self.has_unpublished) {
            self.export_metrics();
            let revocations = self.state.revocations();
            if !Arc::ptr_eq(&self.revoked.borrow(), revocations) {
                self.revoked.send_replace(Arc::clone(revocations));
            }
            self.fleet.send_replace(Arc::new(self.state.clone()));
        }
        self.applied
            .send_if_modified(|applied| std::mem::replace(applied, self.index) != self.index);
    }

    fn publish_if_due(&mut self) {
        if self.is_leader || self.watchers.any() || self.apply_rate.allows() {
            self.publish();
        }
    }

    fn export_metrics(&self) {
        let counts = self.state.counts();
        for (name, count) in VmState::NAMES.iter().zip(counts) {
            self.metrics.set_container_vms(name, count);
        }
        let pending = self.state.unplaced_count();
        self.metrics.pending.set(i64::try_from(pending).unwrap_or(i64::MAX));
        let awaited = self.state.roll_call().map_or(0, |call| call.awaited.len());
        self.metrics.hosts_awaited.set(i64::try_from(awaited).unwrap_or(i64::MAX));
        let hosts = self.state.host_counts();
        self.metrics.set_hosts("connected", hosts.connected);
        self.metrics.set_hosts("silent", hosts.silent);
        self.metrics.set_hosts("maintenance", hosts.maintenance);
    }
}

impl StateMachine for SchedulerMachine {
    fn apply(&mut self, index: u64, time_ms: u64, command: &[u8]) -> Vec<u8> {
        self.apply_rate.bytes = self.apply_rate.bytes.saturating_add(command.len());
        let command = match format::decode_command(command) {
            Ok(command) => command,
            Err(error) => {
                fail_fatally(format!("cannot decode the command at index {index}: {error}"))
            }
        };
        let started = clock::now();
        let answer = self.state.apply(index, Timestamp(time_ms), command);
        if let Err(error) = self.state.check_readable() {
            fail_fatally(format!(
                "this build cannot continue after the command at index {index}: {error}"
            ));
        }
        self.metrics.apply_seconds.observe(started.elapsed().as_secs_f64());
        self.has_unpublished = true;
        codec::encode(&answer)
    }

    fn can_rewind(&self) -> bool {
        self.state.feature_level() >= berth_model::FeatureLevel::SAFEGUARDS
    }

    fn rewind(&mut self, index: u64, time_ms: u64) {
        let seconds = self.state.time().0.saturating_sub(time_ms) / 1000;
        tracing::warn!(index, seconds, "the cell's time follows a clock that was set back");
        self.state.rewind(index, Timestamp(time_ms));
    }

    fn applied(&mut self, index: u64) {
        self.index = index;
        self.publish_if_due();
    }

    fn turned(&mut self) {
        if self.index != *self.applied.borrow() {
            self.publish_if_due();
        }
    }

    fn role_changed(&mut self, status: &Status) {
        self.is_leader = status.role == Role::Leader;
        self.publish();
        let reign = Leadership::of(status);
        self.reign.send_if_modified(|current| {
            let changed = *current != reign;
            *current = reign;
            changed
        });
    }

    fn snapshot(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send> {
        let fleet = self.state.clone();
        Box::new(move || fleet.encode())
    }

    fn restore(&mut self, index: u64, bytes: &[u8]) -> Result<(), String> {
        self.state = Fleet::decode(bytes).map_err(|error| error.to_string())?;
        self.has_unpublished = true;
        self.index = index;
        self.publish();
        Ok(())
    }

    fn state_hash(&self) -> u64 {
        self.state.state_hash()
    }
}

/// Logs `reason` and unwinds like a panic, but without printing a backtrace after the log line.
fn fail_fatally(reason: String) -> ! {
    tracing::error!("{reason}");
    std::panic::resume_unwind(Box::new(reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_metrics::Registry;
    use berth_model::FeatureLevel;
    use berth_scheduler_core::fleet::testing::Cell;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    #[test]
    fn outdated_build_stops_with_upgrade_hint() {
        let mut cell = Cell::new();
        cell.raise_level(FeatureLevel(FeatureLevel::NEWEST.0 + 1));
        let metrics = SchedulerMetrics::register(&Registry::new()).unwrap();
        let (mut machine, _published) = SchedulerMachine::new(metrics);
        let apply = || {
            for (index, time_ms, command) in &cell.log {
                machine.apply(*index, *time_ms, command);
            }
        };
        let reason = catch_unwind(AssertUnwindSafe(apply)).unwrap_err();
        let reason = reason.downcast::<String>().unwrap();
        assert!(reason.contains("run the release that the cell was upgraded to"), "{reason}");
    }
}
