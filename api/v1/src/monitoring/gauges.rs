//! Computes the leader's metrics of clusters, datastores, hosts, endpoints and services from one
//! fleet.

use crate::risks::Risks;
use crate::show;
use berth_metrics::Error;
use berth_metrics::fleet::{FleetMetrics, Gauges};
use berth_model::rolling::RollingState;
use berth_model::service::RolloutState;
use berth_model::{EndpointId, Resources};
use berth_scheduler::Fleet;
use berth_scheduler_core::headroom::{self, Headroom};
use berth_scheduler_core::services::status;

pub fn text(fleet: &Fleet, risks: &Risks) -> Result<String, Error> {
    FleetMetrics::text(|metrics| {
        clusters(fleet, metrics);
        hosts(fleet, metrics);
        datastores(fleet, metrics);
        endpoints(fleet, metrics);
        services(fleet, metrics);
        problems(fleet, metrics);
        risks.export(fleet, &metrics.risks);
    })
}

fn clusters(fleet: &Fleet, metrics: &FleetMetrics) {
    for cluster in fleet.clusters() {
        let (labels, sums) = ([cluster.name.as_str()], headroom::of_cluster(fleet, cluster));
        set(
            [&metrics.cluster_cpu_capacity, &metrics.cluster_memory_capacity],
            &labels,
            sums.physical,
        );
        set(
            [&metrics.cluster_cpu_allocatable, &metrics.cluster_memory_allocatable],
            &labels,
            sums.allocatable,
        );
        set(
            [&metrics.cluster_cpu_allocated, &metrics.cluster_memory_allocated],
            &labels,
            sums.allocated,
        );
        set_headroom(
            [&metrics.cluster_cpu_headroom, &metrics.cluster_memory_headroom],
            &labels,
            sums.headroom,
        );
        metrics.cluster_placements.set(&labels, sums.placed.into());
        metrics.cluster_brake.set(&labels, fleet.is_braked(cluster.id).into());
        metrics.cluster_armed.set(&labels, fleet.availability_policy(cluster.id).armed.into());
        let rolling = fleet.rolling_maintenance(cluster.id);
        for state in RollingState::ALL {
            let is_current = rolling.is_some_and(|it| it.state == state);
            metrics.cluster_rolling_state.set(&[&cluster.name, state.name()], is_current.into());
        }
        for host in rolling.iter().flat_map(|rolling| &rolling.hosts) {
            metrics.cluster_rolling_hosts.increment(&[&cluster.name, host.phase.name()]);
        }
        for (condition, count) in show::host_conditions(fleet, cluster) {
            metrics.cluster_hosts.set(&[&cluster.name, &condition], count as f64);
        }
    }
}

fn hosts(fleet: &Fleet, metrics: &FleetMetrics) {
    for host in fleet.hosts() {
        let (cluster, load) = (show::cluster_name(fleet, host.cluster), fleet.load_of_host(host));
        let labels = [cluster.as_str(), &host.facts.name];
        let is_drained = show::is_drained(fleet, host);
        let condition = if is_drained { "maintenance" } else { show::condition(fleet, host).0 };
        metrics.host_condition.set(&[labels[0], labels[1], condition], 1.0);
        metrics.host_placements.set(&labels, load.placed.into());
        set(
            [&metrics.host_cpu_capacity, &metrics.host_memory_capacity],
            &labels,
            host.facts.capacity,
        );
        set([&metrics.host_cpu_allocated, &metrics.host_memory_allocated], &labels, load.charged);
    }
}

fn datastores(fleet: &Fleet, metrics: &FleetMetrics) {
    for datastore in fleet.datastores() {
        let labels = [datastore.name.as_str()];
        metrics.datastore_capacity.set(&labels, datastore.capacity.0 as f64);
        metrics.datastore_free.set(&labels, datastore.free.0 as f64);
        for cluster in fleet.clusters_at(datastore.id) {
            let cluster = show::cluster_name(fleet, cluster);
            metrics.datastore_info.set(&[&datastore.name, &cluster, &datastore.class], 1.0);
        }
        if datastore.hosts.len() > 1 {
            metrics
                .datastore_locks_broken
                .set(&labels, fleet.locks_of(datastore).are_broken().into());
            let hosts = datastore.hosts.iter().filter_map(|id| fleet.host(*id));
            let left = headroom::of_hosts(fleet, hosts, 1).headroom;
            set_headroom(
                [&metrics.datastore_cpu_headroom, &metrics.datastore_memory_headroom],
                &labels,
                left,
            );
        }
    }
}

fn endpoints(fleet: &Fleet, metrics: &FleetMetrics) {
    for id in fleet.endpoints().map(|endpoint| endpoint.id).chain([EndpointId::SYSTEM]) {
        let name = show::endpoint_name(fleet, id);
        metrics.endpoint_info.set(&[&name, &id.to_string()], 1.0);
        metrics.endpoint_unplaced.set(&[&name], 0.0);
        metrics.endpoint_violated_rules.set(&[&name], 0.0);
        for (resource, used, quota) in show::quotas(fleet, id) {
            metrics.endpoint_usage.set(&[&name, resource], used);
            if let Some(quota) = quota {
                metrics.endpoint_quota.set(&[&name, resource], quota);
            }
        }
    }
    for (id, waiting) in fleet.unplaced_by_endpoint() {
        metrics.endpoint_unplaced.set(&[&show::endpoint_name(fleet, id)], waiting.count() as f64);
    }
}

fn services(fleet: &Fleet, metrics: &FleetMetrics) {
    for service in fleet.services() {
        let endpoint = show::endpoint_name(fleet, service.meta.endpoint);
        let labels = [endpoint.as_str(), service.name()];
        let is_running = service.state().is_some_and(RolloutState::is_running);
        let is_paused = service.state().is_some_and(RolloutState::is_paused);
        metrics.service_desired.set(&labels, service.spec.replicas.into());
        metrics.service_ready.set(&labels, fleet.ready_replicas(service.id).into());
        metrics.service_minimum.set(&labels, service.spec.minimum().into());
        metrics.service_rollout_running.set(&labels, is_running.into());
        metrics.service_rollout_paused.set(&labels, is_paused.into());
        // Only this gauge reads every task of the service.
        if is_running {
            metrics.service_updated.set(&labels, status(fleet, service).up_to_date.into());
        }
    }
}

fn problems(fleet: &Fleet, metrics: &FleetMetrics) {
    for (vm, reason) in fleet.down_vms(EndpointId::SYSTEM) {
        metrics
            .endpoint_down
            .increment(&[&show::endpoint_name(fleet, vm.endpoint()), reason.name()]);
    }
    for (rule, _) in fleet.violated_rules(EndpointId::SYSTEM) {
        metrics
            .endpoint_violated_rules
            .increment(&[&show::endpoint_name(fleet, rule.meta.endpoint)]);
    }
}

fn set([cpu, memory]: [&Gauges; 2], labels: &[&str], value: Resources) {
    cpu.set(labels, value.cpu.0 as f64 / 1000.0);
    memory.set(labels, value.memory.0 as f64);
}

fn set_headroom([cpu, memory]: [&Gauges; 2], labels: &[&str], value: Option<Headroom>) {
    if let Some(value) = value {
        cpu.set(labels, value.cpu_millis as f64 / 1000.0);
        memory.set(labels, value.memory_bytes as f64);
    }
}
