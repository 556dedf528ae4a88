//! The container's cgroup: limits, device filter and usage statistics.

use crate::device_rules;
use crate::error::{AgentError, ErrorContext as _};
use crate::syscalls::bpf;
use berth_model::container::confinement::Limits;
use berth_model::guest::GuestSpec;
use berth_model::stream::Sample;
use berth_model::units::Bytes;
use rustix::fd::OwnedFd;
use rustix::process::Pid;
use std::fs;

const ROOT: &str = "/sys/fs/cgroup";
pub const CONTAINER: &str = "/sys/fs/cgroup/container";

/// Creates the cgroup with the spec's limits and device filter.
pub fn make(spec: &GuestSpec) -> Result<(), AgentError> {
    set(&format!("{ROOT}/cgroup.subtree_control"), "+cpu +cpuset +io +memory +pids")?;
    fs::create_dir_all(CONTAINER).during(|| "create the container's cgroup")?;
    limit(&spec.limits)?;
    let group = fs::File::open(CONTAINER).during(|| "open the container's cgroup")?;
    let filter = device_rules::filter(&device_rules::requested(spec));
    bpf::attach_device_filter(&group, &filter).during(|| "attach the device filter")
}

/// Removes the cgroup, which must be empty.
pub fn remove() -> Result<(), AgentError> {
    fs::remove_dir(CONTAINER).during(|| "remove the container's cgroup")
}

/// Sets or updates the cgroup's limits.
pub fn limit(limits: &Limits) -> Result<(), AgentError> {
    const NONE: &str = "max";
    let or_none = |limit: Option<u64>| limit.map_or(NONE.to_string(), |limit| limit.to_string());
    let cpu = match limits.cpu {
        // Microseconds of CPU time per 100 ms period. The kernel's minimum is 1 ms.
        Some(limit) => limit.0.saturating_mul(100).max(1000).to_string(),
        None => NONE.to_string(),
    };
    set(&format!("{CONTAINER}/memory.max"), &or_none(limits.memory.map(|limit| limit.0)))?;
    set(&format!("{CONTAINER}/pids.max"), &or_none(limits.pids))?;
    set(&format!("{CONTAINER}/cpu.max"), &format!("{cpu} 100000"))?;
    // If no CPUs are listed, this writes an empty line, which lets the container use all CPUs
    // again.
    set(&format!("{CONTAINER}/cpuset.cpus"), &format!("{}\n", limits.cpus))
}

/// Moves the calling process into the cgroup.
pub fn join() -> Result<(), AgentError> {
    match fs::write(format!("{CONTAINER}/cgroup.procs"), "0") {
        // EBUSY means that a privileged container has enabled controllers for child cgroups. Only
        // leaf cgroups then accept processes, so join a leaf.
        Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
            let leaf = format!("{CONTAINER}/berth-exec");
            fs::create_dir_all(&leaf).during(|| format!("create {leaf}"))?;
            set(&format!("{leaf}/cgroup.procs"), "0")
        }
        joined => joined.during(|| "join the container's cgroup"),
    }
}

/// Freezes or thaws all processes of the cgroup. The change is asynchronous: [`frozen`] returns the
/// current state.
pub fn freeze(frozen: bool) -> Result<(), AgentError> {
    set(&format!("{CONTAINER}/cgroup.freeze"), if frozen { "1" } else { "0" })
}

/// Opens `cgroup.events`, which signals when the result of [`frozen`] may have changed.
pub fn events() -> Result<OwnedFd, AgentError> {
    let path = format!("{CONTAINER}/cgroup.events");
    fs::File::open(&path).map(OwnedFd::from).during(|| format!("open {path}"))
}

pub fn frozen() -> bool {
    field(&read("cgroup.events"), "frozen") == Some(1)
}

/// Returns the PIDs of the container's processes, in the agent's PID namespace.
pub fn processes() -> Vec<u32> {
    let (mut groups, mut all) = (vec![std::path::PathBuf::from(CONTAINER)], Vec::new());
    while let Some(group) = groups.pop() {
        let pids = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
        all.extend(pids.lines().filter_map(|line| line.parse::<u32>().ok()));
        let entries = fs::read_dir(&group).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        groups.extend(children.map(|entry| entry.path()));
    }
    all
}

/// Whether the kernel's OOM killer has killed a process of the container.
pub fn oom_killed() -> bool {
    let events = read("memory.events");
    field(&events, "oom_kill").is_some_and(|count| count > 0)
}

/// Whether the container has almost no reclaimable memory left.
pub fn memory_exhausted() -> bool {
    is_exhausted(&read("memory.stat"), number(&read("memory.max")))
}

/// Whether page cache and reclaimable slab make up less than 1/32 of the container's memory limit.
/// The guest has no swap, so no other memory is reclaimable.
fn is_exhausted(stat: &str, limit: u64) -> bool {
    let caches = ["inactive_file", "active_file", "slab_reclaimable"];
    let freeable = caches.iter().filter_map(|name| field(stat, name)).fold(0, u64::saturating_add);
    freeable < limit / 32
}

