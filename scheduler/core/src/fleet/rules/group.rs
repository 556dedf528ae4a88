//! The number of a rule group's members in each bucket.
//!
//! Guarantees: `enter` and `leave` undo each other, and an emptied group equals a new group.

use super::Bucket;
use imbl::OrdMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The numbers of VMs and reservations (members) that one placement rule counts, for one value of
/// the rule's `each` label.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupCounts {
    /// Number of VMs and reservations that the rule's selector matches, including those on hosts
    /// that lack the rule's fault domain level. A VM with disks on two datastores counts once here,
    /// although it counts in each datastore's entry in `buckets`.
    subjects: u32,
    /// Number of peers: the VMs and reservations that a `near` or `away` rule keeps other VMs near
    /// to or away from.
    peers: u32,
    /// Number of buckets (hosts, fault domains, clusters or datastores) that hold at least one peer
    /// of a `near` or `away` rule.
    peer_buckets: u32,
    /// The member counts of each host, fault domain, cluster or datastore that has a member of this
    /// rule group.
    buckets: OrdMap<Bucket, BucketCounts>,
    /// Histogram: maps each value of [`BucketCounts::subjects`] to the number of buckets with that
    /// value. Has no zero entries.
    histogram: BTreeMap<u32, u32>,
}

/// The number of a rule group's members in one host, fault domain, cluster or datastore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketCounts {
    pub subjects: u32,
    pub peers: u32,
    /// If the rule has an `unless_same` label, the number of selected VMs and reservations in this
    /// bucket for each value of that label.
    pub same: BTreeMap<Arc<str>, u32>,
}

impl BucketCounts {
    fn is_empty(&self) -> bool {
        self.subjects == 0 && self.peers == 0
    }
}

/// How one VM or reservation counts in a placement rule: as selected by the rule, as a peer, or
/// both, and with which value of the `unless_same` label.
#[derive(Clone, Copy, Debug)]
pub struct Counted<'a> {
    pub subject: bool,
    pub peer: bool,
    pub same: Option<&'a str>,
}

impl GroupCounts {
    pub fn subjects(&self) -> u32 {
        self.subjects
    }

    pub fn peers(&self) -> u32 {
        self.peers
    }

    pub fn is_empty(&self) -> bool {
        self.subjects == 0 && self.peers == 0
    }

    /// Whether any peer of this `near` or `away` rule is counted in some bucket, such as a host or
    /// rack. A peer is not counted if its host lacks the rule's fault domain level.
    pub fn has_peer_in_bucket(&self) -> bool {
        self.peer_buckets > 0
    }

    pub fn tally(&self, bucket: Bucket) -> Option<&BucketCounts> {
        self.buckets.get(&bucket)
    }

    pub fn subjects_in(&self, bucket: Bucket) -> u32 {
        self.tally(bucket).map_or(0, |tally| tally.subjects)
    }

    pub fn peers_in(&self, bucket: Bucket) -> u32 {
        self.tally(bucket).map_or(0, |tally| tally.peers)
    }

    /// The hosts, fault domains, clusters or datastores that have a member of this rule group, with
    /// their counts, ordered by the bytes of their ids.
    pub fn buckets(&self) -> impl Iterator<Item = (Bucket, &BucketCounts)> {
        self.buckets.iter().map(|(bucket, tally)| (*bucket, tally))
    }

    /// The number of buckets (such as hosts or fault domains) that hold a VM or reservation
    /// selected by the rule.
    pub fn occupied(&self) -> u32 {
        self.histogram.values().sum()
    }

    /// The number of VMs and reservations that the rule selects in the least populated bucket (such
    /// as a host or fault domain), ignoring empty buckets.
    pub fn lowest(&self) -> Option<u32> {
        self.histogram.first_key_value().map(|(count, _)| *count)
    }

    /// The number of VMs and reservations that the rule selects in the most populated bucket (such
    /// as a host or fault domain).
    pub fn highest(&self) -> u32 {
        self.histogram.last_key_value().map_or(0, |(count, _)| *count)
    }

