//! Results of the hosts' tests of a datastore's file locks, which keep a second writer off a disk.
//!
//! ```text
//! berth.locks.<datastore>             hold, broken
//! berth.lock-retention.<datastore>    seconds
//! ```
//!
//! A node sets both labels on its host once it has a result.

use std::collections::BTreeMap;

/// Substring of the error message of a start that failed because a disk was locked.
pub const DISK_IS_LOCKED: &str = "is in use by another process";

const HOLD_LABEL: &str = "berth.locks.";
/// Prefix of the host label that records how long a datastore kept a lost host's file lock. The
/// datastore's name follows the prefix.
pub const RETENTION_LABEL: &str = "berth.lock-retention.";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Locks {
    /// Whether a file lock that one host takes on the datastore excludes other hosts. `None` until
    /// two live hosts have tested this.
    pub hold: Option<bool>,
    /// The longest time for which the datastore kept a file locked after the host that held the
    /// lock had failed. `None` until a host has failed.
    pub retention_seconds: Option<u32>,
}

impl Locks {
    /// Reads the test results for `datastore` from a host's labels.
    pub fn from_labels(labels: &BTreeMap<String, String>, datastore: &str) -> Locks {
        let label = |prefix| labels.get(&format!("{prefix}{datastore}"));
        Locks {
            hold: label(HOLD_LABEL).map(|word| word == hold_name(true)),
            retention_seconds: label(RETENTION_LABEL).and_then(|seconds| seconds.parse().ok()),
        }
    }

    pub fn write_labels(self, labels: &mut BTreeMap<String, String>, datastore: &str) {
        if let Some(word) = self.name() {
            labels.insert(format!("{HOLD_LABEL}{datastore}"), word.to_owned());
        }
        if let Some(seconds) = self.retention_seconds {
            labels.insert(format!("{RETENTION_LABEL}{datastore}"), seconds.to_string());
        }
    }

    /// Combines the lock test results of two hosts, keeping the worse value of each field.
    pub fn and(self, other: Locks) -> Locks {
        Locks {
            hold: self.hold.into_iter().chain(other.hold).min(),
            retention_seconds: self.retention_seconds.max(other.retention_seconds),
        }
    }

    pub fn are_broken(self) -> bool {
        self.hold == Some(false)
    }

    /// Returns the lock test's result as labels and the API spell it: `hold` if the datastore's
    /// file locks exclude other hosts, and `broken` if not. `None` if untested.
    pub fn name(self) -> Option<&'static str> {
        self.hold.map(hold_name)
    }
}

const fn hold_name(hold: bool) -> &'static str {
    if hold { "hold" } else { "broken" }
}
