//! The networks and addresses of a container VM.
//!
//! ```text
//!  CreateContainer, ConnectContainer ─► requested or allocated, in its spec
//!                                         └─ DisconnectContainer, rm ─► gone
//! ```
//!
//! Guarantees: a NIC keeps its address and its MAC, also while its container VM is stopped.
//!
//! Does not: choose between several NICs with the same address (`leases`), locate NICs
//! (`neighbours`), or apply the rules of external networks (`external`).

use super::external::{mac_of_id, uses_dhcp};
use super::leases::AddressLease;
use crate::fleet::admit::invalid;
use crate::fleet::volume::shared::too_many_nics;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::container::NetworkMode;
use berth_model::network::{GATEWAY_MAC, NICS_MAX, mac_of};
use berth_model::{
    Attachments, ContainerId, ContainerSpec, ContainerVm, EndpointId, Network, NetworkId, Nic,
    PublishedPort, Rejection, VmState,
};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Maximum number of published ports per container VM. Each published port costs a search for a
/// free host port at every start, and is served by every host.
const PORTS_MAX: usize = 256;
/// Maximum bytes of aliases and links per NIC. They are sent to every host with a container VM on
/// the network.
const NAMES_MAX: usize = 4 << 10;
/// Maximum total bytes of text in a container VM's spec and in the definitions of its networks.
/// After a restore, the VM's node reports both in one command, which is limited to 1 MiB.
const TEXT_MAX: usize = 896 << 10;

impl Fleet {
    /// Allocates the NICs of a new container VM, and makes its demand require a host whose node and
    /// switch support networks.
    pub(in crate::fleet) fn attach(
        &mut self,
        id: ContainerId,
        endpoint: EndpointId,
        spec: &mut ContainerSpec,
    ) -> Result<(), Rejection> {
        let NetworkMode::Attached(attachments) = &mut spec.network else { return Ok(()) };
        let mut nics = std::mem::take(&mut attachments.nics);
        // Give external networks the lowest NIC slots. An external network needs the least support
        // from the host when it is on the VM's first NIC.
        nics.sort_by_key(|nic| !self.is_external(nic.network));
        for nic in nics {
            if attachments.nics.iter().any(|other| other.network == nic.network) {
                let network = nic.network.to_string();
                return Err(invalid(
                    "list of networks",
                    &network,
                    "each network may appear only once",
                ));
            }
            let slot = free_slot(&attachments.nics)?;
            let nic = self.allocate_nic(id, endpoint, nic, false)?;
            attachments.nics.push(Nic { slot, ..nic });
        }
        if attachments.ports.len() > PORTS_MAX {
            let (number, rule) =
                (attachments.ports.len(), format!("at most {PORTS_MAX} are allowed"));
            return Err(invalid("number of published ports", &number.to_string(), &rule));
        }
        for port in &mut attachments.ports {
            check_port(port)?;
            port.taken = 0;
        }
        self.check_own_ports(attachments)?;
        attachments.uplinks = self.add_network_demand(attachments, &mut spec.demand);
        spec.network.attachments().map_or(Ok(()), |own| self.check_text(spec, own))
    }

    /// Checks that the spec with these networks is small enough for a node to report it after a
    /// restore.
    fn check_text(&self, spec: &ContainerSpec, own: &Attachments) -> Result<(), Rejection> {
        let counted = spec.network.attachments().map_or(0, Attachments::text_bytes);
        let text = spec.text_bytes() - counted + self.with_networks(own).text_bytes();
        if text <= TEXT_MAX {
            return Ok(());
        }
        let what = "size of the container's configuration and network settings";
        Err(invalid(what, &text.to_string(), &format!("must be at most {TEXT_MAX} bytes in total")))
    }

