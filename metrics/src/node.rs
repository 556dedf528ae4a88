//! A node's own metrics: its session with the leader, its streams, datastores, images and switch.
//! Clones of the metric handles are cheap and update the same series.
//!
//! Guarantees: no label identifies a container. The metrics of single container VMs are in `vm`.

use crate::fencing::FencingMetrics;
use crate::renamed::{Renamed, STREAM_OPERATIONS};
use prometheus::{
    GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry,
};
use std::collections::BTreeMap;

/// Values of the `state` label: the states of the node's session with the leader. The series of the
/// current state is 1 and the others are 0.
pub const SESSION_STATES: [&str; 4] = ["waiting", "dialling", "registering", "registered"];
/// Values of the `kind` label of the metrics of streams opened to this node: the operation that a
/// stream carries.
pub const STREAM_KINDS: [&str; 21] = [
    "attach",
    "logs",
    "load",
    "signal",
    "resize",
    "stats",
    "exec",
    "errand",
    "freeze",
    "health",
    "disk_use",
    "save",
    "pull",
    "push",
    "make",
    "registry",
    "collect",
    "bring",
    "volumes",
    "nics",
    "migration",
];
/// Values of the `step` label: the actions that the node takes to make its container VMs match the
/// list that the leader assigned to it.
pub const STEPS: [&str; 10] = [
    "start",
    "stop",
    "freeze",
    "kill",
    "discard",
    "report_exit",
    "report_discarded",
    "receive",
    "settle_migration",
    "report_migration",
];
/// Values of the `way` label: the destinations of frames that the switch forwards.
pub const SWITCH_WAYS: [&str; 5] = ["cable", "host", "gateway", "answer", "uplink"];
/// Values of the `reason` label: why the switch drops a frame.
pub const SWITCH_LOSSES: [&str; 13] = [
    "unplugged",
    "tag",
    "malformed",
    "mac",
    "address",
    "receiver",
    "too_many",
    "full",
    "trust",
    "fragment",
    "refused",
    "connection_limit",
    "buffer_limit",
];

#[derive(Clone)]
pub struct NodeMetrics {
    session_state: IntGaugeVec,
    pub sessions_opened: IntCounter,
    pub sessions_lost: IntCounter,
    pub heartbeats: IntCounter,
    pub reports_pending: IntGauge,
    pub facts_reported: IntCounter,
    pub assignment_generation: IntGauge,
    /// Number of updates to the node's assignment (its list of container VMs to run) that the node
    /// applied.
    pub assignments_obeyed: IntCounter,
    assignments_refused: IntCounterVec,
    steps: IntCounterVec,
    pub discarded: IntCounter,
    streams_open: IntGaugeVec,
    streams_refused: IntCounterVec,
    image_loads: IntCounterVec,
    pub image_loads_running: IntGauge,
    pub image_load_seconds: Histogram,
    pub registry_received: IntCounter,
    pub registry_sent: IntCounter,
    pub images_collected: IntCounter,
    pub image_bytes_collected: IntCounter,
    datastore_reachable: IntGaugeVec,
    datastore_probe: GaugeVec,
    datastore_capacity: IntGaugeVec,
    datastore_free: IntGaugeVec,
    mailbox: IntGaugeVec,
    pub vms_bound: IntGauge,
    pub vms_grouped: IntGauge,
    pub shares: IntGauge,
    lease_kept: IntGaugeVec,
    pub keeper_connected: IntGauge,
    pub fencing: FencingMetrics,
    pub switch_connected: IntGauge,
    pub switch_generation: IntGauge,
    switch_frames: IntCounterVec,
    switch_dropped: IntCounterVec,
    pub switch_connections: IntGauge,
    pub switch_ports_unserved: IntGauge,
    pub switch_kernel_networks: IntGauge,
    pub switch_leases: IntGauge,
}

