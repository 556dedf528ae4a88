//! The capacity query: counts how many more placements of one shape fit.

use super::{ByCluster, moves};
use crate::fleet::Fleet;
use crate::placement::{PlacementIndex, PlacementQuery};
use berth_model::{ClusterId, Demand, EndpointId, Host, HostId, HostState, PlacementSpec};
use std::cmp::Reverse;
use std::sync::Arc;

/// Maximum number of placement decisions that one capacity query spends on simulating host losses.
/// They take about two seconds.
const DECISIONS_MAX: u64 = 2_000_000;
/// Minimum number of host losses that a capacity query simulates, even if that exceeds
/// `DECISIONS_MAX`.
const LOSSES_MIN: u64 = 8;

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
    endpoint: EndpointId,
    spec: &Arc<PlacementSpec>,
    max: u64,
) -> Capacity {
    let mut index = PlacementIndex::new(Arc::clone(fleet));
    let now = index.room_for(&PlacementQuery::hold(endpoint, spec), max);
    let clusters = fleet
        .clusters()
        .filter(|cluster| spec.demand.cluster.is_none_or(|wanted| wanted == cluster.id))
        .map(|cluster| (cluster.id, room_in(&mut index, endpoint, spec, cluster.id, max)))
        .collect();
    let after_loss = worst_loss(fleet, endpoint, spec, now, max);
    Capacity { revision_index: fleet.index(), now, clusters, after_loss }
}

fn room_in(
    index: &mut PlacementIndex,
    endpoint: EndpointId,
    spec: &PlacementSpec,
    cluster: ClusterId,
    max: u64,
) -> u64 {
    let demand = Demand { cluster: Some(cluster), ..spec.demand.clone() };
    let spec = PlacementSpec { demand, labels: spec.labels.clone() };
    index.room_for(&PlacementQuery::hold(endpoint, &spec), max)
}

fn worst_loss(
    fleet: &Arc<Fleet>,
    endpoint: EndpointId,
    spec: &PlacementSpec,
    now: u64,
    max: u64,
) -> Option<AfterLoss> {
    let mut hosts: Vec<&Host> = fleet.hosts().filter(|host| is_connected(host)).collect();
    // The worst host to lose is probably the host that can hold the most VMs of the requested size.
    hosts.sort_by_key(|host| (Reverse(max_placements(fleet, host, &spec.demand)), host.id));
    let cost = now.min(max).max(1);
    let tries = (DECISIONS_MAX / cost).max(LOSSES_MIN).min(hosts.len() as u64);
    let exact = tries == hosts.len() as u64;
    let mut worst: Option<AfterLoss> = None;
    for host in hosts.into_iter().take(usize::try_from(tries).unwrap_or(usize::MAX)) {
        let (after, _) = moves::after_loss(fleet, &[host.id]);
        let lost = fleet.placed_on(host.id);
        let homeless =
            lost.filter(|vm| moves::arrival(&after.fleet, vm.id, host.id).is_none()).count();
        let (mut index, homeless) = (after.into_index(), homeless as u64);
        let fit = index.room_for(&PlacementQuery::hold(endpoint, spec), max);
        let loss = AfterLoss { host: host.id, fit, homeless, tried: tries, exact };
        let key = |loss: &AfterLoss| (loss.fit, Reverse(loss.homeless), loss.host);
        if worst.as_ref().is_none_or(|worst| key(&loss) < key(worst)) {
            worst = Some(loss);
        }
    }
    worst
}

/// Number of VMs with `demand` that would fit on `host` if it were empty, counting only CPU and
/// memory.
fn max_placements(fleet: &Fleet, host: &Host, demand: &Demand) -> u64 {
    let (limit, charge) = (fleet.limit_of_host(host), demand.charge(host.facts.vm_overhead));
    let cpu = limit.cpu.0.checked_div(charge.cpu.0).unwrap_or(u64::MAX);
    cpu.min(limit.memory.0.checked_div(charge.memory.0).unwrap_or(u64::MAX))
}

fn is_connected(host: &Host) -> bool {
    match host.state {
        HostState::Connected { .. } => true,
        HostState::Silent { .. } => false,
    }
}
