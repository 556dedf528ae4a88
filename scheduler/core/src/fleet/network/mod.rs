//! Networks of endpoints: creation, removal, and adoption after a restore.
//!
//! Guarantees: the networks of one endpoint do not overlap, so a container VM can join any of them.
//! Only a restore can adopt overlapping networks. Two endpoints may use the same subnet. Every
//! network has a unique number.
//!
//! `nics` attaches container VMs, `leases` tracks their addresses and `ports` their published
//! ports. `neighbours` and `switches` locate container VMs and switches. `external` has the rules
//! for container networks.

pub(crate) mod directory_index;
pub(super) mod external;
pub(super) mod leases;
pub(super) mod neighbours;
pub(super) mod nics;
pub(super) mod ports;
pub(super) mod switches;

use super::admit::invalid;
use super::cell::bootstrap::id_taken;
use super::indexes::Indexes;
use super::names::{check_name, taken};
use super::network::external::{check_external, uses_dhcp};
use super::network::ports::PublishedPorts;
use super::{ApplyContext, Fleet, ORPHAN_OF, hash};
use berth_model::change::{Answer, Change};
use berth_model::command::NewNetwork;
use berth_model::network::{
    DEFAULT_NETWORK, EXTERNAL_MTU, HostAddresses, KeptAddresses, MTU, NETWORKS_LABEL, NUMBERS,
    Neighbour, POOLS,
};
use berth_model::rejection::NameKind;
use berth_model::{
    Cluster, ClusterId, ContainerVm, DockerAction, DockerEventBody, DockerEventSubject, EndpointId,
    FeatureLevel, HostId, HostPort, Network, NetworkId, Record, Rejection, Subnet, Subnet6,
    SwitchAddress,
};
use imbl::OrdMap;
use ports::ServingClusters;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Minimum MTU for IPv4, which leaves room for a payload after the headers.
const MTU_MIN: u16 = 576;
/// Minimum MTU for IPv6. The kernel disables IPv6 on an interface with a smaller MTU.
const MTU_MIN_IPV6: u16 = 1280;
/// Maximum number of networks per endpoint. Creating a network scans all of the endpoint's
/// networks.
const NETWORKS_MAX: usize = 8192;
/// Maximum number of reserved addresses per network. Every address allocation scans them all.
const RESERVED_MAX: usize = 256;
/// Maximum bytes of text in a network's definition, which is sent to every host with a container VM
/// on the network.
const TEXT_MAX: usize = 16 << 10;

/// The data from which the switches' network directories are built. The maps share unchanged parts,
/// so keeping and comparing them is cheap.
#[derive(Clone, Debug, Default)]
pub struct NetworkLocations {
    pub networks: OrdMap<NetworkId, Arc<Network>>,
    pub neighbours: OrdMap<(NetworkId, Ipv4Addr), Arc<Neighbour>>,
    pub published: OrdMap<HostPort, Arc<PublishedPorts>>,
    pub port_scopes: OrdMap<ServingClusters, u32>,
    pub switches: OrdMap<HostId, (ClusterId, SwitchAddress)>,
    pub addresses: OrdMap<HostId, Arc<HostAddresses>>,
    /// The clusters, whose settings determine which hosts serve published ports.
    pub clusters: OrdMap<ClusterId, Arc<Cluster>>,
    pub(crate) services: super::ServiceIndex,
}

impl Indexes {
    pub fn add_network(&mut self, network: &Network) {
        if let Some(volume) = network.id.shared_volume() {
            self.shared_volumes.insert(volume);
        } else {
            self.networks.insert((network.meta.endpoint, network.id));
        }
        self.numbers.insert(network.number, network.id);
    }

    fn take_network(&mut self, network: &Network) {
        self.networks.remove(&(network.meta.endpoint, network.id));
        if let Some(volume) = network.id.shared_volume() {
            self.shared_volumes.remove(&volume);
        }
        self.numbers.remove(&network.number);
        self.free.remove(&network.id);
    }
}

