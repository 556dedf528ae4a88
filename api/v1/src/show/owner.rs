//! Views of clusters, cluster policies, endpoints and images.

use super::names::{cluster_name, datastore_name, host_name, meta, resources};
use berth_model::view::{
    AdmissionView, ClusterPolicyView, ClusterView, EndpointPolicyView, EndpointView, ImageView,
    MetaView, PolicyView, QuotaView, UsageView,
};
use berth_model::{Admission, Cluster, ClusterId, Endpoint, EndpointPolicy, Image, Resources};
use berth_scheduler::Fleet;
use std::collections::BTreeSet;

pub fn cluster(fleet: &Fleet, cluster: &Cluster) -> ClusterView {
    let (mut hosts, mut placed) = (0, 0);
    let (mut capacity, mut charged) = (Resources::default(), Resources::default());
    for host in fleet.hosts_of(cluster.id) {
        hosts += 1;
        let load = fleet.load_of_host(host);
        placed += load.placed;
        capacity = capacity + host.facts.capacity;
        charged = charged + load.charged;
    }
    ClusterView {
        id: cluster.id.to_string(),
        name: cluster.name.clone(),
        meta: meta(fleet, &cluster.meta),
        policy: policy(fleet, cluster),
        hosts,
        placed,
        capacity: resources(capacity),
        charged: resources(charged),
        failover_clusters: cluster.failover_clusters.as_ref().map(|ids| cluster_names(fleet, ids)),
        draining: cluster.drain.is_some(),
        cell_balancing: fleet.cell_balancing(cluster.id).into(),
        rolling_maintenance: fleet.rolling_maintenance(cluster.id).map(|rolling| rolling.state),
    }
}

pub fn cluster_policy(fleet: &Fleet, cluster: &Cluster) -> ClusterPolicyView {
    ClusterPolicyView {
        id: cluster.id.to_string(),
        cluster: cluster.name.clone(),
        meta: meta(fleet, &cluster.meta),
        policy: policy(fleet, cluster),
    }
}

fn policy(fleet: &Fleet, cluster: &Cluster) -> PolicyView {
    let admission = match &cluster.policy.admission {
        Admission::Off => AdmissionView::Off,
        Admission::HostFailures { count } => AdmissionView::HostFailures { count: *count },
        Admission::DomainFailure { .. } => AdmissionView::HostFailures { count: 1 },
        Admission::Percentage { cpu, memory } => {
            AdmissionView::Percentage { cpu_permille: cpu.0, memory_permille: memory.0 }
        }
        Admission::FailoverHosts { hosts } => AdmissionView::FailoverHosts {
            hosts: super::names::sorted(hosts.iter().map(|id| host_name(fleet, *id))),
        },
        Admission::Slots { cpu, memory, failures } => {
            AdmissionView::Slots { cpu_millis: cpu.0, memory_bytes: memory.0, failures: *failures }
        }
    };
    PolicyView::of(cluster, admission)
}

