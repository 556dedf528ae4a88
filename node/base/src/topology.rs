//! Reads the host's CPUs and NUMA nodes from `/sys/devices/system`.
//!
//! Guarantees:
//! - The result is deterministic for a host.
//! - A host without that directory has no CPUs and no NUMA nodes here, which is not an error.
//! - A NUMA node lists only the CPUs that this process may use, because its container VMs cannot
//!   use any others.
//!
//! Binding and capacity accounting happen elsewhere.

use berth_model::Bytes;
use rustix::thread::CpuSet;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

/// The sysfs directory of CPUs and NUMA nodes.
pub const SYSTEM: &str = "/sys/devices/system";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// The number of physical cores, or zero if unknown.
    pub cores: u32,
    /// The number of online hardware threads, or zero if unknown.
    pub threads: u32,
    /// The NUMA nodes in ascending order of id, including those without CPUs or memory.
    pub nodes: Vec<Node>,
}

/// One NUMA node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The kernel's id for the NUMA node.
    pub id: u16,
    /// The NUMA node's CPUs that this process may run on, in ascending order.
    pub processors: Vec<usize>,
    pub memory: Bytes,
}

impl Node {
    /// Whether the NUMA node has both CPUs and memory, so that a container VM can be bound to it.
    pub fn can_bind(&self) -> bool {
        !self.processors.is_empty() && self.memory > Bytes::ZERO
    }

    pub fn processor_set(&self) -> CpuSet {
        let mut set = CpuSet::new();
        self.processors.iter().for_each(|processor| set.set(*processor));
        set
    }
}

impl Topology {
    /// Reads this host's topology, limited to the CPUs that this process may use.
    pub fn here() -> io::Result<Topology> {
        let allowed = rustix::thread::sched_getaffinity(None)?;
        Topology::read(Path::new(SYSTEM), |processor| allowed.is_set(processor))
    }

    /// Reads the topology from the sysfs directory `system`.
    fn read(system: &Path, allowed: impl Fn(usize) -> bool) -> io::Result<Topology> {
        let (cores, threads) = processors(&system.join("cpu"))?;
        let numbers = match read(&system.join("node/online"))? {
            Some(text) => numbers(&text)?,
            None => Vec::new(),
        };
        let mut nodes = Vec::with_capacity(numbers.len());
        for number in numbers {
            let Ok(id) = u16::try_from(number) else { continue };
            let directory = system.join(format!("node/node{id}"));
            let list = read(&directory.join("cpulist"))?.unwrap_or_default();
            let processors = numbers_below(&list, CpuSet::MAX_CPU)?;
            let memory = read(&directory.join("meminfo"))?.and_then(|text| total_memory(&text));
            nodes.push(Node {
                id,
                processors: processors.into_iter().filter(|number| allowed(*number)).collect(),
                memory: memory.unwrap_or(Bytes::ZERO),
            });
        }
        Ok(Topology { cores, threads, nodes })
    }
}

/// Counts physical cores and hardware threads. All threads of one core have the same
/// `thread_siblings_list` in sysfs, so the number of distinct lists is the number of cores.
fn processors(directory: &Path) -> io::Result<(u32, u32)> {
    let Some(online) = read(&directory.join("online"))? else { return Ok((0, 0)) };
    let online = numbers(&online)?;
    let mut cores = BTreeSet::new();
    for number in &online {
        let siblings = directory.join(format!("cpu{number}/topology/thread_siblings_list"));
        // If the host is itself a virtual machine, sysfs may not list sibling threads. Each
        // hardware thread then counts as a core.
        cores.insert(read(&siblings)?.unwrap_or_else(|| number.to_string()));
    }
    let count = |length| u32::try_from(length).unwrap_or(u32::MAX);
    Ok((count(cores.len()), count(online.len())))
}

