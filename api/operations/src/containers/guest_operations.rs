//! Guest operations, such as listing processes or packing files. The guest agent performs them
//! itself, so the image needs no programs for them.

use super::guest_replies::{self};
use super::logs;

use crate::image_prefetch::ImagePrefetcher;
use crate::streams::{NodeStream, StreamChunk, StreamError};
use crate::volumes::{place, sharing};
use crate::{Context, OperationError, Target};
use berth_model::command::CommandBody;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::container::guest_operation::GuestOperation;
use berth_model::guest::StartFailure;
use berth_model::stream::StreamRequest;
use berth_model::{ContainerId, ContainerVm, DatastoreId, Host, VmState, VolumeId};
use berth_scheduler::{Consistency, Fleet};
use berth_scheduler_core::assignment::run_order;

/// Failure code with which the guest agent reports a nonexistent path.
const MISSING: u8 = 127;

/// Runs a guest operation in the container, or in a temporary VM if the container is stopped.
pub async fn open(
    context: &Context,
    target: Target<'_>,
    operation: GuestOperation,
) -> Result<NodeStream, OperationError> {
    let Target { view, vm, .. } = target;
    let host = match &vm.state {
        VmState::Created | VmState::Exited { .. } if !vm.is_restarting() => {
            return inspect_offline(&context.image_prefetcher(), &view.fleet, vm, operation).await;
        }
        VmState::Created
        | VmState::Exited { .. }
        | VmState::Pending { .. }
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Removing { .. } => target.running_on()?,
    };
    let request = StreamRequest::Errand { container: vm.id, epoch: vm.epoch, errand: operation };
    context.operations.streams.open(host, request).await.map_err(|error| target.stream_error(error))
}

/// Runs a guest operation in a running container, and suspends the container's processes until the
/// operation ends.
pub async fn open_halted(
    context: &Context,
    target: Target<'_>,
    operation: GuestOperation,
) -> Result<NodeStream, OperationError> {
    let (vm, host) = (target.vm, target.running_on()?);
    let request =
        StreamRequest::HaltedErrand { container: vm.id, epoch: vm.epoch, errand: operation };
    context.operations.streams.open(host, request).await.map_err(|error| target.stream_error(error))
}

/// Runs a guest operation for a stopped container: a host that reaches the container's disks boots
/// a temporary VM with them. Each call reopens the volumes for exclusive use and sends their new
/// epochs to that host.
pub async fn inspect_offline(
    cell: &ImagePrefetcher<'_>,
    fleet: &Fleet,
    vm: &ContainerVm,
    operation: GuestOperation,
) -> Result<NodeStream, OperationError> {
    sharing::check_offline_access(fleet, vm, &operation)?;
    if !vm.spec.mounted().is_empty()
        || vm.epoch.0 == 0 && !vm.visited
        || fleet.migration_of(vm.id).is_some()
    {
        let command = CommandBody::VisitContainer { id: vm.id };
        cell.scheduler.submit(cell.request(vm.endpoint(), None, command)).await?;
    }
    let fleet = cell.scheduler.watch().borrow().clone();
    let vm = fleet.container(vm.id).ok_or_else(|| OperationError::no_such_container(&vm.name))?;
    let reaches = |host: &Host| {
        place::reaches(&fleet, host, &vm.spec)
            && (!vm.is_privileged() || host.facts.labels.contains_key(DEVICES_LABEL))
    };
    let (host, datastore) =
        logs::source_matching(&fleet, vm, reaches).map_err(|error| OperationError {
            message: format!("{error}{}", place::location_hint(&fleet, &vm.spec)),
            ..error
        })?;
    let mut order = run_order(&fleet, host.id, vm)
        .ok_or_else(|| OperationError::internal("the container's cluster is unknown"))?;
    order.spec = sharing::without_shared_volumes(&order.spec).into();
    let request = StreamRequest::Visit {
        container: vm.id,
        datastore,
        order: Box::new(order),
        errand: operation,
    };
    let stream = cell.streams.open(host, request).await?;
    Ok(unless_disks_move(
        cell,
        stream,
        &fleet,
        (Some(vm.id), vm.spec.mounted().into_keys().collect()),
    ))
}

