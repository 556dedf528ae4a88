//! A simulated node: the real session protocol over a real link, without a hypervisor.
//!
//! Guarantees: it applies assignments as a node does. It refuses an older generation, requests the
//! full assignment if an update does not fit, and resends facts until they are acknowledged.
//!
//! Does not: run VMs. An assigned VM is reported as running immediately.

use crate::clock;
use berth_model::assignment::{UpdateError, Want};
use berth_model::container::Exit;
use berth_model::session::{FromNode, FromScheduler, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN};
use berth_model::{Assignment, ContainerId, Epoch, Fact, HostFacts, Report};
use berth_wire::codec;
use berth_wire::hello::Hello;
use berth_wire::link::{LinkError, LinkReceiver, LinkSender};
use berth_wire::tls::{Role, Tls};
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;

const HEARTBEAT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of nodes that connect at once. Unlike real nodes, these share one machine's CPUs.
const CONCURRENT_DIALS_MAX: usize = 64;

/// Session and VM counts, summed over all simulated nodes.
pub struct NodeTotals {
    dials: Semaphore,
    /// Number of node sessions with a scheduler that were established and later ended.
    pub lost: Cell<u64>,
    /// Number of open sessions.
    pub sessions: Cell<u64>,
    /// Number of container VMs running on all nodes.
    pub running: Cell<u64>,
}

impl Default for NodeTotals {
    fn default() -> Self {
        let (lost, sessions, running) = Default::default();
        NodeTotals { dials: Semaphore::new(CONCURRENT_DIALS_MAX), lost, sessions, running }
    }
}

pub struct Node {
    tls: Tls,
    facts: HostFacts,
    schedulers: Vec<(u64, SocketAddr)>,
    /// Index of the scheduler to connect to next.
    next: usize,
    tally: Rc<NodeTotals>,
    assignment: Assignment,
    runs: Runs,
}

/// The node's running and ended VMs, and its unacknowledged reports.
#[derive(Debug, Default)]
struct Runs {
    running: BTreeMap<ContainerId, Epoch>,
    ended: BTreeMap<ContainerId, Epoch>,
    unacknowledged: VecDeque<Report>,
    last: u64,
}

impl Runs {
    /// Applies the leader's assignment of VMs to this node. Returns a new report for the leader if
    /// anything changed.
    fn apply_assignment(&mut self, assignment: &Assignment) -> Option<Report> {
        let mut facts = Vec::new();
        self.running.retain(|id, _| assignment.vms.contains_key(id));
        self.ended.retain(|id, _| assignment.vms.contains_key(id));
        for (container, order) in &assignment.vms {
            let (container, epoch) = (*container, order.epoch);
            match order.want {
                Want::Run(_) | Want::Pause(_) => {
                    let over = self.ended.get(&container) == Some(&epoch);
                    if !over && self.running.insert(container, epoch) != Some(epoch) {
                        let started_at = clock::wall();
                        facts.push(Fact::VmStarted { container, epoch, started_at });
                    }
                }
                Want::Stop { .. } => {
                    self.running.remove(&container);
                    if self.ended.insert(container, epoch) != Some(epoch) {
                        let exit = Exit { code: 0, oom_killed: false, error: String::new() };
                        let finished_at = clock::wall();
                        facts.push(Fact::VmExited { container, epoch, exit, finished_at });
                    }
                }
                // Migration orders can be ignored, because simulated hosts do not advertise
                // migration support.
                Want::Send { .. } | Want::Receive { .. } => {}
                Want::Discard => {
                    self.running.remove(&container);
                    facts.push(Fact::Discarded { container });
                }
            }
        }
        if facts.is_empty() {
            return None;
        }
        self.last += facts.len() as u64;
        let report = Report { last: self.last, facts };
        self.unacknowledged.push_back(report.clone());
        Some(report)
    }

