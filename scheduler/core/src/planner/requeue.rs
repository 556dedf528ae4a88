//! Requeue triggers: the kinds of fleet change that could admit a refused request, and when each
//! last occurred.
//!
//! A refusal records the first filter that refused each host. The request is retried only after an
//! improvement in something that one of these filters checks.
//!
//! Guarantees: no change that could help is missed. A retry may still fail.
//!
//! Does not: inspect requests.

use crate::fleet::{Fleet, LoadChange};
use berth_model::{EndpointId, Explanation, Filter, Host};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeMap;

/// A set of kinds of fleet change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChangeKinds(u8);

impl ChangeKinds {
    /// A host gained free capacity or became available again.
    const HOSTS: ChangeKinds = ChangeKinds(1);
    /// A datastore gained free space, or more hosts reach it.
    const DATASTORES: ChangeKinds = ChangeKinds(1 << 1);
    /// The number of VMs that a placement rule counts changed on some host, fault domain, cluster
    /// or datastore.
    pub const GROUPS: ChangeKinds = ChangeKinds(1 << 2);
    /// An endpoint's usage fell or its quota rose.
    const QUOTA: ChangeKinds = ChangeKinds(1 << 3);
    /// Hosts, labels, fault domains, policies, rules, images or the feature level changed.
    const TOPOLOGY: ChangeKinds = ChangeKinds(1 << 4);
    pub const ALL: ChangeKinds = ChangeKinds(0b1_1111);

    const EACH: [ChangeKinds; 5] = [
        ChangeKinds::HOSTS,
        ChangeKinds::DATASTORES,
        ChangeKinds::GROUPS,
        ChangeKinds::QUOTA,
        ChangeKinds::TOPOLOGY,
    ];

    pub const fn and(self, other: ChangeKinds) -> ChangeKinds {
        ChangeKinds(self.0 | other.0)
    }

    const fn has(self, other: ChangeKinds) -> bool {
        self.0 & other.0 != 0
    }

    /// The kinds of fleet change that could admit a request that the placement filter `filter`
    /// refused.
    const fn triggers_for(filter: Filter) -> ChangeKinds {
        let kinds = match filter {
            Filter::Availability | Filter::Capacity => ChangeKinds::HOSTS,
            Filter::Rules => ChangeKinds::GROUPS,
            Filter::Datastores => ChangeKinds::DATASTORES,
            Filter::Networks => ChangeKinds::TOPOLOGY,
            Filter::Quota => ChangeKinds::QUOTA,
            Filter::Admission => ChangeKinds::HOSTS.and(ChangeKinds::GROUPS),
        };
        kinds.and(ChangeKinds::TOPOLOGY)
    }

    /// The kinds of fleet change that could admit a request that was refused with `explanation`.
    /// All kinds if the explanation names no placement filter.
    pub fn for_refusal(explanation: &Explanation) -> ChangeKinds {
        if explanation.refused.is_empty() {
            return ChangeKinds::ALL;
        }
        let filters = explanation.refused.keys();
        filters.fold(ChangeKinds(0), |kinds, filter| kinds.and(ChangeKinds::triggers_for(*filter)))
    }
}

/// Records when each kind of fleet change last occurred, to decide which refused placements to
/// retry. Time is a logical clock that counts observed changes.
#[derive(Clone, Debug, Default)]
pub(super) struct RequeueTriggers {
    clock: u64,
    last: [u64; ChangeKinds::EACH.len()],
    quotas: BTreeMap<EndpointId, u64>,
    /// Highest priority of any container VM whose placement has been refused.
    highest_priority: Option<i16>,
}

impl RequeueTriggers {
    /// The current logical time, to be stored as `at` of a refusal.
    pub fn now(&self) -> u64 {
        self.clock
    }

    /// Records which kinds of change between the fleet states `older` and `newer` could admit a
    /// refused request.
    pub fn note(&mut self, older: &Fleet, newer: &Fleet) {
        self.clock += 1;
        let diff = newer.diff(older);
        let has_new_level = newer.feature_level() != older.feature_level();
        let is_released = older.are_moves_held() && !newer.are_moves_held();
        if diff.topology || has_new_level || is_released || newer.has_other_images(older) {
            self.mark(ChangeKinds::TOPOLOGY);
        }
        let better = |id| match (older.host(id), newer.host(id)) {
            (Some(before), Some(after)) => has_more_room(before, after),
            (None, _) | (_, None) => true,
        };
        // Ask the fleet whether capacity was released since `older`. Comparing host totals would
        // miss a release that an allocation has cancelled out.
        let has_freed = newer.opportunity() > older.index();
        let roomier = has_freed
            || diff.hosts.iter().copied().any(better)
            || diff.loads.iter().any(is_lighter);
        if roomier && !planted::is(Bug::HopeForgotten) {
            self.mark(ChangeKinds::HOSTS);
        }
        let freer = |id| match (older.datastore(id), newer.datastore(id)) {
            (Some(before), Some(after)) => {
                after.charged < before.charged
                    || after.capacity > before.capacity
                    || !after.hosts.is_subset(&before.hosts)
            }
            (None, _) | (_, None) => true,
        };
        if has_freed
            || newer.has_other_leftovers(older)
            || diff.datastores.iter().copied().any(freer)
        {
            self.mark(ChangeKinds::DATASTORES);
        }
        if has_freed || !diff.groups.is_empty() || newer.has_freed_kept_place(older) {
            self.mark(ChangeKinds::GROUPS);
        }
        for endpoint in diff.endpoints {
            self.note_usage_drop(endpoint);
        }
    }