    pub(in crate::fleet) fn connect_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        nic: Nic,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        self.check_not_migrating(vm, "be connected to a network")?;
        let before = attachments_to_change(vm)?.clone();
        let mut attachments = before.clone();
        if attachments.nics.iter().any(|other| other.network == nic.network) {
            let what = format!("network {}", self.name_of_network(nic.network));
            let by = format!("container {}, which is already connected to it", vm.name);
            return Err(Rejection::InUse { what, by });
        }
        self.check_host_has_uplink(vm, nic.network)?;
        let (mut slot, endpoint) = (free_slot(&attachments.nics)?, vm.endpoint());
        if vm.spec.storage_nics().any(|nic| nic.slot == slot) {
            return Err(too_many_nics());
        }
        let is_up = vm.state.holds_volumes();
        if vm.state.charged().is_none()
            && self.is_external(nic.network)
            && let Some(first) = attachments.nics.iter_mut().find(|other| other.slot == 0)
            && !self.is_external(first.network)
        {
            std::mem::swap(&mut first.slot, &mut slot);
        }
        let nic = self.allocate_nic(id, endpoint, nic, is_up)?;
        attachments.nics.push(Nic { slot, ..nic });
        self.move_ports(id, &before, &mut attachments)?;
        self.check_own_ports(&attachments)?;
        if let Some(vm) = self.container(id) {
            self.check_text(&vm.spec, &attachments)?;
        }
        self.rewire(at, id, attachments);
        Ok(Change::ContainerChanged { container: id })
    }

    /// Disconnects a container VM from a network, even if the network has been removed or is the
    /// container's last network.
    pub(in crate::fleet) fn disconnect_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        network: NetworkId,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        self.check_not_migrating(vm, "be disconnected from a network")?;
        let before = attachments_to_change(vm)?.clone();
        let mut attachments = before.clone();
        attachments.nics.retain(|nic| nic.network != network);
        if attachments.nics.len() == before.nics.len() {
            let what = format!("network of container {}", vm.name);
            let rule = "the container is not connected to it";
            return Err(invalid(&what, &self.name_of_network(network), rule));
        }
        self.move_ports(id, &before, &mut attachments)?;
        self.rewire(at, id, attachments);
        Ok(Change::ContainerChanged { container: id })
    }

    /// Rebuilds the attachments of a container VM of `endpoint` from its node's report. Recreates
    /// networks that were lost in a restore. Allocates new addresses and ports in place of any that
    /// another VM has taken since.
    pub(in crate::fleet) fn recall_attachments(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        endpoint: EndpointId,
        reported: &Attachments,
    ) -> Attachments {
        let mut restored =
            Attachments { uplinks: reported.uplinks.clone(), ..Attachments::default() };
        for nic in &reported.nics {
            let is_duplicate = |other: &Nic| other.network == nic.network || other.slot == nic.slot;
            if nic.network.shared_volume().is_some()
                || usize::from(nic.slot) >= NICS_MAX
                || restored.nics.iter().any(is_duplicate)
            {
                continue;
            }
            if let Some(found) = &nic.found {
                self.recall_network(at, endpoint, found);
            }
            let address = Ipv4Addr::UNSPECIFIED;
            let fresh = Nic { address, fixed: false, mac: [0; 6], ..nic.clone() };
            let allocated = self.allocate_nic(id, endpoint, nic.clone(), true);
            restored
                .nics
                .extend(allocated.or_else(|_| self.allocate_nic(id, endpoint, fresh, true)));
        }
        for port in reported.ports.iter().filter(|port| check_port(port).is_ok()) {
            let taken = self.recall_port(id, port, &restored);
            restored.ports.push(PublishedPort { taken, ..port.clone() });
        }
        restored
    }

    /// Like [`Self::recall_attachments`], for a container VM that the restored cell still has.
    pub(in crate::fleet) fn recall_nics(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        reported: &ContainerSpec,
    ) {
        self.recover_storage_nics(at, id, reported);
        let Some(vm) = self.container(id) else { return };
        let endpoint = vm.endpoint();
        let Some(own) = vm.spec.network.attachments().cloned() else { return };
        let reported = reported.network.attachments().unwrap_or(&own);
        let restored = self.recall_attachments(at, id, endpoint, reported);
        if restored != own {
            self.rewire(at, id, restored);
        }
    }

    /// Replaces a container VM's NICs and published ports, and updates the uplinks that its demand
    /// requires of a host. Uplinks that the client requested explicitly stay in the demand.
    pub(in crate::fleet) fn rewire(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        mut attachments: Attachments,
    ) {
        let Some(vm) = self.containers.get(&id) else { return };
        self.hash.take(hash::container_creation(vm));
        let mut spec = ContainerSpec::clone(&vm.spec);
        let old_uplinks =
            spec.network.attachments().map(|own| own.uplinks.clone()).unwrap_or_default();
        spec.demand.networks.retain(|network| !old_uplinks.contains(network));
        attachments.uplinks = self.add_network_demand(&attachments, &mut spec.demand);
        spec.network = NetworkMode::Attached(Box::new(attachments));
        self.change_container(at, id, |vm| vm.spec = Arc::new(spec));
        if let Some(vm) = self.containers.get(&id) {
            self.hash.add(hash::container_creation(vm));
        }
        if !old_uplinks.is_empty() {
            // The VM may now require fewer uplinks of its host, so retry refused placements.
            self.note_opportunity(at.index);
        }
    }

    /// Returns the attachments with each NIC's network record filled in. Omits NICs on removed
    /// networks.
    pub(in crate::fleet) fn with_networks(&self, attachments: &Attachments) -> Attachments {
        let nics = attachments.nics.iter().filter_map(|nic| {
            let found = Some(Arc::clone(self.networks.get(&nic.network)?));
            Some(Nic { found, ..nic.clone() })
        });
        let (ports, uplinks) = (attachments.ports.clone(), attachments.uplinks.clone());
        Attachments { nics: nics.collect(), ports, uplinks }
    }

    /// Returns the network's name for messages, or its id if it has been removed.
    pub(in crate::fleet) fn name_of_network(&self, id: NetworkId) -> String {
        self.network(id).map_or_else(|| id.to_string(), |network| network.name.clone())
    }

    /// Returns the NIC with its requested address and MAC, or with newly allocated values. `is_up`
    /// is true if the container VM is running or about to run, and so holds the requested values at
    /// once.
    fn allocate_nic(
        &mut self,
        id: ContainerId,
        endpoint: EndpointId,
        nic: Nic,
        is_up: bool,
    ) -> Result<Nic, Rejection> {
        let network = self.networks.get(&nic.network);
        let is_attachable =
            |it: &&Arc<Network>| it.meta.endpoint == endpoint && it.id.shared_volume().is_none();
        let network = network.filter(is_attachable).cloned();
        let network = network.ok_or_else(|| Rejection::NoSuchNetwork(nic.network.to_string()))?;
        let names = nic.text_bytes();
        if names > NAMES_MAX {
            let rule = format!("must be at most {NAMES_MAX} bytes in total");
            return Err(invalid("size of aliases and links", &names.to_string(), &rule));
        }
        let is_dhcp = uses_dhcp(&network);
        if is_dhcp && nic.fixed {
            let rule = format!(
                "network {} assigns addresses by DHCP, so a static address is not allowed",
                network.name
            );
            return Err(invalid("container address", &nic.address.to_string(), &rule));
        }
        let address = if !nic.address.is_unspecified() {
            check_address(&network, nic.address)?;
            nic.address
        } else if is_dhcp {
            Ipv4Addr::UNSPECIFIED
        } else {
            self.allocate_address(&network).ok_or_else(|| Rejection::NetworkFull {
                network: network.name.clone(),
                range: network.range.to_string(),
            })?
        };
        let mac = match nic.mac {
            [0, 0, 0, 0, 0, 0] if is_dhcp => mac_of_id(id),
            [0, 0, 0, 0, 0, 0] => mac_of(address),
            mac => mac,
        };
        if mac[0] & 1 == 1 || mac == GATEWAY_MAC {
            let rule = "must be a unicast address other than the gateway's";
            return Err(invalid("MAC address", &AddressLease::Mac(mac).to_string(), rule));
        }
        if mac != mac_of(address) && mac != mac_of_id(id) {
            self.check_external_mac(&network, mac)?;
        }
        let nic = Nic { address, mac, found: None, ..nic };
        self.check_nic(id, &nic, is_up)?;
        Ok(nic)
    }
}

