//! Placement decisions on the index.

use super::checks::{FinalCheck, HostChecks, NoFinalCheck, RuleCheck};
use super::dense::Dense;
use super::shape::{RequestShape, TAKES};
use super::tree::{REFUSED, SearchFilter};
use super::{PlacementIndex, numa};
use crate::fleet::Fleet;
use crate::fleet::rules::{Bucket, MatchedRules, RuleMatch, least};
use crate::placement::failover_capacity::FailoverCapacity;
use crate::placement::score::{DatastoreScore, worse};
use crate::placement::{Delta, LoadBasis, PlacementQuery, datastore, scan};
use berth_model::cluster::host::NumaNodes;
use berth_model::placement::reservation::Placement;
use berth_model::{Bytes, ContainerVm, DatastoreId, Demand, HostId, RuleKind, Scope, Victim};
use berth_wire::planted::{self, Bug};
use std::cmp::Reverse;

/// Up to this many candidate hosts are checked individually, without building a shape class.
const FEW: usize = 32;

impl PlacementIndex {
    /// Chooses the host, NUMA nodes and datastores in one decision.
    pub fn decide(&mut self, ask: &PlacementQuery<'_>) -> Option<Placement> {
        self.refresh();
        if self.takes_over(ask.instead_of) {
            return scan::decide(&self.foreseen(), &self.guides, ask);
        }
        let matched = self.matched(ask);
        let (leaf, class) = self.best(ask, &matched)?;
        self.place(ask, &matched, leaf, class)
    }

    /// Like `decide`, but a container VM that fails over stays in its cluster if the cluster has
    /// room.
    pub fn decide_at_home(&mut self, ask: &PlacementQuery<'_>) -> Option<Placement> {
        let may_leave = ask.demand.cluster.is_none() && self.fleet.clusters().len() > 1;
        let Some(home) = ask.lost_in.filter(|_| may_leave) else { return self.decide(ask) };
        if planted::is(Bug::HomeClusterPinned) {
            let demand = &Demand { cluster: Some(home), ..ask.demand.clone() };
            return self.decide(&PlacementQuery { demand, ..*ask }).or_else(|| self.decide(ask));
        }
        let at_home = self.decide(&PlacementQuery { within: Some(home), ..*ask });
        at_home.or_else(|| self.decide(ask).filter(|_| !planted::is(Bug::FailoverStaysHome)))
    }

    /// Chooses another datastore for the unused delta disk of a container VM that no host admits
    /// with its current datastore. Scans all hosts.
    pub fn decide_other_datastore(
        &mut self,
        ask: &PlacementQuery<'_>,
        vm: &ContainerVm,
    ) -> Option<DatastoreId> {
        self.refresh();
        let reservation = Vec::from_iter(ask.instead_of.map(Victim::Reservation));
        let freed = self.foreseen().without(&reservation).without_delta(vm);
        let ask = PlacementQuery { delta: Delta::Anywhere, instead_of: None, ..*ask };
        let decide = |within| scan::decide(&freed, &self.guides, &PlacementQuery { within, ..ask });
        let place = ask.lost_in.and_then(|home| decide(Some(home))).or_else(|| decide(None))?;
        place.delta.filter(|datastore| vm.datastore != Some(*datastore))
    }

    /// Like `decide`, but only among the hosts that `wanted` accepts. Uses the full scan, so it
    /// suits rare requests only.
    pub fn decide_among(
        &mut self,
        ask: &PlacementQuery<'_>,
        wanted: impl Fn(HostId) -> bool,
    ) -> Option<Placement> {
        self.refresh();
        scan::decide_among(&self.foreseen(), &self.guides, ask, wanted)
    }

    /// Chooses the datastore for the delta disk of a new container VM.
    pub fn decide_datastore(&mut self, ask: &PlacementQuery<'_>) -> Option<DatastoreId> {
        self.refresh();
        let ask = &PlacementQuery { load: LoadBasis::Ever, ..*ask };
        let matched = self.matched(ask);
        let plain = !self.takes_over(ask.instead_of)
            && matches!(ask.delta, Delta::Anywhere)
            && ask.demand.host.is_none()
            && ask.demand.cluster.is_none()
            && ask.demand.disks.is_empty()
            && !matched.iter().any(|spoken| spoken.scope() == Some(&Scope::Datastore));
        if !plain {
            return scan::decide_datastore(&self.foreseen(), ask);
        }
        let class = self.classes.of(ask, &matched, true);
        let class = self.classes.get_mut(class);
        class.refresh(&self.fleet, &self.dense, &self.hosts, &self.stores);
        class.keep_stores(&self.dense);
        let store = class.store_keys.as_ref()?.least()?;
        Some(self.dense.stores[store].id)
    }

