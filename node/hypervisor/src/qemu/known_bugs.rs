//! The bugs of QEMU releases in the block layer features that berth uses.
//!
//! A version counts as affected unless an upstream release is known to have the fix. Distributions'
//! backports do not show in the version.

/// Major, minor and micro version.
pub type Version = (u64, u64, u64);

pub struct KnownBug {
    /// The consequence for users.
    pub effect: &'static str,
    since: Version,
    /// The first fixed release of each branch. Every release after the last has the fix too.
    fixed: &'static [Version],
}

/// QEMU issue 3273, fixed by commit 0f51f9c3420b.
pub(super) const MIRROR_MISSES_WRITES: KnownBug = KnownBug {
    effect: "guests pause briefly at the start of a live disk copy, which would otherwise lose writes",
    since: (7, 2, 50),
    fixed: &[(10, 0, 9), (10, 1, 5), (10, 2, 2)],
};

/// Fixed by commit 4a7b1bd18d2e.
pub(super) const MIRROR_ABORTS: KnownBug = KnownBug {
    effect: "live disk copies are refused, because a small zero write can crash the VM",
    since: (10, 0, 50),
    fixed: &[(10, 1, 5), (10, 2, 2)],
};

/// Fixed by commit ae5a40e85811.
const MIRROR_DEADLOCKS: KnownBug = KnownBug {
    effect: "a VM can hang while several of its disks are copied",
    since: (8, 1, 50),
    fixed: &[(8, 2, 3)],
};

/// Fixed by commit b8bfb1478d61.
const DISCARD_RACES: KnownBug = KnownBug {
    effect: "a discard that races with a write to the same cluster can corrupt a disk, which is rare",
    since: (0, 0, 0),
    fixed: &[(10, 0, 11), (10, 2, 4), (11, 0, 2)],
};

/// CVE-2024-7409.
const NBD_STOP_CRASHES: KnownBug = KnownBug {
    effect: "the target of a storage migration can crash when it stops its NBD server",
    since: (0, 0, 0),
    fixed: &[(7, 2, 14), (8, 2, 7), (9, 0, 3)],
};

/// Fixed by commit deab5c9a4ed7.
const WRITE_ERROR_CRASHES: KnownBug = KnownBug {
    effect: "a write error, such as a full datastore, can crash the VM",
    since: (8, 0, 50),
    fixed: &[(8, 1, 2)],
};

/// Fixed by commit 403d18ae3842.
const INACTIVE_DISKS_CRASH: KnownBug = KnownBug {
    effect: "a VM can crash after a datastore error fails its live migration",
    since: (0, 0, 0),
    fixed: &[(7, 2, 3), (8, 0, 1)],
};

/// Fixed by commit f6d38c9f6dae.
const JOB_END_RACES: KnownBug = KnownBug {
    effect: "a VM can crash if it pauses just as a disk copy or backup ends",
    since: (0, 0, 0),
    fixed: &[(8, 2, 3)],
};

/// CVE-2026-48914.
const SCSI_REQUEST_OVERFLOWS: KnownBug = KnownBug {
    effect: "a guest kernel can corrupt QEMU's memory with a malformed disk request",
    since: (0, 0, 0),
    fixed: &[(10, 0, 11), (10, 2, 4), (11, 0, 2)],
};

pub fn of(version: Version) -> impl Iterator<Item = KnownBug> {
    let all = [
        MIRROR_MISSES_WRITES,
        MIRROR_ABORTS,
        MIRROR_DEADLOCKS,
        DISCARD_RACES,
        NBD_STOP_CRASHES,
        WRITE_ERROR_CRASHES,
        INACTIVE_DISKS_CRASH,
        JOB_END_RACES,
        SCSI_REQUEST_OVERFLOWS,
    ];
    all.into_iter().filter(move |bug| bug.affects(version))
}

impl KnownBug {
    pub(super) fn affects(&self, version: Version) -> bool {
        // Micro versions from 50 are development builds of the next release.
        let has_fix = |fix: &Version| {
            (fix.0, fix.1) == (version.0, version.1) && (fix.2..50).contains(&version.2)
        };
        let is_later = self.fixed.last().is_some_and(|fix| (version.0, version.1) > (fix.0, fix.1));
        version >= self.since && !is_later && !self.fixed.iter().any(has_fix)
    }

    /// Returns the first release after `version` that has the fix.
    pub fn next_fix(&self, version: Version) -> Option<Version> {
        self.fixed.iter().copied().find(|fix| *fix > version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirror_bug_affects_every_version_without_a_known_fix() {
        for version in [
            (8, 0, 0),
            (8, 2, 10),
            (9, 2, 4),
            (10, 0, 8),
            (10, 0, 92),
            (10, 1, 4),
            (10, 2, 1),
            (10, 2, 50),
        ] {
            assert!(MIRROR_MISSES_WRITES.affects(version), "{version:?}");
        }
        for version in [(7, 2, 22), (10, 0, 9), (10, 1, 5), (10, 2, 2), (11, 0, 0)] {
            assert!(!MIRROR_MISSES_WRITES.affects(version), "{version:?}");
        }
    }

    #[test]
    fn bugs_are_listed_only_for_affected_versions() {
        for (bug, affected, unaffected) in [
            (WRITE_ERROR_CRASHES, (8, 1, 0), (8, 0, 5)),
            (WRITE_ERROR_CRASHES, (8, 1, 1), (8, 1, 2)),
            (INACTIVE_DISKS_CRASH, (7, 2, 2), (7, 2, 3)),
            (INACTIVE_DISKS_CRASH, (8, 0, 0), (8, 1, 0)),
            (JOB_END_RACES, (7, 2, 22), (9, 0, 0)),
            (JOB_END_RACES, (8, 2, 2), (8, 2, 3)),
            (SCSI_REQUEST_OVERFLOWS, (10, 0, 10), (10, 0, 11)),
            (SCSI_REQUEST_OVERFLOWS, (10, 1, 5), (11, 1, 0)),
        ] {
            let is_listed = |version: Version| of(version).any(|it| it.effect == bug.effect);
            assert!(is_listed(affected), "{affected:?}: {}", bug.effect);
            assert!(!is_listed(unaffected), "{unaffected:?}: {}", bug.effect);
        }
    }
}
