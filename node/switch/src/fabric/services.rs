//! The lookup tables for services: virtual IPs, published ports and pools of backends. Pure.
//!
//! The tables are built in one pass over the service directory. The gateway chooses the backends.

use crate::state::NetworkState;
use berth_model::network::{HostPort, SwitchAddress};
use berth_model::service::BackendNic;
use berth_model::{ContainerId, NetworkId, ServiceId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// A service, and the network of one of its virtual IPs. Without a network, the pool is for the
/// published ports.
pub type PoolId = (ServiceId, Option<NetworkId>);

#[derive(Default)]
pub struct Services {
    virtual_ips: BTreeMap<(NetworkId, Ipv4Addr), ServiceId>,
    /// The published ports, each with whether this host listens on it.
    ports: BTreeMap<HostPort, (ServiceTarget, bool)>,
    pools: BTreeMap<PoolId, Pool>,
    /// The backends' port behind each published port of a service, or of an earlier template.
    targets: BTreeMap<(ServiceId, HostPort), u16>,
    /// The backends of earlier templates, with the [entry](ServiceId::of_template) that has their ports.
    outdated: BTreeMap<ContainerId, ServiceId>,
    /// The service of each backend that has a NIC socket on this host.
    local_tasks: BTreeMap<ContainerId, ServiceId>,
    local_nics: BTreeSet<(NetworkId, Ipv4Addr)>,
}

/// The destination of a connection to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceTarget {
    pub service: ServiceId,
    /// `None` for a connection to a published port.
    pub virtual_ip: Option<(NetworkId, Ipv4Addr)>,
    /// The port of the backends, except for those of earlier templates.
    pub port: u16,
    pub published: Option<HostPort>,
}

#[derive(Default)]
pub struct Pool {
    pub ready: Vec<Member>,
    pub suspect: Vec<Member>,
}

/// A backend, with the NIC at which a pool reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    pub task: ContainerId,
    pub at: SwitchAddress,
    pub nic: BackendNic,
    pub is_suspect: bool,
}

impl Services {
    pub fn new(state: &NetworkState, own: Option<SwitchAddress>) -> Services {
        let mut services = Services::default();
        let local: BTreeSet<ContainerId> = state.cables.values().map(|it| it.container).collect();
        for (&service, frontend) in
            state.services.frontends.iter().filter(|(id, _)| !id.is_of_template())
        {
            let mut runs_here = false;
            for (task, backend) in state.services.backends_of(service) {
                runs_here |= Some(backend.at) == own;
                if local.contains(&task) {
                    let nics = backend.nics.iter().map(|nic| (nic.network, nic.address));
                    services.local_nics.extend(nics);
                    services.local_tasks.insert(task, service);
                }
                let published = backend.nics.first().map(|nic| (None, *nic));
                let attached = backend.nics.iter().map(|nic| (Some(nic.network), *nic));
                for (network, nic) in attached.chain(published) {
                    let (at, is_suspect) = (backend.at, backend.is_suspect);
                    let pool = services.pools.entry((service, network)).or_default();
                    let members = if is_suspect { &mut pool.suspect } else { &mut pool.ready };
                    members.push(Member { task, at, nic, is_suspect });
                }
            }
            let addresses = frontend.addresses.iter();
            let addresses = addresses.filter_map(|it| Some(((it.network, it.address?), service)));
            services.virtual_ips.extend(addresses);
            let earlier = || state.services.frontends.range(service.of_templates());
            for (&entry, _) in earlier() {
                services
                    .outdated
                    .extend(state.services.backends_of(entry).map(|(task, _)| (task, entry)));
            }
            for (&entry, version) in earlier().chain([(&service, frontend)]) {
                for &(published, port) in &version.ports {
                    let target = ServiceTarget {
                        service,
                        virtual_ip: None,
                        port,
                        published: Some(published),
                    };
                    services.ports.insert(published, (target, runs_here || !frontend.alone));
                    services.targets.insert((entry, published), port);
                }
            }
        }
        services
    }

    /// Returns the service that has this virtual IP.
    pub fn at(&self, network: NetworkId, address: Ipv4Addr) -> Option<ServiceId> {
        self.virtual_ips.get(&(network, address)).copied()
    }

    /// Returns the destination of a connection to a virtual IP.
    pub fn target(
        &self,
        network: NetworkId,
        address: Ipv4Addr,
        port: u16,
    ) -> Option<ServiceTarget> {
        let service = self.at(network, address)?;
        Some(ServiceTarget { service, virtual_ip: Some((network, address)), port, published: None })
    }

    pub fn virtual_ips(&self) -> impl Iterator<Item = (NetworkId, Ipv4Addr)> {
        self.virtual_ips.keys().copied()
    }

    /// Returns the destination of a published port, even if this host does not listen on it.
    pub fn port(&self, port: &HostPort) -> Option<ServiceTarget> {
        self.ports.get(port).map(|(target, _)| *target)
    }

    /// Returns the published ports on which this host listens.
    pub fn served_ports(&self) -> impl Iterator<Item = (HostPort, ServiceTarget)> {
        let ports = self.ports.iter();
        ports.filter_map(|(port, (target, is_served))| is_served.then_some((*port, *target)))
    }

    /// Returns the port at which a backend takes a connection, unless its template lacks the published port.
    pub(crate) fn port_of(&self, target: &ServiceTarget, task: ContainerId) -> Option<u16> {
        let Some(published) = target.published else { return Some(target.port) };
        let entry = self.outdated.get(&task).unwrap_or(&target.service);
        self.targets.get(&(*entry, published)).copied()
    }

    /// Returns `None` if the pool has no backends.
    pub fn pool(&self, id: &PoolId) -> Option<&Pool> {
        self.pools.get(id)
    }

    /// Returns the entry with the ports of a local container VM, if the VM is a backend.
    pub fn of_local_task(&self, task: ContainerId) -> Option<ServiceId> {
        self.local_tasks.get(&task).map(|service| *self.outdated.get(&task).unwrap_or(service))
    }

    pub fn is_local_backend(&self, network: NetworkId, address: Ipv4Addr) -> bool {
        self.local_nics.contains(&(network, address))
    }
}

impl ServiceTarget {
    pub fn pool(&self) -> PoolId {
        (self.service, self.virtual_ip.map(|(network, _)| network))
    }
}

#[cfg(test)]
pub mod tests;
