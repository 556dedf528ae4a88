//! Delivers messages between schedulers and hosts, and drives the hosts.

use super::{Event, World};
use crate::simulation::false_reports;
use crate::simulation::hosts::{Host, HostEnvironment, NodeOutput};
use crate::simulation::scheduler::Output;
use crate::simulation::time::{MILLISECOND, Micros, SECOND};
use berth_model::session::FromNode;
use berth_model::{CommandBody, Report, Volume, VolumeState};

/// When a suspended scheduler process resumes, its threads wake up at most this far apart.
const THREADS_APART: Micros = 2 * MILLISECOND;

impl World {
    pub(super) fn on_scheduler_output(&mut self, replica: u64, output: Output) {
        let Output { to_nodes, placed } = output;
        for (id, session, message) in to_nodes {
            let Some(host) = self.hosts.iter().position(|host| host.id == id) else { continue };
            if let Some(at) = self.arrival(host, session, true) {
                self.schedule(at, Event::ToNode { host, session, message });
            }
        }
        for (number, answer) in placed {
            let Ok(number) = usize::try_from(number) else { continue };
            if self.clients.placed(number, replica, answer, &self.oracle) {
                self.schedule_client(number);
            }
        }
    }

    pub(super) fn receive_from_node(
        &mut self,
        host: usize,
        session: (u64, u64),
        message: FromNode,
    ) {
        let Some(resumed) = self.slots.get(&session.0).map(|slot| slot.paused_until) else {
            return;
        };
        // Messages on one node session must stay in order, so if earlier messages are queued, queue
        // this one behind them.
        let waiting = self.queued_messages.get_mut(&session);
        if resumed > self.now + THREADS_APART || waiting.is_some() {
            match waiting {
                Some(waiting) => waiting.push((host, message)),
                None => {
                    self.queued_messages.insert(session, vec![(host, message)]);
                    self.thaw_later(session, resumed);
                }
            }
            return;
        }
        self.deliver_from_node(host, session, message);
    }

    /// Schedules the wake-up of a node session's thread after its scheduler process resumes.
    /// Threads resume in any order, so the session's thread may run before the Raft replica's
    /// thread.
    fn thaw_later(&mut self, session: (u64, u64), resumed: Micros) {
        let wakes_at = resumed - self.rng.within(0..THREADS_APART);
        self.schedule(wakes_at, Event::Thaw { session });
    }

    /// Delivers the messages queued for a node session if the suspended scheduler process has
    /// resumed. Otherwise schedules another attempt.
    pub(super) fn thaw(&mut self, session: (u64, u64)) {
        let resumed = self.slots.get(&session.0).map_or(0, |slot| slot.paused_until);
        if resumed > self.now + THREADS_APART {
            return self.thaw_later(session, resumed);
        }
        for (host, message) in self.queued_messages.remove(&session).unwrap_or_default() {
            self.deliver_from_node(host, session, message);
        }
    }

    fn deliver_from_node(&mut self, host: usize, session: (u64, u64), message: FromNode) {
        let (replica, number) = session;
        let id = self.hosts[host].id;
        let mut output = Output::default();
        let Some(process) = self.process(replica) else { return };
        let fleet = process.fleet();
        process.sessions.receive(id, number, message, &fleet, &mut output);
        self.on_scheduler_output(replica, output);
        self.wake(replica, self.now + 20);
    }

    pub(super) fn heartbeat(&mut self, host: usize) {
        self.schedule(self.now + SECOND, Event::Beat { host });
        let mut output = NodeOutput::default();
        let (dialled, slots) = (&mut self.last_session, &self.slots);
        // Nodes always know the current schedulers, and try them round-robin.
        let dial = |wanted: u64| {
            *dialled += 1;
            let next = slots.range(wanted..).chain(slots).next();
            (next.map_or(wanted, |(replica, _)| *replica), *dialled)
        };
        self.hosts[host].heartbeat(dial, &mut output);
        self.on_node_output(host, output);
        if self.hosts[host].sends_false_reports {
            (0..self.rng.within(1..5)).for_each(|_| self.send_false_report(host));
        }
        if !self.unplugged[host] {
            self.delete_volumes();
        }
    }

    /// Simulates the leader having a node delete the disks of removed volumes, and reports each
    /// deletion to the cell.
    fn delete_volumes(&mut self) {
        let Some(replica) = self.leader() else { return };
        let Some(slot) = self.slots.get_mut(&replica).filter(|slot| slot.paused_until <= self.now)
        else {
            return;
        };
        let Some(process) = &mut slot.process else { return };
        let fleet = process.fleet();
        let removed: Vec<&Volume> =
            fleet.volumes().filter(|volume| volume.state == VolumeState::Removing).collect();
        for volume in &removed {
            self.datastore.delete(volume, &self.oracle);
            process.operate(CommandBody::VolumeGone { id: volume.id }, &mut self.rng);
        }
        if !removed.is_empty() {
            self.wake(replica, self.now);
        }
    }

    /// Sends a false report on the host's current or previous session.
    fn send_false_report(&mut self, host: usize) {
        let (fleet, sender) = (self.oracle.reference_log().fleet.clone(), &self.hosts[host]);
        let before = sender.previous_session.filter(|_| self.rng.permille(200));
        let Some(session) = before.or(sender.session) else { return };
        let Some(fact) = false_reports::false_report(sender, &fleet, &mut self.rng) else { return };
        self.trace.line(self.now, || format!("host {host} sends a false report: {fact:?}"));
        // Give the false report sequence number 0, so that the scheduler's acknowledgement of it
        // covers none of the host's true reports.
        let message = FromNode::Report(Report { last: 0, facts: vec![fact] });
        if let Some(at) = self.arrival(host, session.1, false) {
            self.schedule(at, Event::ToScheduler { host, session, message });
        }
    }

    pub(super) fn with_host(
        &mut self,
        host: usize,
        action: impl FnOnce(&mut Host, &mut HostEnvironment<'_>, &mut NodeOutput),
    ) {
        let mut output = NodeOutput::default();
        let mut env = HostEnvironment {
            datastore: &mut self.datastore,
            oracle: &self.oracle,
            rng: &mut self.rng,
            now: self.now,
            calm: self.calm,
        };
        action(&mut self.hosts[host], &mut env, &mut output);
        self.on_node_output(host, output);
    }

    fn on_node_output(&mut self, host: usize, output: NodeOutput) {
        for (at, event) in output.later {
            self.schedule(at, Event::Ran { host, event });
        }
        let Some(session) = self.hosts[host].session else { return };
        for message in output.messages {
            if let Some(at) = self.arrival(host, session.1, false) {
                self.schedule(at, Event::ToScheduler { host, session, message });
            }
        }
    }

    /// Returns the arrival time of a message on this node session, or `None` if the message is
    /// lost. After one loss, the session delivers no further messages.
    fn arrival(&mut self, host: usize, session: u64, to_node: bool) -> Option<Micros> {
        let delay = self.rng.within(100..2 * MILLISECOND + self.hosts[host].slow);
        let last = self.arrivals.entry((session, to_node)).or_default();
        if self.unplugged[host] {
            *last = Micros::MAX;
        }
        if *last == Micros::MAX {
            return None;
        }
        *last = (self.now + delay).max(*last + 1);
        Some(*last)
    }
}
