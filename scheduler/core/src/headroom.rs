//! The capacity of a set of hosts, and the headroom that remains after a host failure.
//!
//! The figures are sums, so they ignore fragmentation and placement rules. [`crate::whatif`] gives
//! an exact answer for one failure.

use crate::fleet::Fleet;
use crate::placement::failover_capacity::domains_of;
use berth_model::{Admission, Cluster, Host, HostId, HostState, Resources};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    pub hosts: u32,
    /// Number of container VMs and reservations on the hosts.
    pub placed: u32,
    /// Total capacity of all hosts, without overcommit.
    pub physical: Resources,
    /// Capacity of the hosts that are connected and not in maintenance, after overcommit and
    /// reserves.
    pub allocatable: Resources,
    pub allocated: Resources,
    /// The capacity left after a host failure. `None` for fewer than two hosts, because failover
    /// then has no target.
    pub headroom: Option<Headroom>,
}

/// The free capacity that remains after the largest hosts fail. Negative if the load would not fit
/// on the surviving hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headroom {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
}

/// Returns a cluster's capacity. The headroom assumes the failures that admission control
/// tolerates, and at least the loss of one host.
pub fn of_cluster(fleet: &Fleet, cluster: &Cluster) -> Capacity {
    let failures = match cluster.policy.admission {
        Admission::HostFailures { count } | Admission::Slots { failures: count, .. } => count,
        Admission::DomainFailure { ref level } => {
            let domains = domains_of(fleet, cluster.id, level);
            let hosts_of = |ids: Vec<HostId>| ids.into_iter().filter_map(|id| fleet.host(id));
            return of_domains(fleet, domains.into_iter().map(hosts_of), 1);
        }
        Admission::Off | Admission::Percentage { .. } | Admission::FailoverHosts { .. } => 1,
    };
    of_hosts(fleet, fleet.hosts_of(cluster.id), failures.into())
}

pub fn of_hosts<'a>(
    fleet: &Fleet,
    hosts: impl Iterator<Item = &'a Host>,
    failures: usize,
) -> Capacity {
    of_domains(fleet, hosts.map(std::iter::once), failures)
}

/// The hosts of each of the `domains` fail together.
fn of_domains<'a>(
    fleet: &Fleet,
    domains: impl Iterator<Item = impl Iterator<Item = &'a Host>>,
    failures: usize,
) -> Capacity {
    let (mut sum, mut limits) = (Capacity::default(), Vec::new());
    for domain in domains {
        let mut limit = Resources::default();
        for host in domain {
            let load = fleet.load_of_host(host);
            sum.hosts += 1;
            sum.placed += load.placed;
            sum.physical = sum.physical + host.facts.capacity;
            sum.allocated = sum.allocated + load.charged;
            if matches!(host.state, HostState::Connected { .. }) && !host.maintenance {
                limit = limit + fleet.limit_of_host(host);
            }
        }
        sum.allocatable = sum.allocatable + limit;
        limits.push(limit);
    }
    let left = |amount: fn(&Resources) -> u64| {
        let mut sizes: Vec<u64> = limits.iter().map(amount).collect();
        sizes.sort_unstable();
        let surviving: u64 = sizes.iter().rev().skip(failures).sum();
        let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        signed(surviving) - signed(amount(&sum.allocated))
    };
    let headroom =
        Headroom { cpu_millis: left(|it| it.cpu.0), memory_bytes: left(|it| it.memory.0) };
    Capacity { headroom: (sum.hosts > 1).then_some(headroom), ..sum }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::CommandBody;

    fn capacity(cell: &Cell) -> Capacity {
        of_cluster(&cell.fleet, cell.fleet.cluster(CLUSTER).unwrap())
    }

    #[test]
    fn headroom_counts_only_surviving_hosts_in_service() {
        let mut cell = Cell::guarded(3);
        cell.run_labelled(1, 1, 100, "");
        let host = cell.fleet.host(host_id(1)).unwrap();
        let host_limit = i64::try_from(cell.fleet.limit_of_host(host).memory.0).unwrap();
        let used = i64::try_from(cell.fleet.load_of_host(host).charged.memory.0).unwrap();
        let left = |cell: &Cell| capacity(cell).headroom.unwrap().memory_bytes;
        assert!(used > 0);
        assert_eq!(left(&cell), 2 * host_limit - used);
        cell.silence(2);
        assert_eq!(left(&cell), host_limit - used);
        let maintenance = CommandBody::SetMaintenance { host: host_id(3), maintenance: true };
        cell.apply_as_system(maintenance).unwrap();
        assert_eq!(left(&cell), -used);
        assert_eq!(capacity(&Cell::shared(1)).headroom, None);
    }
}
