//! Metrics of silent hosts, and of what is done about them.

use super::{counter, counters, gauge, gauges};
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry, Result};

const FINDINGS: [&str; 7] =
    ["suspect", "agent-down", "partitioned", "isolated", "dead", "unheard", "datastore-lost"];
const STEPS: [&str; 4] = ["judge_host", "fence_host", "confirm_fence", "declare_dead"];

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct AvailabilityMetrics {
    pub stalls: IntCounter,
    pub fence_commands_failed: IntCounter,
    found: IntGaugeVec,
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
                "Times that this leader stood still for seconds, and began all timers of silent hosts anew.",
            )?,
            fence_commands_failed: counter(
                registry,
                "berth_scheduler_fence_commands_failed_total",
                "Fence commands that did not switch their host off; the log says why. Raise an alarm.",
            )?,
            found: gauges(
                registry,
                "berth_scheduler_silent_hosts",
                "Hosts that are silent or lack a datastore for their runs, by what is the matter with them.",
                "finding",
                &FINDINGS,
            )?,
            steps: counters(
                registry,
                "berth_scheduler_incident_steps_total",
                "Findings, fences and proofs that this leader has recorded.",
                "step",
                &STEPS,
            )?,
            brakes: gauge(
                registry,
                "berth_scheduler_brakes",
                "Clusters in which so many hosts fell silent at once that nothing is started elsewhere. \
                 Raise an alarm.",
            )?,
            recovering: gauge(
                registry,
                "berth_scheduler_recovering_container_vms",
                "Container VMs that were lost with their host and do not run again yet.",
            )?,
        })
    }

    pub fn hosts_found(&self, finding: &str, count: usize) {
        self.found.with_label_values(&[finding]).set(whole(count));
    }

    /// `step` is the name of the command.
    pub fn step_taken(&self, step: &str) {
        self.steps.with_label_values(&[step]).inc();
    }

    pub fn stands(&self, brakes: usize, recovering: usize) {
        self.brakes.set(whole(brakes));
        self.recovering.set(whole(recovering));
    }
}

fn whole(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
