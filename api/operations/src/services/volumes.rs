//! The limits that disk volumes put on a service. Such a volume is attached to one container VM at a
//! time, unless it is shared or no task writes it.

use crate::task_template::{TaskTemplate, sample_task};
use crate::volumes::create::any_default_store;
use crate::{OperationError, View};
use berth_docker_notation::service::Draft;
use berth_docker_notation::volume::mounts::VolumeMountRequest;
use berth_docker_notation::volume::{VolumeSettings, bind};
use berth_model::service::{ServiceSpec, UpdateOrder};
use berth_model::shared_volume::has_shared_option;
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use berth_model::{ContainerId, ServiceId};
use std::collections::BTreeMap;

const COMPARED_SLOTS_MAX: u32 = 64;

/// Refuses replicas that would write the same disk. If a task and its successor would, makes the
/// rollouts stop the task first.
pub(super) fn limit_writers(
    view: &View,
    id: ServiceId,
    template: &TaskTemplate,
    draft: &mut Draft,
) -> Result<(), OperationError> {
    let spec = &mut draft.spec;
    check_slots(view, id, spec)?;
    let volumes_of = |slot: u32, number: u8| -> Result<_, OperationError> {
        let names = sample_task(id, &spec.name, slot, number);
        Ok(template.mounts(names)?.volumes)
    };
    let (own, successor, neighbour) = (volumes_of(1, 0)?, volumes_of(1, 1)?, volumes_of(2, 2)?);
    for mount in own.values() {
        let Some(name) = &mount.volume.name else { continue };
        if has_shared_option(&mount.volume.options) && spec.replicas > 0 {
            check_shareable(view, id, spec, name)?;
        }
        let is_also_in = |other: &BTreeMap<String, VolumeMountRequest>| {
            other.values().any(|other| other.volume.name == mount.volume.name)
        };
        if mount.read_only
            || !is_also_in(&successor)
            || !is_unshared_disk(view, name, &mount.volume)
        {
            continue;
        }
        if spec.replicas > 1 && is_also_in(&neighbour) {
            return Err(OperationError::bad(format!(
                "{} replicas cannot write volume {name}, because its disk is attached to one \
                 container VM at a time; share it with the volume option Shared=true, or give each \
                 replica its own with a name such as {name}-{{{{.Task.Slot}}}}",
                spec.replicas
            )));
        }
        if [spec.update.order, spec.rollback.order].contains(&UpdateOrder::StartFirst) {
            (spec.update.order, spec.rollback.order) =
                (UpdateOrder::StopFirst, UpdateOrder::StopFirst);
            draft.warnings.push(format!(
                "updates and rollbacks use the order stop-first, because only one task at a time \
                 can write volume {name}"
            ));
        }
    }
    Ok(())
}

/// A disk becomes shared only while it is detached, so a rollout must be able to stop all its holders.
fn check_shareable(
    view: &View,
    id: ServiceId,
    spec: &ServiceSpec,
    name: &str,
) -> Result<(), OperationError> {
    let fleet = &view.fleet;
    let disk = fleet
        .volume_named(view.endpoint, name)
        .filter(|it| it.datastore().is_some() && !it.is_shared());
    let holders = Vec::from_iter(disk.into_iter().flat_map(|it| fleet.volume_holders(it.id)));
    let Some((first, _)) = holders.first() else { return Ok(()) };
    let service = first.task().and_then(|task| fleet.service(task.service));
    let advice = match service.map(|it| if it.id == id { spec } else { &it.spec }) {
        Some(it)
            if (holders.len(), it.replicas, it.update.order) == (1, 1, UpdateOrder::StopFirst) =>
        {
            return Ok(());
        }
        Some(it) => format!("run `docker service scale {}=0`", it.name),
        None => format!("stop container {}", first.name),
    };
    Err(OperationError::conflict(format!(
        "volume {name} cannot become shared while its disk is attached; {advice}, and try again"
    )))
}

/// Slots with their own volumes are numbered from 1, so that a new deploy finds the same volumes.
fn check_slots(view: &View, id: ServiceId, spec: &ServiceSpec) -> Result<(), OperationError> {
    let gaining = view
        .fleet
        .service(id)
        .filter(|it| spec.template.has_slot_mounts() && !it.spec.template.has_slot_mounts());
    let with_gaps = gaining.map(|it| view.fleet.slots(it)).filter(|it| !it.skipped.is_empty());
    let Some(highest) = with_gaps.and_then(|it| it.iter().last()) else { return Ok(()) };
    Err(OperationError::conflict(format!(
        "the slots of service {} have gaps, so they cannot get their own volumes; scale it to {highest} or to 0 first",
        spec.name
    )))
}

