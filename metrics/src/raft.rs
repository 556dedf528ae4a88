//! Metrics of one Raft replica: `berth_raft_*`.
//!
//! Guarantees: label values come from small fixed sets, so the number of series does not grow with
//! the fleet.
//!
//! Does not: label by peer or by group. A process runs one group.

use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    Result,
};

/// Handles of one replica's metrics. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RaftMetrics {
    role: IntGaugeVec,
    pub term: IntGauge,
    pub leader_changes: IntCounter,
    pub commit_index: IntGauge,
    pub applied_index: IntGauge,
    pub last_index: IntGauge,
    pub in_flight: IntGauge,
    pub proposals_applied: IntCounter,
    pub proposals_full: IntCounter,
    pub proposals_no_leader: IntCounter,
    pub proposals_unknown: IntCounter,
    pub proposals_stopped: IntCounter,
    pub proposals_too_large: IntCounter,
    pub proposals_low_space: IntCounter,
    pub proposals_forwarded: IntCounter,
    pub reads_confirmed: IntCounter,
    pub reads_failed: IntCounter,
    pub fsync_seconds: Histogram,
    pub write_entries: Histogram,
    pub entry_commands: Histogram,
    pub log_bytes: IntGauge,
    /// Snapshots that this replica created.
    pub snapshots_made: IntCounter,
    pub snapshots_sent: IntCounter,
    pub snapshots_received: IntCounter,
    pub snapshots_failed: IntCounter,
    pub snapshot_bytes: IntGauge,
    pub messages_sent: IntCounter,
    pub messages_received: IntCounter,
    pub messages_dropped: IntCounter,
    pub peers_connected: IntGauge,
    pub loop_stalls: IntCounter,
    pub clock_ahead_seconds: IntGauge,
    pub loop_seconds: Histogram,
    pub state_hashes_compared: IntCounter,
    pub state_hash_mismatches: IntCounter,
}

/// Values of the label `role`.
const ROLES: [&str; 4] = ["leader", "follower", "candidate", "learner"];

