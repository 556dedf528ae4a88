//! The actor that tracks node sessions, unresponsive hosts, and changes of assignments and
//! networks. It admits sessions while this replica is the leader and closes them all otherwise.
//!
//! Guarantees: each host has one session, the newest. A host that sends nothing for the full
//! timeout is recorded as unresponsive. An election restarts the timeout for all hosts, and it
//! runs slower while the sessions have a backlog. A changed assignment reaches its session even if
//! the session's mailbox was full.
//!
//! Does not: send or receive bytes (sessions do), or react to an unresponsive host (see
//! `detection_driver`).

mod backlog;
mod batching;
mod detection_driver;

pub(super) use backlog::SessionThreads;
pub(super) use batching::DueUpdates;
pub(super) use detection_driver::LeasesObserved;

use super::clock::{self, millis};
use super::machine::{Leadership, PublishedState};
use super::mailbox::{Mailbox, Posted};
use super::node_session::{EndSession, NodeSession, Refresh};
use super::proposer::{AppliedProposal, ProposeFailure, Proposer};
use super::{AbortOnPanic, Changed, changes};
use crate::options::FenceCommands;
use actix::{
    Actor, ActorContext, ActorFutureExt, Addr, AsyncContext, Context, Handler, Message,
    MessageResult, StreamHandler, WrapFuture,
};
use batching::Batching;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::command::{CommandBody, Principal};
use berth_model::session::Schedulers;
use berth_model::{HostId, HostState, Timestamp};
use berth_raft::ReplicaId;
use berth_scheduler_core::directory::hosts_concerned;
use berth_scheduler_core::fleet::{Fleet, NetworkLocations};
use berth_scheduler_core::liveness::Liveness;
use detection_driver::DetectionDriver;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const TICK: Duration = Duration::from_millis(250);
/// Time for which network changes are collected before they are sent to the nodes. Batching matters
/// because every container start or stop must be sent to all hosts on the container's network.
const COALESCE_DELAY: Duration = Duration::from_millis(100);
/// Number of sessions that may be notified of network changes per [`COALESCE_DELAY`], and in one
/// burst. Further changes go out with each host's next heartbeat, which needs no extra write. A
/// backend's withdrawal therefore takes about a second at most, well within the default drain time.
const DIRECTORY_RATE: usize = 128;
const DIRECTORY_BURST: usize = 2048;
/// Mailbox capacity: one lease reading per second from each of 10,000 hosts, plus their other messages.
const MAILBOX: usize = 16_384;

pub(super) struct Dispatcher {
    id: ReplicaId,
    published: PublishedState,
    proposer: Proposer,
    metrics: SchedulerMetrics,
    mailbox: Mailbox,
    leadership: Leadership,
    /// Time of the last leadership change.
    leader_since: Instant,
    liveness: Liveness,
    session_threads: SessionThreads,
    detection: DetectionDriver,
    sessions: BTreeMap<HostId, SessionEntry>,
    /// Hosts whose last session ended with a refused registration. Their retries are not heartbeats.
    refused: BTreeSet<HostId>,
    /// Number of the most recent session. Session numbers let the dispatcher ignore messages from a
    /// replaced session.
    last_session_number: u64,
    /// Raft log index up to which the dispatcher has checked the fleet for hosts whose nodes need
    /// an update.
    synced_index: u64,
    /// Hosts whose assignment may have changed, and whose node sessions have not been sent
    /// [`Refresh::All`] yet.
    stale: BTreeSet<HostId>,
    batching: Batching,
    /// Hosts whose sessions still need a [`Refresh::Directory`] message for network changes.
    stale_directories: BTreeSet<HostId>,
    /// State of the networks at the last call of `sync_networks`.
    networks: NetworkLocations,
    /// Number of sessions that may be notified of network changes now.
    directory_budget: usize,
    /// The scheduler list that was last announced to the nodes.
    announced_schedulers: Option<Schedulers>,
    /// Timestamp of the newest command applied in this leadership term, and the local instant at
    /// which the dispatcher saw it. Used to estimate the cell's current time.
    last_timestamp: Option<(Timestamp, Instant)>,
    /// Whether an empty command is in flight, proposed to advance the cell's time so that overdue
    /// reservations expire.
    expiring: bool,
    /// Whether a roll call (the hosts' resync after a restore) was in progress at the last check in
    /// this leadership term.
    in_roll_call: bool,
    _guard: AbortOnPanic,
}

/// The dispatcher's record of one node session.
struct SessionEntry {
    number: u64,
    address: Addr<NodeSession>,
    due: Arc<DueUpdates>,
}

/// Asks the dispatcher to accept a new session with the node on `host`.
pub(super) struct Admit {
    pub host: HostId,
    pub address: Addr<NodeSession>,
    pub due: Arc<DueUpdates>,
}

