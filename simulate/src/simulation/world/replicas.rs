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
    pub fn seat(&mut self, replica: u64) {
        let seat = SchedulerSlot {
            clock: Clock::new(self.origin, self.dice.within(950..1051)),
            drive: Drive::new(self.seed, replica),
            life: self.next_life(),
            process: None,
            lost: false,
            // The ID may still belong to an earlier machine that the group has not removed yet.
            emptied: self.newest_members().contains(replica),
            paused_until: 0,
            write_time: 2 * MILLISECOND,
            next_turn: Micros::MAX,
            writing: false,
            dialling: BTreeSet::new(),
        };
        self.seats.insert(replica, seat);
        self.file(self.now, Event::Start { replica });
    }

    /// Returns a new process instance number, so that events for an earlier process never reach a
    /// later process.
    fn next_life(&mut self) -> u32 {
        self.lives += 1;
        self.lives
    }

    pub(super) fn start(&mut self, replica: u64) {
        let seed = self.dice.within(1..u64::MAX);
        let startable = |seat: &&mut SchedulerSlot| seat.process.is_none() && !seat.lost;
        let Some(seat) = self.seats.get_mut(&replica).filter(startable) else { return };
        let clock = (&seat.clock, self.now);
        let options = fixture::options(replica);
        let started = seat.drive.open(&options).and_then(|disk| {
            let (witness, metrics) = (&self.witness, &self.metrics);
            Ok(Scheduler::start(options.clone(), &disk, witness, metrics, seed, clock)?)
        });
        match started {
            Ok(process) => {
                process.replica.set_low_space(seat.drive.is_low());
                seat.process = Some(process);
                (seat.next_turn, seat.writing) = (Micros::MAX, false);
                seat.dialling.clear();
                self.trace.line(self.now, || format!("replica {replica} starts"));
                self.wake(replica, self.now);
            }
            // The disk is full or failing, so retry later.
            Err(error) if seat.drive.has_failed() => {
                seat.drive.end(&mut self.dice, || ());
                self.trace.line(self.now, || format!("replica {replica} cannot start: {error}"));
                self.file(self.now + SECOND, Event::Start { replica });
            }
            Err(error) => {
                self.witness.object(|| format!("replica {replica} does not start: {error}"))
            }
        }
    }

    /// Connects one replica to another. The listener accepts the connection or refuses it with a
    /// reason. A failed attempt is retried.
    pub(super) fn dial(&mut self, (from, to): ReplicaPath) {
        let Some(seat) = self.seats.get_mut(&from) else { return };
        seat.dialling.remove(&to);
        let stands = seat.paused_until > self.now;
        let Some(process) = seat.process.as_mut().filter(|_| !stands) else { return };
        let address = process.replica.members().addresses.get(&from).copied();
        let is_cut = [(from, to), (to, from)].iter().any(|way| self.network.cut.contains(way));
        let now = self.now;
        let answers = |seat: &&mut SchedulerSlot| !is_cut && seat.paused_until <= now;
        let called = self.seats.get_mut(&to).filter(answers).and_then(|seat| seat.process.as_mut());
        let Some(called) = called else { return };
        let taken = called.replica.called(from, address);
        self.wake(to, now);
        if let Some(process) = self.process(from).filter(|_| taken) {
            process.replica.link(to, true);
            self.wake(from, now);
        }
    }

    pub(super) fn turn(&mut self, replica: u64) {
        let due = |seat: &&mut SchedulerSlot| seat.next_turn <= self.now;
        let Some(seat) = self.seats.get_mut(&replica).filter(due) else { return };
        seat.next_turn = Micros::MAX;
        if seat.paused_until > self.now {
            return self.wake(replica, self.now);
        }
        let Some(process) = &mut seat.process else { return };
        let turned = process.turn(&seat.clock, self.now, &mut self.dice);
        let status = process.replica.status();
        self.witness.truth().look_at_group(&status, &process.replica.members());
        match turned {
            Err(ended) => self.ended(replica, &ended),
            Ok(output) => {
                let next = seat.clock.when(process.replica.next_turn());
                let free = self.clients.listen(process, &self.witness, self.now);
                self.on_scheduler_output(replica, output);
                free.into_iter().for_each(|number| self.invite(number));
                self.wake(replica, next);
                self.post(replica);
            }
        }
    }

    /// Sends the replica's outgoing packets, and schedules its pending writes, connections and
    /// background work.
    fn post(&mut self, replica: u64) {
        let Some(seat) = self.seats.get_mut(&replica) else { return };
        let (life, Some(process)) = (seat.life, &mut seat.process) else { return };
        let (letters, mut later) = (process.replica.letters(), Vec::new());
        if !seat.writing && process.replica.has_writes() {
            seat.writing = true;
            let done = self.now + self.dice.within(100..seat.write_time.max(200));
            later.push((done, Event::Written { replica, life }));
        }
        for to in process.replica.wanted_links() {
            if seat.dialling.insert(to) {
                let answered = self.now + self.dice.within(MILLISECOND..200 * MILLISECOND);
                later.push((answered, Event::Link { way: (replica, to), up: true }));
            }
        }
        later.into_iter().for_each(|(at, dial)| self.file(at, dial));
        for (to, letter) in letters {
            let way = (replica, to);
            let Some(life) = self.seats.get(&to).map(|seat| seat.life) else { continue };
            for at in self.network.carry(way, &letter, self.now, &mut self.dice) {
                self.file(at, Event::Letter { way, life, letter: Box::new(letter.clone()) });
            }
        }
        let encoded = self.now + self.dice.within(MILLISECOND..50 * MILLISECOND);
        if self.process(replica).is_some_and(|process| process.replica.begins_aside()) {
            self.file(encoded, Event::Aside { replica, life });
        }
    }

    pub(super) fn written(&mut self, replica: u64, life: u32) {
        if !self.is_up(replica, life) {
            return;
        }
        let Some(seat) = self.seats.get_mut(&replica) else { return };
        if seat.paused_until > self.now {
            let resumed = seat.paused_until;
            return self.file(resumed, Event::Written { replica, life });
        }
        seat.writing = false;
        let Some(process) = &mut seat.process else { return };
        match process.replica.write() {
            Err(ended) => self.ended(replica, &ended),
            Ok(()) => {
                if seat.drive.is_low() {
                    process.replica.set_low_space(true);
                }
                self.post(replica);
                self.wake(replica, self.now);
            }
        }
    }

    /// Handles a process that exited by itself. An unexpected reason is reported as a violation.
    fn ended(&mut self, replica: u64, ended: &SteppedExit) {
        match ended {
            SteppedExit::LogFailed(_) => self.crash(replica, 0),
            SteppedExit::Stopped(StopReason::Asked) => self.crash(replica, 0),
            SteppedExit::Stopped(StopReason::Removed) => self.dismissed(replica),
            SteppedExit::Stopped(StopReason::UnusableSnapshot { .. }) if self.fails(replica) => {
                self.crash(replica, 0);
            }
            SteppedExit::Stopped(StopReason::LostLog { .. }) if self.is_emptied(replica) => {
                self.bootstrap_empty(replica);
            }
            SteppedExit::Stopped(reason) => {
                self.witness.object(|| format!("replica {replica} stopped: {reason}"));
            }
        }
    }

    fn fails(&self, replica: u64) -> bool {
        self.seats.get(&replica).is_some_and(|seat| seat.drive.has_failed())
    }

    /// Kills a replica's process and schedules its restart. The first `written` pending writes
    /// still reach the disk.
    pub fn crash(&mut self, replica: u64, written: u64) {
        if self.end(replica, written) {
            let back = self.now + self.dice.within(100 * MILLISECOND..4 * SECOND);
            self.file(back, Event::Start { replica });
        }
    }

    /// Kills a replica's process. Returns false if it was not running.
    pub fn end(&mut self, replica: u64, written: u64) -> bool {
        let life = self.next_life();
        let Some(seat) = self.seats.get_mut(&replica) else { return false };
        let Some(mut process) = seat.process.take() else { return false };
        for _ in 0..written {
            if process.replica.write().is_err() {
                break;
            }
        }
        let (under_way, moment) = (self.dice.within(0..3), seat.clock.at(self.now));
        // The interrupted work may fail, because the crash can happen in the middle of it.
        seat.drive.end(&mut self.dice, || match under_way {
            0 if seat.drive.has_log() => drop(process.replica.write()),
            1 => process.replica.work_aside(),
            2 => drop(process.replica.turn(moment)),
            _ => {}
        });
        drop(process);
        seat.life = life;
        self.trace.line(self.now, || format!("replica {replica} is gone"));
        let others: Vec<u64> = self.seats.keys().copied().filter(|id| *id != replica).collect();
        for other in others {
            self.file(self.now + MILLISECOND, Event::Link { way: (other, replica), up: false });
        }
        self.clients.cut_off(replica).into_iter().for_each(|number| self.invite(number));
        true
    }

    pub(super) fn deliver(&mut self, (from, to): ReplicaPath, life: u32, letter: SteppedPacket) {
        if !self.is_up(to, life) {
            return;
        }
        self.trace.line(self.now, || format!("{from} -> {to}: {}", letter.name()));
        let installs = letter.is_snapshot();
        if let Some(process) = self.process(to) {
            process.replica.deliver(from, letter);
            self.wake(to, self.now + 20);
        }
        // Installing a snapshot is the riskiest moment for a replica, and too short for random
        // faults to hit.
        if installs && !self.calm && self.dice.permille(200) {
            self.crash(to, 0);
        }
    }
}
