//! The settings of a container VM, as a request that would create an equal one.
//!
//! Settings that can change, or that the image supplies, come from the container's spec. The others
//! come from its stored request, whichever API made it.

use super::reservation::demand;
use berth_docker_notation::container::{document, signal, stored_definition, tmpfs};
use berth_docker_notation::network::host_gateway;
use berth_docker_notation::network::nic::show_mac;
use berth_model::container::NetworkMode;
use berth_model::container::RESERVATION_LABEL;
use berth_model::container::definition::{ContainerDefinition, HealthTest};

use berth_model::guest::TmpfsMount;
use berth_model::network::{LinkTarget, Nic, Protocol, PublishedPort};
use berth_model::view::{
    ContainerVmOptions, ContainerVmRequest, DemandRequest, DeviceRequest, HaRequest,
    HealthCheckRequest, LogRequest, MountKind, MountRequest, NetworkAttachment, NetworkKind,
    NicRequest, PortProtocol, PortRequest, RestartKind, RestartRequest, UlimitRequest,
};
use berth_model::volume::Mount;
use berth_model::{ContainerSpec, ContainerVm, RestartPolicy};
use berth_scheduler::Fleet;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// The highest `stop_timeout_seconds` that a request can have.
const STOP_TIMEOUT_MAX: u32 = 86_400;

/// Returns `None` if the stored request cannot be read, because a part of the settings would create
/// another container.
pub fn spec(fleet: &Fleet, vm: &ContainerVm) -> Option<ContainerVmOptions> {
    let (spec, confinement, stored) =
        (&vm.spec, vm.spec.confinement(), stored_definition(vm).ok()?);
    let mut options = ContainerVmOptions::from(base(fleet, vm));
    options.ha = ha(&mut options.base.labels);
    let inherits = !stored.storage.volumes_from.is_empty();
    options.mounts = spec.mounts().filter_map(|it| mount(fleet, spec, it, inherits)).collect();
    options.mounts.extend(confinement.tmpfs.iter().map(tmpfs));
    if let Some(attached) = spec.network.attachments() {
        options.ports = attached.ports.iter().map(port).collect();
        options.networks = chosen_nics(spec).map(|it| attachment(fleet, it)).collect();
    }
    options.exposed_ports = spec.exposed_ports.clone();
    options.restart = restart(spec.restart);
    options.health_check = health_check(spec, &stored);
    (options.tty, options.open_stdin, options.stdin_once) =
        (spec.tty, spec.open_stdin, spec.stdin_once);
    options.domain_name = text(&spec.domain_name);
    (options.dns, options.dns_search) = (spec.dns.clone(), spec.dns_search.clone());
    options.dns_options = confinement.dns_options.clone();
    let hosts = spec.extra_hosts.iter();
    options.extra_hosts =
        hosts.map(|(name, address)| format!("{name}:{}", host_gateway::show(address))).collect();
    (options.init, options.read_only_root) = (confinement.init, confinement.read_only_root);
    options.no_new_privileges = confinement.no_new_privileges;
    (options.groups, options.sysctls) = (confinement.groups.clone(), confinement.sysctls.clone());
    options.pids_limit =
        confinement.pids_limit.map(|limit| u32::try_from(limit).unwrap_or(u32::MAX));
    options.cpuset = text(&confinement.cpus);
    options.shm_bytes = Some(spec.shm_size.0);
    options.oom_score_adjustment = Some(confinement.oom_score_adjustment).filter(|it| *it != 0);
    add_stored(&mut options, stored);
    Some(options)
}

fn base(fleet: &Fleet, vm: &ContainerVm) -> ContainerVmRequest {
    let spec = &vm.spec;
    let is_published = spec.network.attachments().is_some_and(|it| !it.ports.is_empty());
    let mut labels = spec.labels.clone();
    labels.extend(vm.meta.labels.clone());
    labels.remove(RESERVATION_LABEL);
    ContainerVmRequest {
        image: spec.image_reference.clone(),
        name: Some(vm.name.clone()),
        endpoint: Some(super::names::endpoint_name(fleet, vm.endpoint())),
        // A list of one empty string clears the image's entrypoint.
        entrypoint: Some(if spec.entrypoint.is_empty() {
            vec![String::new()]
        } else {
            spec.entrypoint.clone()
        }),
        command: spec.command.clone(),
        environment: spec.environment.clone(),
        user: text(&spec.user),
        working_directory: text(&spec.working_directory),
        hostname: text(&spec.hostname).filter(|name| *name != vm.id.short()),
        stop_signal: Some(signal::show(spec.stop_signal)),
        stop_timeout_seconds: spec.stop_timeout_seconds.map(|it| it.min(STOP_TIMEOUT_MAX)),
        demand: demand_request(fleet, spec),
        reservation: None,
        network: match &spec.network {
            NetworkMode::None => Some(NetworkKind::None),
            NetworkMode::Attached(_) if chosen_nics(spec).next().is_some() => {
                Some(NetworkKind::Attached)
            }
            NetworkMode::Attached(_) if is_published => None,
            NetworkMode::Attached(it)
                if it.nics.iter().all(|nic| nic.network.shared_volume().is_some()) =>
            {
                Some(NetworkKind::None)
            }
            NetworkMode::Attached(_) | NetworkMode::Egress => Some(NetworkKind::Egress),
        },
        auto_remove: spec.auto_remove,
        labels,
        start: false,
    }
}

