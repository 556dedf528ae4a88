//! The parts of a cell that only react: nodes, failure detection, and the controllers of volumes.

use super::Violation;
use super::cell::Cell;
use super::coverage::Occasion;
use berth_model::availability::{HaPolicy, Proof};
use berth_model::disk_copy::DiskCopyReport;
use berth_model::migration::MigrationCost;
use berth_model::mobility::MigrationMode;
use berth_model::{
    CommandBody, ContainerId, ContainerVm, Epoch, Exit, Fact, Host, HostFacts, HostId, HostState,
    JobReport, JobState, RestartPolicy, Timestamp, VmState,
};
use berth_scheduler_core::fleet::FileServerStep;
use std::collections::BTreeSet;
use std::sync::Arc;

/// An unused file server is stopped once the cell has been quiet for this long.
const SERVER_IDLE_MS: u64 = 5000;

/// The actual failure state of the hosts, which the fleet learns only after a delay.
#[derive(Clone, Default)]
pub struct Outages {
    pub dead_hosts: BTreeSet<HostId>,
    /// The dead or drained hosts that the operator does not bring back.
    pub lasting: BTreeSet<HostId>,
    /// During the fault phase, these hosts keep rebooting, and migrations to them fail.
    pub failing: BTreeSet<HostId>,
    /// The runs that ended when their host lost power.
    lost_runs: BTreeSet<(HostId, ContainerId, Epoch)>,
}

pub fn power_off(cell: &mut Cell, host: HostId) {
    cell.note(|| format!("fault: {} loses power", cell.host_name(Some(host))));
    cell.outages.dead_hosts.insert(host);
    for vm in cell.fleet.placed_on(host) {
        cell.outages.lost_runs.insert((host, vm.id, vm.epoch));
        if !HaPolicy::of(&vm.spec).fails_over {
            cell.should_run.remove(&vm.id);
        }
    }
}

pub fn power_on(cell: &mut Cell, host: HostId) -> Result<(), Violation> {
    cell.outages.dead_hosts.remove(&host);
    let Some(mut facts) = cell.fleet.host(host).map(reported_facts) else { return Ok(()) };
    facts.boot_id = cell.now.to_string();
    cell.apply(CommandBody::HostSeen { host, facts }).map(drop)
}

/// Returns the host's facts as its node reports them, without the labels that operators have set.
pub fn reported_facts(host: &Host) -> Box<HostFacts> {
    let mut facts = Box::new((*host.facts).clone());
    facts.labels.retain(|name, _| !host.meta.labels.contains_key(name));
    facts
}

/// Marks dead hosts as unresponsive in the fleet. Their VMs are fenced in a later step.
pub fn detect(cell: &mut Cell) -> Result<(), Violation> {
    for host in cell.outages.dead_hosts.clone() {
        let state = cell.fleet.host(host).map(|host| &host.state);
        if matches!(state, Some(HostState::Connected { .. })) && !cell.fault(400) {
            drop(cell.apply(CommandBody::HostSilent { host })?);
        }
    }
    Ok(())
}

/// Runs one tick of failure detection, nodes and controllers.
pub fn report(cell: &mut Cell) -> Result<(), Violation> {
    for host in cell.outages.failing.clone() {
        if cell.fault(200) && !cell.outages.dead_hosts.contains(&host) {
            power_off(cell, host);
            power_on(cell, host)?;
        }
    }
    detect(cell)?;
    fence(cell)?;
    let fleet = Arc::clone(&cell.fleet);
    for host in fleet.hosts().map(|host| host.id) {
        if cell.outages.dead_hosts.contains(&host) || cell.fault(250) {
            continue;
        }
        let facts = facts_of(cell, host);
        if !facts.is_empty() {
            drop(cell.apply(CommandBody::Observe { host, facts })?);
        }
    }
    run_controllers(cell)
}

fn fence(cell: &mut Cell) -> Result<(), Violation> {
    let numbers: Vec<u64> = cell.fleet.silences().map(|incident| incident.number).collect();
    for incident in numbers {
        let fleet = Arc::clone(&cell.fleet);
        let Some(record) = fleet.incident(incident).filter(|_| !cell.fault(400)) else { continue };
        if record.off.is_none() {
            cell.record_coverage_on(Occasion::Failover, record.host);
            drop(cell.apply(CommandBody::DeclareDead { incident, proof: Proof::Command })?);
        } else if fleet.to_fence(record).next().is_some() {
            drop(cell.apply(CommandBody::FenceHost { incident })?);
        }
    }
    Ok(())
}

