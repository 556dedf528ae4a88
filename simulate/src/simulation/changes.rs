//! Operator changes to a running cell: policies, quotas, rules, its release, and host resources.
//!
//! Guarantees: half of all changes restore the initial settings, so that capacity becomes free again.
//! Any other change may leave a host overallocated or a new rule violated.
//!
//! Does not: define the expected behaviour; `invariants` does.

use super::fixture::{self, RULES};
use super::rng::SimRng;
use crate::cell::ENDPOINT;
use berth_model::endpoint::EndpointDefaults;
use berth_model::{Bytes, CommandBody, FeatureLevel, HostFacts, MilliCpus, Permille, Resources};
use berth_scheduler::Fleet;

/// Returns a random change to the cell's settings, or `None` until the clients have set the cell
/// up.
pub fn random_cell_change(fleet: &Fleet, rng: &mut SimRng) -> Option<CommandBody> {
    fleet.images_of(ENDPOINT).next()?;
    let to = FeatureLevel::NEWEST;
    if fleet.feature_level() < to && rng.permille(300) {
        return Some(CommandBody::RaiseLevel { to, replicas: vec![fixture::REPORTING_REPLICA] });
    }
    Some(match rng.within(0..3) {
        0 => random_policy_change(rng),
        1 => random_quota_change(rng),
        _ => {
            let rule = fixture::rule(rng.within(0..RULES) as u8);
            match fleet.rule(rule.id) {
                Some(rule) => CommandBody::RemoveRule { id: rule.id },
                None => CommandBody::CreateRule(Box::new(rule)),
            }
        }
    })
}

fn random_policy_change(rng: &mut SimRng) -> CommandBody {
    let mut policy = fixture::policy();
    if rng.permille(500) {
        policy.cpu_overcommit = Permille(1000 * rng.within(1..3) as u32);
        policy.cpu_reserve = Permille(250 * rng.within(0..4) as u32);
        policy.memory_reserve = Permille(250 * rng.within(0..4) as u32);
        // Each container VM uses only a hundredth of the datastore, so the disk reserve must be
        // large to make any placement fail.
        policy.disk_reserve = Permille(*rng.pick(&[0, 850, 900]).unwrap_or(&0));
    }
    CommandBody::SetPolicy { cluster: fixture::CLUSTER_ID, policy }
}

fn random_quota_change(rng: &mut SimRng) -> CommandBody {
    let mut quota = fixture::quota();
    if rng.permille(500) {
        let count = rng.within(1..u64::from(fixture::QUOTA));
        match rng.within(0..4) {
            0 => quota.containers = Some(count as u32),
            1 => quota.cpu = Some(MilliCpus::whole(count)),
            2 => quota.memory = Some(Bytes::gib(count)),
            _ => quota.disk = Some(Bytes::gib(count)),
        }
    }
    CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults: EndpointDefaults::default(), quota }
}

/// Returns a host's self-description: either the initial values, or a random capacity and no
/// labels.
pub fn random_host_facts(number: u32, rng: &mut SimRng) -> HostFacts {
    let mut facts = fixture::host(number);
    if rng.permille(500) {
        let size = rng.within(1..5);
        facts.capacity = Resources { cpu: MilliCpus::whole(size), memory: Bytes::gib(size) };
        facts.labels.clear();
    }
    facts
}