/// Reads a sysfs file and trims it. Returns `None` if the file does not exist.
fn read(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn numbers(list: &str) -> io::Result<Vec<usize>> {
    // Ignore numbers from 65,536 up. No kernel numbers its CPUs or NUMA nodes that high, and the
    // cap bounds the memory needed to expand a range.
    numbers_below(list, 1 << 16)
}

/// Parses a kernel list such as `0-3,8,10-11`. Numbers at or above `limit` are omitted.
fn numbers_below(list: &str, limit: usize) -> io::Result<Vec<usize>> {
    let malformed = || {
        let text = format!("`{list}` is not a list of numbers");
        io::Error::new(io::ErrorKind::InvalidData, text)
    };
    let number = |text: &str| text.parse::<usize>().map_err(|_| malformed());
    let mut found = BTreeSet::new();
    for part in list.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (first, last) = match part.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None => (number(part)?, number(part)?),
        };
        found.extend((first..=last).take_while(|number| *number < limit));
    }
    Ok(found.into_iter().collect())
}

/// Parses the total from a NUMA node's `meminfo`: `Node 0 MemTotal:  24691228 kB`.
fn total_memory(meminfo: &str) -> Option<Bytes> {
    let (_, rest) = meminfo.split_once("MemTotal:")?;
    let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(Bytes::kib(kib))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a sysfs tree with two NUMA nodes of two dual-thread cores each, and a third node
    /// that has only memory.
    fn fake_sysfs() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write("cpu/online", "0-7");
        for number in 0..8 {
            let siblings = format!("{},{}", number % 4, number % 4 + 4);
            write(&format!("cpu/cpu{number}/topology/thread_siblings_list"), &siblings);
        }
        write("node/online", "0-1,4");
        for (id, list, kib) in [(0, "0-1,4-5", 4096), (1, "2-3,6-7", 2048), (4, "", 8192)] {
            write(&format!("node/node{id}/cpulist"), list);
            let meminfo = format!("Node {id} MemTotal: {kib} kB\nNode {id} MemFree: 12 kB");
            write(&format!("node/node{id}/meminfo"), &meminfo);
        }
        root
    }

    #[test]
    fn topology_reports_cores_threads_and_numa_nodes() {
        let root = fake_sysfs();
        let topology = Topology::read(root.path(), |_| true).unwrap();
        assert_eq!((topology.cores, topology.threads), (4, 8));
        let ids: Vec<u16> = topology.nodes.iter().map(|node| node.id).collect();
        assert_eq!(ids, [0, 1, 4]);
        assert_eq!(topology.nodes[1].processors, [2, 3, 6, 7]);
        assert_eq!(topology.nodes[0].memory, Bytes::mib(4));
        let bound: Vec<bool> = topology.nodes.iter().map(Node::can_bind).collect();
        assert_eq!(bound, [true, true, false], "a NUMA node without CPUs cannot be bound");
    }

    #[test]
    fn cpus_outside_affinity_mask_are_excluded_from_nodes() {
        let root = fake_sysfs();
        let topology = Topology::read(root.path(), |processor| processor < 2).unwrap();
        assert_eq!(topology.nodes[0].processors, [0, 1]);
        assert!(!topology.nodes[1].can_bind());
    }

    #[test]
    fn missing_sysfs_directory_yields_empty_topology() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(Topology::read(root.path(), |_| true).unwrap(), Topology::default());
    }

    #[test]
    fn real_host_topology_is_consistent() {
        let topology = Topology::here().unwrap();
        assert!(topology.cores <= topology.threads);
        for node in &topology.nodes {
            assert!(node.processors.len() <= topology.threads as usize, "{topology:?}");
        }
    }

    #[test]
    fn kernel_cpu_list_syntax_is_parsed() {
        assert_eq!(numbers("0-3,8,10-11").unwrap(), [0, 1, 2, 3, 8, 10, 11]);
        assert_eq!(numbers("").unwrap(), [0_usize; 0]);
        assert_eq!(numbers_below("0-9999999999", 3).unwrap(), [0, 1, 2]);
        for text in ["a", "1-", "-1", "1-b", "1 2"] {
            assert!(numbers(text).is_err(), "{text}");
        }
    }
}
