//! Placement decisions on the index.

use super::checks::{FinalCheck, HostChecks, NoFinalCheck, RuleCheck};
use super::direct::Scorer;
use super::shape::{RequestShape, TAKES_DISK};

use super::{PlacementIndex, numa};
use crate::fleet::admit::failover_hosts;
use crate::fleet::rules::{Bucket, MatchedRules, RuleMatch, least};
use crate::fleet::{Fleet, HostBound};
use crate::placement::failover_capacity::FailoverCapacity;
use crate::placement::score::DatastoreScore;
use crate::placement::{Delta, LoadBasis, PlacementQuery, datastore, scan};
use berth_model::cluster::host::NumaNodes;
use berth_model::placement::reservation::Placement;
use berth_model::{Bytes, ContainerVm, DatastoreId, Demand, HostId, RuleKind, Scope, Victim};
use berth_wire::planted::{self, Bug};
use std::cmp::Reverse;

/// Up to this many candidate hosts are checked individually, without building a tree of scores.
const FEW: usize = 32;
/// So are candidate hosts that are at most one in this many of the cell's hosts.
const SMALL_PART: usize = 8;

impl PlacementIndex {
    /// Chooses the host, NUMA nodes and datastores in one decision.
    pub fn decide(&mut self, query: &PlacementQuery<'_>) -> Option<Placement> {
        self.refresh();
        if self.takes_over(query.instead_of) {
            return scan::decide(&self.projected(), &self.guides, query);
        }
        let matched = self.matched(query);
        let (leaf, class) = self.best(query, &matched)?;
        self.place(query, &matched, leaf, class)
    }

    /// Like `decide`, but a container VM that fails over stays in the cluster of its failed host if
    /// that cluster has free capacity.
    pub fn decide_at_home(&mut self, query: &PlacementQuery<'_>) -> Option<Placement> {
        let may_leave = query.demand.cluster.is_none() && self.fleet.clusters().len() > 1;
        let Some(home) = query.lost_in.filter(|_| may_leave) else { return self.decide(query) };
        if planted::is(Bug::HomeClusterPinned) {
            let demand = &Demand { cluster: Some(home), ..query.demand.clone() };
            return self
                .decide(&PlacementQuery { demand, ..*query })
                .or_else(|| self.decide(query));
        }
        let at_home = self.decide(&PlacementQuery { within: Some(home), ..*query });
        at_home.or_else(|| self.decide(query).filter(|_| !planted::is(Bug::FailoverStaysHome)))
    }

    /// Chooses a reserved failover host for admitted work. Scans all hosts.
    pub(crate) fn decide_last_resort(&mut self, query: &PlacementQuery<'_>) -> Option<Placement> {
        let has_any = query.recovers
            && self.fleet.clusters().any(|it| failover_hosts(&it.policy.admission).is_some());
        if has_any { scan::decide_last_resort(&self.projected(), query) } else { None }
    }

    /// Chooses another datastore for the unused delta disk of a container VM that no host admits
    /// with its current datastore. Scans all hosts.
    pub fn decide_other_datastore(
        &mut self,
        query: &PlacementQuery<'_>,
        vm: &ContainerVm,
    ) -> Option<DatastoreId> {
        self.best_datastore(None, query, vm).filter(|datastore| vm.datastore != Some(*datastore))
    }

    /// Like [`Self::decide_other_datastore`], but may choose the current one. Scans `exact` instead of the projection.
    pub(crate) fn best_datastore(
        &mut self,
        exact: Option<&crate::fleet::Fleet>,
        query: &PlacementQuery<'_>,
        vm: &ContainerVm,
    ) -> Option<DatastoreId> {
        self.refresh();
        let reservation = Vec::from_iter(query.instead_of.map(Victim::Reservation));
        let freed = exact
            .map_or_else(|| self.projected().without(&reservation), |it| it.without(&reservation))
            .without_delta(vm);
        let query = PlacementQuery { delta: Delta::Anywhere, instead_of: None, ..*query };
        let decide =
            |within| scan::decide(&freed, &self.guides, &PlacementQuery { within, ..query });
        let place = query
            .lost_in
            .and_then(|home| decide(Some(home)))
            .or_else(|| decide(None))
            .or_else(|| scan::decide_last_resort(&freed, &query))?;
        place.delta
    }