impl Fleet {
    pub fn network(&self, id: NetworkId) -> Option<&Network> {
        self.networks.get(&id).map(AsRef::as_ref)
    }

    /// Returns an endpoint's networks, or all networks for `EndpointId::SYSTEM`, ordered by id.
    /// Omits storage networks.
    pub fn networks_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &Network> {
        let is_all = endpoint == EndpointId::SYSTEM;
        let all = self.networks.values().filter(|network| network.id.shared_volume().is_none());
        let all = is_all.then(|| all.map(|network| &**network));
        let own = (!is_all).then(|| self.own_networks(endpoint));
        all.into_iter().flatten().chain(own.into_iter().flatten())
    }

    /// Returns the networks that an endpoint owns, with no special case for the system endpoint.
    fn own_networks(&self, endpoint: EndpointId) -> impl Iterator<Item = &Network> {
        let [first, last] = [0, u8::MAX].map(|byte| (endpoint, NetworkId::from_bytes([byte; 32])));
        let own = self.indexes.networks.range(first..=last);
        own.filter_map(|(_, network)| self.network(*network))
    }

    pub fn network_named(&self, endpoint: EndpointId, name: &str) -> Option<&Network> {
        self.network(*self.names.networks.get(&(endpoint, name.to_owned()))?)
    }

    /// Whether Docker containers can use networks: the feature level is reached, and the node and
    /// switch of every host support networks. Silent hosts count too, because they may return
    /// unchanged.
    ///
    /// Stays true while any network exists. A host without network support, such as a host whose
    /// switch started after its node, then receives no networked containers and does not affect
    /// other hosts.
    pub fn knows_networks(&self) -> bool {
        self.feature_level >= FeatureLevel::NETWORKS
            && (!self.networks.is_empty()
                || self.hosts().all(|host| host.facts.labels.contains_key(NETWORKS_LABEL)))
    }

    pub(crate) fn directory_index(&self) -> &directory_index::DirectoryIndex {
        &self.indexes.directory
    }

    pub(crate) fn shared_network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.networks.get(&id)
    }

    pub(crate) fn all_host_addresses(&self) -> &OrdMap<HostId, Arc<HostAddresses>> {
        &self.indexes.host_addresses
    }

    pub(crate) fn network_locations(&self) -> NetworkLocations {
        NetworkLocations {
            networks: self.networks.clone(),
            neighbours: self.indexes.neighbours.clone(),
            published: self.indexes.published.clone(),
            port_scopes: self.indexes.port_scopes.clone(),
            switches: self.indexes.switches.clone(),
            addresses: self.indexes.host_addresses.clone(),
            clusters: self.clusters.clone(),
            services: self.indexes.services.clone(),
        }
    }
}

