//! A scheduler's metrics other than Raft's: `berth_scheduler_*` and `berth_actor_mailbox_*`.
//!
//! Guarantees: label values come from small fixed sets, and their series exist from startup. No
//! label identifies a host, an endpoint or a container VM, so the number of series does not grow
//! with the fleet. Datastores are the exception, because an operator must know which datastore
//! needs attention.

mod availability;
mod datastores;
mod migrations;
mod placer;

pub use availability::AvailabilityMetrics;
pub use datastores::DatastoreMetrics;
pub use migrations::MigrationMetrics;
use placer::GaugeShare;
pub use placer::{PlacementOutcomes, PlacerMetrics};
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry, Result,
};

/// Handles of one scheduler's metrics. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SchedulerMetrics {
    placements: IntCounterVec,
    refusals: IntCounterVec,
    decisions: HistogramVec,
    commits: HistogramVec,
    submits: IntCounterVec,
    container_vms: IntGaugeVec,
    hosts: IntGaugeVec,
    /// Number of container VMs for which the scheduler has not yet chosen a datastore or a host.
    pub pending: IntGauge,
    pub node_sessions: IntGauge,
    sessions_ended: IntCounterVec,
    pub registrations_refused: IntCounter,
    pub registrations_redirected: IntCounter,
    pub handshakes_failed: IntCounter,
    pub assignments: IntCounter,
    /// Number of times that a node was sent its full list of container VMs instead of only the
    /// changes.
    pub assignments_whole: IntCounter,
    pub reports: IntCounter,
    pub hosts_silenced: IntCounter,
    /// Hosts that have not yet reported their VMs after the cell was restored from a backup. Until
    /// all have, no VM is started, stopped or deleted.
    pub hosts_awaited: IntGauge,
    pub datastores: DatastoreMetrics,
    pub availability: AvailabilityMetrics,
    pub migrations: MigrationMetrics,
    pub apply_seconds: Histogram,
    pub plan_seconds: Histogram,
    sync_seconds: Histogram,
    conflicts: IntCounterVec,
    pub plan_disagreements: IntCounter,
    placement_decisions: IntCounter,
    placement_outcomes: IntCounterVec,
    placement_requests: IntCounterVec,
    placement_seconds: Histogram,
    placement_turn_seconds: Histogram,
    placement_queue: IntGauge,
    placement_commands: IntGauge,
    mailbox: IntGaugeVec,
    mailbox_dropped: IntCounterVec,
}

/// Values of the `outcome` label for placement decisions about container VMs.
const PLACEMENTS: [&str; 5] = ["datastore", "host", "displace", "nowhere", "rejected"];
/// Values of the `filter` label: the placement filters that can reject a host.
const FILTERS: [&str; 7] =
    ["availability", "rules", "capacity", "datastores", "networks", "quota", "admission"];
/// Values of the `step` label: whether a placement decision chooses the datastore or the host.
const STEPS: [&str; 2] = ["datastore", "host"];
/// Values of the `origin` label: the components that propose commands.
const ORIGINS: [&str; 5] = ["client", "planner", "placer", "dispatcher", "bootstrap"];
/// Values of the `planner` label of the placement conflict counter: whether the decision placed a
/// container VM (`container_vms`) or a reservation (`placements`).
const PLANNERS: [&str; 2] = ["container_vms", "placements"];
/// Values of the `outcome` label for each item of a placement request. In this order, they mean
/// that capacity was reserved, that a dry run found a host, or that the item was refused.
const PLACEMENT_OUTCOMES: [&str; 3] = ["held", "told", "refused"];
/// Values of the `outcome` label for whole placement requests.
const PLACEMENT_REQUESTS: [&str; 8] =
    ["answered", "rejected", "full", "no_leader", "unknown", "too_large", "stopped", "low_space"];
/// Values of the `outcome` label for submitted client commands.
const SUBMITS: [&str; 8] =
    ["accepted", "rejected", "full", "no_leader", "unknown", "stopped", "too_large", "low_space"];
/// Values of the `state` label for container VMs.
const VM_STATES: [&str; 7] =
    ["pending", "created", "waiting", "starting", "running", "exited", "removing"];
/// Values of the `state` label for hosts.
const HOST_STATES: [&str; 3] = ["connected", "silent", "maintenance"];
/// Values of the `reason` label: why a node session ended.
const SESSION_END_REASONS: [&str; 5] = ["closed", "broken", "replaced", "redirected", "silent"];
/// Values of the `actor` label for mailbox metrics.
const ACTORS: [&str; 2] = ["dispatcher", "node_session"];