    /// Like `decide`, but only among the hosts that `wanted` accepts. Uses the full scan, so it
    /// suits rare requests only.
    pub fn decide_among(
        &mut self,
        query: &PlacementQuery<'_>,
        wanted: impl Fn(HostId) -> bool,
    ) -> Option<Placement> {
        self.refresh();
        scan::decide_among(&self.projected(), &self.guides, query, wanted)
    }

    /// Chooses the datastore for the delta disk of a new container VM.
    pub fn decide_datastore(&mut self, query: &PlacementQuery<'_>) -> Option<DatastoreId> {
        self.refresh();
        let query = &PlacementQuery { load: LoadBasis::Ever, ..*query };
        let matched = self.matched(query);
        let demand = query.demand;
        let concerns_datastores = |rule: &RuleMatch| {
            rule.scope() == Some(&Scope::Datastore)
                || !demand.disks.is_empty() && matches!(rule.kind(), RuleKind::Datastores { .. })
        };
        // An existing volume only requires that the host reaches its datastore.
        let existing = demand.disks.iter().map(|disk| {
            disk.datastore.filter(|_| disk.size == Bytes::ZERO && disk.labels.is_empty())
        });
        let volumes = existing.collect::<Option<Vec<DatastoreId>>>().filter(|_| {
            !self.takes_over(query.instead_of)
                && matches!(query.delta, Delta::Anywhere)
                && !matched.iter().any(concerns_datastores)
        });
        let Some(volumes) = volumes else {
            return scan::decide_datastore(&self.projected(), query);
        };
        let bound = self.fleet.admission_bound(&query.admission_request(&matched), None);
        let delta_only;
        let query = match volumes.is_empty() {
            true => query,
            false => {
                delta_only = Demand { disks: Vec::new(), ..demand.clone() };
                &PlacementQuery { demand: &delta_only, ..*query }
            }
        };
        let fleet = &*self.fleet;
        let is_whole_cell =
            |id| fleet.size_of(&HostBound::Clusters(vec![id])) == fleet.hosts().len();
        let is_unpinned = demand.host.is_none()
            && demand.cluster.is_none_or(is_whole_cell)
            && volumes.iter().all(|id| fleet.is_reached_by_all(*id));
        if !is_unpinned || self.is_direct(&bound, query, &matched, true) {
            let (dense, shape) = (&self.dense, RequestShape::of(query, &matched, true));
            let mut leaves = dense.leaves_in(&bound);
            leaves.retain(|leaf| self.meets_pins(*leaf, demand, volumes.iter().copied()));
            return Scorer::new(fleet, dense, &shape).best_datastore(leaves, demand.host.is_some());
        }
        let class = self.classes.of(query, &matched, true);
        let class = self.classes.get_mut(class);
        class.refresh(&self.fleet, &self.dense, &self.hosts, &self.stores);
        class.track_stores(&self.dense);
        let store = class.store_keys.as_ref()?.least()?;
        Some(self.dense.stores[store].id)
    }

    /// Returns the best host's leaf in the score tree. If the search used cached host scores, also
    /// returns the position of their `ShapeClass` in the cache.
    fn best(
        &mut self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
    ) -> Option<(usize, Option<usize>)> {
        let bound = self.fleet.admission_bound(&query.admission_request(matched), query.within);
        let is_direct =
            self.is_direct(&bound, query, matched, false) || !self.classes.admits(query, matched);
        let candidates = is_direct.then(|| self.dense.leaves_in(&bound));
        let class =
            if candidates.is_some() { None } else { Some(self.classes.of(query, matched, false)) };
        if let Some(class) = class {
            let class = self.classes.get_mut(class);
            class.refresh(&self.fleet, &self.dense, &self.hosts, &self.stores);
        }
        if query.load == LoadBasis::Now {
            for rule_match in matched.iter() {
                self.views.ensure(rule_match, &self.fleet, &self.dense.layout, &self.tickets);
            }
        }
        let checks_failover = self.checks_failover(query);
        let assigns_per_host = RequestShape::assigns_per_host(query, matched);
        if !checks_failover && !assigns_per_host {
            return self.search(query, matched, candidates, class, NoFinalCheck);
        }
        let projected = assigns_per_host.then(|| self.projected_disks_and_groups());
        let mut failover_capacity = std::mem::take(&mut self.failover_capacity);
        let last = FinalChecks {
            index: self,
            projected: projected.as_deref(),
            query,
            matched,
            class,
            failover_capacity: checks_failover.then_some(&mut failover_capacity),
        };
        let found = self.search(query, matched, candidates, class, last);
        self.failover_capacity = failover_capacity;
        found
    }

