//! The session with the leader. One actor dials the schedulers until one welcomes it. It then sends
//! heartbeats, receives assignments and reports facts.
//!
//! ```text
//!            wait over            TLS and Hello done           Welcome
//!  Waiting ────────────► Dialling ─────────────────► Registering ──────► Registered
//!     ▲                     │ failed                      │ Redirect, Refused    │ lost, Redirect
//!     └─────────────────────┴─────────────────────────────┴──────────────────────┘
//! ```
//!
//! This file handles dialling, heartbeats and reports. `inbound` handles the scheduler's messages.
//!
//! Guarantees:
//! - Facts reach the log in order and are resent until they are committed.
//! - An assignment older than one already applied is rejected.
//! - The agent is notified when a session ends, and takes no further action on its assignment until
//!   the next session sends one.
//!
//! `assignment_diff` decides what to run, and the agent owns the container VMs.

mod contact;
mod files;
mod generation_check;
mod inbound;
mod link;
mod orders;
mod outbox;
mod rejoin;
mod route;
mod state;

pub use contact::{LeaderContact, SendObservations, TERMS, WatchTerms};
pub use files::{FLOOR, SCHEDULERS};
pub use generation_check::{AssignmentVerdict, GenerationCheck, GenerationFloor};
pub use orders::AgentOrders;
pub use outbox::Outbox;
pub use rejoin::order_rejoin;

use crate::mailbox::{Mailbox, Posted};
use crate::networks::Networks;
use actix::{Actor, Addr, AsyncContext as _, Context, Handler, Message};
use berth_metrics::node::NodeMetrics;
use berth_model::Fact;
use berth_model::auth::certificate::by_name;
use berth_model::cluster::host::HostFacts;
use berth_model::session::Lineage;
use berth_model::session::{FromNode, FromScheduler, HeldState, Schedulers};
use berth_model::tables::ReceivedTables;
use berth_node_base::randomness::jitter;
use berth_wire::tls::Tls;
use orders::PendingOrders;
use route::{DialAttempt, DialSchedule};
use state::SessionState;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

#[doc(hidden)]
pub use crate::compat::in_session::*;

const MAILBOX: usize = 1024;
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Time that the node waits for the leader's `Welcome` message after registering. On timeout it
/// tries the next scheduler replica.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of heartbeats after which a report that the leader has not acknowledged as committed is
/// resent on the same connection.
const REPORT_TIMEOUT_BEATS: u32 = 10;

/// The parts of the node that the session depends on.
pub struct SessionContext {
    pub tls: Tls,
    /// The configured schedulers. The cell later sends the complete list.
    pub seeds: BTreeMap<u64, SocketAddr>,
    pub state_directory: PathBuf,
    pub floor: Option<GenerationFloor>,
    /// The scheduler list most recently received from the cell.
    pub heard: Option<Schedulers>,
    /// Publishes the replica IDs of the cell's schedulers whenever the cell sends them.
    pub schedulers: watch::Sender<BTreeSet<u64>>,
    /// Publishes whether there is a leader, and which leases the leader wants watched.
    pub contact: watch::Sender<LeaderContact>,
    pub agent: Mailbox<AgentOrders>,
    /// The host's network state, to which the session passes network updates from the leader and
    /// the schedulers' addresses.
    pub networks: Networks,
    pub metrics: NodeMetrics,
}

/// Facts (VM events such as starts and exits) from the agent, to be reported to the leader.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct Report(pub Vec<Fact>);

/// Delivers newly collected host facts to the session.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct FactsGathered(pub Box<HostFacts>);

/// An event from the tasks of one connection. `attempt` distinguishes it from events of earlier
/// connections.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub(crate) struct ConnectionEvent {
    attempt: u64,
    kind: ConnectionEventKind,
}

#[derive(Debug)]
pub(crate) enum ConnectionEventKind {
    Opened {
        replica: u64,
        link: mpsc::Sender<FromNode>,
        heartbeats: watch::Sender<u64>,
        offer: link::Offer,
    },
    Received(Box<FromScheduler>),
    Ended(String),
}

