//! A node's report changes only the run that it refers to, so a late exit report does not end the
//! next run. Changes caused by the passage of time can accompany any command and are not attributed
//! to the node.

use super::Step;
use berth_model::command::Principal;
use berth_model::report::Fact;
use berth_model::{Command, CommandBody, ContainerId, ContainerVm, EndpointId, Epoch, RequestId};
use berth_scheduler::Fleet;

pub fn check(step: &Step<'_>) -> Option<String> {
    let CommandBody::Observe { facts, .. } = &step.command.body else { return None };
    let unexplained = |before: &Fleet| {
        let mut changed = step.after.containers_changed(before).map(|(id, _)| id);
        changed.find(|id| {
            let vm = before.container(*id);
            let takes_its_address = |fact| vm.is_some_and(|vm| takes_idle_address(fact, vm));
            let epoch = vm.map(|vm| vm.epoch);
            !facts.iter().any(|fact| refers_to(fact, *id, epoch) || takes_its_address(fact))
        })
    };
    // Fast path: return early if the node's reports explain every changed container VM. Only
    // otherwise is the fleet cloned and advanced in time, to rule out changes caused by timers.
    unexplained(step.before)?;
    let id = unexplained(&aged(step))?;
    let (was, is) = (step.before.container(id), step.after.container(id));
    let [was, is] = [was, is].map(|vm| vm.map(|vm| (vm.epoch, &vm.state, vm.restarts)));
    Some(format!("container VM {} was changed from {was:?} to {is:?} by {facts:?}", id.short()))
}

/// Returns the fleet from before this command, with only its time advanced to the command's
/// timestamp by a no-op command.
fn aged(step: &Step<'_>) -> Fleet {
    let mut fleet = Fleet::clone(step.before);
    let no_op = Command::new(
        Principal::Local,
        EndpointId::SYSTEM,
        RequestId::from_bytes([0; 16]),
        CommandBody::Release { ids: Vec::new() },
    );
    // Ignore the no-op's result: only its timestamp matters, and it may be rejected if the cell is
    // not set up yet.
    let _ = fleet.apply(step.after.index(), step.after.time(), no_op);
    fleet
}

/// Returns whether `fact` reports a DHCP lease of an address that the stopped container VM `vm`
/// had. An external DHCP server may reassign such an address.
fn takes_idle_address(fact: &Fact, vm: &ContainerVm) -> bool {
    let Fact::NicLeased { network, address, .. } = fact else { return false };
    let mut nics = vm.spec.network.attachments().into_iter().flat_map(|own| &own.nics);
    vm.state.charged().is_none()
        && nics.any(|nic| (nic.network, nic.address) == (*network, *address))
}

fn refers_to(fact: &Fact, id: ContainerId, held: Option<Epoch>) -> bool {
    match fact {
        Fact::VmStarted { container, epoch, .. }
        | Fact::VmExited { container, epoch, .. }
        | Fact::VmStartFailed { container, epoch, .. }
        | Fact::NicLeased { container, epoch, .. } => *container == id && Some(*epoch) == held,
        Fact::Discarded { container }
        | Fact::VmMoved { container, .. }
        | Fact::VmMoving { container, .. }
        | Fact::VmStayed { container, .. } => *container == id,
        Fact::VmFound(found) => found.container == id && Some(found.epoch) == held,
        Fact::RollAnswered | Fact::VmChecked { .. } | Fact::ExecEnded { .. } => false,
    }
}
