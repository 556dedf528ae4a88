//! False or outdated reports from a host.
//!
//! Does not: generate reports that the cell cannot detect as false. A report never contradicts a
//! run on the same host that continues or starts while the report is in transit. A report also
//! never claims a run from before the cell was created for a container VM that has not started
//! since.

use super::hosts::Host;
use super::rng::SimRng;
use berth_model::report::{Fact, FoundVm};
use berth_model::{ContainerId, ContainerVm, Epoch, Exit, RunOrder, Timestamp, VmState};
use berth_scheduler::Fleet;

/// Returns a false or outdated report about a current or former container VM, or `None` if there is
/// no such VM.
pub fn false_report(host: &Host, fleet: &Fleet, rng: &mut SimRng) -> Option<Fact> {
    let sent_index = rng.within(0..host.sent_facts.len() as u64 + 1) as usize;
    match (rng.within(0..10), host.sent_facts.get(sent_index)) {
        (0..3, Some(fact)) => Some(fact.clone()),
        (3..5, Some(Fact::VmExited { container, epoch, .. }))
            if !may_run_on(host, fleet, *container) =>
        {
            Some(random_fact_or_discard(*container, *epoch, rng))
        }
        (5, _) => Some(Fact::RollAnswered),
        _ => {
            let vms: Vec<&ContainerVm> = fleet.containers().collect();
            let vm = *rng.pick(&vms)?;
            // Claim an epoch so far ahead that the VM cannot reach it while the report is in
            // transit, so that the report is still false on arrival.
            let future_epoch = Epoch(vm.epoch.0 + rng.within(10..14));
            if !may_run_on(host, fleet, vm.id) && rng.permille(500) {
                return Some(random_fact_or_discard(vm.id, vm.epoch, rng));
            }
            let has_run = vm.epoch > Epoch(0);
            Some(if has_run && rng.permille(300) {
                vm_found(vm, future_epoch)
            } else {
                random_fact(vm.id, future_epoch, rng)
            })
        }
    }
}

/// Returns whether the container VM runs on this host, or may do so soon.
fn may_run_on(host: &Host, fleet: &Fleet, container: ContainerId) -> bool {
    fleet.container(container).is_some_and(|vm| match vm.state.charged() {
        Some((charged, _)) => charged == host.id,
        None => !matches!(vm.state, VmState::Removing { .. }),
    })
}

fn random_fact_or_discard(container: ContainerId, epoch: Epoch, rng: &mut SimRng) -> Fact {
    if rng.permille(250) {
        Fact::Discarded { container }
    } else {
        random_fact(container, epoch, rng)
    }
}

fn random_fact(container: ContainerId, epoch: Epoch, rng: &mut SimRng) -> Fact {
    let exit = Exit { code: rng.within(0..256) as i32, oom_killed: false, error: String::new() };
    let at = Timestamp(rng.within(0..u64::MAX));
    match rng.within(0..3) {
        0 => Fact::VmStarted { container, epoch, started_at: at },
        1 => Fact::VmExited { container, epoch, exit, finished_at: at },
        _ => Fact::VmStartFailed { container, epoch, exit, finished_at: at },
    }
}

/// Returns a `VmFound` report, which a host normally sends only when the scheduler asks it to list
/// its VMs (a roll call).
fn vm_found(vm: &ContainerVm, epoch: Epoch) -> Fact {
    let datastore = vm.datastore.unwrap_or(super::fixture::DATASTORE);
    let run = RunOrder {
        name: vm.name.clone(),
        spec: vm.spec.clone(),
        image_datastore: datastore,
        cpu_model: String::new(),
        numa: Vec::new(),
        endpoint: vm.meta.endpoint,
        ran: true,
    };
    let started_at = Some(Timestamp(0));
    Fact::VmFound(Box::new(FoundVm { container: vm.id, epoch, datastore, started_at, run }))
}
