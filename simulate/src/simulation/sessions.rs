//! The leader's sessions with nodes: host liveness, the assignment last sent to each node, and the
//! reports that wait to be committed. It follows the same steps as the production dispatcher and
//! node sessions, and uses the production `liveness` and `assignment` modules.

use super::scheduler::Output;
use berth_model::command::CommandBody;
use berth_model::session::{FromNode, FromScheduler};
use berth_model::{Assignment, HostFacts, HostId, HostState, Report, Timestamp};
use berth_scheduler::Fleet;
use berth_scheduler_core::assignment::assignment_for;
use berth_scheduler_core::liveness::Liveness;
use berth_wire::codec;
use std::collections::{BTreeMap, VecDeque};

/// Interval of the leader's liveness tick, in milliseconds.
pub const TICK_MS: u64 = 250;
/// Number of ticks without a message after which a host is marked unresponsive.
const SILENT_TICKS: u64 = 20;
pub const SILENT_AFTER_MS: u64 = SILENT_TICKS * TICK_MS;

struct Session {
    number: u64,
    registered: bool,
    sent: Option<Assignment>,
    reports: VecDeque<Report>,
    reporting: bool,
}

/// A command that a node session proposes: the host, the session number, the sequence number of the
/// last node event (fact) if the command carries a report, and the command.
type SessionCommand = (HostId, u64, Option<u64>, CommandBody);

pub struct Sessions {
    leads: bool,
    leader: Option<u64>,
    liveness: Liveness,
    sessions: BTreeMap<HostId, Session>,
    commands: Vec<SessionCommand>,
    seen: u64,
    /// The timestamp of the newest command seen during this leadership, and the local time at which
    /// it was seen. The pair is used to estimate the cell's current time.
    stamped: Option<(Timestamp, u64)>,
    next_tick: u64,
}

impl Default for Sessions {
    fn default() -> Self {
        Self {
            leads: false,
            leader: None,
            liveness: Liveness::new(SILENT_TICKS),
            sessions: BTreeMap::new(),
            commands: Vec::new(),
            seen: 0,
            stamped: None,
            next_tick: 0,
        }
    }
}

impl Sessions {
    pub fn on_leadership_change(
        &mut self,
        leads: bool,
        fleet: &Fleet,
        leader: Option<u64>,
        output: &mut Output,
    ) {
        (self.leads, self.leader) = (leads, leader);
        for (host, session) in std::mem::take(&mut self.sessions) {
            output.to_nodes.push((host, session.number, FromScheduler::Redirect { leader }));
        }
        self.commands.clear();
        let connected = fleet.hosts().filter(|host| !is_silent(fleet, host.id));
        self.liveness.restart(connected.map(|host| host.id).collect::<Vec<_>>());
        (self.seen, self.stamped) = (fleet.index(), None);
    }

    /// Handles a message from a node on session `number`.
    pub fn receive(
        &mut self,
        host: HostId,
        number: u64,
        message: FromNode,
        fleet: &Fleet,
        output: &mut Output,
    ) {
        if let FromNode::Register { facts, .. } = message {
            if !self.leads || fleet.cell().is_none() {
                let redirect = FromScheduler::Redirect { leader: self.leader };
                output.to_nodes.push((host, number, redirect));
                return;
            }
            return self.open_session(host, number, *facts, fleet, output);
        }
        let Some(session) = self.sessions.get_mut(&host) else { return };
        if session.number != number {
            return;
        }
        self.liveness.record_heartbeat(host);
        match message {
            FromNode::Heartbeat { sequence } if session.registered => {
                output.to_nodes.push((host, number, FromScheduler::Heard { sequence }));
            }
            FromNode::Report(report) => {
                session.reports.push_back(report);
                self.report(host);
            }
            FromNode::WholeWanted { .. } => {
                session.sent = None;
                self.send_updates(host, fleet, output);
            }
            FromNode::Heartbeat { .. }
            | FromNode::Obeyed { .. }
            | FromNode::Facts(_)
            | FromNode::Sightings(_)
            | FromNode::Usage(_)
            | FromNode::Resume(_)
            | FromNode::Register { .. } => {}
        }
    }

    fn open_session(
        &mut self,
        host: HostId,
        number: u64,
        facts: HostFacts,
        fleet: &Fleet,
        output: &mut Output,
    ) {
        let known = fleet.host(host).is_some_and(|known| *known.facts == facts);
        let session = Session {
            number,
            registered: false,
            sent: None,
            reports: VecDeque::new(),
            reporting: false,
        };
        self.sessions.insert(host, session);
        self.liveness.record_heartbeat(host);
        if known && !is_silent(fleet, host) {
            return self.welcome(host, fleet, output);
        }
        self.commands.push((
            host,
            number,
            None,
            CommandBody::HostSeen { host, facts: Box::new(facts) },
        ));
    }

