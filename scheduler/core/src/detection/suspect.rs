//! One unresponsive host: its witnesses, their observations, and the resulting diagnosis.

use crate::fleet::Fleet;
use berth_model::availability::witness::{HostConnectivity, LeaseObservation, LeaseStatus};
use berth_model::availability::{
    AvailabilityPolicy, Evidence, FENCES_LABEL, FenceNumber, Finding, Proof,
};
use berth_model::{CommandBody, DatastoreId, Host, HostId};
use std::collections::BTreeMap;

/// For each datastore: one may be wrong, or go away.
const WITNESSES: usize = 2;
/// Hosts that are looked at to find them.
const CANDIDATES_MAX: usize = 64;
/// A sighting that was not told again for so long counts no more.
const FRESH_MS: u64 = 3000;

#[derive(Clone, Debug)]
pub(super) struct Suspect {
    /// Its timers count from here.
    pub since: u64,
    /// When its fence command was last run.
    pub switched: Option<u64>,
    /// By datastore and witness: the latest sighting, and when it came.
    seen: BTreeMap<(DatastoreId, HostId), Option<(LeaseObservation, u64)>>,
    /// When a lease of it was last seen to change.
    renewed: Option<u64>,
    proposed: Option<(CommandBody, u64)>,
    /// `Fleet::availability_changed` and the time, when its runs were last looked at.
    examined: Option<(u64, u64)>,
}

impl Suspect {
    pub fn new(now: u64) -> Suspect {
        let seen = BTreeMap::new();
        Suspect { since: now, switched: None, seen, renewed: None, proposed: None, examined: None }
    }

    pub fn witnesses(&self) -> impl Iterator<Item = (DatastoreId, HostId)> {
        self.seen.keys().copied()
    }

    /// Keeps those that still will do, for they have been counting. Others are the next by id, so that the work is
    /// shared.
    pub fn choose_witnesses(
        &mut self,
        fleet: &Fleet,
        host: &Host,
        is_heard: impl Fn(HostId) -> bool,
    ) {
        let will_do = |datastore: &DatastoreId, other: HostId| {
            let reaches = |other: &Host| {
                knows_fences(other) && other.facts.datastores.contains_key(datastore)
            };
            is_heard(other) && fleet.host(other).is_some_and(reaches)
        };
        // Its lease on one that it has lost proves as much as any.
        let mut datastores = fleet.lost_by(host.id);
        if !is_heard(host.id) {
            datastores.extend(host.facts.datastores.keys());
        }
        self.seen.retain(|(datastore, witness), _| {
            will_do(datastore, *witness) && datastores.contains(datastore)
        });
        let datastores = datastores.iter().filter(|_| knows_fences(host));
        for datastore in datastores.filter_map(|id| fleet.datastore(*id)) {
            let has = self.seen.keys().filter(|(of, _)| *of == datastore.id).count();
            let around = datastore.hosts.range(host.id..).chain(datastore.hosts.range(..host.id));
            let candidates = around.take(CANDIDATES_MAX).map(|other| (datastore.id, *other));
            let more =
                candidates.filter(|key| will_do(&key.0, key.1) && !self.seen.contains_key(key));
            let more: Vec<_> = more.take(WITNESSES.saturating_sub(has)).collect();
            self.seen.extend(more.into_iter().map(|key| (key, None)));
        }
    }

    pub fn sighted(&mut self, witness: HostId, sighting: LeaseObservation, now: u64) {
        let Some(seen) = self.seen.get_mut(&(sighting.datastore, witness)) else { return };
        *seen = Some((sighting, now));
        if matches!(sighting.lease, LeaseStatus::Renewed(_)) {
            self.renewed = Some(now);
        }
    }

    /// `None` while it is too early to say.
    pub fn finding(&self, policy: &AvailabilityPolicy, now: u64) -> Option<Finding> {
        let has_lasted =
            |since: u64, seconds: u32| now.saturating_sub(since) >= u64::from(seconds) * 1000;
        let leases = self.leases(now);
        let says = |standing| leases.values().any(|lease| *lease == LeaseStatus::Renewed(standing));
        let is = |seen| leases.values().any(|lease| *lease == seen);
        if says(HostConnectivity::Connected) {
            None
        } else if says(HostConnectivity::AgentDown) {
            Some(Finding::AgentDown)
        } else if says(HostConnectivity::Partitioned) {
            Some(Finding::Partitioned)
        } else if says(HostConnectivity::Isolated) {
            // A link that is back within a lease costs nothing.
            has_lasted(self.since, policy.lease_seconds).then_some(Finding::Isolated)
        } else if is(LeaseStatus::Stale) {
            None
        } else if is(LeaseStatus::Ended) {
            Some(Finding::Dead)
        } else {
            let sign_of_life = self.renewed.map_or(self.since, |renewed| renewed.max(self.since));
            has_lasted(sign_of_life, policy.unheard_seconds).then_some(Finding::Unheard)
        }
    }

