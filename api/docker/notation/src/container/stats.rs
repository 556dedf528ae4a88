//! `docker stats`: renders a guest's usage sample in Docker Engine's format.
//!
//! CPU usage is relative to the container VM: 100 % is one of its virtual CPUs.
//!
//! Guarantees: every field that Docker Engine sends is present. Values that a guest does not
//! measure are 0.

use crate::time;
use berth_model::ContainerVm;
use berth_model::container::NetworkMode;
use berth_model::stream::Sample;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The cgroup `memory.stat` counters that Docker Engine reports.
const MEMORY: [&str; 31] = [
    "active_anon",
    "active_file",
    "anon",
    "anon_thp",
    "file",
    "file_dirty",
    "file_mapped",
    "file_writeback",
    "inactive_anon",
    "inactive_file",
    "kernel_stack",
    "pgactivate",
    "pgdeactivate",
    "pgfault",
    "pglazyfree",
    "pglazyfreed",
    "pgmajfault",
    "pgrefill",
    "pgscan",
    "pgsteal",
    "shmem",
    "slab",
    "slab_reclaimable",
    "slab_unreclaimable",
    "sock",
    "thp_collapse_alloc",
    "thp_fault_alloc",
    "unevictable",
    "workingset_activate",
    "workingset_nodereclaim",
    "workingset_refault",
];

/// Renders one stats response. `before` is the previous sample, if any.
pub fn show(vm: &ContainerVm, before: Option<&Sample>, now: &Sample) -> Value {
    let mut rendered = empty_stats(vm);
    rendered["read"] = json!(time::show_ns(now.time_ns));
    if let Some(before) = before {
        rendered["preread"] = json!(time::show_ns(before.time_ns));
        rendered["precpu_stats"] = cpu(before);
    }
    rendered["pids_stats"] = json!({"current": now.processes});
    if let Some(limit) = vm.spec.confinement().pids_limit {
        rendered["pids_stats"]["limit"] = json!(limit);
    }
    rendered["cpu_stats"] = cpu(now);
    let mut memory: BTreeMap<&str, u64> = MEMORY.into_iter().map(|name| (name, 0)).collect();
    memory.insert("inactive_file", now.memory_inactive_files.0);
    rendered["memory_stats"] =
        json!({"usage": now.memory.0, "limit": now.memory_limit.0, "stats": memory});
    let disk = |op: &str, bytes: u64| json!({"major": 0, "minor": 0, "op": op, "value": bytes});
    rendered["blkio_stats"]["io_service_bytes_recursive"] =
        json!([disk("read", now.disk_read.0), disk("write", now.disk_written.0)]);
    if vm.spec.network != NetworkMode::None {
        rendered["networks"] = json!({"eth0": {
            "rx_bytes": now.received.0,
            "rx_packets": now.received_packets,
            "rx_errors": 0,
            "rx_dropped": 0,
            "tx_bytes": now.sent.0,
            "tx_packets": now.sent_packets,
            "tx_errors": 0,
            "tx_dropped": 0,
        }});
    }
    rendered
}

/// Renders the stats response for a container that is not running.
pub fn empty_stats(vm: &ContainerVm) -> Value {
    json!({
        "name": format!("/{}", vm.name),
        "id": vm.id.to_string(),
        "read": time::NEVER,
        "preread": time::NEVER,
        "num_procs": 0,
        "pids_stats": {},
        "cpu_stats": no_cpu(),
        "precpu_stats": no_cpu(),
        "memory_stats": {},
        "blkio_stats": {
            "io_service_bytes_recursive": null,
            "io_serviced_recursive": null,
            "io_queue_recursive": null,
            "io_service_time_recursive": null,
            "io_wait_time_recursive": null,
            "io_merged_recursive": null,
            "io_time_recursive": null,
            "sectors_recursive": null,
        },
        "storage_stats": {},
    })
}

fn no_cpu() -> Value {
    json!({
        "cpu_usage": {"total_usage": 0, "usage_in_usermode": 0, "usage_in_kernelmode": 0},
        "throttling_data": {"periods": 0, "throttled_periods": 0, "throttled_time": 0},
    })
}

fn cpu(sample: &Sample) -> Value {
    let mut rendered = no_cpu();
    rendered["cpu_usage"] = json!({
        "total_usage": sample.cpu_ns,
        "usage_in_usermode": sample.cpu_user_ns,
        "usage_in_kernelmode": sample.cpu_ns.saturating_sub(sample.cpu_user_ns),
    });
    rendered["system_cpu_usage"] = json!(sample.machine_cpu_ns);
    rendered["online_cpus"] = json!(sample.cpus);
    rendered
}

#[doc(hidden)]
pub use crate::compat::in_container_stats::*;

#[cfg(test)]
mod tests {
    use super::super::spec::ContainerOptions;
    use super::*;
    use crate::container::tests::{running, vm};

    #[test]
    fn docker_cli_computes_correct_cpu_percentage_from_stats() {
        let before = Sample { cpu_ns: 1000, machine_cpu_ns: 10_000, cpus: 2, ..Sample::default() };
        let now = Sample { cpu_ns: 6000, machine_cpu_ns: 30_000, ..before.clone() };
        let rendered = show(&vm(running(), ContainerOptions::default()), Some(&before), &now);
        // Compute the CPU percentage with the Docker CLI's formula.
        let number =
            |stats: &str, path: &str| rendered[stats].pointer(path).and_then(Value::as_f64);
        let change =
            |path: &str| number("cpu_stats", path).unwrap() - number("precpu_stats", path).unwrap();
        let share = change("/cpu_usage/total_usage") / change("/system_cpu_usage");
        assert_eq!(share * number("cpu_stats", "/online_cpus").unwrap() * 100.0, 50.0);
    }

    #[test]
    fn unmeasured_stats_fields_are_still_present() {
        let vm = vm(running(), ContainerOptions::default());
        let now = Sample { processes: 2, received_packets: 7, ..Sample::default() };
        let (up, down) = (show(&vm, None, &now), empty_stats(&vm));
        for rendered in [&up, &down] {
            for path in [
                "/cpu_stats/throttling_data/throttled_time",
                "/precpu_stats/cpu_usage/total_usage",
                "/num_procs",
            ] {
                assert_eq!(rendered.pointer(path), Some(&json!(0)), "{path}");
            }
            assert_eq!(rendered.pointer("/blkio_stats/sectors_recursive"), Some(&Value::Null));
        }
        assert_eq!(up["networks"]["eth0"]["rx_dropped"], 0);
        assert_eq!(up["memory_stats"]["stats"]["active_file"], 0);
        assert_eq!((&down["read"], down.get("networks")), (&json!(time::NEVER), None));
    }
}
