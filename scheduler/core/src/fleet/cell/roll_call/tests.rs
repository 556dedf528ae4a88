//! Tests of how a restored cell processes its hosts' reports.

use super::*;
use crate::fleet::testing::*;
use berth_model::VolumeState;
use berth_model::command::{Decision, NewNetwork, NewVolume};
use berth_model::network::DEFAULT_NETWORK;
use berth_model::report::Fact;

const NEW_INCARNATION: Incarnation = Incarnation(1_700_000_000);

/// Backs the cell up and restores it as a new incarnation.
fn restored(mut cell: Cell) -> Cell {
    let mut fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
    fleet.start_new_incarnation(fleet.index() + 1, NEW_INCARNATION);
    cell.index = fleet.index();
    // A replica starts from a snapshot, so encode and decode the restored state.
    cell.fleet = Fleet::decode(&fleet.encode()).unwrap();
    assert_eq!(cell.fleet.state_hash(), fleet.state_hash());
    cell
}

fn found(n: u8, epoch: u64, endpoint: EndpointId) -> Fact {
    let run = berth_model::RunOrder {
        name: format!("c{n}"),
        spec: spec(demand()).into(),
        image_datastore: store_id(100),
        cpu_model: "Nehalem".into(),
        numa: Vec::new(),
        endpoint,
        ran: false,
    };
    let started_at = Some(Timestamp(5));
    let (container, epoch) = (vm_id(n), Epoch(epoch));
    Fact::VmFound(Box::new(FoundVm { container, epoch, datastore: store_id(100), started_at, run }))
}

fn awaited(cell: &Cell) -> Vec<HostId> {
    cell.fleet.roll_call().map_or_else(Vec::new, |call| call.awaited.iter().copied().collect())
}

#[test]
fn restored_cell_rejects_changes_until_all_hosts_report_or_are_skipped() {
    let mut cell = Cell::shared(3);
    cell.run(1, 1);
    cell.create(2, 100, demand());
    let mut cell = restored(cell);
    assert_eq!(awaited(&cell), [host_id(1), host_id(2), host_id(3)]);
    for body in [
        CommandBody::StartContainer { id: vm_id(2) },
        CommandBody::StopContainer { id: vm_id(1), order: None },
        CommandBody::RemoveContainer { id: vm_id(1), force: true },
        new_container(3, spec(demand())),
    ] {
        assert_eq!(cell.apply(body), Err(Rejection::RollCall { awaited: 3 }));
    }
    cell.observe(1, Fact::RollAnswered);
    assert_eq!(
        cell.observe(1, Fact::RollAnswered),
        Change::Nothing,
        "a repeated answer has no effect"
    );
    cell.apply(CommandBody::GiveUpHost { host: host_id(3) }).unwrap();
    assert_eq!(awaited(&cell), [host_id(2)]);
    let before = cell.index;
    cell.observe(2, Fact::RollAnswered);
    assert_eq!(cell.fleet.roll_call(), None);
    assert_eq!(cell.fleet.hosts_changed_since(before).count(), 3, "every host gets an assignment");
    cell.apply(CommandBody::StartContainer { id: vm_id(2) }).unwrap();
}

/// Scenario: all replicas lost their disks and created a new cell with the same id, while the hosts
/// kept running the old cell's VMs.
#[test]
fn recreated_cell_adopts_running_vms() {
    let mut cell = Cell::empty();
    assert_eq!(cell.apply(found_cell()), Ok(Change::Bootstrapped));
    let incarnation = cell.fleet.incarnation();
    assert!(incarnation > Incarnation(0), "the restored cell has a new incarnation");
    assert_eq!(cell.fleet.feature_level(), FeatureLevel::NEWEST);
    assert_eq!(cell.apply(found_cell()), Ok(Change::Nothing));
    assert_eq!(cell.fleet.incarnation(), incarnation);
    cell.host(1, facts(1, "main", &[100]));
    let before = EndpointId::from_bytes([77; 16]);
    cell.observe(1, found(1, 7, before));
    cell.observe(1, Fact::RollAnswered);
    let vm = cell.fleet.container(vm_id(1)).unwrap();
    assert_eq!((vm.state.name(), vm.epoch), ("running", Epoch(7)));
    assert_eq!(vm.meta.labels.get(ORPHAN_OF), Some(&before.to_string()));
    let assignment = crate::assignment::assignment_for(&cell.fleet, host_id(1));
    assert!(assignment.vms.contains_key(&vm_id(1)), "the orphan stays assigned");
    assert!(cell.run(2, 1) >= incarnation.first_epoch());
}

