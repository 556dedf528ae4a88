//! Computes a node's assignment from the fleet.
//!
//! Guarantees: the same fleet gives the same assignment on every replica. Reads only that host's
//! container VMs and the clients of a stopping file server, which runs until its clients have
//! stopped. A service's task runs until it is drained.
//!
//! Does not: track what the node was sent before; the session does.

use crate::fleet::Fleet;
use berth_model::container::StopOrder;
use berth_model::disk_copy::{failed_copy_epoch, migration_token};
use berth_model::mobility::MigrationMode;
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::replaced_disk::{HAS_DELTA_LABEL, KEEP_EPOCH};
use berth_model::{
    Assignment, ContainerId, ContainerSpec, ContainerVm, DatastoreId, Epoch, Generation, HostId,
    NumaNodes, RunOrder, VmOrder, VmState, Want,
};
use std::collections::BTreeMap;
use std::sync::Arc;

const SIGKILL: u8 = 9;

/// The specs in a host's last assignment. Reusing one saves a copy, and makes its comparison free.
#[derive(Default)]
pub struct SpecCache(BTreeMap<ContainerId, CachedSpec>);

struct CachedSpec {
    stored: Arc<ContainerSpec>,
    /// Whether the container VM is privileged, and whether it requires its delta disk.
    marks: [bool; 2],
    built: Arc<ContainerSpec>,
}

impl SpecCache {
    fn spec_of(&mut self, fleet: &Fleet, vm: &ContainerVm) -> Arc<ContainerSpec> {
        let marks = [vm.extension.privileged(), fleet.requires_delta(vm)];
        let is_current = |it: &&CachedSpec| {
            Arc::ptr_eq(&it.stored, &vm.spec)
                && it.marks == marks
                && fleet.has_current_networks(vm, &it.built)
        };
        if let Some(cached) = self.0.get(&vm.id).filter(is_current) {
            debug_assert_eq!(cached.built, build_spec(fleet, vm));
            return Arc::clone(&cached.built);
        }
        let built = build_spec(fleet, vm);
        // The state of a volume changes without the spec.
        if vm.spec.all_volumes().next().is_none() {
            self.0.insert(
                vm.id,
                CachedSpec { stored: Arc::clone(&vm.spec), marks, built: Arc::clone(&built) },
            );
        }
        built
    }
}

/// Returns the complete assignment of `host`. The fleet's log index becomes its generation.
pub fn assignment_for(fleet: &Fleet, host: HostId) -> Assignment {
    assignment_with(fleet, host, &mut SpecCache::default())
}

/// Like [`assignment_for`], but reuses the unchanged specs of the previous call.
pub fn assignment_with(fleet: &Fleet, host: HostId, specs: &mut SpecCache) -> Assignment {
    let mut vms: BTreeMap<ContainerId, VmOrder> =
        fleet.containers_on(host).filter_map(|vm| order(fleet, host, vm, specs)).collect();
    specs.0.retain(|id, _| vms.contains_key(id));
    let incoming = fleet.migrations_to(host).filter_map(|one| fleet.container(one.container));
    vms.extend(incoming.filter_map(|vm| migration_order(fleet, host, vm)));
    // An assignment has one order per container. If the container has returned to this host, its
    // own order takes precedence, so its old delta disk is discarded only after the container
    // leaves again.
    for (id, order) in orphaned_disks(fleet, host) {
        vms.entry(id).or_insert(order);
    }
    Assignment { generation: Generation(fleet.index()), vms }
}

