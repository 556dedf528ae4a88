//! No command raises an endpoint's usage above its quota. If the quota was lowered below the
//! current usage, the excess may remain but must not grow.

use super::Step;
use berth_model::{Bytes, Endpoint, EndpointId};
use berth_scheduler::Fleet;

pub fn check(step: &Step<'_>) -> Option<String> {
    let over = step.after.endpoints().find(|endpoint| {
        let (quota, id) = (&endpoint.quota, endpoint.id);
        let (was, used) = (step.before.usage(id), step.after.usage(id));
        quota.cpu.is_some_and(|limit| used.cpu > limit.max(was.cpu))
            || quota.memory.is_some_and(|limit| used.memory > limit.max(was.memory))
            || quota.disk.is_some_and(|limit| used.disk > limit.max(was.disk))
            || quota.containers.is_some_and(|limit| used.containers > limit.max(was.containers))
            || exceeds_policy(step, endpoint)
    });
    over.map(|endpoint| format!("endpoint {} takes more than its quota", endpoint.name))
}

/// Returns whether the command raised the endpoint's images or networks above the limits in its
/// policy. They are counted here, independently of the fleet's code.
fn exceeds_policy(step: &Step<'_>, Endpoint { id, policy, .. }: &Endpoint) -> bool {
    let exceeds = |limit: Option<u64>, count: fn(&Fleet, EndpointId) -> u64| {
        limit.is_some_and(|limit| count(step.after, *id) > limit.max(count(step.before, *id)))
    };
    exceeds(policy.max_images.map(u64::from), |fleet, id| fleet.images_of(id).count() as u64)
        || exceeds(policy.max_image_bytes.map(|it| it.0), |fleet, id| {
            fleet.images_of(id).map(|image| image.size).sum::<Bytes>().0
        })
        || exceeds(policy.max_networks.map(u64::from), |fleet, id| {
            fleet.networks_of(id).filter(|it| !it.is_default() && it.outer.is_none()).count() as u64
        })
}
