//! Metrics of clusters, datastores, hosts, endpoints and services. Only the leader exports them.
//!
//! They are created for each scrape, so the series of a removed object cannot linger. None has a label for a
//! container VM.

mod gauges;

pub use gauges::Gauges;

use prometheus::{Registry, Result};

pub struct FleetMetrics {
    pub cluster_hosts: Gauges,
    pub cluster_placements: Gauges,
    pub cluster_brake: Gauges,
    pub cluster_armed: Gauges,
    pub cluster_rolling_state: Gauges,
    pub cluster_rolling_hosts: Gauges,
    pub cluster_cpu_capacity: Gauges,
    pub cluster_cpu_allocatable: Gauges,
    pub cluster_cpu_allocated: Gauges,
    pub cluster_cpu_headroom: Gauges,
    pub cluster_memory_capacity: Gauges,
    pub cluster_memory_allocatable: Gauges,
    pub cluster_memory_allocated: Gauges,
    pub cluster_memory_headroom: Gauges,
    pub datastore_info: Gauges,
    pub datastore_capacity: Gauges,
    pub datastore_free: Gauges,
    pub datastore_locks_broken: Gauges,
    pub datastore_cpu_headroom: Gauges,
    pub datastore_memory_headroom: Gauges,
    pub host_condition: Gauges,
    pub host_placements: Gauges,
    pub host_cpu_capacity: Gauges,
    pub host_cpu_allocated: Gauges,
    pub host_memory_capacity: Gauges,
    pub host_memory_allocated: Gauges,
    pub endpoint_info: Gauges,
    pub endpoint_usage: Gauges,
    pub endpoint_quota: Gauges,
    pub endpoint_unplaced: Gauges,
    pub endpoint_down: Gauges,
    pub endpoint_violated_rules: Gauges,
    pub risks: Gauges,
    pub service_desired: Gauges,
    pub service_ready: Gauges,
    pub service_minimum: Gauges,
    pub service_updated: Gauges,
    pub service_rollout_running: Gauges,
    pub service_rollout_paused: Gauges,
}

