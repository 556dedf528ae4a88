//! Converts the settings of a new container VM to its definition. `show::spec` is the way back.

use crate::errors::Problem;
use berth_docker_notation::Invalid;
use berth_docker_notation::container::request::extra_host;
use berth_docker_notation::container::{confinement, restart, signal, tmpfs};
use berth_docker_notation::network::{nic, ports, read_address};
use berth_docker_notation::volume::mounts::parse_volumes_from;
use berth_model::container::definition::{
    ConfinementDefinition, ContainerDefinition, DeviceDefinition, HealthDefinition, HealthTest,
    LogDefinition, MountDefinition, NetworkDefinition, NicOptions, NicSelection, ProcessDefinition,
    ResourceDefinition, StorageDefinition, VolumeDefinition,
};
use berth_model::network::Trust;
use berth_model::view::{
    ContainerVmOptions, HaRequest, HealthCheckRequest, MountKind, MountRequest, NetworkKind,
    NicRequest, PortProtocol, PortRequest,
};
use berth_model::{Bytes, Demand, Protocol, PublishedPort, Rates, RestartPolicy};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// `demand` is the resolved form of the options' own.
pub fn of(options: ContainerVmOptions, demand: &Demand) -> Result<ContainerDefinition, Problem> {
    let (network, confinement) = (network(&options)?, confinement(&options)?);
    let base = options.base;
    let mounts = options.mounts.iter().enumerate().map(|(position, it)| mount(position, it));
    let lenders = options.volumes_from.iter().map(|it| parse_volumes_from(it));
    let restart = options
        .restart
        .map(|it| restart::named(&word(&it.policy), it.max_retries.unwrap_or(0).into()));
    Ok(ContainerDefinition {
        image: base.image,
        labels: base.labels,
        process: ProcessDefinition {
            entrypoint: base.entrypoint,
            command: base.command,
            environment: base.environment,
            working_directory: base.working_directory.unwrap_or_default(),
            user: base.user.unwrap_or_default(),
            tty: options.tty,
            open_stdin: options.open_stdin,
            stdin_once: options.stdin_once,
            stop_signal: parsed(&base.stop_signal, signal::parse)?,
            stop_timeout_seconds: base.stop_timeout_seconds,
            shell: Vec::new(),
        },
        resources: ResourceDefinition {
            cpu: Some(demand.cpu),
            cpu_shares: demand.shares.cpu,
            memory: Some(demand.memory),
            memory_reservation: None,
            disk: Some(demand.disk),
            shm_size: options.shm_bytes.filter(|it| *it > 0).map(Bytes),
        },
        storage: StorageDefinition {
            mounts: mounts.collect::<Result<_, _>>()?,
            volumes_from: lenders.collect::<Result<_, _>>()?,
            declared: Default::default(),
            driver: None,
        },
        network,
        confinement,
        health: health_check(&options.health_check.unwrap_or_default())?,
        log: options
            .log
            .map(|it| LogDefinition { driver: it.driver, options: it.options })
            .unwrap_or_default(),
        restart: restart.unwrap_or(Ok(RestartPolicy::No))?,
        auto_remove: base.auto_remove,
    })
}

fn confinement(options: &ContainerVmOptions) -> Result<ConfinementDefinition, Invalid> {
    let ulimits = options.ulimits.iter().map(|it| confinement::ulimit(&it.name, it.soft, it.hard));
    let devices = options.devices.iter().cloned();
    Ok(ConfinementDefinition {
        privileged: options.privileged,
        capabilities_add: options.capabilities_add.clone(),
        capabilities_drop: options.capabilities_drop.clone(),
        no_new_privileges: options.no_new_privileges,
        groups: options.groups.clone(),
        ulimits: ulimits.collect::<Result<_, _>>()?,
        sysctls: options.sysctls.clone(),
        oom_score_adjustment: options.oom_score_adjustment.unwrap_or(0),
        pids_limit: options.pids_limit.filter(|it| *it > 0).map(u64::from),
        cpus: options.cpuset.clone().unwrap_or_default(),
        read_only_root: options.read_only_root,
        masked_paths: options.masked_paths.clone(),
        read_only_paths: options.read_only_paths.clone(),
        dns_options: options.dns_options.clone(),
        init: options.init,
        devices: devices
            .map(|it| DeviceDefinition::new(it.source, it.path, it.permissions))
            .collect(),
        device_rules: options.device_rules.clone(),
    })
}

