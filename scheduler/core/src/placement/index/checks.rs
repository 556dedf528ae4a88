//! Checks that a search applies to a host in addition to comparing its score: rules that count
//! placements, quotas and failover capacity.
//!
//! Guarantees: refuses exactly the hosts that the filters refuse for these reasons, and adds the
//! penalty of violated preferred rules. If a block of leaves is within one fault domain or cluster,
//! it is checked as a whole.
//!
//! Does not: know the request's shape.

use super::dense::Dense;
use super::layout::{Axis, MIXED, NONE};
use super::tree::{BLOCK, SearchFilter};
use super::views::CountsView;
use crate::fleet::rules::{Bucket, PlacementBuckets, RuleMatch, breaks, cost};
use berth_model::{Bytes, RuleKind, Scope, Strength};
use std::ops::Range;

/// Maximum number of hosts, fault domains or clusters to which an affinity rule can narrow a
/// search.
const NARROW_MAX: usize = 32;

/// A placement rule whose outcome depends on the number of other placements (such as `apart` or
/// `spread`), prepared for checking hosts for one request.
pub struct RuleCheck<'a> {
    pub rule_match: &'a RuleMatch,
    pub view: &'a CountsView,
    /// The clusters or fault domains in which the rule counts placements. `None` if the rule counts
    /// per host.
    axis: Option<&'a Axis>,
    /// No host has a fault domain at the rule's level.
    nowhere: bool,
    required: bool,
    least: u32,
}

/// Checks that need more than the host's row in the index: several disks, datastore rules and
/// restart plans.
pub trait FinalCheck {
    /// Returns the additional score penalty for the host at `leaf` of the score tree, or `None` if
    /// the host is refused.
    fn check(&mut self, leaf: usize) -> Option<u32>;

    /// Whether the check always passes with no penalty.
    fn is_noop(&self) -> bool {
        false
    }
}

/// A [`FinalCheck`] that accepts every host.
pub struct NoFinalCheck;

impl FinalCheck for NoFinalCheck {
    fn check(&mut self, _: usize) -> Option<u32> {
        Some(0)
    }

    fn is_noop(&self) -> bool {
        true
    }
}

/// The checks that a search applies to each host in addition to comparing scores.
pub struct HostChecks<'a, L> {
    pub dense: &'a Dense,
    pub rules: Vec<RuleCheck<'a>>,
    /// Per cluster, the largest per-VM hypervisor memory overhead that a host may have for the
    /// request to still fit the quota and leave the failover capacity free. `None` refuses the
    /// whole cluster. Empty if no limit applies.
    pub clusters: Vec<Option<Bytes>>,
    pub last: L,
}

