//! Chooses the datastores of new volumes, and describes how the location of volumes constrains a
//! container.
//!
//! Guarantees: a container and all its new volumes are placed in one decision, so some host can
//! access all of them.
//!
//! Does not: reserve the placement. The fleet checks the placement again when it applies the
//! command, and the planner chooses the host.

use super::create::PlannedVolume;
use crate::{OperationError, View};
use berth_model::container::device::DEVICES_LABEL;
use berth_model::docker_socket::{DOCKER_SOCKET_LABEL, SocketMount};
use berth_model::secret::{SECRET_FILES_LABEL, SecretMount};
use berth_model::volume::{KNOWN, Mount, StorePlace, VOLUMES_LABEL};
use berth_model::{
    Bytes, ClusterId, ContainerSpec, Demand, DiskDemand, EndpointId, Explanation, Host, Volume,
    VolumePlace, VolumeStore,
};
use berth_scheduler::{Fleet, Scheduler};
use berth_scheduler_core::placement::{Guides, PlacementQuery, scan};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of hosts per datastore that are named in the error message for a refused
/// placement.
const NAMED_MAX: usize = 4;

/// Chooses a location for each of `new_volumes`, given as (name, store, size), such that some host
/// can satisfy `demand` and can reach both the new and the `existing` volumes. An NFS volume is
/// placed in the export's directory `<endpoint>/<name>`, even if that directory already contains
/// files.
pub fn choose(
    scheduler: &Scheduler,
    fleet: &Fleet,
    endpoint: EndpointId,
    demand: &Demand,
    labels: &BTreeMap<String, String>,
    existing: &[&Volume],
    new_volumes: &[(&str, &VolumeStore, Bytes)],
) -> Result<Vec<VolumePlace>, Box<Explanation>> {
    let disk =
        |(name, store, size): &(&str, &VolumeStore, Bytes)| store.place.disk_demand(name, *size);
    let new: Vec<DiskDemand> = new_volumes.iter().filter_map(disk).collect();
    let mut chosen = Vec::new();
    // Skip the placement query if every disk already has a fixed datastore.
    if new.iter().any(|disk| disk.datastore.is_none()) {
        let disks =
            new.into_iter().chain(existing.iter().filter_map(|volume| existing_disk(volume)));
        let demand = Demand { disks: disks.collect(), ..on_capable_hosts(demand) };
        let query = PlacementQuery::create(endpoint, &demand, labels, None);
        let explained = || scheduler.explain(fleet, &query, Explanation::HOSTS_MAX);
        chosen = scheduler.best_placement(&query).map_or_else(explained, Ok)?.disks;
    }
    let mut chosen = chosen.into_iter();
    let owner = fleet.endpoint(endpoint).map_or("", |found| found.name.as_str());
    let places = new_volumes.iter().map(|(name, store, _)| match &store.place {
        StorePlace::Class { folder, .. } => {
            let datastore = chosen.next().expect("the placement has a datastore for each disk");
            VolumePlace::Disk { datastore, folder: folder.clone() }
        }
        StorePlace::Datastore { datastore, folder } => {
            chosen.next();
            VolumePlace::Disk { datastore: *datastore, folder: folder.clone() }
        }
        StorePlace::Nfs(export) => {
            VolumePlace::Nfs { export: export.clone(), directory: format!("{owner}/{name}") }
        }
    });
    Ok(places.collect())
}

/// Selects a volume store for each new volume, according to `demand.cluster`. If that is unset and
/// a volume's store depends on the cluster, first chooses the best cluster and writes it to
/// `demand`.
pub fn choose_stores(
    scheduler: &Scheduler,
    view: &View,
    demand: &mut Demand,
    labels: &BTreeMap<String, String>,
    existing: &[&Volume],
    new: &mut [PlannedVolume],
) -> Result<(), OperationError> {
    let fleet = &view.fleet;
    if demand.cluster.is_none() && new.iter().any(|volume| volume.needs_cluster(view)) {
        let has_store = |id: ClusterId| {
            let own =
                fleet.cluster(id).and_then(|it| fleet.default_volume_store(view.endpoint, it));
            own.is_some_and(|(_, store)| serves(fleet, store, id))
        };
        let clusters = fleet.clusters_of(view.endpoint).map(|cluster| cluster.id);
        let clusters: BTreeSet<ClusterId> = clusters.filter(|id| has_store(*id)).collect();
        let is_candidate = |id| fleet.host(id).is_some_and(|host| clusters.contains(&host.cluster));
        let disks = existing.iter().filter_map(|volume| existing_disk(volume)).collect();
        let with_disks = Demand { disks, ..on_capable_hosts(demand) };
        let now = PlacementQuery::run(view.endpoint, &with_disks, labels, None);
        let ever = PlacementQuery::create(view.endpoint, &with_disks, labels, None);
        let best = [now, ever].into_iter().find_map(|query| {
            let best =
                Some(scheduler.best_placement(&query)?).filter(|place| is_candidate(place.host));
            best.or_else(|| scan::decide_among(fleet, &Guides::default(), &query, is_candidate))
        });
        demand.cluster = best.and_then(|place| fleet.host(place.host)).map(|host| host.cluster);
    }
    match demand.cluster {
        Some(cluster) => new.iter_mut().try_for_each(|volume| volume.use_cluster(view, cluster)),
        None => Ok(()),
    }
}