fn demand_request(fleet: &Fleet, spec: &ContainerSpec) -> DemandRequest {
    let mut view = demand(fleet, &spec.demand);
    // The fleet adds the labels of hosts that support the container's features.
    view.host_labels.retain(|name, _| !name.starts_with("berth."));
    DemandRequest {
        cpu_millis: Some(view.cpu_millis),
        memory_bytes: Some(view.memory_bytes),
        machine_memory_bytes: view.machine_memory_bytes,
        memory_reservation_bytes: Some(view.memory_reservation_bytes).filter(|it| *it > 0),
        cpu_shares: view.cpu_shares,
        memory_shares: view.memory_shares,
        disk_bytes: Some(view.disk_bytes),
        numa: view.numa,
        resources: view.resources,
        host_labels: view.host_labels,
        datastore_labels: view.datastore_labels,
        cluster: view.cluster,
        host: view.host,
        datastore: view.datastore,
        priority: Some(view.priority).filter(|it| *it != 0),
    }
}

/// Adds the settings whose requested form the spec does not keep.
fn add_stored(options: &mut ContainerVmOptions, stored: ContainerDefinition) {
    let confinement = stored.confinement;
    options.privileged = confinement.privileged;
    options.capabilities_add = confinement.capabilities_add;
    options.capabilities_drop = confinement.capabilities_drop;
    options.masked_paths = confinement.masked_paths;
    options.read_only_paths = confinement.read_only_paths;
    options.device_rules = confinement.device_rules;
    for it in confinement.devices {
        let mut device = DeviceRequest::default();
        (device.source, device.path, device.permissions) =
            (it.source, Some(it.path), Some(it.permissions));
        options.devices.push(device);
    }
    for it in confinement.ulimits {
        let mut limit = UlimitRequest::default();
        (limit.name, limit.soft, limit.hard) =
            (document::ulimit_name(&it).to_owned(), it.soft, it.hard);
        options.ulimits.push(limit);
    }
    let mut log = LogRequest::default();
    log.driver = text(&stored.log.driver).unwrap_or_else(|| "json-file".to_owned());
    log.options = stored.log.options;
    options.log = Some(log).filter(|log| log.driver != "json-file" || !log.options.is_empty());
}

/// `inherits` says whether the container has the volumes of others, through `volumes_from`.
fn mount(
    fleet: &Fleet,
    spec: &ContainerSpec,
    stored: Mount,
    inherits: bool,
) -> Option<MountRequest> {
    let mut mount = MountRequest::default();
    mount.path = stored.path().to_owned();
    (mount.kind, mount.source, mount.read_only) = match stored {
        Mount::Own(_) | Mount::Unknown(_) | Mount::Device(_) | Mount::Secret(_) => return None,
        Mount::Socket(it) => (Some(MountKind::Files), Some(it.source), it.read_only),
        Mount::Copy(copy) => (Some(MountKind::Files), Some(copy.source), true),
        Mount::Volume(stored) => {
            let volume = fleet.volume(stored.volume)?;
            if stored.alias.is_some() {
                mount.no_copy = !stored.copy;
                (Some(MountKind::Volume), stored.alias, stored.read_only)
            } else if let Some(source) =
                stored.pushed_path().filter(|_| volume.holds_pushed_files())
            {
                (Some(MountKind::Files), Some(source.to_owned()), stored.read_only)
            } else {
                (mount.subpath, mount.no_copy) = (text(&stored.subpath), !stored.copy);
                // Another container VM with these settings would get its own anonymous volume.
                // An inherited mount never copies the image's files.
                let is_own =
                    spec.removes(volume) && !stored.read_only && (stored.copy || !inherits);
                (Some(MountKind::Volume), (!is_own).then(|| volume.name.clone()), stored.read_only)
            }
        }
    };
    Some(mount)
}

fn tmpfs(stored: &TmpfsMount) -> MountRequest {
    let mut mount = MountRequest::default();
    (mount.path, mount.kind) = (stored.path.clone(), Some(MountKind::Tmpfs));
    (mount.read_only, mount.size_bytes) = (stored.read_only, stored.size.map(|size| size.0));
    mount.options = tmpfs::options(stored);
    mount
}

pub fn protocol(protocol: Protocol) -> PortProtocol {
    match protocol {
        Protocol::Tcp => PortProtocol::Tcp,
        Protocol::Udp => PortProtocol::Udp,
    }
}