impl NodeMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<NodeMetrics, prometheus::Error> {
        let metrics = NodeMetrics {
            session_state: gauges(
                registry,
                "berth_node_session_state",
                "1 for the current state of the node's session with the leader, 0 for the other \
                 states.",
                &["state"],
            )?,
            sessions_opened: counter(
                registry,
                "berth_node_sessions_opened_total",
                "Sessions that a leader accepted.",
            )?,
            sessions_lost: counter(
                registry,
                "berth_node_sessions_lost_total",
                "Connections to schedulers that closed or failed, excluding redirects.",
            )?,
            heartbeats: counter(
                registry,
                "berth_node_heartbeats_total",
                "Heartbeats sent to the leader.",
            )?,
            reports_pending: gauge(
                registry,
                "berth_node_reports_pending",
                "Observations that the node has to report and that the leader has not acknowledged \
                 yet.",
            )?,
            facts_reported: counter(
                registry,
                "berth_node_facts_reported_total",
                "Reported observations that the leader acknowledged.",
            )?,
            assignment_generation: gauge(
                registry,
                "berth_node_assignment_generation",
                "Generation of the assignment that the node has applied.",
            )?,
            assignments_obeyed: counter(
                registry,
                "berth_node_assignments_obeyed_total",
                "Assignment updates that the node applied.",
            )?,
            assignments_refused: counters(
                registry,
                "berth_node_assignments_refused_total",
                "Assignment updates that the node refused. `reason` is `older` (a later generation \
                 was already applied) or `misfit` (the update does not fit the node's assignment, \
                 so the node requests a full one).",
                &["reason"],
            )?,
            steps: counters(
                registry,
                "berth_node_steps_total",
                "Actions that the node took to reconcile its container VMs with its assignment. \
                 `step` is the action.",
                &["step"],
            )?,
            discarded: counter(
                registry,
                "berth_node_containers_discarded_total",
                "Container VM directories deleted from datastores.",
            )?,
            streams_open: gauges(
                registry,
                "berth_node_streams_open",
                "Deprecated name of `berth_node_open_streams`.",
                &["kind"],
            )?,
            streams_refused: counters(
                registry,
                "berth_node_streams_refused_total",
                "Deprecated name of `berth_node_refused_streams_total`.",
                &["kind"],
            )?,
            image_loads: counters(
                registry,
                "berth_node_image_loads_total",
                "Image archives processed. `result` is `loaded` or `refused`.",
                &["result"],
            )?,
            image_loads_running: gauge(
                registry,
                "berth_node_image_loads_running",
                "Image archives that are being loaded.",
            )?,
            image_load_seconds: histogram(
                registry,
                "berth_node_image_load_seconds",
                "Seconds from receiving a complete image archive until its base disks are on the \
                 datastore.",
                prometheus::exponential_buckets(0.05, 2.0, 12)?,
            )?,
            registry_received: counter(
                registry,
                "berth_node_registry_received_bytes_total",
                "Bytes of layers pulled from registries, as transferred.",
            )?,
            registry_sent: counter(
                registry,
                "berth_node_registry_sent_bytes_total",
                "Bytes of layers pushed to registries, as transferred.",
            )?,
            images_collected: counter(
                registry,
                "berth_node_images_collected_total",
                "Unused images that garbage collection deleted from datastores.",
            )?,
            image_bytes_collected: counter(
                registry,
                "berth_node_image_bytes_collected_total",
                "Bytes freed by deleting unused images and layers.",
            )?,
            datastore_reachable: gauges(
                registry,
                "berth_node_datastore_reachable",
                "1 if the datastore is present and writable on this host, otherwise 0.",
                &["datastore"],
            )?,
            datastore_probe: {
                let probe = Opts::new(
                    "berth_node_datastore_probe_seconds",
                    "Duration in seconds of the latest small I/O probe of the datastore. While a \
                     probe hangs, the time elapsed so far.",
                );
                let probe = GaugeVec::new(probe, &["datastore"])?;
                crate::register(registry, probe.clone())?;
                probe
            },
            datastore_capacity: gauges(
                registry,
                "berth_node_datastore_capacity_bytes",
                "Size in bytes of the datastore's file system.",
                &["datastore"],
            )?,
            datastore_free: gauges(
                registry,
                "berth_node_datastore_free_bytes",
                "Free bytes in the datastore's file system.",
                &["datastore"],
            )?,
            mailbox: gauges(
                registry,
                "berth_node_mailbox_messages",
                "Messages queued in an actor's mailbox.",
                &["actor"],
            )?,
            vms_bound: gauge(
                registry,
                "berth_node_vms_bound",
                "Container VMs that are bound to NUMA nodes.",
            )?,
            vms_grouped: gauge(
                registry,
                "berth_node_vms_grouped",
                "Container VMs whose hypervisor process has its own cgroup.",
            )?,
            shares: gauge(
                registry,
                "berth_node_shares",
                "1 if this host enforces CPU shares between container VMs, otherwise 0.",
            )?,
            lease_kept: gauges(
                registry,
                "berth_node_lease_kept",
                "1 if the keeper renews this host's lease on the datastore in time, otherwise 0.",
                &["datastore"],
            )?,
            keeper_connected: gauge(
                registry,
                "berth_node_keeper_connected",
                "1 if this host's keeper responds to the node, otherwise 0.",
            )?,
            fencing: FencingMetrics::register(registry)?,
            switch_connected: gauge(
                registry,
                "berth_node_switch_connected",
                "1 if this host's switch responds to the node, otherwise 0.",
            )?,
            switch_generation: gauge(
                registry,
                "berth_node_switch_generation",
                "Generation of the network state that the switch has stored.",
            )?,
            switch_frames: counters(
                registry,
                "berth_node_switch_frames_total",
                "Deprecated name of `berth_node_switch_forwarded_frames_total`.",
                &["way"],
            )?,
            switch_dropped: counters(
                registry,
                "berth_node_switch_dropped_total",
                "Frames that the switch dropped. `reason` is `unplugged` (unknown NIC socket), \
                 `tag` (unknown VLAN tag), `malformed`, `mac` or `address` (spoofed source), \
                 `receiver` (no destination), `too_many` (a limit on the sender, such as the \
                 broadcast rate), `full` (the receiving VM's queue is full), `trust` (blocked by a \
                 trust level), `fragment` (incomplete or excess fragments), `refused` (no \
                 permission to send to the VM), `connection_limit` (a refused connection through \
                 the gateway) or `buffer_limit` (the VM's connections have no buffer memory left).",
                &["reason"],
            )?,
            switch_connections: gauge(
                registry,
                "berth_node_switch_connections",
                "Open connections between container VMs and the outside that pass through the \
                 switch.",
            )?,
            switch_ports_unserved: gauge(
                registry,
                "berth_node_switch_ports_unserved",
                "Published ports that the switch cannot listen on.",
            )?,
            switch_kernel_networks: gauge(
                registry,
                "berth_node_switch_kernel_networks",
                "Networks whose frames the kernel forwards between container VMs on this host.",
            )?,
            switch_leases: gauge(
                registry,
                "berth_node_switch_leases",
                "DHCP leases held for container VMs on this host.",
            )?,
        };
        metrics.register_current_names(registry)?;
        metrics.start_at_zero();
        Ok(metrics)
    }

    fn register_current_names(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        Renamed {
            name: "berth_node_open_streams",
            help: "Open streams to this node. `guest_operation` is work of the \
                guest agent such as `docker cp`, and `image_create` is an image import or commit.",
            label: "operation",
            values: STREAM_OPERATIONS,
        }
        .register(registry, self.streams_open.clone())?;
        Renamed {
            name: "berth_node_refused_streams_total",
            help: "Streams that this node refused.",
            label: "operation",
            values: STREAM_OPERATIONS,
        }
        .register(registry, self.streams_refused.clone())?;
        Renamed {
            name: "berth_node_switch_forwarded_frames_total",
            help: "Frames that the switch forwarded. `destination` is `vm` (a VM on this host), \
                `host` (another host), `gateway` (this host's gateway), `reply` (the switch's own \
                reply to the sender) or `uplink` (an external network).",
            label: "destination",
            values: &[("cable", "vm"), ("answer", "reply")],
        }
        .register(registry, self.switch_frames.clone())
    }

    /// Creates every labelled series with the value 0, because Prometheus's `rate` misses the first
    /// increment of a series that did not exist before.
    fn start_at_zero(&self) {
        self.session_is(SESSION_STATES[0]);
        for kind in STREAM_KINDS {
            self.streams_open.with_label_values(&[kind]).set(0);
            self.streams_refused.with_label_values(&[kind]).reset();
        }
        for step in STEPS {
            self.steps.with_label_values(&[step]).reset();
        }
        for result in ["loaded", "refused"] {
            self.image_loads.with_label_values(&[result]).reset();
        }
        for reason in ["older", "misfit"] {
            self.assignments_refused.with_label_values(&[reason]).reset();
        }
        for way in SWITCH_WAYS {
            self.switch_frames.with_label_values(&[way]).reset();
        }
        for reason in SWITCH_LOSSES {
            self.switch_dropped.with_label_values(&[reason]).reset();
        }
    }

    /// Sets the session state, which must be one of [`SESSION_STATES`].
    pub fn session_is(&self, state: &str) {
        for each in SESSION_STATES {
            self.session_state.with_label_values(&[each]).set(i64::from(each == state));
        }
    }

    /// Counts a refused update to the node's assignment (its list of container VMs to run).
    /// `reason` is `older` (a later update was already applied) or `misfit` (the update is a
    /// difference that does not apply to the node's current assignment).
    pub fn assignment_refused(&self, reason: &str) {
        self.assignments_refused.with_label_values(&[reason]).inc();
    }

    /// Counts an action that the node took to make its container VMs match its assignment. `step`
    /// is one of [`STEPS`].
    pub fn step_taken(&self, step: &str) {
        self.steps.with_label_values(&[step]).inc();
    }

    /// Returns the gauge of open streams of `kind`, which is one of [`STREAM_KINDS`].
    pub fn streams_open(&self, kind: &str) -> IntGauge {
        self.streams_open.with_label_values(&[kind])
    }

    /// Counts a refused stream. `kind` is one of [`STREAM_KINDS`].
    pub fn stream_refused(&self, kind: &str) {
        self.streams_refused.with_label_values(&[kind]).inc();
    }

    pub fn image_load_ended(&self, loaded: bool) {
        let result = if loaded { "loaded" } else { "refused" };
        self.image_loads.with_label_values(&[result]).inc();
    }

    /// Records a datastore probe. `space` is the capacity and free space in bytes, or `None` if the
    /// datastore is missing or not writable.
    pub fn datastore_is(&self, name: &str, probe_seconds: f64, space: Option<(u64, u64)>) {
        let label = [name];
        self.datastore_probe.with_label_values(&label).set(probe_seconds);
        self.datastore_reachable.with_label_values(&label).set(i64::from(space.is_some()));
        if let Some((capacity, free)) = space {
            let saturating_i64 = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
            self.datastore_capacity.with_label_values(&label).set(saturating_i64(capacity));
            self.datastore_free.with_label_values(&label).set(saturating_i64(free));
        }
    }

    pub fn lease_is(&self, datastore: &str, is_renewed: bool) {
        self.lease_kept.with_label_values(&[datastore]).set(i64::from(is_renewed));
    }

    /// Sets the counters of forwarded and dropped frames to the totals that the switch process has
    /// counted since it started. `frames` is keyed by [`SWITCH_WAYS`], and `dropped` by
    /// [`SWITCH_LOSSES`].
    pub fn switch_counted(&self, frames: &BTreeMap<String, u64>, dropped: &BTreeMap<String, u64>) {
        for (counters, counted) in [(&self.switch_frames, frames), (&self.switch_dropped, dropped)]
        {
            for (label, count) in counted {
                let counter = counters.with_label_values(&[label.as_str()]);
                // A reported total below the exported counter means that the switch process has
                // restarted, so restart the counter too.
                if *count < counter.get() {
                    counter.reset();
                }
                counter.inc_by(*count - counter.get());
            }
        }
    }

    /// Returns the mailbox length gauge of `actor`. Senders increment it and the actor decrements
    /// it.
    pub fn mailbox(&self, actor: &str) -> IntGauge {
        self.mailbox.with_label_values(&[actor])
    }
}