/// Returns discard orders for delta disks that were replaced or left behind by a migration, on the
/// datastores that `host` still reaches.
fn orphaned_disks(fleet: &Fleet, host: HostId) -> impl Iterator<Item = (ContainerId, VmOrder)> {
    let reaches = move |datastore| {
        fleet.host(host).is_some_and(|host| host.facts.datastores.contains_key(&datastore))
    };
    // After a restore of the cell, a delta disk that is recorded as orphaned may be the VM's
    // current delta disk, which must not be discarded.
    let is_in_use =
        |id, datastore| fleet.container(id).and_then(|vm| vm.datastore) == Some(datastore);
    let reachable =
        fleet.leftovers_on(host).filter(move |(id, on)| reaches(*on) && !is_in_use(*id, *on));
    // An older node would delete a disk that must be kept.
    let keeps = fleet.host(host).is_some_and(|it| it.facts.labels.contains_key(KEEPS_DISKS_LABEL));
    let reachable = reachable.filter(move |(id, _)| keeps || !fleet.keeps_leftover(host, *id));
    // The epoch lets the node distinguish the orders for two moves in quick succession.
    reachable.map(move |(id, datastore)| {
        let copy = fleet.last_delta_copy(id).filter(|it| it.manner == MigrationMode::Cold);
        let epoch = match copy {
            _ if fleet.keeps_leftover(host, id) => KEEP_EPOCH,
            Some(copy) if copy.copies.delta == Some(datastore) => {
                failed_copy_epoch(migration_token(copy.number).as_bytes())
            }
            Some(copy) => Epoch(copy.number.count),
            None => Epoch(0),
        };
        (id, VmOrder { epoch, datastore, want: Want::Discard })
    })
}

/// Returns the assignment entry of `vm` for the source or target host of its live migration. Any
/// other order for the run, such as a stop, waits until the migration has determined which host has
/// the run.
fn migration_order(
    fleet: &Fleet,
    host: HostId,
    vm: &ContainerVm,
) -> Option<(ContainerId, VmOrder)> {
    let migration = fleet.migration_of(vm.id).filter(|one| one.manner == MigrationMode::Live)?;
    let (mut run, order) = (Box::new(run_order(fleet, host, vm)?), Box::new(migration.order()));
    let (copies, mut datastore) = (&migration.copies, vm.datastore?);
    let want = if host == migration.from {
        Want::Send { run, order }
    } else {
        run.numa = numa_ids(fleet.host(host)?, fleet.room_of(migration)?.place.numa);
        if !copies.is_empty() {
            datastore = copies.delta.unwrap_or(datastore);
            run.spec = fleet.spec_for_target(vm, copies);
            run.image_datastore = match &copies.image {
                Some(image) => image.to,
                None => image_datastore(fleet, fleet.host(host)?, vm, datastore),
            };
        }
        Want::Receive { run, order }
    };
    Some((vm.id, VmOrder { epoch: vm.epoch, datastore, want }))
}

fn order(
    fleet: &Fleet,
    host: HostId,
    vm: &ContainerVm,
    specs: &mut SpecCache,
) -> Option<(ContainerId, VmOrder)> {
    if let Some(migration) = migration_order(fleet, host, vm) {
        return Some(migration);
    }
    let want = match &vm.state {
        VmState::Starting { stop, .. } | VmState::Running { stop, .. } => {
            let run = Box::new(run_order_of(fleet, host, vm, specs.spec_of(fleet, vm))?);
            let stop = stop.filter(|_| !fleet.has_stopping_clients(vm) && !fleet.is_draining(vm));
            match &fleet.fence_order(vm).or(stop) {
                None if vm.is_paused() => Want::Pause(run),
                None => Want::Run(run),
                Some(order) => Want::Stop { run, order: *order },
            }
        }
        VmState::Removing { charge: Some(_), .. } if fleet.has_stopping_clients(vm) => {
            Want::Run(Box::new(run_order(fleet, host, vm)?))
        }
        // `Want::Discard` would power the VM off at once. If the container writes to a volume, stop
        // it with SIGKILL first, so that the guest can flush the volume's writes.
        VmState::Removing { charge: Some(_), .. } if vm.spec.writes_volume() => {
            let order = StopOrder { signal: SIGKILL, grace_seconds: Some(0) };
            Want::Stop { run: Box::new(run_order(fleet, host, vm)?), order }
        }
        VmState::Removing { .. } => Want::Discard,
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. } => return None,
    };
    Some((vm.id, VmOrder { epoch: vm.epoch, datastore: vm.datastore?, want }))
}

