//! Drives the schedulers: their machines, turns, packets, links and disks.

use super::{Event, SchedulerSlot, World};
use crate::simulation::drive::Drive;
use crate::simulation::fixture;
use crate::simulation::network::ReplicaPath;
use crate::simulation::scheduler::Scheduler;
use crate::simulation::time::{Clock, MILLISECOND, Micros, SECOND};
use berth_raft::StopReason;
use berth_raft::stepped::{SteppedExit, SteppedPacket};
use std::collections::BTreeSet;

impl World {
    /// Creates a machine for a new scheduler, and starts it immediately.
    pub fn add_slot(&mut self, replica: u64) {
        let slot = SchedulerSlot {
            clock: Clock::new(self.origin, self.rng.within(950..1051)),
            drive: Drive::new(self.seed, replica),
            instance: self.next_instance(),
            process: None,
            lost: false,
            // If the Raft group still lists this replica ID from an earlier machine, the new empty
            // disk counts as that member's wiped disk.
            emptied: self.newest_members().contains(replica),
            paused_until: 0,
            write_time: 2 * MILLISECOND,
            next_turn: Micros::MAX,
            writing: false,
            dialling: BTreeSet::new(),
        };
        self.slots.insert(replica, slot);
        self.schedule(self.now, Event::Start { replica });
    }

    /// Returns a new process instance number, so that events for an earlier process never reach a
    /// later process.
    fn next_instance(&mut self) -> u32 {
        self.last_instance += 1;
        self.last_instance
    }

    pub(super) fn start(&mut self, replica: u64) {
        let seed = self.rng.within(1..u64::MAX);
        let startable = |slot: &&mut SchedulerSlot| slot.process.is_none() && !slot.lost;
        let Some(slot) = self.slots.get_mut(&replica).filter(startable) else { return };
        let clock = (&slot.clock, self.now);
        let options = fixture::options(replica);
        let started = slot.drive.open(&options).and_then(|disk| {
            let (oracle, metrics) = (&self.oracle, &self.metrics);
            Ok(Scheduler::start(options.clone(), &disk, oracle, metrics, seed, clock)?)
        });
        match started {
            Ok(process) => {
                process.replica.set_low_space(slot.drive.is_low());
                slot.process = Some(process);
                (slot.next_turn, slot.writing) = (Micros::MAX, false);
                slot.dialling.clear();
                self.trace.line(self.now, || format!("replica {replica} starts"));
                self.wake(replica, self.now);
            }
            // The replica failed to start because its disk is full or failing, so start it again
            // later.
            Err(error) if slot.drive.has_failed() => {
                slot.drive.crash(&mut self.rng, || ());
                self.trace.line(self.now, || format!("replica {replica} cannot start: {error}"));
                self.schedule(self.now + SECOND, Event::Start { replica });
            }
            Err(error) => self
                .oracle
                .report_violation(|| format!("replica {replica} does not start: {error}")),
        }
    }

    /// Connects one replica to another. The listener accepts the connection or refuses it with a
    /// reason. A failed attempt is retried.
    pub(super) fn dial(&mut self, (from, to): ReplicaPath) {
        let Some(slot) = self.slots.get_mut(&from) else { return };
        slot.dialling.remove(&to);
        let is_paused = slot.paused_until > self.now;
        let Some(process) = slot.process.as_mut().filter(|_| !is_paused) else { return };
        let address = process.replica.members().addresses.get(&from).copied();
        let is_cut = [(from, to), (to, from)].iter().any(|path| self.network.cut.contains(path));
        let now = self.now;
        let answers = |slot: &&mut SchedulerSlot| !is_cut && slot.paused_until <= now;
        let listener =
            self.slots.get_mut(&to).filter(answers).and_then(|slot| slot.process.as_mut());
        let Some(listener) = listener else { return };
        let taken = listener.replica.accept_connection(from, address);
        self.wake(to, now);
        if let Some(process) = self.process(from).filter(|_| taken) {
            process.replica.link(to, true);
            self.wake(from, now);
        }
    }

    pub(super) fn turn(&mut self, replica: u64) {
        let due = |slot: &&mut SchedulerSlot| slot.next_turn <= self.now;
        let Some(slot) = self.slots.get_mut(&replica).filter(due) else { return };
        slot.next_turn = Micros::MAX;
        if slot.paused_until > self.now {
            return self.wake(replica, self.now);
        }
        let Some(process) = &mut slot.process else { return };
        let turned = process.turn(&slot.clock, self.now, &mut self.rng);
        let status = process.replica.status();
        self.oracle.reference_log().check_group(&status, &process.replica.members());
        match turned {
            Err(ended) => self.on_exit(replica, &ended),
            Ok(output) => {
                let next = slot.clock.when(process.replica.next_turn());
                let free = self.clients.collect_responses(process, &self.oracle, self.now);
                self.on_scheduler_output(replica, output);
                free.into_iter().for_each(|number| self.schedule_client(number));
                self.wake(replica, next);
                self.flush_output(replica);
            }
        }
    }