/// Makes the inspection of a stopped container or a volume fail if one of its disks has moved since
/// `fleet`, or is being copied. The copy may lack what the inspection wrote.
pub(super) fn unless_disks_move(
    cell: &ImagePrefetcher<'_>,
    stream: NodeStream,
    fleet: &Fleet,
    (container, volumes): (Option<ContainerId>, Vec<VolumeId>),
) -> NodeStream {
    let places = move |fleet: &Fleet| -> Vec<(Option<DatastoreId>, bool)> {
        let delta = container.and_then(|id| fleet.container(id));
        let delta = delta.map(|vm| (vm.datastore, fleet.offline_copy_of(vm.id).is_some()));
        let volumes = volumes.iter().filter_map(|id| fleet.volume(*id)).map(|volume| {
            (
                volume.datastore(),
                fleet.is_copied_offline(volume.id) || fleet.relayed_move_of(volume).is_some(),
            )
        });
        delta.into_iter().chain(volumes).collect()
    };
    let (before, scheduler) = (places(fleet), cell.scheduler.clone());
    stream.confirmed_by(async move {
        let reading = scheduler.read(Consistency::Linearizable).await;
        let after = places(&reading.map_err(|error| StreamError::Failed(error.to_string()))?.fleet);
        if after
            .iter()
            .zip(before)
            .any(|((place, is_copied), (old, _))| *is_copied || *place != old)
        {
            let reason =
                "the disks were moved during the operation, which may be incomplete; try again";
            return Err(StreamError::Failed(reason.to_owned()));
        }
        Ok(())
    })
}

/// Runs a guest operation and returns its complete reply.
pub async fn request_reply<T: guest_replies::GuestReply>(
    context: &Context,
    target: Target<'_>,
    operation: GuestOperation,
) -> Result<T, OperationError> {
    let path = match &operation {
        GuestOperation::Look { path }
        | GuestOperation::Pack { path }
        | GuestOperation::Unpack { path, .. }
        | GuestOperation::UnpackOffline { path, .. } => path.clone(),
        GuestOperation::Processes
        | GuestOperation::Changes
        | GuestOperation::Export
        | GuestOperation::Files(_)
        | GuestOperation::Connect { .. }
        | GuestOperation::Accept { .. }
        | GuestOperation::PackChanges => String::new(),
    };
    let (_sender, mut receiver) = open(context, target, operation).await?.split();
    let mut bytes = Vec::new();
    while let Some(chunk) = receiver.next().await? {
        match chunk {
            StreamChunk::Output { data, .. } if bytes.len() + data.len() <= T::SIZE_MAX => {
                bytes.extend_from_slice(&data);
            }
            StreamChunk::Output { .. } => {
                return Err(OperationError::internal(
                    "the response from the container VM is too \
                     large",
                ));
            }
            StreamChunk::NotStarted(failure) => return Err(failed(&failure, &path, target.name)),
            StreamChunk::Progress { .. }
            | StreamChunk::Loaded(_)
            | StreamChunk::Stats(_)
            | StreamChunk::Exec(_)
            | StreamChunk::Health(_)
            | StreamChunk::DiskUse(_)
            | StreamChunk::Layer { .. }
            | StreamChunk::Pulling { .. }
            | StreamChunk::Pushed { .. }
            | StreamChunk::Distribution(_)
            | StreamChunk::Collected { .. }
            | StreamChunk::Found(_) => {}
        }
    }
    T::read(&bytes).map_err(|error| {
        OperationError::internal(format!(
            "invalid response from the container VM: \
             {error}"
        ))
    })
}

pub(super) fn failed(failure: &StartFailure, path: &str, name: &str) -> OperationError {
    if failure.code == MISSING {
        let text = format!("Could not find the file {path} in container {name}");
        return OperationError::not_found(text);
    }
    OperationError::bad(failure.text.clone())
}
