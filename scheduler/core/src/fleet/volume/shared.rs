//! Shared volumes: the storage NICs of their clients, and the lifecycle of their file servers.
//!
//! ```text
//!  a client starts ─► server created ─► placed ─► running ─ no client has the volume ─► stopped ─► removed
//! ```
//!
//! Guarantees: a volume has at most one file server, and only the file server opens the disk, unless
//! a container exports it (see `file_disks`). A file server is an ordinary container VM of the volume's endpoint, so quotas, HA and migration
//! apply to it.
//!
//! Does not: run timers. The leader's controller submits `ReconcileFileServer` when it is due.

use crate::fleet::admit::invalid;
use crate::fleet::network::leases::AddressLease;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::command::NewContainer;
use berth_model::container::NetworkMode;
use berth_model::network::{MTU, NETWORKS_LABEL, NICS_MAX};
use berth_model::shared_volume::{
    self, FILE_SERVER_LABEL, SHARED_OPTION, SHARED_VOLUMES_LABEL, StorageLink, storage_links,
};
use berth_model::volume::{KNOWN, Mount};
use berth_model::{
    Bytes, ContainerId, ContainerSpec, ContainerVm, Demand, EndpointId, Extension, FeatureLevel,
    ImageId, LogDriver, MilliCpus, Network, NetworkId, Rejection, RestartPolicy, Trust, VmState,
    Volume, VolumeId, VolumeMount, VolumeState,
};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

const SERVER_CPU: MilliCpus = MilliCpus(1000);
const SERVER_MEMORY: Bytes = Bytes::mib(256);
/// Size of a file server's delta disk, which holds only the list of NFS clients.
const SERVER_DISK: Bytes = Bytes::mib(64);
const SIGTERM: u8 = 15;
const LAST_SLOT: u8 = NICS_MAX as u8 - 1;