/// Returns the container's process with the largest resident set, the victim that the kernel's OOM
/// killer would choose.
pub fn largest_process() -> Option<Pid> {
    let resident = |pid: i32| {
        let text = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
        text.split_whitespace().nth(1).map_or(0, number)
    };
    let pids = processes().into_iter().filter_map(|pid| i32::try_from(pid).ok());
    let largest = pids.max_by_key(|pid| resident(*pid));
    largest.and_then(Pid::from_raw)
}

/// Samples the container's resource usage. Unreadable counters are reported as zero.
pub fn sample(interface: Option<&str>) -> Sample {
    let network = |counter: &str| {
        let path = format!("/sys/class/net/{}/statistics/{counter}", interface.unwrap_or("none"));
        number(&fs::read_to_string(path).unwrap_or_default())
    };
    let io = read("io.stat");
    let cpu = read("cpu.stat");
    let cpu = |name: &str| field(&cpu, name).unwrap_or(0).saturating_mul(1000);
    let (machine_cpu_ns, cpus) =
        parse_cpu_totals(&fs::read_to_string("/proc/stat").unwrap_or_default());
    Sample {
        cpu_ns: cpu("usage_usec"),
        cpu_user_ns: cpu("user_usec"),
        machine_cpu_ns,
        cpus,
        memory_inactive_files: Bytes(field(&read("memory.stat"), "inactive_file").unwrap_or(0)),
        received_packets: network("rx_packets"),
        sent_packets: network("tx_packets"),
        time_ns: crate::clock::wall_ns(),
        memory: Bytes(number(&read("memory.current"))),
        // The value "max" in `memory.max` does not parse as a number, so it yields zero, which
        // means no limit.
        memory_limit: Bytes(number(&read("memory.max"))),
        processes: number(&read("pids.current")),
        disk_read: Bytes(total(&io, "rbytes=")),
        disk_written: Bytes(total(&io, "wbytes=")),
        received: Bytes(network("rx_bytes")),
        sent: Bytes(network("tx_bytes")),
    }
}

/// Parses /proc/stat. Returns the total time of all vCPUs in nanoseconds, and the number of vCPUs.
fn parse_cpu_totals(stat: &str) -> (u64, u32) {
    /// Nanoseconds per /proc/stat tick (`USER_HZ` is 100).
    const TICK: u64 = 10_000_000;
    // Skip the `guest` and `guest_nice` columns, which `user` and `nice` already include.
    const COLUMNS: usize = 8;
    let all = stat.lines().find_map(|line| line.strip_prefix("cpu ")).unwrap_or_default();
    let ticks = all.split_whitespace().take(COLUMNS).map(number).fold(0, u64::saturating_add);
    let cpus = stat.lines().filter(|line| line.starts_with("cpu")).count().saturating_sub(1);
    (ticks.saturating_mul(TICK), u32::try_from(cpus).unwrap_or(u32::MAX))
}

fn set(path: &str, value: &str) -> Result<(), AgentError> {
    fs::write(path, value).during(|| format!("write {value} to {path}"))
}

fn read(name: &str) -> String {
    fs::read_to_string(format!("{CONTAINER}/{name}")).unwrap_or_default()
}

fn number(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// Returns the value for `name` in a file of `name value` lines.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let (key, value) = line.split_once(' ')?;
        (key == name).then(|| value.trim().parse().ok())?
    })
}

/// Sums the values of `key=` over all devices in io.stat.
fn total(text: &str, key: &str) -> u64 {
    text.split_whitespace()
        .filter_map(|word| word.strip_prefix(key)?.parse::<u64>().ok())
        .fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_exhausted_when_little_is_reclaimable() {
        let stat = |file: u64| {
            format!("anon 33173504\nfile {file}\ninactive_file {file}\nactive_file 4096\n")
        };
        assert!(is_exhausted(&stat(49_152), 32 << 20));
        assert!(!is_exhausted(&stat(8 << 20), 32 << 20));
        assert!(!is_exhausted("", 0), "memory is never exhausted without a limit");
    }

    #[test]
    fn cgroup_and_proc_stat_files_are_parsed() {
        assert_eq!(field("low 0\noom 3\noom_kill 2\n", "oom_kill"), Some(2));
        let io = "254:16 rbytes=100 wbytes=5 rios=1\n254:0 rbytes=7 wbytes=0\n";
        assert_eq!((total(io, "rbytes="), total(io, "wbytes=")), (107, 5));
        assert_eq!(number("max\n"), 0);
        let stat = "cpu  1 2 3 4 5 6 7 8 9 9\ncpu0 1 2 3 4 5 6 7 8 9 9\nintr 5\n";
        assert_eq!(parse_cpu_totals(stat), (360_000_000, 1));
        assert_eq!(parse_cpu_totals(""), (0, 0));
    }
}
