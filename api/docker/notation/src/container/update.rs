//! The body of `POST /containers/{id}/update`.

use super::request::{HostConfig, NO_SWAP};
use super::spec::check_demand;
use super::{self as container, confinement, host_config, restart};
use crate::Invalid;
use berth_model::command::ContainerUpdate;
use berth_model::{ContainerVm, MilliCpus, RestartPolicy};
use serde_json::Value;

/// Parses an update for `vm`, and returns it with warnings for the client. Fields that are zero in
/// the body stay unchanged, except for `PidsLimit`, where zero removes the limit.
pub fn read(checked: Value, vm: &ContainerVm) -> Result<(ContainerUpdate, Vec<String>), Invalid> {
    let body: HostConfig = serde_json::from_value(checked)
        .map_err(|error| Invalid::bad(format!("invalid update: {error}")))?;
    let memory = body.memory()?;
    let swap = body.asks_for_swap(memory.or(Some(vm.spec.demand.memory)))?;
    let restart = match &body.restart_policy {
        Some(requested) if requested.name.as_ref().is_some_and(|name| !name.is_empty()) => {
            Some(restart::read(requested)?)
        }
        Some(_) | None => None,
    };
    if restart.is_some_and(|policy| policy != RestartPolicy::No) && vm.spec.auto_remove {
        let text =
            "Restart policy cannot be updated because AutoRemove is enabled for the container";
        return Err(Invalid::Conflict(text.to_owned()));
    }
    let original = container::read_request(vm).host_config.unwrap_or_default();
    check_cpu_form(&body, &original)?;
    let cpus = body.cpuset_cpus.as_deref().filter(|cpus| !cpus.is_empty());
    let update = ContainerUpdate {
        cpu: cpu(&body, &original)?,
        memory,
        memory_reservation: body.memory_reservation()?,
        cpu_shares: body.cpu_shares()?,
        pids_limit: body.pids_limit.map(|limit| u64::try_from(limit).unwrap_or(0)),
        cpus: cpus.map(confinement::cpus).transpose()?,
        restart,
    };
    check(&update, vm)?;
    let mut warnings: Vec<String> = swap.then(|| NO_SWAP.to_owned()).into_iter().collect();
    warnings.extend(body.shares_warning(host_config::cpu_shares(update.cpu_shares, None)));
    Ok((update, warnings))
}

/// Checks that the container's limits are consistent after `update`.
pub fn check(update: &ContainerUpdate, vm: &ContainerVm) -> Result<(), Invalid> {
    let mut demand = vm.spec.demand.clone();
    demand.cpu = update.cpu.unwrap_or(demand.cpu);
    demand.memory = update.memory.unwrap_or(demand.memory);
    demand.memory_reservation = update.memory_reservation.unwrap_or(demand.memory_reservation);
    if demand.memory < super::spec::MEMORY_MIN {
        return Err(Invalid::bad("Minimum memory limit allowed is 6MB"));
    }
    check_demand(&demand, update.cpus.as_ref().unwrap_or(&vm.spec.confinement().cpus))
}

/// Returns the stored create request of `vm` with the limits of an update that was not written in
/// Docker's notation, so that `docker inspect` shows them.
pub fn request_after(update: &ContainerUpdate, vm: &ContainerVm) -> String {
    let mut request = container::checked_request(vm);
    // Without an image the request came from `/v1`, and `docker inspect` shows every limit.
    if request["Image"].is_null() || update.cpu.is_none() && update.memory.is_none() {
        return vm.spec.docker_request.clone();
    }
    let mut host = request["HostConfig"].as_object().cloned().unwrap_or_default();
    if let Some(cpu) = update.cpu {
        host.retain(|name, _| !["CpuPeriod", "CpuQuota"].contains(&name.as_str()));
        host.insert("NanoCpus".to_owned(), cpu.0.saturating_mul(1_000_000).into());
    }
    host.extend(update.memory.map(|memory| ("Memory".to_owned(), memory.0.into())));
    request["HostConfig"] = Value::Object(host);
    request.to_string()
}

/// `HostConfig` fields that `docker update` writes back to the container's stored create request.
/// `docker inspect` echoes these fields, and later updates are validated against them.
const STORED_FIELDS: [&str; 6] =
    ["CpuPeriod", "CpuQuota", "CpuShares", "Memory", "MemorySwap", "NanoCpus"];