/// Whether `cluster` can use `store`. False only if the store is on a single datastore that no host
/// of the cluster reaches.
pub fn serves(fleet: &Fleet, store: &VolumeStore, cluster: ClusterId) -> bool {
    match store.place {
        StorePlace::Datastore { datastore, .. } => {
            fleet.clusters_at(datastore).any(|id| id == cluster)
        }
        StorePlace::Class { .. } | StorePlace::Nfs(_) => true,
    }
}

/// Returns a container's placement demand including its volumes and networks, as the fleet computes
/// it when applying the create.
pub fn demand(fleet: &Fleet, spec: &ContainerSpec) -> Demand {
    let (mounted, demand) = (spec.mounted(), fleet.demand_with_networks(spec));
    if mounted.is_empty() {
        return demand;
    }
    let volumes = mounted.keys().filter_map(|id| fleet.volume(*id));
    Demand { disks: volumes.filter_map(existing_disk).collect(), ..on_capable_hosts(&demand) }
}

/// Whether a host can mount all volumes of a container.
pub fn reaches(fleet: &Fleet, host: &Host, spec: &ContainerSpec) -> bool {
    let mounted = spec.mounted();
    let mut datastores = mounted.keys().filter_map(|id| fleet.volume(*id)?.datastore());
    let is_newer = |mount: Mount| mount.is_device_or_subpath();
    (mounted.is_empty() || host.facts.knows_volumes())
        && (host.facts.labels.contains_key(DEVICES_LABEL) || !spec.mounts().any(is_newer))
        && (host.facts.labels.contains_key(SECRET_FILES_LABEL)
            || SecretMount::among(&spec.volumes).next().is_none())
        && (host.facts.labels.contains_key(DOCKER_SOCKET_LABEL)
            || SocketMount::among(&spec.volumes).next().is_none())
        && datastores.all(|id| host.facts.datastores.contains_key(&id))
}

/// Returns the suffix for a placement refusal that lists where the container's volumes are stored.
/// Empty if the container has no disk volumes.
pub fn location_hint(fleet: &Fleet, spec: &ContainerSpec) -> String {
    let locations = spec.all_volumes().filter_map(|id| {
        let volume = fleet.volume(id)?;
        let datastore = fleet.datastore(volume.datastore()?)?;
        let hosts = datastore.hosts.iter().filter_map(|id| fleet.host(*id));
        let hosts = list_hosts(hosts.map(|host| host.facts.name.as_str()).collect());
        let server = if volume.is_shared() { ", where its file server must fit too" } else { "" };
        Some(format!("{} on {} ({hosts}{server})", volume.name, datastore.name))
    });
    let mut locations: Vec<String> = locations.collect();
    if locations.is_empty() {
        return String::new();
    }
    locations.sort_unstable();
    format!("; its volumes are on: {}", locations.join(", "))
}

/// Formats host names as `hosts h1, h2`, truncating a long list.
fn list_hosts(hosts: Vec<&str>) -> String {
    let more = hosts.len().saturating_sub(NAMED_MAX);
    match hosts.as_slice() {
        [] => "no host".to_owned(),
        [only] => format!("host {only}"),
        [..] if more == 0 => format!("hosts {}", hosts.join(", ")),
        [..] => format!("hosts {} and {more} more", hosts[..NAMED_MAX].join(", ")),
    }
}

/// Returns the placement constraint of an existing volume: the volume's datastore must be
/// reachable, but no additional space is needed.
fn existing_disk(volume: &Volume) -> Option<DiskDemand> {
    // A shared volume does not constrain the container's placement: only the volume's file server
    // needs to reach the datastore.
    let datastore = Some(volume.datastore().filter(|_| !volume.is_shared())?);
    Some(DiskDemand { name: volume.name.clone(), datastore, ..DiskDemand::default() })
}

fn on_capable_hosts(demand: &Demand) -> Demand {
    let mut demand = demand.clone();
    demand.host_labels.insert(VOLUMES_LABEL.to_owned(), KNOWN.to_owned());
    demand
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_host_list_is_truncated() {
        let names = ["h1", "h2", "h3", "h4", "h5", "h6"];
        let check = |count: usize| list_hosts(names[..count].to_vec());
        assert_eq!((check(0), check(1)), ("no host".to_owned(), "host h1".to_owned()));
        assert_eq!(check(4), "hosts h1, h2, h3, h4");
        assert_eq!(check(6), "hosts h1, h2, h3, h4 and 2 more");
    }
}
