//! Converts the settings of a new container VM to Docker's notation, which the operations take and
//! which `docker inspect` shows. `show::spec` converts them back.

use crate::errors::{Problem, ProblemKind};
use berth_model::view::{
    ContainerVmOptions, HaRequest, HealthCheckRequest, MountKind, MountRequest, NetworkKind,
    NicRequest, PortRequest,
};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Returns the settings that the container stores. They omit the image, command line, environment,
/// labels and resources, which its spec has in full.
pub fn document(options: &ContainerVmOptions) -> Result<Value, Problem> {
    let mut document = json!({
        "Domainname": options.domain_name,
        "Tty": options.tty,
        "OpenStdin": options.open_stdin,
        "StdinOnce": options.stdin_once,
        "HostConfig": host_config(options)?,
        "Healthcheck": options.health_check.as_ref().map(health_check).transpose()?,
    });
    let published = options.ports.iter().map(port_key);
    let exposed: Map<_, _> = options
        .exposed_ports
        .iter()
        .cloned()
        .chain(published)
        .map(|port| (port, json!({})))
        .collect();
    document["ExposedPorts"] = exposed.into();
    let mut document = without_defaults(document);
    // Empty lists of paths and empty NIC settings are significant, so add them last.
    for (name, paths) in
        [("MaskedPaths", &options.masked_paths), ("ReadonlyPaths", &options.read_only_paths)]
    {
        if let Some(paths) = paths {
            document["HostConfig"][name] = json!(paths);
        }
    }
    for (position, attachment) in options.networks.iter().enumerate() {
        let slot = &mut document["NetworkingConfig"]["EndpointsConfig"][&attachment.network];
        if !std::mem::replace(slot, nic(&attachment.nic)).is_null() {
            return Err(Problem::contradiction(
                format!("networks[{position}]"),
                "the network is listed twice",
            ));
        }
    }
    Ok(document)
}

/// Reads a part of Docker's notation that this module has written.
pub fn parse<T: DeserializeOwned>(value: Value) -> Result<T, Problem> {
    serde_json::from_value(value)
        .map_err(|error| Problem::new(ProblemKind::Invalid, format!("invalid body: {error}")))
}

/// Removes the members of an object that are null, false or empty.
pub fn without_defaults(mut object: Value) -> Value {
    let is_default = |value: &Value| match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
        Value::Bool(true) | Value::Number(_) | Value::String(_) => false,
    };
    if let Value::Object(members) = &mut object {
        members.retain(|_, value| !is_default(value));
    }
    object
}

fn host_config(options: &ContainerVmOptions) -> Result<Value, Problem> {
    let mounts = options.mounts.iter().enumerate().map(|(position, it)| mount(position, it));
    let devices = options.devices.iter().map(|device| {
        let path = device.path.as_ref().unwrap_or(&device.source);
        let permissions = device.permissions.as_deref().unwrap_or("rwm");
        json!({"PathOnHost": device.source, "PathInContainer": path, "CgroupPermissions": permissions})
    });
    let limit = |value: Option<u64>| value.map_or(json!(-1), Value::from);
    let ulimits = options
        .ulimits
        .iter()
        .map(|it| json!({"Name": it.name, "Soft": limit(it.soft), "Hard": limit(it.hard)}));
    let restart = options.restart.as_ref().map(|restart| {
        json!({"Name": restart.policy, "MaximumRetryCount": restart.max_retries.unwrap_or(0)})
    });
    let mut config = json!({
        "NetworkMode": network_mode(options)?,
        "Mounts": mounts.collect::<Result<Vec<_>, _>>()?,
        "VolumesFrom": options.volumes_from,
        "PortBindings": port_bindings(&options.ports)?,
        "PublishAllPorts": options.publish_all,
        "RestartPolicy": restart,
        "LogConfig": options.log.as_ref().map(|log| json!({"Type": log.driver, "Config": log.options})),
        "Dns": options.dns,
        "DnsSearch": options.dns_search,
        "DnsOptions": options.dns_options,
        "ExtraHosts": options.extra_hosts,
    });
    let confinement = [
        ("Init", json!(options.init)),
        ("Privileged", json!(options.privileged)),
        ("CapAdd", json!(options.capabilities_add)),
        ("CapDrop", json!(options.capabilities_drop)),
        ("SecurityOpt", json!(options.no_new_privileges.then_some(["no-new-privileges"]))),
        ("ReadonlyRootfs", json!(options.read_only_root)),
        ("GroupAdd", json!(options.groups)),
        ("Devices", devices.collect()),
        ("DeviceCgroupRules", json!(options.device_rules)),
        ("Sysctls", json!(options.sysctls)),
        ("Ulimits", ulimits.collect()),
        ("PidsLimit", json!(options.pids_limit)),
        ("CpusetCpus", json!(options.cpuset)),
        ("ShmSize", json!(options.shm_bytes)),
        ("OomScoreAdj", json!(options.oom_score_adjustment)),
    ];
    for (name, value) in confinement {
        config[name] = value;
    }
    Ok(without_defaults(config))
}

