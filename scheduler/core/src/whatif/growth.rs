//! Predicts whether admission control would refuse the larger tasks of a service's update.
//!
//! A larger task is new demand. A stop-first rollout would learn of its refusal only after it has stopped the old task.

use crate::fleet::Fleet;
use crate::placement::{PlacementIndex, PlacementQuery};
use berth_model::protection::Admitted;
use berth_model::service::{Service, ServiceSpec, UpdateOrder};
use berth_model::{Admission, ContainerSpec, ContainerVm, Demand, Victim};
use std::sync::Arc;

/// Maximum number of replacements that are tried.
const TASKS_MAX: usize = 64;

/// `task` is a task of `spec`. Fails with a running task whose replacement only admission control would refuse.
pub fn check_growth<'a>(
    fleet: &'a Fleet,
    service: &Service,
    spec: &ServiceSpec,
    task: &ContainerSpec,
) -> Result<(), &'a ContainerVm> {
    let running = fleet
        .tasks_of(service.id)
        .filter(|vm| vm.state.charged().is_some() && !vm.state.is_stopping());
    let mut smaller = Vec::from_iter(running);
    let surplus = smaller.split_off(smaller.len().min(spec.replicas as usize));
    smaller.retain(|vm| {
        let kept = vm.task().and_then(|it| fleet.claim_of_slot(it));
        !kept.unwrap_or(&Admitted::of(&vm.spec.demand)).covers(&task.demand)
    });
    smaller.truncate(TASKS_MAX);
    if smaller.is_empty()
        || spec.update.order == UpdateOrder::StartFirst
        || fleet.clusters().all(|it| it.policy.admission == Admission::Off)
    {
        return Ok(());
    }
    let stopped: Vec<_> =
        smaller.iter().chain(&surplus).map(|vm| Victim::ContainerVm(vm.id)).collect();
    let mut index = PlacementIndex::new(Arc::new(fleet.without(&stopped)));
    // The rules of the new template do not exist yet.
    let keeps_rules = spec.template.placement == service.spec.template.placement;
    for old in smaller {
        // Each slot can have volumes of its own.
        let demand = Demand { disks: old.spec.demand.disks.clone(), ..task.demand.clone() };
        let labels = if keeps_rules { old.labels() } else { &task.labels };
        let query =
            PlacementQuery::run(old.endpoint(), &demand, labels, None).with_id(old.id.as_bytes());
        let Some(place) = index.decide(&query) else {
            return index
                .decide(&PlacementQuery { recovers: true, ..query })
                .map_or(Ok(()), |_| Err(old));
        };
        let _ticket = index.take(&query, &place);
    }
    Ok(())
}