/// The response to a node's request for a session.
pub(super) enum SessionAdmission {
    Admitted { number: u64, leader_since: Instant },
    Redirected { leader: Option<ReplicaId> },
}

/// Notifies the dispatcher that a node session has ended.
pub(super) struct SessionEnded {
    pub host: HostId,
    pub number: u64,
    pub is_refused: bool,
}

/// Stops the dispatcher when the scheduler shuts down.
pub(super) struct StopDispatcher;

impl Message for Admit {
    type Result = SessionAdmission;
}

impl Message for StopDispatcher {
    type Result = ();
}

impl Dispatcher {
    pub fn new(
        id: ReplicaId,
        published: PublishedState,
        proposer: Proposer,
        metrics: SchedulerMetrics,
        silent_after: Duration,
        fence_commands: FenceCommands,
        session_threads: SessionThreads,
    ) -> Self {
        let ticks = silent_after.as_millis().div_ceil(TICK.as_millis());
        Self {
            id,
            published,
            proposer,
            mailbox: Mailbox::new(&metrics, "node_session"),
            metrics,
            leadership: Leadership::Other { leader: None },
            leader_since: clock::now(),
            liveness: Liveness::new(u64::try_from(ticks).unwrap_or(u64::MAX)),
            session_threads,
            detection: DetectionDriver::new(fence_commands),
            sessions: BTreeMap::new(),
            refused: BTreeSet::new(),
            last_session_number: 0,
            synced_index: 0,
            stale: BTreeSet::new(),
            batching: Batching::default(),
            stale_directories: BTreeSet::new(),
            networks: NetworkLocations::default(),
            directory_budget: DIRECTORY_BURST,
            announced_schedulers: None,
            last_timestamp: None,
            expiring: false,
            in_roll_call: false,
            _guard: AbortOnPanic,
        }
    }

    fn fleet(&self) -> Arc<Fleet> {
        Arc::clone(&self.published.fleet.borrow())
    }

    /// Processes any changes of the published fleet and leadership.
    fn sync_with_fleet(&mut self) {
        let leadership = *self.published.reign.borrow();
        let fleet = self.fleet();
        if leadership != self.leadership {
            (self.leadership, self.leader_since) = (leadership, clock::now());
            self.last_timestamp = None;
            self.in_roll_call = false;
            self.detection.reset();
            match leadership {
                Leadership::Ours { term } => {
                    tracing::info!(
                        term,
                        hosts = fleet.hosts().len(),
                        "this scheduler is the leader"
                    );
                    self.liveness.restart(connected(&fleet));
                    self.synced_index = fleet.index();
                }
                Leadership::Other { leader } => self.close_all_sessions(leader),
            }
        }
        if leadership.is_ours() {
            self.log_roll_call(&fleet);
        }
        if leadership.is_ours() && fleet.index() > self.synced_index {
            self.stale.extend(fleet.hosts_changed_since(self.synced_index));
            self.synced_index = fleet.index();
            self.last_timestamp = Some((fleet.time(), clock::now()));
            let announced_schedulers = self.announced_schedulers.as_ref();
            let is_new = |now: &Schedulers| {
                !announced_schedulers
                    .is_some_and(|announced_schedulers| now.has_same_content(announced_schedulers))
            };
            if let Some(schedulers) = fleet.schedulers().filter(is_new) {
                self.announced_schedulers = Some(schedulers);
                self.stale.extend(self.sessions.keys());
            }
        }
        self.refresh_stale();
    }

    /// Logs the start and the end of a roll call, each once per leadership term.
    fn log_roll_call(&mut self, fleet: &Fleet) {
        let call = fleet.roll_call();
        if std::mem::replace(&mut self.in_roll_call, call.is_some()) == call.is_some() {
            return;
        }
        let is_missing = |host: &HostId| match call {
            Some(call) => call.awaited.contains(host),
            None => !self.sessions.contains_key(host),
        };
        let hosts = fleet.hosts().map(|host| host.id);
        let (missing, responded): (Vec<HostId>, Vec<HostId>) = hosts.partition(is_missing);
        let incarnation = fleet.incarnation().0;
        if call.is_some() {
            tracing::info!(incarnation, heard = ?responded, ?missing, "roll call started");
        } else {
            // When the roll call after a restore ends, `missing` lists both the hosts that never
            // answered and the hosts that answered but have disconnected again.
            tracing::info!(incarnation, heard = ?responded, ?missing, "roll call finished");
        }
    }

