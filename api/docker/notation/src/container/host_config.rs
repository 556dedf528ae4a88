//! Renders `HostConfig` for `docker inspect`. Resolved settings come from the spec, and the other
//! settings are echoed from the request.

use super::request::{self, HostConfig};
use super::{InspectContext, restart};
use crate::network::nic;
use berth_model::container::confinement::{MASKED_PATHS, READ_ONLY_PATHS};
use berth_model::{ContainerVm, MilliCpus};
use serde_json::{Value, json};

/// `HostConfig` fields that `docker inspect` copies from the create request. They never change
/// after the container is created.
const ECHOED: [&str; 37] = [
    "Annotations",
    "Binds",
    "BlkioDeviceReadBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceWriteIOps",
    "CapAdd",
    "CapDrop",
    "ConsoleSize",
    "ContainerIDFile",
    "CpuCount",
    "CpuPercent",
    "CpusetMems",
    "DeviceCgroupRules",
    "Devices",
    "DnsOptions",
    "ExtraHosts",
    "GroupAdd",
    "Init",
    "Isolation",
    "Links",
    "LogConfig",
    "MemorySwappiness",
    "Mounts",
    "OomScoreAdj",
    "PortBindings",
    "Privileged",
    "PublishAllPorts",
    "ReadonlyRootfs",
    "Runtime",
    "SecurityOpt",
    "StorageOpt",
    "Sysctls",
    "Tmpfs",
    "Ulimits",
    "VolumeDriver",
    "VolumesFrom",
];

/// Runtime name shown when the client specified none. Containers run as VMs whichever name is
/// requested.
const RUNTIME: &str = "vm";

/// Renders `HostConfig` for `docker inspect`. `request` is the container's stored create request,
/// or null if it has none.
pub fn show(vm: &ContainerVm, request: &Value, context: &InspectContext<'_>) -> Value {
    let requested = &request["HostConfig"];
    let mut config = defaults();
    for name in ECHOED {
        if let Some(value) = requested.get(name).filter(|value| has_value(name, value)) {
            config[name] = value.clone();
        }
    }
    if config["Runtime"] == "" {
        config["Runtime"] = json!(RUNTIME);
    }
    if config["LogConfig"]["Type"].as_str().is_none_or(str::is_empty) {
        config["LogConfig"]["Type"] = json!("json-file");
    }
    if !config["LogConfig"]["Config"].is_object() {
        config["LogConfig"]["Config"] = json!({});
    }
    let spec = &vm.spec;
    let confinement = spec.confinement();
    // A privileged container has no default paths, so an unset list stays null.
    let paths = |name: &str, effective: &Option<Vec<String>>, default: &[&str]| {
        if requested["Privileged"] == true && requested[name].is_null() {
            return Value::Null;
        }
        effective.as_ref().map_or_else(|| json!(default), |paths| json!(paths))
    };
    // Docker Engine shows 0 instead of null for a process limit that an update has removed.
    let had_pids_limit = requested["PidsLimit"].as_i64() > Some(0);
    if let Some(links) = legacy_links(vm, context) {
        config["Links"] = json!(links);
    }
    // As in Docker Engine, show a CPU or memory limit as 0 if the client did not set it, even
    // though the endpoint's default applies. A container VM created through `/v1` has no Docker
    // request, so all of its limits are shown.
    let is_set = |name: &str| request["Image"].is_null() || requested[name].as_i64() > Some(0);
    let (nano, quota, period) = if is_set("NanoCpus") || is_set("CpuQuota") {
        cpu(spec.demand.cpu, requested)
    } else {
        (
            0,
            requested["CpuQuota"].as_i64().unwrap_or(0),
            requested["CpuPeriod"].as_i64().unwrap_or(0),
        )
    };
    let memory = if is_set("Memory") { spec.demand.memory.0 } else { 0 };
    let resolved = json!({
        "AutoRemove": spec.auto_remove,
        "CpuPeriod": period,
        "CpuQuota": quota,
        "CpuShares": cpu_shares(spec.demand.shares.cpu, requested["CpuShares"].as_u64()),
        "CpusetCpus": confinement.cpus,
        "Dns": spec.dns,
        "DnsSearch": spec.dns_search,
        "MaskedPaths": paths("MaskedPaths", &confinement.masked_paths, &MASKED_PATHS),
        "Memory": memory,
        "MemoryReservation": spec.demand.memory_reservation.0,
        "MemorySwap": memory_swap(memory, requested["MemorySwap"].as_i64()),
        "NanoCpus": nano,
        "NetworkMode": network_mode(vm, requested),
        "PidsLimit": confinement.pids_limit.or(had_pids_limit.then_some(0)),
        "ReadonlyPaths": paths("ReadonlyPaths", &confinement.read_only_paths, &READ_ONLY_PATHS),
        "RestartPolicy": restart::show(spec.restart),
        "ShmSize": spec.shm_size.0,
    });
    if let (Value::Object(config), Value::Object(resolved)) = (&mut config, resolved) {
        config.extend(resolved);
    }
    config
}

/// Returns the `MemorySwap` for `docker inspect`: the requested value, or Docker Engine's default
/// of twice the memory limit. The default also applies if `docker update` has raised the memory
/// limit above the requested value.
fn memory_swap(memory: u64, requested: Option<i64>) -> i64 {
    let memory = i64::try_from(memory).unwrap_or(i64::MAX);
    let requested = requested.filter(|swap| *swap == -1 || memory > 0 && *swap >= memory);
    requested.unwrap_or(memory.saturating_mul(2))
}

