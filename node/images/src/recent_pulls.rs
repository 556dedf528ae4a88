//! A cache of recent pulls, so that pulling a name again needs only a HEAD request.
//!
//! The cache is in memory and keyed by endpoint. A registry that merely claims a digest must not
//! give one tenant access to another tenant's image config.

use berth_model::{BlobDigest, EndpointId, ImageId};
use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

const ENTRIES_MAX: usize = 4096;

/// The endpoint, and `name:tag` or `name@digest`.
pub type PullKey = (EndpointId, String);

/// The result of a recent pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentPull {
    /// Digest of the manifest or index that the name resolved to.
    pub digest: BlobDigest,
    pub image: ImageId,
}

/// A bounded cache of recent pulls, most recent last.
#[derive(Default)]
pub struct RecentPulls(Mutex<VecDeque<(PullKey, RecentPull)>>);

impl RecentPulls {
    pub fn get(&self, key: &PullKey) -> Option<RecentPull> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.iter().find(|(other, _)| other == key).map(|(_, pulled)| *pulled)
    }

    pub fn insert(&self, key: PullKey, pulled: RecentPull) {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|(other, _)| *other != key);
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back((key, pulled));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_pulled_name_is_evicted() {
        let pulls = RecentPulls::default();
        let key = |number: usize| (EndpointId::SYSTEM, number.to_string());
        let pulled = RecentPull {
            digest: BlobDigest::from_bytes([1; 32]),
            image: ImageId::from_bytes([2; 32]),
        };
        pulls.0.lock().unwrap().extend((0..ENTRIES_MAX).map(|number| (key(number), pulled)));
        pulls.insert(key(0), pulled);
        pulls.insert(key(ENTRIES_MAX), pulled);
        let found = [0, 1, 2].map(|number| pulls.get(&key(number)).is_some());
        assert_eq!(found, [true, false, true]);
    }
}