/// Refuses a disk that another service mounts too, unless both only read it. One of them would never
/// start. A conflict that exists already is only a warning, so that both services can still change.
pub(super) fn check_other_services(
    view: &View,
    id: ServiceId,
    draft: &mut Draft,
) -> Result<(), OperationError> {
    let own = named_volumes(id, &draft.spec);
    if own.is_empty() {
        return Ok(());
    }
    let before = view.fleet.service(id).map(|it| named_volumes(id, &it.spec)).unwrap_or_default();
    for other in view.fleet.services_of(view.endpoint).filter(|it| it.id != id) {
        for (name, theirs) in named_volumes(other.id, &other.spec) {
            let conflicts = |it: &&VolumeMountRequest| !(it.read_only && theirs.read_only);
            let mine = own.get(&name).filter(conflicts);
            let Some(mine) = mine.filter(|_| is_unshared_disk(view, &name, &theirs.volume)) else {
                continue;
            };
            let other = other.name();
            if has_shared_option(&mine.volume.options) {
                draft.warnings.push(format!(
                    "no task starts until service {other} mounts volume {name} with Shared=true too"
                ));
                continue;
            }
            let text = format!(
                "service {other} mounts volume {name} too, and a disk with a writer is attached to one \
                 container VM at a time; give the volume the option Shared=true (in a stack file: \
                 `driver_opts: {{Shared: \"true\"}}`). A shared volume is slower, and databases such as \
                 SQLite can lose rows on it"
            );
            match before.get(&name).filter(conflicts) {
                Some(_) => draft.warnings.push(text),
                None => return Err(OperationError::bad(text)),
            }
        }
    }
    Ok(())
}

/// Like [`check_other_services`], for a disk that is attached to a container outside any service.
pub(super) fn check_containers(
    view: &View,
    id: ServiceId,
    draft: &mut Draft,
) -> Result<(), OperationError> {
    let before = view.fleet.service(id).map(|it| named_volumes(id, &it.spec)).unwrap_or_default();
    for (name, mine) in named_volumes(id, &draft.spec) {
        let disk = view
            .fleet
            .volume_named(view.endpoint, &name)
            .filter(|_| is_unshared_disk(view, &name, &mine.volume));
        let holder = disk.into_iter().flat_map(|it| view.fleet.volume_holders(it.id)).find(
            |(vm, writes)| {
                vm.task().is_none() && !vm.is_system_vm() && (*writes || !mine.read_only)
            },
        );
        let Some((holder, _)) = holder else { continue };
        let text = format!(
            "container {} mounts volume {name}, and a disk with a writer is attached to one container VM \
             at a time; stop that container, or use another volume",
            holder.name
        );
        match before.get(&name).filter(|it| !it.read_only || mine.read_only) {
            Some(_) => draft.warnings.push(text),
            None => return Err(OperationError::conflict(text)),
        }
    }
    Ok(())
}

/// Returns the mounts of the first slots by volume. Of two mounts of one volume, a writable one counts.
fn named_volumes(id: ServiceId, spec: &ServiceSpec) -> BTreeMap<String, VolumeMountRequest> {
    let Ok(template) = TaskTemplate::decode(&spec.template) else { return BTreeMap::new() };
    let slots =
        spec.replicas.min(if spec.template.has_slot_mounts() { COMPARED_SLOTS_MAX } else { 1 });
    let of_slot = |slot| {
        let mut names = sample_task(id, &spec.name, slot, 0);
        // The tasks of two services never have equal IDs.
        names.task.id = ContainerId::from_bytes(*id.as_bytes());
        template.mounts(names).ok()
    };
    let mut all =
        Vec::from_iter((1..=slots).filter_map(of_slot).flat_map(|it| it.volumes.into_values()));
    all.sort_by_key(|it| !it.read_only);
    all.into_iter().filter_map(|it| Some((it.volume.name.clone()?, it))).collect()
}

fn is_unshared_disk(view: &View, name: &str, settings: &VolumeSettings) -> bool {
    if has_shared_option(&settings.options) {
        return false;
    }
    if let Some(volume) = view.fleet.volume_named(view.endpoint, name) {
        let is_disk = volume.datastore().is_some() && bind::of(&volume.options).is_none();
        return is_disk && !volume.is_shared();
    }
    let label = match settings.store() {
        DEFAULT_STORE => any_default_store(view).unwrap_or(DEFAULT_STORE),
        label => label,
    };
    let store = view.fleet.volume_store(view.endpoint, label);
    bind::of(&settings.options).is_none()
        && store.is_some_and(|store| !matches!(store.place, StorePlace::Nfs(_)))
}
