//! Failover capacity: maps the fleet to the input of the restart planner in
//! [`failover`](berth_scheduler_solvers::failover), and keeps it up to date.
//!
//! There is one [`ClusterTracker`] for each cluster whose policy reserves capacity for restarts
//! (host or domain failures, failover hosts or slots). Hosts are numbered in host order, so admission control
//! checks the same plan that a restart would use. A plan considers these properties of a container
//! VM or reservation: CPU, memory, countable resources, priority, the hosts that reach its disks and
//! networks and have its labels, and the required rules `hosts`, `apart`, `at-most` and `together host`.
//!
//! Guarantees: a placement is admitted exactly when no loss that the policy covers would strand a further
//! member for lack of capacity. With slots, it is admitted when the reserved slots stay free.
//!
//! Does not: plan restarts for members that are pinned to their host (also by a volume) or being
//! removed. They only use capacity. It also ignores other rules, memory reservations and NUMA nodes.
//! `whatif::protection` finds the container VMs that these would keep down.

mod margins;
mod subject;
mod tracker;

pub(crate) use margins::Margins;
pub use subject::{MemberKey, MemberSpec, seed_of};

use crate::fleet::Fleet;
use berth_model::cluster::Admission;
use berth_model::{
    Cluster, ClusterId, ContainerId, Host, HostId, PlacementRefusal, Resources, Scope, Victim,
};
use berth_scheduler_solvers::failover::{Failover, Handle, Slot};
use std::collections::{BTreeMap, BTreeSet};
use tracker::ClusterTracker;

/// The failover capacity of all clusters.
#[derive(Debug, Default)]
pub struct FailoverCapacity {
    trackers: BTreeMap<ClusterId, ClusterTracker>,
    /// The number of hosts that [`Self::admits`] has refused.
    pub(crate) refusals: u64,
    /// Whether [`Self::admits`] leaves the restart plans to [`Self::check_deferred`].
    is_deferred: bool,
    /// The number of times that restart plans have been checked.
    #[cfg(test)]
    pub(crate) checks: u64,
}

impl FailoverCapacity {
    /// Whether the admission policy reserves failover capacity through a restart plan or fixed-size
    /// slots, which this module tracks.
    pub fn is_needed_for(admission: &Admission) -> bool {
        match admission {
            Admission::HostFailures { .. }
            | Admission::FailoverHosts { .. }
            | Admission::DomainFailure { .. }
            | Admission::Slots { .. } => true,
            Admission::Off | Admission::Percentage { .. } => false,
        }
    }

    /// Builds a tracker for every cluster whose policy needs it.
    pub fn of(fleet: &Fleet) -> FailoverCapacity {
        Self::of_clusters(fleet, fleet.clusters())
    }

