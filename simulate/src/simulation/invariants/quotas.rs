//! No command raises what an endpoint holds above its quota. Where that was lowered, what is held above
//! it stays, and becomes no more.

use super::Step;

pub fn check(step: &Step<'_>) -> Option<String> {
    let over = step.after.endpoints().find(|endpoint| {
        let (quota, id) = (&endpoint.quota, endpoint.id);
        let (was, used) = (step.before.usage(id), step.after.usage(id));
        quota.cpu.is_some_and(|limit| used.cpu > limit.max(was.cpu))
            || quota.memory.is_some_and(|limit| used.memory > limit.max(was.memory))
            || quota.disk.is_some_and(|limit| used.disk > limit.max(was.disk))
            || quota.containers.is_some_and(|limit| used.containers > limit.max(was.containers))
    });
    over.map(|endpoint| format!("endpoint {} takes more than its quota", endpoint.name))
}
