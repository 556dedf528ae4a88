//! Version 5 of the snapshot, frozen once it is released: version 4, followed by additional
//! container VM fields, volumes and networks.

use super::super::Fleet;
use super::super::format::FormatError;
use super::v4;
use crate::fleet::cluster::availability::{Availability, StoredAvailability};
use crate::fleet::container::migrations::StoredMigrations;
use berth_model::{
    ContainerId, DatastoreId, EndpointId, HostId, Network, Timestamp, Volume, VolumeSchedule,
    VolumeStore,
};
use berth_wire::codec;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(super) const VERSION: u16 = 5;

pub(super) type SnapshotIn = (v4::SnapshotIn, Vec<ContainerExtras>, Storage);

/// The fields of container VMs that version 4 lacks. Only container VMs that use them are listed,
/// in id order.
#[derive(Serialize, Deserialize)]
pub(super) struct ContainerExtras {
    container: ContainerId,
    comes_back: bool,
    ended_before: Option<Timestamp>,
    failed_on: Box<[(HostId, u32)]>,
}

/// Volumes, networks and the other state that version 5 adds. Each list is in id order.
#[derive(Serialize, Deserialize)]
pub(super) struct Storage {
    volumes: Vec<Arc<Volume>>,
    /// Volume stores, with their endpoint and label.
    stores: Vec<(EndpointId, String, Arc<VolumeStore>)>,
    /// Datastores in maintenance.
    shut: Vec<DatastoreId>,
    /// Volume schedules, with their endpoint and name.
    schedules: Vec<(EndpointId, String, Arc<VolumeSchedule>)>,
    networks: Vec<Arc<Network>>,
    availability: StoredAvailability,
    migrations: StoredMigrations,
}

impl Storage {
    fn of(fleet: &Fleet) -> Storage {
        let stores = fleet.volume_stores.iter();
        let stores =
            stores.map(|((owner, label), store)| (*owner, label.clone(), Arc::clone(store)));
        let shut = fleet.datastores().filter(|datastore| datastore.maintenance);
        let schedules = fleet.volume_schedules.iter();
        let schedules =
            schedules.map(|((owner, name), schedule)| (*owner, name.clone(), Arc::clone(schedule)));
        Storage {
            volumes: fleet.volumes.values().cloned().collect(),
            stores: stores.collect(),
            shut: shut.map(|datastore| datastore.id).collect(),
            schedules: schedules.collect(),
            networks: fleet.networks.values().cloned().collect(),
            availability: fleet.availability.for_snapshot(),
            migrations: fleet.migrations.stored(),
        }
    }

    fn load_into(self, fleet: &mut Fleet) -> Result<(), FormatError> {
        fleet.volumes = self.volumes.into_iter().map(|volume| (volume.id, volume)).collect();
        let stores = self.stores.into_iter();
        fleet.volume_stores = stores.map(|(owner, label, store)| ((owner, label), store)).collect();
        let schedules = self.schedules.into_iter();
        fleet.volume_schedules =
            schedules.map(|(owner, name, schedule)| ((owner, name), schedule)).collect();
        fleet.networks = self.networks.into_iter().map(|network| (network.id, network)).collect();
        fleet.availability = Availability::from_snapshot(self.availability);
        fleet.migrations = self.migrations.into();
        for id in self.shut {
            let datastore = fleet.datastores.get_mut(&id).ok_or_else(|| {
                FormatError::Contradiction(format!(
                    "{id} is listed as in maintenance but does not exist"
                ))
            })?;
            Arc::make_mut(datastore).maintenance = true;
        }
        Ok(())
    }
}

pub(super) fn encode(fleet: &Fleet) -> Vec<u8> {
    let vms = fleet
        .containers()
        .filter(|vm| vm.comes_back || vm.ended_before.is_some() || !vm.failed_on.is_empty());
    let extras = vms.map(|vm| ContainerExtras {
        container: vm.id,
        comes_back: vm.comes_back,
        ended_before: vm.ended_before,
        failed_on: vm.failed_on.clone(),
    });
    let extras: Vec<ContainerExtras> = extras.collect();
    let mut payload = v4::encode(fleet);
    payload.extend(codec::encode(&(extras, Storage::of(fleet))));
    payload
}

/// Decodes a fleet, without rebuilding its names and indexes.
pub(super) fn decode(payload: &[u8]) -> Result<Fleet, FormatError> {
    fleet_of(codec::decode(payload, payload.len())?)
}

pub(super) fn fleet_of((read, extras, storage): SnapshotIn) -> Result<Fleet, FormatError> {
    let mut fleet = v4::fleet_of(read)?;
    for ContainerExtras { container, comes_back, ended_before, failed_on } in extras {
        let vm = fleet.containers.get_mut(&container).ok_or_else(|| {
            FormatError::Contradiction(format!(
                "container VM {container} has run data but does not exist"
            ))
        })?;
        let vm = Arc::make_mut(vm);
        vm.comes_back = comes_back;
        vm.ended_before = ended_before;
        vm.failed_on = failed_on;
    }
    storage.load_into(&mut fleet)?;
    Ok(fleet)
}
