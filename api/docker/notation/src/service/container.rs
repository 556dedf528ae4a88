//! Builds the body of a task's container create request, in a canonical form: without default
//! values, and with sorted lists where the order has no meaning.
//!
//! Does not: check the settings that containers have too. A dry run of the request does.

use super::request::{self, ContainerSpec, TaskTemplate};
use crate::Invalid;
use crate::container::document::is_default;
use crate::container::spec::STOP_TIMEOUT_SECONDS;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// A container VM's CPU limit is a multiple of this many billionths of a CPU.
const NANO_CPUS_STEP: u64 = 1_000_000;
const NANO_CPUS_MIN: u64 = 10_000_000;

/// Returns the request without its image and its networks.
pub fn create_body(task: &TaskTemplate, warnings: &mut Vec<String>) -> Result<Value, Invalid> {
    let spec = &task.container_spec;
    let mut environment = spec.env.clone();
    // The sort is stable, so the last value of a variable still wins.
    environment.sort_by(|one, other| variable(one).cmp(variable(other)));
    let host = host_config(task, warnings)?;
    let mut body = json!({
        "Hostname": spec.hostname,
        "User": spec.user,
        "Tty": spec.tty,
        "OpenStdin": spec.open_stdin,
        "Env": environment,
        "Entrypoint": spec.command,
        "Cmd": spec.args,
        "WorkingDir": spec.dir,
        "Labels": spec.labels,
        "StopSignal": spec.stop_signal,
        "Healthcheck": spec.healthcheck,
        "HostConfig": host,
    });
    request::prune(&mut body, is_default);
    body["StopTimeout"] = json!(stop_timeout(spec)?);
    Ok(body)
}

fn host_config(task: &TaskTemplate, warnings: &mut Vec<String>) -> Result<Value, Invalid> {
    let spec = &task.container_spec;
    let resources = task.resources.clone().unwrap_or_default();
    let limits = resources.limits.unwrap_or_default();
    let reservations = resources.reservations.unwrap_or_default();
    let cpus = nano_cpus(limits.nano_cpus, reservations.nano_cpus, warnings)?;
    let dns = spec.dns_config.clone().unwrap_or_default();
    let log = task.log_driver.clone().unwrap_or_default();
    let mut mounts = sorted_by("Target", &spec.mounts);
    for mount in &mut mounts {
        mount.entry("Type").or_insert_with(|| json!("bind"));
    }
    let privileges = spec.privileges.as_ref();
    let is_confined = privileges.and_then(|it| it.get("NoNewPrivileges")?.as_bool()) == Some(true);
    let security = is_confined.then_some(["no-new-privileges"]);
    let groups: BTreeSet<&String> = spec.groups.iter().collect();
    let hosts = extra_hosts(&spec.hosts)?;
    Ok(json!({
        "NanoCpus": cpus,
        "Memory": limits.memory_bytes,
        "MemoryReservation": reservations.memory_bytes,
        "PidsLimit": limits.pids,
        "Mounts": mounts,
        "ReadonlyRootfs": spec.read_only,
        "Init": spec.init,
        "GroupAdd": groups,
        "SecurityOpt": security,
        "CapAdd": capabilities(&spec.capability_add),
        "CapDrop": capabilities(&spec.capability_drop),
        "Sysctls": spec.sysctls,
        "Ulimits": sorted_by("Name", &spec.ulimits),
        "OomScoreAdj": spec.oom_score_adj,
        "ExtraHosts": hosts,
        "Dns": dns.nameservers,
        "DnsSearch": dns.search,
        "DnsOptions": dns.options,
        "LogConfig": {"Type": log.name, "Config": log.options},
    }))
}

/// Returns the VM's CPU limit, or 0 for the endpoint's default. A VM is allocated its whole limit,
/// so a reservation matters only without a limit.
fn nano_cpus(
    limit: Option<i64>,
    reservation: Option<i64>,
    warnings: &mut Vec<String>,
) -> Result<u64, Invalid> {
    let read = |nano: Option<i64>| {
        u64::try_from(nano.unwrap_or(0)).map_err(|_| Invalid::bad("NanoCPUs must not be negative"))
    };
    let wanted = match (read(limit)?, read(reservation)?) {
        (0, 0) => return Ok(0),
        (0, reservation) => {
            let text = "the CPU reservation is also each task's limit; set a limit to allow more";
            warnings.push(text.to_owned());
            reservation
        }
        (limit, _) => limit,
    };
    let rounded = wanted.next_multiple_of(NANO_CPUS_STEP).max(NANO_CPUS_MIN);
    if rounded != wanted {
        warnings.push(format!(
            "NanoCPUs {wanted} is rounded up to {rounded}: a limit is at least 0.01 CPUs, in steps \
             of 0.001"
        ));
    }
    Ok(rounded)
}

/// Returns the grace period, rounded up to seconds.
fn stop_timeout(spec: &ContainerSpec) -> Result<u64, Invalid> {
    let Some(ns) = spec.stop_grace_period else { return Ok(STOP_TIMEOUT_SECONDS.into()) };
    let ns = u64::try_from(ns).map_err(|_| Invalid::bad("StopGracePeriod must not be negative"))?;
    Ok(ns.div_ceil(1_000_000_000))
}

/// Converts lines of `/etc/hosts` to `name:address` entries.
fn extra_hosts(lines: &[String]) -> Result<BTreeSet<String>, Invalid> {
    let mut entries = BTreeSet::new();
    for line in lines {
        let words: Vec<&str> = line.split_whitespace().collect();
        let Some((address, names)) = words.split_first().filter(|(_, names)| !names.is_empty())
        else {
            return Err(Invalid::bad(format!(
                "invalid entry of Hosts: {line:?}; write an address and then its names"
            )));
        };
        entries.extend(names.iter().map(|name| format!("{name}:{address}")));
    }
    Ok(entries)
}

fn capabilities(names: &[String]) -> BTreeSet<String> {
    let bare = |name: &String| name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
    names.iter().map(bare).collect()
}

fn sorted_by(field: &str, items: &[Map<String, Value>]) -> Vec<Map<String, Value>> {
    let mut items = items.to_vec();
    items.sort_by_cached_key(|item| item.get(field).and_then(Value::as_str).map(str::to_owned));
    items
}

fn variable(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(name, _)| name)
}