    /// Records that `endpoint` released resources, so that its requests refused for quota are
    /// retried, even if its total usage did not fall.
    pub fn note_usage_drop(&mut self, endpoint: EndpointId) {
        self.quotas.insert(endpoint, self.clock);
    }

    pub fn note_refusal(&mut self, priority: i16) {
        self.highest_priority = self.highest_priority.max(Some(priority));
    }

    /// Records the priority of a new candidate for preemption. Triggers a retry of refused requests if
    /// any of them has a higher priority and so could preempt it.
    pub fn note_victim(&mut self, priority: i16) {
        if Some(priority) < self.highest_priority {
            // A preemption also frees quota.
            self.mark(ChangeKinds::HOSTS.and(ChangeKinds::QUOTA));
        }
    }

    /// Records that one of this planner's uncommitted placements was dropped. The capacity that it
    /// held may admit a refused request.
    pub fn note_dropped(&mut self) {
        self.clock += 1;
        self.mark(ChangeKinds::ALL);
    }

    /// Whether a request of `endpoint` that was refused at `since` is worth retrying.
    pub fn any(&self, endpoint: EndpointId, kinds: ChangeKinds, since: u64) -> bool {
        let seen = |kind: &ChangeKinds, last: u64| kinds.has(*kind) && last > since;
        ChangeKinds::EACH.iter().zip(self.last).any(|(kind, last)| seen(kind, last))
            || kinds.has(ChangeKinds::QUOTA)
                && self.quotas.get(&endpoint).is_some_and(|at| *at > since)
    }

    fn mark(&mut self, kinds: ChangeKinds) {
        for (kind, last) in ChangeKinds::EACH.iter().zip(&mut self.last) {
            if kinds.has(*kind) {
                *last = self.clock;
            }
        }
    }
}

/// Whether a host changed in a way that could free capacity or let it accept placements again.
fn has_more_room(before: &Host, after: &Host) -> bool {
    after.held != before.held
        || after.facts != before.facts
        || after.state != before.state
        || after.maintenance != before.maintenance
}

fn is_lighter(LoadChange { before, now, .. }: &LoadChange) -> bool {
    now.charged.cpu < before.charged.cpu
        || now.charged.memory < before.charged.memory
        || now.placed < before.placed
        || now.reserved < before.reserved
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;

    /// Returns `RequeueTriggers` that have recorded the change from `before` to `after`. A refusal
    /// at logical time 0 counts as older than that change.
    fn noted(before: &Fleet, after: &Fleet) -> RequeueTriggers {
        let mut triggers = RequeueTriggers::default();
        triggers.note(before, after);
        triggers
    }

    fn refused_by(filter: Filter) -> ChangeKinds {
        let mut explanation = Explanation::default();
        explanation.refused.insert(filter, 1);
        ChangeKinds::for_refusal(&explanation)
    }

    #[test]
    fn vm_exit_requeues_capacity_refusals_and_quota_refusals_of_same_endpoint() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        let before = cell.fleet.clone();
        cell.exited(1, 1, epoch, 0);
        let triggers = noted(&before, &cell.fleet);
        let is_triggered = |filter| triggers.any(OTHER_ENDPOINT, refused_by(filter), 0);
        assert!(is_triggered(Filter::Capacity));
        assert!(!is_triggered(Filter::Quota));
        assert!(!is_triggered(Filter::Networks));
        assert!(triggers.any(ENDPOINT, refused_by(Filter::Quota), 0));
    }

    #[test]
    fn capacity_freed_and_reused_in_one_step_still_triggers_requeue() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        let before = cell.fleet.clone();
        cell.exited(1, 1, epoch, 0);
        cell.run(2, 1);
        let triggers = noted(&before, &cell.fleet);
        assert!(triggers.any(OTHER_ENDPOINT, refused_by(Filter::Capacity), 0));
    }

    #[test]
    fn new_allocation_does_not_trigger_requeue() {
        let mut cell = Cell::shared(1);
        let before = cell.fleet.clone();
        cell.run(1, 1);
        let triggers = noted(&before, &cell.fleet);
        assert!(!triggers.any(OTHER_ENDPOINT, refused_by(Filter::Capacity), 0));
    }

    #[test]
    fn new_host_triggers_requeue_for_every_filter() {
        let mut cell = Cell::shared(1);
        let before = cell.fleet.clone();
        cell.host(2, facts(2, "main", &[100]));
        let triggers = noted(&before, &cell.fleet);
        for filter in Filter::ALL {
            assert!(triggers.any(ENDPOINT, refused_by(filter), 0), "{filter:?}");
        }
    }
}
