//! A planned operation leaves nothing down or less protected, unless its preview predicted it.

use super::super::Violation;
use super::super::cell::Cell;
use super::outcomes::runs;
use super::what_if::{has_moved_reservations, is_disturbed};
use berth_model::rolling::{RollingOptions, RollingStep};
use berth_model::{CommandBody, ContainerId, EndpointId, Timestamp};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{StoredObject, Usage, advise};
use berth_scheduler_core::whatif::protection::assess;
use berth_scheduler_core::whatif::{MoveSubject, PlannedOperation, Preview, preview};
use std::sync::Arc;

pub fn operate(cell: &mut Cell) -> Result<(), Violation> {
    let before = Arc::clone(&cell.fleet);
    let Some(operation) = choose(cell) else { return Ok(()) };
    cell.note(|| format!("planned: {operation:?}"));
    let said = preview(&before, operation.clone(), &|| false)
        .map_err(|why| format!("planned: the preview fails: {why}"))?;
    for one in &said.moves {
        cell.note(|| {
            format!("preview: {:?} to {:?}", one.subject, one.to.as_ref().ok().map(|it| it.host))
        });
    }
    let running: Vec<ContainerId> =
        cell.should_run.iter().copied().filter(|id| runs(cell, *id)).collect();
    let is_exact = perform(cell, operation)?;
    cell.count("planned operations");
    if !is_exact {
        return Ok(());
    }
    let is_said_down = |id| {
        said.moves.iter().any(|it| it.subject == MoveSubject::ContainerVm(id) && it.to.is_err())
    };
    if let Some(id) = running.iter().find(|id| !runs(cell, **id) && !is_said_down(**id)) {
        return Err(format!("planned: {} is down without a warning", cell.name(*id)));
    }
    check_protection(cell, &before, &said)
}

fn choose(cell: &mut Cell) -> Option<PlannedOperation> {
    let fleet = Arc::clone(&cell.fleet);
    let busy =
        cell.pick(fleet.hosts().filter(|it| it.is_connected() && !fleet.is_empty_host(it.id)))?;
    let (host, cluster) = (busy.id, busy.cluster);
    let hosts = fleet.hosts_of(cluster).map(|it| it.id).collect();
    Some(match cell.rng.within(0..8) {
        0 => PlannedOperation::Empty(CommandBody::DrainHost { host }, vec![host]),
        1 | 2 => PlannedOperation::Empty(
            CommandBody::ShutDownHost { host, reboot: cell.rng.permille(300), policy: None },
            vec![host],
        ),
        3 => PlannedOperation::Empty(
            CommandBody::DrainCluster { cluster, to: None, move_pinned: true },
            hosts,
        ),
        4 if fleet.rolling_maintenance(cluster).is_none() => {
            let options = RollingOptions {
                parallel: 1,
                timeout_seconds: 60,
                settle_seconds: 0,
                ..RollingOptions::DEFAULT
            };
            PlannedOperation::Roll(
                cluster,
                RollingStep::Start { hosts, options, reopens_first: false },
            )
        }
        5 => PlannedOperation::Steps(vec![CommandBody::SetMaintenance { host, maintenance: true }]),
        6 => PlannedOperation::Steps(vec![super::super::host_groups::disk_move(cell)?]),
        _ => {
            let advice = advise(&fleet, &Usage::default(), cluster, Timestamp(cell.now))?;
            PlannedOperation::Steps(advice.proposals.iter().map(|it| it.command()).collect())
        }
    })
}

/// Returns false if the leader has also made moves that are no part of the operation.
fn perform(cell: &mut Cell, operation: PlannedOperation) -> Result<bool, Violation> {
    let before = Arc::clone(&cell.fleet);
    let command = match operation {
        PlannedOperation::Empty(command, _) => command,
        PlannedOperation::Roll(cluster, step) => CommandBody::RollMaintenance { cluster, step },
        PlannedOperation::Steps(commands) => {
            for command in commands {
                cell.require(EndpointId::SYSTEM, command)?;
                // A cold move of a volume takes the most reports.
                (0..6).try_for_each(|_| super::super::nodes::report(cell))?;
            }
            cell.is_mover_paused = true;
            cell.settle()?;
            return Ok(!has_moved_reservations(cell, &before, &[]));
        }
    };
    cell.require(EndpointId::SYSTEM, command)?;
    cell.settle()?;
    super::check_settled(cell)?;
    Ok(!is_disturbed(cell, &before))
}

fn check_protection(cell: &Cell, before: &Arc<Fleet>, said: &Preview) -> Result<(), Violation> {
    let is_shared =
        |id: Option<_>| id.and_then(|id| before.datastore(id)).is_some_and(|it| it.hosts.len() > 1);
    for old in before.containers().filter(|vm| vm.has_used_delta() && is_shared(vm.datastore)) {
        let is_said = said
            .disks
            .iter()
            .any(|it| it.leaves_shared_storage && it.object == StoredObject::ContainerVm(old.id));
        if !is_said && cell.fleet.container(old.id).is_some_and(|vm| !is_shared(vm.datastore)) {
            return Err(format!("planned: {} leaves shared storage without a warning", old.name));
        }
    }
    let [old, new] = [before, &cell.fleet].map(|fleet| assess(fleet, |_| true, &|| false));
    for (id, outcomes) in new.lowered_from(&old).vms {
        cell.count("warnings of planned operations");
        if said.stages.iter().all(|it| !it.lowered.vms.contains_key(&id)) {
            return Err(format!(
                "planned: {} is less protected without a warning: {outcomes:?}",
                cell.name(id)
            ));
        }
    }
    Ok(())
}
