//! Metrics of a node's container VMs: their states, start times and resource usage.
//!
//! Guarantees: the series of a container VM are removed when its run ends. The series of boots,
//! exits and states exist from startup. Only nodes export series per container VM, because a host
//! has hundreds of container VMs and a cell has a hundred thousand.

use prometheus::{
    CounterVec, GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry,
};

/// Values of the `phase` label of the VM start duration. In this order: creating the delta disk,
/// queueing behind other boots, launching the hypervisor, booting until the guest agent responds,
/// setting up the container's process, and the whole start.
pub const PHASES: [&str; 6] = ["delta", "queue", "launch", "boot", "setup", "total"];
/// Values of the `phase` label of the time taken to end a run. In this order: powering off the VM,
/// storing the container's exit status, and reporting that status.
pub const END_PHASES: [&str; 3] = ["power_off", "record", "tell"];
/// Values of the `state` label: the states of a run on this node.
pub const STATES: [&str; 7] =
    ["adopting", "preparing", "launching", "booting", "setting_up", "running", "ending"];
/// Values of the `outcome` label of the counter of VM starts. `adopted` means that the VM was
/// already running and the node reattached to it.
pub const OUTCOMES: [&str; 3] = ["started", "failed", "adopted"];

/// Values of the `side` label of the migration counter: whether this host was the source or the
/// target. [`MIGRATION_OUTCOMES`] lists the values of that counter's `outcome` label.
pub const MIGRATION_SIDES: [&str; 2] = ["source", "target"];
pub const MIGRATION_OUTCOMES: [&str; 2] = ["moved", "stayed"];
/// Values of the `phase` label for a migration: the time that the guest is paused, and the total
/// duration.
pub const MIGRATION_PHASES: [&str; 2] = ["downtime", "total"];

/// Labels that every per-VM series has.
const PER_VM_LABELS: [&str; 2] = ["container", "name"];

#[derive(Clone)]
pub struct VmMetrics {
    states: IntGaugeVec,
    start_phases: HistogramVec,
    end_phases: HistogramVec,
    starts: IntCounterVec,
    exits: IntCounterVec,
    migrations: IntCounterVec,
    migration_phases: HistogramVec,
    silent: prometheus::IntCounter,
    stalls: prometheus::IntCounter,
    hypervisors: prometheus::IntGauge,
    owners: IntGaugeVec,
    per_vm: PerVmMetrics,
}

/// The metrics that have one series per container VM.
#[derive(Clone)]
struct PerVmMetrics {
    cpu: CounterVec,
    memory: GaugeVec,
    memory_limit: GaugeVec,
    processes: GaugeVec,
    disk: CounterVec,
    network: CounterVec,
    log: GaugeVec,
    hypervisor_cpu: CounterVec,
    hypervisor_memory: GaugeVec,
}

/// A sample of a container VM's resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct VmSample {
    pub cpu_seconds: f64,
    pub memory_bytes: u64,
    pub memory_limit_bytes: u64,
    pub processes: u64,
    pub disk_read_bytes: u64,
    pub disk_written_bytes: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