/// Builds the description of a container VM for a host that runs it or reads its files.
pub fn run_order(fleet: &Fleet, host: HostId, vm: &ContainerVm) -> Option<RunOrder> {
    run_order_of(fleet, host, vm, build_spec(fleet, vm))
}

fn build_spec(fleet: &Fleet, vm: &ContainerVm) -> Arc<ContainerSpec> {
    let mut spec = fleet.spec_for_node(vm);
    if fleet.requires_delta(vm) {
        Arc::make_mut(&mut spec).labels.insert(HAS_DELTA_LABEL.to_owned(), String::new());
    }
    spec
}

fn run_order_of(
    fleet: &Fleet,
    host: HostId,
    vm: &ContainerVm,
    spec: Arc<ContainerSpec>,
) -> Option<RunOrder> {
    let host = fleet.host(host)?;
    Some(RunOrder {
        name: vm.name.clone(),
        spec,
        image_datastore: image_datastore(fleet, host, vm, vm.datastore?),
        cpu_model: fleet.cluster(host.cluster)?.cpu_model_on(&host.facts),
        numa: numa_ids(host, vm.numa),
        endpoint: vm.endpoint(),
        ran: matches!(vm.state, VmState::Running { .. })
            && vm.epoch < fleet.incarnation().first_epoch(),
    })
}

/// Returns the OS ids of the NUMA nodes that the VM is bound to. Nodes that the host has lost are
/// omitted: a running VM keeps running, and a VM with no nodes left starts unbound.
fn numa_ids(host: &berth_model::Host, nodes: NumaNodes) -> Vec<u16> {
    let known = &host.facts.supply.numa;
    nodes.positions().filter_map(|position| known.get(position)).map(|node| node.id).collect()
}

