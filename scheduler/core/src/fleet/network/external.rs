//! Container networks: external networks on which container VMs have their own addresses.
//!
//! ```text
//!  CreateContainer ─┬► allocated from the network's range ─────────┬► held, see `leases`
//!                   └► MAC only ─ start ─ DHCP server ─ NicLeased ─┘
//! ```
//!
//! Guarantees: two such networks on one uplink never assign the same address, unless a restore
//! adopted overlapping networks. A container VM on a container network runs only on a host that has
//! the uplink. If the network is the container VM's default route, its published ports are on its
//! own address and not on the hosts.
//!
//! Does not: contact DHCP servers; switches do.

use super::leases::AddressLease;
use super::neighbours::host_of;
use super::nics::check_address;
use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::network::NETWORKS_LABEL;
use berth_model::volume::KNOWN;
use berth_model::{
    Attachments, ContainerId, ContainerSpec, ContainerVm, Demand, Epoch, HostId, Network,
    NetworkId, PlacementRefusal, PublishedPort, Rejection,
};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Longest name of an uplink in bytes.
const UPLINK_MAX: usize = 255;
/// Maximum number of name servers. The C library's resolver uses no more than three.
const NAME_SERVERS_MAX: usize = 3;

impl Fleet {
    pub(in crate::fleet) fn is_external(&self, id: NetworkId) -> bool {
        self.network(id).is_some_and(|network| network.outer.is_some())
    }

    /// Returns the placement demand of a new container VM with this spec, including the
    /// requirements of its networks.
    pub fn demand_with_networks(&self, spec: &ContainerSpec) -> Demand {
        let mut demand = spec.demand.clone();
        if let Some(own) = spec.network.attachments() {
            self.add_network_demand(own, &mut demand);
        }
        demand
    }

    /// Extends the demand so that it requires a host that supports these NICs. Returns the uplinks
    /// that were added to the demand.
    pub(in crate::fleet) fn add_network_demand(
        &self,
        own: &Attachments,
        demand: &mut Demand,
    ) -> BTreeSet<String> {
        demand.host_labels.insert(NETWORKS_LABEL.to_owned(), KNOWN.to_owned());
        let networks = own.nics.iter().filter_map(|nic| self.network(nic.network));
        let uplinks = networks.filter_map(|network| Some(&network.outer.as_ref()?.uplink));
        uplinks.filter(|uplink| demand.networks.insert((*uplink).clone())).cloned().collect()
    }

    /// Returns the network of the container VM's default route, if that is an external network. The
    /// VM's published ports are then served on its own address there, not on the hosts.
    pub(in crate::fleet) fn external_route(&self, own: &Attachments) -> Option<Arc<Network>> {
        let own = self.with_networks(own);
        own.default_route_nic()?.found.clone().filter(|network| network.outer.is_some())
    }

    /// Rejects a network whose address range overlaps another network's on the same uplink. DHCP
    /// networks are exempt, because the DHCP server assigns their addresses.
    pub(in crate::fleet) fn check_range(&self, network: &Network) -> Result<(), Rejection> {
        let Some(uplink) = allocating_uplink(network) else { return Ok(()) };
        let mut others =
            self.networks.values().filter(|other| allocating_uplink(other) == Some(uplink));
        match others.find(|other| other.range.overlaps(&network.range)) {
            None => Ok(()),
            Some(other) => {
                let (subnet, network) = (network.range.to_string(), other.name.clone());
                Err(Rejection::SubnetTaken { subnet, network })
            }
        }
    }

    /// Checks that a client may request this MAC. An external network forwards frames by MAC alone,
    /// across all endpoints, so the MAC must not belong to an external device or to another NIC.
    pub(in crate::fleet) fn check_external_mac(
        &self,
        network: &Network,
        mac: [u8; 6],
    ) -> Result<(), Rejection> {
        let Some(outer) = &network.outer else { return Ok(()) };
        let lease = AddressLease::Mac(mac);
        // Reject MACs that could collide: hardware MACs, which lack the locally administered bit,
        // and MACs with the prefixes that berth generates.
        let has_generated_prefix = matches!(mac, [0x02, 0x42, ..] | [0x06, ..]);
        if mac[0] & 2 == 0 || has_generated_prefix {
            let rule = format!(
                "on network {} it must be locally administered, such as 0a:00:00:00:00:01, and \
                 must not start with 02:42 or 06",
                network.name
            );
            return Err(invalid("MAC address", &lease.to_string(), &rule));
        }
        let shares_uplink = |other: &&Arc<Network>| {
            other.id != network.id
                && other.outer.as_ref().is_some_and(|its| its.uplink == outer.uplink)
        };
        let mut others = self.networks.values().filter(shares_uplink);
        if others.any(|other| self.indexes.claimants(other.id, lease).next().is_some()) {
            let rule = format!("it is already in use on uplink {}", outer.uplink);
            return Err(invalid("MAC address", &lease.to_string(), &rule));
        }
        Ok(())
    }

    /// If the default route is an external network, checks that every published port can be served
    /// on the container's own address.
    pub(in crate::fleet) fn check_own_ports(&self, own: &Attachments) -> Result<(), Rejection> {
        self.external_route(own).map_or(Ok(()), |network| own_ports(&network, &own.ports).map(drop))
    }

