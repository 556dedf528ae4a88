//! Injects faults and ends them.

use super::{Event, SchedulerSlot, World};
use crate::simulation::changes;
use crate::simulation::faults::{Fault, Targets};
use crate::simulation::hosts::Host;
use crate::simulation::scheduler::Scheduler;
use crate::simulation::time::{CLOCK_NEAR_MS, MILLISECOND, SECOND};
use berth_model::CommandBody;

impl World {
    /// Injects a fault, and schedules the next random fault.
    pub fn befall(&mut self, fault: Fault) {
        let mends = matches!(
            fault,
            Fault::Mend | Fault::PlugIn { .. } | Fault::HostWell { .. } | Fault::Room { .. }
        );
        if self.calm && !mends {
            return;
        }
        let follows = mends
            || matches!(fault, Fault::Sprung { .. } | Fault::Astray { .. } | Fault::Emptied { .. });
        self.trace.line(self.now, || format!("fault: {fault:?}"));
        self.inject(fault);
        if !follows {
            self.faults.count += 1;
            let next = self.next_fault();
            // Faults often occur in bursts.
            let longest = if self.dice.permille(400) { 50 * MILLISECOND } else { SECOND };
            let pause = self.dice.within(MILLISECOND..longest);
            self.file(self.now + pause, Event::Fault(next));
        }
    }

    pub(super) fn next_fault(&mut self) -> Fault {
        let replicas = self.seats.keys().copied().collect();
        let leader = self.leader();
        self.faults.draw(&Targets { replicas, leader }, &mut self.dice)
    }

    /// Returns a replica that considers itself the leader, even if it has been replaced.
    pub(super) fn leader(&self) -> Option<u64> {
        let leads = |seat: &SchedulerSlot| seat.process.as_ref().is_some_and(Scheduler::leads);
        self.seats.iter().find(|(_, seat)| leads(seat)).map(|(id, _)| *id)
    }

    fn inject(&mut self, fault: Fault) {
        let now = self.now;
        match fault {
            Fault::Crash { replica, written } => self.crash(replica, written),
            Fault::Blackout { written } => {
                let all: Vec<u64> = self.seats.keys().copied().collect();
                all.into_iter().for_each(|replica| self.crash(replica, written));
                // Also cut the power of machines whose process had already exited.
                self.seats.values().for_each(|seat| seat.drive.lose_power());
            }
            Fault::Pause { replica, time } => {
                if let Some(seat) = self.seats.get_mut(&replica) {
                    seat.paused_until = now + time;
                }
            }
            Fault::Cut { from, to, time } => {
                self.network.cut.insert((from, to));
                self.file(now + time, Event::Fault(Fault::Mend));
            }
            Fault::Isolate { replica, time } => {
                self.isolate(replica);
                self.file(now + time, Event::Fault(Fault::Mend));
            }
            Fault::Ambush { leader, away, other } => {
                self.isolate(away);
                if let Some(seat) = self.seats.get_mut(&leader) {
                    seat.write_time = SECOND;
                }
                let soon = now + self.dice.within(100 * MILLISECOND..SECOND);
                self.file(soon, Event::Fault(Fault::Sprung { leader, other }));
            }
            Fault::Sprung { leader, other } => {
                self.end_fault();
                self.crash(leader, 0);
                if let Some(seat) = self.seats.get_mut(&leader) {
                    seat.drive.lose_power();
                    seat.write_time = 2 * MILLISECOND;
                }
                self.isolate(other);
                self.file(now + 8 * SECOND, Event::Fault(Fault::Mend));
            }
            Fault::Relapse { leader, time } => {
                if let Some(seat) = self.seats.get_mut(&leader) {
                    seat.paused_until = now + time;
                }
                for host in 0..self.hosts.len() {
                    let late = now + time - self.dice.within(0..SECOND);
                    self.file(late, Event::Fault(Fault::Astray { host, replica: leader }));
                }
            }
            Fault::Astray { host, replica } => self.hosts[host].look_for(replica),
            Fault::Weather { lost, doubled, slow } => {
                (self.network.lost, self.network.doubled) = (lost, doubled);
                self.network.slow = slow;
                self.file(now + 5 * SECOND, Event::Fault(Fault::Mend));
            }
            Fault::Mend => self.end_fault(),
            Fault::SlowDisk { replica, write_time } => {
                if let Some(seat) = self.seats.get_mut(&replica) {
                    seat.write_time = write_time;
                }
            }
            Fault::FullDisk { replica, left, time } => {
                self.leave_room(replica, Some(left));
                self.file(now + time, Event::Fault(Fault::Room { replica }));
            }
            Fault::Room { replica } => self.leave_room(replica, None),
            Fault::BadWrite { replica, whole } => {
                if let Some(seat) = self.seats.get(&replica) {
                    seat.drive.fail_write(whole);
                }
            }
            Fault::ClockJump { replica, off_ms } => {
                // Allow only one clock to be far off, because a majority of wrong clocks would
                // determine the cell's time.
                let mut others = self.seats.iter().filter(|(id, _)| **id != replica);
                let alone = others.all(|(_, seat)| seat.clock.is_trusted(now));
                let alone = alone && !self.may_have_one_voter();
                for (id, seat) in &mut self.seats {
                    let far = off_ms.unsigned_abs() > CLOCK_NEAR_MS;
                    if *id == replica && (alone || !far) {
                        seat.clock.set(off_ms, now);
                    } else {
                        seat.clock.set_right(now);
                    }
                }
            }
            Fault::Transfer { to } => self.transfer(to),
            Fault::ChangeGroup => self.change_group(),
            Fault::DiskLoss { replica } => self.lose_disk(replica),
            Fault::EmptyDisk { replica, away } => {
                self.isolate(away);
                let soon = now + self.dice.within(100 * MILLISECOND..SECOND);
                self.file(soon, Event::Fault(Fault::Emptied { replica }));
            }
            Fault::Emptied { replica } => {
                self.end_fault();
                self.empty_disk(replica);
            }
            Fault::Maintenance { host, maintenance } => {
                let host = self.hosts[host].id;
                self.operate(CommandBody::SetMaintenance { host, maintenance });
            }
            Fault::Reconfigure => {
                let fleet = self.witness.truth().fleet.clone();
                if let Some(body) = changes::of_cell(&fleet, &mut self.dice) {
                    self.operate(body);
                }
            }
            Fault::Refit { host } => {
                let facts = changes::of_host(host as u32, &mut self.dice);
                self.hosts[host].refit(facts, &self.datastore);
            }
            Fault::NodeRestart { host } => self.hosts[host].restart_node(&self.datastore),
            Fault::HostPowerLoss { host } => self.hosts[host].lose_power(&mut self.datastore),
            Fault::Unplug { host } => {
                self.unplugged[host] = true;
                let back = now + self.dice.within(SECOND..12 * SECOND);
                self.file(back, Event::Fault(Fault::PlugIn { host }));
            }
            Fault::PlugIn { host } => self.unplugged[host] = false,
            Fault::SlowHost { host, slow, time } => {
                self.hosts[host].slow = slow;
                self.file(now + time, Event::Fault(Fault::HostWell { host }));
            }
            Fault::Liar { host, time } => {
                self.hosts[host].lies = true;
                self.file(now + time, Event::Fault(Fault::HostWell { host }));
            }
            Fault::HostWell { host } => self.hosts[host].recover(),
        }
    }