/// Ports and NICs get the order that they have in the Docker API, so both APIs create equal VMs.
fn network(options: &ContainerVmOptions) -> Result<NetworkDefinition, Problem> {
    let ports = options.ports.iter().enumerate().map(|(position, it)| port(position, it));
    let mut ports: Vec<_> = ports.collect::<Result<_, _>>()?;
    let key = |it: &PublishedPort| format!("{}/{}", it.port, it.protocol);
    ports.sort_by_cached_key(key);
    let mut exposed_ports =
        Vec::from_iter(options.exposed_ports.iter().cloned().chain(ports.iter().map(key)));
    exposed_ports.sort();
    Ok(NetworkDefinition {
        nics: nics(options)?,
        ports,
        exposed_ports,
        publish_all: options.publish_all,
        hostname: options.base.hostname.clone().unwrap_or_default(),
        domain_name: options.domain_name.clone().unwrap_or_default(),
        extra_hosts: options
            .extra_hosts
            .iter()
            .map(|it| extra_host(it))
            .collect::<Result<_, _>>()?,
        dns: options.dns.clone(),
        dns_search: options.dns_search.clone(),
    })
}

fn nics(options: &ContainerVmOptions) -> Result<NicSelection, Problem> {
    let mut all: Vec<(String, NicOptions)> = Vec::new();
    for (position, attachment) in options.networks.iter().enumerate() {
        let (name, at) =
            (nic::canonical_network_name(&attachment.network), format!("networks[{position}]"));
        if ["none", "host"].contains(&name) {
            let detail = "this name is reserved; for no network, set `network` to `none`";
            return Err(Problem::contradiction(at + ".network", detail));
        }
        if all.iter().any(|(other, _)| other == name) {
            return Err(Problem::contradiction(at, "the network is listed twice"));
        }
        all.push((name.to_owned(), nic(&attachment.nic)?));
    }
    let publishes = options.publish_all || !options.ports.is_empty();
    match options.base.network {
        Some(NetworkKind::None | NetworkKind::Egress) if !all.is_empty() => {
            Err(Problem::contradiction(
                "networks",
                "cannot be combined with this `network`; omit one of them",
            ))
        }
        Some(NetworkKind::None | NetworkKind::Egress) if publishes => Err(Problem::contradiction(
            "ports",
            "this `network` allows no inbound connections; omit it",
        )),
        Some(NetworkKind::None) => Ok(NicSelection::None),
        Some(NetworkKind::Attached) | None if !all.is_empty() => {
            all[1..].sort_by(|one, other| one.0.cmp(&other.0));
            Ok(NicSelection::Networks(all))
        }
        Some(NetworkKind::Attached) => Ok(NicSelection::bridge()),
        None if publishes => Ok(NicSelection::Restricted(Trust::Published)),
        Some(NetworkKind::Egress) | None => Ok(NicSelection::Restricted(Trust::Outbound)),
    }
}

pub fn nic(request: &NicRequest) -> Result<NicOptions, Invalid> {
    Ok(NicOptions {
        address: parsed(&request.address, read_address)?,
        mac: parsed(&request.mac_address, nic::read_mac)?,
        aliases: request.aliases.clone(),
        links: request.links.iter().map(|it| nic::read_link(it)).collect(),
        priority: request.gateway_priority.unwrap_or(0),
        rates: Rates {
            out: request.out_bytes_per_second.unwrap_or(0),
            into: request.in_bytes_per_second.unwrap_or(0),
        },
        copied: false,
    })
}

fn port(position: usize, port: &PortRequest) -> Result<PublishedPort, Problem> {
    let among = match (port.host_port, port.host_port_last) {
        (only, None) => (only.unwrap_or(0), only.unwrap_or(0)),
        (Some(first), Some(last)) if first <= last => (first, last),
        (_, Some(_)) => {
            let at = format!("ports[{position}].host_port_last");
            return Err(Problem::contradiction(at, "requires a `host_port` that is not higher"));
        }
    };
    let protocol = protocol(port.protocol);
    let address = ports::host_address(port.host_address.as_deref().unwrap_or_default())?;
    Ok(PublishedPort { protocol, port: port.port, address, among, taken: 0 })
}

pub fn protocol(protocol: Option<PortProtocol>) -> Protocol {
    match protocol.unwrap_or_default() {
        PortProtocol::Tcp => Protocol::Tcp,
        PortProtocol::Udp => Protocol::Udp,
    }
}

