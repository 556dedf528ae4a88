//! `berth simulate cell`: deterministic simulation of a whole cell under faults, determined by a
//! seed.
//!
//! ```text
//!   seed ─► world: clients, three schedulers, network, disks, hosts ── event by event ──┐
//!             ▲                         faults ─► crashes, pauses, partitions, …        │
//!             └───── invariants after each applied command ◄────────────────────────────┘
//!   then the faults end: everything must heal, and serve, within a bound
//! ```
//!
//! The production code makes all decisions: the replica's loop and log writer, the fleet, the
//! planner and placement worker, liveness and assignments. On hosts it runs the generation check,
//! the assignment diff and the outbox of facts. Threads, clocks, sockets, disks, VMs and the actors
//! between these parts are simulated. Volume disks have no lock, so the fleet alone must keep their
//! writers apart.
//!
//! This simulation tests the scheduler group. Each seed also runs [`outage`], which tests fencing
//! and migration, and [`feature_mix`], which mixes the features of placement.
//!
//! Guarantees: the same seed gives the same run, down to the last byte of its trace. A panic in
//! production code fails the run.
//!
//! Does not: simulate partial loss of a disk's data. Only half of the seeds run the log on its real
//! file format.

mod changes;
mod clients;
mod datastore;
mod drive;
mod false_reports;
mod faults;
pub mod feature_mix;
mod fixture;
mod hosts;
mod invariants;
mod network;
mod oracle;
pub mod outage;
mod parallel;
mod register;
mod requests;
mod rng;
mod scheduler;
mod sessions;
mod time;
mod trace;
mod world;

pub use parallel::run_many;
pub use trace::Trace;

use crate::checks::has_place;
use berth_metrics::Registry;
use berth_metrics::raft::RaftMetrics;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::{CommandBody, HostState, VmState, VolumeState};
use scheduler::Metrics;
use serde::Serialize;
use std::any::Any;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use time::{Micros, SECOND};
use world::World;

/// The cell must recover fully within this time after the faults end.
const HEALED_AFTER: Micros = 90 * SECOND;

/// Options for one simulation run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub seed: u64,
    /// Number of simulation events during which faults are injected. The recovery afterwards takes
    /// additional events.
    pub steps: u64,
}

/// The result of a simulation run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SimulationReport {
    pub seed: u64,
    pub verdict: SimulationVerdict,
    pub steps: u64,
    pub faults: u64,
    /// Hash of the final fleet state, in hexadecimal. For a whole seed, this is the XOR of the
    /// hashes of its three simulations.
    pub state_hash: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Whether a simulation run passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SimulationVerdict {
    Pass,
    Fail,
}

/// Runs the scheduler group, outage and feature-mix simulations for one seed. Stops at the first failure,
/// so the trace ends there.
pub fn run(options: Options, trace: Trace) -> Result<SimulationReport, berth_metrics::Error> {
    let outage::Outcome { report: outages, trace, .. } = outage::run(options, None, trace);
    if outages.verdict == SimulationVerdict::Fail {
        return Ok(outages);
    }
    let feature_mix::Outcome { report: placement, trace, .. } = feature_mix::run(options, trace);
    if placement.verdict == SimulationVerdict::Fail {
        return Ok(placement);
    }
    let group = run_group(options, trace)?;
    let all = [&outages, &placement, &group];
    let hashes = all.map(|report| u64::from_str_radix(&report.state_hash, 16).unwrap_or_default());
    Ok(SimulationReport {
        steps: all.iter().map(|report| report.steps).sum(),
        faults: all.iter().map(|report| report.faults).sum(),
        state_hash: format!("{:016x}", hashes.iter().fold(0, |all, hash| all ^ hash)),
        ..group
    })
}

fn run_group(options: Options, trace: Trace) -> Result<SimulationReport, berth_metrics::Error> {
    let registry = Registry::new();
    let metrics = Metrics {
        raft: RaftMetrics::register(&registry)?,
        scheduler: SchedulerMetrics::register(&registry)?,
    };
    let mut world = World::new(options.seed, metrics, trace);
    let mut steps = 0;
    let passed =
        catch_unwind(AssertUnwindSafe(|| run_until_healed(&mut world, options.steps, &mut steps)));
    if let Err(panic) = passed {
        world.oracle.report_violation(|| format!("panicked: {}", panic_message(panic.as_ref())));
    }
    if let Some(problem) = world.clients.register.violation() {
        world.oracle.report_violation(|| problem);
    }
    let truth = world.oracle.reference_log();
    let reason = truth.violation.clone();
    Ok(SimulationReport {
        seed: options.seed,
        verdict: if reason.is_none() { SimulationVerdict::Pass } else { SimulationVerdict::Fail },
        steps,
        faults: world.faults.count,
        state_hash: format!("{:016x}", truth.fleet.state_hash()),
        reason,
    })
}

