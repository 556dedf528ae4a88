//! No two hosts execute the same exactly-one container VM, or the same run of any container VM. No
//! two runs write the same volume. Epochs only increase, both in the fleet and among the executing
//! runs of an exactly-one container VM.

use super::super::host::Host;
use super::Step;
use berth_model::availability::Promise;
use berth_model::{ContainerId, Epoch};
use std::collections::BTreeMap;

/// For each container VM with the `exactly-one` HA guarantee, the highest epoch of any of its runs
/// that has executed.
pub type Memory = BTreeMap<ContainerId, Epoch>;

pub fn check(hosts: &[Host], highest: &mut Memory) -> Option<String> {
    let all = hosts
        .iter()
        .flat_map(|host| host.hardware.executing().map(|run| (run, &host.hardware.facts.name)));
    let all: Vec<_> = all.collect();
    for (position, (run, host)) in all.iter().enumerate() {
        let is_single = run.promise == Promise::ExactlyOne;
        for (other, other_host) in &all[..position] {
            let is_twice =
                run.id.container == other.id.container && (is_single || run.id == other.id);
            let share =
                !run.writes.is_empty() && run.writes.iter().any(|one| other.writes.contains(one));
            if is_twice || share {
                let what = if is_twice { "execute at once" } else { "write one volume" };
                return Some(format!(
                    "{} on {host} and {} on {other_host} {what}",
                    run.name, other.name
                ));
            }
        }
        if is_single && highest.insert(run.id.container, run.id.epoch) > Some(run.id.epoch) {
            return Some(format!("{} executes on {host} after a later run has", run.name));
        }
    }
    None
}

pub fn check_epochs(step: &Step<'_>) -> Option<String> {
    let has_regressed = |vm: &&berth_model::ContainerVm| {
        step.before.container(vm.id).is_some_and(|before| before.epoch > vm.epoch)
    };
    step.after.containers().find(has_regressed).map(|vm| format!("the epoch of {} fell", vm.name))
}