fn facts_of(cell: &mut Cell, host: HostId) -> Vec<Fact> {
    let fleet = Arc::clone(&cell.fleet);
    let mut facts: Vec<Fact> =
        fleet.containers_on(host).filter_map(|vm| fact_of(cell, host, vm)).collect();
    // Report leftover delta disks as discarded, unless their container VM runs on this host. An
    // assignment has only one instruction per VM, so it cannot both run the VM and discard the VM's
    // old disk.
    let orphaned_disks = fleet.leftovers_on(host).filter(|(id, _)| cell.host_of(*id) != Some(host));
    facts.extend(orphaned_disks.map(|(container, _)| Fact::Discarded { container }));
    for open in fleet.migrations_to(host).filter(|it| cell.outages.dead_hosts.contains(&it.from)) {
        let (container, number, reason) = (open.container, open.number, "no source".to_owned());
        if open.manner == MigrationMode::Live {
            facts.push(Fact::VmStayed { container, number, reason });
        }
    }
    facts
}

fn fact_of(cell: &mut Cell, host: HostId, vm: &ContainerVm) -> Option<Fact> {
    let (container, epoch, now) = (vm.id, vm.epoch, Timestamp(cell.now));
    let exited = |exit| Some(Fact::VmExited { container, epoch, exit, finished_at: now });
    let with_code = |code| exited(Exit { code, oom_killed: false, error: String::new() });
    if vm.state.charged().is_none() {
        return Some(Fact::Discarded { container });
    }
    if cell.outages.lost_runs.contains(&(host, container, epoch)) {
        return exited(Exit::lost_with_host());
    }
    if let Some(open) =
        cell.fleet.migration_of(container).filter(|it| it.manner == MigrationMode::Live)
    {
        let number = open.number;
        let must_fail = open.cancelled.is_some() || cell.outages.dead_hosts.contains(&open.to);
        return Some(
            match must_fail
                || cell.fault(if cell.outages.failing.contains(&open.to) { 1000 } else { 100 })
            {
                true => Fact::VmStayed { container, number, reason: "it failed".to_owned() },
                false => Fact::VmMoved { container, number, cost: MigrationCost::default() },
            },
        );
    }
    if vm.state.is_stopping() && !cell.fleet.is_draining(vm) {
        with_code(0)
    } else if matches!(vm.state, VmState::Starting { .. }) {
        Some(Fact::VmStarted { container, epoch, started_at: now })
    } else if vm.task().is_some() {
        super::services::fact_of(cell, vm)
    } else if vm.spec.restart == RestartPolicy::Always && cell.fault(15) {
        with_code(1)
    } else {
        None
    }
}

/// Starts and removes file servers, copies disks offline, and deletes the old copies of migrated volumes.
fn run_controllers(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    for volume in fleet.shared_volumes() {
        let reconcile = CommandBody::ReconcileFileServer { volume };
        let is_due = match fleet.file_server_step(volume, Timestamp(cell.now)) {
            // Start a file server only if it already exists or fits the quota. The real controller
            // retries a rejected creation forever, which would keep the simulated cell from
            // reaching a steady state.
            Some(FileServerStep::Start) => {
                fleet.file_server(volume).is_some() || has_quota_for_server(cell, volume)
            }
            Some(FileServerStep::Stop) => {
                cell.now >= fleet.time().0 + SERVER_IDLE_MS || cell.fault(300)
            }
            Some(FileServerStep::Remove) => true,
            None => false,
        };
        if is_due {
            drop(cell.apply(reconcile)?);
        }
    }
    super::host_groups::evacuate(cell)?;
    for open in fleet.offline_copies() {
        let (container, number) = (open.container, open.number);
        let report = match cell.fault(200) {
            true if cell.fault(700) => continue,
            true => DiskCopyReport::Failed { container, number, why: "it failed".to_owned() },
            false => DiskCopyReport::Copied { container, number, sent: berth_model::Bytes::ZERO },
        };
        cell.count("offline copies");
        drop(cell.apply(CommandBody::ReportDiskCopy(report))?);
    }
    for volume in fleet.volumes() {
        if let Some(job) = volume.job.as_ref().filter(|job| job.state.is_in_progress()) {
            let state = JobState::Done { note: String::new() };
            let report = Box::new(JobReport { state, snapshots: None });
            let (id, since) = (volume.id, job.since);
            drop(cell.apply(CommandBody::TellVolumeJob { id, since, report })?);
        }
    }
    Ok(())
}

fn has_quota_for_server(cell: &Cell, volume: berth_model::VolumeId) -> bool {
    let more = berth_model::Usage { containers: 1, ..Default::default() };
    cell.fleet
        .volume(volume)
        .is_some_and(|it| cell.fleet.quota_short(it.endpoint(), more).is_none())
}
