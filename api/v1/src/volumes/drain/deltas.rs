//! The part of a datastore drain that moves images, and the delta disks of running container VMs.

use super::with_most_free_space;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::request::{WriteRequest, newest};
use crate::show;
use berth_api_operations::image_prefetch::ImagePrefetcher;
use berth_model::mobility::{Cause, DiskMove, MigrationReason};
use berth_model::view::DrainedDeltaView;
use berth_model::{Bytes, CommandBody, ContainerVm, DatastoreId, EndpointId, VmState};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility;
use std::collections::BTreeMap;

/// Number of delta disks for which one request searches a host. The others wait for the next request.
const SEARCHES_MAX: usize = 64;

/// Copies the images that only `from` has. A failure is logged, and the image is then listed as staying.
pub async fn copy_images(call: &Call, from: DatastoreId, to: Option<DatastoreId>) {
    let (fleet, operations) = (newest(&call.api), &call.api.operations);
    let (scheduler, streams) = (&operations.scheduler, &operations.streams);
    let prefetcher = ImagePrefetcher { scheduler, streams, principal: &call.caller.principal };
    let images = fleet.images_of(EndpointId::SYSTEM);
    for image in images.filter(|image| image.datastores.iter().eq([&from])) {
        if let Ok(to) = destination(&fleet, (from, to), image.size) {
            prefetcher.copy_to(&fleet, image, to).await;
        }
    }
}

/// Starts a migration for each running container VM whose delta disk is on `from`. Returns the reasons
/// for refused migrations, by qualified name.
pub async fn start_moves(
    call: &Call,
    write: &WriteRequest,
    from: DatastoreId,
    to: Option<DatastoreId>,
) -> Result<BTreeMap<String, String>, Problem> {
    let (first, mut refused, mut searches) = (newest(&call.api), BTreeMap::new(), 0);
    let text = format!("{} is being drained", show::datastore_name(&first, from));
    let is_due = |vm: &&ContainerVm| {
        vm.datastore == Some(from)
            && matches!(vm.state, VmState::Running { .. })
            && first.migration_of(vm.id).is_none()
    };
    for vm in first.containers().filter(is_due) {
        let (fleet, step) = (newest(&call.api), format!("migrate {}", vm.id));
        if searches >= SEARCHES_MAX || write.has_done(&fleet, &step) {
            continue;
        }
        let to = match destination(&fleet, (from, to), vm.spec.demand.disk) {
            Ok(to) => to,
            Err(reason) => {
                refused.insert(qualified_name(&fleet, vm), reason);
                continue;
            }
        };
        let disks = DiskMove { container: vm.id, to, with_volumes: false };
        let started = match mobility::moves_to_datastore(&fleet, disks, (None, None)) {
            Ok(moves) => {
                searches += 1;
                let reason = MigrationReason::new(Cause::Operator, text.clone());
                let migrate = CommandBody::MigrateDisks { moves, reason, disks };
                write.submit(&call.api, EndpointId::SYSTEM, &step, migrate).await.map(drop)
            }
            Err(rejection) => {
                // Only while migrations run can a later request get further than this one.
                searches += usize::from(fleet.migrations().len() > 0);
                Err(rejection.into())
            }
        };
        match started {
            Ok(()) => {}
            Err(problem) if problem.kind.status() >= ProblemKind::TooMany.status() => {
                return Err(problem);
            }
            Err(problem) => drop(refused.insert(qualified_name(&fleet, vm), problem.detail)),
        }
        tokio::task::yield_now().await;
    }
    Ok(refused)
}

fn destination(
    fleet: &Fleet,
    (from, requested): (DatastoreId, Option<DatastoreId>),
    size: Bytes,
) -> Result<DatastoreId, String> {
    let from = fleet.datastore(from).ok_or("its datastore is unknown")?;
    requested.map_or_else(|| with_most_free_space(fleet, from, size).map(|to| to.id), Ok)
}

/// Describes a delta disk on the drained datastore, from the fleet alone.
pub fn state(fleet: &Fleet, vm: &ContainerVm) -> DrainedDeltaView {
    let migration = fleet.migration_of(vm.id).filter(|it| it.copies.delta.is_some());
    let last = fleet.ended_migrations().rev().find(|it| it.container == vm.id);
    let failure = last.filter(|it| it.copies.delta.is_some()).and_then(|it| it.outcome()?.why());
    let stays = match vm.state.charged() {
        Some(_) => failure.filter(|_| migration.is_none()),
        None => {
            Some("its delta disk moves only while it runs; start it and drain again, or remove it")
        }
    };
    DrainedDeltaView {
        container_vm: qualified_name(fleet, vm),
        migration: migration.map(|it| it.number.count),
        stays: stays.map(str::to_owned),
    }
}

fn qualified_name(fleet: &Fleet, vm: &ContainerVm) -> String {
    format!("{}/{}", show::endpoint_name(fleet, vm.endpoint()), vm.name)
}
