//! A writable volume has one attached container, and its epoch never decreases. The check counts
//! attachments independently of the fleet's code. The simulation has no NFS volumes, which allow
//! many writers.

use super::Step;
use berth_model::VolumeId;
use std::collections::BTreeMap;

pub fn check(step: &Step<'_>) -> Option<String> {
    // For each volume found attached so far in this check, whether the most recently found
    // attachment is writable.
    let mut held: BTreeMap<VolumeId, bool> = BTreeMap::new();
    for vm in step.after.containers().filter(|vm| vm.state.holds_volumes()) {
        for (volume, writes) in vm.spec.mounted() {
            if held.insert(volume, writes).is_some_and(|written| written || writes) {
                let id = vm.id.short();
                return Some(format!("{volume} is written, and {id} does not have it alone"));
            }
        }
    }
    let regressed = step.after.volumes().find(|volume| {
        step.before.volume(volume.id).is_some_and(|before| before.epoch > volume.epoch)
    });
    regressed.map(|volume| format!("the epoch of {} fell", volume.id))
}