fn network_mode(options: &ContainerVmOptions) -> Result<Option<&str>, Problem> {
    let first = options.networks.first().map(|first| first.network.as_str());
    let publishes = options.publish_all || !options.ports.is_empty();
    if let Some(position) =
        options.networks.iter().position(|it| ["none", "host"].contains(&&*it.network))
    {
        let detail = "this name is reserved; for no network, set `network` to `none`";
        return Err(Problem::contradiction(format!("networks[{position}].network"), detail));
    }
    match options.base.network {
        Some(NetworkKind::None | NetworkKind::Egress) if first.is_some() => {
            Err(Problem::contradiction(
                "networks",
                "cannot be combined with this `network`; omit one of them",
            ))
        }
        Some(NetworkKind::None | NetworkKind::Egress) if publishes => Err(Problem::contradiction(
            "ports",
            "this `network` allows no inbound connections; omit it",
        )),
        Some(NetworkKind::None) => Ok(Some("none")),
        Some(NetworkKind::Egress | NetworkKind::Attached) | None => Ok(first),
    }
}

pub fn mount(position: usize, mount: &MountRequest) -> Result<Value, Problem> {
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
    let mut entry =
        json!({"Target": mount.path, "Source": mount.source, "ReadOnly": mount.read_only});
    match kind {
        MountKind::Volume => {
            entry["Type"] = "volume".into();
            entry["VolumeOptions"] =
                without_defaults(json!({"NoCopy": mount.no_copy, "Subpath": mount.subpath}));
        }
        MountKind::Files => entry["Type"] = "bind".into(),
        MountKind::Tmpfs => {
            let options: Vec<Vec<&str>> =
                mount.options.iter().map(|it| it.splitn(2, '=').collect()).collect();
            entry["Type"] = "tmpfs".into();
            entry["TmpfsOptions"] =
                without_defaults(json!({"SizeBytes": mount.size_bytes, "Options": options}));
        }
    }
    Ok(without_defaults(entry))
}

fn port_key(port: &PortRequest) -> String {
    format!("{}/{}", port.port, word(&port.protocol.unwrap_or_default()))
}

fn port_bindings(ports: &[PortRequest]) -> Result<BTreeMap<String, Vec<Value>>, Problem> {
    let mut bindings = BTreeMap::<_, Vec<_>>::new();
    for (position, port) in ports.iter().enumerate() {
        let host_port = match (port.host_port, port.host_port_last) {
            (None, None) => String::new(),
            (Some(only), None) => only.to_string(),
            (Some(first), Some(last)) if first <= last => format!("{first}-{last}"),
            (_, Some(_)) => {
                let at = format!("ports[{position}].host_port_last");
                return Err(Problem::contradiction(
                    at,
                    "requires a `host_port` that is not higher",
                ));
            }
        };
        let address = port.host_address.as_deref().unwrap_or_default();
        bindings
            .entry(port_key(port))
            .or_default()
            .push(json!({"HostIp": address, "HostPort": host_port}));
    }
    Ok(bindings)
}

pub fn nic(nic: &NicRequest) -> Value {
    let rates =
        [("berth.rate.out", nic.out_bytes_per_second), ("berth.rate.in", nic.in_bytes_per_second)];
    let rates: BTreeMap<_, _> =
        rates.iter().filter_map(|(name, rate)| Some((name, rate.as_ref()?.to_string()))).collect();
    without_defaults(json!({
        "IPAMConfig": nic.address.as_ref().map(|address| json!({"IPv4Address": address})),
        "MacAddress": nic.mac_address,
        "Aliases": nic.aliases,
        "Links": nic.links,
        "GwPriority": nic.gateway_priority,
        "DriverOpts": rates,
    }))
}

pub fn health_check(check: &HealthCheckRequest) -> Result<Value, Problem> {
    let kind = match (check.disabled, check.command.is_empty()) {
        (true, false) => {
            return Err(Problem::contradiction(
                "health_check.disabled",
                "cannot be combined with `command`",
            ));
        }
        (true, true) => Some("NONE"),
        (false, false) => Some("CMD"),
        (false, true) => None,
    };
    let test: Vec<&str> =
        kind.into_iter().chain(check.command.iter().map(String::as_str)).collect();
    let ns = |ms: Option<u64>| ms.map(|ms| ms * 1_000_000);
    Ok(without_defaults(json!({
        "Test": test,
        "Interval": ns(check.interval_ms),
        "Timeout": ns(check.timeout_ms),
        "StartPeriod": ns(check.start_period_ms),
        "StartInterval": ns(check.start_interval_ms),
        "Retries": check.retries,
    })))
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
fn word(variant: &impl serde::Serialize) -> String {
    json!(variant).as_str().unwrap_or_default().to_owned()
}
