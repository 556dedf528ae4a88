//! The virtual IPs and published ports of services.
//!
//! A service holds them in the same indexes as container VMs do, under a [stand-in ID](holder_of).
//!
//! Guarantees: an update keeps every address and port that the new spec still needs.

use crate::fleet::Fleet;
use crate::fleet::network::leases::AddressLease;
use crate::fleet::network::ports::host_port;
use berth_model::network::DEFAULT_NETWORK;
use berth_model::service::{Frontend, Service, VirtualAddress};
use berth_model::{ContainerId, Network, NetworkId, PublishedPort, Rejection, ServiceId};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

const fn holder_of(service: ServiceId) -> ContainerId {
    ContainerId::from_bytes(*service.as_bytes())
}

/// Whether berth's DNS and gateway serve names on the network.
fn has_names(network: &Network) -> bool {
    !network.is_default() && network.outer.is_none()
}

impl Fleet {
    /// Returns the service that holds an address or port under this stand-in ID.
    pub(in crate::fleet) fn holding_service(&self, holder: ContainerId) -> Option<&Service> {
        self.service(ServiceId::from_bytes(*holder.as_bytes()))
    }

    /// Returns the services whose template names the network, or whose old tasks have a name on it.
    pub fn services_on(&self, network: NetworkId) -> impl Iterator<Item = &Service> {
        self.indexes.services.on_network(network).filter_map(|id| self.service(id))
    }

    /// Returns `bridge` if the service has a nameless virtual IP there.
    pub(super) fn port_network(&self, service: &Service) -> Option<&Network> {
        let is_needed = self.has_safeguards() && service.spec.has_virtual_ip_on_bridge();
        is_needed.then(|| self.network_named(service.meta.endpoint, DEFAULT_NETWORK))?
    }

    /// Sets the service's addresses and ports to match its spec.
    pub(super) fn allocate_frontend(&mut self, service: &mut Service) -> Result<(), Rejection> {
        let mut addresses = BTreeMap::new();
        for attached in &service.spec.template.networks {
            let is_own = |network: &&Arc<Network>| {
                network.meta.endpoint == service.meta.endpoint
                    && network.id.shared_volume().is_none()
            };
            let network = self.shared_network(attached.network).filter(is_own).cloned();
            let network =
                network.ok_or_else(|| Rejection::NoSuchNetwork(attached.network.to_string()))?;
            if service.spec.has_virtual_ip && has_names(&network) {
                let kept = service.addresses.get(&network.id).copied();
                let address = kept.or_else(|| self.allocate_address(&network));
                let (name, range) = (network.name.clone(), network.range.to_string());
                let address = address.ok_or(Rejection::NetworkFull { network: name, range })?;
                if kept.is_none() {
                    self.continue_after(network.id, address);
                }
                addresses.insert(network.id, address);
            }
        }
        if let Some(network) = self.port_network(service).cloned() {
            let kept = service.addresses.get(&network.id).copied();
            let new = kept.is_none().then(|| self.allocate_address(&network)).flatten();
            new.into_iter().for_each(|address| self.continue_after(network.id, address));
            addresses.extend(kept.or(new).map(|address| (network.id, address)));
        }
        service.addresses = addresses;
        let request = |port: &PublishedPort| (port.protocol, port.port, port.among);
        let mut old = std::mem::take(&mut service.ports);
        let mut keep = |port: &PublishedPort| {
            let position = old.iter().position(|it| request(it) == request(port))?;
            Some(old.remove(position))
        };
        let kept: Vec<Option<PublishedPort>> = service.spec.ports.iter().map(&mut keep).collect();
        let mut held: Vec<PublishedPort> = kept.iter().flatten().cloned().collect();
        let holder = (holder_of(service.id), service.meta.endpoint);
        for (port, kept) in service.spec.ports.iter().zip(kept) {
            let port = match kept {
                Some(kept) => kept,
                None => {
                    let port = PublishedPort { address: Ipv4Addr::UNSPECIFIED, ..port.clone() };
                    let taken = self.allocate_service_port(holder, &port, &held)?;
                    held.push(PublishedPort { taken, ..port.clone() });
                    PublishedPort { taken, ..port }
                }
            };
            service.ports.push(port);
        }
        Ok(())
    }

