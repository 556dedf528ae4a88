//! Published ports: host ports that forward to container VMs.
//!
//! ```text
//!  start ─► taken, at every host of the cell ── exit, rm ─► free
//! ```
//!
//! Like volumes, ports are held while a container VM is running or about to run, so the first VM to
//! start wins. A restart by a client keeps them.
//!
//! Guarantees: an address and port forward to at most one VM. A port on the wildcard address
//! conflicts with that port on every specific address. No port is published that hosts report as
//! their own, or on an address that no host has.
//!
//! Does not: check whether another process on a host has bound the port; the host's switch detects
//! that and retries. Ports on a container VM's own address are handled in `external`.

use super::external::{own_port, own_ports};
use crate::fleet::admit::invalid;
use crate::fleet::indexes::Indexes;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::network::PortTarget;
use berth_model::{
    Attachments, ClusterId, ContainerId, ContainerVm, EndpointId, FeatureLevel, HostPort,
    PortRange, Protocol, PublishedPort, Rejection, SwitchAddress,
};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The ranges for a client that requests no host port. Linux's ephemeral range comes last, because an outgoing
/// connection of a host may have such a port. Below feature level 15, it is the only range.
const AUTOMATIC_PORTS: [(u16, u16); 3] = [(30_000, 32_767), (61_000, 65_535), (32_768, 60_999)];
/// An endpoint that lists no clusters has its ports served by all hosts only if the cell had at most
/// this many clusters when the endpoint was created.
const CELL_WIDE_CLUSTERS_MAX: usize = 8;
const OTHER_ENDPOINT: &str = "another endpoint";

/// The container VM or service that is to hold a port, and its endpoint.
type Holder = (ContainerId, EndpointId);

/// The container VM that a published port forwards to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedPorts {
    pub container: ContainerId,
    /// The forwarding target. `None` until the VM has a host, or if all its networks are internal.
    pub at: Option<(ClusterId, PortTarget)>,
    pub served_by: ServingClusters,
}

/// The clusters whose hosts serve a published port: the clusters that the container's endpoint
/// lists, and the cluster in which the container VM runs. See also [`CELL_WIDE_CLUSTERS_MAX`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServingClusters {
    All,
    Only(Arc<BTreeSet<ClusterId>>),
}

impl ServingClusters {
    pub fn contains(&self, cluster: ClusterId) -> bool {
        match self {
            ServingClusters::All => true,
            ServingClusters::Only(clusters) => clusters.contains(&cluster),
        }
    }
}

/// The owner of a port that is not free.
#[derive(Clone, Copy)]
enum PortOwner {
    Container(ContainerId),
    /// The hosts use the port for their own services.
    Hosts,
    /// The port is in a range that another endpoint has reserved.
    OtherEndpoint,
}

impl Indexes {
    /// Sets or removes a published port.
    pub fn put_port(&mut self, port: HostPort, published: Option<PublishedPorts>) {
        if let Some(before) = self.published.remove(&port) {
            self.directory.remove_port(port, &before);
            if let Some(count) = self.port_scopes.remove(&before.served_by).filter(|it| *it > 1) {
                self.port_scopes.insert(before.served_by.clone(), count - 1);
            }
        }
        if let Some(published) = published.map(Arc::new) {
            self.directory.add_port(port, &published);
            *self.port_scopes.entry(published.served_by.clone()).or_default() += 1;
            self.published.insert(port, published);
        }
    }

    /// Reserves a port for a service, whose backends are in the service directory.
    pub fn hold_port(&mut self, port: HostPort, holder: ContainerId, served_by: ServingClusters) {
        self.put_port(port, Some(PublishedPorts { container: holder, at: None, served_by }));
    }

    /// Lowers the lower bound from which the search for a free host port starts, so that the freed
    /// `port` can be allocated again.
    pub fn port_freed(&mut self, port: u16) {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let range = AUTOMATIC_PORTS.iter().find(|it| (it.0..=it.1).contains(&port));
            let free = range.and_then(|it| self.free_ports.get_mut(&(protocol, it.0)));
            if let Some(free) = free {
                *free = port.min(*free);
            }
        }
    }

    /// Marks the ports of a changed container VM as freed, unless its new version `after` holds the
    /// same ports.
    pub fn ports_freed(&mut self, vm: &ContainerVm, after: Option<&ContainerVm>) {
        let Some(own) = vm.spec.network.attachments().filter(|_| vm.state.holds_volumes()) else {
            return;
        };
        let after = after.filter(|after| after.state.holds_volumes());
        let is_same = |after: &ContainerVm| {
            Arc::ptr_eq(&after.spec, &vm.spec) || after.spec.network == vm.spec.network
        };
        if !after.is_some_and(is_same) {
            own.ports.iter().for_each(|port| self.port_freed(port.taken));
        }
    }
}