impl VmMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<VmMetrics, prometheus::Error> {
        let gauges = |name: &str, help: &str, labels: &[&str]| {
            let gauges = IntGaugeVec::new(Opts::new(name, help), labels)?;
            crate::register(registry, gauges.clone())?;
            Ok::<_, prometheus::Error>(gauges)
        };
        let counters = |name: &str, help: &str, labels: &[&str]| {
            let counters = IntCounterVec::new(Opts::new(name, help), labels)?;
            crate::register(registry, counters.clone())?;
            Ok::<_, prometheus::Error>(counters)
        };
        let phases = |name: &str, help: &str| {
            let options = HistogramOpts::new(name, help).buckets(vec![
                0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 4.0,
                6.0, 10.0, 20.0, 40.0, 60.0,
            ]);
            let phases = HistogramVec::new(options, &["phase"])?;
            crate::register(registry, phases.clone())?;
            Ok::<_, prometheus::Error>(phases)
        };
        let silent = prometheus::IntCounter::new(
            "berth_node_vm_agents_silent_total",
            "Times that a guest agent did not respond in time.",
        )?;
        crate::register(registry, silent.clone())?;
        let stalls = prometheus::IntCounter::new(
            "berth_node_vm_stalls_total",
            "Times that a container VM was found paused because a write to its disk failed.",
        )?;
        crate::register(registry, stalls.clone())?;
        let hypervisors = prometheus::IntGauge::new(
            "berth_node_hypervisor_processes",
            "Running hypervisor processes, one per VM.",
        )?;
        crate::register(registry, hypervisors.clone())?;
        let metrics = VmMetrics {
            states: gauges(
                "berth_node_vm_states",
                "Container VMs on this node, by state. `adopting` means that a restarted node is \
                 reconnecting to the VM.",
                &["state"],
            )?,
            start_phases: phases(
                "berth_node_vm_start_seconds",
                "Seconds spent in each phase of a container VM's start. `phase` is `delta` (create \
                 the delta disk), `queue` (wait for other boots), `launch` (start the hypervisor), \
                 `boot` (until the guest agent responds), `setup` (until the process starts) or \
                 `total`.",
            )?,
            end_phases: phases(
                "berth_node_vm_end_seconds",
                "Seconds spent in each phase after a container's process exits. `phase` is \
                 `power_off` (the VM powers off), `record` (store the exit status) or `tell` \
                 (report it).",
            )?,
            starts: counters(
                "berth_node_vm_starts_total",
                "Runs on this node. `outcome` is `started`, `failed`, or `adopted` (the VM was \
                 already running).",
                &["outcome"],
            )?,
            exits: counters(
                "berth_node_vm_exits_total",
                "Container processes that exited. `result` is `success` for exit code 0, otherwise \
                 `failure`.",
                &["result"],
            )?,
            migrations: counters(
                "berth_node_vm_migrations_total",
                "Finished live migrations that involved this node. `side` is `source` or `target`. \
                 `outcome` is `moved`, or `stayed` if the VM remained on the source.",
                &["side", "outcome"],
            )?,
            migration_phases: phases(
                "berth_node_vm_migration_seconds",
                "Duration in seconds of live migrations to this node. `phase` is `downtime` (the \
                 guest is paused) or `total`.",
            )?,
            silent,
            stalls,
            hypervisors,
            owners: gauges(
                "berth_node_vm_info",
                "Always 1. Joins the series of a container to `berth_endpoint_info`, which has the \
                 endpoint's name.",
                &["container", "endpoint_id"],
            )?,
            per_vm: PerVmMetrics::register(registry)?,
        };
        metrics.start_at_zero();
        Ok(metrics)
    }

    fn start_at_zero(&self) {
        for state in STATES {
            self.states.with_label_values(&[state]).set(0);
        }
        for phase in PHASES {
            let _ = self.start_phases.with_label_values(&[phase]);
        }
        for phase in END_PHASES {
            let _ = self.end_phases.with_label_values(&[phase]);
        }
        for outcome in OUTCOMES {
            self.starts.with_label_values(&[outcome]).reset();
        }
        for side in MIGRATION_SIDES {
            for outcome in MIGRATION_OUTCOMES {
                self.migrations.with_label_values(&[side, outcome]).reset();
            }
        }
        for phase in MIGRATION_PHASES {
            let _ = self.migration_phases.with_label_values(&[phase]);
        }
        for result in ["success", "failure"] {
            self.exits.with_label_values(&[result]).reset();
        }
    }

    /// Records a run's transition between two of [`STATES`]. `from` is `None` for a new run, and
    /// `to` is `None` when the run ends or leaves this node.
    pub fn moved(&self, from: Option<&str>, to: Option<&str>) {
        if let Some(from) = from {
            self.states.with_label_values(&[from]).dec();
        }
        if let Some(to) = to {
            self.states.with_label_values(&[to]).inc();
        }
    }

    /// Records the duration of one phase of starting a container VM. `phase` is one of [`PHASES`].
    pub fn phase_took(&self, phase: &str, seconds: f64) {
        self.start_phases.with_label_values(&[phase]).observe(seconds);
    }

    /// Records the duration of one phase of ending a container VM's run. `phase` is one of
    /// [`END_PHASES`].
    pub fn end_phase_took(&self, phase: &str, seconds: f64) {
        self.end_phases.with_label_values(&[phase]).observe(seconds);
    }

    /// Counts an attempt to start a container VM. `outcome` is one of [`OUTCOMES`].
    pub fn record_start(&self, outcome: &str) {
        self.starts.with_label_values(&[outcome]).inc();
    }

    pub fn exited(&self, success: bool) {
        let result = if success { "success" } else { "failure" };
        self.exits.with_label_values(&[result]).inc();
    }

    /// Counts a finished migration. `side` is one of [`MIGRATION_SIDES`], and `outcome` is one of
    /// [`MIGRATION_OUTCOMES`].
    pub fn migration_ended(&self, side: &str, outcome: &str) {
        self.migrations.with_label_values(&[side, outcome]).inc();
    }

    /// Records the duration of a migration phase, one of [`MIGRATION_PHASES`].
    pub fn migration_took(&self, phase: &str, seconds: f64) {
        self.migration_phases.with_label_values(&[phase]).observe(seconds);
    }

    pub fn agent_silent(&self) {
        self.silent.inc();
    }

    pub fn stalled(&self) {
        self.stalls.inc();
    }

    /// Increments the number of hypervisor processes if `runs` is set, and otherwise decrements it.
    pub fn machine_runs(&self, runs: bool) {
        if runs { self.hypervisors.inc() } else { self.hypervisors.dec() }
    }

    pub fn sampled(&self, container: &str, name: &str, sample: &VmSample) {
        let (per_vm, labels) = (&self.per_vm, [container, name]);
        advance_counter(&per_vm.cpu, &labels, sample.cpu_seconds);
        per_vm.memory.with_label_values(&labels).set(sample.memory_bytes as f64);
        per_vm.memory_limit.with_label_values(&labels).set(sample.memory_limit_bytes as f64);
        per_vm.processes.with_label_values(&labels).set(sample.processes as f64);
        advance_counter(&per_vm.disk, &[container, name, "read"], sample.disk_read_bytes as f64);
        advance_counter(
            &per_vm.disk,
            &[container, name, "written"],
            sample.disk_written_bytes as f64,
        );
        advance_counter(
            &per_vm.network,
            &[container, name, "received"],
            sample.received_bytes as f64,
        );
        advance_counter(&per_vm.network, &[container, name, "sent"], sample.sent_bytes as f64);
    }

    pub fn owned_by(&self, container: &str, endpoint_id: &str) {
        self.owners.with_label_values(&[container, endpoint_id]).set(1);
    }

    pub fn forget_owner(&self, container: &str, endpoint_id: &str) {
        // Ignore the error for a missing series: a container whose resource usage was never sampled
        // has none.
        let _ = self.owners.remove_label_values(&[container, endpoint_id]);
    }

    pub fn log_size(&self, container: &str, name: &str, bytes: u64) {
        self.per_vm.log.with_label_values(&[container, name]).set(bytes as f64);
    }

    pub fn hypervisor_used(&self, container: &str, name: &str, cpu_seconds: f64, resident: u64) {
        let labels = [container, name];
        advance_counter(&self.per_vm.hypervisor_cpu, &labels, cpu_seconds);
        self.per_vm.hypervisor_memory.with_label_values(&labels).set(resident as f64);
    }

    /// Removes a container VM's series when its run ends.
    pub fn forget(&self, container: &str, name: &str) {
        self.per_vm.forget(container, name);
    }
}

