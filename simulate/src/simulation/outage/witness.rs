//! A node's simulated witness. It writes fences and reads leases, and the production `LeaseJudge`
//! evaluates the readings.

use super::Flaw;
use super::host::{HostHardware, IoResult};
use super::layout::position;
use super::world::OutageContext;
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::{LeaseObservation, LeaseStatus, WatchedLease};
use berth_node::witness::judge::LeaseJudge;
use berth_node_base::clock::Millis;

/// Interval at which the witness resends its lease observations to the leader, even if they are
/// unchanged.
const RESEND_MS: Millis = 900;

#[derive(Default)]
pub struct Witness {
    leases: Vec<TrackedLease>,
    last_sent: (Vec<LeaseObservation>, Millis),
}

struct TrackedLease {
    watched: WatchedLease,
    judge: LeaseJudge,
    written: Option<FenceNumber>,
    /// Start time of a lease read that is hanging.
    read_started: Option<Millis>,
}

impl Witness {
    /// Sets the leases that this witness watches. Earlier readings of a lease are kept for as long
    /// as the lease stays watched.
    pub fn set_watched(&mut self, all: Vec<WatchedLease>) {
        let mut before = std::mem::take(&mut self.leases);
        for watched in all {
            let key = |one: &WatchedLease| (one.host, one.datastore);
            let known = before.iter().position(|one| key(&one.watched) == key(&watched));
            self.leases.push(match known.map(|known| before.swap_remove(known)) {
                Some(known) => TrackedLease { watched, ..known },
                None => TrackedLease {
                    watched,
                    judge: LeaseJudge::default(),
                    written: None,
                    read_started: None,
                },
            });
        }
    }

    /// Reads all watched leases. Returns the observations to send, if any are due.
    pub fn turn(
        &mut self,
        hardware: &HostHardware,
        context: &mut OutageContext,
    ) -> Option<Vec<LeaseObservation>> {
        let observe = |lease: &mut TrackedLease| lease.read(hardware, context);
        let observations: Vec<LeaseObservation> =
            self.leases.iter_mut().filter_map(observe).collect();
        let is_due =
            observations != self.last_sent.0 || hardware.clock >= self.last_sent.1 + RESEND_MS;
        if observations.is_empty() || !is_due {
            return None;
        }
        self.last_sent = (observations.clone(), hardware.clock);
        Some(observations)
    }
}

impl TrackedLease {
    fn read(
        &mut self,
        hardware: &HostHardware,
        context: &mut OutageContext,
    ) -> Option<LeaseObservation> {
        let WatchedLease { host, datastore, fence } = &self.watched;
        let (place, now) = (position(*datastore), hardware.clock);
        self.written =
            self.written.filter(|one| fence.as_ref().is_some_and(|fence| fence.number == *one));
        let read_started = self.read_started.take().unwrap_or(now);
        match hardware.access(&[place]) {
            IoResult::Hangs => self.read_started = Some(read_started),
            IoResult::Fails => self.judge.read(read_started, now, self.written, None),
            IoResult::Succeeds => {
                if let Some(fence) = fence {
                    context.store.write_fence(*host, place, fence);
                    self.written = Some(fence.number);
                }
                let reading = context.store.leases.get(&(*host, place)).cloned();
                self.judge.read(read_started, now, self.written, reading);
            }
        }
        let mut observation = self.judge.sighting(*host, *datastore, now)?;
        if context.flaw == Some(Flaw::WitnessLies) {
            observation.lease = LeaseStatus::Ended;
        }
        Some(observation)
    }
}
