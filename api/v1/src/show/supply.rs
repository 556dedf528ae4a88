//! Views of hosts, datastores and networks.

use super::incident::evidence;
use super::names::{cell_name, cluster_name, host_name, meta, resources};
use berth_model::availability::{FENCES_LABEL, Finding};
use berth_model::view::{DatastoreView, DomainView, HostView, NetworkView, NumaNodeView};
use berth_model::{Datastore, Host, HostState, Timestamp};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::DatastoreProblems;
use std::collections::BTreeMap;

pub fn host(fleet: &Fleet, host: &Host) -> HostView {
    let (state, since) = match host.state {
        HostState::Connected { since } => ("connected", since),
        HostState::Silent { since } => ("silent", since),
    };
    let (condition, condition_since) = condition(fleet, host);
    let incident = fleet.incident_of(host.id).or(fleet.datastore_loss_of(host.id));
    let load = fleet.load_of_host(host);
    let facts = &host.facts;
    let mut meta_view = meta(fleet, &host.meta);
    meta_view.labels.extend(facts.labels.clone());
    let numa = facts.supply.numa.iter().enumerate().map(|(position, node)| NumaNodeView {
        id: node.id,
        capacity: resources(node.capacity),
        charged: resources(host.held.numa.get(position).copied().unwrap_or_default()),
    });
    let domain = facts.supply.domain.iter();
    HostView {
        id: host.id.to_string(),
        name: facts.name.clone(),
        meta: meta_view,
        cluster: cluster_name(fleet, host.cluster),
        state: state.to_owned(),
        state_since_ms: since.0,
        condition: condition.to_owned(),
        condition_since_ms: condition_since.map(|since| since.0),
        evidence: incident.map(|incident| evidence(fleet, incident)).unwrap_or_default(),
        incident: incident.map(|incident| incident.number),
        fences: facts.labels.get(FENCES_LABEL).cloned(),
        maintenance: host.maintenance,
        cpu_mismatch: fleet.cpu_mismatch(host),
        capacity: resources(facts.capacity),
        charged: resources(load.charged),
        reserved_memory_bytes: load.reserved.0,
        placed: load.placed,
        vm_overhead_bytes: facts.vm_overhead.0,
        accelerator: facts.accelerator,
        datastores: facts.datastores.values().map(|facts| facts.name.clone()).collect(),
        networks: facts.supply.networks.iter().cloned().collect(),
        domain: domain
            .map(|(level, name)| DomainView { level: level.clone(), name: name.clone() })
            .collect(),
        cores: facts.supply.cores,
        threads: facts.supply.threads,
        numa: numa.collect(),
        resources: facts.supply.resources.clone(),
        resources_held: host.held.resources.clone(),
        shares: facts.supply.shares,
        kernel: facts.kernel.clone(),
        hypervisor: facts.hypervisor.clone(),
        build: facts.build.clone(),
        stream_address: facts.stream_address.clone(),
    }
}

/// Returns the name of a host's condition and the time at which the condition started.
pub fn condition(fleet: &Fleet, host: &Host) -> (&'static str, Option<Timestamp>) {
    match (&host.state, fleet.incident_of(host.id).or(fleet.datastore_loss_of(host.id))) {
        (HostState::Connected { .. }, _) if host.maintenance => {
            ("maintenance", fleet.drain_of(host.id).map(|drain| drain.since))
        }
        (_, Some(found)) => (found.finding.name(), Some(found.found_at)),
        (HostState::Connected { since }, None) => ("connected", Some(*since)),
        // An unresponsive host has no incident only if it stopped responding before all replicas
        // were upgraded to support incidents. Show such a host as suspect.
        (HostState::Silent { since }, None) => (Finding::Suspect.name(), Some(*since)),
    }
}

/// Returns true if a host is drained and in maintenance, so that it may be powered off without an
/// alert.
pub fn is_drained(fleet: &Fleet, host: &Host) -> bool {
    host.maintenance && fleet.is_empty_host(host.id)
}

/// Returns the view of a datastore. The caller computes `problems` once for all datastores, because
/// that requires a scan of all hosts.
pub fn datastore(
    fleet: &Fleet,
    datastore: &Datastore,
    problems: &DatastoreProblems<'_>,
) -> DatastoreView {
    let locks = fleet.locks_of(datastore);
    DatastoreView {
        id: datastore.id.to_string(),
        name: datastore.name.clone(),
        meta: meta(fleet, &datastore.meta),
        class: datastore.class.clone(),
        capacity_bytes: datastore.capacity.0,
        free_bytes: datastore.free.0,
        charged_bytes: datastore.charged.0,
        hosts: datastore.hosts.iter().map(|id| host_name(fleet, *id)).collect(),
        maintenance: datastore.maintenance,
        locks: locks.name().map(str::to_owned),
        lock_retention_seconds: locks.retention_seconds,
        recovery_seconds: fleet.recovery_on(datastore, locks),
        alarm: fleet.datastore_alarm(datastore, problems),
    }
}

/// Returns every external network that some host reaches, keyed by name.
pub fn networks(fleet: &Fleet) -> BTreeMap<String, NetworkView> {
    let mut networks: BTreeMap<String, NetworkView> = BTreeMap::new();
    for host in fleet.hosts() {
        for name in &host.facts.supply.networks {
            let network = networks.entry(name.clone()).or_insert_with(|| NetworkView {
                cell: cell_name(fleet),
                name: name.clone(),
                hosts: Vec::new(),
            });
            network.hosts.push(host.facts.name.clone());
        }
    }
    networks
}

/// Counts the cluster's hosts in each condition. `connected` is always present.
pub fn host_conditions(fleet: &Fleet, cluster: &berth_model::Cluster) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::from([("connected", 0)]);
    for host in fleet.hosts_of(cluster.id) {
        *counts.entry(condition(fleet, host).0).or_default() += 1;
    }
    counts.into_iter().map(|(name, count)| (name.to_owned(), count)).collect()
}