pub struct Session {
    dependencies: SessionContext,
    facts: HostFacts,
    /// The host facts last sent to the connected scheduler.
    sent_facts: Option<HostFacts>,
    route: DialSchedule,
    generation_check: GenerationCheck,
    /// The lineage in the connected scheduler's Hello.
    offered: Option<Lineage>,
    tables: ReceivedTables,
    /// Takes the sequence number of each heartbeat to the current connection.
    heartbeats: watch::Sender<u64>,
    outbox: Outbox,
    state: SessionState,
    /// Sequence number of the current connection attempt.
    attempt: u64,
    files: Option<SessionFiles>,
    pending_orders: PendingOrders,
    /// Whether an assignment has been applied in this session.
    assigned: bool,
    beats_without_commit: u32,
    /// If set, the next heartbeat requests the full assignment, with this reason. Waiting for the
    /// heartbeat gives a new leader, whose assignment was outdated, time to catch up.
    resync_reason: Option<String>,
    /// Outbox sequence number of the last fact in this host's answer to a roll call. The answer is
    /// committed once this fact is.
    roll_call_last_fact: Option<u64>,
    /// Whether an assignment was ignored because it arrived before this host's roll call answer was
    /// committed to the Raft log.
    has_ignored_assignment: bool,
}

/// The session state that survives a restart.
struct SessionFiles {
    floor: watch::Sender<Option<GenerationFloor>>,
    schedulers: watch::Sender<Option<Schedulers>>,
    terms: watch::Sender<Option<WatchTerms>>,
}

impl Session {
    /// Starts the session on the current arbiter. The node registers with `facts`.
    pub fn start(mut dependencies: SessionContext, facts: HostFacts) -> Addr<Session> {
        let generation_check = rejoin::generation_check(&mut dependencies);
        let first =
            usize::from(dependencies.tls.identity().id.bytes().fold(0_u8, u8::wrapping_add));
        let mut route = DialSchedule::new(&dependencies.seeds, first);
        if let Some(listed) = &dependencies.heard {
            route.set_replicas(&listed.addresses);
            dependencies.tls.revoke(by_name(&listed.revoked));
        }

        Session::create(|context| {
            context.set_mailbox_capacity(MAILBOX);
            Session {
                dependencies,
                facts,
                sent_facts: None,
                route,
                generation_check,
                offered: None,
                tables: ReceivedTables::default(),
                heartbeats: watch::Sender::new(0),
                outbox: Outbox::default(),
                state: SessionState::Waiting,
                attempt: 0,
                files: None,
                pending_orders: PendingOrders::default(),
                assigned: false,
                beats_without_commit: 0,
                resync_reason: None,
                roll_call_last_fact: None,
                has_ignored_assignment: false,
            }
        })
    }

    fn enter(&mut self, state: SessionState) {
        self.state = state;
        self.dependencies.metrics.session_is(self.state.name());
        self.publish_contact();
    }

    fn dial(&mut self, context: &mut Context<Self>) {
        let attempt = self.route.next_attempt();
        self.attempt += 1;
        let number = self.attempt;
        self.enter(SessionState::Waiting);
        context.run_later(jitter(attempt.wait), move |actor, context| {
            actor.connect(number, attempt, context);
        });
    }

    fn connect(&mut self, number: u64, attempt: DialAttempt, context: &mut Context<Self>) {
        self.enter(SessionState::Dialling);
        let (tls, metrics) = (self.dependencies.tls.clone(), self.dependencies.metrics.clone());
        let session = context.address();
        actix_rt::spawn(link::serve(tls, attempt.replicas, number, session, metrics));
    }

    /// Abandons a closed or unusable connection and dials again.
    fn reconnect(&mut self, reason: &str, context: &mut Context<Self>) {
        if matches!(self.state, SessionState::Registered { .. }) {
            tracing::warn!(reason, "session lost");
            self.notify_agent(AgentOrders::SessionLost);
        } else {
            tracing::debug!(reason, "no session yet");
        }
        self.dependencies.metrics.sessions_lost.inc();
        self.dial(context);
    }

    fn opened(
        &mut self,
        replica: u64,
        link: mpsc::Sender<FromNode>,
        resumes: bool,
        context: &mut Context<Self>,
    ) {
        self.route.answered(replica);
        // A scheduler with which this host has registered would count it as its own.
        if let (Some(offered), Ok(cell)) =
            (self.offered, self.dependencies.tls.identity().cell.parse())
            && !self.admits(cell, offered.incarnation)
        {
            return self.reconnect("the scheduler is of another incarnation", context);
        }
        let register = FromNode::Register {
            facts: Box::new(self.facts.clone()),
            held: self.generation_check.held(),
        };
        let held = HeldState {
            assignment: self
                .generation_check
                .held_digest()
                .filter(|_| self.pending_orders.has_all_secrets()),
            tables: self.tables.resume(),
        };
        let resume = resumes.then(|| FromNode::Resume(Box::new(held)));
        if !resume.into_iter().chain([register]).all(|message| link.try_send(message).is_ok()) {
            return self.reconnect("connection closed before registration", context);
        }
        self.sent_facts = Some(self.facts.clone());
        self.enter(SessionState::Registering { replica, link });
        let number = self.attempt;
        context.run_later(WELCOME_TIMEOUT, move |actor, context| {
            if actor.attempt == number && !matches!(actor.state, SessionState::Registered { .. }) {
                actor.reconnect("timed out waiting for the leader's welcome", context);
            }
        });
    }