    /// Returns the leaf of the best host, and the shape class if the search used one.
    fn best(
        &mut self,
        ask: &PlacementQuery<'_>,
        matched: &MatchedRules,
    ) -> Option<(usize, Option<usize>)> {
        let few = self.few(ask).or_else(|| self.scope_leaves(ask, matched));
        let class = if few.is_some() { None } else { Some(self.classes.of(ask, matched, false)) };
        if let Some(class) = class {
            let class = self.classes.get_mut(class);
            class.refresh(&self.fleet, &self.dense, &self.hosts, &self.stores);
        }
        if ask.load == LoadBasis::Now {
            for spoken in matched.iter() {
                self.views.ensure(spoken, &self.fleet, &self.dense.layout, &self.tickets);
            }
        }
        let keeps = ask.is_under_admission() && !self.keeping.is_empty();
        let sorts = RequestShape::sorts(ask, matched);
        if !keeps && !sorts {
            return self.search(ask, matched, few, class, NoFinalCheck);
        }
        let foreseen = self.foreseen_disks_and_groups();
        let mut keeping = std::mem::take(&mut self.keeping);
        let last = FinalChecks {
            foreseen: &foreseen,
            dense: &self.dense,
            ask,
            matched,
            sorts,
            keeping: keeps.then_some(&mut keeping),
        };
        let found = self.search(ask, matched, few, class, last);
        self.keeping = keeping;
        found
    }

    fn search<L: FinalCheck>(
        &self,
        ask: &PlacementQuery<'_>,
        matched: &MatchedRules,
        few: Option<Vec<usize>>,
        class: Option<usize>,
        last: L,
    ) -> Option<(usize, Option<usize>)> {
        let clusters = self.gates(ask)?;
        let found = match (few, class) {
            (Some(leaves), _) => {
                let shape = RequestShape::of(ask, matched, false);
                let demands = |leaf| shape.demands(&self.fleet, &self.dense, leaf);
                let rules = self.rules(ask, matched, &demands);
                let mut checks = HostChecks { dense: &self.dense, rules, clusters, last };
                self.search_few(ask, &shape, leaves, &mut checks)
            }
            (None, Some(class)) => {
                let class = self.classes.get(class);
                let rules = self.rules(ask, matched, &|leaf| class.demanded[leaf]);
                let mut checks = HostChecks { dense: &self.dense, rules, clusters, last };
                if checks.none() {
                    class.tree.least()
                } else {
                    let ranges = checks.narrowest();
                    let ranges = ranges.unwrap_or_else(|| vec![self.range(ask)]);
                    let found =
                        ranges.into_iter().map(|range| class.tree.search(range, &mut checks));
                    found.flatten().min()
                }
            }
            (None, None) => None,
        };
        found.map(|(_, leaf)| (leaf, class))
    }

    fn search_few<L: FinalCheck>(
        &self,
        ask: &PlacementQuery<'_>,
        shape: &RequestShape,
        leaves: Vec<usize>,
        checks: &mut HostChecks<'_, L>,
    ) -> Option<(u64, usize)> {
        let (fleet, dense) = (&*self.fleet, &self.dense);
        let wanted = |leaf: usize| {
            ask.demand.host.is_none_or(|host| dense.layout.hosts[leaf] == Some(host))
                && shape.demands(fleet, dense, leaf)
        };
        let mut best = None;
        for leaf in leaves.into_iter().filter(|leaf| wanted(*leaf)) {
            let mask = |store| shape.mask(fleet, dense, store);
            let store_penalty = |store| shape.store_penalty(fleet, dense, store);
            let host_penalty = shape.host_penalty(fleet, dense, leaf);
            let key = shape.key(dense, leaf, mask, store_penalty, host_penalty);
            if key == REFUSED {
                continue;
            }
            let Some(added) = checks.leaf(leaf) else { continue };
            let found = (worse(key, added), leaf);
            if best.is_none_or(|best| found < best) {
                best = Some(found);
            }
        }
        best
    }

    /// Returns the candidate leaves if a pin to a host or datastore leaves only a few.
    fn few(&self, ask: &PlacementQuery<'_>) -> Option<Vec<usize>> {
        if let Some(host) = ask.demand.host {
            return Some(self.dense.layout.leaf(host).into_iter().collect());
        }
        let store = match ask.delta {
            Delta::New(id) | Delta::Placed(id) => self.dense.layout.store(id),
            Delta::Anywhere => return None,
        };
        let Some(store) = store else { return Some(Vec::new()) };
        let leaves = &self.dense.stores[store].leaves;
        (leaves.len() <= FEW).then(|| leaves.iter().map(|leaf| *leaf as usize).collect())
    }

