//! High availability in the fleet: the handling of hosts that are unresponsive or have lost a
//! datastore.
//!
//! ```text
//!  HostSilent ─► incident ── JudgeHost ─► finding ── FenceHost ─► Fenced ── ConfirmFence ─► Queued
//!                  └─► brake                                                        its turn │
//!                                                                Restarted ◄── Restarting ◄──┘
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `incidents` | one incident for each unresponsive period, with its diagnosis |
//! | `datastore_loss` | connected hosts that lost a datastore; same fences and recovery |
//! | `brake` | the circuit breaker for many simultaneous failures |
//! | `eligibility` | whether a run could restart elsewhere |
//! | `fences` | orders to end runs, and the proofs that they ended |
//! | `reboots` | runs that a host reports as lost before they were fenced |
//! | `recovery` | the restart order |
//!
//! Guarantees: a run keeps its host, its allocation and its volumes until there is a proof that
//! satisfies its HA guarantee (`exactly_one_vm_waits_for_lease_on_its_own_datastore`). A fenced run
//! ends even if its host returns. A run that could not restart anywhere is not fenced.
//!
//! Does not: run timers or read leases; `detection` does that on the leader.

mod brake;
mod datastore_loss;
mod delays;
mod eligibility;
mod fences;
mod incidents;
mod reboots;
mod recovery;
#[cfg(test)]
mod tests;

use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::availability::{AvailabilityPolicy, Finding, Incident};
use berth_model::change::{Answer, Change};
use berth_model::event::Subject;
use berth_model::{ChangedPart, ClusterId, ContainerId, DatastoreId, HostId, Rejection, Timestamp};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of closed incidents that are kept.
const CLOSED_MAX: usize = 1024;

static DEFAULT_POLICY: AvailabilityPolicy = AvailabilityPolicy::DEFAULT;

#[derive(Clone, Debug, Default)]
pub(in crate::fleet) struct Availability {
    stored: StoredAvailability,
    derived: AvailabilityIndexes,
    /// Log index of the last change to an incident, an HA circuit breaker or an HA policy.
    changed: u64,
    /// The VMs with an unfinished failover whose record or incident has changed since `recover`
    /// examined them. The recovery state of the others is current.
    unexamined: OrdSet<ContainerId>,
}

/// The part of the availability state that snapshots store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fleet) struct StoredAvailability {
    policies: OrdMap<ClusterId, Arc<AvailabilityPolicy>>,
    incidents: OrdMap<u64, Arc<Incident>>,
    /// The time at which each cluster's HA circuit breaker tripped, while it remains tripped.
    brakes: OrdMap<ClusterId, Timestamp>,
    /// The datastore of each delta disk that a VM abandoned for a new one, by former host and
    /// container. The former host discards the disk when it reconnects.
    leftovers: OrdMap<(HostId, ContainerId), DatastoreId>,
    incidents_opened: u64,
    fences_ordered: u64,
}

/// Indexes that are derived from the stored state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct AvailabilityIndexes {
    /// The incident number of each unresponsive host.
    silent: OrdMap<HostId, u64>,
    silent_in: OrdMap<ClusterId, u32>,
    /// The incident number of each connected host that has lost a datastore.
    datastore_losses: OrdMap<HostId, u64>,
    /// For each VM whose failover is unfinished, the number of the incident that affected it.
    open: OrdMap<ContainerId, u64>,
    closed: OrdSet<u64>,
    /// Sum of the hashes of the entries in `StoredAvailability`, excluding the counters
    /// `incidents_opened` and `fences_ordered`.
    hash: hash::HashSum,
    is_scratch: bool,
}

