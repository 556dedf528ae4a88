//! Views of container VMs.

use super::explanation::explanation;
use super::incident::last_loss;
use super::migration;
use super::names::{datastore_name, host_name, meta};
use super::reservation::{demand, numa_nodes};
use super::spec;
use berth_docker_notation::network::nic::show_mac;
use berth_docker_notation::network::ports::external_address;
use berth_model::availability::HaPolicy;
use berth_model::container::StopOrder;
use berth_model::pod::PROJECT_LABEL;
use berth_model::view::{ContainerVmView, PodView, StateView};
use berth_model::view::{NicView, PublishedPortView};
use berth_model::{Attachments, ContainerVm, EndpointId, PublishedPort, VmState};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;

pub fn container_vm(fleet: &Fleet, vm: &ContainerVm) -> ContainerVmView {
    let host = vm.state.charged().map(|(host, _)| host).or(vm.last_host);
    let mut meta_view = meta(fleet, &vm.meta);
    // Include the container's Docker labels. Labels set through `/v1` take precedence.
    for (name, value) in &vm.spec.labels {
        meta_view.labels.entry(name.clone()).or_insert_with(|| value.clone());
    }
    let attachments = vm.spec.network.attachments();
    let nics = attachments.into_iter().flat_map(|attached| &attached.nics);
    // Skip NICs without an IP address: on an external network, the DHCP server may not have
    // assigned an address yet.
    let addresses = nics.map(|nic| nic.address).filter(|address| !address.is_unspecified());
    let ha_policy = HaPolicy::of(&vm.spec);
    let ports = attachments
        .filter(|_| vm.state.holds_volumes())
        .map_or(Vec::new(), |attached| ports(fleet, attached));
    ContainerVmView {
        id: vm.id.to_string(),
        name: vm.name.clone(),
        meta: meta_view,
        image: format!("sha256:{}", vm.spec.image),
        image_reference: vm.spec.image_reference.clone(),
        entrypoint: vm.spec.entrypoint.clone(),
        command: vm.spec.command.clone(),
        state: state(fleet, &vm.state),
        condition: fleet.downtime_of_host(vm).map(|it| it.name().to_owned()),
        epoch: vm.epoch.0,
        host: host.map(|id| host_name(fleet, id)),
        cluster: fleet.cluster_of(vm).map(|cluster| cluster.name.clone()),
        datastore: vm.datastore.map(|id| datastore_name(fleet, id)),
        numa_nodes: numa_nodes(vm.numa),
        reservation: vm.reservation.map(|id| id.to_string()),
        displaced: vm.displaced,
        addresses: addresses.map(|address| address.to_string()).collect(),
        ports: ports.iter().map(ToString::to_string).collect(),
        promise: (ha_policy.fails_over && !vm.spec.auto_remove).then_some(ha_policy.promise),
        last_loss: last_loss(fleet, vm.id),
        migration: fleet.migration_of(vm.id).map(|open| migration(fleet, open)),
        demand: demand(fleet, &vm.spec.demand),
        health: fleet.as_shown(vm).health.map(|health| health.name().to_owned()),
        paused: vm.is_paused(),
        restart_count: Some(vm.restarts.count).filter(|count| *count > 0),
        published_ports: ports.iter().map(published_port).collect(),
        nics: Vec::new(),
        spec: None,
    }
}

/// Like [`container_vm`], with the NICs and the settings.
pub fn container_vm_in_full(fleet: &Fleet, vm: &ContainerVm) -> ContainerVmView {
    let nics = vm.spec.network.attachments().into_iter().flat_map(|attached| &attached.nics);
    let nics = nics.filter(|nic| nic.network.shared_volume().is_none()).map(|nic| NicView {
        network: spec::network_name(fleet, nic),
        address: (!nic.address.is_unspecified()).then(|| nic.address.to_string()),
        mac_address: show_mac(nic.mac),
    });
    // No request can create a system VM.
    let spec = (!vm.is_system_vm()).then(|| spec::spec(fleet, vm)).flatten().map(Box::new);
    ContainerVmView { nics: nics.collect(), spec, ..container_vm(fleet, vm) }
}

pub fn pod(fleet: &Fleet, vm: &ContainerVm) -> PodView {
    let view = container_vm(fleet, vm);
    PodView {
        id: view.id,
        name: view.name,
        meta: view.meta,
        project: vm.spec.labels.get(PROJECT_LABEL).cloned(),
        state: view.state,
        condition: view.condition,
        paused: view.paused,
        host: view.host,
        cluster: view.cluster,
        cpu_millis: view.demand.cpu_millis,
        memory_bytes: view.demand.memory_bytes,
        ports: view.ports,
        published_ports: view.published_ports,
    }
}

pub fn published_port(port: &PublishedPort) -> PublishedPortView {
    PublishedPortView {
        port: port.port,
        protocol: spec::protocol(port.protocol),
        host_address: port.address.to_string(),
        host_port: port.taken,
    }
}

/// Returns a container VM's published ports, each with its host IP address, or with the
/// VM's own address if the VM is on an external network.
fn ports(fleet: &Fleet, attached: &Attachments) -> Vec<PublishedPort> {
    if attached.ports.is_empty() {
        return Vec::new();
    }
    let own = external_address(attached, |id| fleet.network(id)).map(|(_, address)| address);
    let with_address = |port: &PublishedPort| {
        let address = own.unwrap_or(port.address);
        PublishedPort { address, ..port.clone() }
    };
    attached.ports.iter().map(with_address).collect()
}

pub fn state(fleet: &Fleet, state: &VmState) -> StateView {
    let stopping = |stop: &Option<StopOrder>| stop.is_some();
    match state {
        VmState::Pending { refused } => {
            StateView::Pending { refused: refused.as_ref().map(|e| explanation(fleet, e)) }
        }
        VmState::Created => StateView::Created,
        VmState::Waiting { refused, .. } => {
            StateView::Waiting { refused: refused.as_ref().map(|e| explanation(fleet, e)) }
        }
        VmState::Starting { stop, .. } => StateView::Starting { stopping: stopping(stop) },
        VmState::Running { started_at, stop, .. } => {
            StateView::Running { started_at_ms: started_at.0, stopping: stopping(stop) }
        }
        VmState::Exited { exit, started_at, finished_at } => StateView::Exited {
            exit_code: exit.code,
            oom_killed: exit.oom_killed,
            error: exit.error.clone(),
            started_at_ms: started_at.map(|at| at.0),
            finished_at_ms: finished_at.0,
        },
        VmState::Removing { .. } => StateView::Removing,
    }
}

/// Returns the state name at `position` in `VmState::NAMES`.
pub fn state_name(position: u8) -> Option<String> {
    VmState::NAMES.get(usize::from(position)).map(|name| (*name).to_owned())
}

/// Counts `owner`'s container VMs in each state.
pub fn container_vm_counts(fleet: &Fleet, owner: EndpointId) -> BTreeMap<String, u64> {
    let counts = fleet.reported_counts(owner).into_iter();
    counts.map(|(name, count)| (name.to_owned(), count)).collect()
}
