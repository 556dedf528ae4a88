//! A request's shape: the properties that determine whether and how well a host suits it. Counting
//! rules, quotas and pins to a few hosts are not part of the shape.
//!
//! Requests of one shape share a class and its tree.
//!
//! Guarantees: apart from those exclusions, [`RequestShape::key`] agrees with the filters and the
//! score.
//!
//! Does not: borrow from the request, so a class can outlive it.

use super::capabilities::Capabilities;
use super::dense::{ColdRow, Dense};
use super::layout::NONE;
use super::tree::REFUSED;
use crate::fleet::rules::{MatchedRules, RuleMatch, cost, datastore_breaks, host_breaks};
use crate::fleet::{Fleet, visit};
use crate::placement::score::{self, Score};
use crate::placement::{Delta, LoadBasis, PlacementQuery};
use berth_model::placement::demand::DiskDemand;
use berth_model::{
    Bytes, DatastoreId, Demand, MilliCpus, Resources, RuleId, RuleKind, Scope, Strength,
};
use std::collections::{BTreeMap, BTreeSet};

/// The datastore can take the request's only new disk.
pub const TAKES_DISK: u8 = 1;
/// The datastore holds the image.
pub const HOLDS_IMAGE: u8 = 2;
/// The datastore holds the existing delta disk.
pub const HOLDS_DELTA: u8 = 4;

/// The properties of a request that determine each host's score.
#[derive(Clone, Debug)]
pub struct RequestShape {
    pub cpu: MilliCpus,
    /// Memory of the container VM, without the hypervisor overhead.
    pub memory: Bytes,
    reservation: Bytes,
    pub numa: Option<u8>,
    shares: bool,
    resources: BTreeMap<String, u64>,
    networks: BTreeSet<String>,
    host_labels: BTreeMap<String, String>,
    /// The capabilities among `host_labels`.
    capabilities: Capabilities,
    delta: Delta,
    disk: Bytes,
    datastore_labels: BTreeMap<String, String>,
    disks: Vec<DiskDemand>,
    image: Option<BTreeSet<DatastoreId>>,
    pub load: LoadBasis,
    /// The matched rules that select hosts or datastores, both required and preferred. Their
    /// outcome does not depend on other placements.
    fixed: Vec<RuleMatch>,
    /// The flags (`TAKES_DISK`, `HOLDS_IMAGE`, `HOLDS_DELTA`) that the request needs. A host
    /// qualifies only if each flag is set on at least one datastore that it reaches.
    needs: u8,
    preference: bool,
    /// Whether the request's disks must be assigned to datastores separately for each candidate
    /// host.
    pub assigns_per_host: bool,
    needs_datastore: bool,
}

/// The only new disk of a request.
pub struct OneDisk<'a> {
    pub size: Bytes,
    labels: &'a BTreeMap<String, String>,
    only: Option<DatastoreId>,
}

impl RequestShape {
    /// Extracts the properties of a request that determine host scores. `needs_datastore` requires
    /// a datastore even for a delta disk of size zero, as creating a container does.
    pub fn of(
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        needs_datastore: bool,
    ) -> RequestShape {
        let demand = query.demand;
        let mut shape = RequestShape {
            cpu: demand.cpu,
            memory: demand.memory_class(),
            reservation: demand.memory_reservation,
            numa: demand.numa,
            shares: demand.shares.any(),
            resources: demand.resources.clone(),
            networks: demand.networks.clone(),
            host_labels: demand.host_labels.clone(),
            capabilities: Capabilities::among(&demand.host_labels),
            delta: query.delta,
            disk: demand.disk,
            datastore_labels: demand.datastore_labels.clone(),
            disks: demand.disks.clone(),
            image: query.image.cloned(),
            load: query.load,
            fixed: fixed(matched).cloned().collect(),
            needs: 0,
            preference: false,
            assigns_per_host: RequestShape::assigns_per_host(query, matched),
            needs_datastore,
        };
        shape.preference = shape.fixed.iter().any(is_preferred);
        shape.needs = (u8::from(shape.one_disk().is_some()) * TAKES_DISK)
            | (u8::from(shape.image.is_some()) * HOLDS_IMAGE)
            | (u8::from(shape.is_placed()) * HOLDS_DELTA);
        shape
    }

