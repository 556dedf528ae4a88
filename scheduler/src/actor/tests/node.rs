//! A fake node. It registers, applies assignments immediately, and reports as a real node would.
//! Its runs and unsent reports outlive its sessions, as on a real host.

use super::cell::TestCell;
use berth_model::container::Exit;
use berth_model::network::Directory;
use berth_model::report::{Fact, Report};
use berth_model::session::{FromNode, FromScheduler, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN};
use berth_model::{
    Assignment, AssignmentUpdate, ContainerId, Epoch, FoundVm, HostFacts, HostId, Timestamp,
    VmOrder, Want,
};
use berth_wire::codec;
use berth_wire::hello::Hello;
use berth_wire::link::{Link, LinkError};
use berth_wire::tls::{Role, Tls};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The state of the fake host, which tests may inspect.
#[derive(Default)]
pub(super) struct FakeHost {
    pub assignment: Assignment,
    pub directory: Directory,
    /// Every run that was started on this host. A duplicate entry means that the run was started
    /// twice.
    pub runs: Vec<(ContainerId, Epoch)>,
    /// Containers that were already in the node's network directory when the node was first
    /// assigned to run them.
    pub known_before_start: Vec<ContainerId>,
    ended: BTreeSet<(ContainerId, Epoch)>,
    unacknowledged: BTreeMap<u64, Fact>,
    last_fact: u64,
    /// Addresses of the schedulers that sent a `Welcome`.
    pub welcomes: Vec<SocketAddr>,
    pub redirects: u32,
    pub refusals: Vec<String>,
    /// One entry per assignment update: true for a full assignment, false for a delta.
    pub updates: Vec<bool>,
    /// If set, the node rejects the next assignment update and requests the full assignment.
    pub reject_next: bool,
    /// If set, every container process exits immediately with this code.
    pub exit_code: Option<i32>,
}

pub(super) struct FakeNode {
    tls: Tls,
    scheduler_addresses: Vec<SocketAddr>,
    facts: HostFacts,
    pub machine: Arc<Mutex<FakeHost>>,
    running: Option<JoinHandle<()>>,
}

impl FakeNode {
    pub fn start(cell: &TestCell, host: HostId, facts: HostFacts) -> FakeNode {
        let mut node = FakeNode {
            tls: cell.tls(Role::Node, &host.to_string()),
            scheduler_addresses: cell.node_addresses(),
            facts,
            machine: Arc::default(),
            running: None,
        };
        node.resume();
        node
    }

    /// Simulates killing the node process. The host's VMs keep running.
    pub fn kill(&mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
        }
    }

    pub fn resume(&mut self) {
        let session = Session {
            tls: self.tls.clone(),
            scheduler_addresses: self.scheduler_addresses.clone(),
            facts: self.facts.clone(),
            machine: Arc::clone(&self.machine),
        };
        self.running = Some(tokio::spawn(session.run_for_ever()));
    }

    pub fn with_host<T>(&self, inspect: impl FnOnce(&mut FakeHost) -> T) -> T {
        inspect(&mut self.machine.lock().unwrap())
    }

    /// Answers a roll call by reporting all running VMs, as a node does after its cell is restored.
    pub fn answer_roll_call(&self) {
        self.with_host(|machine| {
            // Clear the assignment, because assignment generation numbers restart after a restore.
            for (container, order) in std::mem::take(&mut machine.assignment).vms {
                let VmOrder { epoch, datastore, want: Want::Run(run) } = order else { continue };
                let (started_at, run) = (Some(Timestamp(1)), *run);
                let found = FoundVm { container, epoch, datastore, started_at, run };
                machine.queue_fact(Fact::VmFound(Box::new(found)));
            }
            machine.queue_fact(Fact::RollAnswered);
        });
    }

    /// Simulates the exit of a container's process with `code`.
    pub fn end(&self, container: ContainerId, code: i32) {
        self.with_host(|machine| {
            let run = *machine.runs.iter().rev().find(|run| run.0 == container).unwrap();
            machine.end(run, code);
        });
    }
}

impl Drop for FakeNode {
    fn drop(&mut self) {
        self.kill();
    }
}

impl FakeHost {
    fn queue_fact(&mut self, fact: Fact) {
        self.last_fact += 1;
        self.unacknowledged.insert(self.last_fact, fact);
    }

    fn apply_assignment(&mut self) {
        let orders = self.assignment.vms.clone();
        for (container, order) in orders {
            let run = (container, order.epoch);
            match order.want {
                Want::Run(_) | Want::Pause(_) | Want::Stop { .. } if !self.runs.contains(&run) => {
                    self.runs.push(run);
                    let others = self.directory.neighbours.values();
                    if others.map(|neighbour| neighbour.container).any(|one| one == container) {
                        self.known_before_start.push(container);
                    }
                    let (epoch, started_at) = (order.epoch, Timestamp(1));
                    self.queue_fact(Fact::VmStarted { container, epoch, started_at });
                    if let Some(code) = self.exit_code {
                        self.end(run, code);
                    }
                }
                Want::Run(_) | Want::Pause(_) | Want::Send { .. } | Want::Receive { .. } => {}
                Want::Stop { order, .. } => self.end(run, 128 + i32::from(order.signal)),
                Want::Discard => {
                    if self.runs.contains(&run) {
                        self.end(run, 137);
                    }
                    self.queue_fact(Fact::Discarded { container });
                }
            }
        }
    }

