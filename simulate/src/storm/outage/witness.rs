//! A node's witness: it writes fences and reads leases, and the shipped judge says what they come to.

use super::Flaw;
use super::host::{Body, Reach};
use super::setting::position;
use super::world::Around;
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::{LeaseSeen, Sighting, Watched};
use berth_node::witness::judge::Judge;
use berth_node_base::clock::Millis;

/// What has not changed is told again after so long.
const TELL_AGAIN_MS: Millis = 900;

#[derive(Default)]
pub struct Witness {
    leases: Vec<Followed>,
    told: (Vec<Sighting>, Millis),
}

struct Followed {
    watched: Watched,
    judge: Judge,
    written: Option<FenceNumber>,
    /// Of a reading that hangs.
    began: Option<Millis>,
}

impl Witness {
    /// What was seen of a lease is kept for as long as it is watched.
    pub fn follow(&mut self, all: Vec<Watched>) {
        let mut before = std::mem::take(&mut self.leases);
        for watched in all {
            let key = |one: &Watched| (one.host, one.datastore);
            let known = before.iter().position(|one| key(&one.watched) == key(&watched));
            self.leases.push(match known.map(|known| before.swap_remove(known)) {
                Some(known) => Followed { watched, ..known },
                None => Followed { watched, judge: Judge::default(), written: None, began: None },
            });
        }
    }

    /// Answers what is to be told.
    pub fn turn(&mut self, body: &Body, around: &mut Around) -> Option<Vec<Sighting>> {
        let seen = |lease: &mut Followed| lease.read(body, around);
        let sightings: Vec<Sighting> = self.leases.iter_mut().filter_map(seen).collect();
        let is_due = sightings != self.told.0 || body.clock >= self.told.1 + TELL_AGAIN_MS;
        if sightings.is_empty() || !is_due {
            return None;
        }
        self.told = (sightings.clone(), body.clock);
        Some(sightings)
    }
}

impl Followed {
    fn read(&mut self, body: &Body, around: &mut Around) -> Option<Sighting> {
        let Watched { host, datastore, fence } = &self.watched;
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
            sighting.lease = LeaseSeen::Ended;
        }
        Some(sighting)
    }
}
