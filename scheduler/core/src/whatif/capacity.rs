//! The capacity query: counts how many more placements of one shape fit.

use super::simulation::Simulation;
use super::{ByCluster, Effort, moves};
use crate::fleet::Fleet;
use crate::placement::{PlacementIndex, PlacementQuery};
use berth_model::{ClusterId, Demand, EndpointId, Host, HostId, PlacementSpec};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of placement decisions that one capacity query spends on simulating host losses.
/// They take about two seconds.
const DECISIONS_MAX: u64 = 2_000_000;
/// Minimum number of host losses that a capacity query simulates, even if that exceeds
/// `DECISIONS_MAX`.
const LOSSES_MIN: u64 = 8;
/// Number of host losses that a capacity query simulates at most in a cell with more hosts than
/// [`EXACT_HOSTS_MAX`], unless it is exhaustive.
const LOSSES_MAX: u64 = 16;
const EXACT_HOSTS_MAX: u64 = 256;

/// The hosts that a capacity query concerns.
#[derive(Clone, Debug, Default)]
pub struct CapacityScope {
    /// Count placements that are pinned to these hosts, one host after another. Empty means unpinned
    /// placements on any host.
    pub on: BTreeSet<HostId>,
    /// Simulate the loss of these hosts together. Empty means the worst loss of a single host.
    pub lose: BTreeSet<HostId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Log index of the fleet on which the result was computed.
    pub revision_index: u64,
    /// Number of additional placements that fit, capped at the query's limit (`most`).
    pub now: u64,
    /// For each cluster, the number of additional VMs of the queried size that fit if only that
    /// cluster is used.
    pub clusters: ByCluster,
    /// The capacity that remains after the worst loss of a single host. `None` if no host is
    /// connected.
    pub after_loss: Option<AfterLoss>,
}

/// The remaining capacity after the worst loss of a single host and the resulting failovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AfterLoss {
    pub host: HostId,
    /// Number of additional VMs of the queried size that fit after `host` is lost.
    pub fit: u64,
    /// Number of the lost host's container VMs that would not be restarted elsewhere.
    pub homeless: u64,
    /// Number of host losses that were simulated, starting with the hosts that can hold the most
    /// VMs of the requested size.
    pub tried: u64,
    /// Whether the loss of every connected host was simulated.
    pub exact: bool,
}

pub(super) fn answer(
    fleet: &Arc<Fleet>,
    (endpoint, spec): (EndpointId, &PlacementSpec),
    max: u64,
    scope: &CapacityScope,
    effort: Effort<'_>,
) -> Capacity {
    let room = |index: &mut PlacementIndex, spec: &PlacementSpec| {
        if !scope.on.is_empty() {
            let hosts = scope.on.iter().filter_map(|id| fleet.host(*id));
            let hosts =
                hosts.filter(|host| spec.demand.cluster.is_none_or(|id| id == host.cluster));
            let pinned = |host: &Host| {
                let demand = Demand { host: Some(host.id), ..spec.demand.clone() };
                PlacementSpec { demand, labels: spec.labels.clone() }
            };
            let specs: Vec<PlacementSpec> = hosts.map(pinned).collect();
            let queries: Vec<_> =
                specs.iter().map(|it| PlacementQuery::hold(endpoint, it)).collect();
            return index.try_room(&queries, max, effort.is_cancelled);
        }
        let query = PlacementQuery::hold(endpoint, spec);
        let sum = index.sum_room(&query);
        sum.unwrap_or_else(|| index.try_room(&[query], max, effort.is_cancelled)).min(max)
    };
    let mut index = PlacementIndex::new(Arc::clone(fleet));
    let clusters = fleet.clusters().map(|cluster| cluster.id);
    let clusters = clusters.filter(|id| spec.demand.cluster.is_none_or(|wanted| wanted == *id));
    let in_cluster = |index: &mut PlacementIndex, id| {
        let demand = Demand { cluster: Some(id), ..spec.demand.clone() };
        room(index, &PlacementSpec { demand, labels: spec.labels.clone() })
    };
    let clusters: ByCluster = clusters.map(|id| (id, in_cluster(&mut index, id))).collect();
    let query = PlacementQuery::hold(endpoint, spec);
    let is_summed = scope.on.is_empty() && index.sum_room(&query).is_some();
    // If the clusters do not compete for anything, their counts add up, and a loss changes only those of the
    // affected clusters.
    let sum = clusters.iter().fold(0, |sum: u64, (_, count)| sum.saturating_add(*count));
    let is_separable = !is_summed && !index.links_clusters(&query, sum);
    let now =
        if is_separable || clusters.len() == 1 { sum.min(max) } else { room(&mut index, spec) };
    // `touched` is `None` if any cluster may have changed.
    let recount = |index: &mut PlacementIndex, touched: Option<BTreeSet<ClusterId>>| {
        let after = |(id, before): &(ClusterId, u64)| match touched
            .as_ref()
            .is_none_or(|it| it.contains(id))
        {
            true => in_cluster(index, *id),
            false => *before,
        };
        let sum = clusters.iter().map(after).fold(0, u64::saturating_add);
        (!index.links_clusters(&query, sum)).then(|| sum.min(max))
    };
    let (hosts, exact) = match scope.lose.is_empty() {
        true => {
            hosts_to_lose(fleet, &spec.demand, &scope.on, if is_summed { 0 } else { now }, effort)
        }
        false => (vec![Vec::from_iter(scope.lose.iter().copied())], true),
    };
    let (tried, mut losses) = (hosts.len() as u64, Vec::new());
    for hosts in hosts.into_iter().take_while(|_| !(effort.is_cancelled)()) {
        let mut after =
            Simulation::of(Arc::clone(fleet)).unless(effort.is_cancelled).with_index(index);
        moves::fail_over(&mut after, &hosts);
        let lost = hosts.iter().flat_map(|host| fleet.placed_on(*host).map(|vm| (vm.id, *host)));
        let homeless = lost.filter(|(id, host)| moves::arrival(&after.fleet, *id, *host).is_none());
        let homeless = homeless.count() as u64;
        let touched = is_separable.then(|| touched_clusters(fleet, &after.fleet, &hosts));
        index = after.into_index();
        let has_tickets = index.has_tickets();
        let fit = touched.and_then(|it| recount(&mut index, it.filter(|_| !has_tickets)));
        losses.push(AfterLoss {
            host: hosts[0],
            fit: fit.unwrap_or_else(|| room(&mut index, spec)),
            homeless,
            tried,
            exact,
        });
        // An unfinished preemption still holds capacity in the index.
        if has_tickets {
            index = PlacementIndex::new(Arc::clone(fleet));
        }
    }
    let after_loss = losses.into_iter().min_by_key(|it| (it.fit, Reverse(it.homeless), it.host));
    Capacity { revision_index: fleet.index(), now, clusters, after_loss }
}

