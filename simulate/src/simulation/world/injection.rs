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
    pub fn on_fault(&mut self, fault: Fault) {
        let is_recovery = matches!(
            fault,
            Fault::RestoreLinks
                | Fault::PlugIn { .. }
                | Fault::HostRecovered { .. }
                | Fault::FreeDisk { .. }
        );
        if self.calm && !is_recovery {
            return;
        }
        let is_follow_up = is_recovery
            || matches!(
                fault,
                Fault::UnsyncedLeaderCrash { .. } | Fault::Reconnect { .. } | Fault::Emptied { .. }
            );
        self.trace.line(self.now, || format!("fault: {fault:?}"));
        self.inject(fault);
        if !is_follow_up {
            self.faults.count += 1;
            let next = self.next_fault();
            // Often schedule the next fault very soon, so that faults occur in bursts.
            let longest = if self.rng.permille(400) { 50 * MILLISECOND } else { SECOND };
            let pause = self.rng.within(MILLISECOND..longest);
            self.schedule(self.now + pause, Event::Fault(next));
        }
    }

    pub(super) fn next_fault(&mut self) -> Fault {
        let replicas = self.slots.keys().copied().collect();
        let leader = self.leader();
        self.faults.sample(&Targets { replicas, leader }, &mut self.rng)
    }

    /// Returns a replica that considers itself the leader, even if it has been replaced.
    pub(super) fn leader(&self) -> Option<u64> {
        let leads = |slot: &SchedulerSlot| slot.process.as_ref().is_some_and(Scheduler::leads);
        self.slots.iter().find(|(_, slot)| leads(slot)).map(|(id, _)| *id)
    }

    fn inject(&mut self, fault: Fault) {
        let now = self.now;
        match fault {
            Fault::Crash { replica, written } => self.crash(replica, written),
            Fault::Blackout { written } => {
                let all: Vec<u64> = self.slots.keys().copied().collect();
                all.into_iter().for_each(|replica| self.crash(replica, written));
                // The blackout also hits the disks of machines whose scheduler process had already
                // exited.
                self.slots.values().for_each(|slot| slot.drive.lose_power());
            }
            Fault::Pause { replica, time } => {
                if let Some(slot) = self.slots.get_mut(&replica) {
                    slot.paused_until = now + time;
                }
            }
            Fault::Cut { from, to, time } => {
                self.network.cut.insert((from, to));
                self.schedule(now + time, Event::Fault(Fault::RestoreLinks));
            }
            Fault::Isolate { replica, time } => {
                self.isolate(replica);
                self.schedule(now + time, Event::Fault(Fault::RestoreLinks));
            }
            Fault::UnsyncedLeader { leader, away, other } => {
                self.isolate(away);
                if let Some(slot) = self.slots.get_mut(&leader) {
                    slot.write_time = SECOND;
                }
                let soon = now + self.rng.within(100 * MILLISECOND..SECOND);
                self.schedule(soon, Event::Fault(Fault::UnsyncedLeaderCrash { leader, other }));
            }
            Fault::UnsyncedLeaderCrash { leader, other } => {
                self.heal_network();
                self.crash(leader, 0);
                if let Some(slot) = self.slots.get_mut(&leader) {
                    slot.drive.lose_power();
                    slot.write_time = 2 * MILLISECOND;
                }
                self.isolate(other);
                self.schedule(now + 8 * SECOND, Event::Fault(Fault::RestoreLinks));
            }
            Fault::StaleLeader { leader, time } => {
                if let Some(slot) = self.slots.get_mut(&leader) {
                    slot.paused_until = now + time;
                }
                for host in 0..self.hosts.len() {
                    let late = now + time - self.rng.within(0..SECOND);
                    self.schedule(late, Event::Fault(Fault::Reconnect { host, replica: leader }));
                }
            }
            Fault::Reconnect { host, replica } => self.hosts[host].reconnect_to(replica),
            Fault::LossyNetwork { lost, doubled, slow } => {
                (self.network.lost, self.network.doubled) = (lost, doubled);
                self.network.slow = slow;
                self.schedule(now + 5 * SECOND, Event::Fault(Fault::RestoreLinks));
            }
            Fault::RestoreLinks => self.heal_network(),
            Fault::SlowDisk { replica, write_time } => {
                if let Some(slot) = self.slots.get_mut(&replica) {
                    slot.write_time = write_time;
                }
            }
            Fault::FullDisk { replica, left, time } => {
                self.limit_free_space(replica, Some(left));
                self.schedule(now + time, Event::Fault(Fault::FreeDisk { replica }));
            }
            Fault::FreeDisk { replica } => self.limit_free_space(replica, None),
            Fault::BadWrite { replica, whole: persisted } => {
                if let Some(slot) = self.slots.get(&replica) {
                    slot.drive.fail_write(persisted);
                }
            }
            Fault::ClockJump { replica, off_ms } => {
                // Allow only one replica's clock to be far from the true time, because a majority
                // of wrong clocks would determine the cell's time.
                let mut others = self.slots.iter().filter(|(id, _)| **id != replica);
                let alone = others.all(|(_, slot)| slot.clock.is_trusted(now));
                let alone = alone && !self.may_have_one_voter();
                for (id, slot) in &mut self.slots {
                    let far = off_ms.unsigned_abs() > CLOCK_NEAR_MS;
                    if *id == replica && (alone || !far) {
                        slot.clock.set(off_ms, now);
                    } else {
                        slot.clock.correct(now);
                    }
                }
            }
            Fault::Transfer { to } => self.transfer(to),
            Fault::ChangeGroup => self.change_group(),
            Fault::DiskLoss { replica } => self.lose_disk(replica),
            Fault::EmptyDisk { replica, away } => {
                self.isolate(away);
                let soon = now + self.rng.within(100 * MILLISECOND..SECOND);
                self.schedule(soon, Event::Fault(Fault::Emptied { replica }));
            }
            Fault::Emptied { replica } => {
                self.heal_network();
                self.empty_disk(replica);
            }
            Fault::Maintenance { host, maintenance } => {
                let host = self.hosts[host].id;
                self.operate(CommandBody::SetMaintenance { host, maintenance });
            }
            Fault::Reconfigure => {
                let fleet = self.oracle.reference_log().fleet.clone();
                if let Some(body) = changes::random_cell_change(&fleet, &mut self.rng) {
                    self.operate(body);
                }
            }
            Fault::ChangeHost { host } => {
                let facts = changes::random_host_facts(host as u32, &mut self.rng);
                self.hosts[host].refit(facts, &self.datastore);
            }
            Fault::NodeRestart { host } => self.hosts[host].restart_node(&self.datastore),
            Fault::HostPowerLoss { host } => self.hosts[host].lose_power(&mut self.datastore),
            Fault::Unplug { host } => {
                self.unplugged[host] = true;
                let back = now + self.rng.within(SECOND..12 * SECOND);
                self.schedule(back, Event::Fault(Fault::PlugIn { host }));
            }
            Fault::PlugIn { host } => self.unplugged[host] = false,
            Fault::SlowHost { host, slow, time } => {
                self.hosts[host].slow = slow;
                self.schedule(now + time, Event::Fault(Fault::HostRecovered { host }));
            }
            Fault::FalseReports { host, time } => {
                self.hosts[host].sends_false_reports = true;
                self.schedule(now + time, Event::Fault(Fault::HostRecovered { host }));
            }
            Fault::HostRecovered { host } => self.hosts[host].recover(),
        }
    }

    fn limit_free_space(&mut self, replica: u64, bytes: Option<u64>) {
        let Some(slot) = self.slots.get_mut(&replica) else { return };
        slot.drive.limit_free_space(bytes);
        if let Some(process) = &slot.process {
            process.replica.set_low_space(slot.drive.is_low());
            self.wake(replica, self.now);
        }
    }

    fn isolate(&mut self, replica: u64) {
        for other in self.slots.keys().copied().filter(|other| *other != replica) {
            self.network.cut.extend([(replica, other), (other, replica)]);
        }
    }

    /// Ends all network faults. A link that lost packets is reconnected, so requests forwarded over
    /// it have an unknown outcome.
    fn heal_network(&mut self) {
        // Close both directions, because each end times out on a link that was cut in either
        // direction.
        for (from, to) in std::mem::take(&mut self.network.cut) {
            self.schedule(self.now, Event::Link { path: (from, to), up: false });
            self.schedule(self.now, Event::Link { path: (to, from), up: false });
        }
        self.network.heal();
    }

    /// Sends an operator's command through a random running replica.
    pub fn operate(&mut self, body: CommandBody) {
        let up: Vec<u64> = self.up().collect();
        let Some(replica) = self.rng.pick(&up).copied() else { return };
        let rng = &mut self.rng;
        if let Some(process) = self.slots.get_mut(&replica).and_then(|slot| slot.process.as_mut()) {
            process.operate(body, rng);
            self.wake(replica, self.now);
        }
    }

    /// Ends all faults and starts the fault-free phase.
    pub fn end_faults(&mut self) {
        self.trace.line(self.now, || "fault injection ended".to_owned());
        self.calm = true;
        self.heal_network();
        for slot in self.slots.values_mut() {
            slot.paused_until = 0;
            slot.write_time = 2 * MILLISECOND;
            slot.drive.repair();
            if let Some(process) = &slot.process {
                process.replica.set_low_space(false);
            }
        }
        self.unplugged.fill(false);
        self.hosts.iter_mut().for_each(Host::recover);
        let all: Vec<u64> = self.slots.keys().copied().collect();
        all.into_iter().for_each(|replica| self.wake(replica, self.now));
    }
}