pub fn endpoint(fleet: &Fleet, endpoint: &Endpoint) -> EndpointView {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let usage = fleet.usage(endpoint.id);
    EndpointView {
        id: endpoint.id.to_string(),
        name: endpoint.name.clone(),
        meta: MetaView { labels: endpoint.labels(), ..meta(fleet, &endpoint.meta) },
        image_store: endpoint.image_store.map(|id| datastore_name(fleet, id)),
        default_cpu_millis: endpoint.defaults.cpu.0,
        default_memory_bytes: endpoint.defaults.memory.0,
        default_disk_bytes: endpoint.defaults.disk.0,
        cold_boot: endpoint.boots_cold(),
        placement_labels: endpoint.shows_placement_labels(),
        privileged: endpoint.allows_privileged(),
        docker_socket: endpoint.allows_docker_socket(),
        builder_image: endpoint.builder().image,
        builder_cpu_millis: endpoint.builder().cpu.0,
        builder_memory_bytes: endpoint.builder().memory.0,
        disk_limits: endpoint.extension.disk_limits().into(),
        quota: QuotaView {
            cpu_millis: endpoint.quota.cpu.map(|cpu| cpu.0),
            memory_bytes: endpoint.quota.memory.map(|memory| memory.0),
            disk_bytes: endpoint.quota.disk.map(|disk| disk.0),
            container_vms: endpoint.quota.containers,
        },
        usage: UsageView {
            cpu_millis: usage.cpu.0,
            memory_bytes: usage.memory.0,
            disk_bytes: usage.disk.0,
            container_vms: usage.containers,
        },
        container_vms: count(fleet.containers_of(endpoint.id).count()),
        images: count(fleet.images_of(endpoint.id).count()),
        image_bytes: fleet.image_usage(endpoint.id).1.0,
        networks: u32::try_from(fleet.network_usage(endpoint.id)).unwrap_or(u32::MAX),
        policy: endpoint_policy(fleet, &endpoint.policy),
        deleting: endpoint.deleting,
    }
}

fn endpoint_policy(fleet: &Fleet, policy: &EndpointPolicy) -> EndpointPolicyView {
    EndpointPolicyView {
        clusters: cluster_names(fleet, &policy.clusters),
        default_cluster: policy.default_cluster.map(|id| cluster_name(fleet, id)),
        port_ranges: policy.ports.iter().map(ToString::to_string).collect(),
        registries: policy.registries.clone(),
        max_images: policy.max_images,
        max_image_bytes: policy.max_image_bytes.map(|bytes| bytes.0),
        max_networks: policy.max_networks,
        requests_per_second: policy.requests_per_second,
    }
}

fn cluster_names(fleet: &Fleet, ids: &BTreeSet<ClusterId>) -> Vec<String> {
    let mut names: Vec<String> = ids.iter().map(|id| cluster_name(fleet, *id)).collect();
    names.sort_unstable();
    names
}

pub fn image(fleet: &Fleet, image: &Image) -> ImageView {
    let mut meta_view = meta(fleet, &image.meta);
    meta_view.labels.extend(image.config.labels.clone());
    ImageView {
        id: format!("sha256:{}", image.id),
        meta: meta_view,
        references: image.references.iter().cloned().collect(),
        size_bytes: image.size.0,
        datastores: image.datastores.iter().map(|id| datastore_name(fleet, *id)).collect(),
        architecture: image.config.architecture.clone(),
    }
}

/// Returns `(resource, usage, limit)` for each resource that can have a quota.
pub fn quotas(fleet: &Fleet, id: berth_model::EndpointId) -> [(&'static str, f64, Option<f64>); 7] {
    let (usage, (images, image_bytes)) = (fleet.usage(id), fleet.image_usage(id));
    let endpoint = fleet.endpoint(id);
    let quota = endpoint.map(|it| it.quota.clone()).unwrap_or_default();
    let policy = endpoint.map(|it| &it.policy);
    let cores = |cpu: berth_model::MilliCpus| cpu.0 as f64 / 1000.0;
    let bytes = |bytes: berth_model::Bytes| bytes.0 as f64;
    [
        ("cpu_cores", cores(usage.cpu), quota.cpu.map(cores)),
        ("memory_bytes", bytes(usage.memory), quota.memory.map(bytes)),
        ("disk_bytes", bytes(usage.disk), quota.disk.map(bytes)),
        ("container_vms", usage.containers.into(), quota.containers.map(f64::from)),
        ("images", images as f64, policy.and_then(|it| it.max_images).map(f64::from)),
        ("image_bytes", bytes(image_bytes), policy.and_then(|it| it.max_image_bytes).map(bytes)),
        (
            "networks",
            fleet.network_usage(id) as f64,
            policy.and_then(|it| it.max_networks).map(f64::from),
        ),
    ]
}
