//! Converts requests for the scheduler: resolves names, fills in defaults and rejects
//! contradictions.

use super::errors::{Problem, ProblemKind};
use super::lookup;
use super::request::WriteRequest;
use crate::access::Caller;
use crate::translate::container::signal;
use crate::translate::container::spec::{self, ContainerOptions, DiskSize, PlacementScope};
use crate::translate::{cluster, name, network as docker_network};
use berth_model::command::NewContainer;
use berth_model::container::NetworkMode;
use berth_model::endpoint::EndpointDefaults;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::network::DEFAULT_NETWORK;
use berth_model::placement::demand::guest_overhead;
use berth_model::view::{
    ContainerVmRequest, DemandRequest, DiskRequest, NetworkKind, PlacementItem, bounds,
};
use berth_model::{
    Attachments, Bytes, ContainerId, Demand, DiskDemand, EndpointId, Image, MilliCpus, Nic,
    PlacementSpec, Rates, Shares, Trust,
};
use berth_scheduler::Fleet;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// Returns an endpoint's default resources for container VMs.
pub fn defaults(fleet: &Fleet, owner: EndpointId) -> EndpointDefaults {
    fleet.endpoint(owner).map_or_else(EndpointDefaults::default, |found| found.defaults.clone())
}

/// Resolves a requested demand, except for its disks and networks.
fn demand(
    fleet: &Fleet,
    owner: EndpointId,
    wanted: DemandRequest,
    defaults: &EndpointDefaults,
) -> Result<Demand, Problem> {
    let machine_memory = wanted.machine_memory_bytes.map(Bytes);
    let memory = match (wanted.memory_bytes, machine_memory) {
        (Some(memory), _) => Bytes(memory),
        // The container gets the VM's memory minus the guest's overhead.
        (None, Some(whole)) => whole.saturating_sub(guest_overhead(whole)),
        (None, None) => defaults.memory,
    };
    if let Some(whole) = machine_memory
        && memory + guest_overhead(memory) > whole
    {
        return Err(contradiction(
            "memory_bytes",
            format!("{whole} of VM memory cannot fit {memory} plus the guest's overhead"),
        ));
    }
    let cluster = wanted.cluster.as_deref().map(|name| {
        cluster::named(fleet, owner, name)
            .map_err(|unknown| Problem::not_found(unknown.to_string()))
    });
    // A host or datastore overrides the endpoint's default cluster.
    let is_pinned = wanted.host.is_some() || wanted.datastore.is_some();
    let default = cluster::default_of(fleet, owner).filter(|_| !is_pinned);
    let host = wanted.host.as_deref().map(|name| lookup::own_host(fleet, owner, name));
    let datastore =
        wanted.datastore.as_deref().map(|name| lookup::own_datastore(fleet, owner, name));
    let demand = Demand {
        cpu: wanted.cpu_millis.map_or(defaults.cpu, MilliCpus),
        memory,
        machine_memory,
        memory_reservation: Bytes(wanted.memory_reservation_bytes.unwrap_or(0)),
        shares: Shares { cpu: wanted.cpu_shares, memory: wanted.memory_shares },
        disk: wanted.disk_bytes.map_or(defaults.disk, Bytes),
        datastore_labels: wanted.datastore_labels,
        disks: Vec::new(),
        networks: BTreeSet::new(),
        numa: wanted.numa,
        resources: wanted.resources,
        host_labels: wanted.host_labels,
        cluster: cluster.transpose()?.map(|cluster| cluster.id).or(default),
        host: host.transpose()?.map(|host| host.id),
        datastore: datastore.transpose()?.map(|datastore| datastore.id),
        priority: wanted.priority.unwrap_or(0),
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

/// Rejects a tenant's priority above the default, which could preempt other tenants' container VMs.
pub fn check_priority(caller: &Caller, demand: &Demand) -> Result<(), Problem> {
    if caller.endpoint.is_none() || demand.priority <= 0 {
        return Ok(());
    }
    let detail = "demand.priority: only an operator of the cell may set a priority above 0";
    Err(Problem::new(ProblemKind::Forbidden, detail).at("demand.priority"))
}

fn contradiction(member: &str, detail: String) -> Problem {
    let at = format!("demand.{member}");
    Problem::new(ProblemKind::Contradiction, format!("{at}: {detail}")).at(at)
}

/// Resolves one item of a placement request.
pub fn placement(
    fleet: &Fleet,
    owner: EndpointId,
    item: PlacementItem,
) -> Result<PlacementSpec, Problem> {
    let PlacementItem { demand: wanted, disks, networks, labels } = item;
    // A placement has a delta disk only if it requests one. The endpoint's default size does not
    // apply.
    let defaults = EndpointDefaults { disk: Bytes::ZERO, ..defaults(fleet, owner) };
    let mut demand = demand(fleet, owner, wanted, &defaults)?;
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

/// A request for a container VM, resolved against a fleet.
pub struct Resolved {
    pub owner: EndpointId,
    pub new: NewContainer,
    pub image: Image,
}

/// Resolves a create request into a new container VM and its owner.
pub fn container_vm(
    caller: &Caller,
    fleet: &Fleet,
    wish: &WriteRequest,
    body: ContainerVmRequest,
) -> Result<Resolved, Problem> {
    let owner = lookup::owner_for(caller, fleet, body.endpoint.as_deref())?;
    let image = lookup::image(fleet, owner, &body.image)?.clone();
    let id = ContainerId::from_bytes(wish.derive("container id"));
    let name = match &body.name {
        Some(name) => name::checked(name)?.to_owned(),
        // The id is pseudorandom, so names rarely collide. A retry generates the same name.
        None => name::generate(name_seed(id), 1),
    };
    let held =
        body.reservation.as_deref().map(|id| lookup::reservation(caller, fleet, id)).transpose()?;
    let mut defaults = defaults(fleet, owner);
    let mut asked = body.demand;
    if let Some(held) = held {
        // Unspecified resources default to the reservation's.
        let held = &held.wish.demand;
        defaults.cpu = held.cpu;
        defaults.memory = held.memory;
        if held.disk > Bytes::ZERO {
            defaults.disk = held.disk;
        }
        if asked.memory_bytes.is_none() && asked.machine_memory_bytes.is_none() {
            asked.machine_memory_bytes = held.machine_memory.map(|memory| memory.0);
            asked.memory_bytes = Some(held.memory.0).filter(|m| *m >= bounds::MEMORY_MIN);
        }
        asked.numa = asked.numa.or(held.numa);
        asked.priority = asked.priority.or(Some(held.priority));
    }
    let labelled = cluster::of_labels(fleet, owner, &body.labels)?;
    let has_memory_reservation = asked.memory_reservation_bytes.is_some();
    let has_cluster = asked.cluster.is_some();
    let mut demand = demand(fleet, owner, asked, &defaults)?;
    match labelled {
        Some(_) if has_cluster && labelled != demand.cluster => {
            return Err(contradiction(
                "cluster",
                format!("differs from the label {CLUSTER_LABEL}"),
            ));
        }
        Some(_) => demand.cluster = labelled,
        // The reservation has already chosen the host, so the endpoint's default cluster does not
        // apply.
        None if held.is_some() && !has_cluster => demand.cluster = None,
        None => {}
    }
    let mut labels = body.labels;
    if let Some(held) = held {
        let own = demand.memory_reservation;
        held.wish.pass_on(&mut demand, &mut labels);
        if has_memory_reservation {
            demand.memory_reservation = own;
        }
    }
    check_priority(caller, &demand)?;
    let network = network(body.network, owner, fleet.knows_networks())?;
    let wanted = ContainerOptions {
        entrypoint: body.entrypoint,
        command: body.command,
        environment: body.environment,
        working_directory: body.working_directory.unwrap_or_default(),
        user: body.user.unwrap_or_default(),
        hostname: body.hostname.unwrap_or_default(),
        stop_signal: body.stop_signal.as_deref().map(signal::parse).transpose()?,
        stop_timeout: body.stop_timeout_seconds,
        cpu: Some(demand.cpu),
        memory: Some(demand.memory),
        disk: Some(DiskSize(demand.disk)),
        network: Some(network),
        auto_remove: body.auto_remove,
        labels: labels.clone(),
        ..ContainerOptions::default()
    };
    let within = PlacementScope::default();
    let merged = spec::merge(id, wanted, &image, &body.image, &defaults, within, String::new())?;
    spec::check_not_builder(&merged.spec)?;
    let mut spec = merged.spec;
    spec.demand = demand;
    let reservation = held.map(|held| held.id);
    let new = NewContainer { id, name, spec, labels, reservation };
    Ok(Resolved { owner, new, image })
}

/// Resolves the network mode. `networks_supported` is true if all hosts support networks.
fn network(
    asked: Option<NetworkKind>,
    owner: EndpointId,
    known: bool,
) -> Result<NetworkMode, Problem> {
    match asked {
        Some(NetworkKind::None) => Ok(NetworkMode::None),
        Some(NetworkKind::Egress) | None if known => Ok(outbound(owner)),
        Some(NetworkKind::Egress) | None => Ok(NetworkMode::Egress),
        Some(NetworkKind::Attached) => {
            let detail = "networks can only be attached through the Docker API";
            Err(Problem::new(ProblemKind::NotSupported, detail).at("network"))
        }
    }
}

/// Attaches the VM to its owner's `bridge` with outbound connections only. With QEMU's user-mode
/// network, the VM would reach everything that its host reaches.
fn outbound(owner: EndpointId) -> NetworkMode {
    let nic = Nic {
        network: docker_network::predefined_id(owner, DEFAULT_NETWORK),
        address: Ipv4Addr::UNSPECIFIED,
        fixed: false,
        mac: [0; 6],
        slot: 0,
        aliases: Vec::new(),
        links: Vec::new(),
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: Some(Trust::Outbound),
    };
    NetworkMode::Attached(Box::new(Attachments { nics: vec![nic], ..Attachments::default() }))
}

fn name_seed(id: ContainerId) -> u64 {
    id.as_bytes()[..8].iter().fold(0, |draw, byte| draw << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(wanted: DemandRequest) -> Result<Demand, Problem> {
        demand(&Fleet::default(), EndpointId::SYSTEM, wanted, &EndpointDefaults::default())
    }

    #[test]
    fn what_is_not_said_is_the_endpoint_s_default() {
        let demand = resolved(DemandRequest::default()).unwrap();
        assert_eq!((demand.cpu, demand.memory), (MilliCpus(1000), Bytes::mib(512)));
    }

    #[test]
    fn a_machine_of_named_size_holds_its_container() {
        let whole = |memory, machine: u64| {
            resolved(DemandRequest {
                memory_bytes: memory,
                machine_memory_bytes: Some(machine << 20),
                ..DemandRequest::default()
            })
        };
        let demand = whole(None, 1024).unwrap();
        assert_eq!(demand.memory_class(), Bytes::gib(1));
        assert!(demand.memory + guest_overhead(demand.memory) <= Bytes::gib(1));
        assert!(whole(Some(512 << 20), 1024).is_ok());
        assert_eq!(whole(Some(1 << 30), 1024).unwrap_err().kind, ProblemKind::Contradiction);
    }

    #[test]
    fn no_network_is_joined_here() {
        let network = |asked, known| network(asked, EndpointId::SYSTEM, known);
        assert_eq!(network(None, false), Ok(NetworkMode::Egress));
        assert_eq!(network(Some(NetworkKind::None), true), Ok(NetworkMode::None));
        let problem = network(Some(NetworkKind::Attached), true).unwrap_err();
        assert_eq!(problem.at.as_deref(), Some("network"));
        assert_eq!(problem.detail, "networks can only be attached through the Docker API");
    }

    #[test]
    fn the_way_out_is_that_of_a_network_on_which_nobody_is_reached() {
        for asked in [None, Some(NetworkKind::Egress)] {
            let network = network(asked, EndpointId::SYSTEM, true).unwrap();
            let [nic] = &network.attachments().unwrap().nics[..] else { panic!("{network:?}") };
            let bridge = docker_network::default_network(EndpointId::SYSTEM).id;
            assert_eq!((nic.network, nic.trust), (bridge, Some(Trust::Outbound)));
        }
    }

    #[test]
    fn members_that_contradict_each_other_are_refused_by_name() {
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
