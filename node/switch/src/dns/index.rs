//! An index of the names on each network, so that the cost of a query does not depend on the number
//! of neighbours.
//!
//! An index belongs to one network state. A network is indexed on its first query.

use crate::NetworkState;
use crate::gateway::EgressPolicy;
use berth_model::{ContainerId, NetworkId};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

pub struct NameIndex {
    pub state: Arc<NetworkState>,
    networks: Mutex<BTreeMap<NetworkId, Arc<NetworkMembers>>>,
    egress_policy: OnceLock<EgressPolicy>,
}

/// The index of container names on one network.
#[derive(Default)]
struct NetworkMembers {
    by_name: BTreeMap<String, Vec<Ipv4Addr>>,
    by_container: BTreeMap<ContainerId, Vec<Ipv4Addr>>,
}

impl NameIndex {
    pub fn new(state: Arc<NetworkState>) -> NameIndex {
        NameIndex { state, networks: Mutex::default(), egress_policy: OnceLock::new() }
    }

    /// Returns the addresses of all containers on `network` named `name`, which must be in lower
    /// case.
    pub fn find(&self, network: NetworkId, name: &str) -> Vec<Ipv4Addr> {
        self.members(network).by_name.get(name).cloned().unwrap_or_default()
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
        members
    }
}