pub(crate) fn counter(
    registry: &Registry,
    name: &str,
    help: &str,
) -> Result<IntCounter, prometheus::Error> {
    let counter = IntCounter::new(name, help)?;
    crate::register(registry, counter.clone())?;
    Ok(counter)
}

fn counters(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: &[&str],
) -> Result<IntCounterVec, prometheus::Error> {
    let counters = IntCounterVec::new(Opts::new(name, help), labels)?;
    crate::register(registry, counters.clone())?;
    Ok(counters)
}

pub(crate) fn gauge(
    registry: &Registry,
    name: &str,
    help: &str,
) -> Result<IntGauge, prometheus::Error> {
    let gauge = IntGauge::new(name, help)?;
    crate::register(registry, gauge.clone())?;
    Ok(gauge)
}

pub(crate) fn gauges(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: &[&str],
) -> Result<IntGaugeVec, prometheus::Error> {
    let gauges = IntGaugeVec::new(Opts::new(name, help), labels)?;
    crate::register(registry, gauges.clone())?;
    Ok(gauges)
}

fn histogram(
    registry: &Registry,
    name: &str,
    help: &str,
    buckets: Vec<f64>,
) -> Result<Histogram, prometheus::Error> {
    let histogram = Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))?;
    crate::register(registry, histogram.clone())?;
    Ok(histogram)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_metrics_have_name_prefix_and_start_at_zero() {
        let registry = Registry::new();
        let metrics = NodeMetrics::register(&registry).unwrap();
        metrics.session_is("registered");
        let text = crate::exposition::text(&registry).unwrap();
        assert!(text.contains("berth_node_session_state{state=\"registered\"} 1"), "{text}");
        assert!(text.contains("berth_node_streams_open{kind=\"attach\"} 0"), "{text}");
        assert!(registry.gather().iter().all(|family| family.name().starts_with("berth_node_")));
    }
}