/// Returns the stored create request of `vm` with the update's fields applied.
pub fn request(checked: &Value, vm: &ContainerVm) -> String {
    let is_set = |name: &str| !checked[name].is_null() && checked[name] != 0;
    let updated: Vec<&str> = STORED_FIELDS.into_iter().filter(|&name| is_set(name)).collect();
    if updated.is_empty() {
        return vm.spec.docker_request.clone();
    }
    let before = container::checked_request(vm);
    let mut host = before["HostConfig"].as_object().cloned().unwrap_or_default();
    host.extend(updated.into_iter().map(|name| (name.to_owned(), checked[name].clone())));
    let mut request = before.as_object().cloned().unwrap_or_default();
    request.insert("HostConfig".to_owned(), Value::Object(host));
    Value::Object(request).to_string()
}

/// Computes the container's CPU limit after `docker update`. If the update sets only `CpuQuota` or
/// only `CpuPeriod`, the other value comes from the `original` request.
fn cpu(body: &HostConfig, original: &HostConfig) -> Result<Option<MilliCpus>, Invalid> {
    if body.cpu_quota.is_some_and(|quota| quota < 0) {
        return Err(Invalid::bad(
            "a container VM always has a CPU limit; set it with --cpus or --cpu-quota",
        ));
    }
    let new = |value: Option<i64>| value.filter(|value| *value != 0);
    let (nano, quota, period) = (new(body.nano_cpus), new(body.cpu_quota), new(body.cpu_period));
    if nano.or(quota).or(period).is_none() {
        return Ok(None);
    }
    let requested = HostConfig {
        nano_cpus: nano,
        cpu_quota: quota.or(original.cpu_quota),
        cpu_period: period.or(original.cpu_period),
        ..HostConfig::default()
    };
    requested.cpu()
}

