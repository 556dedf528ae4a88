//! Cached rule counts of the placement index: the fleet's counts plus the pending decisions,
//! indexed by the layout's bucket numbers.
//!
//! Guarantees: a view equals the fleet's rule group with all of the group's pending decisions
//! added.
//!
//! Does not: keep unused views. When the cache is full, it is cleared and views are rebuilt on
//! demand.

use super::layout::LeafLayout;
use super::tickets::{TicketAllocation, Tickets};
use crate::fleet::Fleet;
use crate::fleet::rules::{Bucket, GroupCounts, GroupKey, RuleMatch};
use berth_model::{HostId, RuleKind, Scope};
use std::collections::BTreeMap;

/// Maximum number of rule groups whose counts are cached.
const VIEWS_MAX: usize = 4096;
/// The number of placements after which a view fills [`CountsView::on_leaves`]. Filling it costs
/// about as much as one search that visits every host.
const DENSE_AFTER: u32 = 16;

/// Number of VMs that one placement rule group has in each bucket (such as a host or fault domain),
/// including placements that are proposed but not committed.
#[derive(Clone, Debug)]
pub struct CountsView {
    pub group: GroupCounts,
    scope: Scope,
    /// Number of placements that the rule selects in each fault domain or cluster, indexed by
    /// bucket number. Not filled for rules with other scopes.
    pub subjects: Vec<u32>,
    pub peers: Vec<u32>,
    /// For a `Spread` rule over hosts, the number of selected placements at each leaf, and `u32::MAX`
    /// for padding. Empty until a batch of placements makes it worthwhile.
    pub on_leaves: Vec<u32>,
    /// Number of placements that were added since the view was built.
    added: u32,
}

/// Cache of each placement rule group's VM counts, including uncommitted placements.
#[derive(Clone, Debug, Default)]
pub struct CountsViews {
    by_key: BTreeMap<GroupKey, CountsView>,
}

impl CountsViews {
    pub fn get(&self, key: &GroupKey) -> Option<&CountsView> {
        self.by_key.get(key)
    }

    pub fn clear(&mut self) {
        self.by_key.clear();
    }

    /// Computes and caches the per-bucket VM counts of a placement rule's group, unless they are
    /// already cached.
    pub fn ensure(
        &mut self,
        rule_match: &RuleMatch,
        fleet: &Fleet,
        layout: &LeafLayout,
        tickets: &Tickets,
    ) {
        let Some(scope) = rule_match.scope() else { return };
        let key = rule_match.key();
        if self.by_key.contains_key(&key) {
            return;
        }
        if self.by_key.len() >= VIEWS_MAX {
            self.by_key.clear();
        }
        let view = CountsView::of(&key, scope.clone(), fleet, layout, tickets);
        self.by_key.insert(key, view);
    }

    /// Adds a proposed, uncommitted placement to the cached VM counts of the rule groups that it
    /// belongs to.
    pub fn add(&mut self, allocation: &TicketAllocation, layout: &LeafLayout) {
        for (key, rule_match, buckets) in &allocation.groups {
            if let Some(view) = self.by_key.get_mut(key) {
                view.group.enter(rule_match.counted(), buckets);
                for bucket in buckets {
                    view.renumber(*bucket, layout);
                }
                if matches!(rule_match.kind(), RuleKind::Spread { scope: Scope::Host, .. }) {
                    view.count_on_leaf(allocation.leaf, layout);
                }
            }
        }
    }

    /// Drops a rule group's cached VM counts. Called when the group's counts change in the fleet,
    /// or when an uncommitted placement is released.
    pub fn forget(&mut self, key: &GroupKey) {
        self.by_key.remove(key);
    }
}

impl CountsView {
    fn of(
        key: &GroupKey,
        scope: Scope,
        fleet: &Fleet,
        layout: &LeafLayout,
        tickets: &Tickets,
    ) -> CountsView {
        let group = group_of(key, fleet, tickets);
        let size = layout.axis(&scope).map_or(0, |axis| axis.buckets.len());
        let (subjects, peers) = (vec![0; size], vec![0; size]);
        let mut view =
            CountsView { group, scope, subjects, peers, on_leaves: Vec::new(), added: 0 };
        if let Some(axis) = layout.axis(&view.scope) {
            for (bucket, tally) in view.group.buckets() {
                if let Some(number) = axis.number(bucket) {
                    view.subjects[number] = tally.subjects;
                    view.peers[number] = tally.peers;
                }
            }
        }
        view
    }

    /// Updates `on_leaves` after a placement at `leaf` has entered the group.
    fn count_on_leaf(&mut self, leaf: usize, layout: &LeafLayout) {
        let group = &self.group;
        let count = |host: &Option<HostId>| {
            host.map_or(u32::MAX, |host| group.subjects_in(Bucket::host(host)))
        };
        self.added += 1;
        if self.added == DENSE_AFTER {
            self.on_leaves = layout.hosts.iter().map(count).collect();
        } else if let Some(subjects) = self.on_leaves.get_mut(leaf) {
            *subjects = count(&layout.hosts[leaf]);
        }
    }

    fn renumber(&mut self, bucket: Bucket, layout: &LeafLayout) {
        let number = layout.axis(&self.scope).and_then(|axis| axis.number(bucket));
        if let Some(number) = number {
            self.subjects[number] = self.group.subjects_in(bucket);
            self.peers[number] = self.group.peers_in(bucket);
        }
    }
}

/// Returns a rule group's VM counts: the placements committed to the fleet plus the uncommitted
/// placements in `tickets`.
pub fn group_of(key: &GroupKey, fleet: &Fleet, tickets: &Tickets) -> GroupCounts {
    let mut group = fleet.group(key).map_or_else(GroupCounts::default, |group| (**group).clone());
    for number in tickets.by_group.get(key).into_iter().flatten() {
        let groups = tickets.get(*number).map(|allocation| allocation.groups.as_slice());
        for (_, rule_match, buckets) in groups.into_iter().flatten().filter(|(own, ..)| own == key)
        {
            group.enter(rule_match.counted(), buckets);
        }
    }
    group
}