    /// Returns the leaves of the endpoint's clusters if checking them individually is cheaper than
    /// using a shape class. With many different scopes, each class would be evicted before its next
    /// use.
    fn scope_leaves(&self, ask: &PlacementQuery<'_>, matched: &MatchedRules) -> Option<Vec<usize>> {
        if matched.required.is_empty() {
            return None;
        }
        let clusters = &self.fleet.endpoint(ask.endpoint)?.policy.clusters;
        let ranges = || clusters.iter().map(|id| self.dense.layout.cluster_range(*id));
        let count: usize = ranges().map(|range| range.len()).sum();
        let is_cheaper =
            count <= FEW || count < self.dense.rows.len() && self.classes.would_evict(ask, matched);
        (!clusters.is_empty() && is_cheaper).then(|| ranges().flatten().collect())
    }

    fn range(&self, ask: &PlacementQuery<'_>) -> std::ops::Range<usize> {
        match ask.cluster() {
            Some(cluster) => self.dense.layout.cluster_range(cluster),
            None => 0..self.dense.rows.len(),
        }
    }

    /// Prepares the counting rules for checks against hosts.
    fn rules<'a>(
        &'a self,
        ask: &PlacementQuery<'_>,
        matched: &'a MatchedRules,
        demanded: &dyn Fn(usize) -> bool,
    ) -> Vec<RuleCheck<'a>> {
        if ask.load == LoadBasis::Ever || matched.is_empty() {
            return Vec::new();
        }
        let on_hosts = matched.iter().filter(|spoken| match spoken.scope() {
            Some(Scope::Host | Scope::Domain(_) | Scope::Cluster) => true,
            Some(Scope::Datastore) | None => false,
        });
        on_hosts
            .filter_map(|spoken| {
                let least = self.least(ask, matched, spoken, demanded);
                let view = self.views.get(&spoken.key())?;
                Some(RuleCheck::of(spoken, view, &self.dense, least))
            })
            .collect()
    }

    /// For a `Spread` rule, the lowest subject count of any bucket that could take the request.
    /// Equals `Fleet::least` with every ticket applied.
    fn least(
        &self,
        ask: &PlacementQuery<'_>,
        matched: &MatchedRules,
        spoken: &RuleMatch,
        demanded: &dyn Fn(usize) -> bool,
    ) -> u32 {
        let (RuleKind::Spread { scope, .. }, true) = (spoken.kind(), spoken.subject) else {
            return 0;
        };
        let Some(view) = self.views.get(&spoken.key()) else { return 0 };
        if view.group.is_empty() {
            return 0;
        }
        let request = ask.wish(matched);
        if !self.fleet.limits_buckets(&request) {
            return self.fleet.level(scope).map_or(0, |level| least(Some(&view.group), level));
        }
        let (dense, demand) = (&self.dense, ask.demand);
        let cluster = demand.cluster.map(|id| dense.layout.clusters.number(Bucket::cluster(id)));
        let could = |leaf: usize| {
            let row = &dense.rows[leaf];
            row.open
                && cluster.is_none_or(|number| number == Some(row.cluster as usize))
                && demand.host.is_none_or(|host| dense.layout.hosts[leaf] == Some(host))
                && demanded(leaf)
                && dense.cold[leaf].as_ref().is_some_and(|cold| {
                    request.anchors().all(|id| cold.facts.datastores.contains_key(&id))
                })
        };
        let fewest = match dense.layout.axis(scope) {
            Some(axis) => {
                let mut fewest: Option<u32> = None;
                for (number, hull) in axis.hulls.iter().enumerate() {
                    let subjects = view.subjects[number];
                    let fewer = fewest.is_none_or(|fewest| subjects < fewest);
                    let here = |leaf: usize| axis.of_leaf[leaf] as usize == number && could(leaf);
                    if fewer && hull.clone().any(here) {
                        fewest = Some(subjects);
                    }
                }
                fewest
            }
            None if matches!(scope, Scope::Host) => {
                let hosts = self.dense.layout.taken().filter(|(leaf, _)| could(*leaf));
                let counts = hosts.map(|(_, id)| view.group.subjects_in(Bucket::host(id)));
                least_of(counts)
            }
            None => None,
        };
        fewest.unwrap_or(0)
    }

    /// Completes the placement on the chosen host with NUMA nodes and datastores.
    fn place(
        &mut self,
        ask: &PlacementQuery<'_>,
        matched: &MatchedRules,
        leaf: usize,
        class: Option<usize>,
    ) -> Option<Placement> {
        let host = self.dense.layout.hosts[leaf]?;
        self.latest = (host, leaf);
        let numa = self.nodes(ask, leaf)?;
        if RequestShape::sorts(ask, matched) {
            let foreseen = self.foreseen_disks_and_groups();
            let chosen = datastore::choose(&foreseen, foreseen.host(host)?, ask, matched)?;
            return Some(Placement { host, numa, delta: chosen.delta, disks: chosen.disks });
        }
        let made = match class {
            Some(class) => {
                let class = self.classes.get(class);
                let mask = |store| class.masks[store];
                self.store_on(&class.shape, leaf, mask, |store| class.store_penalty(store))
            }
            None => {
                let shape = RequestShape::of(ask, matched, false);
                let mask = |store| shape.mask(&self.fleet, &self.dense, store);
                let penalty = |store| shape.store_penalty(&self.fleet, &self.dense, store);
                self.store_on(&shape, leaf, mask, penalty)
            }
        };
        let (delta, disks) = match (ask.delta, made, ask.demand.disks.is_empty()) {
            (Delta::Placed(id), None, _) => (Some(id), Vec::new()),
            (Delta::Placed(id), Some(disk), _) => (Some(id), vec![disk]),
            (Delta::Anywhere | Delta::New(_), Some(delta), true) => (Some(delta), Vec::new()),
            (Delta::Anywhere | Delta::New(_), Some(disk), false) => (None, vec![disk]),
            (Delta::Anywhere | Delta::New(_), None, _) => (None, Vec::new()),
        };
        Some(Placement { host, numa, delta, disks })
    }

    fn nodes(&self, ask: &PlacementQuery<'_>, leaf: usize) -> Option<NumaNodes> {
        let (Some(width), LoadBasis::Now) = (ask.demand.numa, ask.load) else {
            return Some(NumaNodes::NONE);
        };
        let charge = ask.demand.charge(self.dense.rows[leaf].overhead);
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
            return (mask(only as usize) & TAKES != 0).then_some(store.id);
        }
        let cold = self.dense.cold[leaf].as_ref()?;
        let takes =
            |store: &&u32| shape.on_host(cold, **store, mask(**store as usize)) & TAKES != 0;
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

