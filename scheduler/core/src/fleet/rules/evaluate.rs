//! Evaluates a rule for a placement, from counts alone.
//!
//! Guarantees: the functions are pure and need no fleet. [`allows`] is true exactly if [`breaks`]
//! is zero, so required and preferred rules have the same semantics. Violations are counted as
//! pairs for pairwise rules (`Together`, `Apart`, `Away`), and as the excess over the limit for
//! numeric rules (`AtMost`, `Spread`).

use super::levels::ScopeBuckets;
use super::{Bucket, GroupCounts, RuleMatch};
use berth_model::placement::rule::{DatastoreSelector, HostSelector};
use berth_model::{Datastore, Host, RuleKind, Strength};

/// The hosts, fault domains, clusters or datastores (buckets) in which one rule counts one
/// placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementBuckets<'a> {
    /// The host has no fault domain at the rule's level. This violates every rule that restricts
    /// the placement.
    Nowhere,
    /// The buckets in which the rule counts the placement: a single host, fault domain or cluster,
    /// or one bucket per datastore for the datastore scope. Empty for the datastore scope if the
    /// placement has no disks, which satisfies the rule.
    In(&'a [Bucket]),
}

/// Whether a placement in `place` satisfies the rule; see [`breaks`].
pub fn allows(
    rule_match: &RuleMatch,
    group: Option<&GroupCounts>,
    place: PlacementBuckets<'_>,
    least: u32,
) -> bool {
    breaks(rule_match, group, place, least) == 0
}

/// Returns the number of violations of the rule that a placement in `place` would cause. `group`
/// must not count the placement itself. `least` is the lowest number of selected VMs and
/// reservations in any eligible bucket (see [`least`]), and only `Spread` uses it. Returns zero for
/// `Hosts` and `Datastores`, which [`host_breaks`] and [`datastore_breaks`] evaluate.
pub fn breaks(
    rule_match: &RuleMatch,
    group: Option<&GroupCounts>,
    place: PlacementBuckets<'_>,
    least: u32,
) -> u32 {
    let PlacementBuckets::In(buckets) = place else { return u32::from(restricts(rule_match)) };
    if buckets.is_empty() {
        return 0;
    }
    match rule_match.kind() {
        RuleKind::Together { .. } if rule_match.subject => together(group, buckets),
        RuleKind::Apart { .. } if rule_match.subject => {
            worst(buckets, |bucket| others(group, bucket, rule_match.same.as_deref()))
        }
        RuleKind::AtMost { count, .. } if rule_match.subject => {
            worst(buckets, |bucket| (subjects(group, bucket) + 1).saturating_sub(*count))
        }
        RuleKind::Spread { max_skew, .. } if rule_match.subject => worst(buckets, |bucket| {
            (subjects(group, bucket) + 1).saturating_sub(least.saturating_add(*max_skew))
        }),
        RuleKind::Near { .. } if rule_match.subject => {
            // A VM that matches both sides of the `Near` rule may go anywhere while no peer is
            // placed yet, because it serves as its own peer.
            if rule_match.peer && group.is_none_or(|group| !group.has_peer_in_bucket()) {
                return 0;
            }
            worst(buckets, |bucket| u32::from(peers(group, bucket) == 0))
        }
        RuleKind::Away { .. } => worst(buckets, |bucket| {
            let of_peers = if rule_match.subject { peers(group, bucket) } else { 0 };
            let of_subjects = if rule_match.peer { subjects(group, bucket) } else { 0 };
            of_peers.saturating_add(of_subjects)
        }),
        RuleKind::Together { .. }
        | RuleKind::Apart { .. }
        | RuleKind::AtMost { .. }
        | RuleKind::Spread { .. }
        | RuleKind::Near { .. }
        | RuleKind::Hosts { .. }
        | RuleKind::Datastores { .. } => 0,
    }
}

/// The score penalty for `breaks` violations of the rule.
pub fn cost(rule_match: &RuleMatch, breaks: u32) -> u32 {
    match rule_match.rule.spec.strength {
        Strength::Required => 0,
        Strength::Preferred { weight } => breaks.saturating_mul(u32::from(weight)),
    }
}

/// Whether this placement can violate the rule at all. For example, a `Near` rule does not restrict
/// a VM that it matches only as a peer, meaning a VM that others must be near.
fn restricts(rule_match: &RuleMatch) -> bool {
    match rule_match.kind() {
        RuleKind::Away { .. } => true,
        RuleKind::Together { .. }
        | RuleKind::Apart { .. }
        | RuleKind::AtMost { .. }
        | RuleKind::Spread { .. }
        | RuleKind::Near { .. } => rule_match.subject,
        RuleKind::Hosts { .. } | RuleKind::Datastores { .. } => false,
    }
}

