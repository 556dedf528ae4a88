//! Divides this machine's CPU and memory among the hosts.
//!
//! CPUs are time-shared, so every host reports all of them. Memory is divided equally. The division
//! uses total memory, not free memory, so a host has the same size after a restart.

use anyhow::{Context, Result, bail};

/// Minimum memory reserved for the machine itself, the schedulers and the nodes.
const MACHINE_MIB_MIN: u64 = 1024;
/// Minimum memory with which a host can run a container VM.
const HOST_MIB_MIN: u64 = 256;

/// The capacity that each host reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostShare {
    pub cpu_milli: u64,
    pub memory_mib: u64,
    /// A warning for the user, if the hosts report more memory than is available.
    pub note: Option<String>,
}

impl std::fmt::Display for HostShare {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} cpu and {} MiB each", self.cpu_milli / 1000, self.memory_mib)
    }
}

/// Computes the capacity of each of `hosts`. `cpus` and `memory_mib` override the computed values.
pub fn share(hosts: u16, cpus: Option<u32>, memory_mib: Option<u64>) -> Result<HostShare> {
    let cpus = match cpus {
        Some(cpus) => u64::from(cpus),
        None => {
            let cpus = std::thread::available_parallelism().context("cannot count the CPUs")?;
            cpus.get() as u64
        }
    };
    let meminfo = std::fs::read_to_string("/proc/meminfo").context("cannot read /proc/meminfo")?;
    let field = |name| mib(&meminfo, name).with_context(|| format!("/proc/meminfo has no {name}"));
    let memory_mib = match memory_mib {
        Some(memory_mib) => memory_mib,
        None => memory_per_host(field("MemTotal")?, hosts)?,
    };
    let free = field("MemAvailable")?;
    let note = (free < memory_mib * u64::from(hosts))
        .then(|| format!("only {free} MiB of memory is available, less than the hosts report"));
    Ok(HostShare { cpu_milli: cpus * 1000, memory_mib, note })
}

fn memory_per_host(total_mib: u64, hosts: u16) -> Result<u64> {
    let reserved = MACHINE_MIB_MIN.max(total_mib / 8);
    let each = total_mib.saturating_sub(reserved) / u64::from(hosts.max(1));
    if each < HOST_MIB_MIN {
        bail!(
            "{total_mib} MiB of memory is not enough for {hosts} hosts; use fewer --hosts, or set \
             --host-memory-mib"
        );
    }
    Ok(each)
}

fn mib(meminfo: &str, field: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    Some(line.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok()? / 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_divided_among_hosts_and_overrides_apply() {
        let meminfo = "MemTotal:       16384000 kB\nMemAvailable:   10240000 kB\n";
        assert_eq!(mib(meminfo, "MemTotal"), Some(16_000));
        assert_eq!(mib(meminfo, "MemAvailable"), Some(10_000));
        assert_eq!(mib(meminfo, "Mem"), None);
        assert_eq!(memory_per_host(16_000, 3).unwrap(), 14_000 / 3);
        let share = share(3, Some(2), Some(512)).unwrap();
        assert_eq!((share.cpu_milli, share.memory_mib), (2000, 512));
    }

    #[test]
    fn insufficient_memory_error_suggests_override_flag() {
        assert!(memory_per_host(1500, 3).unwrap_err().to_string().contains("--host-memory-mib"));
    }
}