impl Fleet {
    /// Checks that a container VM's networks exist and its requested addresses are free, and picks
    /// a host port for each published port. The container VM is about to hold them.
    pub(in crate::fleet) fn take_ports(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
    ) -> Result<(), Rejection> {
        let Some(own) = self.container(id).and_then(|vm| vm.spec.network.attachments()) else {
            return Ok(());
        };
        if let Some(nic) = own.nics.iter().find(|nic| self.network(nic.network).is_none()) {
            return Err(Rejection::NoSuchNetwork(nic.network.to_string()));
        }
        own.nics.iter().try_for_each(|nic| self.check_nic(id, nic, true))?;
        let own = own.clone();
        let ports = self.allocate_ports(id, &own)?;
        if ports != own.ports {
            self.rewire(at, id, Attachments { ports, ..own });
        }
        Ok(())
    }

    /// Reallocates the published ports if a change of the default route moves them between the
    /// hosts and the VM's own address on an external network.
    pub(in crate::fleet) fn move_ports(
        &mut self,
        id: ContainerId,
        before: &Attachments,
        after: &mut Attachments,
    ) -> Result<(), Rejection> {
        let holds = self.container(id).is_some_and(|vm| vm.state.holds_volumes());
        if holds && self.external_route(before).is_some() != self.external_route(after).is_some() {
            after.ports = self.allocate_ports(id, after)?;
        }
        Ok(())
    }

    /// Allocates the published ports of a container VM that holds no host ports.
    fn allocate_ports(
        &mut self,
        id: ContainerId,
        own: &Attachments,
    ) -> Result<Vec<PublishedPort>, Rejection> {
        if let Some(network) = self.external_route(own) {
            return own_ports(&network, &own.ports);
        }
        let mut ports = Vec::new();
        for port in &own.ports {
            self.check_port_address(port.address)?;
            let taken = self.allocate_port((id, self.owner_of(id)), port, &ports)?;
            ports.push(PublishedPort { taken, ..port.clone() });
        }
        Ok(ports)
    }

    /// Chooses a host port for a service that already has the ports `own`.
    pub(in crate::fleet) fn allocate_service_port(
        &self,
        holder: Holder,
        port: &PublishedPort,
        own: &[PublishedPort],
    ) -> Result<u16, Rejection> {
        super::nics::check_port(port)?;
        self.search_port(holder, port, own)
    }

    fn allocate_port(
        &mut self,
        holder: Holder,
        port: &PublishedPort,
        own: &[PublishedPort],
    ) -> Result<u16, Rejection> {
        if !self.reserved_ports(holder.1).is_empty() {
            return self.search_port(holder, port, own);
        }
        let (preferred, last) = self.ranges(port);
        for range in preferred {
            if let Some(Ok(found)) = self
                .first_free(holder.0, port, *range)
                .map(|from| self.free_port(holder, port, (*range, from), own))
            {
                return Ok(found);
            }
        }
        let from = self.first_free(holder.0, port, last).unwrap_or(last.0);
        self.free_port(holder, port, (last, from), own)
    }

    /// Returns the ranges to try first, and the last range.
    fn ranges(&self, port: &PublishedPort) -> (&'static [(u16, u16)], (u16, u16)) {
        match port.among {
            (0, 0) => (
                if self.has_safeguards() { &AUTOMATIC_PORTS[..2] } else { &[] },
                AUTOMATIC_PORTS[2],
            ),
            among => (&[], among),
        }
    }

    /// Like [`Self::allocate_port`], without the search hint.
    fn search_port(
        &self,
        holder: Holder,
        port: &PublishedPort,
        own: &[PublishedPort],
    ) -> Result<u16, Rejection> {
        match self.reserved_ports(holder.1) {
            [] => {
                let ((preferred, last), search) = (self.ranges(port), |it: (u16, u16)| {
                    self.free_port(holder, port, (it, it.0), own)
                });
                preferred.iter().find_map(|it| search(*it).ok()).map_or_else(|| search(last), Ok)
            }
            reserved => self.free_reserved_port(holder, port, reserved, own),
        }
    }

    /// Chooses the host port for a published port that a running VM's node reported after a
    /// restore. Returns the reported port if it is free, otherwise another free port, or 0 if there
    /// is none.
    pub(in crate::fleet) fn recall_port(
        &self,
        id: ContainerId,
        port: &PublishedPort,
        restored: &Attachments,
    ) -> u16 {
        if let Some(network) = self.external_route(restored) {
            return own_port(&network, port, &restored.ports).unwrap_or(0);
        }
        let wanted = host_port(port);
        let is_own = restored.ports.iter().any(|other| conflicts(&host_port(other), &wanted));
        if port.taken > 0 && !is_own && self.port_holder(id, &wanted).is_none() {
            return port.taken;
        }
        self.search_port((id, self.owner_of(id)), port, &restored.ports).unwrap_or(0)
    }