    /// Whether a request has the same score-relevant properties as this shape, so that it can use
    /// the same cached host scores.
    pub fn is_of(
        &self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        needs_datastore: bool,
    ) -> bool {
        let demand = query.demand;
        self.cpu == demand.cpu
            && self.needs_datastore == needs_datastore
            && self.memory == demand.memory_class()
            && self.disk == demand.disk
            && self.delta == query.delta
            && self.load == query.load
            && self.reservation == demand.memory_reservation
            && self.numa == demand.numa
            && self.shares == demand.shares.any()
            && self.disks.iter().map(disk_key).eq(demand.disks.iter().map(disk_key))
            && self.resources == demand.resources
            && self.networks == demand.networks
            && self.host_labels == demand.host_labels
            && self.datastore_labels == demand.datastore_labels
            && self.image.as_ref() == query.image
            && self.assigns_per_host == RequestShape::assigns_per_host(query, matched)
            && self.fixed.iter().map(rule_id).eq(fixed(matched).map(rule_id))
    }

    /// Hashes a request's shape. Different shapes rarely collide.
    pub fn hash_of(query: &PlacementQuery<'_>, matched: &MatchedRules) -> u64 {
        let Demand { cpu, memory, machine_memory, disk, memory_reservation, .. } = query.demand;
        let vm_memory = machine_memory.map_or(0, |memory| memory.0.rotate_left(32) | 1);
        let delta = match query.delta {
            Delta::Anywhere => 0,
            Delta::New(id) => word(id.as_bytes()) | 1,
            Delta::Placed(id) => word(id.as_bytes()) << 1 | 1,
        };
        let load = u64::from(query.load == LoadBasis::Ever);
        let words = [cpu.0, memory.0, vm_memory, disk.0, memory_reservation.0, delta, load];
        // An FNV-style hash: cheap, and identical on every platform.
        let rules = fixed(matched).map(|rule| word(rule_id(rule).as_bytes()));
        words.into_iter().chain(rules).fold(0xcbf2_9ce4_8422_2325, |hash, word| {
            (hash ^ word).wrapping_mul(0x0100_0000_01b3).rotate_left(23)
        })
    }