    /// Sends a refresh message to each node session whose assignment or networks may have changed.
    /// A session with a full mailbox is retried at the next tick.
    fn refresh_stale(&mut self) {
        let (sessions, mailbox) = (&self.sessions, &self.mailbox);
        let still_pending = |host: &HostId, refresh: Refresh| match sessions.get(host) {
            Some(SessionEntry { address, due, .. }) => !match refresh {
                Refresh::All => due.queue_refresh(|| mailbox.post(address, refresh)),
                Refresh::Directory => mailbox.post(address, refresh),
            },
            None => false,
        };
        if self.batching.admits(self.stale.len()) {
            self.stale.retain(|host| still_pending(host, Refresh::All));
        }
        self.stale_directories.retain(|host| still_pending(host, Refresh::Directory));
    }

    /// Sends the assignment updates that were held back during a burst of Raft log entries, once
    /// the burst has ended.
    fn refresh_when_quiet(&mut self, context: &mut Context<Self>) {
        if self.stale.is_empty() || std::mem::replace(&mut self.batching.is_waiting, true) {
            return;
        }
        let index = self.synced_index;
        context.run_later(batching::QUIET, move |actor, context| {
            actor.batching.is_waiting = false;
            let fleet = actor.fleet();
            if fleet.index() == index && fleet.unplaced_count() < batching::BACKLOG {
                actor.batching.release();
                actor.refresh_stale();
            } else {
                actor.refresh_when_quiet(context);
            }
        });
    }

    fn sync_networks(&mut self, context: &mut Context<Self>) {
        if self.leadership.is_ours() {
            let fleet = self.fleet();
            self.directory_budget = DIRECTORY_BURST.min(self.directory_budget + DIRECTORY_RATE);
            let hosts = hosts_concerned(&fleet, &mut self.networks);
            if let Some(left) = self.directory_budget.checked_sub(hosts.len()) {
                self.directory_budget = left;
                self.stale_directories.extend(hosts);
            } else {
                for session in hosts.iter().filter_map(|host| self.sessions.get(host)) {
                    session.due.defer_directory();
                }
            }
            self.refresh_stale();
        }
        context.run_later(COALESCE_DELAY, Self::sync_networks);
    }

    fn close_all_sessions(&mut self, leader: Option<ReplicaId>) {
        for session in std::mem::take(&mut self.sessions).into_values() {
            self.mailbox.post(&session.address, EndSession::Redirected { leader });
        }
        self.count_sessions();
        self.liveness.restart([]);
        self.refused.clear();
        self.stale.clear();
        self.stale_directories.clear();
    }

    fn count_sessions(&self) {
        self.metrics.node_sessions.set(i64::try_from(self.sessions.len()).unwrap_or(i64::MAX));
    }

    fn tick(&mut self, context: &mut Context<Self>) {
        if self.leadership.is_ours() {
            let have_caught_up = self.session_threads.have_caught_up();
            for (host, _) in self.sessions.iter().filter(|(_, it)| it.due.take_activity()) {
                self.liveness.record_heartbeat(*host);
            }
            if have_caught_up {
                for host in self.liveness.tick() {
                    self.propose_host_silent(host, context);
                }
            }
            self.propose_expiry(context);
        }
        self.batching.release();
        self.sync_with_fleet();
        self.detect_on_tick(context);
        // Schedule the next tick only after this tick has run, so that ticks missed during a stall
        // are skipped. Otherwise a leader that stalled would count the stall as missed node
        // heartbeats.
        context.run_later(TICK, Self::tick);
    }

    /// Proposes an empty command when a reservation is due to expire. The fleet's time advances
    /// only with timestamped commands, so an idle cell would never expire the reservation.
    fn propose_expiry(&mut self, context: &mut Context<Self>) {
        let due =
            self.fleet().next_expiry().is_some_and(|until| is_due(until, self.last_timestamp));
        if !due || self.expiring {
            return;
        }
        self.expiring = true;
        let proposer = self.proposer.clone();
        let principal = Principal::Scheduler(self.id);
        let stamp = CommandBody::Release { ids: Vec::new() };
        let proposal = async move { proposer.propose(principal, stamp).await };
        context.spawn(proposal.into_actor(self).map(
            |outcome: Result<AppliedProposal, ProposeFailure>, actor, _| {
                actor.expiring = false;
                if let Err(error) = outcome {
                    tracing::warn!(%error, "cannot expire reservations; retrying");
                }
            },
        ));
    }

