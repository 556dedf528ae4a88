//! One node's session with the leader. It registers the host, sends the assignment and proposes the
//! node's reports.
//!
//! ```text
//!  Admit ─► admitted? ─► HostSeen in the log ─► Welcome, whole assignment ─► updates, reports …
//!    └─ no: Redirect, end      └─ rejected: Refused, end
//! ```
//!
//! This file has admission, registration and the link. Outbound messages are in `outbound`, inbound
//! messages in `inbound`.
//!
//! Guarantees: reports are acknowledged in order, and only after they are committed. At most one
//! `Observe` and one `HostSeen` are in flight, however often the node sends its facts. Each update
//! is relative to the previous one. The link preserves order, and a node that cannot apply an
//! update requests the full assignment. The networks of an assignment are sent before the
//! assignment.
//!
//! Does not: outlive its link. The node reconnects, resends its unacknowledged reports, and receives
//! the assignment and the tables whose digests differ from its own.

mod inbound;
mod outbound;
mod secrets;
mod writer;

use super::dispatcher::{Admit, Dispatcher, DueUpdates, SessionAdmission, SessionEnded};
use super::machine::PublishedState;
use super::mailbox::{Mailbox, Posted};
use super::mover::HostUsageReport;
use super::proposer::{ProposeFailure, Proposer};
use super::{clock, fair_tasks};
use crate::secret_keys::KeyFile;
use actix::{
    Actor, ActorContext, ActorFutureExt, Addr, AsyncContext, Context, Handler, StreamHandler,
    WrapFuture,
};
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::assignment::HashedAssignment;
use berth_model::availability::witness::{LeaseWatch, WatchedLease};
use berth_model::command::{CommandBody, Principal};
use berth_model::report::Report;
use berth_model::session::{FromNode, FromScheduler, HeldState, Schedulers};
use berth_model::set_digest::SetDigest;
use berth_model::{Generation, HostFacts, HostId, HostState};
use berth_raft::ReplicaId;
use berth_scheduler_core::directory::{
    SentDirectory, SentRanges, SentServices, SentTables, SharedTables,
};
use berth_wire::link::{Link, LinkError, LinkReceiver};
use futures_util::stream;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use writer::{Outgoing, Writer};

const MAILBOX: usize = 64;
/// Capacity of the queue of messages to the node.
const OUTBOX: usize = 64;

/// The dependencies of a session.
#[derive(Clone)]
pub(super) struct NodeSessionContext {
    pub published: PublishedState,
    pub proposer: Proposer,
    pub metrics: SchedulerMetrics,
    pub dispatcher: Addr<Dispatcher>,
    pub usage_reports: tokio::sync::mpsc::Sender<HostUsageReport>,
    pub silent_after: Duration,
    pub key_file: KeyFile,
    pub rejections: super::self_check::Rejections,
    pub tables: Arc<Mutex<SharedTables>>,
}

pub(super) struct NodeSession {
    host: HostId,
    facts: HostFacts,
    shared: NodeSessionContext,
    mailbox: Mailbox,
    outbox: mpsc::Sender<Outgoing>,
    /// The sequence number of the heartbeat to answer.
    heard: watch::Sender<u64>,
    state: NodeSessionState,
    /// Session number assigned by the dispatcher, or 0 before admission.
    number: u64,
    /// Time at which this scheduler became the leader.
    leader_since: Instant,
    opened_at: Instant,
    /// The assignment that was last sent to the node.
    sent: Option<HashedAssignment>,
    specs: berth_scheduler_core::assignment::SpecCache,
    /// The node's assignment from an earlier session, until this session has sent one.
    held: Option<(Generation, SetDigest)>,
    /// `None` for a node of an earlier release, which receives `directory`, `ranges` and `services`.
    tables: Option<SentTables>,
    directory: Option<SentDirectory>,
    ranges: SentRanges,
    sent_drained: bool,
    is_refresh_scheduled: bool,
    services: SentServices,
    secrets: secrets::SentSecrets,
    due: Arc<DueUpdates>,
    /// The scheduler list that was last sent to the node.
    sent_schedulers: Option<Schedulers>,
    /// Other hosts' datastore leases that this node must read as a witness, to detect host
    /// failures. `watch` is the version of this list that was last sent to the node.
    watched: Vec<WatchedLease>,
    watch: Option<LeaseWatch>,
    reports: VecDeque<Report>,
    reporting: bool,
    /// Whether the host's description (`facts`) has changes that have not been proposed to the log
    /// yet.
    facts_changed: bool,
    recording: bool,
    /// Raft log index at which the newest report acknowledged to the node was committed.
    acknowledged_index: u64,
}