    /// If the container VM is placed, checks that its host has the network's uplink.
    pub(in crate::fleet) fn check_host_has_uplink(
        &self,
        vm: &ContainerVm,
        id: NetworkId,
    ) -> Result<(), Rejection> {
        let outer = self.network(id).and_then(|network| network.outer.as_ref());
        let host = vm.state.charged().and_then(|(host, _)| self.host(host));
        match outer.zip(host) {
            Some((outer, host)) if !host.facts.supply.networks.contains(&outer.uplink) => {
                let refusal =
                    PlacementRefusal::NetworkUnreachable { network: outer.uplink.clone() };
                Err(Rejection::HostRefuses { host: host.id, refusal })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Records the address that a DHCP server leased to a NIC. The NIC then holds it like an
    /// allocated address. Returns whether anything changed.
    pub(in crate::fleet) fn nic_leased(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        epoch: Epoch,
        network: NetworkId,
        address: Ipv4Addr,
    ) -> bool {
        let is_current_run =
            |vm: &&ContainerVm| vm.epoch == epoch && host_of(&vm.state) == Some(host);
        let vm = self.container(id).filter(is_current_run);
        let Some(mut own) = vm.and_then(|vm| vm.spec.network.attachments()).cloned() else {
            return false;
        };
        let fits =
            |network: &Network| uses_dhcp(network) && check_address(network, address).is_ok();
        let Some(nic) = own.nics.iter_mut().find(|nic| nic.network == network) else {
            return false;
        };
        if nic.address == address
            || !self.network(network).is_some_and(fits)
            || !self.reclaim_from_stopped_vm(at, network, address)
        {
            return false;
        }
        nic.address = address;
        self.rewire(at, id, own);
        true
    }

    /// Takes an address away from the stopped container VM that holds it, because the DHCP server
    /// has leased it to another NIC, as happens after a long downtime. Never takes the address from
    /// a VM that is placed on a host. Returns whether the address is free afterwards.
    fn reclaim_from_stopped_vm(
        &mut self,
        at: ApplyContext,
        network: NetworkId,
        address: Ipv4Addr,
    ) -> bool {
        // Clients cannot request a static address on a DHCP network, so the only possible claimant
        // of the address is the VM that holds it.
        let holder = self.indexes.claimants(network, AddressLease::Address(address)).next();
        let Some(vm) = holder.and_then(|holder| self.container(holder)) else { return true };
        if vm.state.charged().is_some() {
            return false;
        }
        let id = vm.id;
        if let Some(mut own) = vm.spec.network.attachments().cloned() {
            for nic in own.nics.iter_mut().filter(|nic| nic.network == network) {
                nic.address = Ipv4Addr::UNSPECIFIED;
            }
            self.rewire(at, id, own);
        }
        true
    }
}

/// Whether a DHCP server assigns the network's addresses instead of berth.
pub(in crate::fleet) fn uses_dhcp(network: &Network) -> bool {
    network.outer.as_ref().is_some_and(|outer| outer.dhcp)
}

/// Returns the MAC for a NIC on a DHCP network. The DHCP server identifies clients by MAC, so the
/// MAC is derived from the container id, which never changes.
pub(in crate::fleet) fn mac_of_id(id: ContainerId) -> [u8; 6] {
    let [a, b, c, d, e, ..] = *id.as_bytes();
    [0x06, a, b, c, d, e]
}

/// Returns the uplink of an external network whose addresses berth allocates, or `None` for any
/// other network.
fn allocating_uplink(network: &Network) -> Option<&str> {
    let outer = network.outer.as_ref().filter(|outer| !outer.dhcp)?;
    Some(&outer.uplink)
}

/// Validates an external network.
pub(in crate::fleet) fn check_external(network: &Network) -> Result<(), Rejection> {
    let Some(outer) = &network.outer else { return Ok(()) };
    if !(1..=UPLINK_MAX).contains(&outer.uplink.len()) {
        let rule = format!("must be 1 to {UPLINK_MAX} characters");
        return Err(invalid("uplink", &outer.uplink, &rule));
    }
    if outer.dns.len() > NAME_SERVERS_MAX {
        let (number, rule) =
            (outer.dns.len().to_string(), format!("at most {NAME_SERVERS_MAX} are allowed"));
        return Err(invalid("number of name servers", &number, &rule));
    }
    if network.internal || network.subnet6.is_some() || !network.planned {
        let rule =
            "it needs the subnet of the external network, and cannot be internal or use IPv6";
        return Err(invalid("container network", &network.name, rule));
    }
    Ok(())
}

/// Assigns the ports that a container VM publishes on its own address.
pub(in crate::fleet) fn own_ports(
    network: &Network,
    ports: &[PublishedPort],
) -> Result<Vec<PublishedPort>, Rejection> {
    let mut own = Vec::new();
    for port in ports {
        let taken = own_port(network, port, &own)?;
        own.push(PublishedPort { taken, ..port.clone() });
    }
    Ok(own)
}

/// Chooses the port on the container's own address that forwards to a container port: the first
/// free port of the requested range, or the container port itself if none was requested. The
/// mapping must be one-to-one, so that replies can be translated back.
pub(in crate::fleet) fn own_port(
    network: &Network,
    port: &PublishedPort,
    own: &[PublishedPort],
) -> Result<u16, Rejection> {
    if !port.address.is_unspecified() {
        let rule = format!("none: on network {} the container has its own", network.name);
        return Err(invalid("address of a published port", &port.address.to_string(), &rule));
    }
    let (first, last) = if port.among == (0, 0) { (port.port, port.port) } else { port.among };
    let same = own.iter().filter(|other| other.protocol == port.protocol);
    let is_free = |taken: &u16| {
        same.clone().all(|other| (other.taken == *taken) == (other.port == port.port))
    };
    (first..=last).find(is_free).ok_or_else(|| {
        let text = format!("{first}-{last}:{}", port.port);
        let rule = format!("on network {} one for each port of the container", network.name);
        invalid("published port", &text, &rule)
    })
}