/// Chooses the datastore from which to read the base disk: the delta disk's datastore if it has the
/// image, otherwise the reachable datastore with the lowest id, preferring a datastore that is not in
/// maintenance. If none is reachable, falls back to the lowest id overall, because dropping the order
/// would stop the running VM.
fn image_datastore(
    fleet: &Fleet,
    host: &berth_model::Host,
    vm: &ContainerVm,
    delta_datastore: DatastoreId,
) -> DatastoreId {
    let Some(with_image) = fleet.image_datastores(vm) else { return delta_datastore };
    if with_image.contains(&delta_datastore) {
        return delta_datastore;
    }
    let reachable = with_image.iter().filter(|id| host.facts.datastores.contains_key(*id));
    let reachable =
        reachable.min_by_key(|id| fleet.datastore(**id).is_some_and(|it| it.maintenance));
    reachable.or(with_image.first()).copied().unwrap_or(delta_datastore)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::command::CommandBody;

    fn wants(cell: &Cell, host: u8) -> Vec<(u8, Epoch, &'static str)> {
        assignment_for(&cell.fleet, host_id(host))
            .vms
            .iter()
            .map(|(id, order)| {
                let want = match order.want {
                    Want::Run(_) => "run",
                    Want::Stop { .. } => "stop",
                    Want::Discard => "discard",
                    Want::Pause(_) => "pause",
                    Want::Send { .. } => "send",
                    Want::Receive { .. } => "receive",
                };
                (id.as_bytes()[0], order.epoch, want)
            })
            .collect()
    }

    #[test]
    fn assignment_has_run_stop_and_discard_orders_for_one_host() {
        let mut cell = Cell::shared(2);
        cell.run(1, 1);
        cell.start(2, 1);
        cell.run(3, 1);
        cell.run(4, 2);
        let epoch = cell.run(5, 1);
        cell.exited(5, 1, epoch, 0);
        cell.apply(CommandBody::StopContainer { id: vm_id(2), order: None }).unwrap();
        cell.apply(CommandBody::RemoveContainer { id: vm_id(3), force: true }).unwrap();
        let one = Epoch(1);
        assert_eq!(wants(&cell, 1), [(1, one, "run"), (2, one, "stop"), (3, one, "discard")]);
        assert_eq!(wants(&cell, 2), [(4, one, "run")]);
        let generation = assignment_for(&cell.fleet, host_id(1)).generation;
        assert_eq!(generation, Generation(cell.index));
        cell.discarded(3, 1);
        assert_eq!(wants(&cell, 1), [(1, one, "run"), (2, one, "stop")]);
    }

    fn image_at(cell: &Cell, host: u8, n: u8) -> DatastoreId {
        let assignment = assignment_for(&cell.fleet, host_id(host));
        let Want::Run(run) = &assignment.vms[&vm_id(n)].want else { panic!("{assignment:?}") };
        run.image_datastore
    }

    #[test]
    fn base_disk_prefers_delta_datastore_then_lowest_reachable_id() {
        let mut cell = Cell::shared(0);
        cell.host(1, facts(1, "main", &[101, 102, 103]));
        cell.apply(new_image(&[], 102)).unwrap();
        cell.create(1, 103, demand());
        cell.start(1, 1);
        assert_eq!(image_at(&cell, 1, 1), store_id(102));
        cell.apply(new_image(&[], 101)).unwrap();
        assert_eq!(image_at(&cell, 1, 1), store_id(101));
        let (datastore, maintenance) = (store_id(101), true);
        cell.raise_level(berth_model::FeatureLevel::NEWEST);
        cell.apply_as_system(CommandBody::SetDatastoreMaintenance { datastore, maintenance })
            .unwrap();
        assert_eq!(image_at(&cell, 1, 1), store_id(102));
        cell.apply(new_image(&[], 103)).unwrap();
        assert_eq!(image_at(&cell, 1, 1), store_id(103));
    }

    #[test]
    fn run_order_remains_after_host_loses_its_datastores() {
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        cell.host(1, facts(1, "main", &[]));
        assert_eq!(wants(&cell, 1), [(1, Epoch(1), "run")]);
    }

    #[test]
    fn cached_spec_is_reused_until_the_vm_changes() {
        let mut cell = Cell::with_networks(1);
        cell.raise_level(berth_model::FeatureLevel::NEWEST);
        cell.create_spec(1, 100, attached(vec![nic(1)], Vec::new()));
        let epoch = cell.start(1, 1);
        let mut specs = SpecCache::default();
        let mut spec = |cell: &Cell| {
            let assignment = assignment_with(&cell.fleet, host_id(1), &mut specs);
            assert_eq!(assignment, assignment_for(&cell.fleet, host_id(1)));
            let Want::Run(run) = &assignment.vms[&vm_id(1)].want else { panic!("{assignment:?}") };
            Arc::clone(&run.spec)
        };
        spec(&cell);
        cell.started(1, 1, epoch);
        let running = spec(&cell);
        cell.run(2, 1);
        assert!(Arc::ptr_eq(&running, &spec(&cell)));
        cell.apply(CommandBody::LabelContainer {
            id: vm_id(1),
            labels: [("app".to_owned(), Some("web".to_owned()))].into(),
            in_spec: true,
        })
        .unwrap();
        assert!(!Arc::ptr_eq(&running, &spec(&cell)));
    }

    #[test]
    fn hosts_changed_since_lists_only_changed_assignments() {
        let mut cell = Cell::shared(3);
        let since = cell.index;
        cell.start(1, 2);
        let changed: Vec<HostId> = cell.fleet.hosts_changed_since(since).collect();
        assert_eq!(changed, [host_id(2)]);
        assert_eq!(cell.fleet.hosts_changed_since(cell.index).count(), 0);
    }
}
