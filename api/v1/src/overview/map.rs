//! Builds one host's entry, with its container VMs, in the overview's map of a cluster.

use crate::page::natural_order;
use crate::show;
use berth_model::view::{MapHostView, MapVmView};
use berth_model::{ContainerVm, Host, HostId, HostState, VmState};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::Downtime;

const VMS_MAX: usize = 48;

/// A host with the container VMs on it.
#[derive(serde::Serialize, schemars::JsonSchema)]
#[schemars(rename = "MapHostView")]
pub struct MapHost {
    #[serde(flatten)]
    host: MapHostView,
    /// The host's fault domains, each as `level=name`.
    domain: Vec<String>,
}

pub fn host(fleet: &Fleet, host: &Host) -> MapHost {
    let domain = host.facts.supply.domain.iter().map(|(level, name)| format!("{level}={name}"));
    MapHost { host: load(fleet, host), domain: domain.collect() }
}

fn load(fleet: &Fleet, host: &Host) -> MapHostView {
    let here = fleet.placed_on(host.id).map(|vm| match fleet.migration_of(vm.id) {
        Some(migration) if migration.from == host.id => (vm, "leaving", Some(migration.to)),
        Some(migration) => (vm, "arriving", Some(migration.from)),
        None => (vm, state(fleet, host, vm), None),
    });
    let arriving = fleet.migrations_to(host.id).filter_map(|migration| {
        let vm = fleet.container(migration.container)?;
        let is_here = vm.state.charged().is_some_and(|(on, _)| on == host.id);
        (!is_here).then_some((vm, "arriving", Some(migration.from)))
    });
    let mut vms: Vec<(&ContainerVm, &str, Option<HostId>)> = here.chain(arriving).collect();
    let omitted = vms.len().saturating_sub(VMS_MAX) as u64;
    vms.sort_by_key(|(_, state, _)| *state == "running");
    vms.truncate(VMS_MAX);
    vms.sort_by(|one, other| natural_order(&one.0.name, &other.0.name));
    let view = |(vm, state, peer): (&ContainerVm, &str, Option<HostId>)| MapVmView {
        name: vm.name.clone(),
        endpoint: show::endpoint_name(fleet, vm.endpoint()),
        state: state.to_owned(),
        peer: peer.map(|id| show::host_name(fleet, id)),
    };
    MapHostView {
        name: host.facts.name.clone(),
        condition: show::condition(fleet, host).0.to_owned(),
        allocatable: show::resources(fleet.limit_of_host(host)),
        allocated: show::resources(fleet.load_of_host(host).charged),
        container_vms: vms.into_iter().map(view).collect(),
        omitted,
    }
}

fn state(fleet: &Fleet, host: &Host, vm: &ContainerVm) -> &'static str {
    if fleet.downtime_of_host(vm) == Some(Downtime::Lost) {
        "lost"
    } else if matches!(host.state, HostState::Silent { .. }) {
        "unknown"
    } else if fleet.is_recovering(vm.id) {
        "recovering"
    } else if matches!(vm.state, VmState::Running { .. }) {
        "running"
    } else {
        "starting"
    }
}
