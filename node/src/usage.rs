//! Measures the resource usage of each run, for the leader's load balancing.
//!
//! A run is reported once it has two samples. CPU usage is the mean between them, and memory is the
//! hypervisor's usage at the second.

use crate::agent::ListRuns;
use crate::keeper::decide::RunId;
use crate::mailbox::Mailbox;
use crate::session::{LeaderContact, SendObservations};
use berth_metrics::fencing::FencingMetrics;
use berth_model::session::FromNode;
use berth_model::{ContainerId, MilliCpus, Resources};
use berth_node_base::clock::{Millis, since_boot_ms};
use berth_node_hypervisor::ProcessUsage;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

const PERIOD: Duration = Duration::from_secs(10);

/// One usage sample.
#[derive(Default)]
struct UsageSample {
    at: Millis,
    runs: BTreeMap<RunId, ProcessUsage>,
}

/// Measures the runs' resource usage for as long as the agent runs. It continues without a leader,
/// so that a new leader gets CPU usage at once instead of after two samples.
pub async fn run(
    contact: watch::Receiver<LeaderContact>,
    agent: Mailbox<ListRuns>,
    session: Mailbox<SendObservations>,
    metrics: FencingMetrics,
) {
    let mut clock = tokio::time::interval(PERIOD);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut before = UsageSample::default();
    loop {
        clock.tick().await;
        let Some(handles) = agent.ask(ListRuns).await else { return };
        let runs = handles.into_iter().filter_map(|run| {
            let (container, epoch) = (run.settings().container, run.settings().epoch);
            Some((RunId { container, epoch }, run.usage()?))
        });
        let now = UsageSample { at: since_boot_ms(), runs: runs.collect() };
        let used = between(&before, &now);
        let runs = used.len();
        if contact.borrow().watch.is_some() && session.post(SendObservations(FromNode::Usage(used)))
        {
            tracing::debug!(runs, "usage reported");
            metrics.usage_told.inc();
        }
        before = now;
    }
}

fn between(before: &UsageSample, now: &UsageSample) -> Vec<(ContainerId, Resources)> {
    let period_ms = u128::from(now.at.saturating_sub(before.at).max(1));
    let used = |(id, usage): (&RunId, &ProcessUsage)| {
        let spent = usage.cpu.checked_sub(before.runs.get(id)?.cpu)?;
        let cpu = MilliCpus(u64::try_from(spent.as_micros() / period_ms).ok()?);
        Some((id.container, Resources { cpu, memory: usage.resident }))
    };
    now.runs.iter().filter_map(used).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_host::container;
    use berth_model::{Bytes, Epoch};

    #[test]
    fn cpu_usage_is_mean_between_two_samples_of_same_run() {
        let measured = |at, runs: [(u8, u64, u64); 2]| {
            let run = |(number, epoch, seconds)| {
                let (cpu, resident) = (Duration::from_secs(seconds), Bytes::mib(seconds));
                let id = RunId { container: container(number), epoch: Epoch(epoch) };
                (id, ProcessUsage { cpu, resident })
            };
            UsageSample { at, runs: runs.map(run).into() }
        };
        let before = measured(5_000, [(1, 1, 100), (2, 1, 1)]);
        let now = measured(15_000, [(1, 1, 115), (2, 2, 3)]);
        let used = Resources { cpu: MilliCpus(1500), memory: Bytes::mib(115) };
        assert_eq!(between(&before, &now), [(container(1), used)]);
    }
}