    /// Returns the names and ports of the service's current spec.
    pub(super) fn frontend_of(&self, service: &Service) -> Frontend {
        let named = service.spec.template.networks.iter();
        let named = named.filter(|attached| self.network(attached.network).is_some_and(has_names));
        let addresses = named.map(|attached| {
            let names = [&service.spec.name].into_iter().chain(&attached.aliases);
            VirtualAddress {
                network: attached.network,
                address: service.addresses.get(&attached.network).copied(),
                names: names.map(|name| name.to_lowercase()).collect(),
            }
        });
        let on_bridge = service.addresses.iter().filter(|(id, _)| {
            service.spec.has_virtual_ip_on_bridge()
                && self.network(**id).is_some_and(Network::is_default)
        });
        let addresses = addresses.chain(on_bridge.map(|(&network, &address)| VirtualAddress {
            network,
            address: Some(address),
            names: Vec::new(),
        }));
        let ports = service.ports.iter().take(service.spec.ports.len());
        let ports = ports.map(|port| (host_port(port), port.port)).collect();
        Frontend { addresses: addresses.collect(), ports, alone: false }
    }

    pub(super) fn announce_service(&mut self, service: &Service) {
        for (network, address) in &service.addresses {
            let lease = AddressLease::Address(*address);
            self.indexes.leases.insert((*network, lease, holder_of(service.id)));
        }
        let mut frontend = self.frontend_of(service);
        for (template, old) in self.old_frontends(service.id).cloned().unwrap_or_default() {
            let own = super::old_frontends::merge(service, &mut frontend, &old);
            self.indexes.services.frontends.insert(service.id.of_template(template), Arc::new(own));
        }
        let networks = frontend.addresses.iter().map(|it| (it.network, service.id));
        self.indexes.services.by_network.extend(networks);
        if frontend != Frontend::default() || !service.ports.is_empty() {
            self.indexes.services.frontends.insert(service.id, Arc::new(frontend));
        }
        self.republish_service(service.id);
    }

    pub(super) fn withdraw_service(&mut self, service: &Service) {
        for (network, address) in &service.addresses {
            let lease = AddressLease::Address(*address);
            self.indexes.free_lease(*network, lease, holder_of(service.id));
        }
        for port in &service.ports {
            self.indexes.put_port(host_port(port), None);
            self.indexes.port_freed(port.taken);
        }
        let index = &mut self.indexes.services;
        for id in index.entries_of(service.id) {
            for presence in index.frontends.remove(&id).iter().flat_map(|it| &it.addresses) {
                index.by_network.remove(&(presence.network, id));
            }
            index.ingress.remove(&id);
        }
    }

    /// Indexes the published ports of a service, with the clusters that serve them.
    pub(super) fn republish_service(&mut self, id: ServiceId) {
        let Some(service) = self.services.get(&id).filter(|it| !it.ports.is_empty()).cloned()
        else {
            return;
        };
        let tasks = self.indexes.services.tasks.get(&id).into_iter();
        let clusters = tasks.flat_map(|tasks| tasks.clusters.keys().copied());
        let served_by = self.serving_clusters(service.meta.endpoint, clusters);
        for port in &service.ports {
            self.indexes.hold_port(host_port(port), holder_of(id), served_by.clone());
        }
        for entry in self.indexes.services.entries_of(id) {
            self.indexes.services.ingress.insert(entry, served_by.clone());
        }
    }

    /// Indexes all published ports of services again, after the serving clusters may have changed.
    pub(in crate::fleet) fn republish_services(&mut self) {
        for id in self.indexes.services.ingress.clone().keys() {
            self.republish_service(*id);
        }
    }
}
