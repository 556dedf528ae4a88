//! Converts requests for the scheduler: resolves names, fills in defaults and rejects
//! contradictions.

use super::errors::{Problem, ProblemKind};
use super::lookup;
use berth_api_operations::access::Caller;
use berth_api_operations::cluster;
use berth_api_operations::containers::create::ExplicitPlacement;
use berth_api_operations::containers::reservation;
use berth_model::container::RESERVATION_LABEL;
use berth_model::endpoint::EndpointDefaults;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::placement::demand::guest_overhead;
use berth_model::view::{DemandRequest, DiskRequest, PlacementItem, bounds};
use berth_model::{Bytes, Demand, DiskDemand, EndpointId, MilliCpus, PlacementSpec, Shares};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// Returns an endpoint's default resources for container VMs.
pub fn defaults(fleet: &Fleet, owner: EndpointId) -> EndpointDefaults {
    fleet.endpoint(owner).map_or_else(EndpointDefaults::default, |found| found.defaults.clone())
}

/// Converts the resources that a client requests into a `Demand`, resolving names and filling in
/// defaults. Disks and networks are not included.
fn demand(
    fleet: &Fleet,
    owner: EndpointId,
    requested: DemandRequest,
    defaults: &EndpointDefaults,
) -> Result<Demand, Problem> {
    let machine_memory = requested.machine_memory_bytes.map(Bytes);
    let memory = match (requested.memory_bytes, machine_memory) {
        (Some(memory), _) => Bytes(memory),
        // The container gets the VM's memory minus the guest's overhead.
        (None, Some(vm_memory)) => vm_memory.saturating_sub(guest_overhead(vm_memory)),
        (None, None) => defaults.memory,
    };
    if let Some(vm_memory) = machine_memory
        && memory + guest_overhead(memory) > vm_memory
    {
        return Err(contradiction(
            "memory_bytes",
            format!("{vm_memory} of VM memory cannot fit {memory} plus the guest's overhead"),
        ));
    }
    let cluster = requested.cluster.as_deref().map(|name| {
        cluster::named(fleet, owner, name)
            .map_err(|unknown| Problem::not_found(unknown.to_string()))
    });
    // A requested host or datastore overrides the endpoint's default cluster.
    let is_pinned = requested.host.is_some() || requested.datastore.is_some();
    let default = cluster::default_of(fleet, owner).filter(|_| !is_pinned);
    let host = requested.host.as_deref().map(|name| lookup::own_host(fleet, owner, name));
    let datastore =
        requested.datastore.as_deref().map(|name| lookup::own_datastore(fleet, owner, name));
    let demand = Demand {
        cpu: requested.cpu_millis.map_or(defaults.cpu, MilliCpus),
        memory,
        machine_memory,
        memory_reservation: Bytes(requested.memory_reservation_bytes.unwrap_or(0)),
        shares: Shares { cpu: requested.cpu_shares, memory: requested.memory_shares },
        disk: requested.disk_bytes.map_or(defaults.disk, Bytes),
        datastore_labels: requested.datastore_labels,
        disks: Vec::new(),
        networks: BTreeSet::new(),
        numa: requested.numa,
        resources: requested.resources,
        host_labels: requested.host_labels,
        cluster: cluster.transpose()?.map(|cluster| cluster.id).or(default),
        host: host.transpose()?.map(|host| host.id),
        datastore: datastore.transpose()?.map(|datastore| datastore.id),
        priority: requested.priority.unwrap_or(0),
    };
    if demand.memory_reservation > demand.memory_class() {
        let class = demand.memory_class();
        let detail = format!("exceeds the VM's total memory of {class}");
        return Err(contradiction("memory_reservation_bytes", detail));
    }
    if demand.disk == Bytes::ZERO && !demand.datastore_labels.is_empty() {
        let detail = "the request has no delta disk; set `disk_bytes`";
        return Err(contradiction("datastore_labels", detail.to_owned()));
    }
    if demand.disk == Bytes::ZERO && demand.datastore.is_some() {
        let detail = "the request has no delta disk; set `disk_bytes`";
        return Err(contradiction("datastore", detail.to_owned()));
    }
    Ok(demand)
}

/// Rejects a tenant's request for a placement priority above the default, because such a priority
/// could preempt other tenants' container VMs.
pub fn check_priority(caller: &Caller, demand: &Demand) -> Result<(), Problem> {
    if caller.endpoint.is_none() || demand.priority <= 0 {
        return Ok(());
    }
    let detail = "demand.priority: only an operator of the cell may set a priority above 0";
    Err(Problem::new(ProblemKind::Forbidden, detail).at("demand.priority"))
}

fn contradiction(field: &str, detail: String) -> Problem {
    Problem::contradiction(format!("demand.{field}"), detail)
}

/// Resolves one item of a placement request.
pub fn placement(
    fleet: &Fleet,
    owner: EndpointId,
    item: PlacementItem,
) -> Result<PlacementSpec, Problem> {
    let PlacementItem { demand: requested, disks, networks, labels } = item;
    // A placement has a delta disk only if it requests one. The endpoint's default size does not
    // apply.
    let defaults = EndpointDefaults { disk: Bytes::ZERO, ..defaults(fleet, owner) };
    let mut demand = demand(fleet, owner, requested, &defaults)?;
    let mut names = BTreeSet::new();
    for disk in disks {
        if !names.insert(disk.name.clone()) {
            let detail = format!("disks: `{}` is given twice", disk.name);
            return Err(Problem::new(ProblemKind::Contradiction, detail).at("disks"));
        }
        demand.disks.push(disk_demand(fleet, owner, disk)?);
    }
    demand.networks = networks.into_iter().collect();
    Ok(PlacementSpec { demand, labels })
}

