//! Shared volumes in the Docker API: automatic sharing within a Compose project, the warning for a
//! second writer, and file access to stopped containers.

use crate::{Context, OperationError, View};
use berth_docker_notation::POD_ADVICE;
use berth_model::command::CommandBody;
use berth_model::container::NetworkMode;
use berth_model::container::guest_operation::GuestOperation;
use berth_model::files::overlap;
use berth_model::notation::escape_line;
use berth_model::shared_volume::SHARED_VOLUMES_LABEL;
use berth_model::volume::Mount;
use berth_model::{ContainerSpec, ContainerVm, FeatureLevel, Rejection, VolumeMount};
use berth_scheduler::{Fleet, SubmitError};
use std::collections::BTreeMap;
use std::path::Path;

const PROJECT: &str = "com.docker.compose.project";
const SERVICE: &str = "com.docker.compose.service";
const NUMBER: &str = "com.docker.compose.container-number";
const ONE_OFF: &str = "com.docker.compose.oneoff";

/// Converts a disk volume to a shared volume if `vm` and another container of the same Compose
/// project both mount the volume and at least one writes to it. Call this before a start, because
/// Compose creates all containers before it starts any.
pub async fn share_within_project(
    context: &Context,
    view: &View,
    vm: &ContainerVm,
) -> Result<(), OperationError> {
    let fleet = &view.fleet;
    // Convert a volume to a shared volume only if all hosts support shared volumes. During an
    // upgrade, the conversion could otherwise leave no host able to run the volume's containers.
    let is_supported = || {
        fleet.feature_level() >= FeatureLevel::SHARED_VOLUMES
            && fleet.knows_networks()
            && fleet.hosts().all(|host| host.facts.labels.contains_key(SHARED_VOLUMES_LABEL))
    };
    for (id, writes) in vm.spec.mounted() {
        let conflicts = |other: &ContainerVm| {
            run_together(&vm.spec.labels, &other.spec.labels)
                && (writes || other.spec.mounted().get(&id) == Some(&true))
        };
        let is_disk = fleet.volume(id).is_some_and(|volume| volume.datastore().is_some());
        if is_disk && fleet.volume_users(id).any(conflicts) && is_supported() {
            match context.submit(view.endpoint, CommandBody::ShareVolume { id }).await {
                // `InUse` means that a running container has the disk attached, so the volume stays
                // unshared. If that prevents `vm` from mounting the volume, the start of `vm`
                // reports the error.
                Ok(_) | Err(SubmitError::Rejected(Rejection::InUse { .. })) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Returns a warning for each mount that the new container and another container would both write
/// from separate kernels.
pub fn second_writer_warnings(fleet: &Fleet, vm: &ContainerVm) -> Vec<String> {
    let labels = &vm.spec.labels;
    let warning = |mount: VolumeMount| {
        let volume = fleet.volume(mount.volume).filter(|volume| volume.datastore().is_some())?;
        let subpath = |mount: &VolumeMount| format!("/{}", mount.subpath);
        let is_writer = |other: &&ContainerVm| {
            let theirs = &other.spec.labels;
            let is_replaced = labels.contains_key(PROJECT)
                && [PROJECT, SERVICE, NUMBER, ONE_OFF]
                    .iter()
                    .all(|it| labels.get(*it) == theirs.get(*it));
            other.id != vm.id
                && (volume.is_shared() && !is_replaced || run_together(labels, theirs))
                && written(other)
                    .any(|it| it.volume == volume.id && overlap(&subpath(&it), &subpath(&mount)))
        };
        let other = fleet.volume_users(volume.id).find(is_writer)?;
        let target = match mount.pushed_path().filter(|_| volume.holds_pushed_files()) {
            Some(source) => source.to_owned(),
            None => format!("volume {}", volume.name),
        };
        Some(format!(
            "container {} also writes {}, and the two share it over NFS from separate kernels: \
             SQLite in WAL mode, LMDB and other users of shared memory maps lose data, and sockets \
             and inotify do not cross containers; open such files in one container only, or \
             {POD_ADVICE}",
            other.name,
            escape_line(&target)
        ))
    };
    written(vm).filter_map(warning).collect()
}

fn written(vm: &ContainerVm) -> impl Iterator<Item = VolumeMount> {
    vm.spec.mounts().filter_map(|mount| match mount {
        Mount::Volume(mount) => (!mount.read_only).then_some(mount),
        Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Device(_)
        | Mount::Copy(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => None,
    })
}

/// Whether two containers, given by their labels, belong to one Compose project and are different
/// services or different replicas of a service. False for a container and the container that
/// Compose creates to replace it, and for a service and its own one-off (`compose run`) container.
fn run_together(one: &BTreeMap<String, String>, other: &BTreeMap<String, String>) -> bool {
    let differs = |label| one.get(label) != other.get(label);
    let is_one_off = [one, other].iter().any(|it| it.get(ONE_OFF).is_some_and(|it| it == "True"));
    one.contains_key(PROJECT)
        && !differs(PROJECT)
        && (differs(SERVICE) || differs(NUMBER) && !is_one_off)
}

/// Rejects `docker cp` to or from a shared volume of a stopped container. The temporary VM that
/// serves the copy is not connected to the storage networks, through which shared volumes are
/// mounted.
pub fn check_offline_access(
    fleet: &Fleet,
    vm: &ContainerVm,
    operation: &GuestOperation,
) -> Result<(), OperationError> {
    let (path, is_recursive) = match operation {
        GuestOperation::Look { path }
        | GuestOperation::Unpack { path, .. }
        | GuestOperation::UnpackOffline { path, .. } => (path, false),
        GuestOperation::Pack { path } => (path, true),
        GuestOperation::Processes
        | GuestOperation::Changes
        | GuestOperation::Export
        | GuestOperation::Files(_)
        | GuestOperation::Connect { .. }
        | GuestOperation::Accept { .. }
        | GuestOperation::PackChanges => return Ok(()),
    };
    let path = berth_docker_notation::volume::mounts::clean(path);
    for mount in vm.spec.mounts() {
        if let Mount::Volume(mount) = mount
            && mount.link.is_some()
            && (Path::new(&path).starts_with(&mount.path)
                || is_recursive && Path::new(&mount.path).starts_with(&path))
        {
            let name = fleet.volume(mount.volume).map_or("", |volume| &volume.name);
            return Err(OperationError::conflict(format!(
                "{} is on shared volume {name}, which only a running container can access; start \
                 the container, or use another one that mounts the volume",
                mount.path
            )));
        }
    }
    Ok(())
}

/// Returns the spec for an offline inspection, without shared volumes and their storage networks.
pub fn without_shared_volumes(spec: &ContainerSpec) -> ContainerSpec {
    let mut spec = spec.clone();
    spec.volumes
        .retain(|text| !matches!(Mount::read(text), Mount::Volume(it) if it.link.is_some()));
    if let NetworkMode::Attached(attachments) = &mut spec.network {
        attachments.nics.retain(|nic| nic.network.shared_volume().is_none());
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> BTreeMap<String, String> {
        let names = [PROJECT, SERVICE, NUMBER, ONE_OFF].map(str::to_owned);
        names.into_iter().zip(text.split_whitespace().map(str::to_owned)).collect()
    }

    #[test]
    fn distinct_compose_services_and_replicas_count_as_running_concurrently() {
        for (one, other, expected) in [
            ("shop web 1 False", "shop worker 1 False", true),
            ("shop web 1 False", "shop web 2 False", true),
            ("shop web 1 False", "shop worker 1 True", true),
            ("shop web 1 False", "shop web 1 False", false),
            ("shop web 1 False", "shop web 2 True", false),
            ("shop web 1 False", "blog worker 1 False", false),
            ("", "", false),
        ] {
            assert_eq!(run_together(&labels(one), &labels(other)), expected, "{one}, {other}");
        }
    }
}
