//! Chooses another cluster for disks that do not exist yet: the disks of a container VM that has
//! never started, and its volumes that were never mounted.
//!
//! Guarantees: disks stay where they are unless no host there can run the container VM, or
//! preferred rules or the clusters' strategies rank another cluster higher. Images are disregarded,
//! because the caller copies them.
//!
//! Does not: relocate anything in a cell with one cluster, unless the planner has refused a start.

use super::explain::HostJudge;
use super::score::StrategyRank;
use super::{Guides, PlacementQuery, scan};
use crate::fleet::Fleet;
use crate::fleet::admit::Anchor;
use crate::fleet::admit::{Delta, LoadBasis};
use berth_model::command::Relocation;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::volume::DEFAULT_STORE;
use berth_model::{
    Cluster, ClusterId, ContainerSpec, ContainerVm, DatastoreId, Demand, EndpointId, Explanation,
    FeatureLevel, Placement, Victim, Volume,
};
use std::collections::{BTreeMap, BTreeSet};

/// The parts of a host's placement score that can justify allocating a VM's disks in another
/// cluster: the rule penalty and the cluster's strategy. Lower is better.
type Rank = (u32, StrategyRank);

/// Returns the move of a container VM's still empty disks to other datastores, if one should
/// precede the VM's first start. `was_refused` means that the planner found no host for the VM.
pub fn for_start(fleet: &Fleet, vm: &ContainerVm, was_refused: bool) -> Option<Relocation> {
    let is_last_resort = was_refused && fleet.feature_level() >= FeatureLevel::UNUSED_DELTAS;
    let may_relocate = (is_possible(fleet) || is_last_resort) && fleet.is_relocatable(vm);
    let delta = vm.datastore.filter(|_| may_relocate)?;
    let query = PlacementQuery { image: None, ..PlacementQuery::of_container(fleet, vm) };
    let here = best_rank(fleet, &query, delta).filter(|_| !was_refused);
    let strategies = fleet.clusters_of(vm.endpoint()).map(|it| it.policy.strategy.into());
    if here.is_some_and(|here| Some(here) == strategies.min().map(|best| (0, best))) {
        return None;
    }
    let fleet = &match fleet.feature_level() >= FeatureLevel::UNUSED_DELTAS {
        true => fleet.without_delta(vm),
        false => fleet.without_disk_quota(vm.endpoint()),
    };
    let anywhere = PlacementQuery { delta: Delta::Anywhere, ..query };
    let (rank, place, volumes) = search(fleet, &anywhere, &disk_volumes(fleet, &vm.spec))?;
    let stays = fleet.host(place.host)?.facts.datastores.contains_key(&delta);
    let container = place.delta.filter(|_| !stays).map(|datastore| (vm.id, datastore));
    let relocation = Relocation { container, volumes };
    (here.is_none_or(|here| rank < here) && relocation != Relocation::default())
        .then_some(relocation)
}

/// Returns the relocation of unused volumes that lets one host reach all volumes of a new
/// container. `demand` is the demand of `spec`, including its existing volumes.
pub fn for_create(
    fleet: &Fleet,
    endpoint: EndpointId,
    spec: &ContainerSpec,
    demand: &Demand,
) -> Option<Relocation> {
    let first = demand.disks.first()?.datastore.filter(|_| is_possible(fleet))?;
    let query = PlacementQuery::create(endpoint, demand, &spec.labels, None);
    if best_rank(fleet, &query, first).is_some() {
        return None;
    }
    let fleet = &fleet.without_disk_quota(endpoint);
    let volumes = disk_volumes(fleet, spec);
    let now = PlacementQuery { load: LoadBasis::Now, ..query };
    let (_, _, volumes) =
        search(fleet, &now, &volumes).or_else(|| search(fleet, &query, &volumes))?;
    (!volumes.is_empty()).then_some(Relocation { container: None, volumes })
}

/// For each cluster of the container VM's endpoint, explains why no host there can run it, or gives
/// `None` if a host can. Ignores the container VM's cluster pin, disks and quota.
pub fn room_by_cluster(fleet: &Fleet, vm: &ContainerVm) -> Vec<(ClusterId, Option<Explanation>)> {
    let demand =
        Demand { cluster: None, datastore: None, disks: Vec::new(), ..vm.spec.demand.clone() };
    let query = PlacementQuery {
        endpoint: EndpointId::SYSTEM,
        demand: &demand,
        image: None,
        delta: Delta::Anywhere,
        load: LoadBasis::Now,
        anchor: Anchor::None,
        ..PlacementQuery::of_container(fleet, vm)
    };
    let matched = PlacementQuery::of_container(fleet, vm).matched(fleet);
    let itself = vm.reservation.map(Victim::Reservation).into_iter();
    let freed = fleet.without(&Vec::from_iter(itself.chain([Victim::ContainerVm(vm.id)])));
    let freed = freed.without_delta(vm);
    let mut judge = HostJudge::new(&freed, &query, &matched);
    let own = vm.state.charged().map(|(host, _)| host);
    let mut refusal = |cluster: ClusterId| {
        let mut explanation = Explanation::default();
        for host in freed.hosts_of(cluster) {
            let refusal = judge.admit(host).err().filter(|_| own != Some(host.id))?;
            explanation.refuse(host.id, refusal);
        }
        Some(explanation)
    };
    fleet.clusters_of(vm.endpoint()).map(|cluster| (cluster.id, refusal(cluster.id))).collect()
}