/// Returns the minimum of the counts. Stops early at zero.
fn least_of(counts: impl Iterator<Item = u32>) -> Option<u32> {
    let mut least: Option<u32> = None;
    for count in counts {
        least = Some(least.map_or(count, |least| least.min(count)));
        if count == 0 {
            break;
        }
    }
    least
}

/// The final checks: assigning datastores and consulting restart plans.
struct FinalChecks<'a> {
    foreseen: &'a Fleet,
    dense: &'a Dense,
    ask: &'a PlacementQuery<'a>,
    matched: &'a MatchedRules,
    sorts: bool,
    keeping: Option<&'a mut FailoverCapacity>,
}

impl FinalCheck for FinalChecks<'_> {
    fn ask(&mut self, leaf: usize) -> Option<u32> {
        let mut penalty = 0;
        if self.sorts {
            let host = self.foreseen.host(self.dense.layout.hosts[leaf]?)?;
            penalty = datastore::choose(self.foreseen, host, self.ask, self.matched)?.penalty;
        }
        if let Some(keeping) = &mut self.keeping {
            let host = self.foreseen.host(self.dense.layout.hosts[leaf]?)?;
            let (delta, disks) =
                disk_locations(self.foreseen, self.dense, self.ask, self.matched, leaf)?;
            let newcomer = self.ask.newcomer(host.facts.vm_overhead, delta, &disks);
            keeping.admit(self.foreseen, host, &newcomer).ok()?;
        }
        Some(penalty)
    }
}

/// Returns the datastores that the delta disk and the other disks would get on this host.
fn disk_locations(
    foreseen: &Fleet,
    dense: &Dense,
    ask: &PlacementQuery<'_>,
    matched: &MatchedRules,
    leaf: usize,
) -> Option<(Option<DatastoreId>, Vec<DatastoreId>)> {
    let only = dense.stores.get(dense.rows[leaf].only_store as usize);
    if ask.demand.disks.is_empty() {
        match (ask.delta, only) {
            (Delta::Placed(id) | Delta::New(id), _) => return Some((Some(id), Vec::new())),
            (Delta::Anywhere, _) if ask.demand.disk == Bytes::ZERO => {
                return Some((None, Vec::new()));
            }
            (Delta::Anywhere, Some(only)) => return Some((Some(only.id), Vec::new())),
            (Delta::Anywhere, None) => {}
        }
    }
    let host = foreseen.host(dense.layout.hosts[leaf]?)?;
    let chosen = datastore::choose(foreseen, host, ask, matched)?;
    Some((chosen.delta, chosen.disks))
}
