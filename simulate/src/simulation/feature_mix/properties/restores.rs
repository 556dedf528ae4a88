//! Restores an older backup of a settled cell, whose state stands for the hosts and datastores.

use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::{Violation, nodes};
use berth_model::command::CommandBody;
use berth_model::recovery::FoundDisk;
use berth_model::report::FoundVm;
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, EndpointId, Exit, Fact, Host, HostId, Timestamp,
    VmState, VolumeState,
};
use berth_scheduler::Fleet;
use berth_scheduler::assignment::run_order;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The controllers get this many ticks, with long pauses, to do harm.
const TICKS: u64 = 12;

pub fn restore_older_backup(cell: &mut Cell, backup: &Fleet) -> Result<(), Violation> {
    let truth = Arc::clone(&cell.fleet);
    cell.note(|| format!("fault: the cell is restored to index {}", backup.index()));
    cell.restore(backup.clone());
    let is_up = |host: &&Host| !cell.outages.dead_hosts.contains(&host.id);
    let hosts: Vec<&Host> = truth.hosts().filter(is_up).collect();
    for host in &hosts {
        let facts = nodes::reported_facts(host);
        // A backup without hosts has no roll call, so the operator creates the newer clusters.
        if backup.hosts().len() == 0 && cell.fleet.cluster_named(&facts.cluster).is_none() {
            let (id, name, policy) = (host.cluster, facts.cluster.clone(), Default::default());
            cell.require(EndpointId::SYSTEM, CommandBody::CreateCluster { id, name, policy })?;
        }
        cell.require(EndpointId::SYSTEM, CommandBody::HostSeen { host: host.id, facts })?;
    }
    for host in &hosts {
        answer_roll_call(cell, &truth, host)?;
    }
    for host in cell.fleet.roll_call().map(|it| it.awaited.clone()).unwrap_or_default() {
        cell.require(EndpointId::SYSTEM, CommandBody::GiveUpHost { host })?;
    }
    hosts.iter().try_for_each(|host| report_ended_runs(cell, &truth, host.id))?;
    cell.count("restores");
    // A higher priority of the backup may preempt a run, as it could in any cell.
    let mut preempted = BTreeSet::new();
    for tick in 0..TICKS {
        preempted.extend(cell.fleet.containers().filter(|it| it.displaced).map(|it| it.id));
        hosts.iter().try_for_each(|host| check(&cell.fleet, &truth, backup, host, &preempted))?;
        cell.now += if tick % 4 == 3 { 700_000 } else { 0 };
        cell.tick()?;
    }
    cell.fleet.check_invariants()
}

fn answer_roll_call(cell: &mut Cell, truth: &Fleet, host: &Host) -> Result<(), Violation> {
    for id in host.facts.datastores.keys().copied() {
        if cell.fleet.needs_scan(id) {
            let images =
                cell.fleet.images_of(EndpointId::SYSTEM).filter(|it| it.datastores.contains(&id));
            let disks =
                disks_on(truth, id).into_iter().chain(images.map(|it| FoundDisk::Image(it.id)));
            for command in cell.fleet.scan_commands(id, disks.collect()) {
                cell.require(EndpointId::SYSTEM, CommandBody::Recovery(Box::new(command)))?;
            }
        }
    }
    let found = running_on(truth, host.id).filter_map(|vm| {
        let (container, epoch, started_at) = (vm.id, vm.epoch, Some(truth.time()));
        let (datastore, run) = (vm.datastore?, run_order(truth, host.id, vm)?);
        Some(Fact::VmFound(Box::new(FoundVm { container, epoch, datastore, started_at, run })))
    });
    let checks = running_on(truth, host.id).filter_map(|vm| {
        let health = vm.health.filter(|it| *it != berth_model::Health::Starting)?;
        Some(Fact::VmChecked { container: vm.id, epoch: vm.epoch, health })
    });
    let facts = found.chain(checks).chain([Fact::RollAnswered]).collect();
    cell.apply(CommandBody::Observe { host: host.id, facts }).map(drop)
}

fn disks_on(truth: &Fleet, id: DatastoreId) -> Vec<FoundDisk> {
    let has_disk = |vm: &&ContainerVm| {
        vm.datastore == Some(id) && (vm.has_used_delta() || vm.state.charged().is_some())
    };
    let deltas = truth.containers().filter(has_disk).map(|vm| FoundDisk::Delta(vm.id, vm.epoch));
    let volumes =
        truth.volumes().filter(|it| it.datastore() == Some(id) && it.state == VolumeState::Ready);
    deltas.chain(volumes.map(|it| FoundDisk::Volume(Box::new(it.clone())))).collect()
}

/// Answers the first assignment, which has runs of the backup that have ended since.
fn report_ended_runs(cell: &mut Cell, truth: &Fleet, host: HostId) -> Result<(), Violation> {
    let ended =
        cell.fleet.placed_on(host).filter(|vm| running_on(truth, host).all(|it| it.id != vm.id));
    let (exit, finished_at) =
        (Exit { code: 0, oom_killed: false, error: String::new() }, Timestamp(cell.now));
    let facts = ended.map(|vm| Fact::VmExited {
        container: vm.id,
        epoch: vm.epoch,
        exit: exit.clone(),
        finished_at,
    });
    cell.apply(CommandBody::Observe { host, facts: facts.collect() }).map(drop)
}

/// Checks the runs and volumes of one host that are newer than the backup.
fn check(
    fleet: &Fleet,
    truth: &Fleet,
    backup: &Fleet,
    host: &Host,
    preempted: &BTreeSet<ContainerId>,
) -> Result<(), Violation> {
    // A file server stops when it is idle, and starts again for its next client.
    for vm in running_on(truth, host.id).filter(|vm| !vm.is_system_vm()) {
        let is_as_it_was = |fleet: &Fleet| {
            running_on(fleet, host.id)
                .any(|it| (it.id, it.epoch, it.datastore) == (vm.id, vm.epoch, vm.datastore))
        };
        let is_older = backup.container(vm.id).is_some_and(|it| {
            (it.epoch, it.last_host, it.datastore) == (vm.epoch, vm.last_host, vm.datastore)
        });
        if !is_older && !preempted.contains(&vm.id) && !is_as_it_was(fleet) {
            let state = fleet.container(vm.id).map(|it| &it.state);
            return Err(format!(
                "restore: {} ran on {}, and is now {state:?}",
                vm.name, host.facts.name
            ));
        }
    }
    for volume in truth.volumes().filter(|it| it.state == VolumeState::Ready) {
        let is_as_it_was = |fleet: &Fleet| {
            fleet.volume(volume.id).is_some_and(|it| {
                (&it.place, it.size, it.state) == (&volume.place, volume.size, volume.state)
                    && it.epoch >= volume.epoch
            })
        };
        let is_here = volume.datastore().is_some_and(|id| host.facts.datastores.contains_key(&id));
        if is_here && !is_as_it_was(backup) && !is_as_it_was(fleet) {
            return Err(format!(
                "restore: volume {} is now {:?}",
                volume.name,
                fleet.volume(volume.id)
            ));
        }
    }
    Ok(())
}

fn running_on(fleet: &Fleet, host: HostId) -> impl Iterator<Item = &ContainerVm> {
    fleet.placed_on(host).filter(|vm| matches!(vm.state, VmState::Running { stop: None, .. }))
}