/// The phase of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeSessionState {
    Registering,
    Registered,
    /// Over, because the cell rejected the registration.
    Refused,
    Over,
}

/// Notifies a session that data for its node may have changed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Refresh {
    All,
    /// Only the host's network directory may have changed, not its VM assignment.
    Directory,
}

/// Replaces the list of other hosts' datastore leases that the node reads as a witness.
pub(super) struct SetWatchList(pub Vec<WatchedLease>);

/// Sent by the dispatcher to end the session.
#[derive(Clone, Copy, Debug)]
pub(super) enum EndSession {
    /// The node has opened a newer session.
    Replaced,
    /// This replica has lost leadership.
    Redirected { leader: Option<ReplicaId> },
    /// The node's heartbeat timed out.
    Silent,
}

impl NodeSession {
    /// Starts the session on the current arbiter.
    pub fn open(
        host: HostId,
        link: Link,
        facts: HostFacts,
        (generation, held): (Option<Generation>, Option<HeldState>),
        shared: NodeSessionContext,
    ) {
        let (sender, receiver) = link.split();
        let (outbox, messages) = mpsc::channel(OUTBOX);
        let (heard, answers) = watch::channel(0);
        fair_tasks::spawn(Writer::new(messages, answers).run(sender));
        let mailbox = Mailbox::new(&shared.metrics, "dispatcher");
        let mut context = Context::new();
        context.set_mailbox_capacity(MAILBOX);
        context.add_stream(incoming(receiver));
        let session = NodeSession {
            host,
            facts,
            shared,
            mailbox,
            outbox,
            heard,
            state: NodeSessionState::Registering,
            number: 0,
            leader_since: clock::now(),
            opened_at: clock::now(),
            sent: None,
            specs: Default::default(),
            held: generation.zip(held.as_ref().and_then(|held| held.assignment)),
            tables: held.map(|held| SentTables::resumed(held.tables)),
            directory: None,
            ranges: SentRanges::default(),
            sent_drained: false,
            is_refresh_scheduled: false,
            services: SentServices::default(),
            secrets: secrets::SentSecrets::default(),
            due: Arc::default(),
            sent_schedulers: None,
            watched: Vec::new(),
            watch: None,
            reports: VecDeque::new(),
            reporting: false,
            facts_changed: false,
            recording: false,
            acknowledged_index: 0,
        };
        fair_tasks::spawn(context.into_future(session));
    }

    fn request_admission(&mut self, context: &mut Context<Self>) {
        let due = Arc::clone(&self.due);
        let admit = Admit { host: self.host, address: context.address(), due };
        let admission = self.shared.dispatcher.send(admit);
        context.wait(admission.into_actor(self).map(|admission, actor, context| match admission {
            Ok(SessionAdmission::Admitted { number, leader_since }) => {
                (actor.number, actor.leader_since) = (number, leader_since);
                actor.register(context);
            }
            Ok(SessionAdmission::Redirected { leader }) => {
                // Send the list of scheduler addresses before the redirect, because the node may
                // not know the leader's address.
                actor.send_schedulers(context);
                actor.send(FromScheduler::Redirect { leader }, context);
                actor.end("redirected", context);
            }
            Err(_) => actor.end("closed", context),
        }));
    }

    /// Records in the fleet that the host is connected, along with the host's current description
    /// of itself (`facts`).
    fn register(&mut self, context: &mut Context<Self>) {
        let proposer = self.shared.proposer.clone();
        let principal = Principal::Node(self.host);
        let facts = Box::new(self.facts.clone());
        let body = CommandBody::HostSeen { host: self.host, facts };
        let already_registered = self.is_registration_current();
        let proposal = async move {
            if already_registered {
                Ok(())
            } else {
                proposer.propose_urgent(principal, body).await.map(|_| ())
            }
        };
        context.spawn(proposal.into_actor(self).map(|outcome, actor, context| match outcome {
            Ok(()) => actor.registered(context),
            Err(ProposeFailure::Rejected(rejection)) => {
                tracing::warn!(host = %actor.host, %rejection, "registration refused");
                actor.shared.metrics.registrations_refused.inc();
                actor.shared.rejections.add(actor.host, &actor.facts.name, &rejection.to_string());
                actor.send(FromScheduler::Refused { reason: rejection.to_string() }, context);
                actor.end("closed", context);
                actor.state = NodeSessionState::Refused;
            }
            Err(error @ ProposeFailure::Raft(_)) => {
                tracing::warn!(host = %actor.host, %error, "cannot commit a node registration");
                actor.end("closed", context);
            }
        }));
    }