impl Fleet {
    /// Returns the shared volumes that a container VM mounts or has mounted.
    pub fn shared_volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.indexes.shared_volumes.iter().copied()
    }

    /// Returns the volume's file server, even if it is stopped or being removed.
    pub fn file_server(&self, volume: VolumeId) -> Option<&ContainerVm> {
        let lease = AddressLease::Address(shared_volume::SERVER);
        let all = self.indexes.claimants(NetworkId::of_storage(volume), lease);
        // After a restore, an earlier file server may still await removal. Prefer the current
        // server.
        all.filter_map(|id| self.container(id))
            .filter(|vm| vm.spec.is_file_server())
            .min_by_key(|vm| matches!(vm.state, VmState::Removing { .. }))
    }

    pub fn needs_file_server(&self, volume: VolumeId) -> bool {
        let awaits_restart = |vm: &ContainerVm| {
            self.feature_level >= FeatureLevel::QUEUED_CLIENTS && self.is_recovering(vm.id)
        };
        self.volume_users(volume).any(|vm| vm.state.holds_volumes() || awaits_restart(vm))
    }

    pub(in crate::fleet) fn share_volume(&mut self, at: ApplyContext, id: VolumeId) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        if volume.state == VolumeState::Removing {
            return Err(Rejection::NoSuchVolume(id));
        }
        if volume.is_shared() || volume.datastore().is_none() {
            return Ok(Change::Nothing);
        }
        if let Some((holder, _)) = self.volume_holders(id).next() {
            let by = format!("container {}; stop it before you share the volume", holder.name);
            return Err(Rejection::InUse { what: format!("volume {}", volume.name), by });
        }
        self.atomically(|fleet| fleet.make_shared(at, id))?;
        self.note_opportunity(at.index);
        Ok(Change::VolumeChanged { volume: id })
    }

    /// Sets the volume's `shared` option, and changes the containers that mount the volume directly
    /// to mount it through its file server.
    fn make_shared(&mut self, at: ApplyContext, id: VolumeId) -> Result<(), Rejection> {
        self.redefine_volume(at, id, |volume| {
            volume.options.retain(|name, _| !name.eq_ignore_ascii_case(SHARED_OPTION));
            volume.options.insert(SHARED_OPTION.to_owned(), true.to_string());
        });
        let users: Vec<ContainerVm> = self.volume_users(id).cloned().collect();
        for vm in users {
            let mut spec = ContainerSpec::clone(&vm.spec);
            self.link_shared_volumes(at, vm.endpoint(), &mut spec)?;
            // Remove shared volumes from the demand's disks. The disks are matched by position,
            // because they are in the same order as the mounted volumes.
            let disks = vm.spec.mounted().into_keys().filter_map(|id| self.volume(id));
            let mut disks = disks.filter(|volume| volume.datastore().is_some());
            spec.demand.disks.retain(|_| disks.next().is_none_or(|volume| !volume.is_shared()));
            self.replace_spec(at, vm.id, spec);
        }
        Ok(())
    }

    /// Restores the NICs for shared volumes from the spec of a run that a host reports after a
    /// restore of the cell. Since the backup, a volume may have become shared, and a removed
    /// container VM's address on the volume's storage network may have been reused.
    pub(in crate::fleet) fn recover_storage_nics(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        reported: &ContainerSpec,
    ) {
        let nics = reported.network.attachments().into_iter().flat_map(|it| &it.nics);
        for network in nics.filter_map(|nic| nic.found.as_deref()) {
            if let Some(volume) = network.id.shared_volume() {
                self.ensure_storage_network(
                    at,
                    network.meta.endpoint,
                    volume,
                    Some(network.number),
                );
            }
        }
        for (volume, link) in storage_links(&reported.volumes) {
            if self.volume(volume).is_some_and(|it| it.datastore().is_some() && !it.is_shared()) {
                // Ignore a failure to make the volume shared. A container without a free slot for a
                // storage NIC keeps its direct mount, and the disk's lock then prevents that
                // container from opening the disk.
                let _ = self.make_shared(at, volume);
            }
            let lease = AddressLease::Address(link.address);
            let claimants = self.indexes.claimants(NetworkId::of_storage(volume), lease);
            let others: Vec<ContainerId> = claimants.filter(|other| *other != id).collect();
            for other in others {
                self.release_storage_address(at, other, volume);
            }
            self.relink(at, id, volume, link);
        }
    }

    /// Frees a container VM's address on the volume's storage network. A container that mounts the
    /// volume gets another address; a file server VM is removed instead.
    pub(super) fn release_storage_address(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        volume: VolumeId,
    ) {
        let own = self.container(id).and_then(|vm| storage_links(&vm.spec.volumes).remove(&volume));
        let Some(own) = own else { return };
        if self.container(id).is_some_and(|vm| vm.spec.is_file_server()) {
            // Ignore the error if the file server is already being removed.
            let _ = self.remove_container(at, id, true);
        } else if let Some(address) =
            self.free_storage_address(volume, shared_volume::WRITERS.contains(own.address))
        {
            self.relink(at, id, volume, StorageLink { address, ..own });
        }
    }

    /// Replaces the storage NIC that a container VM has for the volume.
    pub(super) fn relink(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        volume: VolumeId,
        link: StorageLink,
    ) {
        let Some(vm) = self.container(id) else { return };
        if let Some(own) =
            storage_links(&vm.spec.volumes).remove(&volume).filter(|own| *own != link)
        {
            let mut spec = ContainerSpec::clone(&vm.spec);
            set_link(&mut spec, volume, link);
            if own.is_client() != link.is_client() {
                self.update_disk_demand(&mut spec);
            }
            self.replace_spec(at, id, spec);
        }
    }

    pub(in crate::fleet) fn replace_spec(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        spec: ContainerSpec,
    ) {
        let Some(before) = self.container(id).map(hash::container_creation) else { return };
        self.hash.take(before);
        self.change_container(at, id, |vm| vm.spec = Arc::new(spec));
        if let Some(after) = self.container(id).map(hash::container_creation) {
            self.hash.add(after);
        }
    }

    /// Adds a storage NIC to the spec for each shared volume that the spec still mounts directly.
    pub(in crate::fleet) fn link_shared_volumes(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        spec: &mut ContainerSpec,
    ) -> Result<(), Rejection> {
        for (id, writes) in spec.mounted() {
            let volume = self.volume(id).filter(|it| it.is_shared() && it.endpoint() == endpoint);
            if volume.is_none() {
                continue;
            }
            let address = match spec.is_file_server() {
                true => shared_volume::SERVER,
                false => self
                    .free_storage_address(id, writes)
                    .ok_or_else(|| self.no_storage_address(id))?,
            };
            let slot = free_slot(spec)?;
            set_link(spec, id, StorageLink { address, slot });
            for label in [NETWORKS_LABEL, SHARED_VOLUMES_LABEL] {
                spec.demand.host_labels.insert(label.to_owned(), KNOWN.to_owned());
            }
            self.ensure_storage_network(at, endpoint, id, None);
        }
        Ok(())
    }

    fn no_storage_address(&self, id: VolumeId) -> Rejection {
        let rule = "it has the maximum number of containers; remove those that are unused";
        invalid("shared volume", self.volume(id).map_or("", |volume| &volume.name), rule)
    }

    fn free_storage_address(&self, volume: VolumeId, writes: bool) -> Option<Ipv4Addr> {
        let range = if writes { shared_volume::WRITERS } else { shared_volume::READERS };
        let network = NetworkId::of_storage(volume);
        let is_free = |address: &Ipv4Addr| {
            *address > shared_volume::SERVER
                && self.indexes.claimants(network, AddressLease::Address(*address)).next().is_none()
        };
        range.addresses().map(Ipv4Addr::from).find(is_free)
    }

    /// Creates the volume's storage network if it does not exist. After a restore, `number` is the
    /// network number that hosts already use.
    fn ensure_storage_network(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        volume: VolumeId,
        number: Option<u32>,
    ) {
        let id = NetworkId::of_storage(volume);
        if self.networks.contains_key(&id) {
            return;
        }
        let network = Network {
            id,
            // The spaces in this name prevent a conflict with user-defined networks, whose names
            // cannot contain spaces.
            name: format!("storage network of {volume}"),
            subnet: shared_volume::SUBNET,
            gateway: shared_volume::GATEWAY,
            range: shared_volume::SUBNET,
            reserved: BTreeMap::new(),
            internal: true,
            mtu: MTU,
            planned: false,
            options: BTreeMap::new(),
            meta: at.meta(endpoint, BTreeMap::new()),
            number: self.number_or_free(number, at.index),
            trust: Trust::Open,
            subnet6: None,
            outer: None,
        };
        self.add_network(at, network);
    }

    pub(in crate::fleet) fn reconcile_file_server(
        &mut self,
        at: ApplyContext,
        volume: VolumeId,
    ) -> Answer {
        self.touchable_volume(at, volume)?;
        if self.needs_file_server(volume) {
            return self.start_file_server(at, volume);
        }
        if self.file_server(volume).is_some_and(|server| server.is_in_use(at.time)) {
            return Ok(Change::Nothing);
        }
        match self.file_server(volume).map(|vm| (vm.id, &vm.state)) {
            None | Some((_, VmState::Removing { .. })) => Ok(Change::Nothing),
            Some((id, VmState::Starting { .. } | VmState::Running { .. })) => {
                self.stop_container(at, id, None)
            }
            Some((id, _)) if self.has_safeguards() && self.is_server_awaited(volume) => {
                self.stop_container(at, id, None)
            }
            Some((id, _)) => self.remove_container(at, id, true),
        }
    }

    pub(in crate::fleet) fn start_file_server(&mut self, at: ApplyContext, id: VolumeId) -> Answer {
        let change = self.ensure_file_server(at, id)?;
        if let Some(server) = self.file_server(id).map(|server| server.id) {
            self.inherit_priority(at, server);
        }
        Ok(change)
    }

    fn ensure_file_server(&mut self, at: ApplyContext, id: VolumeId) -> Answer {
        if self.is_exported_by_container(id) {
            return Ok(Change::Nothing);
        }
        if let Some(stopped) = self.exporting_container(id).map(|vm| vm.id) {
            return self.atomically(|fleet| {
                fleet.release_storage_address(at, stopped, id);
                if fleet.exporting_container(id).is_some() {
                    return Err(fleet.no_storage_address(id));
                }
                fleet.create_file_server(at, id)
            });
        }
        let Some(server) = self.file_server(id) else { return self.create_file_server(at, id) };
        match server.state {
            VmState::Starting { stop: Some(_), .. } | VmState::Running { stop: Some(_), .. } => {
                self.restart_container(at, server.id, None)
            }
            VmState::Created | VmState::Exited { .. } => self.start_container(at, server.id),
            VmState::Pending { .. }
            | VmState::Waiting { .. }
            | VmState::Starting { .. }
            | VmState::Running { .. }
            | VmState::Removing { .. } => Ok(Change::Nothing),
        }
    }

    fn create_file_server(&mut self, at: ApplyContext, id: VolumeId) -> Answer {
        let volume = self.volume(id).filter(|volume| volume.is_shared());
        let volume = volume.ok_or(Rejection::NoSuchVolume(id))?;
        // Put the file server's delta disk on the volume's datastore if several hosts reach that
        // datastore. The delta disk stores the list of NFS clients, which can reclaim their locks
        // after a failover only if that list survives.
        let datastore = volume.datastore().and_then(|id| self.datastore(id));
        let datastore = datastore.filter(|it| it.hosts.len() > 1).map(|it| it.id);
        let demand = Demand { datastore, ..server_demand() };
        let digest = Sha256::new()
            .chain_update(id.as_bytes())
            .chain_update(at.index.to_be_bytes())
            .chain_update(at.time.0.to_be_bytes());
        let server = ContainerId::from_bytes(digest.finalize().into());
        let new = NewContainer {
            id: server,
            name: format!("file-server-{}", server.short()),
            spec: server_spec(volume, demand),
            labels: BTreeMap::new(),
            reservation: None,
        };
        let at = ApplyContext { endpoint: volume.endpoint(), ..at };
        self.admit_container(at, new, Extension::EMPTY)
    }

    /// Removes the file server and the storage network of a volume that is being removed and
    /// therefore has no clients.
    pub(super) fn remove_file_server(&mut self, at: ApplyContext, volume: VolumeId) {
        if let Some(server) = self.file_server(volume).map(|vm| vm.id) {
            // Ignore the error if the file server is already being removed.
            let _ = self.remove_container(at, server, true);
        }
        self.drop_network(at, NetworkId::of_storage(volume));
    }
}