/// Counts the violations of a `Together` rule: the selected VMs and reservations outside the
/// placement's bucket. If they already occupy several buckets, a placement in any occupied bucket
/// counts as zero, because it does not worsen the violation.
fn together(group: Option<&GroupCounts>, buckets: &[Bucket]) -> u32 {
    let Some(group) = group.filter(|group| group.occupied() > 0) else {
        return u32::try_from(buckets.len()).unwrap_or(u32::MAX) - 1;
    };
    worst(buckets, |bucket| match group.subjects_in(bucket) {
        0 => group.subjects().max(1),
        _ => 0,
    })
}

/// Counts the VMs and reservations that the rule selects in `bucket`, except those whose value of
/// the rule's `unless_same` label equals `same`.
fn others(group: Option<&GroupCounts>, bucket: Bucket, same: Option<&str>) -> u32 {
    let Some(tally) = group.and_then(|group| group.tally(bucket)) else { return 0 };
    let sharing = same.and_then(|value| tally.same.get(value)).copied().unwrap_or(0);
    tally.subjects - sharing
}

fn subjects(group: Option<&GroupCounts>, bucket: Bucket) -> u32 {
    group.map_or(0, |group| group.subjects_in(bucket))
}

fn peers(group: Option<&GroupCounts>, bucket: Bucket) -> u32 {
    group.map_or(0, |group| group.peers_in(bucket))
}

fn worst(buckets: &[Bucket], breaks: impl Fn(Bucket) -> u32) -> u32 {
    buckets.iter().map(|bucket| breaks(*bucket)).max().unwrap_or(0)
}

/// Returns the lowest number of selected VMs and reservations in any bucket of `level` that accepts
/// placements, for a request that may use all such buckets. Zero if there is no such bucket.
///
/// The cost is linear in the number of closed buckets, which accept no placements. If a closed
/// bucket is occupied, the cost is also linear in the number of occupied buckets.
pub fn least(group: Option<&GroupCounts>, level: &ScopeBuckets) -> u32 {
    let Some(group) = group else { return 0 };
    let occupied_closed =
        level.closed().filter(|bucket| group.subjects_in(*bucket) > 0).count() as u64;
    let occupied_open = u64::from(group.occupied()).saturating_sub(occupied_closed);
    if occupied_open < u64::from(level.open()) {
        return 0;
    }
    if occupied_closed == 0 {
        return group.lowest().unwrap_or(0);
    }
    let open = group.buckets().filter(|(bucket, _)| !level.is_closed(*bucket));
    open.map(|(_, tally)| tally.subjects).filter(|subjects| *subjects > 0).min().unwrap_or(0)
}

/// Violations of a `Hosts` rule by a placement on `host`: 0 or 1.
pub fn host_breaks(rule_match: &RuleMatch, host: &Host, cluster: &str) -> u32 {
    match rule_match.kind() {
        RuleKind::Hosts { within, not } if rule_match.subject => {
            u32::from(host_matches(within, host, cluster) == *not)
        }
        RuleKind::Hosts { .. }
        | RuleKind::Together { .. }
        | RuleKind::Apart { .. }
        | RuleKind::AtMost { .. }
        | RuleKind::Spread { .. }
        | RuleKind::Near { .. }
        | RuleKind::Away { .. }
        | RuleKind::Datastores { .. } => 0,
    }
}

/// Violations of a `Datastores` rule by a disk on `datastore`: 0 or 1.
pub fn datastore_breaks(rule_match: &RuleMatch, datastore: &Datastore) -> u32 {
    match rule_match.kind() {
        RuleKind::Datastores { within, not } if rule_match.subject => {
            u32::from(datastore_matches(within, datastore) == *not)
        }
        RuleKind::Datastores { .. }
        | RuleKind::Together { .. }
        | RuleKind::Apart { .. }
        | RuleKind::AtMost { .. }
        | RuleKind::Spread { .. }
        | RuleKind::Near { .. }
        | RuleKind::Away { .. }
        | RuleKind::Hosts { .. } => 0,
    }
}

/// Whether the selector matches the host. `cluster` is the name of the host's cluster.
pub fn host_matches(selector: &HostSelector, host: &Host, cluster: &str) -> bool {
    (selector.names.is_empty() || selector.names.contains(&host.facts.name))
        && (selector.clusters.is_empty() || selector.clusters.contains(cluster))
        && selector.labels.matches(&host.facts.labels)
}

pub fn datastore_matches(selector: &DatastoreSelector, datastore: &Datastore) -> bool {
    (selector.ids.is_empty() || selector.ids.contains(&datastore.id))
        && selector.class.as_ref().is_none_or(|class| *class == datastore.class)
        && selector.labels.matches(&datastore.meta.labels)
}
