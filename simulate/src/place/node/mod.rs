//! A simulated node: the real session protocol over a real link, without a hypervisor.
//!
//! Guarantees: it applies assignments as a node does. It refuses an older generation, requests the
//! full assignment if an update does not fit, and resends facts until they are acknowledged.
//!
//! Does not: run VMs or forward frames. Starts, health checks and migrations succeed immediately.

mod directory;
mod runs;
pub mod streams;
mod world;

pub use world::NodeTotals;

use berth_model::assignment::{UpdateError, Want};
use berth_model::availability::witness::LeaseWatch;
use berth_model::session::{
    FromNode, FromScheduler, HeldState, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN, RESUME_FEATURE,
};
use berth_model::{Bytes, HostFacts, HostId, MilliCpus, Resources};
use berth_wire::codec;
use berth_wire::hello::Hello;
use berth_wire::link::{LinkError, LinkReceiver, LinkSender};
use berth_wire::tls::{Role, Tls};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;
use world::SimulatedHost;

const HEARTBEAT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(200);
/// Number of heartbeats per usage report, as on a real node.
const USAGE_PERIOD: u64 = 10;

pub struct Node {
    tls: Tls,
    facts: HostFacts,
    schedulers: Vec<(u64, SocketAddr)>,
    /// Index of the scheduler to connect to next.
    next: usize,
    tally: Rc<NodeTotals>,
    host: Rc<RefCell<SimulatedHost>>,
    /// The leader's instructions for this session. Only a host that supports fences gets any.
    watch: Option<LeaseWatch>,
}

/// The reason why a session ended.
enum SimulatedSessionEnd {
    Redirected(Option<u64>),
    Lost(String),
}

impl From<LinkError> for SimulatedSessionEnd {
    fn from(error: LinkError) -> Self {
        SimulatedSessionEnd::Lost(error.to_string())
    }
}

impl Node {
    pub fn new(
        id: HostId,
        tls: Tls,
        facts: HostFacts,
        schedulers: BTreeMap<u64, SocketAddr>,
        tally: Rc<NodeTotals>,
    ) -> Node {
        let schedulers = schedulers.into_iter().collect();
        let host = tally.host(id);
        Node { tls, facts, schedulers, next: 0, tally, host, watch: None }
    }

