//! One unresponsive host: its witnesses, their observations, and the resulting diagnosis.

use crate::fleet::Fleet;
use berth_model::availability::witness::{HostConnectivity, LeaseObservation, LeaseStatus};
use berth_model::availability::{
    AvailabilityPolicy, Evidence, FENCES_LABEL, FenceNumber, Finding, Proof,
};
use berth_model::{CommandBody, DatastoreId, Host, HostId};
use std::collections::BTreeMap;

/// Witnesses per datastore. A single witness could be wrong or disconnect.
const WITNESSES: usize = 2;
/// Maximum number of hosts per datastore to consider as witnesses.
const CANDIDATES_MAX: usize = 64;
/// A lease observation expires unless the witness repeats it within this time.
const FRESH_MS: u64 = 3000;

#[derive(Clone, Debug)]
pub(super) struct Suspect {
    /// Start of the timeouts after which the host is diagnosed as `Isolated` or `Unheard`.
    pub since: u64,
    /// When the external command that powers this host off was last run.
    pub fence_command_run_at: Option<u64>,
    /// The latest lease observation and its arrival time, by datastore and witness.
    observations: BTreeMap<(DatastoreId, HostId), Option<(LeaseObservation, u64)>>,
    /// When a witness last saw the host renew a lease.
    renewed: Option<u64>,
    proposed: Option<(CommandBody, u64)>,
    /// The value of `Fleet::availability_changed`, and the time, when this host's runs were last
    /// scanned for runs that need a fence.
    last_scan: Option<(u64, u64)>,
}

impl Suspect {
    pub fn new(now: u64) -> Suspect {
        let seen = BTreeMap::new();
        Suspect {
            since: now,
            fence_command_run_at: None,
            observations: seen,
            renewed: None,
            proposed: None,
            last_scan: None,
        }
    }

    pub fn witnesses(&self) -> impl Iterator<Item = (DatastoreId, HostId)> {
        self.observations.keys().copied()
    }

    /// Updates the set of witnesses. Witnesses that are still eligible are kept, because their
    /// lease timers are already running. New witnesses are the next hosts by id, which spreads the
    /// load.
    pub fn choose_witnesses(
        &mut self,
        fleet: &Fleet,
        host: &Host,
        is_responsive: impl Fn(HostId) -> bool,
    ) {
        let is_eligible = |datastore: &DatastoreId, other: HostId| {
            let reaches = |other: &Host| {
                supports_fencing(other) && other.facts.datastores.contains_key(datastore)
            };
            is_responsive(other) && fleet.host(other).is_some_and(reaches)
        };
        // Also watch the suspected host's leases on datastores that the host has lost. The expiry
        // of such a lease also proves that a fenced run has stopped.
        let mut datastores = fleet.lost_by(host.id);
        if !is_responsive(host.id) {
            datastores.extend(host.facts.datastores.keys());
        }
        self.observations.retain(|(datastore, witness), _| {
            is_eligible(datastore, *witness) && datastores.contains(datastore)
        });
        let datastores = datastores.iter().filter(|_| supports_fencing(host));
        for datastore in datastores.filter_map(|id| fleet.datastore(*id)) {
            let witness_count =
                self.observations.keys().filter(|(of, _)| *of == datastore.id).count();
            let ring = datastore.hosts.range(host.id..).chain(datastore.hosts.range(..host.id));
            let candidates = ring.take(CANDIDATES_MAX).map(|other| (datastore.id, *other));
            let more = candidates
                .filter(|key| is_eligible(&key.0, key.1) && !self.observations.contains_key(key));
            let more: Vec<_> = more.take(WITNESSES.saturating_sub(witness_count)).collect();
            self.observations.extend(more.into_iter().map(|key| (key, None)));
        }
    }

    pub fn record_observation(&mut self, witness: HostId, observation: LeaseObservation, now: u64) {
        let Some(seen) = self.observations.get_mut(&(observation.datastore, witness)) else {
            return;
        };
        *seen = Some((observation, now));
        if matches!(observation.lease, LeaseStatus::Renewed(_)) {
            self.renewed = Some(now);
        }
    }

    /// Diagnoses the host. Returns `None` while the evidence is inconclusive.
    pub fn finding(&self, policy: &AvailabilityPolicy, now: u64) -> Option<Finding> {
        let has_lasted =
            |since: u64, seconds: u32| now.saturating_sub(since) >= u64::from(seconds) * 1000;
        let leases = self.leases(now);
        let is_renewed_as = |connectivity| {
            leases.values().any(|lease| *lease == LeaseStatus::Renewed(connectivity))
        };
        let has_status = |seen| leases.values().any(|lease| *lease == seen);
        if is_renewed_as(HostConnectivity::Connected) {
            None
        } else if is_renewed_as(HostConnectivity::AgentDown) {
            Some(Finding::AgentDown)
        } else if is_renewed_as(HostConnectivity::Partitioned) {
            Some(Finding::Partitioned)
        } else if is_renewed_as(HostConnectivity::Isolated) {
            // Diagnose the host as isolated only after a full lease period, so that a shorter link
            // outage causes no failover.
            has_lasted(self.since, policy.lease_seconds).then_some(Finding::Isolated)
        } else if has_status(LeaseStatus::Stale) {
            None
        } else if has_status(LeaseStatus::Ended) {
            Some(Finding::Dead)
        } else {
            self.is_unheard_for(policy.unheard_seconds, now).then_some(Finding::Unheard)
        }
    }

