//! Placement rules: matched by label, counted per bucket, and evaluated by the same code for apply
//! and for the placement index.
//!
//! ```text
//!  labels of a request ──► rule_index: matching rules, and their role (subject, peer)
//!                              │
//!  host, datastores ──► buckets (host, fault domain, cluster, datastore)
//!                              │
//!  group (rule, value of `each`): how many are in each bucket ──► evaluate: breaks or none
//! ```
//!
//! Guarantees: the counts reflect the current placements. `accounting` maintains them, and
//! `invariants` compares them with a recount. `evaluate` needs no fleet, so a planner can call it
//! with projected counts.
//!
//! Does not: act on a rule that is violated after placement; `violations` lists such violations.
//!
//! Hosts, fault domains and clusters count everything that is allocated on a host. Datastores count
//! everything that has a disk there, running or not.

mod change;
mod check;
mod counts;
mod evaluate;
mod group;
mod kept_places;
mod levels;
mod rule_index;
mod violations;

pub(super) use change::check_selector;
pub(super) use counts::Way;
pub use evaluate::{
    PlacementBuckets, allows, breaks, cost, datastore_breaks, datastore_matches, host_breaks,
    host_matches, least,
};
pub use group::{BucketCounts, Counted, GroupCounts};
pub(super) use levels::Levels;
pub use levels::{BucketHosts, HostPosition, ScopeBuckets};
pub(super) use rule_index::RuleIndex;
pub use rule_index::{MatchedRules, RuleMatch};
pub use violations::{Broken, PlacedSubject};

use berth_model::{ClusterId, DatastoreId, HostId, RuleId};
use std::sync::Arc;

/// The unit in which a rule counts: a host, cluster or datastore (the bytes of its id), or a fault
/// domain (the first bytes of the SHA-256 over its level and the path down to it).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bucket(pub [u8; 16]);

impl Bucket {
    pub const fn host(id: HostId) -> Bucket {
        Bucket(*id.as_bytes())
    }

    pub const fn cluster(id: ClusterId) -> Bucket {
        Bucket(*id.as_bytes())
    }

    pub const fn datastore(id: DatastoreId) -> Bucket {
        Bucket(*id.as_bytes())
    }

    /// Returns the bucket of the fault domain that `path` identifies. `path` lists (level, name)
    /// pairs, from the outermost level inwards.
    pub fn domain(path: &[(String, String)]) -> Bucket {
        use sha2::Digest as _;
        let mut hash = sha2::Sha256::new();
        for text in path.iter().flat_map(|(level, name)| [level, name]) {
            hash.update((text.len() as u64).to_le_bytes());
            hash.update(text.as_bytes());
        }
        let digest: [u8; 32] = hash.finalize().into();
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&digest[..16]);
        Bucket(bytes)
    }
}

/// Identifies a rule group: the container VMs and reservations that one rule counts together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupKey {
    pub rule: RuleId,
    /// The value of the rule's `each` label, or empty if the rule has no `each`.
    pub value: Arc<str>,
}