    fn welcome(&mut self, host: HostId, fleet: &Fleet, output: &mut Output) {
        let Some(session) = self.sessions.get_mut(&host) else { return };
        let Some(cell) = fleet.cell() else { return };
        session.registered = true;
        let welcome = FromScheduler::Welcome {
            cell,
            incarnation: fleet.incarnation(),
            silent_after_ms: SILENT_AFTER_MS,
        };
        output.to_nodes.push((host, session.number, welcome));
        self.send_updates(host, fleet, output);
        self.report(host);
    }

    /// Sends the changes to a host's assignment since the last update.
    fn send_updates(&mut self, host: HostId, fleet: &Fleet, output: &mut Output) {
        let Some(session) = self.sessions.get_mut(&host).filter(|s| s.registered) else { return };
        if is_silent(fleet, host) {
            // The fleet marked the host as unresponsive just before its node made contact. Drop the
            // session, so that the node registers again.
            self.sessions.remove(&host);
            return;
        }
        let next = assignment_for(fleet, host);
        if session.sent.as_ref().is_some_and(|sent| sent.vms == next.vms) {
            return;
        }
        let update =
            next.update_from(session.sent.as_ref(), |id, order| codec::encode(&(id, order)));
        let update = FromScheduler::Assignment(Box::new(update));
        output.to_nodes.push((host, session.number, update));
        session.sent = Some(next);
    }

    fn report(&mut self, host: HostId) {
        let Some(session) = self.sessions.get_mut(&host) else { return };
        if session.reporting || !session.registered {
            return;
        }
        if let Some(Report { last, facts }) = session.reports.pop_front() {
            session.reporting = true;
            let body = CommandBody::Observe { host, facts };
            self.commands.push((host, session.number, Some(last), body));
        }
    }

    /// Sends updates to every node whose assignment may have changed.
    pub fn refresh(&mut self, fleet: &Fleet, ms: u64, output: &mut Output) {
        if fleet.index() > self.seen {
            let changed: Vec<HostId> = fleet.hosts_changed_since(self.seen).collect();
            (self.seen, self.stamped) = (fleet.index(), Some((fleet.time(), ms)));
            changed.into_iter().for_each(|host| self.send_updates(host, fleet, output));
        }
    }

    /// Returns whether the cell's time has reached `until`. That time is estimated as the newest
    /// command's timestamp plus the local time elapsed since.
    pub fn is_due(&self, until: Timestamp, ms: u64) -> bool {
        self.stamped.is_none_or(|(time, at)| until.0 <= time.0.saturating_add(ms - at))
    }

    pub fn take_commands(&mut self) -> Vec<SessionCommand> {
        std::mem::take(&mut self.commands)
    }

    /// Handles the result of a session's command. A failed command ends the session.
    pub fn committed(
        &mut self,
        host: HostId,
        number: u64,
        last_fact: Option<u64>,
        succeeded: bool,
        fleet: &Fleet,
        output: &mut Output,
    ) {
        let Some(session) = self.sessions.get_mut(&host) else { return };
        if session.number != number {
            return;
        }
        if !succeeded {
            self.sessions.remove(&host);
            return;
        }
        match last_fact {
            None => self.welcome(host, fleet, output),
            Some(last) => {
                session.reporting = false;
                output.to_nodes.push((host, number, FromScheduler::ReportKept { last }));
                self.report(host);
            }
        }
    }

    /// Advances the liveness tick, and returns the hosts that have timed out.
    pub fn tick(&mut self, ms: u64) -> Vec<HostId> {
        if ms < self.next_tick {
            return Vec::new();
        }
        // Schedule the next liveness tick from the current time, so that ticks missed during a
        // pause are skipped instead of replayed.
        self.next_tick = ms + TICK_MS;
        let silent = self.liveness.tick();
        silent.iter().for_each(|host| drop(self.sessions.remove(host)));
        silent
    }

    pub fn silenced(&mut self, host: HostId) {
        if !self.sessions.contains_key(&host) {
            self.liveness.forget(host);
        }
    }
}

fn is_silent(fleet: &Fleet, host: HostId) -> bool {
    fleet.host(host).is_some_and(|host| match host.state {
        HostState::Silent { .. } => true,
        HostState::Connected { .. } => false,
    })
}
