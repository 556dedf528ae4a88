//! Watches are gapless and ordered: every creation, state change and removal has an event at the
//! index at which it happened.

use super::Step;
use berth_model::{ContainerId, Subject};

pub fn check(step: &Step<'_>) -> Option<String> {
    if step.events.iter().any(|event| event.index != step.index) {
        return Some("an event has the wrong index".to_owned());
    }
    let has_event =
        |id: ContainerId| step.events.iter().any(|event| event.subject == Subject::ContainerVm(id));
    let mut changed = step.after.containers_changed(step.before);
    let unrecorded = changed.find(|(id, after)| {
        let before = step.before.container(*id).map(|vm| vm.state.name());
        before != after.map(|vm| vm.state.name()) && !has_event(*id)
    });
    unrecorded.map(|(id, _)| format!("no event records the change of container VM {}", id.short()))
}