fn disk_demand(fleet: &Fleet, owner: EndpointId, disk: DiskRequest) -> Result<DiskDemand, Problem> {
    let datastore = disk.datastore.as_deref().map(|name| lookup::own_datastore(fleet, owner, name));
    Ok(DiskDemand {
        name: disk.name,
        size: Bytes(disk.size_bytes),
        labels: disk.labels,
        datastore: datastore.transpose()?.map(|datastore| datastore.id),
    })
}

/// Resolves the demand of a new container VM, and adds the labels of its reservation to `labels`.
pub fn container_vm(
    caller: &Caller,
    (fleet, owner): (&Fleet, EndpointId),
    mut requested: DemandRequest,
    reservation: Option<&str>,
    labels: &mut BTreeMap<String, String>,
) -> Result<ExplicitPlacement, Problem> {
    let labelled = labels.get(RESERVATION_LABEL).map(String::as_str);
    if reservation.zip(labelled).is_some_and(|(one, other)| one != other) {
        return Err(Problem::contradiction(
            "reservation",
            format!("differs from the label {RESERVATION_LABEL}"),
        ));
    }
    let reserved =
        reservation.or(labelled).map(|id| lookup::reservation(caller, fleet, id)).transpose()?;
    let mut defaults = defaults(fleet, owner);
    if let Some(reserved) = reserved {
        // The container VM uses a reservation, so resources that the request omits default to that
        // reservation's amounts.
        reservation::set_defaults(reserved, &mut defaults);
        let reserved = &reserved.wish.demand;
        if requested.memory_bytes.is_none() && requested.machine_memory_bytes.is_none() {
            requested.machine_memory_bytes = reserved.machine_memory.map(|memory| memory.0);
            requested.memory_bytes = Some(reserved.memory.0).filter(|m| *m >= bounds::MEMORY_MIN);
        }
        requested.numa = requested.numa.or(reserved.numa);
        requested.priority = requested.priority.or(Some(reserved.priority));
    }
    let label_cluster = cluster::of_labels(fleet, owner, labels)?;
    let has_memory_reservation = requested.memory_reservation_bytes.is_some();
    let has_cluster = requested.cluster.is_some();
    let is_pinned = requested.host.is_some() || requested.datastore.is_some();
    let mut demand = demand(fleet, owner, requested, &defaults)?;
    match label_cluster {
        Some(_) if has_cluster && label_cluster != demand.cluster => {
            return Err(contradiction(
                "cluster",
                format!("differs from the label {CLUSTER_LABEL}"),
            ));
        }
        Some(_) => demand.cluster = label_cluster,
        // The reservation has already chosen the host, so the endpoint's default cluster does not
        // apply.
        None if reserved.is_some() && !has_cluster => demand.cluster = None,
        None => {}
    }

    if let Some(reserved) = reserved {
        let requested_reservation = demand.memory_reservation;
        reserved.wish.apply_defaults_to(&mut demand, labels);
        if has_memory_reservation {
            demand.memory_reservation = requested_reservation;
        }
    }
    check_priority(caller, &demand)?;
    let has_default_cluster = !has_cluster && !is_pinned && reserved.is_none();
    Ok(ExplicitPlacement { demand, has_default_cluster, reservation: reserved.map(|it| it.id) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(requested: DemandRequest) -> Result<Demand, Problem> {
        demand(&Fleet::default(), EndpointId::SYSTEM, requested, &EndpointDefaults::default())
    }

    #[test]
    fn unspecified_demand_uses_endpoint_defaults() {
        let demand = resolved(DemandRequest::default()).unwrap();
        assert_eq!((demand.cpu, demand.memory), (MilliCpus(1000), Bytes::mib(512)));
    }

    #[test]
    fn explicit_vm_memory_must_fit_container_and_overhead() {
        let with_vm_memory = |memory, machine: u64| {
            resolved(DemandRequest {
                memory_bytes: memory,
                machine_memory_bytes: Some(machine << 20),
                ..DemandRequest::default()
            })
        };
        let demand = with_vm_memory(None, 1024).unwrap();
        assert_eq!(demand.memory_class(), Bytes::gib(1));
        assert!(demand.memory + guest_overhead(demand.memory) <= Bytes::gib(1));
        assert!(with_vm_memory(Some(512 << 20), 1024).is_ok());
        assert_eq!(
            with_vm_memory(Some(1 << 30), 1024).unwrap_err().kind,
            ProblemKind::Contradiction
        );
    }

    #[test]
    fn contradictory_fields_are_refused_with_field_path() {
        let reserved = DemandRequest {
            memory_bytes: Some(64 << 20),
            memory_reservation_bytes: Some(1 << 40),
            ..DemandRequest::default()
        };
        let problem = resolved(reserved).unwrap_err();
        assert_eq!(problem.at.as_deref(), Some("demand.memory_reservation_bytes"));
        let twice = PlacementItem {
            disks: vec![DiskRequest { name: "a".into(), ..DiskRequest::default() }; 2],
            ..PlacementItem::default()
        };
        let refused = placement(&Fleet::default(), EndpointId::SYSTEM, twice).unwrap_err();
        assert_eq!(refused.kind, ProblemKind::Contradiction);
    }
}
