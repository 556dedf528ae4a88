//! A node's simulated witness. It writes fences and reads leases, and the production `LeaseJudge`
//! evaluates the readings.

use super::Flaw;
use super::host::{HostHardware, Reach};
use super::layout::position;
use super::world::OutageContext;
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::{LeaseObservation, LeaseStatus, WatchedLease};
use berth_node::witness::judge::LeaseJudge;
use berth_node_base::clock::Millis;

/// Interval at which unchanged observations are sent again.
const RESEND_MS: Millis = 900;

#[derive(Default)]
pub struct Witness {
    leases: Vec<Followed>,
    told: (Vec<LeaseObservation>, Millis),
}

struct Followed {
    watched: WatchedLease,
    judge: LeaseJudge,
    written: Option<FenceNumber>,
    /// Start time of a lease read that is hanging.
    began: Option<Millis>,
}

impl Witness {
    /// Sets the watched leases. The history of a lease is kept for as long as it stays watched.
    pub fn follow(&mut self, all: Vec<WatchedLease>) {
        let mut before = std::mem::take(&mut self.leases);
        for watched in all {
            let key = |one: &WatchedLease| (one.host, one.datastore);
            let known = before.iter().position(|one| key(&one.watched) == key(&watched));
            self.leases.push(match known.map(|known| before.swap_remove(known)) {
                Some(known) => Followed { watched, ..known },
                None => {
                    Followed { watched, judge: LeaseJudge::default(), written: None, began: None }
                }
            });
        }
    }

    /// Reads all watched leases. Returns the observations to send, if any are due.
    pub fn turn(
        &mut self,
        body: &HostHardware,
        around: &mut OutageContext,
    ) -> Option<Vec<LeaseObservation>> {
        let seen = |lease: &mut Followed| lease.read(body, around);
        let sightings: Vec<LeaseObservation> = self.leases.iter_mut().filter_map(seen).collect();
        let is_due = sightings != self.told.0 || body.clock >= self.told.1 + RESEND_MS;
        if sightings.is_empty() || !is_due {
            return None;
        }
        self.told = (sightings.clone(), body.clock);
        Some(sightings)
    }
}

impl Followed {
    fn read(
        &mut self,
        body: &HostHardware,
        around: &mut OutageContext,
    ) -> Option<LeaseObservation> {
        let WatchedLease { host, datastore, fence } = &self.watched;
        let (place, now) = (position(*datastore), body.clock);
        self.written =
            self.written.filter(|one| fence.as_ref().is_some_and(|fence| fence.number == *one));
        let began = self.began.take().unwrap_or(now);
        match body.reach(&[place]) {
            Reach::Hangs => self.began = Some(began),
            Reach::Fails => self.judge.read(began, now, self.written, None),
            Reach::Answers => {
                if let Some(fence) = fence {
                    around.store.write_fence(*host, place, fence);
                    self.written = Some(fence.number);
                }
                let reading = around.store.leases.get(&(*host, place)).cloned();
                self.judge.read(began, now, self.written, reading);
            }
        }
        let mut sighting = self.judge.sighting(*host, *datastore, now)?;
        if around.flaw == Some(Flaw::WitnessLies) {
            sighting.lease = LeaseStatus::Ended;
        }
        Some(sighting)
    }
}