/// Advances a counter to `to`, a total that was measured elsewhere. If `to` is below the counter's
/// value, the VM has restarted, so the counter is reset first.
fn advance_counter(counters: &CounterVec, labels: &[&str], to: f64) {
    let counter = counters.with_label_values(labels);
    let by = to - counter.get();
    if by < 0.0 {
        counter.reset();
        counter.inc_by(to.max(0.0));
    } else {
        counter.inc_by(by);
    }
}

impl PerVmMetrics {
    fn register(registry: &Registry) -> Result<PerVmMetrics, prometheus::Error> {
        let gauges = |name: &str, help: &str, more: &[&str]| {
            let labels = [&PER_VM_LABELS[..], more].concat();
            let gauges = GaugeVec::new(Opts::new(name, help), &labels)?;
            crate::register(registry, gauges.clone())?;
            Ok::<_, prometheus::Error>(gauges)
        };
        let counters = |name: &str, help: &str, more: &[&str]| {
            let labels = [&PER_VM_LABELS[..], more].concat();
            let counters = CounterVec::new(Opts::new(name, help), &labels)?;
            crate::register(registry, counters.clone())?;
            Ok::<_, prometheus::Error>(counters)
        };
        Ok(PerVmMetrics {
            cpu: counters(
                "berth_node_vm_cpu_seconds_total",
                "CPU seconds used by the container's processes in this run. `container` is the \
                 container's id and `name` is its name.",
                &[],
            )?,
            memory: gauges(
                "berth_node_vm_memory_bytes",
                "Memory in bytes used by the container's processes.",
                &[],
            )?,
            memory_limit: gauges(
                "berth_node_vm_memory_limit_bytes",
                "Memory limit of the container in bytes.",
                &[],
            )?,
            processes: gauges("berth_node_vm_processes", "Processes in the container.", &[])?,
            disk: counters(
                "berth_node_vm_disk_bytes_total",
                "Bytes of the container's disk I/O. `direction` is `read` or `written`.",
                &["direction"],
            )?,
            network: counters(
                "berth_node_vm_network_bytes_total",
                "Bytes of the container's network traffic. `direction` is `received` or `sent`.",
                &["direction"],
            )?,
            log: gauges("berth_node_vm_log_bytes", "Size of the run's output log in bytes.", &[])?,
            hypervisor_cpu: counters(
                "berth_node_vm_hypervisor_cpu_seconds_total",
                "CPU seconds used by the hypervisor process, including the guest.",
                &[],
            )?,
            hypervisor_memory: gauges(
                "berth_node_vm_hypervisor_memory_bytes",
                "Resident memory of the hypervisor process in bytes, including guest memory.",
                &[],
            )?,
        })
    }

