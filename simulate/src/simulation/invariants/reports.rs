//! A host's reports affect only the container VMs on that host.

use super::Step;
use berth_model::CommandBody;

pub fn check(step: &Step<'_>) -> Option<String> {
    let CommandBody::Observe { host, .. } = &step.command.body else { return None };
    let mut changed = step.after.containers_changed(step.before);
    let affected = changed.find_map(|(id, _)| {
        let (charged, _) = step.before.container(id)?.state.charged()?;
        (charged != *host).then_some((id, charged))
    });
    affected.map(|(id, charged)| {
        format!("container VM {} runs on {charged} and was changed by {host}", id.short())
    })
}
