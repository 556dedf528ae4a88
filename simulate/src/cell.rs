//! Initial cells for benchmarks: hosts and cluster policies, without containers.
//!
//! Guarantees: the same arguments give the same cell. Host IDs sort in the order of the hosts'
//! numbers.
//!
//! Does not: choose sizes; `synthetic` and the traces do.

use berth_model::cluster::host::Accelerator;
use berth_model::command::{Bootstrap, CommandBody};
use berth_model::endpoint::EndpointDefaults;
use berth_model::{
    Bytes, CellId, ClusterId, ClusterPolicy, EndpointId, FeatureLevel, HostFacts, HostId, Permille,
    Resources, Strategy, Supply,
};
use std::collections::BTreeMap;

/// ID of the default tenant of every benchmark.
pub const ENDPOINT: EndpointId = EndpointId::from_bytes([1; 16]);
/// Name of the default cluster.
pub const CLUSTER: &str = "cluster-0";
/// Name of the default tenant.
pub const ENDPOINT_NAME: &str = "bench";

#[derive(Clone, Debug)]
pub struct Cell {
    pub clusters: Vec<(String, ClusterPolicy)>,
    pub hosts: Vec<(HostId, HostFacts)>,
}

impl Cell {
    /// Creates a cell with one cluster of these hosts. Each host's number is appended to its name
    /// to make it unique.
    pub fn of(facts: impl IntoIterator<Item = HostFacts>, policy: ClusterPolicy) -> Cell {
        let numbered = (0..).zip(facts).map(|(number, mut facts)| {
            facts.name = format!("{}-{number}", facts.name);
            (host_id(number), facts)
        });
        Cell { clusters: vec![(CLUSTER.to_owned(), policy)], hosts: numbered.collect() }
    }

    /// Returns the commands that create the cell, in order.
    pub fn commands(self) -> impl Iterator<Item = CommandBody> {
        let clusters = (1_u32..).zip(self.clusters);
        let clusters = clusters.map(|(number, (name, policy))| {
            let mut id = [0; 16];
            id[..4].copy_from_slice(&number.to_be_bytes());
            (ClusterId::from_bytes(id), name, policy)
        });
        let bootstrap = Bootstrap {
            cell: CellId::from_bytes([1; 16]),
            clusters: clusters.collect(),
            endpoints: vec![(ENDPOINT, ENDPOINT_NAME.to_owned(), EndpointDefaults::default())],
        };
        let seen = |(host, facts)| CommandBody::HostSeen { host, facts: Box::new(facts) };
        std::iter::once(CommandBody::Bootstrap(bootstrap)).chain(self.hosts.into_iter().map(seen))
    }

    /// Like [`Cell::commands`], but creates the cell at the given feature level.
    pub fn commands_at(self, level: FeatureLevel) -> impl Iterator<Item = CommandBody> {
        self.commands().map(move |body| {
            let CommandBody::Bootstrap(bootstrap) = body else { return body };
            CommandBody::FoundCell { bootstrap, level }
        })
    }
}

/// Returns a cluster policy without CPU or memory overcommit.
pub fn policy(strategy: Strategy) -> ClusterPolicy {
    ClusterPolicy { strategy, cpu_overcommit: Permille(1000), ..ClusterPolicy::default() }
}

/// Returns the self-description (`HostFacts`) of a host that has only CPU and memory.
pub fn facts(name: String, capacity: Resources, vm_overhead: Bytes) -> HostFacts {
    HostFacts {
        name,
        cluster: CLUSTER.to_owned(),
        capacity,
        accelerator: Accelerator::Simulated,
        vm_overhead,
        datastores: BTreeMap::new(),
        stream_address: "127.0.0.1:1".to_owned(),
        boot_id: "simulated".to_owned(),
        kernel: "simulated".to_owned(),
        hypervisor: "simulated".to_owned(),
        build: env!("CARGO_PKG_VERSION").to_owned(),
        labels: BTreeMap::new(),
        supply: Supply::default(),
    }
}

/// Returns the ID of host `number`. IDs sort in the order of their numbers.
pub fn host_id(number: u32) -> HostId {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&number.saturating_add(1).to_be_bytes());
    HostId::from_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_host_names_are_made_unique() {
        let one = facts("node".to_owned(), Resources::default(), Bytes::ZERO);
        let cell = Cell::of([one.clone(), one], policy(Strategy::Pack));
        let names: Vec<_> = cell.hosts.iter().map(|(_, facts)| facts.name.as_str()).collect();
        assert_eq!(names, ["node-0", "node-1"]);
        assert!(cell.hosts[0].0 < cell.hosts[1].0);
        assert_eq!(cell.commands().count(), 3);
    }
}