    fn is_registration_current(&self) -> bool {
        let fleet = self.shared.published.fleet.borrow();
        fleet.host(self.host).is_some_and(|host| match host.state {
            HostState::Connected { .. } => host.has_reported(&self.facts),
            HostState::Silent { .. } => false,
        })
    }

    fn registered(&mut self, context: &mut Context<Self>) {
        if self.state != NodeSessionState::Registering {
            return;
        }
        let (cell, incarnation) = {
            let fleet = self.shared.published.fleet.borrow();
            (fleet.cell(), fleet.incarnation())
        };
        let Some(cell) = cell else { return self.end("closed", context) };
        let silent_after_ms =
            u64::try_from(self.shared.silent_after.as_millis()).unwrap_or(u64::MAX);
        self.send(FromScheduler::Welcome { cell, incarnation, silent_after_ms }, context);
        self.state = NodeSessionState::Registered;
        self.shared.rejections.remove(self.host);
        tracing::info!(host = %self.host, name = %self.facts.name, "node registered");
        self.refresh(context);
        self.record_facts(context);
    }

    fn send(&mut self, message: FromScheduler, context: &mut Context<Self>) {
        if self.outbox.try_send(Outgoing::Message(message)).is_err() {
            tracing::warn!(
                host = %self.host,
                "node is not reading its messages: the send queue is full"
            );
            self.end("broken", context);
        }
    }

    /// Ends the session. Queued messages are still sent before the link is closed.
    fn end(&mut self, reason: &str, context: &mut Context<Self>) {
        if !matches!(self.state, NodeSessionState::Refused | NodeSessionState::Over) {
            self.state = NodeSessionState::Over;
            self.shared.metrics.session_ended(reason);
        }
        context.stop();
    }
}

impl Actor for NodeSession {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        self.request_admission(context);
    }

    fn stopped(&mut self, _: &mut Self::Context) {
        if self.number != 0 {
            let is_refused = self.state == NodeSessionState::Refused;
            let ended = SessionEnded { host: self.host, number: self.number, is_refused };
            self.mailbox.post(&self.shared.dispatcher, ended);
        }
    }
}

impl StreamHandler<Result<FromNode, LinkError>> for NodeSession {
    fn handle(&mut self, item: Result<FromNode, LinkError>, context: &mut Self::Context) {
        match item {
            Ok(message) => self.received(message, context),
            Err(error) => {
                tracing::info!(host = %self.host, %error, "node session failed");
                self.end("broken", context);
            }
        }
    }

    fn finished(&mut self, context: &mut Self::Context) {
        self.end("closed", context);
    }
}

impl Handler<Posted<Refresh>> for NodeSession {
    type Result = ();

    fn handle(&mut self, posted: Posted<Refresh>, context: &mut Self::Context) {
        match posted.message {
            Refresh::All => {
                self.due.begin_refresh();
                self.refresh(context);
            }
            Refresh::Directory => self.refresh_directory(context),
        }
    }
}

impl Handler<Posted<SetWatchList>> for NodeSession {
    type Result = ();

    fn handle(&mut self, posted: Posted<SetWatchList>, context: &mut Self::Context) {
        self.watched = posted.message.0;
        self.send_watch(context);
    }
}

impl Handler<Posted<EndSession>> for NodeSession {
    type Result = ();

    fn handle(&mut self, posted: Posted<EndSession>, context: &mut Self::Context) {
        match posted.message {
            EndSession::Replaced => self.end("replaced", context),
            EndSession::Silent => self.end("silent", context),
            EndSession::Redirected { leader } => {
                self.send(FromScheduler::Redirect { leader }, context);
                self.end("redirected", context);
            }
        }
    }
}

/// Returns a stream of the node's messages, which ends when the link closes or after the first
/// error.
fn incoming(receiver: LinkReceiver) -> impl stream::Stream<Item = Result<FromNode, LinkError>> {
    stream::unfold(Some(receiver), |receiver| async move {
        let mut receiver = receiver?;
        match receiver.receive::<FromNode>().await {
            Ok(Some(message)) => Some((Ok(message), Some(receiver))),
            Ok(None) => None,
            Err(error) => Some((Err(error), None)),
        }
    })
}