impl RaftMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<Self> {
        let proposals = counters(
            registry,
            "berth_raft_proposals_total",
            "Commands proposed through this replica. `outcome` is `applied`, `full` (too many in \
             flight), `no_leader`, `unknown` (may or may not be committed), `stopped`, `too_large` \
             or `low_space`.",
            "outcome",
        )?;
        let reads = counters(
            registry,
            "berth_raft_reads_total",
            "Linearizable reads through this replica. `outcome` is `confirmed` or `failed`.",
            "outcome",
        )?;
        let snapshots = counters(
            registry,
            "berth_raft_snapshots_total",
            "Snapshots of the state machine. `event` is `made`, `sent`, `received` or `failed`.",
            "event",
        )?;
        let messages = counters(
            registry,
            "berth_raft_messages_total",
            "Raft messages between this replica and its peers. `event` is `sent`, `received` or \
             `dropped`.",
            "event",
        )?;
        let role = IntGaugeVec::new(
            Opts::new(
                "berth_raft_role",
                "1 for this replica's current role, 0 for the other \
                 roles.",
            ),
            &["role"],
        )?;
        crate::register(registry, role.clone())?;
        let metrics = Self {
            role,
            term: gauge(registry, "berth_raft_term", "Current Raft term.")?,
            leader_changes: counter(
                registry,
                "berth_raft_leader_changes_total",
                "Leader changes that this replica observed.",
            )?,
            commit_index: gauge(
                registry,
                "berth_raft_commit_index",
                "Highest committed log \
                 index.",
            )?,
            applied_index: gauge(
                registry,
                "berth_raft_applied_index",
                "Highest applied log \
                 index.",
            )?,
            last_index: gauge(registry, "berth_raft_last_index", "Index of the last log entry.")?,
            in_flight: gauge(
                registry,
                "berth_raft_proposals_in_flight",
                "Commands proposed through this replica that are waiting for their outcome.",
            )?,
            proposals_applied: proposals.with_label_values(&["applied"]),
            proposals_full: proposals.with_label_values(&["full"]),
            proposals_no_leader: proposals.with_label_values(&["no_leader"]),
            proposals_unknown: proposals.with_label_values(&["unknown"]),
            proposals_stopped: proposals.with_label_values(&["stopped"]),
            proposals_too_large: proposals.with_label_values(&["too_large"]),
            proposals_low_space: proposals.with_label_values(&["low_space"]),
            proposals_forwarded: counter(
                registry,
                "berth_raft_proposals_forwarded_total",
                "Commands that this replica forwarded to the leader.",
            )?,
            reads_confirmed: reads.with_label_values(&["confirmed"]),
            reads_failed: reads.with_label_values(&["failed"]),
            fsync_seconds: histogram(
                registry,
                "berth_raft_fsync_seconds",
                "Duration in seconds of one synchronous write to the Raft log.",
                prometheus::exponential_buckets(0.0001, 2.0, 14)?,
            )?,
            write_entries: histogram(
                registry,
                "berth_raft_write_entries",
                "Log entries per synchronous write.",
                prometheus::exponential_buckets(1.0, 2.0, 9)?,
            )?,
            entry_commands: histogram(
                registry,
                "berth_raft_entry_commands",
                "Commands batched into one log entry.",
                prometheus::exponential_buckets(1.0, 2.0, 10)?,
            )?,
            log_bytes: gauge(registry, "berth_raft_log_bytes", "Raft log size on disk in bytes.")?,
            snapshots_made: snapshots.with_label_values(&["made"]),
            snapshots_sent: snapshots.with_label_values(&["sent"]),
            snapshots_received: snapshots.with_label_values(&["received"]),
            snapshots_failed: snapshots.with_label_values(&["failed"]),
            snapshot_bytes: gauge(
                registry,
                "berth_raft_snapshot_bytes",
                "Size in bytes of the newest snapshot on disk.",
            )?,
            messages_sent: messages.with_label_values(&["sent"]),
            messages_received: messages.with_label_values(&["received"]),
            messages_dropped: messages.with_label_values(&["dropped"]),
            peers_connected: gauge(
                registry,
                "berth_raft_peers_connected",
                "Other replicas that this replica is connected to.",
            )?,
            loop_stalls: counter(
                registry,
                "berth_raft_loop_stalls_total",
                "Times that the replica's event loop ran more than three ticks late.",
            )?,
            clock_ahead_seconds: gauge(
                registry,
                "berth_raft_clock_ahead_seconds",
                "Seconds by which this machine's clock is ahead of the clocks of most schedulers, \
                 or 0 if it is within a minute.",
            )?,
            loop_seconds: histogram(
                registry,
                "berth_raft_loop_seconds",
                "Duration in seconds of one iteration of the replica's event loop, excluding \
                 waiting.",
                prometheus::exponential_buckets(0.0001, 4.0, 9)?,
            )?,
            state_hashes_compared: counter(
                registry,
                "berth_raft_state_hashes_compared_total",
                "Comparisons of this replica's state hash with the leader's.",
            )?,
            state_hash_mismatches: counter(
                registry,
                "berth_raft_state_hash_mismatches_total",
                "Times that this replica's state hash differed from the leader's. The replica \
                 stops after a mismatch.",
            )?,
        };
        metrics.set_role("follower");
        Ok(metrics)
    }

    /// Sets the replica's role: `leader`, `follower`, `candidate` or `learner`.
    pub fn set_role(&self, role: &str) {
        for known in ROLES {
            self.role.with_label_values(&[known]).set(i64::from(known == role));
        }
    }
}

fn gauge(registry: &Registry, name: &str, help: &str) -> Result<IntGauge> {
    let gauge = IntGauge::new(name, help)?;
    crate::register(registry, gauge.clone())?;
    Ok(gauge)
}

fn counter(registry: &Registry, name: &str, help: &str) -> Result<IntCounter> {
    let counter = IntCounter::new(name, help)?;
    crate::register(registry, counter.clone())?;
    Ok(counter)
}

fn counters(registry: &Registry, name: &str, help: &str, label: &str) -> Result<IntCounterVec> {
    let counters = IntCounterVec::new(Opts::new(name, help), &[label])?;
    crate::register(registry, counters.clone())?;
    Ok(counters)
}

fn histogram(registry: &Registry, name: &str, help: &str, buckets: Vec<f64>) -> Result<Histogram> {
    let histogram = Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))?;
    crate::register(registry, histogram.clone())?;
    Ok(histogram)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_metrics_have_name_prefix_and_register_only_once() {
        let registry = Registry::new();
        let metrics = RaftMetrics::register(&registry).unwrap();
        assert!(RaftMetrics::register(&registry).is_err());
        metrics.set_role("leader");
        let families = registry.gather();
        assert!(families.len() > 20);
        for family in &families {
            assert!(family.name().starts_with("berth_raft_"), "{}", family.name());
        }
    }

    #[test]
    fn only_current_raft_role_gauge_is_set() {
        let metrics = RaftMetrics::register(&Registry::new()).unwrap();
        metrics.set_role("leader");
        metrics.set_role("candidate");
        let roles: Vec<i64> =
            ROLES.iter().map(|role| metrics.role.with_label_values(&[role]).get()).collect();
        assert_eq!(roles, [0, 0, 1, 0]);
    }
}
