//! The part of a datastore drain that migrates container VMs: for their delta disks, and for the images that they read.

use crate::api::newest;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::request::WriteRequest;
use crate::show;

use berth_model::mobility::{Cause, DiskMove, MigrationReason};
use berth_model::view::DrainedDeltaView;
use berth_model::{
    Bytes, CommandBody, ContainerId, ContainerVm, Datastore, DatastoreId, EndpointId, Rejection,
    VmState,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility;
use std::collections::{BTreeMap, BTreeSet};

/// Number of delta disks for which one request searches a host. The others wait for the next request.
const SEARCHES_MAX: usize = 64;

/// Starts a migration for each container VM whose delta disk is on `from`, and for the `readers` of its
/// images. Returns the reasons for refused migrations, by qualified name.
pub async fn start_moves(
    call: &Call,
    write: &WriteRequest,
    (from, to): (DatastoreId, Option<DatastoreId>),
    readers: &BTreeSet<ContainerId>,
) -> Result<BTreeMap<String, String>, Problem> {
    let (first, mut refused, mut searches) = (newest(&call.api), BTreeMap::new(), 0);
    let text = format!("{} is being drained", show::datastore_name(&first, from));
    let is_due = |vm: &&ContainerVm| {
        (vm.datastore == Some(from) || readers.contains(&vm.id))
            && (matches!(vm.state, VmState::Running { .. }) || first.is_at_rest(vm))
            && first.migration_of(vm.id).is_none()
    };
    for vm in first.containers().filter(is_due) {
        let (fleet, step) = (newest(&call.api), format!("migrate {}", vm.id));
        if searches >= SEARCHES_MAX || write.has_done(&fleet, &step) {
            continue;
        }
        let disks = match destination(&fleet, (from, to), vm.spec.demand.disk) {
            _ if vm.datastore != Some(from) && has_other_image(&fleet, vm, from) => None,
            _ if vm.datastore != Some(from) => {
                refused.insert(
                    qualified_name(&fleet, vm),
                    "its hosts reach no other copy of the image".to_owned(),
                );
                continue;
            }
            Ok(to) => Some(DiskMove { container: vm.id, to, with_volumes: false }),
            Err(reason) => {
                refused.insert(qualified_name(&fleet, vm), reason);
                continue;
            }
        };
        let started = match migration(&fleet, vm.id, disks, &text) {
            Ok(migrate) => {
                searches += 1;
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

pub fn migration(
    fleet: &Fleet,
    id: ContainerId,
    disks: Option<DiskMove>,
    text: &str,
) -> Result<CommandBody, Rejection> {
    let reason = MigrationReason::new(Cause::Operator, text);
    Ok(match disks {
        Some(disks) => {
            let moves = mobility::moves_to_datastore(fleet, disks, (None, None), false)?;
            CommandBody::MigrateDisks { moves, reason, disks }
        }
        None => {
            CommandBody::Migrate { moves: mobility::moves_for(fleet, id, None, false)?, reason }
        }
    })
}

fn has_other_image(fleet: &Fleet, vm: &ContainerVm, from: DatastoreId) -> bool {
    let others =
        fleet.image(vm.endpoint(), vm.spec.image).into_iter().flat_map(|it| &it.datastores);
    let mut hosts = others.filter(|id| **id != from).flat_map(|id| fleet.hosts_at(*id));
    hosts.any(|host| Some(host.cluster) == fleet.cluster_of(vm).map(|cluster| cluster.id))
}

pub fn destination(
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
    let stays = failure.filter(|_| migration.is_none());
    DrainedDeltaView {
        container_vm: qualified_name(fleet, vm),
        migration: migration.map(|it| it.number.count),
        stays: stays.map(str::to_owned),
    }
}

pub fn qualified_name(fleet: &Fleet, vm: &ContainerVm) -> String {
    format!("{}/{}", show::endpoint_name(fleet, vm.endpoint()), vm.name)
}

/// Picks a destination for a disk on the drained datastore `from`: the datastore with the most
/// free space that has the same storage class as `from`, has `needed` bytes free, and is reachable
/// from all hosts that reach `from`.
pub fn with_most_free_space<'a>(
    fleet: &'a Fleet,
    from: &Datastore,
    needed: Bytes,
) -> Result<&'a Datastore, String> {
    let fits = |other: &&Datastore| {
        other.id != from.id
            && other.class == from.class
            && from.hosts.is_subset(&other.hosts)
            && fleet.takes_disks(other)
            && fleet.free_on_datastore(other) >= needed
    };
    let others = fleet.datastores().filter(fits);
    others.max_by_key(|other| (fleet.free_on_datastore(other), other.id)).ok_or_else(|| {
        format!(
            "no other datastore of class {} has enough free capacity and is reachable from the \
             same hosts; choose one with --to",
            from.class
        )
    })
}