    fn acknowledge(&mut self, last: u64) {
        while self.unacknowledged.front().is_some_and(|report| report.last <= last) {
            self.unacknowledged.pop_front();
        }
    }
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
        tls: Tls,
        facts: HostFacts,
        schedulers: BTreeMap<u64, SocketAddr>,
        tally: Rc<NodeTotals>,
    ) -> Node {
        let schedulers = schedulers.into_iter().collect();
        let (held, runs) = (Assignment::default(), Runs::default());
        Node { tls, facts, schedulers, next: 0, tally, assignment: held, runs }
    }

    /// Maintains a session with the leader until this process exits.
    pub async fn run(mut self) {
        loop {
            match self.session().await {
                SimulatedSessionEnd::Redirected(leader) => {
                    let known = |(id, _): &(u64, SocketAddr)| Some(*id) == leader;
                    let next = self.schedulers.iter().position(known);
                    self.next = next.unwrap_or(self.next + 1);
                    if next.is_none() {
                        tokio::time::sleep(PAUSE).await;
                    }
                }
                SimulatedSessionEnd::Lost(reason) => {
                    tracing::debug!(host = self.facts.name, reason, "no session");
                    self.next += 1;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    async fn session(&mut self) -> SimulatedSessionEnd {
        let tally = Rc::clone(&self.tally);
        let Ok(dial) = tally.dials.acquire().await else {
            return SimulatedSessionEnd::Lost("no more dialling".to_owned());
        };
        match self.register().await {
            Err(end) => end,
            Ok((sender, receiver)) => {
                drop(dial);
                tally.sessions.set(tally.sessions.get() + 1);
                let end = match self.serve(sender, receiver).await {
                    Ok(end) | Err(end) => end,
                };
                tally.sessions.set(tally.sessions.get() - 1);
                tally.lost.set(tally.lost.get() + 1);
                end
            }
        }
    }

    /// Connects, registers and waits for the `Welcome` message.
    async fn register(&mut self) -> Result<(LinkSender, LinkReceiver), SimulatedSessionEnd> {
        let (_, address) = self.schedulers[self.next % self.schedulers.len()];
        let (mut link, _) = self.tls.connect(address, Role::Scheduler).await?;
        link.set_limit(MESSAGE_MAX);
        link.hello(&Hello {
            protocol_min: PROTOCOL_MIN,
            protocol_max: PROTOCOL_MAX,
            build: env!("CARGO_PKG_VERSION").to_owned(),
            features: Vec::new(),
        })
        .await?;
        let held = Some(self.assignment.generation);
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
        for report in &self.runs.unacknowledged {
            sender.send(&FromNode::Report(report.clone())).await?;
        }
        let mut beat = tokio::time::interval(HEARTBEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut sequence = 0;
        loop {
            let message = tokio::select! {
                message = receiver.receive::<FromScheduler>() => message?,
                _ = beat.tick() => {
                    sequence += 1;
                    sender.send(&FromNode::Heartbeat { sequence }).await?;
                    continue;
                }
            };
            match message {
                None => return Ok(SimulatedSessionEnd::Lost("closed".to_owned())),
                Some(FromScheduler::Redirect { leader }) => {
                    return Ok(SimulatedSessionEnd::Redirected(leader));
                }
                Some(FromScheduler::Refused { reason }) => {
                    return Ok(SimulatedSessionEnd::Lost(reason));
                }
                Some(
                    FromScheduler::Welcome { .. }
                    | FromScheduler::Heard { .. }
                    | FromScheduler::Schedulers(_)
                    | FromScheduler::Directory(_)
                    | FromScheduler::Watch(_),
                ) => {}
                Some(FromScheduler::ReportKept { last }) => self.runs.acknowledge(last),
                Some(FromScheduler::Assignment(update)) => {
                    let encode = |id: &_, order: &_| codec::encode(&(id, order));
                    match self.assignment.updated(&update, encode) {
                        Ok(next) => self.apply_assignment(next, &mut sender).await?,
                        Err(UpdateError::Older { .. }) => {}
                        Err(error @ (UpdateError::OtherBase { .. } | UpdateError::Digest(_))) => {
                            let reason = error.to_string();
                            sender.send(&FromNode::WholeWanted { reason }).await?;
                        }
                    }
                }
            }
        }
    }

    async fn apply_assignment(
        &mut self,
        next: Assignment,
        sender: &mut LinkSender,
    ) -> Result<(), SimulatedSessionEnd> {
        let generation = next.generation;
        self.assignment = next;
        let before = self.runs.running.len() as u64;
        let report = self.runs.apply_assignment(&self.assignment);
        let running = self.tally.running.get() + self.runs.running.len() as u64;
        self.tally.running.set(running.saturating_sub(before));
        sender.send(&FromNode::Obeyed { generation }).await?;
        if let Some(report) = report {
            sender.send(&FromNode::Report(report)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::assignment::{RunOrder, VmOrder};
    use berth_model::{DatastoreId, EndpointId, Generation, Permille};
    use std::sync::Arc;

    fn assignment(want: fn(Box<RunOrder>) -> Want) -> Assignment {
        let new = crate::synthetic::SyntheticCell::new(1, 1, Permille(500), 1).container(0);
        let datastore = DatastoreId::from_bytes([1; 16]);
        let run = RunOrder {
            name: new.name,
            spec: Arc::new(new.spec),
            image_datastore: datastore,
            cpu_model: String::new(),
            numa: Vec::new(),
            endpoint: EndpointId::SYSTEM,
            ran: false,
        };
        let order = VmOrder { epoch: Epoch(1), datastore, want: want(Box::new(run)) };
        Assignment { generation: Generation(1), vms: BTreeMap::from([(new.id, order)]) }
    }

    #[test]
    fn vm_start_is_reported_once_and_report_is_kept_until_acknowledged() {
        let mut runs = Runs::default();
        let run = assignment(Want::Run);
        let report = runs.apply_assignment(&run).unwrap();
        assert!(matches!(report.facts[..], [Fact::VmStarted { .. }]));
        assert_eq!(runs.apply_assignment(&run), None);
        assert_eq!(runs.unacknowledged.len(), 1);
        runs.acknowledge(report.last);
        assert!(runs.unacknowledged.is_empty());
        let discarded = runs.apply_assignment(&assignment(|_| Want::Discard)).unwrap();
        assert!(matches!(discarded.facts[..], [Fact::Discarded { .. }]));
        assert!(runs.running.is_empty());
    }
}