pub fn mount(position: usize, mount: &MountRequest) -> Result<MountDefinition, Problem> {
    let kind = mount.kind.unwrap_or(MountKind::Volume);
    let at = |field: &str| format!("mounts[{position}].{field}");
    let misplaced = [
        ("source", mount.source.is_some() && kind == MountKind::Tmpfs),
        ("subpath", mount.subpath.is_some() && kind != MountKind::Volume),
        ("no_copy", mount.no_copy && kind != MountKind::Volume),
        ("size_bytes", mount.size_bytes.is_some() && kind != MountKind::Tmpfs),
        ("options", !mount.options.is_empty() && kind != MountKind::Tmpfs),
    ];
    if let Some((field, _)) = misplaced.iter().find(|(_, is_misplaced)| *is_misplaced) {
        return Err(Problem::contradiction(
            at(field),
            "does not apply to this kind of mount; omit it",
        ));
    }
    let (path, source, read_only) = (mount.path.clone(), mount.source.clone(), mount.read_only);
    Ok(match kind {
        MountKind::Volume => MountDefinition::Volume {
            path,
            volume: VolumeDefinition { name: source, ..VolumeDefinition::default() },
            read_only,
            copy: !mount.no_copy,
            subpath: mount.subpath.clone().unwrap_or_default(),
        },
        MountKind::Files => MountDefinition::Files {
            path,
            source: source.unwrap_or_default(),
            read_only,
            create: false,
        },
        MountKind::Tmpfs => {
            let mut tmpfs = tmpfs::parse(&path, mount.options.iter().map(String::as_str))?;
            tmpfs.size = tmpfs.size.or(mount.size_bytes.filter(|it| *it > 0).map(Bytes));
            tmpfs.read_only |= read_only;
            MountDefinition::Tmpfs(tmpfs)
        }
    })
}

pub fn health_check(check: &HealthCheckRequest) -> Result<HealthDefinition, Problem> {
    let time = |ms: Option<u64>| Duration::from_millis(ms.unwrap_or(0));
    Ok(HealthDefinition {
        test: match (check.disabled, check.command.is_empty()) {
            (true, false) => {
                return Err(Problem::contradiction(
                    "health_check.disabled",
                    "cannot be combined with `command`",
                ));
            }
            (true, true) => HealthTest::Disabled,
            (false, false) => HealthTest::Command(check.command.clone()),
            (false, true) => HealthTest::Inherited,
        },
        interval: time(check.interval_ms),
        timeout: time(check.timeout_ms),
        start_period: time(check.start_period_ms),
        start_interval: time(check.start_interval_ms),
        retries: check.retries.unwrap_or(0),
    })
}

fn parsed<T>(
    text: &Option<String>,
    parse: fn(&str) -> Result<T, Invalid>,
) -> Result<Option<T>, Invalid> {
    text.as_deref().filter(|it| !it.is_empty()).map(parse).transpose()
}

/// Adds the labels that store HA settings. Refuses a label that already has another value.
pub fn add_ha_labels(ha: &HaRequest, labels: &mut BTreeMap<String, String>) -> Result<(), Problem> {
    let either = |value: Option<bool>, yes: &str, no: &str| {
        value.map(|it| if it { yes } else { no }.to_owned())
    };
    let values = [
        ("guarantee", "berth.ha", ha.guarantee.as_ref().map(word)),
        ("expendable_delta", "berth.ha.delta", either(ha.expendable_delta, "expendable", "kept")),
        ("isolation", "berth.ha.isolation", ha.isolation.as_ref().map(word)),
        ("after", "berth.ha.after", Some(ha.after.join(",")).filter(|it| !it.is_empty())),
        (
            "restart_unhealthy",
            "berth.ha.unhealthy",
            either(ha.restart_unhealthy, "restart", "leave"),
        ),
        ("restarts", "berth.ha.restarts", ha.restarts.map(|it| it.to_string())),
        ("relocations", "berth.ha.relocations", ha.relocations.map(|it| it.to_string())),
        ("migration", "berth.ha.move", ha.migration.as_ref().map(word)),
        ("failback", "berth.ha.failback", either(ha.failback, "true", "false")),
    ];
    for (field, label, value) in values {
        let Some(value) = value else { continue };
        if *labels.entry(label.to_owned()).or_insert_with(|| value.clone()) != value {
            return Err(Problem::contradiction(
                format!("ha.{field}"),
                format!("differs from the label {label}"),
            ));
        }
    }
    Ok(())
}

/// Returns the JSON name of an enum's variant.
pub fn word(variant: &impl serde::Serialize) -> String {
    json!(variant).as_str().unwrap_or_default().to_owned()
}