/// The new host may be running a VM that the backup records on another host.
#[test]
fn roll_call_waits_for_host_that_joined_after_backup() {
    let mut cell = Cell::shared(1);
    cell.raise_level(FeatureLevel::NEWEST);
    cell.run(1, 1);
    let mut cell = restored(cell);
    let facts = Box::new(facts(2, "main", &[100]));
    cell.apply(CommandBody::HostSeen { host: host_id(2), facts }).unwrap();
    cell.observe(1, Fact::RollAnswered);
    assert_eq!(awaited(&cell), [host_id(2)]);
    cell.observe(2, found(1, 2, ENDPOINT));
    cell.observe(2, Fact::RollAnswered);
    assert_eq!(cell.fleet.roll_call(), None);
    assert_eq!(cell.fleet.container(vm_id(1)).unwrap().last_host, Some(host_id(2)));
}

#[test]
fn roll_call_does_not_wait_for_removed_host() {
    let mut cell = restored(Cell::shared(1));
    cell.apply(CommandBody::HostSilent { host: host_id(1) }).unwrap();
    cell.apply(CommandBody::RemoveHost { host: host_id(1) }).unwrap();
    assert_eq!(cell.fleet.roll_call(), None);
}

#[test]
fn vms_started_or_moved_after_backup_are_adopted_on_their_host() {
    let mut cell = Cell::shared(2);
    cell.run(1, 1);
    cell.create(2, 100, demand());
    let mut cell = restored(cell);
    cell.observe(2, found(1, 2, ENDPOINT));
    cell.observe(2, found(2, 1, ENDPOINT));
    for n in [1, 2] {
        let vm = cell.fleet.container(vm_id(n)).unwrap();
        assert!(matches!(vm.state, VmState::Running { host, .. } if host == host_id(2)), "{vm:?}");
    }
    let placed = |n| cell.fleet.load_of_host(cell.fleet.host(host_id(n)).unwrap()).placed;
    assert_eq!((placed(1), placed(2)), (0, 2));
    assert_eq!(
        cell.observe(1, found(1, 1, ENDPOINT)),
        Change::Nothing,
        "a report of an outdated run is ignored"
    );
    cell.fleet.check_invariants().unwrap();
}

#[test]
fn vm_report_with_unassigned_epoch_is_ignored() {
    let mut cell = Cell::shared(2);
    let epoch = cell.run(1, 1);
    assert_eq!(cell.observe(2, found(1, epoch.0 + 1, ENDPOINT)), Change::Nothing);
    let mut cell = restored(cell);
    assert_eq!(
        cell.observe(2, found(1, NEW_INCARNATION.first_epoch().0, ENDPOINT)),
        Change::Nothing
    );
    let vm = cell.fleet.container(vm_id(1)).unwrap();
    assert!(matches!(vm.state, VmState::Running { host, .. } if host == host_id(1)), "{vm:?}");
}

#[test]
fn vm_missing_from_backup_is_adopted_by_its_endpoint_or_as_orphan() {
    let mut cell = Cell::shared(1);
    cell.create(1, 100, demand());
    let mut cell = restored(cell);
    let unknown_endpoint = EndpointId::from_bytes([99; 16]);
    cell.observe(1, found(7, 3, ENDPOINT));
    cell.observe(1, found(8, 1, unknown_endpoint));
    // VM 9 was given the name of VM 1 after the backup was taken.
    let Fact::VmFound(mut same_name) = found(9, 1, ENDPOINT) else { panic!("a run") };
    same_name.run.name = cell.fleet.container(vm_id(1)).unwrap().name.clone();
    cell.observe(1, Fact::VmFound(same_name));
    let vm = |n| cell.fleet.container(vm_id(n)).unwrap();
    assert_eq!((vm(7).endpoint(), vm(7).name.as_str()), (ENDPOINT, "c7"));
    assert_eq!(vm(8).endpoint(), EndpointId::SYSTEM);
    assert_eq!(vm(8).labels().get(ORPHAN_OF), Some(&unknown_endpoint.to_string()));
    assert_eq!(vm(9).name, format!("found-{}", vm_id(9)));
    cell.fleet.check_invariants().unwrap();
    let assignment = crate::assignment::assignment_for(&cell.fleet, host_id(1));
    assert_eq!(assignment.vms.len(), 3, "all three VMs keep running");
}

/// Builds the `VmFound` report that host 1 sends for container VM 7.
fn report_vm_7(cell: &Cell, epoch: Epoch) -> Fact {
    let vm = cell.fleet.container(vm_id(7)).unwrap();
    let run = crate::assignment::run_order(&cell.fleet, host_id(1), vm).unwrap();
    let (container, datastore, started_at) = (vm_id(7), store_id(100), Some(Timestamp(5)));
    Fact::VmFound(Box::new(FoundVm { container, epoch, datastore, started_at, run }))
}