fn attachments_to_change(vm: &ContainerVm) -> Result<&Attachments, Rejection> {
    if matches!(vm.state, VmState::Removing { .. }) {
        return Err(Rejection::BeingRemoved(vm.id));
    }
    vm.spec.network.attachments().ok_or_else(|| {
        invalid(
            "container for this operation",
            &vm.name,
            "it was created without networks; recreate it with a network",
        )
    })
}

fn free_slot(nics: &[Nic]) -> Result<u8, Rejection> {
    let free = (0..).take(NICS_MAX).find(|slot| nics.iter().all(|nic| nic.slot != *slot));
    free.ok_or_else(|| {
        let rule = format!("at most {NICS_MAX} are allowed");
        invalid("number of networks", &(nics.len() + 1).to_string(), &rule)
    })
}

pub(in crate::fleet) fn check_address(
    network: &Network,
    address: Ipv4Addr,
) -> Result<(), Rejection> {
    let refuse = |rule: String| Err(invalid("container address", &address.to_string(), &rule));
    // On an external network, addresses outside the range that berth manages belong to other
    // machines.
    if network.outer.is_some() && !network.range.contains(address) {
        return refuse(format!(
            "must be in {}, the address range of network {}",
            network.range, network.name
        ));
    }
    if !network.subnet.addresses().contains(&u32::from(address)) {
        return refuse(format!("must be a host address in {}", network.subnet));
    }
    if address == network.gateway {
        return refuse(format!("it is the gateway address of network {}", network.name));
    }
    match network.reserved.iter().find(|(_, reserved)| **reserved == address) {
        Some((name, _)) => refuse(format!("network {} reserves it for {name}", network.name)),
        None => Ok(()),
    }
}

pub(super) fn check_port(port: &PublishedPort) -> Result<(), Rejection> {
    let (first, last) = port.among;
    if port.port > 0 && (port.among == (0, 0) || 0 < first && first <= last) {
        return Ok(());
    }
    let text = format!("{first}-{last}:{}", port.port);
    Err(invalid(
        "published port",
        &text,
        "ports must be between 1 and 65535, and a range must start with the lower port",
    ))
}
