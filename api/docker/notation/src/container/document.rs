//! Writes the text that a container stores for `docker inspect`, if its client sent none.
//!
//! The text omits the settings that inspect takes from the spec, such as the command line and the limits.

use super::health::HealthcheckRequest;
use super::{restart, tmpfs};
use crate::network::{NONE, host_gateway, nic};
use berth_model::container::confinement::{Ulimit, UlimitResource};
use berth_model::container::definition::{
    ConfinementDefinition, ContainerDefinition, LogDefinition, MountDefinition, NetworkDefinition,
    NicOptions, NicSelection, StorageDefinition, VolumeDefinition,
};
use berth_model::{PublishedPort, RestartPolicy};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Returns an empty text if all settings have their defaults.
pub fn of(definition: &ContainerDefinition) -> String {
    let ContainerDefinition {
        image: _,
        labels: _,
        auto_remove: _,
        process,
        resources,
        storage,
        network,
        confinement,
        health,
        log,
        restart,
    } = definition;
    let NetworkDefinition {
        nics,
        ports,
        exposed_ports,
        publish_all,
        hostname: _,
        domain_name,
        extra_hosts,
        dns,
        dns_search,
    } = network;
    let StorageDefinition { mounts, volumes_from, declared, driver } = storage;
    let (mode, networks) = match nics {
        NicSelection::None => (Some(NONE), &[][..]),
        NicSelection::Restricted(_) => (None, &[][..]),
        NicSelection::Networks(all) => (all.first().map(|(name, _)| name.as_str()), &all[..]),
    };
    let endpoints = Map::from_iter(networks.iter().map(|(name, it)| (name.clone(), endpoint(it))));
    let lenders = volumes_from
        .iter()
        .map(|(name, read_only)| if *read_only { format!("{name}:ro") } else { name.clone() });
    let hosts = extra_hosts.iter().map(|(name, it)| format!("{name}:{}", host_gateway::show(it)));
    let log = (*log != LogDefinition::default())
        .then(|| json!({"Type": log.driver, "Config": log.options}));
    let mut host = without_defaults(json!({
        "NetworkMode": mode,
        "Mounts": Value::from_iter(mounts.iter().map(mount)),
        "VolumesFrom": Value::from_iter(lenders),
        "VolumeDriver": driver,
        "PortBindings": port_bindings(ports),
        "PublishAllPorts": publish_all,
        "RestartPolicy": (*restart != RestartPolicy::No).then(|| restart::show(*restart)),
        "LogConfig": log,
        "Dns": dns,
        "DnsSearch": dns_search,
        "ExtraHosts": Value::from_iter(hosts),
        "ShmSize": resources.shm_size.map(|it| it.0),
    }));
    host.extend(confinement_fields(confinement));
    let key = |name: &String| (name.clone(), json!({}));
    let document = without_defaults(json!({
        "Domainname": domain_name,
        "Tty": process.tty,
        "OpenStdin": process.open_stdin,
        "StdinOnce": process.stdin_once,
        "Shell": process.shell,
        "Healthcheck": HealthcheckRequest::from(health.clone()),
        "ExposedPorts": Map::from_iter(exposed_ports.iter().map(key)),
        "Volumes": Map::from_iter(declared.iter().map(key)),
        "HostConfig": host,
        "NetworkingConfig": without_defaults(json!({"EndpointsConfig": endpoints})),
    }));
    if document.is_empty() { String::new() } else { Value::Object(document).to_string() }
}

/// Returns an entry of `Mounts`, which containers and services have in common.
pub fn mount(mount: &MountDefinition) -> Map<String, Value> {
    without_defaults(match mount {
        MountDefinition::Volume { path, volume, read_only, copy, subpath } => {
            let VolumeDefinition { name, driver, options, labels } = volume;
            let driver = without_defaults(json!({"Name": driver, "Options": options}));
            let options = without_defaults(json!({
                "NoCopy": !copy, "Subpath": subpath, "Labels": labels, "DriverConfig": driver,
            }));
            json!({
                "Type": "volume", "Target": path, "Source": name, "ReadOnly": read_only,
                "VolumeOptions": options,
            })
        }
        MountDefinition::Files { path, source, read_only, create } => json!({
            "Type": "bind", "Target": path, "Source": source, "ReadOnly": read_only,
            "BindOptions": without_defaults(json!({"CreateMountpoint": create})),
        }),
        MountDefinition::Tmpfs(it) => {
            return tmpfs_mount(
                &it.path,
                it.read_only,
                it.size.map(|size| size.0),
                &tmpfs::options(it),
            );
        }
    })
}

