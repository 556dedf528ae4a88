//! Metrics of unresponsive hosts, fencing and failover.

use super::{counter, counters, gauge, gauges};
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry, Result};

const DIAGNOSES: [&str; 7] =
    ["suspect", "agent-down", "partitioned", "isolated", "dead", "unheard", "datastore-lost"];
const STEPS: [&str; 4] = ["judge_host", "fence_host", "confirm_fence", "declare_dead"];

/// A scheduler's HA metrics. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AvailabilityMetrics {
    pub stalls: IntCounter,
    pub fence_commands_failed: IntCounter,
    hosts_by_diagnosis: IntGaugeVec,
    steps: IntCounterVec,
    brakes: IntGauge,
    recovering: IntGauge,
}

impl AvailabilityMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self> {
        Ok(Self {
            stalls: counter(
                registry,
                "berth_scheduler_leader_stalls_total",
                "Times that this leader stalled for seconds and restarted all timers for \
                 unresponsive hosts.",
            )?,
            fence_commands_failed: counter(
                registry,
                "berth_scheduler_fence_commands_failed_total",
                "Fence commands that failed to power off their host. The log has the reason. Alert \
                 when it rises.",
            )?,
            hosts_by_diagnosis: gauges(
                registry,
                "berth_scheduler_silent_hosts",
                "Hosts that are unresponsive or have lost a datastore. `finding` is the diagnosis: \
                 `suspect` (not known yet), `agent-down` (the keeper runs, the node does not), \
                 `partitioned` (reaches others but no leader), `isolated` (reaches none), `dead` \
                 (its leases expired, or it returned without its VMs), `unheard` (unresponsive for \
                 long, with unreadable leases) or `datastore-lost` (connected, but without a \
                 datastore that its runs use).",
                "finding",
                &DIAGNOSES,
            )?,
            steps: counters(
                registry,
                "berth_scheduler_incident_steps_total",
                "Incident steps that this leader recorded. `step` is the command: `judge_host` (a \
                 diagnosis), `fence_host`, `confirm_fence` or `declare_dead`.",
                "step",
                &STEPS,
            )?,
            brakes: gauge(
                registry,
                "berth_scheduler_brakes",
                "Clusters whose brake (HA circuit breaker) is engaged: so many hosts became \
                 unresponsive at once that failover is suspended. Alert when it is not 0.",
            )?,
            recovering: gauge(
                registry,
                "berth_scheduler_recovering_container_vms",
                "Container VMs that were lost with their host and are not running again yet.",
            )?,
        })
    }

    pub fn hosts_found(&self, finding: &str, count: usize) {
        self.hosts_by_diagnosis.with_label_values(&[finding]).set(saturating_i64(count));
    }

    /// Counts a recorded step of an HA incident. `step` is the command's name, such as
    /// `fence_host`.
    pub fn step_taken(&self, step: &str) {
        self.steps.with_label_values(&[step]).inc();
    }

    pub fn set_brakes_and_recovering(&self, brakes: usize, recovering: usize) {
        self.brakes.set(saturating_i64(brakes));
        self.recovering.set(saturating_i64(recovering));
    }
}

fn saturating_i64(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