    /// Whether some cluster checks the query against restart plans or slots.
    pub(super) fn checks_failover(&self, query: &PlacementQuery<'_>) -> bool {
        query.is_under_admission()
            && self.dense.policies.iter().any(|it| FailoverCapacity::is_needed_for(&it.admission))
    }

    fn search<L: FinalCheck>(
        &self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        candidates: Option<Vec<usize>>,
        class: Option<usize>,
        last: L,
    ) -> Option<(usize, Option<usize>)> {
        let clusters = self.gates(query)?;
        let found = match (candidates, class) {
            (Some(leaves), _) => {
                let shape = RequestShape::of(query, matched, false);
                let demands = |leaf| shape.demands(&self.fleet, &self.dense, leaf);
                let rules = self.rules(query, matched, &demands);
                let mut checks = HostChecks { dense: &self.dense, rules, clusters, last };
                Scorer::new(&self.fleet, &self.dense, &shape).best_host(leaves, &mut checks)
            }
            (None, Some(class)) => {
                let class = self.classes.get(class);
                let rules = self.rules(query, matched, &|leaf| class.demanded[leaf]);
                let mut checks = HostChecks { dense: &self.dense, rules, clusters, last };
                if checks.is_empty() {
                    class.tree.least()
                } else {
                    let ranges = checks.narrowest();
                    let ranges = ranges.unwrap_or_else(|| vec![self.range(query)]);
                    let found =
                        ranges.into_iter().map(|range| class.tree.search(range, &mut checks));
                    found.flatten().min()
                }
            }
            (None, None) => None,
        };
        found.map(|(_, leaf)| (leaf, class))
    }

    /// Whether checking the hosts within `bound` one by one is cheaper than caching the scores of all
    /// hosts in a `ShapeClass`. Each set of clusters and each datastore needs its own class, so with
    /// many of them a class would be evicted before its next use.
    fn is_direct(
        &self,
        bound: &HostBound,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        needs_datastore: bool,
    ) -> bool {
        if *bound == HostBound::Cell {
            return false;
        }
        let (count, all) = (self.fleet.size_of(bound), self.fleet.hosts().len());
        count <= FEW.max(all / SMALL_PART)
            || self.classes.would_evict(query, matched, needs_datastore)
    }

    /// Whether the host is in the demand's cluster, is its host, and reaches all `datastores`.
    pub(super) fn meets_pins(
        &self,
        leaf: usize,
        demand: &Demand,
        mut datastores: impl Iterator<Item = DatastoreId>,
    ) -> bool {
        let dense = &self.dense;
        let reaches = |id| {
            let store = dense.layout.store(id).zip(dense.cold[leaf].as_ref());
            store.is_some_and(|(store, cold)| cold.stores.contains(&(store as u32)))
        };
        demand.cluster.is_none_or(|id| dense.policy(leaf).is_some_and(|policy| policy.id == id))
            && demand.host.is_none_or(|host| dense.layout.hosts[leaf] == Some(host))
            && datastores.all(reaches)
    }

    fn range(&self, query: &PlacementQuery<'_>) -> std::ops::Range<usize> {
        match query.cluster() {
            Some(cluster) => self.dense.layout.cluster_range(cluster),
            None => 0..self.dense.rows.len(),
        }
    }