/// `options` are such as `exec` and `mode=700`.
pub fn tmpfs_mount(
    path: &str,
    read_only: bool,
    size: Option<u64>,
    options: &[String],
) -> Map<String, Value> {
    let options = Value::from_iter(options.iter().map(|it| Value::from_iter(it.splitn(2, '='))));
    without_defaults(json!({
        "Type": "tmpfs", "Target": path, "ReadOnly": read_only,
        "TmpfsOptions": without_defaults(json!({"SizeBytes": size, "Options": options})),
    }))
}

fn confinement_fields(confinement: &ConfinementDefinition) -> Map<String, Value> {
    let ConfinementDefinition {
        privileged,
        capabilities_add,
        capabilities_drop,
        no_new_privileges,
        groups,
        ulimits,
        sysctls,
        oom_score_adjustment,
        pids_limit,
        cpus,
        read_only_root,
        masked_paths,
        read_only_paths,
        dns_options,
        init,
        devices,
        device_rules,
    } = confinement;
    let devices = devices.iter().map(|it| {
        json!({
            "PathOnHost": it.source, "PathInContainer": it.path,
            "CgroupPermissions": it.permissions,
        })
    });
    let mut fields = without_defaults(json!({
        "Init": init,
        "Privileged": privileged,
        "CapAdd": capabilities_add,
        "CapDrop": capabilities_drop,
        "SecurityOpt": no_new_privileges.then_some(["no-new-privileges"]),
        "ReadonlyRootfs": read_only_root,
        "GroupAdd": groups,
        "Devices": Value::from_iter(devices),
        "DeviceCgroupRules": device_rules,
        "Sysctls": sysctls,
        "Ulimits": Value::from_iter(ulimits.iter().map(ulimit)),
        "PidsLimit": pids_limit,
        "CpusetCpus": cpus,
        "OomScoreAdj": oom_score_adjustment,
        "DnsOptions": dns_options,
    }));
    // An empty list removes the default paths.
    for (name, paths) in [("MaskedPaths", masked_paths), ("ReadonlyPaths", read_only_paths)] {
        fields.extend(paths.as_ref().map(|it| (name.to_owned(), json!(it))));
    }
    fields
}

pub(crate) fn ulimit(limit: &Ulimit) -> Map<String, Value> {
    let [soft, hard] = [limit.soft, limit.hard].map(|it| it.map_or(json!(-1), Value::from));
    let members = [("Name", ulimit_name(limit).into()), ("Soft", soft), ("Hard", hard)];
    Map::from_iter(members.map(|(name, value)| (name.to_owned(), value)))
}

pub fn ulimit_name(limit: &Ulimit) -> &'static str {
    UlimitResource::ALL
        .iter()
        .find(|(_, resource)| *resource == limit.resource)
        .map_or("", |it| it.0)
}

fn port_bindings(ports: &[PublishedPort]) -> BTreeMap<String, Vec<Value>> {
    let mut bindings = BTreeMap::<_, Vec<_>>::new();
    for PublishedPort { protocol, port, address, among, taken: _ } in ports {
        let host_port = match *among {
            (0, _) => String::new(),
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        let address = if address.is_unspecified() { String::new() } else { address.to_string() };
        let binding = json!({"HostIp": address, "HostPort": host_port});
        bindings.entry(format!("{port}/{protocol}")).or_default().push(binding);
    }
    bindings
}

fn endpoint(options: &NicOptions) -> Value {
    let NicOptions { address, mac, aliases, links, priority, rates, copied: _ } = options;
    Value::Object(without_defaults(json!({
        "IPAMConfig": address.map(|address| json!({"IPv4Address": address})),
        "MacAddress": mac.map(nic::show_mac),
        "Aliases": aliases,
        "Links": Value::from_iter(links.iter().map(|(other, alias)| format!("{other}:{alias}"))),
        "GwPriority": priority,
        "DriverOpts": nic::options(*rates),
    })))
}

fn without_defaults(object: Value) -> Map<String, Value> {
    let Value::Object(mut members) = object else { return Map::new() };
    members.retain(|_, value| !is_default(value));
    members
}

pub(crate) fn is_default(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
    }
}
