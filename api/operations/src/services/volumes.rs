//! The limits that disk volumes put on a service. Such a volume is attached to one container VM at a
//! time, unless it is shared or no task writes it.

use crate::task_template::{TaskTemplate, sample_task};
use crate::volumes::create::any_default_store;
use crate::{OperationError, View};
use berth_docker_notation::service::Draft;
use berth_docker_notation::volume::mounts::VolumeMountRequest;
use berth_docker_notation::volume::{VolumeSettings, bind};
use berth_model::ServiceId;
use berth_model::service::UpdateOrder;
use berth_model::shared_volume::has_shared_option;
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use std::collections::BTreeMap;

/// Refuses replicas that would write the same disk. If a task and its successor would, makes the
/// rollouts stop the task first.
pub(super) fn limit_writers(
    view: &View,
    id: ServiceId,
    template: &TaskTemplate,
    draft: &mut Draft,
) -> Result<(), OperationError> {
    let spec = &mut draft.spec;
    let volumes_of = |slot: u32, number: u8| -> Result<_, OperationError> {
        let names = sample_task(id, &spec.name, slot, number);
        Ok(template.mounts(names)?.volumes)
    };
    let (own, successor, neighbour) = (volumes_of(1, 0)?, volumes_of(1, 1)?, volumes_of(2, 2)?);
    for (path, mount) in &own {
        let Some(name) = &mount.volume.name else { continue };
        let is_also_in = |other: &BTreeMap<String, VolumeMountRequest>| {
            other.get(path).is_some_and(|other| other.volume.name == mount.volume.name)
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