/// Returns the message of a panic. The panic hook has already printed its location.
fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default()
}

/// Runs the fault phase and then the fault-free phase, until the cell has recovered or a check
/// fails. Counts the processed simulation events in `steps`.
fn run_until_healed(world: &mut World, until_calm: u64, steps: &mut u64) {
    while *steps < until_calm && !is_broken(world) {
        world.step();
        *steps += 1;
    }
    world.end_faults();
    let calm_since = world.oracle.reference_log().last_index();
    let (mut until, mut next_check, mut freed_capacity) =
        (world.now + HEALED_AFTER, world.now, false);
    while !is_broken(world) {
        world.step();
        *steps += 1;
        if world.now < next_check {
            continue;
        }
        next_check = world.now + SECOND / 2;
        match unhealed_reason(world, calm_since) {
            None if !freed_capacity && free_capacity(world) => {
                (freed_capacity, until) = (true, world.now + HEALED_AFTER);
            }
            None => break,
            Some(reason) if world.now >= until => {
                world.oracle.report_violation(|| format!("has not healed in time: {reason}"));
            }
            Some(_) => end_maintenance(world),
        }
    }
}

fn is_broken(world: &World) -> bool {
    world.oracle.reference_log().violation.is_some()
}

/// Takes a host out of maintenance after the faults end, as an operator would. Sends the command
/// even if no host is in maintenance, to detect a cell that accepts no commands.
fn end_maintenance(world: &mut World) {
    world.tidy_group();
    let fleet = world.oracle.reference_log().fleet.clone();
    let out = fleet.hosts().find(|host| host.maintenance).or_else(|| fleet.hosts().next());
    if let Some(host) = out {
        world.operate(CommandBody::SetMaintenance { host: host.id, maintenance: false });
    }
}

/// Stops the VMs on one host if any VM is unplaced, to check that waiting VMs get the freed
/// capacity. Returns false if no VM is unplaced or none is running.
fn free_capacity(world: &mut World) -> bool {
    let fleet = world.oracle.reference_log().fleet.clone();
    let busy = fleet.containers().find_map(|vm| vm.state.charged());
    let Some((host, _)) = busy.filter(|_| fleet.unplaced_count() > 0) else { return false };
    for vm in fleet.containers_on(host) {
        world.operate(CommandBody::StopContainer { id: vm.id, order: None });
    }
    true
}

/// Returns the reason why the cell has not healed yet, or `None` if it has.
fn unhealed_reason(world: &World, calm_since: u64) -> Option<String> {
    if let Some(problem) = world.pending_group_work() {
        return Some(problem);
    }
    let truth = world.oracle.reference_log();
    let fleet = &truth.fleet;
    let last = truth.last_index();
    if last <= calm_since {
        return Some("no command was accepted since the faults ended".to_owned());
    }
    let mut leaders = 0;
    for (replica, slot) in &world.slots {
        let Some(process) = &slot.process else {
            return Some(format!("replica {replica} is down"));
        };
        leaders += u32::from(process.leads());
        if process.fleet().index() < last {
            return Some(format!("replica {replica} is behind"));
        }
    }
    if leaders != 1 {
        return Some(format!("{leaders} replicas lead"));
    }
    if !world.clients.are_idle() {
        return Some("a client has no response".to_owned());
    }
    let absent = fleet.hosts().find(|host| match host.state {
        HostState::Connected { .. } => host.maintenance,
        HostState::Silent { .. } => true,
    });
    if let Some(host) = absent {
        return Some(format!("host {} is not in service", host.facts.name));
    }
    let mut should_run = BTreeSet::new();
    for vm in fleet.containers() {
        let is_unsettled = match &vm.state {
            VmState::Pending { refused } | VmState::Waiting { refused, .. } => refused.is_none(),
            VmState::Created | VmState::Exited { .. } => false,
            VmState::Starting { .. } | VmState::Removing { .. } => true,
            VmState::Running { host, stop, .. } => {
                should_run.insert((vm.id, *host));
                stop.is_some()
            }
        };
        if is_unsettled {
            return Some(format!("container VM {} is still {}", vm.id.short(), vm.state.name()));
        }
    }
    if let Some(volume) = fleet.volumes().find(|volume| volume.state == VolumeState::Removing) {
        return Some(format!("the disk of {} is orphaned", volume.id));
    }
    if let Some(vm) = fleet.unplaced().find(|vm| has_place(fleet, vm)) {
        let id = vm.id.short();
        return Some(format!("container VM {id} can be placed but is still {:?}", vm.state));
    }
    (should_run != world.datastore.live().collect())
        .then(|| "the running VMs differ from the fleet".to_owned())
}

#[cfg(test)]
mod recorded;
#[cfg(test)]
mod regressions;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use crate::compat::in_simulation::*;