impl Availability {
    pub fn from_snapshot(stored: StoredAvailability) -> Availability {
        let mut derived = AvailabilityIndexes::default();
        stored.incidents.values().for_each(|incident| derived.add(incident));
        stored.policies.iter().for_each(|entry| derived.hash.add(hash::auxiliary_entry(&entry)));
        stored.brakes.iter().for_each(|entry| derived.hash.add(hash::auxiliary_entry(&entry)));
        stored.leftovers.iter().for_each(|entry| derived.hash.add(hash::auxiliary_entry(&entry)));
        let unexamined = derived.open.keys().copied().collect();
        Availability { stored, derived, changed: 0, unexamined }
    }

    pub fn stop_hashing(&mut self) {
        self.derived.is_scratch = true;
    }

    pub fn for_snapshot(&self) -> StoredAvailability {
        self.stored.clone()
    }

    /// Returns the HA state's contribution to the fleet hash. This is 0 if there is no HA state, so
    /// that such a fleet has the same hash as in berth's first release.
    pub fn hash(&self) -> u64 {
        let mut sum = self.derived.hash;
        if self.stored.incidents_opened > 0 {
            sum.add(hash::auxiliary_entry(&(
                self.stored.incidents_opened,
                self.stored.fences_ordered,
            )));
        }
        sum.get()
    }

    /// Checks that the indexes equal those rebuilt from the stored state.
    pub fn check(&self) -> Result<(), String> {
        let fresh = Availability::from_snapshot(self.stored.clone()).derived;
        if fresh == self.derived {
            return Ok(());
        }
        Err(format!("incidents are indexed as {:?}, and are {fresh:?}", self.derived))
    }

    /// Records that a container VM was changed, added or removed.
    pub fn note_change(&mut self, id: ContainerId) {
        if self.derived.open.contains_key(&id) {
            self.unexamined.insert(id);
        }
    }

    fn put_incident(&mut self, index: u64, incident: Incident) {
        if let Some(before) = self.stored.incidents.get(&incident.number) {
            self.derived.take(before);
        }
        self.derived.add(&incident);
        let open = incident.casualties.iter().filter(|(_, one)| one.fate.is_open());
        self.unexamined.extend(open.map(|(id, _)| *id));
        self.stored.incidents.insert(incident.number, Arc::new(incident));
        self.changed = index;
        while self.derived.closed.len() > CLOSED_MAX
            && let Some(oldest) = self.derived.closed.remove_min()
            && let Some(oldest) = self.stored.incidents.remove(&oldest)
        {
            self.derived.take(&oldest);
        }
    }
}

impl AvailabilityIndexes {
    fn add(&mut self, incident: &Incident) {
        if !self.is_scratch {
            self.hash.add(hash::auxiliary_entry(incident));
        }
        if incident.ended.is_none() && incident.finding == Finding::DatastoreLost {
            self.datastore_losses.insert(incident.host, incident.number);
        } else if incident.ended.is_none() {
            self.silent.insert(incident.host, incident.number);
            *self.silent_in.entry(incident.cluster).or_default() += 1;
        }
        for (id, _) in incident.casualties.iter().filter(|(_, one)| one.fate.is_open()) {
            self.open.insert(*id, incident.number);
        }
        if !incident.is_open() {
            self.closed.insert(incident.number);
        }
    }

    fn take(&mut self, incident: &Incident) {
        if !self.is_scratch {
            self.hash.take(hash::auxiliary_entry(incident));
        }
        if incident.ended.is_none() && incident.finding == Finding::DatastoreLost {
            self.datastore_losses.remove(&incident.host);
        } else if incident.ended.is_none() {
            self.silent.remove(&incident.host);
            let count = self.silent_in.remove(&incident.cluster).unwrap_or(0);
            if count > 1 {
                self.silent_in.insert(incident.cluster, count - 1);
            }
        }
        for (id, _) in incident.casualties.iter().filter(|(_, one)| one.fate.is_open()) {
            self.open.remove(id);
        }
        self.closed.remove(&incident.number);
    }
}

