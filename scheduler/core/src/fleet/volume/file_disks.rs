//! File disks in the fleet: the routing of bind mounts to them, and their direct attachment. See
//! [`berth_model::file_disk`].
//!
//! ```text
//!  client ── starts as the only user ──► attached ─┬─ stopped while another user runs ─┬─► client
//!                                                  └─ no host has room ────────────────┘
//! ```
//!
//! Guarantees: all containers mount a path from the same volume. Either a file server or one
//! container has the server's address, and only that VM opens the disk. Attaching a disk removes no
//! host from the hosts that reach the container's disks.

use super::is_reported_destroyed;
use crate::fleet::admit::invalid;
use crate::fleet::network::leases::AddressLease;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::command::NewVolume;
use berth_model::file_disk::{self, FILE_DISKS_LABEL, NAME_PREFIX};
use berth_model::files::{is_within, overlap};
use berth_model::shared_volume::{SERVER, StorageLink, storage_links};
use berth_model::volume::{KNOWN, Mount, VOLUMES_LABEL};
use berth_model::{
    ContainerId, ContainerSpec, ContainerVm, Demand, DiskDemand, EndpointId, FeatureLevel,
    NetworkId, Rejection, VmState, Volume, VolumeId, VolumeMount,
};
use std::collections::BTreeMap;

impl Fleet {
    /// Returns the endpoint's file disks by directory, so an outer directory precedes an inner one.
    pub fn file_disks(&self, endpoint: EndpointId) -> BTreeMap<&str, &Volume> {
        if self.feature_level < FeatureLevel::FILE_DISKS {
            return BTreeMap::new();
        }
        let named = self.names.volumes.range((endpoint, NAME_PREFIX.to_owned())..);
        let named = named
            .take_while(|((owner, name), _)| *owner == endpoint && name.starts_with(NAME_PREFIX));
        let volumes = named.filter_map(|(_, id)| self.volume(*id)).filter(|it| it.is_shared());
        volumes.filter_map(|volume| Some((volume.file_disk_directory()?, volume))).collect()
    }

    /// Returns the container that has the server's address on the volume's storage network. It has
    /// the disk attached whenever it runs.
    pub fn exporting_container(&self, volume: VolumeId) -> Option<&ContainerVm> {
        let all =
            self.indexes.claimants(NetworkId::of_storage(volume), AddressLease::Address(SERVER));
        all.filter_map(|id| self.container(id)).find(|vm| !vm.spec.is_file_server())
    }

    /// Whether the volume's exporting container runs, or is about to run again after a failure.
    pub(super) fn is_exported_by_container(&self, volume: VolumeId) -> bool {
        let exporter = self.exporting_container(volume);
        exporter.is_some_and(|vm| vm.state.holds_volumes() || self.is_recovering(vm.id))
    }

    /// Returns a container with a bind mount of `directory`, of a path in it or of an ancestor.
    pub fn container_binding(&self, endpoint: EndpointId, directory: &str) -> Option<&ContainerVm> {
        let binds = |mount: Mount| {
            self.bind_source(&mount).is_some_and(|source| overlap(source, directory))
        };
        let mut containers =
            self.containers_of(endpoint).filter(|vm| !is_reported_destroyed(&vm.state));
        containers.find(|vm| vm.spec.mounts().any(binds))
    }

