//! Binds a container VM to NUMA nodes of this host.
//!
//! The hypervisor's CPU affinity is set to the CPUs of those NUMA nodes before `exec`. QEMU's
//! command line binds the guest's memory. With more than one NUMA node, each vCPU is then pinned to
//! the host NUMA node that backs its guest NUMA node, so the guest's topology matches the host's.
//!
//! A NUMA node that does not exist, or has no usable CPUs or memory, causes an error that suggests
//! a fix. This module does not choose the NUMA nodes.

use super::super::command_line::processors_of_nodes;
use super::super::qmp::Monitor;
use crate::LaunchError;
use berth_node_base::topology::Topology;
use rustix::process::Pid;
use rustix::thread::CpuSet;
use std::collections::BTreeMap;

/// The NUMA nodes that a VM is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NumaBinding {
    /// Host NUMA node ids and their CPUs, in the order of the guest's NUMA nodes.
    nodes: Vec<(u16, CpuSet)>,
}

impl NumaBinding {
    /// Creates a binding to `nodes`, or returns `None` if `nodes` is empty.
    pub fn to(nodes: &[u16]) -> Result<Option<NumaBinding>, LaunchError> {
        if nodes.is_empty() {
            return Ok(None);
        }
        let refused = |reason| LaunchError::Numa { nodes: nodes.to_vec(), reason };
        let topology = Topology::here().map_err(|error| {
            refused(format!("the host's NUMA topology cannot be read: {error}"))
        })?;
        let found = nodes.iter().map(|id| {
            let node = topology.nodes.iter().find(|node| node.id == *id);
            let node = node.ok_or_else(|| refused(format!("the host has no NUMA node {id}")))?;
            if !node.can_bind() {
                let text = format!("NUMA node {id} has no usable CPUs or memory");
                return Err(refused(text));
            }
            Ok((*id, node.processor_set()))
        });
        Ok(Some(NumaBinding { nodes: found.collect::<Result<_, _>>()? }))
    }

    pub fn numbers(&self) -> Vec<u16> {
        self.nodes.iter().map(|(id, _)| *id).collect()
    }

    /// Returns the host CPUs of all NUMA nodes that the VM is bound to.
    pub fn processors(&self) -> CpuSet {
        union(self.nodes.iter().map(|(_, processors)| processors))
    }

    /// Pins each vCPU thread to the CPUs of its NUMA node.
    pub async fn pin_vcpus(&self, monitor: &Monitor, vcpus: u64) -> Result<(), LaunchError> {
        if self.nodes.len() < 2 {
            // With a single NUMA node, the whole process is already pinned to that node's CPUs.
            return Ok(());
        }
        let threads = monitor.vcpu_threads().await.map_err(LaunchError::Monitor)?;
        for (thread, processors) in self.threads(&threads, vcpus) {
            let pinned = match i32::try_from(thread).ok().and_then(Pid::from_raw) {
                Some(thread) => rustix::thread::sched_setaffinity(Some(thread), &processors),
                None => Err(rustix::io::Errno::SRCH),
            };
            pinned.map_err(|error| LaunchError::Numa {
                nodes: self.numbers(),
                reason: format!("vCPU thread {thread} cannot be pinned: {error}"),
            })?;
        }
        Ok(())
    }

    /// Returns the CPU set for each vCPU thread. TCG may run several vCPUs in one thread, which
    /// then gets the CPUs of all their NUMA nodes.
    fn threads(&self, threads: &[(u64, u64)], vcpus: u64) -> BTreeMap<u64, CpuSet> {
        let parts = processors_of_nodes(vcpus, self.nodes.len());
        let mut pinned = BTreeMap::new();
        for (vcpu, thread) in threads {
            let part = parts.iter().position(|part| part.contains(vcpu));
            if let Some((_, processors)) = part.and_then(|part| self.nodes.get(part)) {
                let all = pinned.entry(*thread).or_insert_with(CpuSet::new);
                *all = union([&*all, processors]);
            }
        }
        pinned
    }
}

fn union<'a>(sets: impl IntoIterator<Item = &'a CpuSet>) -> CpuSet {
    let mut all = CpuSet::new();
    for set in sets {
        (0..CpuSet::MAX_CPU).filter(|number| set.is_set(*number)).for_each(|at| all.set(at));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(processors: &[usize]) -> CpuSet {
        let mut set = CpuSet::new();
        processors.iter().for_each(|at| set.set(*at));
        set
    }

    fn binding() -> NumaBinding {
        NumaBinding { nodes: vec![(0, set(&[0, 1])), (2, set(&[4, 5]))] }
    }

    #[test]
    fn each_vcpu_is_pinned_to_its_numa_node() {
        let pinned = binding().threads(&[(0, 100), (1, 101), (2, 102)], 3);
        assert_eq!(pinned[&100], set(&[0, 1]));
        assert_eq!(pinned[&101], set(&[0, 1]));
        assert_eq!(pinned[&102], set(&[4, 5]));
        assert_eq!(binding().processors(), set(&[0, 1, 4, 5]));
    }

    #[test]
    fn thread_shared_by_all_vcpus_may_run_on_all_numa_nodes() {
        let pinned = binding().threads(&[(0, 100), (1, 100)], 2);
        assert_eq!(pinned, BTreeMap::from([(100, set(&[0, 1, 4, 5]))]));
    }

    #[test]
    fn unknown_numa_node_is_refused_with_advice() {
        let error = NumaBinding::to(&[65_000]).unwrap_err().to_string();
        assert!(error.contains("no NUMA node 65000"), "{error}");
        assert!(error.contains("start the container again"), "{error}");
        assert_eq!(NumaBinding::to(&[]).unwrap(), None);
    }
}