    /// Whether no witness can read a lease of the host, and the host has shown no sign of life for this long.
    pub fn is_unheard_for(&self, seconds: u32, now: u64) -> bool {
        let sign_of_life = self.renewed.map_or(self.since, |renewed| renewed.max(self.since));
        now.saturating_sub(sign_of_life) >= u64::from(seconds) * 1000
            && self.fresh(now).all(|(_, seen)| seen.lease == LeaseStatus::Missing)
    }

    pub fn evidence(&self, now: u64) -> Vec<Evidence> {
        let evidence = |(witness, seen): (HostId, &LeaseObservation)| Evidence {
            witness,
            datastore: seen.datastore,
            lease: seen.lease,
        };
        self.fresh(now).map(evidence).collect()
    }

    /// Returns the evidence for the leases on `datastores` that have expired and that no witness
    /// sees renewed.
    pub fn expired_leases(&self, datastores: &[DatastoreId], now: u64) -> Vec<Evidence> {
        let (leases, mut evidence) = (self.leases(now), self.evidence(now));
        evidence.retain(|seen| {
            datastores.contains(&seen.datastore)
                && leases.get(&seen.datastore) == Some(&LeaseStatus::Ended)
        });
        evidence
    }

    /// Returns the proofs that the fenced runs have stopped, strongest first. Uses only
    /// observations that witnesses made after they wrote `fence` to the datastore.
    pub fn proofs(&self, fence: FenceNumber, now: u64) -> Vec<Proof> {
        let leases = self.leases(now);
        let after =
            || self.fresh(now).map(|(_, seen)| seen).filter(|seen| seen.fence == Some(fence));
        let acknowledged = after().any(|seen| seen.obeyed).then_some(Proof::Obeyed);
        let ended = after().filter(|seen| {
            seen.lease == LeaseStatus::Ended
                && leases.get(&seen.datastore) == Some(&LeaseStatus::Ended)
        });
        acknowledged
            .into_iter()
            .chain(ended.map(|seen| Proof::LeaseEnded(seen.datastore)))
            .collect()
    }

    /// Returns whether to scan the host's runs again for runs that need a fence. True once per
    /// change to the incidents (`changed`), and every `again_ms` to catch other changes.
    pub fn is_due_to_fence(&mut self, changed: u64, now: u64, again_ms: u64) -> bool {
        let is_due =
            self.last_scan.is_none_or(|(at, then)| at != changed || now >= then + again_ms);
        if is_due {
            self.last_scan = Some((changed, now));
        }
        is_due
    }

    /// Returns false if an identical command was proposed within `again_ms` and may still be in
    /// flight.
    pub fn may_propose(&mut self, command: &CommandBody, now: u64, again_ms: u64) -> bool {
        let is_new = |(last, then): &(CommandBody, u64)| last != command || now >= then + again_ms;
        let may = self.proposed.as_ref().is_none_or(is_new);
        if may {
            self.proposed = Some((command.clone(), now));
        }
        may
    }

    fn fresh(&self, now: u64) -> impl Iterator<Item = (HostId, &LeaseObservation)> {
        self.observations.iter().filter_map(move |((_, witness), seen)| {
            let (observation, at) = seen.as_ref()?;
            (now <= at + FRESH_MS).then_some((*witness, observation))
        })
    }

    /// Returns the status of the host's lease on each datastore. If witnesses disagree, a renewal
    /// outranks an expiry, which outranks any other status: a renewal is visible at once, but only
    /// a witness that has watched long enough can report an expiry.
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

pub(super) fn supports_fencing(host: &Host) -> bool {
    host.facts.labels.contains_key(FENCES_LABEL)
}

/// Returns whether `now` has an expired lease that is not expired in `recorded`.
pub(super) fn has_newly_expired_lease(now: &[Evidence], recorded: &[Evidence]) -> bool {
    let has_ended = |one: &&Evidence| one.lease == LeaseStatus::Ended;
    let was_known = |one: &Evidence| {
        recorded.iter().filter(has_ended).any(|then| then.datastore == one.datastore)
    };
    now.iter().filter(has_ended).any(|one| !was_known(one))
}