    fn forget(&self, container: &str, name: &str) {
        // Ignore errors: removing a series that was never created fails harmlessly.
        let labels = [container, name];
        for gauges in
            [&self.memory, &self.memory_limit, &self.processes, &self.log, &self.hypervisor_memory]
        {
            let _ = gauges.remove_label_values(&labels);
        }
        for counters in [&self.cpu, &self.hypervisor_cpu] {
            let _ = counters.remove_label_values(&labels);
        }
        for direction in ["read", "written"] {
            let _ = self.disk.remove_label_values(&[container, name, direction]);
        }
        for direction in ["received", "sent"] {
            let _ = self.network.remove_label_values(&[container, name, direction]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgetting_container_vm_removes_all_its_metric_series() {
        let registry = Registry::new();
        let metrics = VmMetrics::register(&registry).unwrap();
        let text = || crate::exposition::text(&registry).unwrap();
        let before = text();
        assert!(before.contains("berth_node_vm_states{state=\"running\"} 0"), "{before}");
        assert!(registry.gather().iter().all(|family| family.name().starts_with("berth_node_")));

        metrics.sampled("abc", "web", &VmSample { sent_bytes: 7, ..VmSample::default() });
        metrics.hypervisor_used("abc", "web", 1.0, 2);
        metrics.log_size("abc", "web", 3);
        let during = text();
        let series = "berth_node_vm_network_bytes_total{container=\"abc\",direction=\"sent\",name=\"web\"} 7";
        assert!(during.contains(series), "{during}");

        metrics.forget("abc", "web");
        assert_eq!(text(), before);
    }
}
