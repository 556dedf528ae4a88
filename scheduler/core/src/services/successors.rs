//! Predicts whether the successors of tasks would get a host, before those tasks are stopped.
//!
//! Container VMs that already wait are placed first, as the planner would place them.
//!
//! Guarantees: while a task is refused for a reason that this prediction does not see, it fails. A
//! wrong prediction therefore stops only one batch.

use super::slot::TaskVm;
use super::status::{no_host, refusal};
use crate::fleet::Fleet;
use crate::placement::{LoadBasis, PlacementIndex, PlacementQuery, explain};
use berth_model::protection::Admitted;
use berth_model::service::{SERVICE_ID_LABEL, Service, TEMPLATE_LABEL};
use berth_model::{ContainerSpec, ContainerVm, DiskDemand, Epoch, Extension, VmState};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of waiting container VMs that are considered.
const WAITING_MAX: usize = 256;

pub(super) struct Successors<'a> {
    fleet: &'a Fleet,
    service: &'a Service,
    tasks: &'a [TaskVm<'a>],
    spec: Arc<ContainerSpec>,
    has_slot_mounts: bool,
}

impl<'a> Successors<'a> {
    /// `sample` is the spec of a task of the current template.
    pub fn new(
        fleet: &'a Fleet,
        service: &'a Service,
        tasks: &'a [TaskVm<'a>],
        sample: &ContainerSpec,
    ) -> Self {
        let template = &service.spec.template;
        let mut spec =
            ContainerSpec { demand: fleet.demand_with_networks(sample), ..sample.clone() };
        spec.labels.insert(SERVICE_ID_LABEL.to_owned(), service.id.to_string());
        spec.labels.insert(TEMPLATE_LABEL.to_owned(), template.id.to_string());
        let volumes = sample.mounted().into_keys().filter_map(|id| fleet.volume(id));
        for volume in
            volumes.filter(|it| it.datastore().is_some() && !it.is_shared() && !fleet.is_unused(it))
        {
            let (name, datastore) = (volume.name.clone(), volume.datastore());
            spec.demand.disks.push(DiskDemand { name, datastore, ..DiskDemand::default() });
        }
        let has_slot_mounts = template.has_slot_mounts() && !spec.demand.disks.is_empty();
        Successors { fleet, service, tasks, spec: Arc::new(spec), has_slot_mounts }
    }

    /// Checks the successors of `old`, together with those of the `emptied` slots, which need a host too.
    pub fn check(&self, old: &[TaskVm<'_>], emptied: &BTreeSet<u32>) -> Result<(), String> {
        let Some(first) = old.first() else { return Ok(()) };
        self.check_refusals()?;
        self.check_volumes()?;
        let slots = &BTreeSet::from_iter(old.iter().map(|it| it.task.slot)) | emptied;
        let leaving =
            self.tasks.iter().filter(|it| slots.contains(&it.task.slot) || !it.is_active());
        let fleet = Arc::new(self.fleet.without_tasks(&Vec::from_iter(leaving.map(|it| it.vm.id))));
        if let Some(full) =
            fleet.full_networks_of(&self.after(first.vm)).find(|it| it.outer.is_none())
        {
            return Err(format!("network {} has no free address", full.name));
        }
        let mut index = PlacementIndex::new(Arc::clone(&fleet));
        let earlier = fleet.unplaced().take(WAITING_MAX).filter(|vm| {
            matches!(vm.state, VmState::Waiting { .. })
                && vm.spec.demand.priority >= self.spec.demand.priority
                && !self.is_current(vm)
        });
        for vm in earlier {
            place(&mut index, &PlacementQuery::of_container(&fleet, vm));
        }
        // An emptied slot needs about as much as its neighbour.
        let others = std::iter::repeat_n(first, slots.len().saturating_sub(old.len()));
        for task in old.iter().chain(others) {
            let next = self.after(task.vm);
            let had = Admitted::of(&task.vm.spec.demand);
            let claim = self.fleet.claim_of_slot(task.task).unwrap_or(&had);
            let query = query(&fleet, &next, claim.covers(&next.spec.demand));
            if place(&mut index, &query)
                || slots.len() == 1 && index.decide_without(&query, &[]).is_some()
            {
                continue;
            }
            return Err(match index.has_tickets() {
                true => "other container VMs wait for the same capacity".to_owned(),
                false => no_host(&fleet, next.endpoint(), &explain(&fleet, &query, 1)),
            });
        }
        Ok(())
    }

    fn check_refusals(&self) -> Result<(), String> {
        let current = self.tasks.iter().filter(|it| it.is_active() && self.is_current(it.vm));
        let refused = current.filter_map(|it| Some((it.vm, refusal(it.vm)?)));
        let Some((vm, why)) = refused.max_by_key(|(vm, _)| vm.meta.created) else { return Ok(()) };
        let (fleet, next) = (Arc::new(self.fleet.without_tasks(&[vm.id])), self.after(vm));
        let query = query(&fleet, &next, self.fleet.is_admitted(vm));
        match PlacementIndex::new(Arc::clone(&fleet)).decide(&query) {
            Some(_) => Err(format!("task {}: {}", vm.name, no_host(&fleet, vm.endpoint(), why))),
            None => Ok(()),
        }
    }

    fn check_volumes(&self) -> Result<(), String> {
        for (id, writes) in self.spec.mounted() {
            let Some(volume) =
                self.fleet.volume(id).filter(|it| it.datastore().is_some() && !it.is_shared())
            else {
                continue;
            };
            let is_other =
                |vm: &ContainerVm| vm.task().is_none_or(|it| it.service != self.service.id);
            if let Some((holder, _)) =
                self.fleet.volume_holders(id).find(|(vm, too)| (writes || *too) && is_other(vm))
            {
                return Err(format!(
                    "volume {} is attached to container {}",
                    volume.name, holder.name
                ));
            }
        }
        Ok(())
    }

    fn is_current(&self, vm: &ContainerVm) -> bool {
        vm.task().is_some_and(|it| {
            (it.service, it.template) == (self.service.id, self.service.spec.template.id)
        })
    }

    /// Returns the successor of a task, as it would be just after its creation.
    fn after(&self, old: &ContainerVm) -> ContainerVm {
        let mut next = ContainerVm {
            spec: Arc::clone(&self.spec),
            state: VmState::Pending { refused: None },
            epoch: Epoch(0),
            datastore: None,
            visited: false,
            extension: Extension::EMPTY,
            ..old.clone()
        };
        next.meta.labels.clear();
        if self.has_slot_mounts {
            Arc::make_mut(&mut next.spec).demand.disks.clone_from(&old.spec.demand.disks);
        }
        next
    }
}

/// The image is copied to wherever a task needs it.
fn query<'a>(fleet: &'a Fleet, next: &'a ContainerVm, recovers: bool) -> PlacementQuery<'a> {
    let (image, lost_in, load) = (None, None, LoadBasis::Now);
    PlacementQuery { image, lost_in, load, recovers, ..PlacementQuery::of_container(fleet, next) }
}

fn place(index: &mut PlacementIndex, query: &PlacementQuery<'_>) -> bool {
    index.decide(query).map(|place| index.take(query, &place)).is_some()
}