/// Returns the links on the default network in Docker Engine's format, `/db:/web/alias`, which
/// Watchtower and Ansible parse.
fn legacy_links(vm: &ContainerVm, context: &InspectContext<'_>) -> Option<Vec<String>> {
    let default = context.networks.iter().find(|network| network.is_default())?;
    let nic = vm.spec.network.attachments()?.nics.iter().find(|nic| nic.network == default.id)?;
    let links = nic.links.iter().map(|(alias, linked)| {
        format!("/{}:/{}/{alias}", nic::linked_name(linked, context), vm.name)
    });
    Some(links.collect::<Vec<_>>()).filter(|links| !links.is_empty())
}

/// Returns the requested network mode, with `default` replaced by the actual network name.
fn network_mode<'a>(vm: &ContainerVm, requested: &'a Value) -> &'a str {
    match requested["NetworkMode"].as_str() {
        None | Some("" | "default") => nic::network_mode(&vm.spec.network),
        Some(mode) => mode,
    }
}

/// Whether a requested field is set. Clients send a swappiness of -1 to mean unset.
fn has_value(name: &str, value: &Value) -> bool {
    !value.is_null() && (name != "MemorySwappiness" || *value != -1)
}

/// Returns (`NanoCpus`, `CpuQuota`, `CpuPeriod`) for `docker inspect`. Echoes the requested quota
/// and period if their ratio still equals the container's CPU limit, and otherwise reports that
/// limit in `NanoCpus`.
fn cpu(effective: MilliCpus, requested: &Value) -> (u64, i64, i64) {
    let number = |name: &str| requested[name].as_i64();
    let (quota, period) = (number("CpuQuota"), number("CpuPeriod"));
    let request = HostConfig { cpu_quota: quota, cpu_period: period, ..HostConfig::default() };
    if request.cpu() == Ok(Some(effective)) {
        (0, quota.unwrap_or(0), period.unwrap_or(0))
    } else {
        (effective.0.saturating_mul(1_000_000), 0, 0)
    }
}

/// Returns the `CpuShares` for `docker inspect`: the requested value if it converts to the
/// container's current CPU weight (`effective`), and otherwise that weight converted to Docker's
/// scale.
pub fn cpu_shares(effective: Option<u16>, requested: Option<u64>) -> u64 {
    let own =
        requested.filter(|requested| request::our_shares(*requested) == effective.map(u64::from));
    own.unwrap_or_else(|| effective.map_or(0, |effective| u64::from(effective) * 1024 / 100))
}

/// Fields that Docker Engine shows as null when unset.
const NULL: [&str; 12] = [
    "Binds",
    "CapAdd",
    "CapDrop",
    "DeviceCgroupRules",
    "DeviceRequests",
    "ExtraHosts",
    "GroupAdd",
    "Links",
    "MemorySwappiness",
    "SecurityOpt",
    "Ulimits",
    "VolumesFrom",
];
const EMPTY: [&str; 7] = [
    "BlkioDeviceReadBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceWriteIOps",
    "BlkioWeightDevice",
    "Devices",
    "DnsOptions",
];
const ZERO: [&str; 8] = [
    "BlkioWeight",
    "CpuCount",
    "CpuPercent",
    "CpuRealtimePeriod",
    "CpuRealtimeRuntime",
    "IOMaximumBandwidth",
    "IOMaximumIOps",
    "OomScoreAdj",
];
const NO_TEXT: [&str; 9] = [
    "Cgroup",
    "CgroupParent",
    "ContainerIDFile",
    "CpusetMems",
    "Isolation",
    "PidMode",
    "UTSMode",
    "UsernsMode",
    "VolumeDriver",
];

fn defaults() -> Value {
    let mut config = json!({
        "CgroupnsMode": "private",
        "ConsoleSize": [0, 0],
        "IpcMode": "private",
        "LogConfig": {"Type": "json-file", "Config": {}},
        "OomKillDisable": false,
        "PortBindings": {},
        "Privileged": false,
        "PublishAllPorts": false,
        "ReadonlyRootfs": false,
        "Runtime": RUNTIME,
    });
    for (names, value) in
        [(&NULL[..], json!(null)), (&EMPTY, json!([])), (&ZERO, json!(0)), (&NO_TEXT, json!(""))]
    {
        for name in names {
            config[*name] = value.clone();
        }
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_cpu_quota_is_echoed_until_limit_changes() {
        let requested = json!({"CpuQuota": 50_000, "CpuPeriod": 100_000});
        assert_eq!(cpu(MilliCpus(500), &requested), (0, 50_000, 100_000));
        assert_eq!(cpu(MilliCpus(1500), &requested), (1_500_000_000, 0, 0));
        assert_eq!(cpu(MilliCpus(500), &json!({"CpuQuota": 50_000})), (0, 50_000, 0));
        assert_eq!(cpu(MilliCpus(500), &Value::Null), (500_000_000, 0, 0));
    }

    #[test]
    fn requested_cpu_shares_are_echoed_if_they_map_to_stored_shares() {
        assert_eq!(cpu_shares(Some(98), Some(1000)), 1000);
        assert_eq!(cpu_shares(Some(50), Some(1000)), 512);
        assert_eq!(cpu_shares(Some(1), None), 10);
        assert_eq!(cpu_shares(None, Some(0)), 0);
    }

    #[test]
    fn memory_swap_is_never_shown_below_memory_limit() {
        assert_eq!(memory_swap(0, None), 0);
        assert_eq!(memory_swap(64, None), 128);
        assert_eq!(memory_swap(64, Some(64)), 64);
        assert_eq!(memory_swap(64, Some(-1)), -1);
        assert_eq!(memory_swap(96, Some(64)), 192);
    }
}