impl<'a> RuleCheck<'a> {
    /// Prepares a rule for checking hosts. `least` is the lowest number of placements that the rule
    /// selects in any eligible host, fault domain or cluster. Only `Spread` rules use it.
    pub fn of(
        rule_match: &'a RuleMatch,
        view: &'a CountsView,
        dense: &'a Dense,
        least: u32,
    ) -> RuleCheck<'a> {
        let axis = rule_match.scope().and_then(|scope| dense.layout.axis(scope));
        let required = match rule_match.rule.spec.strength {
            Strength::Required => true,
            Strength::Preferred { .. } => false,
        };
        let nowhere = axis.is_none() && matches!(rule_match.scope(), Some(Scope::Domain(_)));
        RuleCheck { rule_match, view, axis, nowhere, required, least }
    }

    /// Number of rule violations that a placement would cause in the cluster or fault domain with
    /// this `number` in `axis`.
    fn breaks_in(&self, axis: &Axis, number: u32) -> u32 {
        if number == NONE {
            return breaks(
                self.rule_match,
                Some(&self.view.group),
                PlacementBuckets::Nowhere,
                self.least,
            );
        }
        let number = number as usize;
        let (subjects, peers) = (self.view.subjects[number], self.view.peers[number]);
        let group = &self.view.group;
        let found = match self.rule_match.kind() {
            RuleKind::Together { .. } if self.rule_match.subject => {
                match (subjects, group.occupied()) {
                    (0, 1..) => group.subjects().max(1),
                    (_, _) => 0,
                }
            }
            RuleKind::Apart { unless_same: None, .. } if self.rule_match.subject => subjects,
            RuleKind::Apart { unless_same: Some(_), .. } => {
                if subjects == 0 {
                    0
                } else {
                    self.breaks_at(axis.buckets[number])
                }
            }
            RuleKind::AtMost { count, .. } if self.rule_match.subject => {
                (subjects + 1).saturating_sub(*count)
            }
            RuleKind::Spread { max_skew, .. } if self.rule_match.subject => {
                (subjects + 1).saturating_sub(self.least.saturating_add(*max_skew))
            }
            RuleKind::Near { .. } if self.rule_match.subject => {
                u32::from(peers == 0 && (!self.rule_match.peer || group.has_peer_in_bucket()))
            }
            RuleKind::Away { .. } => {
                let of_peers = if self.rule_match.subject { peers } else { 0 };
                let of_subjects = if self.rule_match.peer { subjects } else { 0 };
                of_peers.saturating_add(of_subjects)
            }
            RuleKind::Together { .. }
            | RuleKind::Apart { .. }
            | RuleKind::AtMost { .. }
            | RuleKind::Spread { .. }
            | RuleKind::Near { .. }
            | RuleKind::Hosts { .. }
            | RuleKind::Datastores { .. } => 0,
        };
        debug_assert_eq!(found, self.breaks_at(axis.buckets[number]));
        found
    }

    fn breaks_at(&self, bucket: Bucket) -> u32 {
        breaks(self.rule_match, Some(&self.view.group), PlacementBuckets::In(&[bucket]), self.least)
    }

    fn breaks_on(&self, dense: &Dense, leaf: usize) -> u32 {
        if self.nowhere {
            return breaks(
                self.rule_match,
                Some(&self.view.group),
                PlacementBuckets::Nowhere,
                self.least,
            );
        }
        match (self.axis, dense.layout.hosts[leaf]) {
            (Some(axis), _) => self.breaks_in(axis, axis.of_leaf[leaf]),
            (None, Some(host)) => {
                let by_lookup = || self.breaks_at(Bucket::host(host));
                let found = self.fewest_breaks(leaf..leaf + 1);
                debug_assert!(found.is_none_or(|found| found == by_lookup()));
                found.unwrap_or_else(by_lookup)
            }
            (None, None) => 0,
        }
    }

    /// The fewest violations of a `Spread` rule over hosts that a placement at one of `leaves` would
    /// cause. `None` if the view has no counts by leaf.
    fn fewest_breaks(&self, leaves: Range<usize>) -> Option<u32> {
        let subjects = self.view.on_leaves.get(leaves)?.iter().min()?;
        let RuleKind::Spread { max_skew, .. } = self.rule_match.kind() else { return None };
        Some(subjects.saturating_add(1).saturating_sub(self.least.saturating_add(*max_skew)))
    }

    /// Converts a violation count to a penalty. Returns `None` if a required rule is violated.
    fn penalty_for(&self, breaks: u32) -> Option<u32> {
        match (breaks, self.required) {
            (0, _) => Some(0),
            (_, true) => None,
            (breaks, false) => Some(cost(self.rule_match, breaks)),
        }
    }

    /// Returns the ranges of score tree leaves outside which no host can satisfy this required
    /// affinity rule. Returns `None` if the rule does not narrow the search to a few ranges.
    fn narrows(&self, dense: &Dense) -> Option<Vec<Range<usize>>> {
        if !self.required || !self.rule_match.subject || self.nowhere {
            return None;
        }
        let group = &self.view.group;
        let by_peers = match self.rule_match.kind() {
            RuleKind::Together { .. } if group.occupied() > 0 => false,
            RuleKind::Near { .. } if !self.rule_match.peer || group.has_peer_in_bucket() => true,
            RuleKind::Together { .. }
            | RuleKind::Near { .. }
            | RuleKind::Apart { .. }
            | RuleKind::AtMost { .. }
            | RuleKind::Spread { .. }
            | RuleKind::Away { .. }
            | RuleKind::Hosts { .. }
            | RuleKind::Datastores { .. } => return None,
        };
        let mut ranges = Vec::new();
        for (bucket, tally) in group.buckets() {
            let held = if by_peers { tally.peers } else { tally.subjects };
            if held == 0 {
                continue;
            }
            if ranges.len() == NARROW_MAX {
                return None;
            }
            match self.axis {
                Some(axis) => {
                    ranges.extend(axis.number(bucket).map(|number| axis.hulls[number].clone()));
                }
                None => {
                    let host = berth_model::HostId::from_bytes(bucket.0);
                    ranges.extend(dense.layout.leaf(host).map(|leaf| leaf..leaf + 1));
                }
            }
        }
        Some(ranges)
    }
}

impl<L: FinalCheck> HostChecks<'_, L> {
    /// Whether there is nothing to check.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.clusters.is_empty() && self.last.is_noop()
    }

    /// Returns the ranges of score tree leaves to search, from the affinity rule that allows the
    /// fewest ranges. `None` means that all hosts must be searched.
    pub fn narrowest(&self) -> Option<Vec<Range<usize>>> {
        self.rules.iter().filter_map(|rule| rule.narrows(self.dense)).min_by_key(Vec::len)
    }
}

impl<L: FinalCheck> SearchFilter for HostChecks<'_, L> {
    fn block(&mut self, block: usize) -> Option<u32> {
        let mut added = 0_u32;
        if !self.clusters.is_empty() {
            let number = self.dense.layout.clusters.of_block[block];
            if number == NONE || self.clusters.get(number as usize) == Some(&None) {
                return None;
            }
        }
        for rule in &self.rules {
            let breaks = match rule.axis.map(|axis| (axis, axis.of_block[block])) {
                Some((_, MIXED)) => continue,
                Some((axis, number)) => rule.breaks_in(axis, number),
                None => rule.fewest_breaks(block * BLOCK..(block + 1) * BLOCK).unwrap_or(0),
            };
            added = added.saturating_add(rule.penalty_for(breaks)?);
        }
        Some(added)
    }

    fn leaf(&mut self, leaf: usize) -> Option<u32> {
        if !self.clusters.is_empty() {
            let row = &self.dense.rows[leaf];
            let overhead_max = self.clusters.get(row.cluster as usize).copied().flatten()?;
            if row.overhead > overhead_max {
                return None;
            }
        }
        let mut added = 0_u32;
        for rule in &self.rules {
            added = added.saturating_add(rule.penalty_for(rule.breaks_on(self.dense, leaf))?);
        }
        Some(added.saturating_add(self.last.check(leaf)?))
    }
}