pub(super) fn set_link(spec: &mut ContainerSpec, volume: VolumeId, link: StorageLink) {
    let linked = spec.mounts().map(|mount| match mount {
        Mount::Volume(it) if it.volume == volume => {
            Mount::Volume(VolumeMount { link: Some(link), ..it })
        }
        other @ (Mount::Volume(_)
        | Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Device(_)
        | Mount::Copy(_)
        | Mount::Secret(_)
        | Mount::Socket(_)) => other,
    });
    spec.volumes = linked.map(|mount| mount.text()).collect();
}

/// Returns the slot for a new storage NIC. Storage NICs take the highest slots, and other NICs the
/// lowest.
fn free_slot(spec: &ContainerSpec) -> Result<u8, Rejection> {
    let lowest = storage_links(&spec.volumes).values().map(|link| link.slot).min();
    let slot = lowest.map_or(LAST_SLOT, |slot| slot.saturating_sub(1));
    let mut nics = spec.network.attachments().into_iter().flat_map(|it| &it.nics);
    if slot == 0 || nics.any(|nic| nic.slot >= slot) {
        return Err(too_many_nics());
    }
    Ok(slot)
}

pub(in crate::fleet) fn too_many_nics() -> Rejection {
    let rule =
        format!("at most {NICS_MAX} are allowed, of which {LAST_SLOT} can be shared volumes");
    invalid("number of networks and shared volumes", &(NICS_MAX + 1).to_string(), &rule)
}