impl Fleet {
    pub(super) fn create_network(&mut self, at: ApplyContext, new: NewNetwork) -> Answer {
        let endpoint = at.endpoint;
        if endpoint != EndpointId::SYSTEM && !self.endpoints.contains_key(&endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        check_name(NameKind::Network, &new.name)?;
        if self.names.networks.contains_key(&(endpoint, new.name.clone())) {
            return Err(taken(NameKind::Network, &new.name));
        }
        if self.networks.contains_key(&new.id) {
            return Err(id_taken("network id", &new.id));
        }
        let count = self.own_networks(endpoint).count() + 1;
        if count > NETWORKS_MAX {
            let rule = format!("at most {NETWORKS_MAX} are allowed; remove unused networks");
            return Err(invalid("number of networks", &count.to_string(), &rule));
        }
        let subnet = match new.subnet {
            Some(subnet) => subnet,
            None => self.free_subnet(endpoint, &new.name)?,
        };
        let network = Network {
            id: new.id,
            name: new.name,
            subnet,
            gateway: new.gateway.unwrap_or_else(|| Ipv4Addr::from(*subnet.addresses().start())),
            range: new.range.unwrap_or(subnet),
            reserved: new.reserved,
            internal: new.internal,
            mtu: new.mtu,
            planned: new.subnet.is_some(),
            options: new.options,
            meta: at.meta(endpoint, new.labels),
            number: self.free_number(at.index),
            trust: new.trust,
            subnet6: new.subnet6.map(|subnet| {
                if subnet.address.is_unspecified() { private_subnet(new.id) } else { subnet }
            }),
            outer: new.outer,
        };
        check_network(&network)?;
        if !network.is_default() && network.outer.is_none() {
            self.check_network_quota(endpoint)?;
        }
        self.check_overlap(&network)?;
        self.check_range(&network)?;
        self.add_network(at, network);
        Ok(Change::NetworkCreated { network: new.id })
    }

    /// Rejects a network whose subnet overlaps another network of the same endpoint.
    fn check_overlap(&self, network: &Network) -> Result<(), Rejection> {
        for other in self.own_networks(network.meta.endpoint) {
            let both = network.subnet6.zip(other.subnet6);
            let subnet = if other.subnet.overlaps(&network.subnet) {
                network.subnet.to_string()
            } else if let Some((subnet, _)) = both.filter(|(one, other)| overlap(one, other)) {
                subnet.to_string()
            } else {
                continue;
            };
            return Err(Rejection::SubnetTaken { subnet, network: other.name.clone() });
        }
        Ok(())
    }

    /// Removes a network. Stopped container VMs keep their NICs on it, and cannot start while they
    /// have them. An external network cannot be removed while any VM has a NIC on it, because that
    /// network determines which hosts may run the VM.
    pub(super) fn remove_network(&mut self, at: ApplyContext, id: NetworkId) -> Answer {
        let network = self
            .network(id)
            .filter(|network| at.may_touch(network.meta.endpoint) && id.shared_volume().is_none());
        let network = network.ok_or_else(|| Rejection::NoSuchNetwork(id.to_string()))?;
        if let Some(service) = self.service_using_network(network) {
            let what = format!("network {}", network.name);
            return Err(Rejection::InUse { what, by: format!("service {}", service.name()) });
        }
        let is_external = network.outer.is_some();
        let blocks_removal = |vm: &&ContainerVm| is_external || vm.state.holds_volumes();
        if let Some(user) = self.network_users(id).find(blocks_removal) {
            let what = format!("network {}", network.name);
            return Err(Rejection::InUse { what, by: format!("container VM {}", user.name) });
        }
        self.drop_network(at, id);
        Ok(Change::NetworkRemoved { network: id })
    }

    /// Removes all networks of a deleted endpoint.
    pub(super) fn forget_networks(&mut self, at: ApplyContext, endpoint: EndpointId) {
        let ids: Vec<NetworkId> = self.own_networks(endpoint).map(|network| network.id).collect();
        ids.into_iter().for_each(|id| self.drop_network(at, id));
    }

    /// Recreates a network that was lost in a restore, for a run of `endpoint` that is attached to
    /// it. The network gets a new number if its old number has been reused. Ignores an invalid
    /// network in the host's report.
    pub(super) fn recall_network(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        found: &Network,
    ) {
        if self.networks.contains_key(&found.id) || check_network(found).is_err() {
            return;
        }
        let (owner, mut labels) = (found.meta.endpoint, found.meta.labels.clone());
        if owner != endpoint {
            labels.insert(ORPHAN_OF.to_owned(), owner.to_string());
        }
        // If the system endpoint adopts the default network of an unknown endpoint, rename that
        // network. The system endpoint has its own default network with a different id.
        let is_free = check_name(NameKind::Network, &found.name).is_ok()
            && (owner == endpoint || !found.is_default())
            && !self.names.networks.contains_key(&(endpoint, found.name.clone()));
        let name = if is_free { found.name.clone() } else { format!("found-{}", found.id) };
        let number = self.number_or_free(Some(found.number), at.index);
        let meta = at.meta(endpoint, labels);
        self.add_network(at, Network { name, number, meta, ..found.clone() });
    }

    pub(super) fn add_network(&mut self, at: ApplyContext, network: Network) {
        self.names.networks.insert((network.meta.endpoint, network.name.clone()), network.id);
        self.indexes.add_network(&network);
        self.hash.add(hash::network(&network));
        self.emit_network_event(at, &network, DockerAction::Created);
        self.networks.insert(network.id, Arc::new(network));
    }

    pub(super) fn drop_network(&mut self, at: ApplyContext, id: NetworkId) {
        let Some(network) = self.networks.remove(&id) else { return };
        self.names.networks.remove(&(network.meta.endpoint, network.name.clone()));
        self.indexes.take_network(&network);
        self.hash.take(hash::network(&network));
        self.forget_extension(&Record::Network(id));
        self.emit_network_event(at, &network, DockerAction::Removed);
    }

    fn emit_network_event(&mut self, at: ApplyContext, network: &Network, action: DockerAction) {
        if network.id.shared_volume().is_some() {
            return;
        }
        let (name, outer) = (network.name.clone(), network.outer.is_some());
        let subject = DockerEventSubject::Network { id: network.id, name, container: None, outer };
        self.emit_docker_event(
            at,
            network.meta.endpoint,
            DockerEventBody { subject, deed: action },
        );
    }

    pub(super) fn number_or_free(&self, wanted: Option<u32>, index: u64) -> u32 {
        let is_free =
            |it: &u32| (1..NUMBERS).contains(it) && !self.indexes.numbers.contains_key(it);
        wanted.filter(is_free).unwrap_or_else(|| self.free_number(index))
    }

    /// Returns the first unused network number, searching from the Raft log index `index` and
    /// wrapping around. That starting point makes it unlikely that a recently freed number is
    /// reused.
    fn free_number(&self, index: u64) -> u32 {
        let taken = &self.indexes.numbers;
        let first = u32::try_from(index % u64::from(NUMBERS)).unwrap_or(0).max(1);
        (first..NUMBERS).chain(1..first).find(|number| !taken.contains_key(number)).unwrap_or(0)
    }

    /// Returns the first subnet of the address pools that overlaps none of the endpoint's networks.
    /// As in Docker, 172.16.0.0/16 is skipped, and 172.17.0.0/16 is reserved for the default
    /// network.
    fn free_subnet(&self, endpoint: EndpointId, name: &str) -> Result<Subnet, Rejection> {
        let skipped = if name == DEFAULT_NETWORK { 1 } else { 2 };
        for ((pool, prefix), skipped) in POOLS.into_iter().zip([skipped, 0, 0]) {
            let (first, last) = bounds(&pool);
            let block = |address: u32| ((address - first) >> (32 - prefix)) as usize;
            let mut is_free = vec![true; block(last) + 1];
            is_free[..skipped].fill(false);
            for network in self.own_networks(endpoint).filter(|one| one.subnet.overlaps(&pool)) {
                let (start, end) = bounds(&network.subnet);
                is_free[block(start.max(first))..=block(end.min(last))].fill(false);
            }
            if let Some(free) = (0_u32..).zip(is_free).find_map(|(n, is_free)| is_free.then_some(n))
            {
                let address = Ipv4Addr::from(first + (free << (32 - prefix)));
                return Ok(Subnet { address, prefix });
            }
        }
        let what = "every subnet of the default address pool".to_owned();
        Err(Rejection::InUse { what, by: "networks of the endpoint".to_owned() })
    }
}

/// Returns a /64 that is unique to the network: the prefix is `fd` followed by 56 bits of the
/// network id.
fn private_subnet(id: NetworkId) -> Subnet6 {
    let mut address = [0; 16];
    address[0] = 0xfd;
    address[1..8].copy_from_slice(&id.as_bytes()[..7]);
    Subnet6 { address: address.into(), prefix: 64 }
}

fn overlap(one: &Subnet6, other: &Subnet6) -> bool {
    let prefix = one.prefix.min(other.prefix);
    (one.address.to_bits() ^ other.address.to_bits()).leading_zeros() >= prefix.into()
}

/// Returns the first and last address of the subnet.
fn bounds(subnet: &Subnet) -> (u32, u32) {
    let first = u32::from(subnet.address);
    (first, first | !u32::from(subnet.mask()))
}

fn check_network(network: &Network) -> Result<(), Rejection> {
    let Network { subnet, range, .. } = network;
    check_subnet("subnet", subnet)?;
    // The address's first byte is enough to detect an overlap with a reserved range, because no
    // subnet has a prefix shorter than 8 bits.
    if matches!(subnet.address.octets(), [0 | 127 | 224..=255, ..]) {
        let rule = "must be outside 0.0.0.0/8, 127.0.0.0/8 and 224.0.0.0/3";
        return Err(invalid("subnet", &subnet.to_string(), rule));
    }
    check_subnet("address range", range)?;
    let inside = format!("must be inside the network's subnet {subnet}");
    if !subnet.contains(range.address) || range.prefix < subnet.prefix {
        return Err(invalid("address range", &range.to_string(), &inside));
    }
    if !subnet.addresses().contains(&u32::from(network.gateway)) {
        let rule = format!("{inside}, and not its first or last address");
        return Err(invalid("gateway", &network.gateway.to_string(), &rule));
    }
    if network.reserved.len() > RESERVED_MAX {
        let (number, rule) =
            (network.reserved.len(), format!("at most {RESERVED_MAX} are allowed"));
        return Err(invalid("number of auxiliary addresses", &number.to_string(), &rule));
    }
    if let Some(outside) = network.reserved.values().find(|address| !subnet.contains(**address)) {
        return Err(invalid("auxiliary address", &outside.to_string(), &inside));
    }
    let text = network.text_bytes();
    if text > TEXT_MAX {
        let what = "size of a network's labels, options and auxiliary names";
        let rule = format!("must be at most {TEXT_MAX} bytes in total");
        return Err(invalid(what, &text.to_string(), &rule));
    }
    let max = if network.outer.is_some() { EXTERNAL_MTU } else { MTU };
    let (what, min) = match network.subnet6 {
        Some(_) => ("MTU of a network with IPv6", MTU_MIN_IPV6),
        None => ("MTU of a network", MTU_MIN),
    };
    if !(min..=max).contains(&network.mtu) {
        return Err(invalid(
            what,
            &network.mtu.to_string(),
            &format!("must be between {min} and {max}"),
        ));
    }
    if let Some(subnet) = &network.subnet6 {
        let text = subnet.to_string();
        if text.parse::<Subnet6>().is_err() {
            let rule = "the prefix length must be 48 to 96, and the host bits must be zero";
            return Err(invalid("IPv6 subnet", &text, rule));
        }
        let address = subnet.address;
        if address.octets()[0] == 0 || address.is_unicast_link_local() || address.is_multicast() {
            let rule = "must be outside ::/8, fe80::/10 and ff00::/8";
            return Err(invalid("IPv6 subnet", &text, rule));
        }
    }
    check_kept_addresses(network)?;
    check_external(network)
}

fn check_kept_addresses(network: &Network) -> Result<(), Rejection> {
    let Some(value) = network.options.get(KeptAddresses::OPTION) else { return Ok(()) };
    if uses_dhcp(network) {
        return Err(invalid(
            KeptAddresses::OPTION,
            value,
            "not allowed on a network that uses DHCP",
        ));
    }
    let invalid_value = || invalid(KeptAddresses::OPTION, value, KeptAddresses::ACCEPTED);
    KeptAddresses::named(value).map(drop).ok_or_else(invalid_value)
}

/// Validates a subnet with the checks of `Subnet`'s text parser, which a subnet built in another
/// way may have bypassed.
fn check_subnet(what: &str, subnet: &Subnet) -> Result<(), Rejection> {
    let text = subnet.to_string();
    if text.parse::<Subnet>().is_ok() {
        return Ok(());
    }
    Err(invalid(what, &text, "the prefix length must be 8 to 30, and the host bits must be zero"))
}