/// Returns the clusters that the loss of `hosts` has changed, or `None` if it may have changed a datastore's space.
fn touched_clusters(
    before: &Fleet,
    after: &Fleet,
    hosts: &[HostId],
) -> Option<BTreeSet<ClusterId>> {
    let keeps_disks = after.reservations_changed(before).next().is_none()
        && after.containers_changed(before).all(|(id, new)| {
            before.container(id).zip(new).is_some_and(|(old, new)| old.datastore == new.datastore)
        });
    let hosts = after.hosts_changed_since(before.index()).chain(hosts.iter().copied());
    keeps_disks.then(|| hosts.filter_map(|id| Some(before.host(id)?.cluster)).collect())
}

/// Returns the hosts whose loss is simulated, and whether they are all connected hosts. Counting the
/// room after each loss takes about `decisions` placement decisions.
fn hosts_to_lose(
    fleet: &Fleet,
    demand: &Demand,
    among: &BTreeSet<HostId>,
    decisions: u64,
    effort: Effort<'_>,
) -> (Vec<Vec<HostId>>, bool) {
    // The worst host to lose is probably the largest, and among equal hosts the busiest.
    let rank = |host: &Host| {
        let size = (max_placements(fleet, host, demand), fleet.load_of_host(host).placed);
        (Reverse(size), host.id)
    };
    let is_wanted =
        |host: &&Host| host.is_connected() && (among.is_empty() || among.contains(&host.id));
    let mut hosts: Vec<_> = fleet.hosts().filter(is_wanted).map(rank).collect();
    hosts.sort_unstable();
    let all = hosts.len() as u64;
    let affordable = (DECISIONS_MAX / decisions.max(1)).max(LOSSES_MIN);
    let tries = match effort.is_exhaustive {
        true => all,
        false => affordable.min(if all <= EXACT_HOSTS_MAX { all } else { LOSSES_MAX }),
    };
    (hosts.into_iter().take(tries as usize).map(|(_, id)| vec![id]).collect(), tries == all)
}

/// Number of VMs with `demand` that would fit on `host` if it were empty, counting only CPU and
/// memory.
fn max_placements(fleet: &Fleet, host: &Host, demand: &Demand) -> u64 {
    let (limit, charge) = (fleet.limit_of_host(host), demand.charge(host.facts.vm_overhead));
    let cpu = limit.cpu.0.checked_div(charge.cpu.0).unwrap_or(u64::MAX);
    cpu.min(limit.memory.0.checked_div(charge.memory.0).unwrap_or(u64::MAX))
}