    fn owner_of(&self, id: ContainerId) -> EndpointId {
        let of_service = || Some(self.holding_service(id)?.meta.endpoint);
        self.container(id)
            .map(ContainerVm::endpoint)
            .or_else(of_service)
            .unwrap_or(EndpointId::SYSTEM)
    }

    /// The host port ranges that the endpoint has reserved.
    fn reserved_ports(&self, owner: EndpointId) -> &[PortRange] {
        self.endpoint(owner).map_or(&[], |endpoint| &endpoint.policy.ports)
    }

    /// Returns the first free host port that is both in the range that the client requested and in
    /// a range that the endpoint has reserved.
    fn free_reserved_port(
        &self,
        holder: Holder,
        port: &PublishedPort,
        reserved: &[PortRange],
        own: &[PublishedPort],
    ) -> Result<u16, Rejection> {
        let (first, last) = if port.among == (0, 0) { (1, u16::MAX) } else { port.among };
        let (wanted, mut refusal) = (PortRange { first, last }, None);
        for range in reserved.iter().filter(|range| range.overlaps(wanted)) {
            let among = (first.max(range.first), last.min(range.last));
            match self.free_port(
                holder,
                &PublishedPort { among, ..port.clone() },
                (among, among.0),
                own,
            ) {
                Ok(taken) => return Ok(taken),
                Err(taken) => refusal = Some(taken),
            }
        }
        Err(refusal.unwrap_or_else(|| {
            let ranges: Vec<String> = reserved.iter().map(PortRange::to_string).collect();
            let rule = format!("this endpoint may publish only {}", ranges.join(", "));
            invalid("host port", &wanted.to_string(), &rule)
        }))
    }

    fn check_port_address(&self, address: Ipv4Addr) -> Result<(), Rejection> {
        if address.is_unspecified() || address.is_loopback() || self.is_host_address(address) {
            return Ok(());
        }
        let rule = "cannot assign requested address, for no host has it";
        Err(invalid("address of a published port", &address.to_string(), rule))
    }

    /// Returns the port at which the search for a free port starts. For the common case, any port
    /// on the wildcard address, the search resumes where the last search ended, so that many
    /// allocations stay fast.
    fn first_free(
        &mut self,
        id: ContainerId,
        port: &PublishedPort,
        (first, last): (u16, u16),
    ) -> Option<u16> {
        if port.among != (0, 0) || !port.address.is_unspecified() {
            return Some(first);
        }
        let known = self.indexes.free_ports.get(&(port.protocol, first)).copied().unwrap_or(first);
        let is_free = |taken: &u16| {
            let wanted = HostPort { port: *taken, ..host_port(port) };
            !self.is_own_port(*taken) && self.port_holder(id, &wanted).is_none()
        };
        let free = (known..=last).find(is_free);
        self.indexes.free_ports.insert((port.protocol, first), free.unwrap_or(last));
        free
    }

    /// Returns the lowest free host port in the range that the client requested, assuming that no
    /// port below `from` is free. `own` lists the ports already allocated to this container VM,
    /// which count as taken. If one of them came from the same range, the search resumes at that
    /// port.
    fn free_port(
        &self,
        (id, endpoint): Holder,
        port: &PublishedPort,
        ((first, last), from): ((u16, u16), u16),
        own: &[PublishedPort],
    ) -> Result<u16, Rejection> {
        let alike = |other: &&PublishedPort| {
            (other.protocol, other.among) == (port.protocol, port.among)
                && (first..=last).contains(&other.taken)
        };
        let from = own.iter().rfind(alike).map_or(from, |other| other.taken);
        let mut conflict = None;
        for taken in (from..=last).chain(first..from) {
            let wanted = HostPort { port: taken, ..host_port(port) };
            let holder = if own.iter().any(|other| conflicts(&host_port(other), &wanted)) {
                Some(PortOwner::Container(id))
            } else if self.is_own_port(taken) {
                Some(PortOwner::Hosts)
            } else if self.port_reserved_by(taken).is_some_and(|owner| owner != endpoint) {
                Some(PortOwner::OtherEndpoint)
            } else {
                self.port_holder(id, &wanted).map(PortOwner::Container)
            };
            match holder {
                None => return Ok(taken),
                Some(holder) => conflict = conflict.or(Some(holder)),
            }
        }
        let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
        // The error text is stored in the replicated state, so its wording may change only with the
        // feature level.
        let is_foreign = |holder| {
            self.feature_level >= FeatureLevel::TENANTS && self.owner_of(holder) != endpoint
        };
        let holder = match conflict {
            Some(PortOwner::Container(holder)) if is_foreign(holder) => OTHER_ENDPOINT.to_owned(),
            Some(PortOwner::OtherEndpoint) => OTHER_ENDPOINT.to_owned(),
            Some(PortOwner::Container(holder)) => match self.holding_service(holder) {
                Some(service) => format!("service {}", service.name()),
                None => format!("container {}", self.container(holder).map_or("", |vm| &vm.name)),
            },
            Some(PortOwner::Hosts) | None => "the hosts themselves".to_owned(),
        };
        Err(Rejection::PortTaken { port: format!("{}:{ports}", port.address), holder })
    }