    pub(crate) fn of_clusters<'a>(
        fleet: &Fleet,
        clusters: impl Iterator<Item = &'a Cluster>,
    ) -> FailoverCapacity {
        let tracked = clusters.filter(|cluster| Self::is_needed_for(&cluster.policy.admission));
        let trackers =
            tracked.map(|cluster| (cluster.id, ClusterTracker::new(fleet, cluster))).collect();
        FailoverCapacity { trackers, ..FailoverCapacity::default() }
    }

    /// Builds the cluster's tracker, if its policy needs one and it has none yet. Returns whether it did.
    pub(super) fn track(&mut self, fleet: &Fleet, id: ClusterId) -> bool {
        let cluster = fleet.cluster(id).filter(|it| Self::is_needed_for(&it.policy.admission));
        let cluster = cluster.filter(|_| !self.trackers.contains_key(&id));
        cluster.map(|it| self.trackers.insert(id, ClusterTracker::new(fleet, it))).is_some()
    }

    /// Drops all trackers.
    pub(super) fn forget(&mut self) {
        self.trackers.clear();
    }

    pub fn is_empty(&self) -> bool {
        self.trackers.is_empty()
    }

    /// Updates the failover capacity tracking with the reservations that were added, removed or
    /// changed since the fleet `older`.
    pub fn follow_reservations(&mut self, fleet: &Fleet, older: &Fleet) {
        let cluster = |fleet: &Fleet, id| {
            let host =
                fleet.reservation(id).and_then(|reservation| fleet.host(reservation.place.host));
            host.map(|host| host.cluster)
        };
        for (id, reservation) in fleet.reservations_changed(older) {
            let (before, now) = (cluster(older, id), cluster(fleet, id));
            for cluster in before.into_iter().chain(now.filter(|now| before != Some(*now))) {
                if let Some(tracker) = self.trackers.get_mut(&cluster) {
                    tracker.follow_reservation(fleet, id, reservation);
                }
            }
        }
    }

    /// Reloads the placed container VMs whose request has changed since the fleet `older`, such as the
    /// priority that a file server inherits. Such a change need not alter the load of their host.
    pub(super) fn follow_requests(&mut self, fleet: &Fleet, older: &Fleet) {
        for (id, vm) in fleet.containers_changed(older) {
            let Some((old, new)) = older.container(id).zip(vm) else { continue };
            let is_same = (&old.spec.demand, old.labels(), old.datastore, old.displaced)
                == (&new.spec.demand, new.labels(), new.datastore, new.displaced);
            if let Some(host) = new.state.charged().and_then(|(host, _)| fleet.host(host))
                && let Some(tracker) = self.trackers.get_mut(&host.cluster).filter(|_| !is_same)
            {
                tracker.leave(MemberKey::Placed(Victim::ContainerVm(id)));
                tracker.follow(fleet, host);
            }
        }
    }

    /// Updates the failover capacity tracking with the current state of a host and its container
    /// VMs in `fleet`.
    pub fn follow(&mut self, fleet: &Fleet, host: &Host) {
        if let Some(tracker) = self.trackers.get_mut(&host.cluster) {
            tracker.follow(fleet, host);
        }
    }

    /// Checks that the cluster keeps its failover capacity if `newcomer` is placed on `host`.
    pub fn admit(
        &mut self,
        fleet: &Fleet,
        host: &Host,
        newcomer: &MemberSpec<'_>,
    ) -> Result<(), PlacementRefusal> {
        self.trackers.get_mut(&host.cluster).map_or(Ok(()), |it| it.admit(fleet, host, newcomer))
    }

    /// Like [`Self::admit`], without the reason.
    pub(super) fn admits(&mut self, fleet: &Fleet, host: &Host, newcomer: &MemberSpec<'_>) -> bool {
        let is_admitted =
            self.trackers.get_mut(&host.cluster).is_none_or(|it| match self.is_deferred {
                true => it.admits_deferred(host, newcomer),
                false => it.admits(fleet, host, newcomer),
            });
        self.refusals += u64::from(!is_admitted);
        #[cfg(test)]
        (self.checks += u64::from(!self.is_deferred));
        is_admitted
    }

    /// Begins or ends a series of placements whose restart plans are checked together.
    pub(super) fn defer_checks(&mut self, is_deferred: bool) {
        self.is_deferred = is_deferred;
        self.trackers.values_mut().for_each(ClusterTracker::end_deferral);
    }

    /// Whether the placements since [`Self::defer_checks`] strand no further member.
    pub(super) fn check_deferred(&mut self) -> bool {
        #[cfg(test)]
        (self.checks += 1);
        self.trackers.values_mut().all(ClusterTracker::check_deferred)
    }

    /// Counts a proposed, uncommitted placement on `host` against its cluster's failover capacity.
    /// `ticket` identifies the placement for [`Self::give_back`].
    pub fn take(&mut self, fleet: &Fleet, host: &Host, ticket: u32, newcomer: &MemberSpec<'_>) {
        if let Some(tracker) = self.trackers.get_mut(&host.cluster) {
            tracker.take(fleet, host, MemberKey::Ticket(ticket), newcomer);
        }
    }

    /// Releases the failover capacity that the proposed, uncommitted placement `ticket` was counted
    /// against.
    pub fn give_back(&mut self, ticket: u32) {
        for tracker in self.trackers.values_mut() {
            tracker.leave(MemberKey::Ticket(ticket));
        }
    }
}

/// Checks that a cluster has the failover capacity that its policy reserves.
pub fn check(fleet: &Fleet, cluster: &Cluster) -> Result<(), PlacementRefusal> {
    if let Admission::Percentage { cpu, memory } = cluster.policy.admission {
        return fleet.check_failover_share(cluster.id, Resources::default(), cpu, memory);
    }
    match FailoverCapacity::is_needed_for(&cluster.policy.admission) {
        true => ClusterTracker::new(fleet, cluster).check(fleet),
        false => Ok(()),
    }
}

/// Checks that a planned change strands no further member in a loss that the cluster's policy covers. Without a
/// policy, that is the loss of one host.
pub(crate) fn check_change(
    before: &Fleet,
    after: &Fleet,
    cluster: &Cluster,
) -> Result<(), PlacementRefusal> {
    if matches!(cluster.policy.admission, Admission::Percentage { .. }) {
        return check(after, cluster);
    }
    let mut tracker = ClusterTracker::new(after, cluster);
    tracker.check_with(after, Failover::holds).or_else(|refusal| {
        let stranded = tracker.stranded().zip(ClusterTracker::new(before, cluster).stranded());
        if stranded.is_some_and(|(now, earlier)| now.is_subset(&earlier)) {
            Ok(())
        } else {
            Err(refusal)
        }
    })
}