/// Whether a relocation may move the volume: it is unused, and neither it nor a container
/// that mounts it is pinned.
pub fn is_movable(fleet: &Fleet, volume: &Volume) -> bool {
    let is_pinned = |vm: &ContainerVm| {
        let Demand { cluster, host, datastore, .. } = &vm.spec.demand;
        cluster.is_some() || host.is_some() || datastore.is_some()
    };
    fleet.is_unused(volume)
        && !volume.meta.labels.contains_key(CLUSTER_LABEL)
        && !fleet.volume_users(volume.id).any(is_pinned)
}

fn is_possible(fleet: &Fleet) -> bool {
    fleet.clusters().len() > 1 && fleet.feature_level() >= FeatureLevel::TENANTS
}

/// Returns the container's mounted volumes that are stored on a datastore, in the order of the
/// disks in the container's resource demand.
fn disk_volumes<'a>(fleet: &'a Fleet, spec: &ContainerSpec) -> Vec<&'a Volume> {
    let volumes = spec.mounted().into_keys().filter_map(|id| fleet.volume(id));
    volumes.filter(|volume| volume.datastore().is_some()).collect()
}

/// Returns the lowest (rule penalty, strategy) pair among the hosts that reach `datastore` and pass
/// the placement filters.
fn best_rank(fleet: &Fleet, query: &PlacementQuery<'_>, datastore: DatastoreId) -> Option<Rank> {
    let matched = query.matched(fleet);
    let hosts = fleet.datastore(datastore)?.hosts.iter().filter_map(|id| fleet.host(*id));
    let admitted =
        hosts.filter(|host| fleet.admit(host, &query.admission_request(&matched)).is_ok());
    let strategy = |cluster: ClusterId| Some(fleet.cluster(cluster)?.policy.strategy.into());
    let ranks = admitted
        .filter_map(|it| Some((scan::penalty(fleet, it, query, &matched), strategy(it.cluster)?)));
    lowest(ranks, (0, fleet.clusters_at(datastore).filter_map(strategy).min()?))
}

/// Returns the lowest of `ranks`. Stops at `bound`, below which there is none.
fn lowest(ranks: impl Iterator<Item = Rank>, bound: Rank) -> Option<Rank> {
    let mut lowest = None;
    for rank in ranks {
        if rank == bound {
            return Some(rank);
        }
        lowest = lowest.into_iter().chain([rank]).min();
    }
    lowest
}

type VolumeMoves = Vec<(berth_model::VolumeId, String, DatastoreId)>;

/// The best placement in any cluster, and the volumes that must move for it.
fn search(
    fleet: &Fleet,
    query: &PlacementQuery<'_>,
    volumes: &[&Volume],
) -> Option<(Rank, Placement, VolumeMoves)> {
    // Clusters that would use the same volume stores are searched together.
    let mut groups: BTreeMap<Vec<Option<String>>, BTreeSet<ClusterId>> = BTreeMap::new();
    for cluster in fleet.clusters_of(query.endpoint) {
        let stores = volumes.iter().map(|volume| store_in(fleet, volume, cluster));
        groups.entry(stores.collect()).or_default().insert(cluster.id);
    }
    let (guides, matched) = (Guides::default(), query.matched(fleet));
    let found = groups.into_iter().filter_map(|(stores, clusters)| {
        let mut demand = query.demand.clone();
        for ((disk, volume), label) in demand.disks.iter_mut().zip(volumes).zip(&stores) {
            if let Some(label) = label {
                let store = fleet.volume_store(query.endpoint, label)?;
                *disk = store.place.disk_demand(&disk.name, volume.size)?;
            }
        }
        let query = PlacementQuery { demand: &demand, ..*query };
        let is_wanted = |id| fleet.host(id).is_some_and(|host| clusters.contains(&host.cluster));
        let place = scan::decide_among(fleet, &guides, &query, is_wanted)?;
        let host = fleet.host(place.host)?;
        let score = scan::fill_score(fleet, &guides, host, demand.charge(host.facts.vm_overhead));
        let rank = (scan::penalty(fleet, host, &query, &matched), score.strategy);
        let moves = volumes.iter().zip(stores).zip(&place.disks);
        let moves = moves.filter_map(|((volume, label), to)| Some((volume.id, label?, *to)));
        Some((rank, score, moves.collect::<VolumeMoves>(), place))
    });
    let (rank, _, moves, place) = found.min_by_key(|(rank, score, ..)| (*rank, *score))?;
    Some((rank, place, moves))
}

/// Returns the volume store to which an unused volume must move so that hosts of `cluster` can
/// reach it, or `None` if the volume stays on its datastore.
fn store_in(fleet: &Fleet, volume: &Volume, cluster: &Cluster) -> Option<String> {
    let is_reached = fleet.clusters_at(volume.datastore()?).any(|id| id == cluster.id);
    if is_reached || !is_movable(fleet, volume) {
        return None;
    }
    let is_chosen = volume.store != DEFAULT_STORE
        && volume.creation().options.values().any(|it| *it == volume.store);
    if is_chosen || !fleet.is_default_store(&volume.store) {
        return Some(volume.store.clone());
    }
    fleet.default_volume_store(volume.endpoint(), cluster).map(|(label, _)| label)
}

#[cfg(test)]
mod tests {
    use super::*;
    use StrategyRank::{Pack, Spread};

    #[test]
    fn search_for_the_lowest_rank_stops_at_the_bound() {
        let ranks = [(2, Pack), (0, Spread), (1, Pack)];
        assert_eq!(lowest(ranks.into_iter(), (0, Pack)), Some((0, Spread)));
        let mut rest = ranks.into_iter();
        assert_eq!(lowest(&mut rest, (0, Spread)), Some((0, Spread)));
        assert_eq!(rest.len(), 1);
    }
}