#[test]
fn volume_is_kept_if_removal_was_undone_after_backup() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(7, 100)).unwrap();
    cell.create_spec(6, 100, mounting(&[(7, true)]));
    let epoch = cell.run(6, 1);
    cell.exited(6, 1, epoch, 0);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(6), force: false }).unwrap();
    cell.discarded(6, 1);
    let remove = |keep| CommandBody::RemoveVolume { id: volume_id(7), keep };
    cell.apply(remove(false)).unwrap();
    let (fleet, index, time) = (cell.fleet.clone(), cell.index, cell.time);
    let backup = Cell { fleet, index, time, log: Vec::new() };

    cell.apply(remove(true)).unwrap();
    let adopted = NewVolume { epoch: Some(Epoch(1)), ..new_volume(7, 100) };
    cell.create_volume(adopted).unwrap();
    cell.create_spec(7, 100, mounting(&[(7, true)]));
    let epoch = cell.run(7, 1);
    let found = report_vm_7(&cell, epoch);

    let mut cell = restored(backup);
    assert_eq!(cell.fleet.volume(volume_id(7)).unwrap().state, VolumeState::Removing);
    cell.observe(1, found);
    assert_eq!(cell.fleet.volume(volume_id(7)).unwrap().state, VolumeState::Ready);
}

/// Both the volume and the container were created after the backup.
#[test]
fn vm_missing_from_backup_is_adopted_with_its_volumes() {
    let mut cell = Cell::with_volumes(1);
    let (fleet, index, time) = (cell.fleet.clone(), cell.index, cell.time);
    let mut backup = Cell { fleet, index, time, log: Vec::new() };
    let same_name = NewVolume { name: "data-7".to_owned(), ..new_volume(8, 100) };
    backup.create_volume(same_name).unwrap();
    cell.create_volume(new_volume(7, 100)).unwrap();
    cell.create_spec(7, 100, mounting(&[(7, true)]));
    let epoch = cell.run(7, 1);
    let found = report_vm_7(&cell, epoch);

    let mut cell = restored(backup);
    cell.observe(1, found);
    cell.observe(1, Fact::RollAnswered);
    let volume = cell.fleet.volume(volume_id(7)).unwrap();
    assert_eq!((volume.state, volume.epoch), (VolumeState::Ready, Epoch(1)));
    assert_eq!(volume.name, format!("found-{}", volume_id(7)));
    let spec = &cell.fleet.container(vm_id(7)).unwrap().spec;
    assert_eq!(
        spec.volumes,
        mounting(&[(7, true)]).volumes,
        "the mounts keep the names that the client specified"
    );

    // The volume's removal gets an epoch of the restored cell, so that it also deletes the data
    // written since the backup.
    cell.apply(CommandBody::RemoveContainer { id: vm_id(7), force: true }).unwrap();
    cell.exited(7, 1, epoch, 137);
    cell.apply(CommandBody::RemoveVolume { id: volume_id(7), keep: false }).unwrap();
    assert_eq!(cell.fleet.volume(volume_id(7)).unwrap().epoch, NEW_INCARNATION.first_epoch());
    // A volume that the backup records as never used may have been written since, so its removal
    // must wait for a host to delete its files.
    cell.apply(CommandBody::RemoveVolume { id: volume_id(8), keep: false }).unwrap();
    assert_eq!(cell.fleet.volume(volume_id(8)).unwrap().state, VolumeState::Removing);
}

/// If an adopted VM has the same address or published port as a VM in the backup, the VM in the
/// backup keeps the address or port.
#[test]
fn vm_missing_from_backup_is_adopted_with_its_networks() {
    let mut cell = Cell::with_networks(1);
    let (fleet, index, time) = (cell.fleet.clone(), cell.index, cell.time);
    let mut backup = Cell { fleet, index, time, log: Vec::new() };
    backup.create_spec(8, 100, attached(vec![nic(1)], vec![port(80, 80)]));
    backup.run(8, 1);
    cell.create_network(new_network(3)).unwrap();
    cell.create_spec(7, 100, attached(vec![nic(1), nic(3)], vec![port(80, 81)]));
    let epoch = cell.run(7, 1);
    let found = report_vm_7(&cell, epoch);

    let mut cell = restored(backup);
    cell.observe(1, found);
    assert_eq!(cell.fleet.network(network_id(3)).unwrap().name, "net-3");
    let attachments = cell.attachments(7);
    let addresses: Vec<String> =
        attachments.nics.iter().map(|nic| nic.address.to_string()).collect();
    assert_eq!(
        (addresses, attachments.ports[0].taken),
        (vec!["10.1.0.3".into(), "10.3.0.2".into()], 81)
    );
}

