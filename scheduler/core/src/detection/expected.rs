//! Predicts the VM templates that a witness host may soon need for failover. The first VM of each
//! template kind on a host needs a full boot, which takes longer than the rest of a restart. A host
//! that is notified early has the template ready when the failed host's lease expires.

use crate::fleet::Fleet;
use berth_model::HostId;
use berth_model::availability::witness::{MachineKind, WatchedLease};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Maximum number of VM templates that a witness host is asked to prepare. A host cannot boot more
/// within one lease period.
const KINDS_MAX: usize = 3;

/// Returns the most common template kinds (vCPUs, memory class, CPU model and network type) among
/// the VMs on the hosts in `watched`, most frequent first.
pub fn kinds(fleet: &Fleet, watched: &[WatchedLease]) -> Vec<MachineKind> {
    let hosts: BTreeSet<HostId> = watched.iter().map(|one| one.host).collect();
    let mut counts: Vec<(MachineKind, usize)> = Vec::new();
    for host in hosts.into_iter().filter_map(|id| fleet.host(id)) {
        let Some(cluster) = fleet.cluster(host.cluster) else { continue };
        for vm in fleet.placed_on(host.id) {
            let kind = MachineKind {
                vcpus: vm.spec.demand.vcpus(),
                memory: vm.spec.demand.memory_class(),
                cpu_model: cluster.cpu_model_on(&host.facts),
                network: vm.spec.network.kind(),
            };
            match counts.iter_mut().find(|(known, _)| *known == kind) {
                Some((_, count)) => *count += 1,
                None => counts.push((kind, 1)),
            }
        }
    }
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.into_iter().map(|(kind, _)| kind).take(KINDS_MAX).collect()
}