fn port(stored: &PublishedPort) -> PortRequest {
    let (first, last) = stored.among;
    let mut port = PortRequest::default();
    (port.port, port.protocol) = (stored.port, Some(protocol(stored.protocol)));
    (port.host_port, port.host_port_last) =
        ((first > 0).then_some(first), (last > first).then_some(last));
    port.host_address = (!stored.address.is_unspecified()).then(|| stored.address.to_string());
    port
}

/// Returns the NICs that a client asked for, without the default NIC and those of shared volumes.
fn chosen_nics(spec: &ContainerSpec) -> impl Iterator<Item = &Nic> {
    let nics = spec.network.attachments().into_iter().flat_map(|attached| &attached.nics);
    nics.filter(|nic| nic.trust.is_none() && nic.network.shared_volume().is_none())
}

pub fn network_name(fleet: &Fleet, nic: &Nic) -> String {
    fleet.network(nic.network).map_or_else(|| nic.network.to_string(), |it| it.name.clone())
}

/// Returns the settings of the NIC on the network with this name or id.
pub fn nic(fleet: &Fleet, vm: &ContainerVm, network: &str) -> Option<NicRequest> {
    let is_named =
        |it: &&Nic| network_name(fleet, it) == network || network.parse().ok() == Some(it.network);
    chosen_nics(&vm.spec).find(is_named).map(|it| attachment(fleet, it).nic)
}

fn attachment(fleet: &Fleet, stored: &Nic) -> NetworkAttachment {
    let link = |(alias, target): &(String, LinkTarget)| match target {
        LinkTarget::Container(id) => format!("{id}:{alias}"),
        LinkTarget::Named(name) => format!("{name}:{alias}"),
    };
    // berth derives a MAC address from the IP address, or generates it with the first byte 0x06.
    let is_generated = stored.mac == [0; 6]
        || stored.mac == berth_model::network::mac_of(stored.address)
        || stored.mac[0] == 0x06
            && fleet.network(stored.network).is_some_and(|it| it.outer.is_some());
    let mut attachment = NetworkAttachment::default();
    attachment.network = network_name(fleet, stored);
    let nic = &mut attachment.nic;
    nic.address = stored.fixed.then(|| stored.address.to_string());
    nic.mac_address = (!is_generated).then(|| show_mac(stored.mac));
    (nic.aliases, nic.links) = (stored.aliases.clone(), stored.links.iter().map(link).collect());
    nic.gateway_priority = Some(stored.priority).filter(|it| *it != 0);
    nic.out_bytes_per_second = Some(stored.rates.out).filter(|it| *it > 0);
    nic.in_bytes_per_second = Some(stored.rates.into).filter(|it| *it > 0);
    attachment
}

fn restart(policy: RestartPolicy) -> Option<RestartRequest> {
    let mut restart = RestartRequest::default();
    (restart.policy, restart.max_retries) = match policy {
        RestartPolicy::No => return None,
        RestartPolicy::OnFailure { most } => (RestartKind::OnFailure, most),
        RestartPolicy::Always => (RestartKind::Always, None),
        RestartPolicy::UnlessStopped => (RestartKind::UnlessStopped, None),
    };
    Some(restart)
}

fn health_check(spec: &ContainerSpec, stored: &ContainerDefinition) -> Option<HealthCheckRequest> {
    let mut check = HealthCheckRequest::default();
    let Some(health) = &spec.health else {
        check.disabled = true;
        return (stored.health.test != HealthTest::Inherited).then_some(check);
    };
    (check.command, check.retries) = (health.command.clone(), Some(health.retries));
    (check.interval_ms, check.timeout_ms) = (Some(health.interval_ms), Some(health.timeout_ms));
    check.start_period_ms = Some(health.start_period_ms).filter(|it| *it > 0);
    check.start_interval_ms = Some(health.start_interval_ms);
    Some(check)
}

/// Moves the HA settings out of `labels`.
fn ha(labels: &mut BTreeMap<String, String>) -> Option<HaRequest> {
    fn variant<T: DeserializeOwned>(word: String) -> Option<T> {
        serde_json::from_value(word.into()).ok()
    }
    let mut take = |suffix: &str| labels.remove(&format!("berth.ha{suffix}"));
    let mut ha = HaRequest::default();
    ha.guarantee = take("").and_then(variant);
    ha.expendable_delta = take(".delta").map(|value| value == "expendable");
    ha.isolation = take(".isolation").and_then(variant);
    ha.after = take(".after")
        .iter()
        .flat_map(|list| list.split(','))
        .map(|it| it.trim().to_owned())
        .collect();
    ha.restart_unhealthy = take(".unhealthy").map(|value| value == "restart");
    ha.restarts = take(".restarts").and_then(|value| value.parse().ok());
    ha.relocations = take(".relocations").and_then(|value| value.parse().ok());
    ha.migration = take(".move").and_then(variant);
    ha.failback = take(".failback").map(|value| value == "true");
    (ha != HaRequest::default()).then_some(ha)
}

fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}
