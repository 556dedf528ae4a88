//! An index of the names on each network, so that the cost of a query does not depend on the number
//! of neighbours.
//!
//! An index belongs to one network state. A network is indexed on its first query.

use crate::NetworkState;
use crate::gateway::EgressPolicy;
use berth_model::service::{Backend, ServiceDirectory};
use berth_model::{ContainerId, NetworkId, ServiceId};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

pub struct NameIndex {
    pub state: Arc<NetworkState>,
    networks: Mutex<BTreeMap<NetworkId, Arc<NetworkMembers>>>,
    egress_policy: OnceLock<EgressPolicy>,
}

/// The index of the names of containers and services on one network.
#[derive(Default)]
struct NetworkMembers {
    by_name: BTreeMap<String, Vec<Ipv4Addr>>,
    by_container: BTreeMap<ContainerId, Vec<Ipv4Addr>>,
    /// The name of the service at each virtual IP.
    virtual_ips: BTreeMap<Ipv4Addr, String>,
}

impl NameIndex {
    pub fn new(state: Arc<NetworkState>) -> NameIndex {
        NameIndex { state, networks: Mutex::default(), egress_policy: OnceLock::new() }
    }

    /// Returns the addresses of all services on `network` named `name`, or else of all such
    /// containers. `name` must be in lower case.
    pub fn find(&self, network: NetworkId, name: &str) -> Vec<Ipv4Addr> {
        self.members(network).by_name.get(name).cloned().unwrap_or_default()
    }

    /// Whether `name` exists on `network`. The name of a service may have no addresses.
    pub fn has_name(&self, network: NetworkId, name: &str) -> bool {
        self.members(network).by_name.contains_key(name)
    }

    /// Returns the name of the service that has this virtual IP.
    pub fn service_at(&self, network: NetworkId, address: Ipv4Addr) -> Option<String> {
        self.members(network).virtual_ips.get(&address).cloned()
    }

    pub fn of_container(&self, network: NetworkId, container: ContainerId) -> Vec<Ipv4Addr> {
        self.members(network).by_container.get(&container).cloned().unwrap_or_default()
    }

    /// The policy that decides which addresses guests may reach.
    pub fn egress_policy(&self) -> &EgressPolicy {
        self.egress_policy.get_or_init(|| EgressPolicy::new(&self.state, false))
    }

    fn members(&self, network: NetworkId) -> Arc<NetworkMembers> {
        let mut networks = self.networks.lock().unwrap_or_else(PoisonError::into_inner);
        let members = networks.entry(network);
        Arc::clone(members.or_insert_with(|| Arc::new(NetworkMembers::new(&self.state, network))))
    }
}

impl NetworkMembers {
    fn new(state: &NetworkState, network: NetworkId) -> NetworkMembers {
        let all = (network, Ipv4Addr::UNSPECIFIED)..=(network, Ipv4Addr::BROADCAST);
        let mut members = NetworkMembers::default();
        for (&(_, address), neighbour) in state.directory.neighbours.range(all) {
            members.by_container.entry(neighbour.container).or_default().push(address);
            for name in &neighbour.names {
                let named = members.by_name.entry(name.clone()).or_default();
                // A container may list the same name twice, but its address must appear only once
                // under that name.
                if named.last() != Some(&address) {
                    named.push(address);
                }
            }
        }
        members.add_services(&state.services, network);
        members
    }

    /// Adds the names of services. They hide the same names of containers, because a task whose
    /// host name is the service's name would otherwise get connections before it is ready.
    fn add_services(&mut self, services: &ServiceDirectory, network: NetworkId) {
        let mut by_name: BTreeMap<String, Vec<Ipv4Addr>> = BTreeMap::new();
        for (id, frontend) in &services.frontends {
            for presence in frontend.addresses.iter().filter(|it| it.network == network) {
                let tasks = task_addresses(services, *id, network);
                let own = presence.address.map_or_else(|| tasks.clone(), |address| vec![address]);
                for name in &presence.names {
                    by_name.entry(name.clone()).or_default().extend(&own);
                    by_name.entry(format!("tasks.{name}")).or_default().extend(&tasks);
                }
                self.virtual_ips.extend(presence.address.zip(presence.names.first().cloned()));
            }
        }
        for addresses in by_name.values_mut() {
            addresses.sort_unstable();
            addresses.dedup();
        }
        self.by_name.extend(by_name);
    }
}

/// Returns the addresses of a service's backends. Suspect backends count only without any other.
fn task_addresses(services: &ServiceDirectory, id: ServiceId, network: NetworkId) -> Vec<Ipv4Addr> {
    let address_of = |backend: &Backend| {
        backend.nics.iter().find(|nic| nic.network == network).map(|nic| nic.address)
    };
    let addresses = |is_suspect: bool| -> Vec<Ipv4Addr> {
        let backends = services.backends_of(id).filter(|(_, it)| it.is_suspect == is_suspect);
        backends.filter_map(|(_, backend)| address_of(backend)).collect()
    };
    let ready = addresses(false);
    if ready.is_empty() { addresses(true) } else { ready }
}