    /// Builds a `RuleCheck` for each matched rule that counts other placements per host, fault
    /// domain or cluster.
    fn rules<'a>(
        &'a self,
        query: &PlacementQuery<'_>,
        matched: &'a MatchedRules,
        demanded: &dyn Fn(usize) -> bool,
    ) -> Vec<RuleCheck<'a>> {
        if query.load == LoadBasis::Ever || matched.is_empty() {
            return Vec::new();
        }
        let on_hosts = matched.iter().filter(|rule_match| match rule_match.scope() {
            Some(Scope::Host | Scope::Domain(_) | Scope::Cluster) => true,
            Some(Scope::Datastore) | None => false,
        });
        on_hosts
            .filter_map(|rule_match| {
                let least = self.least(query, matched, rule_match, demanded);
                let view = self.views.get(&rule_match.key())?;
                Some(RuleCheck::of(rule_match, view, &self.dense, least))
            })
            .collect()
    }

    /// For a `Spread` rule, returns the lowest number of placements that the rule selects in any
    /// host, fault domain or cluster that could take the request. Equals `Fleet::least` on a fleet
    /// with every proposed, uncommitted placement applied.
    fn least(
        &self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        rule_match: &RuleMatch,
        demanded: &dyn Fn(usize) -> bool,
    ) -> u32 {
        let (RuleKind::Spread { scope, .. }, true) = (rule_match.kind(), rule_match.subject) else {
            return 0;
        };
        let Some(view) = self.views.get(&rule_match.key()) else { return 0 };
        if view.group.is_empty() {
            return 0;
        }
        let request = query.admission_request(matched);
        if !self.fleet.limits_buckets(&request) {
            return self.fleet.level(scope).map_or(0, |level| least(Some(&view.group), level));
        }
        let dense = &self.dense;
        let is_eligible = |leaf: usize| {
            dense.rows[leaf].open
                && self.meets_pins(leaf, query.demand, request.anchors())
                && demanded(leaf)
        };
        let axis = dense.layout.axis(scope);
        let subjects = |leaf: usize| match axis {
            Some(axis) => view.subjects.get(axis.of_leaf[leaf] as usize).copied(),
            None if *scope == Scope::Host => {
                let bucket = Bucket::host(dense.layout.hosts[leaf]?);
                let counted = view.on_leaves.get(leaf).copied();
                counted.or_else(|| Some(view.group.subjects_in(bucket)))
            }
            None => None,
        };
        // No bucket has fewer than `floor`. Placement breaks ties from the left, so a search from the
        // right usually ends at once.
        let floor = self.fleet.level(scope).map_or(0, |level| least(Some(&view.group), level));
        let leaves: Box<dyn Iterator<Item = usize>> = match self.fleet.constraint_bound(&request) {
            HostBound::Cell => Box::new((0..dense.rows.len()).rev()),
            bound @ (HostBound::Host(_) | HostBound::Clusters(_) | HostBound::Datastore(_)) => {
                Box::new(dense.leaves_in(&bound).into_iter().rev())
            }
        };
        let mut fewest = None;
        for leaf in leaves {
            let count = subjects(leaf).filter(|count| fewest.is_none_or(|fewest| *count < fewest));
            if let Some(count) = count.filter(|_| is_eligible(leaf)) {
                fewest = Some(count);
                if count <= floor {
                    break;
                }
            }
        }
        fewest.unwrap_or(0)
    }

    /// Completes the placement on the chosen host with NUMA nodes and datastores.
    fn place(
        &mut self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        leaf: usize,
        class: Option<usize>,
    ) -> Option<Placement> {
        let host = self.dense.layout.hosts[leaf]?;
        self.latest = (host, leaf);
        let numa = self.nodes(query, leaf)?;
        if RequestShape::assigns_per_host(query, matched) {
            let projected = self.projected_disks_and_groups();
            let chosen = datastore::choose(&projected, projected.host(host)?, query, matched)?;
            return Some(Placement { host, numa, delta: chosen.delta, disks: chosen.disks });
        }
        let (delta, disks) = self.disks_on(query, matched, leaf, class);
        Some(Placement { host, numa, delta, disks })
    }

    /// Returns the datastores of the delta disk and of the other disk, for a request with at most one new disk.
    fn disks_on(
        &self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        leaf: usize,
        class: Option<usize>,
    ) -> (Option<DatastoreId>, Vec<DatastoreId>) {
        let new_disk_store = match class {
            _ if query.demand.disks.is_empty() && matches!(query.delta, Delta::Placed(_)) => None,
            Some(class) => {
                let class = self.classes.get(class);
                let mask = |store| class.masks[store];
                self.store_on(&class.shape, leaf, mask, |store| class.store_penalty(store))
            }
            None => {
                let shape = RequestShape::of(query, matched, false);
                let mask = |store| shape.mask(&self.fleet, &self.dense, store);
                let penalty = |store| shape.store_penalty(&self.fleet, &self.dense, store);
                self.store_on(&shape, leaf, mask, penalty)
            }
        };
        match (query.delta, new_disk_store, query.demand.disks.is_empty()) {
            (Delta::Placed(id), None, _) => (Some(id), Vec::new()),
            (Delta::Placed(id), Some(disk), _) => (Some(id), vec![disk]),
            (Delta::Anywhere | Delta::New(_), Some(delta), true) => (Some(delta), Vec::new()),
            (Delta::Anywhere | Delta::New(_), Some(disk), false) => (None, vec![disk]),
            (Delta::Anywhere | Delta::New(_), None, _) => (None, Vec::new()),
        }
    }

    fn nodes(&self, query: &PlacementQuery<'_>, leaf: usize) -> Option<NumaNodes> {
        let (Some(width), LoadBasis::Now) = (query.demand.numa, query.load) else {
            return Some(NumaNodes::NONE);
        };
        let charge = query.demand.charge(self.dense.rows[leaf].overhead);
        numa::choose(self.dense.cold[leaf].as_ref()?, charge, width)
    }

    /// Chooses the host's best datastore for the request's only new disk.
    fn store_on(
        &self,
        shape: &RequestShape,
        leaf: usize,
        mask: impl Fn(usize) -> u8,
        penalty: impl Fn(usize) -> u32,
    ) -> Option<DatastoreId> {
        let size = shape.one_disk()?.size;
        let only = self.dense.rows[leaf].only_store;
        if let Some(store) = self.dense.stores.get(only as usize) {
            return (mask(only as usize) & TAKES_DISK != 0).then_some(store.id);
        }
        let cold = self.dense.cold[leaf].as_ref()?;
        let takes =
            |store: &&u32| shape.on_host(cold, **store, mask(**store as usize)) & TAKES_DISK != 0;
        let takers = cold.stores.iter().filter(takes).map(|store| *store as usize);
        let scores = takers.map(|number| {
            let store = &self.dense.stores[number];
            DatastoreScore {
                rule_penalty: penalty(number),
                crowded: false,
                hosts: Reverse(store.leaves.len() as u32),
                load: DatastoreScore::load((store.charged + size).0, store.limit.0),
                datastore: store.id,
            }
        });
        scores.min().map(|score| score.datastore)
    }
}