    /// Counts one more VM or reservation of this rule group in each of `buckets`, which must have
    /// no duplicates.
    pub fn enter(&mut self, counted: Counted<'_>, buckets: &[Bucket]) {
        self.subjects += u32::from(counted.subject);
        self.peers += u32::from(counted.peer);
        for bucket in buckets {
            let tally = self.buckets.entry(*bucket).or_default();
            self.peer_buckets += u32::from(counted.peer && tally.peers == 0);
            tally.peers += u32::from(counted.peer);
            if !counted.subject {
                continue;
            }
            let before = tally.subjects;
            tally.subjects += 1;
            if let Some(value) = counted.same {
                match tally.same.get_mut(value) {
                    Some(count) => *count += 1,
                    None => drop(tally.same.insert(value.into(), 1)),
                }
            }
            self.update_histogram(before, before + 1);
        }
    }

    /// Subtracts a VM or reservation that [`Self::enter`] counted with the same arguments.
    pub fn leave(&mut self, counted: Counted<'_>, buckets: &[Bucket]) {
        self.subjects -= u32::from(counted.subject);
        self.peers -= u32::from(counted.peer);
        for bucket in buckets {
            let Some(tally) = self.buckets.get_mut(bucket) else { continue };
            tally.peers -= u32::from(counted.peer);
            self.peer_buckets -= u32::from(counted.peer && tally.peers == 0);
            let before = tally.subjects;
            if counted.subject {
                tally.subjects -= 1;
                let left = counted.same.and_then(|value| {
                    let count = tally.same.get_mut(value)?;
                    *count -= 1;
                    Some((value, *count))
                });
                if let Some((value, 0)) = left {
                    tally.same.remove(value);
                }
            }
            if tally.is_empty() {
                self.buckets.remove(bucket);
            }
            if counted.subject {
                self.update_histogram(before, before - 1);
            }
        }
    }

    /// Updates the histogram of bucket sizes after the number of selected VMs and reservations in
    /// one bucket has changed from `from` to `to`.
    fn update_histogram(&mut self, from: u32, to: u32) {
        if from > 0
            && let Some(count) = self.histogram.get_mut(&from)
        {
            *count -= 1;
            if *count == 0 {
                self.histogram.remove(&from);
            }
        }
        if to > 0 {
            *self.histogram.entry(to).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn member_on_two_datastores_counts_once_in_group_total() {
        let mut group = GroupCounts::default();
        let counted = Counted { subject: true, peer: false, same: Some("a") };
        let buckets = [Bucket([1; 16]), Bucket([2; 16])];
        group.enter(counted, &buckets);
        group.enter(counted, &buckets[..1]);
        assert_eq!((group.subjects(), group.occupied()), (2, 2));
        assert_eq!((group.lowest(), group.highest()), (Some(1), 2));
        assert_eq!(group.tally(buckets[0]).unwrap().same["a"], 2);
    }

    proptest! {
        #[test]
        fn removing_all_members_leaves_an_empty_group(
            ones in prop::collection::vec(
                (any::<bool>(), any::<bool>(), any::<Option<bool>>(), 0..4_u8), 0..20,
            ),
        ) {
            let counted = |(subject, peer, same, _): &(bool, bool, Option<bool>, u8)| Counted {
                subject: *subject,
                peer: *peer,
                same: same.map(|same| if same { "a" } else { "b" }),
            };
            let mut group = GroupCounts::default();
            for one in &ones {
                group.enter(counted(one), &[Bucket([one.3; 16])]);
            }
            let most = group.buckets().map(|(_, tally)| tally.subjects).max().unwrap_or(0);
            prop_assert_eq!(group.highest(), most);
            for one in ones.iter().rev() {
                group.leave(counted(one), &[Bucket([one.3; 16])]);
            }
            prop_assert_eq!(group, GroupCounts::default());
        }
    }
}