    fn end(&mut self, run: (ContainerId, Epoch), code: i32) {
        if self.ended.insert(run) {
            let (container, epoch) = run;
            let exit = Exit { code, oom_killed: false, error: String::new() };
            self.queue_fact(Fact::VmExited { container, epoch, exit, finished_at: Timestamp(2) });
        }
    }

    fn apply_update(&mut self, update: &AssignmentUpdate) -> FromNode {
        self.updates.push(update.base.is_none());
        if std::mem::take(&mut self.reject_next) {
            return FromNode::WholeWanted { reason: "pretended".to_owned() };
        }
        match self.assignment.updated(update, |id, order| codec::encode(&(id, order))) {
            Ok(next) => {
                self.assignment = next;
                self.apply_assignment();
                FromNode::Obeyed { generation: self.assignment.generation }
            }
            Err(error) => FromNode::WholeWanted { reason: error.to_string() },
        }
    }

    fn report(&self) -> Option<Report> {
        let (last, _) = self.unacknowledged.last_key_value()?;
        Some(Report { last: *last, facts: self.unacknowledged.values().cloned().collect() })
    }
}

struct Session {
    tls: Tls,
    scheduler_addresses: Vec<SocketAddr>,
    facts: HostFacts,
    machine: Arc<Mutex<FakeHost>>,
}

impl Session {
    async fn run_for_ever(self) {
        for address in self.scheduler_addresses.iter().cycle() {
            if let Ok(link) = dial(&self.tls, *address).await {
                // Ignore why the session ended, and connect to the next scheduler in the list.
                let _ = self.serve(*address, link).await;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn serve(&self, address: SocketAddr, mut link: Link) -> Result<(), LinkError> {
        let facts = Box::new(self.facts.clone());
        link.send(&FromNode::Register { facts, held: None }).await?;
        let (mut sender, mut receiver) = link.split();
        let mut reported = 0;
        let mut heartbeat = tokio::time::interval(Duration::from_millis(50));
        let mut sequence = 0;
        let mut welcomed = false;
        loop {
            let message = tokio::select! {
                message = receiver.receive::<FromScheduler>() => message?,
                _ = heartbeat.tick(), if welcomed => {
                    sequence += 1;
                    sender.send(&FromNode::Heartbeat { sequence }).await?;
                    let report = self.machine.lock().unwrap().report();
                    if let Some(report) = report.filter(|report| welcomed && report.last > reported) {
                        reported = report.last;
                        sender.send(&FromNode::Report(report)).await?;
                    }
                    continue;
                }
            };
            let answer = {
                let mut machine = self.machine.lock().unwrap();
                match message {
                    None => return Ok(()),
                    Some(FromScheduler::Redirect { .. }) => {
                        machine.redirects += 1;
                        return Ok(());
                    }
                    Some(FromScheduler::Refused { reason }) => {
                        machine.refusals.push(reason);
                        return Ok(());
                    }
                    Some(FromScheduler::Welcome { .. }) => {
                        machine.welcomes.push(address);
                        welcomed = true;
                        None
                    }
                    Some(FromScheduler::Assignment(update)) => Some(machine.apply_update(&update)),
                    Some(
                        FromScheduler::Heard { .. }
                        | FromScheduler::Schedulers(_)
                        | FromScheduler::HostRanges(_)
                        | FromScheduler::Secrets(_)
                        | FromScheduler::Time(_)
                        | FromScheduler::Drained(_)
                        | FromScheduler::Rows(_)
                        | FromScheduler::Tables(_)
                        | FromScheduler::Services(_)
                        | FromScheduler::Watch(_),
                    ) => None,
                    Some(FromScheduler::Directory(update)) => {
                        machine.directory.update(*update);
                        None
                    }
                    Some(FromScheduler::ReportKept { last }) => {
                        machine.unacknowledged.retain(|number, _| *number > last);
                        None
                    }
                }
            };
            if let Some(answer) = answer {
                sender.send(&answer).await?;
            }
        }
    }
}

pub(super) async fn dial(tls: &Tls, address: SocketAddr) -> Result<Link, LinkError> {
    let (mut link, _) = tls.connect(address, Role::Scheduler).await?;
    link.set_limit(MESSAGE_MAX);
    let hello = Hello {
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        build: "pretended".to_owned(),
        features: Vec::new(),
    };
    link.hello(&hello).await?;
    Ok(link)
}