    /// Returns the new disk if the request creates exactly one.
    pub fn one_disk(&self) -> Option<OneDisk<'_>> {
        let delta = match self.delta {
            Delta::Anywhere if self.disk == Bytes::ZERO && !self.needs_datastore => None,
            Delta::Anywhere => Some(None),
            Delta::New(id) => Some(Some(id)),
            Delta::Placed(_) => None,
        };
        match (delta, self.disks.as_slice()) {
            (Some(only), []) => {
                Some(OneDisk { size: self.disk, labels: &self.datastore_labels, only })
            }
            (None, [disk]) => {
                Some(OneDisk { size: disk.size, labels: &disk.labels, only: disk.datastore })
            }
            (None | Some(_), _) => None,
        }
    }

    /// Whether datastores must be assigned separately for each host, because the request creates
    /// several disks or matches a rule with datastore scope.
    pub fn assigns_per_host(query: &PlacementQuery<'_>, matched: &MatchedRules) -> bool {
        let delta = match query.delta {
            Delta::Anywhere => query.demand.disk > Bytes::ZERO,
            Delta::New(_) => true,
            Delta::Placed(_) => false,
        };
        let disks = query.demand.disks.len() + usize::from(delta);
        disks > 1
            || (disks == 1
                && matched.iter().any(|rule_match| rule_match.scope() == Some(&Scope::Datastore)))
    }

    pub fn charge(&self, overhead: Bytes) -> Resources {
        Resources { cpu: self.cpu, memory: self.memory + overhead }
    }

    /// Computes a datastore's `TAKES_DISK`, `HOLDS_IMAGE` and `HOLDS_DELTA` flags for this shape.
    pub fn mask(&self, fleet: &Fleet, dense: &Dense, store: usize) -> u8 {
        let store = &dense.stores[store];
        let takes = self.one_disk().is_some_and(|disk| {
            disk.only.is_none_or(|only| only == store.id)
                && disk.size <= store.free()
                && self.suits(fleet, store.id, disk.labels)
        });
        let holds = self.image.as_ref().is_some_and(|image| image.contains(&store.id));
        let holds_delta = self.delta == Delta::Placed(store.id);
        (u8::from(takes) * TAKES_DISK)
            | (u8::from(holds) * HOLDS_IMAGE)
            | (u8::from(holds_delta) * HOLDS_DELTA)
    }

    /// Adjusts a datastore's flags for one host: clears `TAKES_DISK` if the host reports the
    /// datastore as slow, because the host then creates no new disks there.
    pub fn on_host(&self, host: &ColdRow, store: u32, mask: u8) -> u8 {
        let can_create = !host.slow.contains(&store)
            || self.one_disk().is_none_or(|disk| disk.size == Bytes::ZERO);
        if can_create { mask } else { mask & !TAKES_DISK }
    }

    /// Whether the delta disk already exists. Datastore rules are then ignored.
    fn is_placed(&self) -> bool {
        matches!(self.delta, Delta::Placed(_))
    }

    fn suits(&self, fleet: &Fleet, id: DatastoreId, labels: &BTreeMap<String, String>) -> bool {
        if labels.is_empty() && self.fixed.is_empty() {
            return true;
        }
        let Some(store) = fleet.datastore(id) else { return false };
        let labelled = labels.iter().all(|(name, value)| {
            store.meta.labels.get(name) == Some(value)
                || (name == "class" && !store.class.is_empty() && store.class == *value)
        });
        let is_satisfied = |rule_match: &RuleMatch| {
            is_preferred(rule_match) || datastore_breaks(rule_match, store) == 0
        };
        labelled && (self.is_placed() || self.fixed.iter().all(is_satisfied))
    }

    /// Penalty of a datastore from preferred rules.
    pub fn store_penalty(&self, fleet: &Fleet, dense: &Dense, store: usize) -> u32 {
        if !self.preference || self.is_placed() {
            return 0;
        }
        let Some(store) = fleet.datastore(dense.stores[store].id) else { return 0 };
        let costs = self
            .fixed
            .iter()
            .map(|rule_match| cost(rule_match, datastore_breaks(rule_match, store)));
        costs.fold(0, u32::saturating_add)
    }

    /// Whether the request matches any preferred host or datastore rule.
    pub fn has_preference(&self) -> bool {
        self.preference
    }

    /// Whether the host meets the request's labels, networks and required host rules.
    pub fn demands(&self, fleet: &Fleet, dense: &Dense, leaf: usize) -> bool {
        let Some(cold) = &dense.cold[leaf] else { return false };
        let facts = &cold.facts;
        let labelled = if self.host_labels.len() == self.capabilities.count() {
            cold.capabilities.contains(self.capabilities)
        } else {
            self.host_labels.iter().all(|(name, value)| facts.labels.get(name) == Some(value))
        };
        let reached = self.networks.iter().all(|network| facts.supply.networks.contains(network));
        labelled
            && reached
            && self.fixed.iter().all(|rule_match| {
                is_preferred(rule_match) || host_broken(rule_match, fleet, dense, leaf) == 0
            })
    }

    /// Penalty of a host from preferred rules.
    pub fn host_penalty(&self, fleet: &Fleet, dense: &Dense, leaf: usize) -> u32 {
        if !self.preference {
            return 0;
        }
        let broken = |rule_match| cost(rule_match, host_broken(rule_match, fleet, dense, leaf));
        self.fixed.iter().map(broken).fold(0, u32::saturating_add)
    }

    /// Computes the score key of a host that passed `demands`. `mask` and `store_penalty` take a
    /// datastore number.
    #[inline]
    pub fn key(
        &self,
        dense: &Dense,
        leaf: usize,
        mask: impl Fn(usize) -> u8,
        store_penalty: impl Fn(usize) -> u32,
        host_penalty: u32,
    ) -> u64 {
        visit();
        let row = &dense.rows[leaf];
        let charge = self.charge(row.overhead);
        let held = match self.load {
            LoadBasis::Now => row.charged,
            LoadBasis::Ever => Resources::default(),
        };
        if !row.open
            || charge.cpu > row.limit.cpu.saturating_sub(held.cpu)
            || charge.memory > row.limit.memory.saturating_sub(held.memory)
            || (self.shares && !row.shares)
        {
            return REFUSED;
        }
        let mut penalty = host_penalty;
        if self.needs_more_than_cpu_and_memory() {
            let Some(cold) = &dense.cold[leaf] else { return REFUSED };
            let reserved = if self.load == LoadBasis::Now { row.reserved } else { Bytes::ZERO };
            if self.reservation > cold.reservable.saturating_sub(reserved)
                || !self.has_resources(cold)
                || !self.has_nodes(cold, charge)
            {
                return REFUSED;
            }
        }
        if self.needs != 0 {
            let one = [row.only_store];
            let (stores, cold) = match (row.only_store, &dense.cold[leaf]) {
                (NONE, Some(cold)) => (&*cold.stores, Some(cold)),
                (NONE, None) => return REFUSED,
                (_, _) => (&one[..], None),
            };
            let mask = |store: u32| {
                let mask = mask(store as usize);
                cold.map_or(mask, |cold| self.on_host(cold, store, mask))
            };
            let found = stores.iter().fold(0, |found, store| found | mask(*store));
            if found & self.needs != self.needs {
                return REFUSED;
            }
            if self.preference && !self.assigns_per_host && self.needs & TAKES_DISK != 0 {
                let takers = stores.iter().filter(|store| mask(**store) & TAKES_DISK != 0);
                let least = takers.map(|store| store_penalty(*store as usize)).min();
                penalty = penalty.saturating_add(least.unwrap_or(0));
            }
        }
        let Some(policy) = dense.policy(leaf) else { return REFUSED };
        let score = Score::of(policy.rank, &policy.guide, &dense.fill(leaf), charge);
        score::worse(score.key(), penalty)
    }

    pub fn needs_more_than_cpu_and_memory(&self) -> bool {
        self.reservation > Bytes::ZERO || self.numa.is_some() || !self.resources.is_empty()
    }

    fn has_resources(&self, cold: &ColdRow) -> bool {
        self.resources.iter().all(|(name, needed)| {
            let all = cold.facts.supply.resources.get(name).copied().unwrap_or(0);
            let held = match self.load {
                LoadBasis::Now => cold.held.resources.get(name).copied().unwrap_or(0),
                LoadBasis::Ever => 0,
            };
            *needed <= all.saturating_sub(held)
        })
    }

    fn has_nodes(&self, cold: &ColdRow, charge: Resources) -> bool {
        let Some(width) = self.numa else { return true };
        super::numa::fitting(cold, charge, u32::from(width), self.load).count()
            >= usize::from(width)
    }
}

