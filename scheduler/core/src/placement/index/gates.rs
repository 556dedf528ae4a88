//! Limits on totals across hosts: endpoint quotas and percentage-based failover capacity.
//!
//! Both treat all hosts of a cluster alike, except for each host's hypervisor overhead.
//!
//! Guarantees: agrees with the filters, with every pending decision counted.
//!
//! Does not: check restart plans; see `failover_capacity`.

use super::PlacementIndex;
use super::dense::PolicyRow;
use crate::placement::{Delta, LoadBasis, PlacementQuery};
use berth_model::cluster::Admission;
use berth_model::{Bytes, Permille, Resources, Usage};

impl PlacementIndex {
    /// Returns, per cluster, the largest per-VM hypervisor memory overhead that a host may have for
    /// the request to still fit the endpoint's quota and leave the failover capacity free. Returns
    /// `None` if the request exceeds the quota on every host.
    pub(super) fn gates(&self, query: &PlacementQuery<'_>) -> Option<Vec<Option<Bytes>>> {
        let quota = self.quota_left(query)?;
        let pinned = query.cluster();
        let reserves_share = query.is_under_admission()
            && self.dense.policies.iter().any(|policy| reserved_share(&policy.admission).is_some());
        if quota == Bytes(u64::MAX) && pinned.is_none() && !reserves_share {
            return Some(Vec::new());
        }
        let gate = |policy: &PolicyRow| {
            if pinned.is_some_and(|pinned| pinned != policy.id) {
                return None;
            }
            let reserved = if reserves_share { reserved_share(&policy.admission) } else { None };
            let Some((cpu, memory)) = reserved else { return Some(quota) };
            let load = self.fleet.load_of_cluster(policy.id);
            let left = |share: Permille| Permille(1000_u32.saturating_sub(share.0));
            let charged = load.charged + policy.pending;
            let limit = Resources {
                cpu: load.limit.cpu.permille(left(cpu)),
                memory: load.limit.memory.permille(left(memory)),
            };
            let needed = charged + query.demand.charge(Bytes::ZERO);
            if needed.cpu > limit.cpu || needed.memory > limit.memory {
                return None;
            }
            Some(quota.min(limit.memory - needed.memory))
        };
        Some(self.dense.policies.iter().map(gate).collect())
    }

    /// Returns the memory that the endpoint's quota would have left after the request, which is the
    /// most that a host's hypervisor overhead may add. Returns `None` if the request exceeds the
    /// quota even without overhead.
    fn quota_left(&self, query: &PlacementQuery<'_>) -> Option<Bytes> {
        const NO_LIMIT: Option<Bytes> = Some(Bytes(u64::MAX));
        if query.load == LoadBasis::Ever || query.holds_quota {
            return NO_LIMIT;
        }
        let Some(endpoint) = self.fleet.endpoint(query.endpoint) else { return NO_LIMIT };
        let quota = &endpoint.quota;
        if *quota == Default::default() {
            return NO_LIMIT;
        }
        let used = self.fleet.usage(query.endpoint);
        let pending = self.tickets.usage.get(&query.endpoint).copied().unwrap_or_default();
        let mut more = Usage { cpu: query.demand.cpu, ..Usage::default() };
        if !matches!(query.delta, Delta::Placed(_)) {
            more.disk = query.demand.disk_total();
            more.containers = 1;
        }
        let fits = |limit: Option<u64>, used: u64, pending: u64, more: u64| {
            more == 0
                || limit
                    .is_none_or(|limit| used.saturating_add(pending).saturating_add(more) <= limit)
        };
        let counted = u64::from(used.containers) + u64::from(pending.containers);
        let all = fits(quota.cpu.map(|cpu| cpu.0), used.cpu.0, pending.cpu.0, more.cpu.0)
            && fits(quota.disk.map(|disk| disk.0), used.disk.0, pending.disk.0, more.disk.0)
            && fits(quota.containers.map(u64::from), counted, 0, u64::from(more.containers));
        if !all {
            return None;
        }
        let Some(limit) = quota.memory else { return NO_LIMIT };
        let vm_memory = query.demand.memory_class();
        let needed = used.memory + pending.memory + vm_memory;
        if needed <= limit {
            return Some(limit - needed);
        }
        // A request for no memory passes even if the quota is already exceeded.
        (vm_memory == Bytes::ZERO).then_some(Bytes::ZERO)
    }
}

fn reserved_share(admission: &Admission) -> Option<(Permille, Permille)> {
    match admission {
        Admission::Percentage { cpu, memory } => Some((*cpu, *memory)),
        Admission::Off
        | Admission::HostFailures { .. }
        | Admission::FailoverHosts { .. }
        | Admission::DomainFailure { .. }
        | Admission::Slots { .. } => None,
    }
}
