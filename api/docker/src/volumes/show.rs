//! Volumes as `docker volume` shows them.

use berth_api_operations::volumes::owners::VolumeOwners;
use berth_docker_notation::time;
use berth_model::{Bytes, HostState, Volume, VolumeId, VolumePlace};
use berth_scheduler::Fleet;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Renders a volume. Create, list and inspect all use this form, because clients compare their
/// responses.
pub fn summary(fleet: &Fleet, volume: &Volume) -> Value {
    // Like Docker Engine, render an empty map as `null`.
    let map_or_null = |pairs: &BTreeMap<String, String>| match pairs.is_empty() {
        true => Value::Null,
        false => json!(pairs),
    };
    let creation = volume.creation();
    json!({
        "Name": volume.name,
        "Driver": creation.driver,
        "Mountpoint": mountpoint(fleet, volume),
        "CreatedAt": time::show(volume.meta.created_at),
        "Labels": map_or_null(&creation.labels),
        // To a client, the endpoint is a single engine.
        "Scope": "local",
        "Options": map_or_null(&creation.options),
    })
}

/// Returns the volume's location for Docker's `Mountpoint` field. The value is not a path in the
/// client's file system.
pub fn mountpoint(fleet: &Fleet, volume: &Volume) -> String {
    match &volume.place {
        VolumePlace::Disk { datastore, folder } => {
            let datastore = fleet.datastore(*datastore).map_or("", |found| found.name.as_str());
            format!("{datastore}:volumes/{folder}/{}", volume.id)
        }
        VolumePlace::Nfs { export, directory } => {
            format!("{}:{}/{directory}", export.server, export.path.trim_end_matches('/'))
        }
    }
}

/// Returns the berth-specific `Status` field of a volume. The status lists in `hosts` the connected
/// hosts that reach the volume's datastore; without such a host, no container that mounts the disk
/// can start.
///
/// Only `docker volume inspect` includes this status, as with a driver's status in Docker Engine,
/// because some clients cannot parse a volume list that contains it.
pub fn status(fleet: &Fleet, volume: &Volume) -> Value {
    let datastore = volume.datastore().and_then(|id| fleet.datastore(id));
    let hosts = datastore.iter().flat_map(|found| found.hosts.iter());
    let hosts = hosts.filter_map(|id| fleet.host(*id));
    let connected = hosts.filter(|host| matches!(host.state, HostState::Connected { .. }));
    let users = || fleet.volume_users(volume.id);
    // `holder` is the container that has the disk attached. An NFS volume has none, because many
    // containers can mount it at once.
    let holder =
        fleet.direct_users(volume.id).find(|vm| datastore.is_some() && vm.state.holds_volumes());
    json!({
        "store": volume.store,
        "capacity": volume.size.0,
        "datastore": datastore.map(|found| &found.name),
        "hosts": connected.map(|host| &host.facts.name).collect::<Vec<_>>(),
        "state": volume.state.name(),
        "shared": volume.is_shared(),
        "snapshots": volume.snapshots.len(),
        "labels": volume.meta.labels,
        "options": berth_model::volume_creation::effective_options(&volume.options),
        "holder": holder.map(|vm| &vm.name),
        "users": users().map(|vm| &vm.name).collect::<Vec<_>>(),
    })
}

/// Renders a volume's `UsageData`. Docker uses -1 for an unknown size.
pub fn usage(fleet: &Fleet, volume: &Volume, sizes: &BTreeMap<VolumeId, Bytes>) -> Value {
    let size = sizes.get(&volume.id).map_or(json!(-1), |size| json!(size.0));
    // Clients count a volume without references as reclaimable.
    let references = match fleet.volume_users(volume.id).count() {
        0 => usize::from(VolumeOwners::of(fleet, volume.endpoint()).is_used(volume)),
        users => users,
    };
    json!({"Size": size, "RefCount": references})
}