    fn leave_room(&mut self, replica: u64, bytes: Option<u64>) {
        let Some(seat) = self.seats.get_mut(&replica) else { return };
        seat.drive.leave_room(bytes);
        if let Some(process) = &seat.process {
            process.replica.set_low_space(seat.drive.is_low());
            self.wake(replica, self.now);
        }
    }

    fn isolate(&mut self, replica: u64) {
        for other in self.seats.keys().copied().filter(|other| *other != replica) {
            self.network.cut.extend([(replica, other), (other, replica)]);
        }
    }

    /// Ends all network faults. A link that lost packets is reconnected, so requests forwarded over
    /// it have an unknown outcome.
    fn end_fault(&mut self) {
        // Close both directions, because each end times out on a link that was cut in either
        // direction.
        for (from, to) in std::mem::take(&mut self.network.cut) {
            self.file(self.now, Event::Link { way: (from, to), up: false });
            self.file(self.now, Event::Link { way: (to, from), up: false });
        }
        self.network.heal();
    }

    /// Sends an operator's command through a random running replica.
    pub fn operate(&mut self, body: CommandBody) {
        let up: Vec<u64> = self.up().collect();
        let Some(replica) = self.dice.pick(&up).copied() else { return };
        let dice = &mut self.dice;
        if let Some(process) = self.seats.get_mut(&replica).and_then(|seat| seat.process.as_mut()) {
            process.operate(body, dice);
            self.wake(replica, self.now);
        }
    }

    /// Ends all faults and starts the calm phase.
    pub fn calm_down(&mut self) {
        self.trace.line(self.now, || "fault injection ended".to_owned());
        self.calm = true;
        self.end_fault();
        for seat in self.seats.values_mut() {
            seat.paused_until = 0;
            seat.write_time = 2 * MILLISECOND;
            seat.drive.mend();
            if let Some(process) = &seat.process {
                process.replica.set_low_space(false);
            }
        }
        self.unplugged.fill(false);
        self.hosts.iter_mut().for_each(Host::recover);
        let all: Vec<u64> = self.seats.keys().copied().collect();
        all.into_iter().for_each(|replica| self.wake(replica, self.now));
    }
}
