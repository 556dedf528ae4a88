//! Results of the hosts' tests of a datastore's file locks, which keep a second writer off a disk.
//!
//! ```text
//! berth.locks.<datastore>             hold, broken
//! berth.lock-retention.<datastore>    seconds
//! ```
//!
//! A node sets both labels on its host once it has a result.

use std::collections::BTreeMap;

/// Stands in the error of a start that failed on the lock of a disk.
pub const DISK_IS_LOCKED: &str = "is in use by another process";

const HOLD_LABEL: &str = "berth.locks.";
/// The prefix of a host label with a measured retention of locks. The datastore's name follows.
pub const RETENTION_LABEL: &str = "berth.lock-retention.";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Locks {
    /// Whether one host meets the lock of another; `None` until two that live have tried.
    pub hold: Option<bool>,
    /// The longest that the lock of a lost host was kept; `None` until one was lost.
    pub retention_seconds: Option<u32>,
}

impl Locks {
    /// What the labels of a host say of the datastore of this name.
    pub fn told(labels: &BTreeMap<String, String>, datastore: &str) -> Locks {
        let label = |prefix| labels.get(&format!("{prefix}{datastore}"));
        Locks {
            hold: label(HOLD_LABEL).map(|word| word == hold_name(true)),
            retention_seconds: label(RETENTION_LABEL).and_then(|seconds| seconds.parse().ok()),
        }
    }

    pub fn tell(self, labels: &mut BTreeMap<String, String>, datastore: &str) {
        if let Some(word) = self.name() {
            labels.insert(format!("{HOLD_LABEL}{datastore}"), word.to_owned());
        }
        if let Some(seconds) = self.retention_seconds {
            labels.insert(format!("{RETENTION_LABEL}{datastore}"), seconds.to_string());
        }
    }

    /// Of what two hosts found, the worse.
    pub fn and(self, other: Locks) -> Locks {
        Locks {
            hold: self.hold.into_iter().chain(other.hold).min(),
            retention_seconds: self.retention_seconds.max(other.retention_seconds),
        }
    }

    pub fn are_broken(self) -> bool {
        self.hold == Some(false)
    }

    /// As labels and the API say whether they hold.
    pub fn name(self) -> Option<&'static str> {
        self.hold.map(hold_name)
    }
}

const fn hold_name(hold: bool) -> &'static str {
    if hold { "hold" } else { "broken" }
}
