//! The kinds of rules that are measured, each as one rule over all groups.
//!
//! Ten consecutive requests form a group, and the first request is the group's anchor. The labels
//! are the same for every kind of rule, so that requests have the same size in all cases.

use crate::synthetic::{FAST, FLASH, RACK};
use berth_model::placement::rule::{DatastoreSelector, HostSelector, Term};
use berth_model::{RuleKind, RuleSpec, Scope, Selector, Strength};
use std::collections::{BTreeMap, BTreeSet};

pub const GROUP: &str = "group";
pub const ROLE: &str = "role";
pub const ANCHOR: &str = "anchor";
const MEMBER: &str = "member";
pub const TIER: &str = "tier";
pub const QUICK: &str = "quick";
const SLOW: &str = "slow";
const GROUP_SIZE: u64 = 10;
/// Maximum number of VMs of one group per host under the `AtMost` rule.
pub const AT_MOST: u32 = 2;
/// Maximum difference between racks in their number of VMs of one group, under the `Spread` rule.
pub const MAX_SKEW: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// No rule.
    Plain,
    /// No two VMs of a group share a host.
    Apart,
    /// All VMs of a group are in one rack.
    Together,
    /// A group's VMs are spread evenly over the racks.
    Spread,
    /// A group's VMs are in the same rack as the group's first VM (the anchor).
    Near,
    /// A group's VMs never share a host with the group's first VM (the anchor).
    Away,
    /// At most two VMs of a group share a host.
    AtMost,
    /// VMs labelled with the `quick` tier must run on hosts with flash storage.
    Hosts,
    /// VMs labelled with the `quick` tier must have their disks on fast datastores.
    Datastores,
    /// Like `Apart`, but preferred instead of required.
    PreferredApart,
}

impl Kind {
    /// All rule kinds. `Plain` is first because it is the baseline for the others.
    pub const ALL: [Kind; 10] = [
        Kind::Plain,
        Kind::Apart,
        Kind::Together,
        Kind::Spread,
        Kind::Near,
        Kind::Away,
        Kind::AtMost,
        Kind::Hosts,
        Kind::Datastores,
        Kind::PreferredApart,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Kind::Plain => "plain",
            Kind::Apart => "apart",
            Kind::Together => "together",
            Kind::Spread => "spread",
            Kind::Near => "near",
            Kind::Away => "away",
            Kind::AtMost => "at-most",
            Kind::Hosts => "hosts",
            Kind::Datastores => "datastores",
            Kind::PreferredApart => "preferred-apart",
        }
    }

    pub fn rule(self) -> Option<RuleSpec> {
        let rack = || Scope::Domain(RACK.to_owned());
        let everyone = Selector::default;
        let (selector, kind) = match self {
            Kind::Plain => return None,
            Kind::Apart | Kind::PreferredApart => {
                (everyone(), RuleKind::Apart { scope: Scope::Host, unless_same: None })
            }
            Kind::Together => (everyone(), RuleKind::Together { scope: rack() }),
            Kind::Spread => (everyone(), RuleKind::Spread { scope: rack(), max_skew: MAX_SKEW }),
            Kind::Near => {
                (has(ROLE, MEMBER), RuleKind::Near { scope: rack(), with: has(ROLE, ANCHOR) })
            }
            Kind::Away => {
                (has(ROLE, MEMBER), RuleKind::Away { scope: Scope::Host, from: has(ROLE, ANCHOR) })
            }
            Kind::AtMost => (everyone(), RuleKind::AtMost { scope: Scope::Host, count: AT_MOST }),
            Kind::Hosts => {
                let within = HostSelector { labels: has(FLASH, "yes"), ..HostSelector::default() };
                (has(TIER, QUICK), RuleKind::Hosts { within, not: false })
            }
            Kind::Datastores => {
                let class = Some(FAST.to_owned());
                let within = DatastoreSelector { class, ..DatastoreSelector::default() };
                (has(TIER, QUICK), RuleKind::Datastores { within, not: false })
            }
        };
        let strength = match self {
            Kind::PreferredApart => Strength::Preferred { weight: 100 },
            Kind::Plain
            | Kind::Apart
            | Kind::Together
            | Kind::Spread
            | Kind::Near
            | Kind::Away
            | Kind::AtMost
            | Kind::Hosts
            | Kind::Datastores => Strength::Required,
        };
        // A rule that counts VMs per host or rack (its scope) applies to each group of VMs
        // separately, so it names the group label. Rules without a scope count no VMs and need no
        // group label.
        let each = kind.scope().map(|_| GROUP.to_owned());
        Some(RuleSpec { selector, each, strength, kind })
    }
}

/// Returns the labels of the request with this sequence number.
pub fn labels(number: u64) -> BTreeMap<String, String> {
    let group = number / GROUP_SIZE;
    let role = if number.is_multiple_of(GROUP_SIZE) { ANCHOR } else { MEMBER };
    let tier = if group.is_multiple_of(2) { QUICK } else { SLOW };
    let label = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    BTreeMap::from([label(GROUP, &format!("g{group}")), label(ROLE, role), label(TIER, tier)])
}

fn has(name: &str, value: &str) -> Selector {
    let values = BTreeSet::from([value.to_owned()]);
    Selector { terms: vec![Term::In(name.to_owned(), values)] }
}