    fn bind_source<'a>(&self, mount: &'a Mount) -> Option<&'a str> {
        match mount {
            Mount::Copy(copy) => (!copy.is_time_zone()).then_some(&copy.source),
            Mount::Volume(mount) => {
                let is_store = self.volume(mount.volume).is_some_and(Volume::holds_pushed_files);
                mount.pushed_path().filter(|_| is_store)
            }
            Mount::Own(_)
            | Mount::Unknown(_)
            | Mount::Device(_)
            | Mount::Secret(_)
            | Mount::Socket(_) => None,
        }
    }

    /// Refuses a new file disk whose directory a container already mounts from another volume.
    pub(super) fn check_file_disk(
        &self,
        at: ApplyContext,
        new: &NewVolume,
    ) -> Result<(), Rejection> {
        let directory = file_disk::directory_of(&new.name, &new.options);
        let Some(directory) = directory.filter(|_| self.feature_level >= FeatureLevel::FILE_DISKS)
        else {
            return Ok(());
        };
        if self.file_disks(at.endpoint).contains_key(directory) {
            return Err(invalid("directory", directory, "it already has a file disk"));
        }
        match self.container_binding(at.endpoint, directory) {
            None => Ok(()),
            Some(vm) => Err(Rejection::InUse {
                what: format!("directory {directory}"),
                by: format!("container {}", vm.name),
            }),
        }
    }

    /// Points each bind mount of a new container at the volume that stores its source, and adds a
    /// mount for each file disk below a source.
    pub(in crate::fleet) fn route_binds(&self, endpoint: EndpointId, spec: &mut ContainerSpec) {
        let disks = self.file_disks(endpoint);
        if disks.is_empty() {
            return;
        }
        let mut mounts: Vec<Mount> = spec.mounts().collect();
        let mut nested = Vec::new();
        for index in 0..mounts.len() {
            let Some(source) = self.bind_source(&mounts[index]).map(str::to_owned) else {
                continue;
            };
            let live = match &mounts[index] {
                Mount::Volume(mount) => mount.clone(),
                copy @ (Mount::Copy(_)
                | Mount::Own(_)
                | Mount::Unknown(_)
                | Mount::Device(_)
                | Mount::Secret(_)
                | Mount::Socket(_)) => VolumeMount::of_pushed(
                    VolumeId::from_bytes([0; 16]),
                    &source,
                    copy.path().to_owned(),
                    true,
                ),
            };
            for (directory, disk) in
                disks.iter().filter(|(it, _)| is_within(it, &source) && **it != source)
            {
                let path = format!("{}{}", live.path, &directory[source.len()..]);
                let tmpfs = spec.confinement().tmpfs.iter().map(|it| it.path.as_str());
                let hides = |other: &str| {
                    other != live.path && is_within(other, &live.path) && is_within(&path, other)
                };
                if !mounts.iter().map(Mount::path).chain(tmpfs).any(hides) {
                    nested.push(VolumeMount::of_pushed(disk.id, directory, path, live.read_only));
                }
            }
            if let Some(directory) = file_disk::owner(disks.keys().copied(), &source) {
                mounts[index] = Mount::Volume(VolumeMount { volume: disks[directory].id, ..live });
            }
        }
        mounts.extend(nested.into_iter().map(Mount::Volume));
        spec.volumes = mounts.iter().map(Mount::text).collect();
    }

    /// Attaches the file disks that only this container mounts to its VM. Call this at a start.
    pub(in crate::fleet) fn attach_file_disks(&mut self, at: ApplyContext, id: ContainerId) {
        let links = self.container(id).map(|vm| storage_links(&vm.spec.volumes));
        for (volume, link) in links.into_iter().flatten().filter(|(_, link)| link.is_client()) {
            if self.container(id).is_some_and(|vm| self.may_attach(vm, volume)) {
                self.relink(at, id, volume, StorageLink { address: SERVER, ..link });
            }
        }
    }

    /// Hands the file disks of a container that finds no host to file servers, so that the disks tie
    /// it to no datastore and other containers need not wait for it. Returns false, and changes
    /// nothing, if it has none or if a file server cannot be created.
    pub(in crate::fleet) fn detach_file_disks(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
    ) -> bool {
        let volumes = self.container(id).map(detachable_file_disks).unwrap_or_default();
        let detach = |fleet: &mut Fleet| {
            for volume in &volumes {
                fleet.release_storage_address(at, id, *volume);
                fleet.start_file_server(at, *volume)?;
            }
            Ok(())
        };
        !volumes.is_empty()
            && self.atomically(detach).is_ok()
            && volumes.iter().all(|volume| self.exporting_container(*volume).is_none())
    }

    fn may_attach(&self, vm: &ContainerVm, id: VolumeId) -> bool {
        let volume = self.volume(id).filter(|it| it.file_disk_directory().is_some());
        let Some(volume) = volume.filter(|_| self.feature_level >= FeatureLevel::FILE_DISKS) else {
            return false;
        };
        let writes = |mount| matches!(mount, Mount::Volume(it) if it.volume == id && !it.read_only);
        let hosts_of = |id| self.datastore(id).map(|datastore| &datastore.hosts);
        let others = vm.spec.demand.disks.iter().filter_map(|disk| hosts_of(disk.datastore?));
        let others: Vec<_> = others.collect();
        let (Some(delta), Some(reaching)) = (vm.datastore, volume.datastore().and_then(hosts_of))
        else {
            return false;
        };
        let mut hosts =
            self.hosts_at(delta).filter(|host| others.iter().all(|it| it.contains(&host.id)));
        vm.spec.mounts().any(writes)
            && vm.spec.demand.disks.len() < Demand::DISKS_MAX
            && volume.work().is_none()
            && self.volume_users(id).all(|user| user.id == vm.id)
            && self.file_server(id).is_none()
            && hosts.all(|host| {
                reaching.contains(&host.id) && host.facts.labels.contains_key(FILE_DISKS_LABEL)
            })
    }

    /// Brings a container's demand in line with the disks that its spec attaches.
    pub(super) fn update_disk_demand(&self, spec: &mut ContainerSpec) {
        let volumes = spec.mounted().into_keys().filter_map(|id| self.volume(id));
        let disks = volumes.filter_map(|volume| {
            let (name, datastore) = (volume.name.clone(), Some(volume.datastore()?));
            Some(DiskDemand { name, datastore, ..DiskDemand::default() })
        });
        spec.demand.disks = disks.collect();
        spec.demand.host_labels.remove(FILE_DISKS_LABEL);
        if spec.exported_volumes().next().is_some() {
            for label in [FILE_DISKS_LABEL, VOLUMES_LABEL] {
                spec.demand.host_labels.insert(label.to_owned(), KNOWN.to_owned());
            }
        }
    }
}

/// The file disks that a refusal of this container VM hands to file servers.
pub(crate) fn detachable_file_disks(vm: &ContainerVm) -> Vec<VolumeId> {
    if !matches!(vm.state, VmState::Waiting { .. }) || vm.spec.is_file_server() {
        return Vec::new();
    }
    vm.spec.exported_volumes().map(|(volume, _)| volume).collect()
}