    pub fn evidence(&self, now: u64) -> Vec<Evidence> {
        let evidence = |(witness, seen): (HostId, &LeaseObservation)| Evidence {
            witness,
            datastore: seen.datastore,
            lease: seen.lease,
        };
        self.fresh(now).map(evidence).collect()
    }

    /// Of the evidence, that of leases on these datastores which have ended, and which nobody sees renewed.
    pub fn ends(&self, datastores: &[DatastoreId], now: u64) -> Vec<Evidence> {
        let (leases, mut evidence) = (self.leases(now), self.evidence(now));
        evidence.retain(|seen| {
            datastores.contains(&seen.datastore)
                && leases.get(&seen.datastore) == Some(&LeaseStatus::Ended)
        });
        evidence
    }

    /// What witnesses have seen since they wrote this fence, the strongest first.
    pub fn proofs(&self, fence: FenceNumber, now: u64) -> Vec<Proof> {
        let leases = self.leases(now);
        let after =
            || self.fresh(now).map(|(_, seen)| seen).filter(|seen| seen.fence == Some(fence));
        let obeyed = after().any(|seen| seen.obeyed).then_some(Proof::Obeyed);
        let ended = after().filter(|seen| {
            seen.lease == LeaseStatus::Ended
                && leases.get(&seen.datastore) == Some(&LeaseStatus::Ended)
        });
        obeyed.into_iter().chain(ended.map(|seen| Proof::LeaseEnded(seen.datastore))).collect()
    }

    /// Once for each change of incidents, and once in `again_ms` for what else may have changed.
    pub fn is_due_to_fence(&mut self, changed: u64, now: u64, again_ms: u64) -> bool {
        let is_due = self.examined.is_none_or(|(at, then)| at != changed || now >= then + again_ms);
        if is_due {
            self.examined = Some((changed, now));
        }
        is_due
    }

    /// Not while the same may be under way.
    pub fn may_propose(&mut self, command: &CommandBody, now: u64, again_ms: u64) -> bool {
        let is_new = |(last, then): &(CommandBody, u64)| last != command || now >= then + again_ms;
        let may = self.proposed.as_ref().is_none_or(is_new);
        if may {
            self.proposed = Some((command.clone(), now));
        }
        may
    }

    fn fresh(&self, now: u64) -> impl Iterator<Item = (HostId, &LeaseObservation)> {
        self.seen.iter().filter_map(move |((_, witness), seen)| {
            let (sighting, at) = seen.as_ref()?;
            (now <= at + FRESH_MS).then_some((*witness, sighting))
        })
    }

    /// Each lease as the witness has it who knows most: a change is seen at once, an end only by who looked for long.
    fn leases(&self, now: u64) -> BTreeMap<DatastoreId, LeaseStatus> {
        let weight = |lease: &LeaseStatus| match lease {
            LeaseStatus::Missing => 0,
            LeaseStatus::Stale => 1,
            LeaseStatus::Ended => 2,
            LeaseStatus::Renewed(_) => 3,
        };
        let mut leases = BTreeMap::new();
        for (_, seen) in self.fresh(now) {
            let lease = leases.entry(seen.datastore).or_insert(seen.lease);
            *lease = std::cmp::max_by_key(*lease, seen.lease, weight);
        }
        leases
    }
}

pub(super) fn knows_fences(host: &Host) -> bool {
    host.facts.labels.contains_key(FENCES_LABEL)
}

/// Whether a lease has ended by `now` that had not by `recorded`.
pub(super) fn has_more_ends(now: &[Evidence], recorded: &[Evidence]) -> bool {
    let has_ended = |one: &&Evidence| one.lease == LeaseStatus::Ended;
    let was_known = |one: &Evidence| {
        recorded.iter().filter(has_ended).any(|then| then.datastore == one.datastore)
    };
    now.iter().filter(has_ended).any(|one| !was_known(one))
}