impl FleetMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<Self> {
        Self::with(|name, labels, help| Gauges::registered(registry, name, labels, help))
    }

    /// Lets `set` give the gauges their values, and returns them in the Prometheus text format. For a large
    /// cell, this takes a fraction of the time that a registry does.
    pub fn text(set: impl FnOnce(&Self)) -> Result<String> {
        let mut families = std::collections::BTreeMap::new();
        set(&Self::with(|name, labels, help| {
            let (gauges, family) = Gauges::written(name, labels, help);
            families.insert(name, family);
            Ok(gauges)
        })?);
        let mut text = String::new();
        families.values().for_each(|family| family.write(&mut text));
        Ok(text)
    }

    fn with(
        mut gauges: impl FnMut(&'static str, &[&'static str], &'static str) -> Result<Gauges>,
    ) -> Result<Self> {
        Ok(Self {
            cluster_hosts: gauges(
                "berth_cluster_hosts",
                &["cluster", "condition"],
                "Hosts in the cluster, by condition.",
            )?,
            cluster_placements: gauges(
                "berth_cluster_placements",
                &["cluster"],
                "Container VMs and reservations that are allocated on the hosts of the cluster.",
            )?,
            cluster_brake: gauges(
                "berth_cluster_brake_engaged",
                &["cluster"],
                "1 if the brake suspends failover in the cluster, otherwise 0.",
            )?,
            cluster_armed: gauges(
                "berth_cluster_failover_armed",
                &["cluster"],
                "1 if failover is automatic in the cluster, otherwise 0.",
            )?,
            cluster_rolling_state: gauges(
                "berth_cluster_rolling_maintenance",
                &["cluster", "state"],
                "1 if the cluster's current or last rolling maintenance is in this state, otherwise 0.",
            )?,
            cluster_rolling_hosts: gauges(
                "berth_cluster_rolling_maintenance_hosts",
                &["cluster", "phase"],
                "Hosts in the cluster's current or last rolling maintenance, by phase.",
            )?,
            cluster_cpu_capacity: gauges(
                "berth_cluster_cpu_capacity_cores",
                &["cluster"],
                "CPU cores that the hosts of the cluster offer to container VMs.",
            )?,
            cluster_cpu_allocatable: gauges(
                "berth_cluster_cpu_allocatable_cores",
                &["cluster"],
                "CPU cores that can be allocated, with overcommit and reserves, on the hosts \
                 that are connected and not in maintenance.",
            )?,
            cluster_cpu_allocated: gauges(
                "berth_cluster_cpu_allocated_cores",
                &["cluster"],
                "CPU cores allocated to container VMs and reservations in the cluster.",
            )?,
            cluster_cpu_headroom: gauges(
                "berth_cluster_cpu_failover_headroom_cores",
                &["cluster"],
                "CPU cores left after the loss of the largest host, or of the hosts or the \
                 fault domain whose loss admission control tolerates. Negative if the load would not fit. Absent for a \
                 single host.",
            )?,
            cluster_memory_capacity: gauges(
                "berth_cluster_memory_capacity_bytes",
                &["cluster"],
                "Bytes of memory that the hosts of the cluster offer to container VMs.",
            )?,
            cluster_memory_allocatable: gauges(
                "berth_cluster_memory_allocatable_bytes",
                &["cluster"],
                "Bytes of memory that can be allocated, with overcommit and reserves, on the \
                 hosts that are connected and not in maintenance.",
            )?,
            cluster_memory_allocated: gauges(
                "berth_cluster_memory_allocated_bytes",
                &["cluster"],
                "Bytes of memory allocated to container VMs and reservations in the cluster.",
            )?,
            cluster_memory_headroom: gauges(
                "berth_cluster_memory_failover_headroom_bytes",
                &["cluster"],
                "Bytes of memory left after the loss of the largest host, or of the hosts or the \
                 fault domain whose loss admission control tolerates. Negative if the load would not fit. Absent for \
                 a single host.",
            )?,
            datastore_info: gauges(
                "berth_datastore_info",
                &["datastore", "cluster", "class"],
                "Always 1, for each cluster that reaches the datastore.",
            )?,
            datastore_capacity: gauges(
                "berth_datastore_capacity_bytes",
                &["datastore"],
                "Size in bytes of the file system of the datastore.",
            )?,
            datastore_free: gauges(
                "berth_datastore_free_bytes",
                &["datastore"],
                "Free bytes on the datastore, rounded down to whole GiB.",
            )?,
            datastore_locks_broken: gauges(
                "berth_datastore_locks_broken",
                &["datastore"],
                "1 if file locks on the datastore do not work across hosts, otherwise 0. Absent \
                 for a single host.",
            )?,
            datastore_cpu_headroom: gauges(
                "berth_datastore_cpu_failover_headroom_cores",
                &["datastore"],
                "CPU cores left on the hosts that reach the datastore after the loss of the \
                 largest. Absent for a single host.",
            )?,
            datastore_memory_headroom: gauges(
                "berth_datastore_memory_failover_headroom_bytes",
                &["datastore"],
                "Bytes of memory left on the hosts that reach the datastore after the loss of \
                 the largest. Absent for a single host.",
            )?,
            host_condition: gauges(
                "berth_host_condition",
                &["cluster", "host", "condition"],
                "Always 1. `condition` is `connected`, `maintenance`, or the diagnosis of its \
                 incident, such as `dead`.",
            )?,
            host_placements: gauges(
                "berth_host_placements",
                &["cluster", "host"],
                "Container VMs and reservations that are allocated on the host.",
            )?,
            host_cpu_capacity: gauges(
                "berth_host_cpu_capacity_cores",
                &["cluster", "host"],
                "CPU cores that the host offers to container VMs.",
            )?,
            host_cpu_allocated: gauges(
                "berth_host_cpu_allocated_cores",
                &["cluster", "host"],
                "CPU cores allocated on the host.",
            )?,
            host_memory_capacity: gauges(
                "berth_host_memory_capacity_bytes",
                &["cluster", "host"],
                "Bytes of memory that the host offers to container VMs.",
            )?,
            host_memory_allocated: gauges(
                "berth_host_memory_allocated_bytes",
                &["cluster", "host"],
                "Bytes of memory allocated on the host.",
            )?,
            endpoint_info: gauges(
                "berth_endpoint_info",
                &["endpoint", "endpoint_id"],
                "Always 1. Maps the id in `berth_node_vm_info` to the name of the endpoint.",
            )?,
            endpoint_usage: gauges(
                "berth_endpoint_usage",
                &["endpoint", "resource"],
                "Usage of the endpoint. `resource` is `cpu_cores`, `memory_bytes`, \
                 `disk_bytes`, `container_vms`, `images`, `image_bytes` or `networks`.",
            )?,
            endpoint_quota: gauges(
                "berth_endpoint_quota",
                &["endpoint", "resource"],
                "Quota of the endpoint, by the resources of `berth_endpoint_usage`. Absent if \
                 there is no limit.",
            )?,
            endpoint_unplaced: gauges(
                "berth_endpoint_unplaced_container_vms",
                &["endpoint"],
                "Container VMs of the endpoint that wait for a datastore or a host.",
            )?,
            endpoint_down: gauges(
                "berth_endpoint_down_container_vms",
                &["endpoint", "reason"],
                "Container VMs of the endpoint that should run and do not. `reason` is `lost`, \
                 `unknown`, `recovering`, `failed`, `unplaced`, `restarting` or `frozen`. Absent if there \
                 are none.",
            )?,
            endpoint_violated_rules: gauges(
                "berth_endpoint_violated_rules",
                &["endpoint"],
                "Required rules of the endpoint that are violated. Rules of the whole cell have \
                 the endpoint `system`.",
            )?,
            risks: gauges(
                "berth_risk_objects",
                &["risk", "cause", "loss", "cluster"],
                "Objects that an open risk affects, from the assessment before this scrape.",
            )?,
            service_desired: gauges(
                "berth_service_desired_replicas",
                &["endpoint", "service"],
                "Replicas that the spec of the service requires.",
            )?,
            service_ready: gauges(
                "berth_service_ready_replicas",
                &["endpoint", "service"],
                "Replicas of the service that are running and healthy on a responsive host.",
            )?,
            service_minimum: gauges(
                "berth_service_minimum_replicas",
                &["endpoint", "service"],
                "Ready replicas of the service that cold migrations and preemption must leave.",
            )?,
            service_updated: gauges(
                "berth_service_updated_replicas",
                &["endpoint", "service"],
                "Ready replicas of the service that have its current template. Absent unless a \
                 rollout is running.",
            )?,
            service_rollout_running: gauges(
                "berth_service_rollout_running",
                &["endpoint", "service"],
                "1 if an update or a rollback of the service is running, otherwise 0.",
            )?,
            service_rollout_paused: gauges(
                "berth_service_rollout_paused",
                &["endpoint", "service"],
                "1 if an update or a rollback of the service is paused, otherwise 0.",
            )?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_allocates_at_most_twice_for_each_further_series() {
        let [few, many] = [1000, 4000].map(|count| {
            let hosts = Vec::from_iter((0..count).map(|n| format!("h{n}")));
            let set = |metrics: &FleetMetrics| {
                hosts.iter().for_each(|host| metrics.host_cpu_capacity.set(&["east", host], 8.0));
            };
            allocation_counter::measure(|| drop(FleetMetrics::text(set).unwrap())).count_total
        });
        assert!((3000..=6000).contains(&(many - few)), "{few}, then {many}");
    }

    #[test]
    fn text_equals_that_of_a_registry() {
        let set = |metrics: &FleetMetrics| {
            metrics.host_condition.set(&["east", "h\"1\\\n", "connected"], 1.0);
            metrics.host_cpu_capacity.set(&["east", "h2"], 0.0);
            metrics.host_cpu_capacity.set(&["east", "h2"], 21.75);
            metrics.host_cpu_capacity.set(&["east", "h1"], -(2.0_f64.powi(40)));
            (0..2).for_each(|_| metrics.endpoint_down.increment(&["red", "frozen"]));
        };
        let registry = Registry::new();
        set(&FleetMetrics::register(&registry).unwrap());
        assert_eq!(FleetMetrics::text(set).unwrap(), crate::exposition::text(&registry).unwrap());
    }
}
