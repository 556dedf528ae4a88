//! Tracks which replicas are low on disk space.
//!
//! A replica stops when its disk is full. Commands that can wait are therefore refused on a replica
//! that is low on space. They are refused on all replicas if the voters with enough space would not
//! form a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::options::ReplicaId;

/// Time after which a peer's report of low disk space is ignored, unless the peer repeats it.
const REPORT_TTL: Duration = Duration::from_secs(10);

/// The replicas that have reported low disk space.
#[derive(Debug, Default)]
pub(crate) struct DiskSpaceReports {
    /// Whether this replica's own disk is nearly full.
    pub(crate) is_local_low: bool,
    /// Peers that reported low disk space, with the time of each report.
    peers: BTreeMap<ReplicaId, Instant>,
}

impl DiskSpaceReports {
    pub(crate) fn record_report(&mut self, peer: ReplicaId, is_low: bool, at: Instant) {
        if is_low {
            self.peers.insert(peer, at);
        } else {
            self.peers.remove(&peer);
        }
    }

    /// Returns whether non-urgent commands must be refused for lack of disk space.
    pub(crate) fn is_short(&self, voters: &BTreeSet<ReplicaId>, now: Instant) -> bool {
        let is_low = |id: &&ReplicaId| {
            let reported_at = self.peers.get(id);
            reported_at.is_some_and(|at| now.saturating_duration_since(*at) <= REPORT_TTL)
        };
        let low = voters.iter().filter(is_low).count();
        self.is_local_low || low > 0 && voters.len() - low <= voters.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_on_peers_counts_only_when_quorum_is_at_risk() {
        let now = crate::clock::now();
        let voters = BTreeSet::from([1, 2, 3]);
        let mut reports = DiskSpaceReports::default();
        assert!(!reports.is_short(&voters, now));
        reports.record_report(2, true, now);
        reports.record_report(4, true, now);
        assert!(!reports.is_short(&voters, now), "a non-voter's disk report is ignored");
        reports.record_report(3, true, now);
        assert!(reports.is_short(&voters, now));
        assert!(!reports.is_short(&voters, now + 2 * REPORT_TTL));
        reports.record_report(3, false, now);
        assert!(!reports.is_short(&voters, now));
        reports.is_local_low = true;
        assert!(reports.is_short(&voters, now));
    }
}