    /// Returns a container VM other than `id` that holds a conflicting port.
    fn port_holder(&self, id: ContainerId, wanted: &HostPort) -> Option<ContainerId> {
        let first = HostPort { address: Ipv4Addr::UNSPECIFIED, ..*wanted };
        let last = HostPort { address: Ipv4Addr::BROADCAST, ..*wanted };
        let mut same = self.indexes.published.range(first..=last);
        let conflict =
            same.find(|(other, published)| published.container != id && conflicts(other, wanted));
        conflict.map(|(_, published)| published.container)
    }

    /// Adds the VM's published ports to the index. `place` is the cluster and switch of its host,
    /// if it has a host.
    pub(in crate::fleet) fn publish(
        &mut self,
        vm: &ContainerVm,
        attachments: &Attachments,
        place: Option<(ClusterId, SwitchAddress)>,
    ) {
        if attachments.ports.is_empty() {
            return;
        }
        let attachments = self.with_networks(attachments);
        let route = attachments.default_route_nic();
        let network = route.and_then(|nic| nic.found.as_deref());
        if network.is_some_and(|network| network.outer.is_some()) {
            return;
        }
        let route = place.zip(route);
        let served_by = self.serving_clusters(vm.endpoint(), place.map(|(cluster, _)| cluster));
        for port in attachments.ports.iter().filter(|port| port.taken > 0) {
            let at = route.and_then(|((cluster, at), nic)| {
                let network = nic.found.as_ref()?;
                let target = PortTarget {
                    network: nic.network,
                    subnet: network.subnet,
                    gateway: network.gateway,
                    address: nic.address,
                    port: port.port,
                    mac: nic.mac,
                    at,
                    alone: false,
                };
                Some((cluster, target))
            });
            let published = PublishedPorts { container: vm.id, at, served_by: served_by.clone() };
            self.indexes.put_port(host_port(port), Some(published));
        }
    }

    /// Whether the hosts that serve the VM's published ports in `cluster` go on serving them when the
    /// VM moves to another cluster of its endpoint.
    pub(crate) fn keeps_ports_served(
        &self,
        vm: &berth_model::ContainerVm,
        cluster: ClusterId,
    ) -> bool {
        vm.spec.network.attachments().is_none_or(|attachments| attachments.ports.is_empty())
            || self.serving_clusters(vm.endpoint(), None).contains(cluster)
    }

    /// Returns the clusters that serve the ports of an endpoint's container VM or service.
    pub(in crate::fleet) fn serving_clusters(
        &self,
        endpoint: EndpointId,
        running_in: impl IntoIterator<Item = ClusterId>,
    ) -> ServingClusters {
        let Some(endpoint) = self.endpoint(endpoint) else { return ServingClusters::All };
        // Later clusters do not count, so that adding a cluster never takes a port away from a host.
        let mut older = self.clusters().filter(|it| it.meta.created <= endpoint.meta.created);
        let listed = &endpoint.policy.clusters;
        if listed.is_empty() && older.nth(CELL_WIDE_CLUSTERS_MAX).is_none() {
            return ServingClusters::All;
        }
        ServingClusters::Only(Arc::new(listed.iter().copied().chain(running_in).collect()))
    }

    /// Removes the VM's published ports from the index of host ports. Leaves entries of other VMs
    /// alone: a port that this VM publishes only on its own address may have the same number as
    /// another VM's host port.
    pub(in crate::fleet) fn unpublish(&mut self, id: ContainerId, attachments: &Attachments) {
        for port in attachments.ports.iter().filter(|port| port.taken > 0).map(host_port) {
            if self.indexes.published.get(&port).is_some_and(|other| other.container == id) {
                self.indexes.put_port(port, None);
            }
        }
    }
}

pub(in crate::fleet) fn host_port(port: &PublishedPort) -> HostPort {
    HostPort { protocol: port.protocol, port: port.taken, address: port.address }
}

fn conflicts(one: &HostPort, other: &HostPort) -> bool {
    let same_address = one.address == other.address
        || one.address.is_unspecified()
        || other.address.is_unspecified();
    (one.protocol, one.port) == (other.protocol, other.port) && same_address
}