/// Inserts a map entry, or removes it if `value` is `None`, and updates the hash sum.
fn put<K: Ord + Clone + Serialize, V: Clone + Serialize>(
    map: &mut OrdMap<K, V>,
    sum: &mut hash::HashSum,
    key: K,
    value: Option<V>,
) {
    if let Some(before) = map.remove(&key) {
        sum.take(hash::auxiliary_entry(&(&key, before)));
    }
    if let Some(value) = value {
        sum.add(hash::auxiliary_entry(&(&key, &value)));
        map.insert(key, value);
    }
}

impl Fleet {
    pub fn availability_policy(&self, cluster: ClusterId) -> &AvailabilityPolicy {
        self.availability.stored.policies.get(&cluster).map_or(&DEFAULT_POLICY, AsRef::as_ref)
    }

    /// Returns all open incidents and the last 1,024 closed incidents, oldest first.
    pub fn incidents(&self) -> impl DoubleEndedIterator<Item = &Incident> {
        self.availability.stored.incidents.values().map(AsRef::as_ref)
    }

    pub fn incident(&self, number: u64) -> Option<&Incident> {
        self.availability.stored.incidents.get(&number).map(AsRef::as_ref)
    }

    /// Returns the incident of a host that is currently unresponsive.
    pub fn incident_of(&self, host: HostId) -> Option<&Incident> {
        self.incident(*self.availability.derived.silent.get(&host)?)
    }

    /// Returns the incidents of all currently unresponsive hosts.
    pub fn silences(&self) -> impl Iterator<Item = &Incident> {
        self.availability.derived.silent.values().filter_map(|number| self.incident(*number))
    }

    /// Returns the log index of the last change to an incident, an HA circuit breaker or an HA
    /// policy.
    pub fn availability_changed(&self) -> u64 {
        self.availability.changed
    }

    /// Returns up to three connected hosts of the same cluster that follow `host` in id order.
    pub fn neighbours_of(&self, host: &berth_model::Host) -> Vec<&berth_model::Host> {
        const NEIGHBOURS: usize = 3;
        let ring = self.levels.connected_after(host.cluster, host.id);
        ring.take(NEIGHBOURS).filter_map(|id| self.host(id)).collect()
    }

    pub(in crate::fleet) fn set_availability(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
        policy: AvailabilityPolicy,
    ) -> Answer {
        let Some(before) = self.clusters.get(&cluster).cloned() else {
            return Err(Rejection::NoSuchCluster(cluster.to_string()));
        };
        policy.validate()?;
        if *self.availability_policy(cluster) == policy {
            return Ok(Change::Nothing);
        }
        let Availability { stored, derived, changed, .. } = &mut self.availability;
        put(&mut stored.policies, &mut derived.hash, cluster, Some(Arc::new(policy)));
        *changed = at.index;
        // Update the cluster's modification index, so that conditional updates detect the policy
        // change.
        let mut after = berth_model::Cluster::clone(&before);
        after.meta.modified = at.index;
        self.hash.take(hash::cluster(&before));
        self.hash.add(hash::cluster(&after));
        self.clusters.insert(cluster, Arc::new(after));
        // Resend the HA settings to the cluster's hosts: the lease period, and the addresses that a
        // host probes to detect its own isolation.
        let hosts: Vec<HostId> = self.hosts_of(cluster).map(|host| host.id).collect();
        hosts.into_iter().for_each(|host| self.mark_host(host, at.index));
        self.emit_cell_change(at, Subject::Cluster(cluster), ChangedPart::AvailabilityPolicy);
        Ok(Change::PolicySet { cluster })
    }

    /// Deletes the HA policy and the circuit breaker state of a removed cluster.
    pub(in crate::fleet) fn forget_availability(&mut self, cluster: ClusterId) {
        let Availability { stored, derived, .. } = &mut self.availability;
        put(&mut stored.policies, &mut derived.hash, cluster, None);
        put(&mut stored.brakes, &mut derived.hash, cluster, None);
    }
}