/// Rejects an update that switches the CPU limit between its two forms: `NanoCpus`, and `CpuQuota`
/// with `CpuPeriod`. A container keeps the form that it was created with.
fn check_cpu_form(body: &HostConfig, original: &HostConfig) -> Result<(), Invalid> {
    let pairs = [
        (body.nano_cpus, "Nano CPUs", original.cpu_period, "CPU Period"),
        (body.nano_cpus, "Nano CPUs", original.cpu_quota, "CPU Quota"),
        (body.cpu_period, "CPU Period", original.nano_cpus, "NanoCPUs"),
        (body.cpu_quota, "CPU Quota", original.nano_cpus, "NanoCPUs"),
    ];
    let is_set = |value: Option<i64>| value.is_some_and(|value| value > 0);
    match pairs.into_iter().find(|(new, _, old, _)| is_set(*new) && is_set(*old)) {
        None => Ok(()),
        Some((_, new, _, old)) => Err(Invalid::Conflict(format!(
            "Conflicting options: {new} cannot be updated as {old} has already been set"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::spec::ContainerOptions;
    use super::*;
    use crate::container::tests::{running, vm};
    use berth_model::Bytes;
    use serde_json::json;

    fn check(body: Value) -> Result<ContainerUpdate, String> {
        let read = read(body, &vm(running(), ContainerOptions::default()));
        read.map(|(update, _)| update).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn swap_request_produces_warning() {
        let warnings = |swap: i64| {
            let body = json!({"Memory": 64 << 20, "MemorySwap": swap});
            read(body, &vm(running(), ContainerOptions::default())).map(|(_, warnings)| warnings)
        };
        assert_eq!(warnings(64 << 20), Ok(vec![]));
        assert_eq!(warnings(-1), Ok(vec![NO_SWAP.to_owned()]));
        assert!(warnings(32 << 20).is_err());
    }

    #[test]
    fn rounded_cpu_shares_produce_warning() {
        let warnings = |shares: u64| {
            let vm = vm(running(), ContainerOptions::default());
            read(json!({"CpuShares": shares}), &vm).unwrap().1
        };
        let warning = "CpuShares 3 is rounded to 10: shares are stored in hundredths of 1024";
        assert_eq!(warnings(3), [warning]);
        for exact in [512, 1024, 0] {
            assert_eq!(warnings(exact), [""; 0], "{exact}");
        }
    }

    #[test]
    fn update_is_merged_into_stored_create_request() {
        let check = |original: &str, body: Value| {
            let mut vm = vm(running(), ContainerOptions::default());
            std::sync::Arc::make_mut(&mut vm.spec).docker_request = original.to_owned();
            request(&body, &vm)
        };
        let original = r#"{"HostConfig":{"CpuShares":2,"Init":true},"Image":"a"}"#;
        let shares = r#"{"HostConfig":{"CpuShares":3,"Init":true},"Image":"a"}"#;
        assert_eq!(check(original, json!({"CpuShares": 3, "CpuQuota": 0, "PidsLimit": 7})), shares);
        assert_eq!(
            check(original, json!({"CpuShares": 0, "NanoCpus": null, "PidsLimit": 7})),
            original
        );
        let memory = r#"{"HostConfig":{"CpuShares":2,"Init":true,"Memory":7},"Image":"a"}"#;
        assert_eq!(check(original, json!({"Memory": 7})), memory);
        // The stored create request has no usable `HostConfig`: the request is empty, as for a
        // container created through `/v1`, or its `HostConfig` is not a JSON object.
        let quota = r#"{"HostConfig":{"CpuQuota":50000}}"#;
        for original in ["", r#"{"HostConfig":[]}"#, r#"{"HostConfig":null}"#] {
            assert_eq!(check(original, json!({"CpuQuota": 50_000})), quota, "{original}");
        }
    }

    #[test]
    fn zero_values_leave_settings_unchanged() {
        // The body that the Docker CLI sends for `docker update -m 64m --memory-swap 64m`.
        let body = json!({
            "Memory": 64 << 20, "MemorySwap": 64 << 20, "CpuShares": 0, "NanoCpus": 0,
            "CpusetCpus": "", "PidsLimit": null,
            "RestartPolicy": {"Name": "", "MaximumRetryCount": 0},
        });
        let expected = ContainerUpdate { memory: Some(Bytes::mib(64)), ..Default::default() };
        assert_eq!(check(body), Ok(expected));
        let cpu = check(json!({"NanoCpus": 500_000_000, "PidsLimit": -1})).unwrap();
        assert_eq!((cpu.cpu, cpu.pids_limit), (Some(MilliCpus(500)), Some(0)));
    }

    #[test]
    fn zero_pids_limit_removes_limit() {
        assert_eq!(check(json!({"PidsLimit": 0})).unwrap().pids_limit, Some(0));
    }

    #[test]
    fn switching_between_nano_cpus_and_quota_conflicts() {
        let check = |original: Value, body: Value| {
            let mut vm = vm(running(), ContainerOptions::default());
            std::sync::Arc::make_mut(&mut vm.spec).docker_request =
                json!({"HostConfig": original}).to_string();
            read(body, &vm).map(drop)
        };
        let conflict = |new: &str, old: &str| -> Result<(), Invalid> {
            let text = format!(
                "Conflicting options: {new} cannot be updated as {old} has already been set"
            );
            Err(Invalid::Conflict(text))
        };
        let (cpus, quota) = (json!({"NanoCpus": 500_000_000}), json!({"CpuQuota": 80_000}));
        let period = json!({"CpuPeriod": 50_000});
        assert_eq!(check(cpus.clone(), quota.clone()), conflict("CPU Quota", "NanoCPUs"));
        assert_eq!(check(cpus.clone(), period.clone()), conflict("CPU Period", "NanoCPUs"));
        assert_eq!(check(quota.clone(), cpus.clone()), conflict("Nano CPUs", "CPU Quota"));
        assert_eq!(check(period, cpus.clone()), conflict("Nano CPUs", "CPU Period"));
        assert_eq!(check(cpus.clone(), cpus), Ok(()));
        assert_eq!(check(json!({}), quota), Ok(()));
    }

    #[test]
    fn cpu_quota_and_period_update_independently() {
        let check = |body: Value| {
            let mut vm = vm(running(), ContainerOptions::default());
            std::sync::Arc::make_mut(&mut vm.spec).docker_request =
                json!({"HostConfig": {"CpuQuota": 25_000, "CpuPeriod": 50_000}}).to_string();
            read(body, &vm).map(|(update, _)| update.cpu.map(|cpu| cpu.0))
        };
        assert_eq!(check(json!({"CpuQuota": 40_000})), Ok(Some(800)));
        assert_eq!(check(json!({"CpuPeriod": 100_000})), Ok(Some(250)));
        assert_eq!(check(json!({"CpuQuota": 0, "CpuPeriod": 0})), Ok(None));
        assert!(check(json!({"CpuQuota": -1})).unwrap_err().to_string().contains("--cpus"));
    }

    #[test]
    fn invalid_update_is_refused() {
        assert!(check(json!({"Memory": 5})).unwrap_err().contains("6MB"));
        assert!(check(json!({"CpusetCpus": "7"})).unwrap_err().contains("not available"));
        assert!(check(json!({"MemoryReservation": 1_u64 << 40})).is_err());
        assert!(check(json!({"RestartPolicy": {"Name": "frob"}})).is_err());
    }
}