    fn propose_host_silent(&mut self, host: HostId, context: &mut Context<Self>) {
        tracing::warn!(%host, "host is unresponsive: heartbeat timed out");
        self.metrics.hosts_silenced.inc();
        if let Some(session) = self.sessions.remove(&host) {
            self.mailbox.post(&session.address, EndSession::Silent);
            self.count_sessions();
        }
        let proposer = self.proposer.clone();
        let principal = Principal::Scheduler(self.id);
        let proposal = async move {
            proposer.propose_urgent(principal, CommandBody::HostSilent { host }).await
        };
        context.spawn(proposal.into_actor(self).map(
            move |outcome: Result<AppliedProposal, ProposeFailure>, actor, _| match outcome {
                Ok(_) => {
                    if !actor.sessions.contains_key(&host) {
                        actor.liveness.forget(host);
                    }
                }
                // The proposal that marks the host unresponsive failed. No retry is needed, because
                // the heartbeat timer reports the host again after another full timeout.
                Err(error) => {
                    tracing::warn!(%host, %error, "cannot record that the host is unresponsive")
                }
            },
        ));
    }
}

/// Returns whether the cell's time has reached `until`. The time is extrapolated from the last
/// command's timestamp, because the local wall clock may be wrong. Returns true if this leadership
/// term has no timestamp yet, so that the caller proposes a command and thereby gets one.
fn is_due(until: Timestamp, last_timestamp: Option<(Timestamp, Instant)>) -> bool {
    last_timestamp.is_none_or(|(time, at)| until.0 <= time.0.saturating_add(millis(at.elapsed())))
}

fn connected(fleet: &Fleet) -> impl Iterator<Item = HostId> {
    fleet.hosts().filter_map(|host| match host.state {
        HostState::Connected { .. } => Some(host.id),
        HostState::Silent { .. } => None,
    })
}

impl Actor for Dispatcher {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.set_mailbox_capacity(MAILBOX);
        context.add_stream(changes(self.published.fleet.clone()));
        context.add_stream(changes(self.published.reign.clone()));
        context.run_later(TICK, Self::tick);
        context.run_later(COALESCE_DELAY, Self::sync_networks);
    }
}

impl StreamHandler<Changed> for Dispatcher {
    fn handle(&mut self, _: Changed, context: &mut Self::Context) {
        self.sync_with_fleet();
        self.refresh_when_quiet(context);
        self.detect_on_change(context);
    }

    /// Closes all sessions and stops the dispatcher, because the replica has stopped.
    fn finished(&mut self, context: &mut Self::Context) {
        self.close_all_sessions(None);
        context.stop();
    }
}

impl Handler<Admit> for Dispatcher {
    type Result = MessageResult<Admit>;

    fn handle(&mut self, admit: Admit, _: &mut Self::Context) -> Self::Result {
        self.sync_with_fleet();
        if let Leadership::Other { leader } = self.leadership {
            self.metrics.registrations_redirected.inc();
            return MessageResult(SessionAdmission::Redirected { leader });
        }
        if self.fleet().cell().is_none() {
            return MessageResult(SessionAdmission::Redirected { leader: None });
        }
        self.last_session_number += 1;
        let (host, number) = (admit.host, self.last_session_number);
        let Admit { address, due, .. } = admit;
        let session = SessionEntry { number, address, due };
        if let Some(before) = self.sessions.insert(host, session) {
            self.mailbox.post(&before.address, EndSession::Replaced);
        }
        // The timer of a connected host is already running.
        let is_connected = self
            .fleet()
            .host(host)
            .is_some_and(|it| matches!(it.state, HostState::Connected { .. }));
        if !(self.refused.remove(&host) && is_connected) {
            self.liveness.record_heartbeat(host);
        }
        self.count_sessions();
        self.detection.session_opened(host);
        MessageResult(SessionAdmission::Admitted { number, leader_since: self.leader_since })
    }
}

impl Handler<Posted<SessionEnded>> for Dispatcher {
    type Result = ();

    /// Removes the ended node session but keeps the host's heartbeat timer running, because the
    /// node may reconnect before the timeout.
    fn handle(&mut self, posted: Posted<SessionEnded>, _: &mut Self::Context) {
        let SessionEnded { host, number, is_refused } = posted.message;
        if self.sessions.get(&host).is_some_and(|session| session.number == number) {
            if self.sessions.remove(&host).is_some_and(|it| it.due.take_activity()) {
                self.liveness.record_heartbeat(host);
            }
            self.refused.extend(is_refused.then_some(host));
            self.count_sessions();
        }
    }
}

impl Handler<StopDispatcher> for Dispatcher {
    type Result = ();

    fn handle(&mut self, _: StopDispatcher, context: &mut Self::Context) {
        self.close_all_sessions(None);
        context.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_expiry_uses_cell_time_not_local_clock() {
        let (ago, stamp) = (clock::now() - Duration::from_millis(20), Timestamp(1_000_000));
        let check = |after_ms| is_due(Timestamp(stamp.0 + after_ms), Some((stamp, ago)));
        // The local wall clock is decades ahead of these timestamps, so all three would be due if
        // `is_due` used it.
        assert_eq!([0, 20, 3_600_000].map(check), [true, true, false]);
        assert!(is_due(Timestamp(u64::MAX), None));
    }
}