    /// Sends the replica's outgoing packets, and schedules its pending writes, connections and
    /// background work.
    fn flush_output(&mut self, replica: u64) {
        let Some(slot) = self.slots.get_mut(&replica) else { return };
        let (instance, Some(process)) = (slot.instance, &mut slot.process) else { return };
        let (packets, mut later) = (process.replica.take_packets(), Vec::new());
        if !slot.writing && process.replica.has_writes() {
            slot.writing = true;
            let done = self.now + self.rng.within(100..slot.write_time.max(200));
            later.push((done, Event::Written { replica, instance }));
        }
        for to in process.replica.wanted_links() {
            if slot.dialling.insert(to) {
                let answered = self.now + self.rng.within(MILLISECOND..200 * MILLISECOND);
                later.push((answered, Event::Link { path: (replica, to), up: true }));
            }
        }
        later.into_iter().for_each(|(at, dial)| self.schedule(at, dial));
        for (to, packet) in packets {
            let path = (replica, to);
            let Some(instance) = self.slots.get(&to).map(|slot| slot.instance) else { continue };
            for at in self.network.arrival_times(path, &packet, self.now, &mut self.rng) {
                self.schedule(
                    at,
                    Event::Packet { path, instance, packet: Box::new(packet.clone()) },
                );
            }
        }
        let encoded = self.now + self.rng.within(MILLISECOND..50 * MILLISECOND);
        if self.process(replica).is_some_and(|process| process.replica.start_background_job()) {
            self.schedule(encoded, Event::BackgroundWorkDone { replica, instance });
        }
    }

    pub(super) fn written(&mut self, replica: u64, instance: u32) {
        if !self.is_up(replica, instance) {
            return;
        }
        let Some(slot) = self.slots.get_mut(&replica) else { return };
        if slot.paused_until > self.now {
            let resumed = slot.paused_until;
            return self.schedule(resumed, Event::Written { replica, instance });
        }
        slot.writing = false;
        let Some(process) = &mut slot.process else { return };
        match process.replica.write() {
            Err(ended) => self.on_exit(replica, &ended),
            Ok(()) => {
                if slot.drive.is_low() {
                    process.replica.set_low_space(true);
                }
                self.flush_output(replica);
                self.wake(replica, self.now);
            }
        }
    }

    /// Handles a process that exited by itself. An unexpected reason is reported as a violation.
    fn on_exit(&mut self, replica: u64, ended: &SteppedExit) {
        match ended {
            SteppedExit::LogFailed(_) => self.crash(replica, 0),
            SteppedExit::Stopped(StopReason::Asked) => self.crash(replica, 0),
            SteppedExit::Stopped(StopReason::Removed) => self.on_removed(replica),
            SteppedExit::Stopped(StopReason::UnusableSnapshot { .. })
                if self.has_disk_failure(replica) =>
            {
                self.crash(replica, 0);
            }
            SteppedExit::Stopped(StopReason::LostLog { .. }) if self.is_emptied(replica) => {
                self.on_lost_log(replica);
            }
            SteppedExit::Stopped(reason) => {
                self.oracle.report_violation(|| format!("replica {replica} stopped: {reason}"));
            }
        }
    }

    fn has_disk_failure(&self, replica: u64) -> bool {
        self.slots.get(&replica).is_some_and(|slot| slot.drive.has_failed())
    }

    /// Kills a replica's process and schedules its restart. The first `written` pending writes
    /// still reach the disk.
    pub fn crash(&mut self, replica: u64, written: u64) {
        if self.kill(replica, written) {
            let back = self.now + self.rng.within(100 * MILLISECOND..4 * SECOND);
            self.schedule(back, Event::Start { replica });
        }
    }

    /// Kills a replica's process. Returns false if it was not running.
    pub fn kill(&mut self, replica: u64, written: u64) -> bool {
        let instance = self.next_instance();
        let Some(slot) = self.slots.get_mut(&replica) else { return false };
        let Some(mut process) = slot.process.take() else { return false };
        for _ in 0..written {
            if process.replica.write().is_err() {
                break;
            }
        }
        let (interrupted_work, moment) = (self.rng.within(0..3), slot.clock.at(self.now));
        // Crash during a randomly chosen piece of the replica's work. Errors from that work are
        // ignored, because the crash may interrupt it.
        slot.drive.crash(&mut self.rng, || match interrupted_work {
            0 if slot.drive.has_log() => drop(process.replica.write()),
            1 => process.replica.run_background_job(),
            2 => drop(process.replica.turn(moment)),
            _ => {}
        });
        drop(process);
        slot.instance = instance;
        self.trace.line(self.now, || format!("replica {replica} is gone"));
        let others: Vec<u64> = self.slots.keys().copied().filter(|id| *id != replica).collect();
        for other in others {
            self.schedule(
                self.now + MILLISECOND,
                Event::Link { path: (other, replica), up: false },
            );
        }
        self.clients.cut_off(replica).into_iter().for_each(|number| self.schedule_client(number));
        true
    }

    pub(super) fn deliver(
        &mut self,
        (from, to): ReplicaPath,
        instance: u32,
        packet: SteppedPacket,
    ) {
        if !self.is_up(to, instance) {
            return;
        }
        self.trace.line(self.now, || format!("{from} -> {to}: {}", packet.name()));
        let installs = packet.is_snapshot();
        if let Some(process) = self.process(to) {
            process.replica.deliver(from, packet);
            self.wake(to, self.now + 20);
        }
        // Sometimes crash a replica right after it receives a snapshot. Installing a snapshot is
        // the riskiest moment for a crash, and too brief for randomly timed faults to hit.
        if installs && !self.calm && self.rng.permille(200) {
            self.crash(to, 0);
        }
    }
}