impl SchedulerMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<Self> {
        let metrics = Self {
            placements: counters(
                registry,
                "berth_scheduler_placements_total",
                "Placement decisions for container VMs by this leader's planner. `outcome` is \
                 `datastore` or `host` (one was chosen), `displace` (other container VMs are \
                 preempted), `nowhere` (no placement found) or `rejected` (refused when applied).",
                "outcome",
                &PLACEMENTS,
            )?,
            refusals: counters(
                registry,
                "berth_scheduler_refusals_total",
                "Hosts ruled out in decisions that found no placement. `filter` is the placement \
                 filter that ruled the host out.",
                "filter",
                &FILTERS,
            )?,
            decisions: histograms(
                registry,
                "berth_scheduler_decision_seconds",
                "Seconds from when a container VM needs a placement until this replica applies the \
                 decision. `step` is the choice: `datastore` or `host`.",
                "step",
                &STEPS,
            )?,
            commits: histograms(
                registry,
                "berth_scheduler_commit_seconds",
                "Seconds from proposing a command to receiving its result. `origin` is the \
                 component that proposed it.",
                "origin",
                &ORIGINS,
            )?,
            submits: counters(
                registry,
                "berth_scheduler_submits_total",
                "Client commands submitted through this replica, by outcome. `full` means too many \
                 in flight, and `unknown` means that the command may or may not be committed.",
                "outcome",
                &SUBMITS,
            )?,
            container_vms: gauges(
                registry,
                "berth_scheduler_container_vms",
                "Container VMs in the cell, by state.",
                "state",
                &VM_STATES,
            )?,
            hosts: gauges(
                registry,
                "berth_scheduler_hosts",
                "Hosts in the cell. `state` is `connected`, `silent` (unresponsive) or \
                 `maintenance`. A host in maintenance is also counted as connected or silent.",
                "state",
                &HOST_STATES,
            )?,
            pending: gauge(
                registry,
                "berth_scheduler_pending",
                "Container VMs waiting for a datastore or a host.",
            )?,
            node_sessions: gauge(
                registry,
                "berth_scheduler_node_sessions",
                "Nodes that have a session with this replica.",
            )?,
            sessions_ended: counters(
                registry,
                "berth_scheduler_node_sessions_ended_total",
                "Node sessions with this replica that ended. `reason` is `closed`, `broken` \
                 (connection or protocol error), `replaced` (by a newer session), `redirected` (to \
                 another replica) or `silent` (the node was unresponsive).",
                "reason",
                &SESSION_END_REASONS,
            )?,
            registrations_refused: counter(
                registry,
                "berth_scheduler_registrations_refused_total",
                "Node registrations that were rejected.",
            )?,
            registrations_redirected: counter(
                registry,
                "berth_scheduler_registrations_redirected_total",
                "Node registrations redirected to another replica.",
            )?,
            handshakes_failed: counter(
                registry,
                "berth_scheduler_node_handshakes_failed_total",
                "Connections to the listener for nodes that ended before a registration.",
            )?,
            assignments: counter(
                registry,
                "berth_scheduler_assignments_total",
                "Assignments sent to nodes.",
            )?,
            assignments_whole: counter(
                registry,
                "berth_scheduler_assignments_whole_total",
                "Assignments sent in full instead of as a difference.",
            )?,
            reports: counter(
                registry,
                "berth_scheduler_reports_total",
                "Node reports committed to the log.",
            )?,
            hosts_silenced: counter(
                registry,
                "berth_scheduler_hosts_silenced_total",
                "Times that this leader marked a host as unresponsive after a timeout.",
            )?,
            hosts_awaited: gauge(
                registry,
                "berth_scheduler_hosts_awaited",
                "Hosts that have not answered the roll call after a restore. While this is above \
                 0, nothing is started, stopped or deleted.",
            )?,
            datastores: DatastoreMetrics::register(registry)?,
            availability: AvailabilityMetrics::register(registry)?,
            migrations: MigrationMetrics::register(registry)?,
            apply_seconds: histogram(
                registry,
                "berth_scheduler_apply_seconds",
                "Seconds to apply one command to the replicated state.",
                prometheus::exponential_buckets(0.000_001, 4.0, 10)?,
            )?,
            plan_seconds: histogram(
                registry,
                "berth_scheduler_plan_seconds",
                "Seconds to compute one plan.",
                prometheus::exponential_buckets(0.000_01, 4.0, 10)?,
            )?,
            sync_seconds: histogram(
                registry,
                "berth_scheduler_mirror_sync_seconds",
                "Seconds to update a planner's placement index to the newest state.",
                prometheus::exponential_buckets(0.000_001, 4.0, 12)?,
            )?,
            conflicts: counters(
                registry,
                "berth_scheduler_plan_conflicts_total",
                "Placement decisions rejected because of a concurrent change. Each is retried. \
                 `planner` is `container_vms` or `placements` (reservations).",
                "planner",
                &PLANNERS,
            )?,
            plan_disagreements: counter(
                registry,
                "berth_scheduler_plan_disagreements_total",
                "Placement decisions that validation rejected although nothing had changed. Each \
                 is a bug in berth.",
            )?,
            placement_decisions: counter(
                registry,
                "berth_scheduler_placement_decisions_total",
                "Decisions that this replica made on items of placement requests, including \
                 retries.",
            )?,
            placement_outcomes: counters(
                registry,
                "berth_scheduler_placement_items_total",
                "Items of placement requests with a final decision on this replica. `outcome` is \
                 `held` (reserved), `told` (returned by a dry run) or `refused`.",
                "outcome",
                &PLACEMENT_OUTCOMES,
            )?,
            placement_requests: counters(
                registry,
                "berth_scheduler_placement_requests_total",
                "Placement requests through this replica, by outcome. `full` means too many in \
                 flight, and `unknown` means that the request may or may not be committed.",
                "outcome",
                &PLACEMENT_REQUESTS,
            )?,
            placement_seconds: histogram(
                registry,
                "berth_scheduler_placement_request_seconds",
                "Seconds from receiving a placement request to its response.",
                prometheus::exponential_buckets(0.000_25, 2.0, 16)?,
            )?,
            placement_turn_seconds: histogram(
                registry,
                "berth_scheduler_placement_turn_seconds",
                "Seconds for one round of decisions over the queued placement requests.",
                prometheus::exponential_buckets(0.000_01, 4.0, 10)?,
            )?,
            placement_queue: gauge(
                registry,
                "berth_scheduler_placement_queue_items",
                "Items of placement requests waiting for a decision on this replica.",
            )?,
            placement_commands: gauge(
                registry,
                "berth_scheduler_placement_commands",
                "Commands with placement decisions that this replica has proposed and that are \
                 still in flight.",
            )?,
            mailbox: gauges(
                registry,
                "berth_actor_mailbox_messages",
                "Messages queued in the mailboxes of a scheduler's actors, by actor type.",
                "actor",
                &ACTORS,
            )?,
            mailbox_dropped: counters(
                registry,
                "berth_actor_mailbox_dropped_total",
                "Messages dropped because the mailbox was full or the actor had stopped, by actor \
                 type.",
                "actor",
                &ACTORS,
            )?,
        };
        Ok(metrics)
    }

    /// Counts a placement decision. `outcome` is `datastore`, `host`, `displace`, `nowhere` or
    /// `rejected`.
    pub fn placed(&self, outcome: &str) {
        self.placements.with_label_values(&[outcome]).inc();
    }

    /// Counts the hosts that a placement filter rejected. `filter` is its name in `berth_model`.
    pub fn refused(&self, filter: &str, hosts: u64) {
        self.refusals.with_label_values(&[filter]).inc_by(hosts);
    }

    /// Records the time from when a container VM needs a placement until the decision is applied.
    /// `step` says whether the decision chose the `datastore` or the `host`.
    pub fn decided(&self, step: &str, seconds: f64) {
        self.decisions.with_label_values(&[step]).observe(seconds);
    }

    /// Counts placement decisions that were rejected because the cell's state changed concurrently.
    /// `planner` is `container_vms`, or `placements` for reservations.
    pub fn conflicts(&self, planner: &str, count: u64) {
        if count > 0 {
            self.conflicts.with_label_values(&[planner]).inc_by(count);
        }
    }

    pub fn mirror_synced(&self, seconds: f64) {
        self.sync_seconds.observe(seconds);
    }

    /// Returns the metric handles for one placement worker.
    pub fn placer(&self) -> PlacerMetrics {
        let outcome = |outcome| self.placement_outcomes.with_label_values(&[outcome]);
        let request = |outcome| self.placement_requests.with_label_values(&[outcome]);
        PlacerMetrics {
            decisions: self.placement_decisions.clone(),
            outcomes: PLACEMENT_OUTCOMES.map(outcome),
            requests: PLACEMENT_REQUESTS.map(request),
            seconds: self.placement_seconds.clone(),
            turn_seconds: self.placement_turn_seconds.clone(),
            sync_seconds: self.sync_seconds.clone(),
            queue: GaugeShare::of(&self.placement_queue),
            commands: GaugeShare::of(&self.placement_commands),
        }
    }

    /// Records the time from proposing a Raft command to receiving its result. `origin` is the
    /// proposing component: `client`, `planner`, `placer`, `dispatcher` or `bootstrap`.
    pub fn committed(&self, origin: &str, seconds: f64) {
        self.commits.with_label_values(&[origin]).observe(seconds);
    }

    /// Counts a submitted client command. `outcome` is `accepted`, `rejected`, `full`, `no_leader`,
    /// `unknown`, `stopped`, `too_large` or `low_space`.
    pub fn submitted(&self, outcome: &str) {
        self.submits.with_label_values(&[outcome]).inc();
    }

    /// Sets the number of container VMs in `state`, which is the state's name in `berth_model`.
    pub fn set_container_vms(&self, state: &str, count: u64) {
        self.container_vms
            .with_label_values(&[state])
            .set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Sets the number of hosts in `state`: `connected`, `silent` or `maintenance`.
    pub fn set_hosts(&self, state: &str, count: u64) {
        self.hosts.with_label_values(&[state]).set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Counts an ended node session. `reason` is `closed`, `broken`, `replaced`, `redirected` or
    /// `silent`.
    pub fn session_ended(&self, reason: &str) {
        self.sessions_ended.with_label_values(&[reason]).inc();
    }

    /// Returns the mailbox length gauge and the dropped message counter of `actor`: `dispatcher` or
    /// `node_session`.
    pub fn mailbox(&self, actor: &str) -> (IntGauge, IntCounter) {
        (self.mailbox.with_label_values(&[actor]), self.mailbox_dropped.with_label_values(&[actor]))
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

fn histogram(registry: &Registry, name: &str, help: &str, buckets: Vec<f64>) -> Result<Histogram> {
    let histogram = Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))?;
    crate::register(registry, histogram.clone())?;
    Ok(histogram)
}

fn gauges(
    registry: &Registry,
    name: &str,
    help: &str,
    label: &str,
    values: &[&str],
) -> Result<IntGaugeVec> {
    let gauges = IntGaugeVec::new(Opts::new(name, help), &[label])?;
    crate::register(registry, gauges.clone())?;
    for value in values {
        gauges.with_label_values(&[value]).set(0);
    }
    Ok(gauges)
}

fn counters(
    registry: &Registry,
    name: &str,
    help: &str,
    label: &str,
    values: &[&str],
) -> Result<IntCounterVec> {
    let counters = IntCounterVec::new(Opts::new(name, help), &[label])?;
    crate::register(registry, counters.clone())?;
    for value in values {
        counters.with_label_values(&[value]).inc_by(0);
    }
    Ok(counters)
}

fn histograms(
    registry: &Registry,
    name: &str,
    help: &str,
    label: &str,
    values: &[&str],
) -> Result<HistogramVec> {
    let buckets = prometheus::exponential_buckets(0.000_5, 2.0, 15)?;
    let histograms = HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets), &[label])?;
    crate::register(registry, histograms.clone())?;
    for value in values {
        histograms.with_label_values(&[value]);
    }
    Ok(histograms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduler_series_exist_from_startup_and_register_only_once() {
        let registry = Registry::new();
        SchedulerMetrics::register(&registry).unwrap();
        assert!(SchedulerMetrics::register(&registry).is_err());
        let families = registry.gather();
        assert_eq!(families.len(), 47);
        for family in &families {
            let name = family.name();
            assert!(
                name.starts_with("berth_scheduler_") || name.starts_with("berth_actor_mailbox_")
            );
            assert!(!family.get_metric().is_empty(), "{name}");
        }
    }

    #[test]
    fn placement_requests_with_low_space_outcome_are_counted() {
        let registry = Registry::new();
        let metrics = SchedulerMetrics::register(&registry).unwrap();
        metrics.placer().answered("low_space", 0.1);
        let text = crate::exposition::text(&registry).unwrap();
        let line = r#"berth_scheduler_placement_requests_total{outcome="low_space"} 1"#;
        assert!(text.contains(line), "{text}");
    }
}