pub(super) fn server_demand() -> Demand {
    Demand { cpu: SERVER_CPU, memory: SERVER_MEMORY, disk: SERVER_DISK, ..Demand::default() }
}

pub(super) fn server_spec(volume: &Volume, demand: Demand) -> ContainerSpec {
    let mount = VolumeMount {
        alias: None,
        volume: volume.id,
        path: format!("/{}", shared_volume::DIRECTORY),
        read_only: false,
        copy: false,
        keep: true,
        subpath: String::new(),
        link: None,
        found: None,
    };
    ContainerSpec {
        image: ImageId::NONE,
        image_reference: "none".to_owned(),
        entrypoint: Vec::new(),
        command: vec!["nfsd".to_owned()],
        environment: Vec::new(),
        working_directory: String::new(),
        user: String::new(),
        hostname: volume.id.serial(),
        domain_name: String::new(),
        tty: false,
        open_stdin: false,
        stdin_once: false,
        stop_signal: SIGTERM,
        stop_timeout_seconds: None,
        demand,
        network: NetworkMode::None,
        auto_remove: false,
        volumes: vec![Mount::Volume(mount).text()],
        exposed_ports: Vec::new(),
        extra_hosts: Vec::new(),
        dns: Vec::new(),
        dns_search: Vec::new(),
        shm_size: Bytes::ZERO,
        labels: [(FILE_SERVER_LABEL.to_owned(), volume.name.clone())].into(),
        confinement: None,
        restart: RestartPolicy::Always,
        health: None,
        log: LogDriver::default(),
        docker_request: String::new(),
    }
}
