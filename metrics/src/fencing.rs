//! A node's high availability metrics: the activity of its keeper, its reads of other hosts' leases
//! as a witness, and its connectivity. The keeper serves no metrics itself, so the node exports
//! them.
//!
//! Guarantees: no label identifies a host or a container.

use crate::node::{counter, gauge, gauges};
use prometheus::{IntCounter, IntGauge, IntGaugeVec, Registry};

#[doc(hidden)]
pub use crate::compat::in_fencing::*;

/// Values of the `standing` label of `berth_node_standing`: a host's own view of its connectivity.
/// The series of the current state is 1 and the others are 0.
pub const CONNECTIVITY_STATES: [&str; 3] = ["connected", "partitioned", "isolated"];

#[derive(Clone)]
pub struct FencingMetrics {
    standing: IntGaugeVec,
    pub strong: IntGauge,
    pub frozen: IntGauge,
    freezes: IntCounter,
    kills: IntCounter,
    fences_completed: IntCounter,
    pub watched: IntGauge,
    pub fences_written: IntCounter,
    pub witness_failures: IntCounter,
    /// Resource usage reports sent to the leader.
    pub usage_told: IntCounter,
    pub locks_tested: IntCounter,
}

impl FencingMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<FencingMetrics, prometheus::Error> {
        let metrics = FencingMetrics {
            standing: gauges(
                registry,
                "berth_node_standing",
                "1 for this host's current connectivity, 0 for the others. `standing` is \
                 `connected` (reaches a leader), `partitioned` (reaches others but no leader) or \
                 `isolated` (reaches none).",
                &["standing"],
            )?,
            strong: gauge(
                registry,
                "berth_node_fences_strong",
                "1 if a watchdog resets this host when its keeper fails, otherwise 0.",
            )?,
            frozen: gauge(
                registry,
                "berth_node_keeper_frozen_vms",
                "Container VMs that the keeper has frozen because it could not renew a lease.",
            )?,
            freezes: counter(
                registry,
                "berth_node_keeper_freezes_total",
                "Container VMs that the keeper froze because a lease was about to expire.",
            )?,
            kills: counter(
                registry,
                "berth_node_keeper_kills_total",
                "Container VMs that the keeper killed.",
            )?,
            fences_completed: counter(
                registry,
                "berth_node_keeper_fences_obeyed_total",
                "Fences that the keeper completed: none of the fenced runs was left on this host.",
            )?,
            watched: gauge(
                registry,
                "berth_node_witness_leases",
                "Leases of other hosts that this host watches as a witness for the leader.",
            )?,
            fences_written: counter(
                registry,
                "berth_node_witness_fences_written_total",
                "Fences for other hosts that this host wrote to datastores.",
            )?,
            witness_failures: counter(
                registry,
                "berth_node_witness_failures_total",
                "Failed attempts to read another host's lease or to write its fence.",
            )?,
            usage_told: counter(
                registry,
                "berth_node_usage_reports_total",
                "Reports of container VM resource usage sent to the leader.",
            )?,
            locks_tested: counter(
                registry,
                "berth_node_lock_probes_total",
                "Probes of another host's lock on a datastore.",
            )?,
        };
        metrics.set_connectivity(CONNECTIVITY_STATES[0]);
        Ok(metrics)
    }

    /// Sets the host's connectivity state, which must be one of [`CONNECTIVITY_STATES`].
    pub fn set_connectivity(&self, standing: &str) {
        for each in CONNECTIVITY_STATES {
            self.standing.with_label_values(&[each]).set(i64::from(each == standing));
        }
    }

    /// Sets the counters of frozen VMs, killed VMs and completed fences to the totals that the
    /// keeper process has counted since it started.
    pub fn keeper_counted(&self, freezes: u64, kills: u64, fences_completed: u64) {
        for (counter, count) in [
            (&self.freezes, freezes),
            (&self.kills, kills),
            (&self.fences_completed, fences_completed),
        ] {
            // A reported total below the exported counter means that the keeper has restarted, so
            // restart the counter too.
            if count < counter.get() {
                counter.reset();
            }
            counter.inc_by(count - counter.get());
        }
    }
}
