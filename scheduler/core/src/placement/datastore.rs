//! Chooses datastores for a request's disks on a given host.
//!
//! Disks are assigned in order, starting with the delta disk. Each gets the best-scoring datastore
//! that leaves room for the remaining disks.
//!
//! Guarantees: finds an assignment whenever the filters admit the host.
//!
//! Does not: compare hosts.

use super::score::PENALTY_MAX;
use super::{AdmissionRequest, DatastoreScore, Delta, PlacementQuery};
use crate::fleet::Fleet;
use crate::fleet::admit::Disks;
use crate::fleet::rules::{Bucket, MatchedRules, PlacementBuckets, breaks, cost, datastore_breaks};
use berth_model::{Bytes, Datastore, DatastoreId, Host, RuleKind, Scope};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The datastores for the disks, and the penalty from preferred rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChosenDatastores {
    /// Datastore of the new or existing delta disk. `None` if the request has no delta disk.
    pub delta: Option<DatastoreId>,
    pub disks: Vec<DatastoreId>,
    pub penalty: u32,
}

/// Assigns a datastore to each disk of the request. Returns `None` if the disks do not fit.
pub fn choose(
    fleet: &Fleet,
    host: &Host,
    query: &PlacementQuery<'_>,
    matched: &MatchedRules,
) -> Option<ChosenDatastores> {
    let request = query.admission_request(matched);
    let mut choice = Choice { fleet, host, request, allocated: BTreeMap::new(), penalty: 0 };
    let delta = match query.delta {
        Delta::Placed(id) => Some(id),
        Delta::Anywhere if query.demand.disk == Bytes::ZERO => None,
        Delta::Anywhere | Delta::New(_) => Some(choice.best(query.demand.disk, |id| {
            let only = match query.delta {
                Delta::New(only) => only == id,
                Delta::Anywhere | Delta::Placed(_) => true,
            };
            only && fleet
                .choose_disks(host, &AdmissionRequest { delta: Delta::New(id), ..request })
                .is_ok()
        })?),
    };
    let request = AdmissionRequest {
        delta: delta.map_or(query.delta, |id| fixed_delta(query.delta, id)),
        ..request
    };
    let mut disks = Vec::with_capacity(query.demand.disks.len());
    for disk in &query.demand.disks {
        let id = choice.best(disk.size, |id| {
            let mut prefix = disks.clone();
            prefix.push(id);
            disk.datastore.is_none_or(|only| only == id)
                && fleet
                    .choose_disks(host, &AdmissionRequest { disks: Disks::At(&prefix), ..request })
                    .is_ok()
        })?;
        disks.push(id);
    }
    Some(ChosenDatastores { delta, disks, penalty: choice.penalty.min(PENALTY_MAX) })
}

/// Pins a new delta disk to datastore `id`. An existing delta disk keeps its datastore.
fn fixed_delta(delta: Delta, id: DatastoreId) -> Delta {
    match delta {
        Delta::Placed(_) => delta,
        Delta::Anywhere | Delta::New(_) => Delta::New(id),
    }
}

struct Choice<'a> {
    fleet: &'a Fleet,
    host: &'a Host,
    request: AdmissionRequest<'a>,
    /// The space on each datastore that was already assigned to other disks of the same request.
    allocated: BTreeMap<DatastoreId, Bytes>,
    penalty: u32,
}

impl Choice<'_> {
    /// Picks the best-scoring datastore that `fits` accepts, and allocates `size` on it.
    fn best(&mut self, size: Bytes, fits: impl Fn(DatastoreId) -> bool) -> Option<DatastoreId> {
        let reached = self.host.facts.datastores.keys().filter_map(|id| self.fleet.datastore(*id));
        let mut scores: Vec<DatastoreScore> =
            reached.map(|store| self.score(store, size)).collect();
        scores.sort_unstable();
        let best = scores.into_iter().find(|score| fits(score.datastore))?;
        *self.allocated.entry(best.datastore).or_default() += size;
        self.penalty = self.penalty.saturating_add(best.rule_penalty);
        Some(best.datastore)
    }

    fn score(&self, store: &Datastore, size: Bytes) -> DatastoreScore {
        let allocated = self.allocated.get(&store.id).copied().unwrap_or_default();
        let charged = store.charged + allocated + size;
        DatastoreScore {
            rule_penalty: penalty(self.fleet, store, &self.request),
            crowded: false,
            hosts: Reverse(u32::try_from(store.hosts.len()).unwrap_or(u32::MAX)),
            load: DatastoreScore::load(charged.0, self.fleet.limit_of_datastore(store).0),
            datastore: store.id,
        }
    }
}

/// Penalty from preferred rules for creating a disk on the datastore.
pub fn penalty(fleet: &Fleet, store: &Datastore, request: &AdmissionRequest<'_>) -> u32 {
    if !request.is_new() {
        return 0;
    }
    let costs = request.matched.preferred.iter().map(|rule_match| match rule_match.scope() {
        None => cost(rule_match, datastore_breaks(rule_match, store)),
        Some(Scope::Datastore) => {
            let group = fleet.group_of(rule_match);
            let least = match rule_match.kind() {
                RuleKind::Spread { .. } => fleet.least(rule_match, group, request),
                RuleKind::Together { .. }
                | RuleKind::Apart { .. }
                | RuleKind::AtMost { .. }
                | RuleKind::Near { .. }
                | RuleKind::Away { .. }
                | RuleKind::Hosts { .. }
                | RuleKind::Datastores { .. } => 0,
            };
            let bucket = [Bucket::datastore(store.id)];
            cost(rule_match, breaks(rule_match, group, PlacementBuckets::In(&bucket), least))
        }
        Some(Scope::Host | Scope::Domain(_) | Scope::Cluster) => 0,
    });
    costs.fold(0, u32::saturating_add).min(PENALTY_MAX)
}