    fn notify_agent(&mut self, orders: AgentOrders) {
        self.pending_orders.send(&self.dependencies.agent, orders);
    }

    /// Sends pending reports. Reports that do not fit in the connection's queue wait for the next
    /// acknowledgement or heartbeat.
    fn report(&mut self) {
        while let SessionState::Registered { link, .. } = &self.state {
            let Ok(permit) = link.try_reserve() else {
                break;
            };
            let Some(report) = self.outbox.next_report() else {
                break;
            };
            permit.send(FromNode::Report(report));
        }
        let pending = i64::try_from(self.outbox.len()).unwrap_or(i64::MAX);
        self.dependencies.metrics.reports_pending.set(pending);
    }

    /// Sends the host facts if they changed. If the connection's queue is full, the next heartbeat
    /// retries.
    fn send_host_facts(&mut self) {
        if self.sent_facts.as_ref() != Some(&self.facts)
            && self.send(FromNode::Facts(Box::new(self.facts.clone())))
        {
            self.sent_facts = Some(self.facts.clone());
        }
    }

    /// Returns whether the message was queued. A full queue means that the connection has stalled,
    /// and its write timeout will close it.
    fn send(&self, message: FromNode) -> bool {
        match &self.state {
            SessionState::Registered { link, .. } => link.try_send(message).is_ok(),
            SessionState::Waiting | SessionState::Dialling | SessionState::Registering { .. } => {
                false
            }
        }
    }

    fn send_heartbeat(&mut self, context: &mut Context<Self>) {
        // Reschedule instead of using an interval. After a stall of this node, an interval would
        // fire all missed heartbeats at once, and the leader would appear unresponsive for not
        // answering them.
        context.run_later(HEARTBEAT, Self::send_heartbeat);
        self.pending_orders.retry(&self.dependencies.agent);
        self.send_host_facts();
        if let Some(reason) = self.resync_reason.take() {
            self.send(FromNode::WholeWanted { reason });
        }
        if let SessionState::Registered { sequence, answered, missed_heartbeats_max, .. } =
            &mut self.state
        {
            if sequence.saturating_sub(*answered) >= *missed_heartbeats_max {
                // Too many heartbeats are unanswered. Reconnect, because the connection to a hung
                // or partitioned leader would never report an error.
                return self.reconnect("the leader is unresponsive", context);
            }
            *sequence += 1;
            if self.heartbeats.send(*sequence).is_ok() {
                self.dependencies.metrics.heartbeats.inc();
            }
        }
        if !self.outbox.is_empty() {
            self.beats_without_commit += 1;
            if self.beats_without_commit >= REPORT_TIMEOUT_BEATS {
                self.beats_without_commit = 0;
                self.outbox.rewind();
            }
        }
        self.report();
    }
}

impl Actor for Session {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        let directory = &self.dependencies.state_directory;
        self.files = Some(SessionFiles {
            floor: FLOOR.keep(directory.clone()),
            schedulers: SCHEDULERS.keep(directory.clone()),
            terms: TERMS.keep(directory.clone()),
        });
        context.run_later(HEARTBEAT, Self::send_heartbeat);
        self.dial(context);
    }
}

impl Handler<ConnectionEvent> for Session {
    type Result = ();

    fn handle(&mut self, event: ConnectionEvent, context: &mut Self::Context) {
        if event.attempt != self.attempt {
            return;
        }
        match event.kind {
            ConnectionEventKind::Opened { replica, link, heartbeats, offer } => {
                (self.offered, self.heartbeats) = (offer.lineage, heartbeats);
                self.opened(replica, link, offer.resumes, context);
            }
            ConnectionEventKind::Received(message) => self.received(*message, context),
            ConnectionEventKind::Ended(reason) => self.reconnect(&reason, context),
        }
    }
}

impl Handler<Posted<Report>> for Session {
    type Result = ();

    fn handle(&mut self, posted: Posted<Report>, _: &mut Self::Context) {
        let facts = posted.take().0;
        let answers_roll_call = facts.contains(&Fact::RollAnswered);
        let last = self.outbox.post(facts);
        if answers_roll_call {
            self.roll_call_last_fact = Some(last);
        }
        self.report();
    }
}

impl Handler<Posted<FactsGathered>> for Session {
    type Result = ();

    fn handle(&mut self, posted: Posted<FactsGathered>, _: &mut Self::Context) {
        self.facts = *posted.take().0;
        self.send_host_facts();
    }
}

#[cfg(test)]
mod tests;