/// Returns the cluster's hosts, grouped by their fault domain at `level`. A host without that level
/// is a group of its own.
pub fn domains_of(fleet: &Fleet, cluster: ClusterId, level: &str) -> Vec<Vec<HostId>> {
    let (scope, mut domains) = (Scope::Domain(level.to_owned()), BTreeMap::<_, Vec<_>>::new());
    for host in fleet.hosts_of(cluster) {
        domains.entry(fleet.bucket(host, &scope).ok_or(host.id)).or_default().push(host.id);
    }
    domains.into_values().collect()
}

/// Plans where the container VMs and reservations on the hosts `lost` would restart if those hosts
/// failed. Returns `(VM or reservation, source host, target host)` for each, in the order of the
/// plan. Omits those bound to their host.
pub fn restart_plan(
    fleet: &Fleet,
    lost: &BTreeSet<HostId>,
) -> Vec<(MemberKey, HostId, Option<HostId>)> {
    let mut planned = Vec::new();
    for cluster in fleet.clusters() {
        let here = |id: &HostId| fleet.host(*id).is_some_and(|host| host.cluster == cluster.id);
        let lost: Vec<HostId> = lost.iter().copied().filter(here).collect();
        if !lost.is_empty() {
            planned.extend(ClusterTracker::planning(fleet, cluster).restart_plan(&lost));
        }
    }
    planned
}

/// Returns the target host that the cluster's restart plan assigns to each container VM that awaits
/// failover, or whose host shuts down. Admission control has checked that this plan fits, so the planner follows it. Empty if
/// the cluster's admission policy uses no restart plan.
///
/// The plan is a first fit, so the targets of the remaining VMs stay the same as the restarts are
/// carried out.
pub fn restart_targets(fleet: &Fleet, cluster: &Cluster) -> BTreeMap<ContainerId, HostId> {
    if !matches!(
        cluster.policy.admission,
        Admission::HostFailures { .. }
            | Admission::DomainFailure { .. }
            | Admission::FailoverHosts { .. }
    ) {
        return BTreeMap::new();
    }
    let silent = fleet.silences().filter(|incident| incident.cluster == cluster.id);
    let mut lost: Vec<HostId> = silent.map(|incident| incident.host).collect();
    lost.extend(fleet.hosts_of(cluster.id).map(|it| it.id).filter(|id| fleet.is_handing_over(*id)));
    let mut tracker = ClusterTracker::new(fleet, cluster);
    let recovering = fleet.recovering().filter(|vm| vm.state.charged().is_none());
    for vm in recovering.chain(fleet.unplaced().filter(|vm| !fleet.is_recovering(vm.id))) {
        let home = fleet.casualty(vm.id).map(|(incident, _)| incident.host);
        let home = home.or_else(|| Some(fleet.shut_down_on(vm)?.id));
        if let Some(host) = home.filter(|id| lost.contains(id)).and_then(|id| fleet.host(id)) {
            let member = MemberSpec::with_charge(vm, vm.spec.demand.charge(host.facts.vm_overhead));
            tracker.take(fleet, host, MemberKey::Placed(Victim::ContainerVm(vm.id)), &member);
        }
    }
    let mut plan = tracker.restart_plan(&lost);
    // First fit can fail for a part of a domain although it succeeds for the whole, which was checked.
    if let Some(level) = cluster.policy.admission.failure_domain()
        && plan.iter().any(|(.., to)| to.is_none())
    {
        let domains = domains_of(fleet, cluster.id, level);
        let whole = domains.iter().find(|hosts| lost.iter().all(|host| hosts.contains(host)));
        let whole = whole.map(|hosts| tracker.restart_plan(hosts));
        plan = whole.filter(|it| it.iter().all(|(.., to)| to.is_some())).unwrap_or(plan);
    }
    let targets = plan.into_iter().filter_map(|(key, _, to)| {
        let MemberKey::Placed(Victim::ContainerVm(id)) = key else { return None };
        Some((id, to?))
    });
    targets.collect()
}

/// The numbers by which the restart planner identifies a container VM or reservation (`handle`) and
/// its host (`slot`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MemberSlots {
    handle: Handle,
    slot: Slot,
}