/// Returns the matched rules whose outcome does not depend on other placements: rules that select
/// hosts or datastores.
fn fixed(matched: &MatchedRules) -> impl Iterator<Item = &RuleMatch> {
    matched.iter().filter(|rule_match| rule_match.subject && rule_match.scope().is_none())
}

/// The properties of a disk that affect placement. Its name does not.
fn disk_key(disk: &DiskDemand) -> (Bytes, Option<DatastoreId>, &BTreeMap<String, String>) {
    (disk.size, disk.datastore, &disk.labels)
}

fn rule_id(rule_match: &RuleMatch) -> RuleId {
    rule_match.rule.id
}

fn is_preferred(rule_match: &RuleMatch) -> bool {
    match rule_match.rule.spec.strength {
        Strength::Required => false,
        Strength::Preferred { .. } => true,
    }
}

fn host_broken(rule_match: &RuleMatch, fleet: &Fleet, dense: &Dense, leaf: usize) -> u32 {
    let RuleKind::Hosts { within, not } = rule_match.kind() else { return 0 };
    let cluster = dense.policy(leaf).map_or("", |policy| policy.name.as_str());
    // An endpoint's clusters are such a rule, and reading the host is likely a cache miss.
    if within.names.is_empty() && within.labels.terms.is_empty() {
        return u32::from(
            (within.clusters.is_empty() || within.clusters.contains(cluster)) == *not,
        );
    }
    let host = dense.layout.hosts[leaf].and_then(|id| fleet.host(id));
    host.map_or(0, |host| host_breaks(rule_match, host, cluster))
}

fn word(id: &[u8; 16]) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&id[..8]);
    u64::from_le_bytes(bytes)
}
