//! What a node measures of its part in high availability: its keeper, its witness, how it stands.
//!
//! Promises: neither host nor container is a label. The keeper serves no metrics; its node shows them.

use crate::node::{counter, gauge, gauges};
use prometheus::{IntCounter, IntGauge, IntGaugeVec, Registry};

/// How a host stands, as the label `standing` names it; exactly one is 1.
pub const STANDINGS: [&str; 3] = ["connected", "partitioned", "isolated"];

#[derive(Clone)]
pub struct FencingMetrics {
    standing: IntGaugeVec,
    pub strong: IntGauge,
    pub frozen: IntGauge,
    freezes: IntCounter,
    kills: IntCounter,
    obeyed: IntCounter,
    pub watched: IntGauge,
    pub fences_written: IntCounter,
    pub witness_failures: IntCounter,
    pub usage_told: IntCounter,
    pub locks_tested: IntCounter,
}

impl FencingMetrics {
    /// Registers all of them; fails if the registry holds them already.
    pub fn register(registry: &Registry) -> Result<FencingMetrics, prometheus::Error> {
        let metrics = FencingMetrics {
            standing: gauges(
                registry,
                "berth_node_standing",
                "1 for how this host stands: with a leader, with others but no leader, or alone.",
                &["standing"],
            )?,
            strong: gauge(
                registry,
                "berth_node_fences_strong",
                "1 if a watchdog resets this host when its keeper fails.",
            )?,
            frozen: gauge(
                registry,
                "berth_node_keeper_frozen_vms",
                "Container VMs that the keeper holds frozen for want of a lease.",
            )?,
            freezes: counter(
                registry,
                "berth_node_keeper_freezes_total",
                "Container VMs that the keeper froze because a lease was about to end.",
            )?,
            kills: counter(
                registry,
                "berth_node_keeper_kills_total",
                "Container VMs that the keeper killed.",
            )?,
            obeyed: counter(
                registry,
                "berth_node_keeper_fences_obeyed_total",
                "Fences of which the keeper found no run left.",
            )?,
            watched: gauge(
                registry,
                "berth_node_witness_leases",
                "Leases of other hosts that this one reads for the leader.",
            )?,
            fences_written: counter(
                registry,
                "berth_node_witness_fences_written_total",
                "Fences for other hosts that this one put on datastores.",
            )?,
            witness_failures: counter(
                registry,
                "berth_node_witness_failures_total",
                "Attempts to read another host's lease or to write its fence that failed.",
            )?,
            usage_told: counter(
                registry,
                "berth_node_usage_reports_total",
                "Times that a leader was told what container VMs use.",
            )?,
            locks_tested: counter(
                registry,
                "berth_node_lock_probes_total",
                "Times that this host tested the lock of another on a datastore.",
            )?,
        };
        metrics.standing_is(STANDINGS[0]);
        Ok(metrics)
    }

    /// `standing` is one of [`STANDINGS`].
    pub fn standing_is(&self, standing: &str) {
        for each in STANDINGS {
            self.standing.with_label_values(&[each]).set(i64::from(each == standing));
        }
    }

    /// What the keeper counted since it began.
    pub fn keeper_counted(&self, freezes: u64, kills: u64, obeyed: u64) {
        for (counter, count) in
            [(&self.freezes, freezes), (&self.kills, kills), (&self.obeyed, obeyed)]
        {
            // Less than before: it is another keeper, and began anew.
            if count < counter.get() {
                counter.reset();
            }
            counter.inc_by(count - counter.get());
        }
    }
}
