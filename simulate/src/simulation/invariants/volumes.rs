//! Who holds a volume that is written holds it alone, and its epoch never falls. Holders are found here by
//! plain counting, and not as the fleet does it. Storms have no NFS, which many may write.

use super::Step;
use berth_model::VolumeId;
use std::collections::BTreeMap;

pub fn check(step: &Step<'_>) -> Option<String> {
    // Whether its latest holder writes it.
    let mut held: BTreeMap<VolumeId, bool> = BTreeMap::new();
    for vm in step.after.containers().filter(|vm| vm.state.holds_volumes()) {
        for (volume, writes) in vm.spec.mounted() {
            if held.insert(volume, writes).is_some_and(|written| written || writes) {
                let id = vm.id.short();
                return Some(format!("{volume} is written, and {id} does not have it alone"));
            }
        }
    }
    let fallen = step.after.volumes().find(|volume| {
        step.before.volume(volume.id).is_some_and(|before| before.epoch > volume.epoch)
    });
    fallen.map(|volume| format!("the epoch of {} fell", volume.id))
}