    /// Maintains a session with the leader until the host is powered off.
    pub async fn run(mut self) {
        let tally = Rc::clone(&self.tally);
        let mut turn = None;
        while self.is_on() {
            if turn.is_none() {
                turn = tally.dials.acquire().await.ok();
            }
            let end = match self.register().await {
                Ok((sender, receiver)) => {
                    turn = None;
                    self.session(sender, receiver).await
                }
                Err(end) => end,
            };
            let leader = match end {
                SimulatedSessionEnd::Redirected(leader) => {
                    self.schedulers.iter().position(|(id, _)| Some(*id) == leader)
                }
                SimulatedSessionEnd::Lost(reason) => {
                    tracing::debug!(host = self.facts.name, reason, "no session");
                    None
                }
            };
            // A real node follows a redirect at once, so this one keeps its turn. Otherwise no
            // node would reach a new leader until a follower had redirected all of them.
            self.next = leader.unwrap_or(self.next + 1);
            if leader.is_none() {
                turn = None;
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    fn is_on(&self) -> bool {
        self.host.borrow().powered_off_at.is_none()
    }

    async fn session(&mut self, sender: LinkSender, receiver: LinkReceiver) -> SimulatedSessionEnd {
        self.tally.sessions.set(self.tally.sessions.get() + 1);
        let (Ok(end) | Err(end)) = self.serve(sender, receiver).await;
        self.tally.sessions.set(self.tally.sessions.get() - 1);
        self.tally.lost.set(self.tally.lost.get() + 1);
        end
    }

    /// Connects, registers and waits for the `Welcome` message.
    async fn register(&mut self) -> Result<(LinkSender, LinkReceiver), SimulatedSessionEnd> {
        let (_, address) = self.schedulers[self.next % self.schedulers.len()];
        let (mut link, _) = self.tls.connect(address, Role::Scheduler).await?;
        link.set_limit(MESSAGE_MAX);
        let (_, theirs) = link
            .exchange_hello(&Hello {
                protocol_min: PROTOCOL_MIN,
                protocol_max: PROTOCOL_MAX,
                build: env!("CARGO_PKG_VERSION").to_owned(),
                features: Vec::new(),
            })
            .await?;
        if theirs.features.iter().any(|feature| feature == RESUME_FEATURE) {
            let assignment = Some(self.host.borrow().assignment.digest());
            let tables = self.host.borrow_mut().directory.tables.resume();
            link.send(&FromNode::Resume(Box::new(HeldState { assignment, tables }))).await?;
        }
        let held = Some(self.host.borrow().assignment.get().generation);
        link.send(&FromNode::Register { facts: Box::new(self.facts.clone()), held }).await?;
        let mut answer = link.receive::<FromScheduler>().await?;
        while let Some(FromScheduler::Schedulers(_)) = answer {
            answer = link.receive().await?;
        }
        match answer {
            Some(FromScheduler::Welcome { .. }) => Ok(link.split()),
            Some(FromScheduler::Redirect { leader }) => {
                Err(SimulatedSessionEnd::Redirected(leader))
            }
            Some(FromScheduler::Refused { reason }) => Err(SimulatedSessionEnd::Lost(reason)),
            Some(
                FromScheduler::Assignment(_)
                | FromScheduler::Heard { .. }
                | FromScheduler::ReportKept { .. }
                | FromScheduler::Schedulers(_)
                | FromScheduler::Directory(_)
                | FromScheduler::HostRanges(_)
                | FromScheduler::Secrets(_)
                | FromScheduler::Time(_)
                | FromScheduler::Drained(_)
                | FromScheduler::Rows(_)
                | FromScheduler::Tables(_)
                | FromScheduler::Services(_)
                | FromScheduler::Watch(_),
            ) => Err(SimulatedSessionEnd::Lost("addressed before the welcome".to_owned())),
            None => Err(SimulatedSessionEnd::Lost("closed".to_owned())),
        }
    }

    async fn serve(
        &mut self,
        mut sender: LinkSender,
        mut receiver: LinkReceiver,
    ) -> Result<SimulatedSessionEnd, SimulatedSessionEnd> {
        self.watch = None;
        let mut outbox: Vec<FromNode> =
            self.host.borrow().runs.unacknowledged.iter().cloned().map(FromNode::Report).collect();
        let mut beat = tokio::time::interval(HEARTBEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut sequence = 0;
        loop {
            if !outbox.is_empty() {
                sender.send_all(&std::mem::take(&mut outbox)).await?;
            }
            let bytes = tokio::select! {
                bytes = receiver.receive_bytes() => Some(bytes?),
                _ = beat.tick() => None,
            };
            match bytes {
                _ if !self.is_on() => return Ok(SimulatedSessionEnd::Lost("off".to_owned())),
                Some(None) => return Ok(SimulatedSessionEnd::Lost("closed".to_owned())),
                Some(Some(bytes)) => {
                    self.tally.received.set(self.tally.received.get() + bytes.len() as u64);
                    if self.host.borrow().directory.skips(&bytes) {
                        continue;
                    }
                    let message = codec::decode(&bytes, MESSAGE_MAX);
                    let message =
                        message.map_err(|it| SimulatedSessionEnd::Lost(it.to_string()))?;
                    self.handle(message, &mut outbox)?;
                }
                None => {
                    sequence += 1;
                    self.heartbeat(sequence, &mut outbox);
                }
            }
        }
    }

    fn heartbeat(&self, sequence: u64, outbox: &mut Vec<FromNode>) {
        outbox.push(FromNode::Heartbeat { sequence });
        let Some(watch) = &self.watch else { return };
        if !watch.watched.is_empty() {
            outbox.push(FromNode::Sightings(self.tally.observe(watch)));
        }
        let host = self.host.borrow();
        if sequence.is_multiple_of(USAGE_PERIOD) && !host.assignment.get().vms.is_empty() {
            let usage = host.assignment.get().vms.iter().filter_map(|(id, order)| {
                let Want::Run(run) = &order.want else { return None };
                // Each VM uses a constant share of its demand, from 20 to 80 percent.
                let share = |all: u64| all / 100 * (20 + u64::from(id.as_bytes()[0]) % 61);
                let (cpu, memory) = (share(run.spec.demand.cpu.0), share(run.spec.demand.memory.0));
                Some((*id, Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) }))
            });
            outbox.push(FromNode::Usage(usage.collect()));
        }
    }

    fn handle(
        &mut self,
        message: FromScheduler,
        outbox: &mut Vec<FromNode>,
    ) -> Result<(), SimulatedSessionEnd> {
        let host = &mut *self.host.borrow_mut();
        match message {
            FromScheduler::Redirect { leader } => {
                return Err(SimulatedSessionEnd::Redirected(leader));
            }
            FromScheduler::Refused { reason } => return Err(SimulatedSessionEnd::Lost(reason)),
            FromScheduler::Welcome { .. }
            | FromScheduler::Heard { .. }
            | FromScheduler::Schedulers(_)
            | FromScheduler::HostRanges(_)
            | FromScheduler::Secrets(_)
            | FromScheduler::Time(_)
            | FromScheduler::Drained(_)
            | FromScheduler::Services(_) => {}
            FromScheduler::Directory(update) => host.directory.update(*update),
            FromScheduler::Rows(rows) => host.directory.tables.push(*rows),
            FromScheduler::Tables(commit) => host.directory.commit(commit),
            FromScheduler::Watch(watch) => self.watch = Some(*watch),
            FromScheduler::ReportKept { last } => host.runs.acknowledge(last),
            FromScheduler::Assignment(update) => {
                match host.assignment.apply(&update, |id, order| codec::encode(&(id, order))) {
                    Ok(()) => {
                        let next = host.assignment.get();
                        let others = self.tally.running.get() - host.runs.running.len() as u64;
                        outbox.push(FromNode::Obeyed { generation: next.generation });
                        outbox.extend(host.runs.apply_assignment(next).map(FromNode::Report));
                        self.tally.running.set(others + host.runs.running.len() as u64);
                    }
                    Err(UpdateError::Older { .. }) => {}
                    Err(error @ (UpdateError::OtherBase { .. } | UpdateError::Digest(_))) => {
                        outbox.push(FromNode::WholeWanted { reason: error.to_string() });
                    }
                }
            }
        }
        Ok(())
    }
}