/// The last checks on a candidate host: whether the request's disks fit its datastores, and whether
/// the cluster keeps its failover capacity.
struct FinalChecks<'a> {
    index: &'a PlacementIndex,
    /// The fleet with the pending disks, if datastores must be assigned for each host.
    projected: Option<&'a Fleet>,
    query: &'a PlacementQuery<'a>,
    matched: &'a MatchedRules,
    class: Option<usize>,
    failover_capacity: Option<&'a mut FailoverCapacity>,
}

impl FinalCheck for FinalChecks<'_> {
    fn check(&mut self, leaf: usize) -> Option<u32> {
        let FinalChecks { index, query, matched, .. } = *self;
        let (fleet, id) = (&*index.fleet, index.dense.layout.hosts[leaf]?);
        let chosen = match self.projected {
            Some(it) => Some(datastore::choose(it, it.host(id)?, query, matched)?),
            None => None,
        };
        let penalty = chosen.as_ref().map_or(0, |it| it.penalty);
        let is_tracked = FailoverCapacity::is_needed_for(&index.dense.policy(leaf)?.admission);
        let Some(capacity) = self.failover_capacity.as_mut().filter(|_| is_tracked) else {
            return Some(penalty);
        };
        let host = fleet.host(id)?;
        if capacity.track(fleet, host.cluster) {
            for (number, ticket) in index.tickets.iter() {
                let on = fleet.host(ticket.host).filter(|it| it.cluster == host.cluster);
                if let Some((on, member)) = on.and_then(|on| Some((on, ticket.newcomer()?))) {
                    capacity.take(fleet, on, number, &member);
                }
            }
        }
        let (delta, disks) = match chosen {
            Some(chosen) => (chosen.delta, chosen.disks),
            None => index.disks_on(query, matched, leaf, self.class),
        };
        let newcomer = query.newcomer(host.facts.vm_overhead, delta, &disks);
        capacity.admits(fleet, host, &newcomer).then_some(penalty)
    }
}