/// An orphaned VM is adopted by the system endpoint. The VM's default network must not become the
/// default for that endpoint's other container VMs.
#[test]
fn default_network_of_orphaned_vm_does_not_become_system_default() {
    let mut cell = Cell::with_networks(1);
    let (fleet, index, time) = (cell.fleet.clone(), cell.index, cell.time);
    let backup = Cell { fleet, index, time, log: Vec::new() };
    let name = DEFAULT_NETWORK.to_owned();
    cell.create_network(NewNetwork { name, ..new_network(3) }).unwrap();
    cell.create_spec(7, 100, attached(vec![nic(3)], Vec::new()));
    let epoch = cell.run(7, 1);
    let Fact::VmFound(mut orphan) = report_vm_7(&cell, epoch) else { panic!("a run") };
    orphan.run.endpoint = EndpointId::from_bytes([99; 16]);

    let mut cell = restored(backup);
    cell.observe(1, Fact::VmFound(orphan));
    let network = cell.fleet.network(network_id(3)).unwrap();
    assert_eq!((network.meta.endpoint, network.is_default()), (EndpointId::SYSTEM, false));
    assert_eq!(cell.attachments(7).nics.len(), 1);
}

/// The backup records the VM as running, but lacks a network that the VM joined after the backup.
#[test]
fn running_vm_keeps_networks_joined_after_backup() {
    let mut cell = Cell::with_networks(1);
    cell.create_spec(7, 100, attached(vec![nic(1)], Vec::new()));
    let epoch = cell.run(7, 1);
    let (fleet, index, time) = (cell.fleet.clone(), cell.index, cell.time);
    let backup = Cell { fleet, index, time, log: Vec::new() };
    let nic = Box::new(nic(2));
    cell.apply(CommandBody::ConnectContainer { id: vm_id(7), nic }).unwrap();
    let found = report_vm_7(&cell, epoch);
    let mut cell = restored(backup);
    cell.observe(1, found);
    assert_eq!(cell.attachments(7).nics.len(), 2);
}

#[test]
fn new_epochs_are_above_earlier_incarnations() {
    let mut cell = Cell::shared(1);
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 0);
    let mut cell = restored(cell);
    cell.observe(1, Fact::RollAnswered);
    cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    let host = host_id(1);
    let next = Decision::Host { host, epoch: epoch.next() };
    assert!(matches!(cell.place(1, next), Err(Rejection::StaleEpoch { .. })));
    let first = NEW_INCARNATION.first_epoch();
    cell.place(1, Decision::Host { host, epoch: first }).unwrap();
    assert_eq!(cell.fleet.container(vm_id(1)).unwrap().epoch, first);
}

#[test]
fn run_from_earlier_incarnation_is_never_started_twice() {
    let mut cell = Cell::shared(1);
    cell.run(1, 1);
    let ran = |cell: &Cell| {
        let assignment = crate::assignment::assignment_for(&cell.fleet, host_id(1));
        let berth_model::Want::Run(run) = &assignment.vms[&vm_id(1)].want else {
            panic!("expected a run order")
        };
        run.ran
    };
    assert!(!ran(&cell));
    let mut cell = restored(cell);
    cell.observe(1, Fact::RollAnswered);
    assert!(ran(&cell));
}

#[test]
fn restored_cell_keeps_settings_and_converts_device_entry_of_adopted_vm() {
    use berth_model::{Record, Setting};
    let mut cell = Cell::shared(1);
    cell.raise_level(FeatureLevel::EXTENSIONS);
    let (record, set) = (Record::Cluster(CLUSTER), Setting::Applied.into());
    cell.apply_as_system(CommandBody::ChangeSettings { record, set, remove: Vec::new() }).unwrap();
    let mut cell = restored(cell);
    assert!(cell.fleet.extension(&Record::Cluster(CLUSTER)).applied());
    let Fact::VmFound(mut report) = found(1, 1, ENDPOINT) else { panic!("a found VM") };
    Arc::make_mut(&mut report.run.spec).add_privileged_entry();
    let reported = Arc::clone(&report.run.spec);
    cell.observe(1, Fact::VmFound(report));
    let vm = cell.fleet.container(vm_id(1)).unwrap();
    assert!(vm.extension.privileged() && vm.spec.volumes.is_empty());
    assert_eq!(cell.fleet.spec_for_node(vm), reported);
}
