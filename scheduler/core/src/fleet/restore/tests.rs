//! Tests of cells that are restored from an older backup, and of the disks that they keep.

use crate::assignment::{assignment_for, run_order};
use crate::fleet::Fleet;
use crate::fleet::testing::*;
use berth_model::availability::FailoverBlocker;
use berth_model::change::Answer;
use berth_model::command::{CommandBody, Decision};
use berth_model::recovery::{FoundDisk, Hold, RecoveryCommand};
use berth_model::replaced_disk::{HAS_DELTA_LABEL, KEEP_EPOCH};
use berth_model::{
    Bytes, ContainerSpec, DatastoreFault, Epoch, Exit, Fact, FeatureLevel, FoundVm, Health,
    HealthCheck, HostFacts, ImageId, Incarnation, Record, RestartPolicy, Timestamp, VmState,
    Volume, VolumePlace,
};

/// Three hosts with the shared datastore 100 and the local ones 101 to 103.
fn cell() -> Cell {
    let mut cell = Cell::guarded(3);
    cell.raise_level(FeatureLevel::SAFEGUARDS);
    for store in 101..=103 {
        cell.apply(new_image(&[], store)).unwrap();
    }
    cell
}

fn restore(cell: &mut Cell) {
    cell.fleet.start_new_incarnation(cell.index, Incarnation(1_700_000_000));
    cell.fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
}

fn apply(cell: &mut Cell, command: RecoveryCommand) -> Answer {
    cell.apply_as_system(CommandBody::Recovery(Box::new(command)))
}

fn scan(cell: &mut Cell, store: u8, disks: Vec<FoundDisk>) {
    for command in cell.fleet.scan_commands(store_id(store), disks) {
        apply(cell, command).unwrap();
    }
}

fn answer_roll_call(cell: &mut Cell) {
    (1..=3).for_each(|host| drop(cell.observe(host, Fact::RollAnswered)));
}

fn release(cell: &mut Cell, record: Record, store: Option<u8>) -> Answer {
    apply(cell, RecoveryCommand::Release { record, datastore: store.map(store_id) })
}

fn holds(cell: &Cell) -> Vec<Hold> {
    cell.fleet.holds().map(|(_, hold)| hold.clone()).collect()
}

fn vm() -> Record {
    Record::ContainerVm(vm_id(1))
}

fn volume() -> Record {
    Record::Volume(volume_id(1))
}

fn start(cell: &mut Cell, host: u8) {
    let _already_waiting = cell.apply(CommandBody::StartContainer { id: vm_id(1) });
    let epoch = cell.fleet.incarnation().epoch_after(cell.fleet.container(vm_id(1)).unwrap().epoch);
    cell.place(1, Decision::Host { host: host_id(host), epoch }).unwrap();
    cell.started(1, host, epoch);
}

/// A restored cell with a stopped container and its volume, both on datastore 100 at epoch 1.
fn with_stopped_container() -> Cell {
    let mut cell = cell();
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    start(&mut cell, 1);
    cell.exited(1, 1, Epoch(1), 0);
    restore(&mut cell);
    cell
}

fn disks_on(cell: &Cell, store: u8, epoch: u64) -> Vec<FoundDisk> {
    let place = VolumePlace::Disk { datastore: store_id(store), folder: "main".to_owned() };
    let (known, epoch) = (cell.fleet.volume(volume_id(1)).unwrap().clone(), Epoch(epoch));
    let volume = Volume { place, epoch, size: Bytes::gib(12), ..known };
    vec![FoundDisk::Delta(vm_id(1), epoch), FoundDisk::Volume(Box::new(volume))]
}

fn locations(cell: &Cell) -> [u8; 2] {
    [vm(), volume()]
        .map(|it| (100..=103).find(|n| cell.fleet.datastore_of(&it) == Some(store_id(*n))).unwrap())
}

fn requires_delta(cell: &Cell) -> bool {
    let order = run_order(&cell.fleet, host_id(1), cell.fleet.container(vm_id(1)).unwrap());
    order.unwrap().spec.labels.contains_key(HAS_DELTA_LABEL)
}

/// Returns the datastores on which hosts must keep an earlier delta disk.
fn kept(cell: &Cell) -> Vec<berth_model::DatastoreId> {
    let all = cell.fleet.leftovers().filter(|(host, id, _)| cell.fleet.keeps_leftover(*host, *id));
    all.map(|(.., on)| on).collect()
}

fn unmount(cell: &mut Cell, host: u8, store: u8) {
    let mut facts = HostFacts::clone(&cell.fleet.host(host_id(host)).unwrap().facts);
    facts.datastores.remove(&store_id(store));
    facts.labels.extend([problem_label(store, DatastoreFault::Gone)]);
    cell.host(host, facts);
}

#[test]
fn records_follow_the_newest_disks_in_any_order_of_scans() {
    for (old, new) in [(None, 1), (None, 5), (Some(1), 5)] {
        for order in [[100, 101], [101, 100]] {
            let mut cell = with_stopped_container();
            for store in order {
                let epoch = if store == 100 { old } else { Some(new) };
                let disks = epoch.map(|epoch| disks_on(&cell, store, epoch));
                scan(&mut cell, store, disks.unwrap_or_default());
            }
            let found = cell.fleet.volume(volume_id(1)).unwrap();
            assert_eq!((found.size, found.epoch), (Bytes::gib(12), Epoch(new)));
            assert_eq!((locations(&cell), holds(&cell)), ([101; 2], vec![]), "{old:?} {order:?}");
        }
    }
}

#[test]
fn two_copies_of_equal_epoch_block_the_start_until_an_operator_chooses() {
    let mut cell = with_stopped_container();
    for store in [100, 101] {
        let mut disks = disks_on(&cell, store, 1);
        disks.push(FoundDisk::Image(IMAGE));
        scan(&mut cell, store, disks);
    }
    answer_roll_call(&mut cell);
    for record in [vm(), volume()] {
        let refusal = cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap_err();
        assert!(refusal.to_string().contains("berth hold ls"), "{refusal}");
        assert!(
            [None, Some(102)].iter().all(|it| release(&mut cell, record.clone(), *it).is_err())
        );
        release(&mut cell, record, Some(101)).unwrap();
    }
    start(&mut cell, 1);
    assert_eq!(locations(&cell), [101; 2]);
    assert_eq!(kept(&cell), [store_id(100)]);
}

#[test]
fn missing_disk_is_never_recreated_and_its_record_stays_until_every_datastore_is_scanned() {
    let mut cell = with_stopped_container();
    (100..=102).for_each(|store| scan(&mut cell, store, Vec::new()));
    answer_roll_call(&mut cell);
    assert_eq!(holds(&cell), [Hold::DiskMissing, Hold::DiskMissing]);
    assert!(requires_delta(&cell) && release(&mut cell, vm(), None).is_err());
    scan(&mut cell, 103, Vec::new());
    for record in [vm(), volume()] {
        release(&mut cell, record, None).unwrap();
    }
    assert_eq!(
        (cell.state_name(1), cell.fleet.volumes().count(), holds(&cell)),
        ("removing", 0, vec![])
    );
}

#[test]
fn newer_volume_takes_its_name_and_a_forgotten_one_is_not_adopted() {
    let mut cell = with_stopped_container();
    let known = cell.fleet.volume(volume_id(1)).unwrap().clone();
    let [mut newer, forgotten] = [2, 3].map(|n| Volume { id: volume_id(n), ..known.clone() });
    newer.meta.created_at = Timestamp(cell.time + 1);
    scan(&mut cell, 100, [newer, forgotten].map(|it| FoundDisk::Volume(Box::new(it))).into());
    assert_eq!(cell.fleet.volume_named(ENDPOINT, "data-1").unwrap().id, volume_id(2));
    assert_eq!(cell.fleet.volume(volume_id(1)).unwrap().meta.labels[super::FORMER_NAME], "data-1");
    assert_eq!(cell.fleet.hold_on(&Record::Volume(volume_id(2))), Some(&Hold::Unclaimed));
    assert_eq!(cell.fleet.unknown_files(store_id(100)).unwrap().volumes, [volume_id(3)].into());
}

#[test]
fn newer_image_is_needed_until_its_hold_is_released() {
    let (mut cell, image) = (cell(), ImageId::from_bytes([9; 32]));
    restore(&mut cell);
    scan(&mut cell, 100, vec![FoundDisk::Image(IMAGE), FoundDisk::Image(image)]);
    answer_roll_call(&mut cell);
    assert!(cell.fleet.needed_images(store_id(100)).contains(&image));
    release(&mut cell, Record::Datastore(store_id(100)), None).unwrap();
    assert_eq!(cell.fleet.needed_images(store_id(100)), [IMAGE].into());
}

#[test]
fn restart_policy_applies_only_to_an_exit_that_the_lost_cell_never_saw() {
    for is_new in [true, false] {
        let mut cell = cell();
        cell.create_spec(
            1,
            100,
            ContainerSpec { restart: RestartPolicy::Always, ..spec(demand()) },
        );
        start(&mut cell, 1);
        restore(&mut cell);
        scan(&mut cell, 100, vec![FoundDisk::Delta(vm_id(1), Epoch(1))]);
        if is_new {
            cell.exited(1, 1, Epoch(1), 1);
        }
        answer_roll_call(&mut cell);
        cell.exited(1, 1, Epoch(1), 1);
        assert_eq!(cell.fleet.container(vm_id(1)).unwrap().restarts.due.is_some(), is_new);
        assert_eq!(holds(&cell), Vec::from_iter((!is_new).then_some(Hold::Stopped)));
    }
}

#[test]
fn drain_of_the_backup_is_held_until_it_is_repeated() {
    let (mut cell, drain) = (cell(), CommandBody::DrainHost { host: host_id(1) });
    cell.apply(drain.clone()).unwrap();
    restore(&mut cell);
    assert_eq!(holds(&cell), [Hold::Drain]);
    cell.apply(drain).unwrap();
    assert_eq!(holds(&cell), []);
}

#[test]
fn rebooted_host_waits_for_a_datastore_that_is_mounted_late() {
    for (store, hosts) in [(100, 1..=3), (101, 1..=1)] {
        let mut cell = cell();
        let epoch = cell.run_labelled(1, 1, store, "");
        hosts.for_each(|host| unmount(&mut cell, host, store));
        let (exit, finished_at) = (Exit::lost_with_host(), Timestamp(cell.time));
        cell.observe(1, Fact::VmExited { container: vm_id(1), epoch, exit, finished_at });
        assert_eq!(
            (cell.state_name(1), cell.fleet.datastore_of(&vm())),
            ("waiting", Some(store_id(store)))
        );
        assert!(requires_delta(&cell));
    }
}

#[test]
fn container_of_a_dead_host_waits_while_no_host_has_its_shared_datastore() {
    let mut cell = cell();
    cell.run(1, 1);
    (2..=3).for_each(|host| unmount(&mut cell, host, 100));
    let incident = cell.silence(1);
    let proof = berth_model::availability::Proof::Command;
    cell.apply(CommandBody::DeclareDead { incident, proof }).unwrap();
    let rescue = |fleet: &Fleet| {
        fleet.rescue(fleet.incident(incident).unwrap(), fleet.container(vm_id(1)).unwrap())
    };
    assert_eq!(rescue(&cell.fleet), Err(FailoverBlocker::DatastoreAway));
    cell.returns(2);
    assert_eq!(rescue(&cell.fleet), Ok(0));
}

#[test]
fn delta_disk_that_a_failover_replaces_is_kept_and_can_be_used_again() {
    let mut cell = cell();
    cell.run_labelled(1, 1, 101, "");
    cell.lose(1);
    assert!(!requires_delta(&cell));
    start(&mut cell, 2);
    assert!(requires_delta(&cell));
    cell.host(1, storing(1, &[100, 101]));
    assert!(
        assignment_for(&cell.fleet, host_id(1)).vms.is_empty(),
        "an older node would delete it"
    );
    cell.returns(1);
    assert_eq!(assignment_for(&cell.fleet, host_id(1)).vms[&vm_id(1)].epoch, KEEP_EPOCH);
    cell.discarded(1, 1);
    let back = RecoveryCommand::UseDelta { container: vm_id(1), datastore: store_id(101) };
    assert!(apply(&mut cell, back.clone()).is_err(), "it is running");
    cell.exited(1, 2, Epoch(2), 0);
    apply(&mut cell, back).unwrap();
    assert_eq!(cell.fleet.datastore_of(&vm()), Some(store_id(101)));
    assert_eq!(kept(&cell), [store_id(100)]);
}

#[test]
fn newer_run_is_not_unhealthy_because_the_run_of_the_backup_was() {
    let mut cell = cell();
    let health = Some(Box::new(HealthCheck {
        command: vec!["true".to_owned()],
        interval_ms: 1000,
        timeout_ms: 1000,
        start_period_ms: 0,
        start_interval_ms: 1000,
        retries: 1,
    }));
    cell.create_spec(1, 100, ContainerSpec { health, ..spec(demand()) });
    start(&mut cell, 1);
    let (container, datastore) = (vm_id(1), store_id(100));
    cell.observe(1, Fact::VmChecked { container, epoch: Epoch(1), health: Health::Unhealthy });
    let run = run_order(&cell.fleet, host_id(1), cell.fleet.container(container).unwrap()).unwrap();
    restore(&mut cell);
    let started_at = Some(Timestamp(5));
    let found = FoundVm { container, epoch: Epoch(2), datastore, started_at, run };
    cell.observe(1, Fact::VmFound(Box::new(found)));
    assert_eq!(cell.fleet.container(container).unwrap().health, Some(Health::Starting));
}

#[test]
fn roll_call_creates_the_cluster_of_a_newer_host() {
    let mut cell = cell();
    restore(&mut cell);
    cell.host(4, facts(4, "newer", &[104]));
    assert!(
        cell.fleet.roll_call().unwrap().awaited.contains(&host_id(4))
            && cell.fleet.needs_scan(store_id(104))
    );
}

#[test]
fn replaced_delta_disk_is_kept_if_its_container_is_removed_before_the_host_returns() {
    let mut cell = cell();
    cell.run_labelled(1, 1, 101, "");
    cell.lose(1);
    start(&mut cell, 2);
    cell.exited(1, 2, Epoch(2), 0);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    cell.discarded(1, 2);
    assert!(cell.fleet.container(vm_id(1)).is_none());
    cell.returns(1);
    assert_eq!(assignment_for(&cell.fleet, host_id(1)).vms[&vm_id(1)].epoch, KEEP_EPOCH);
    cell.discarded(1, 1);
    assert!(cell.fleet.extension(&Record::Host(host_id(1))).is_empty());
}

/// A restored cell in whose roll call host 1 has reported the end of a `--rm` container's run. Also returns a
/// report of that container's next run.
fn with_ended_auto_remove_run() -> (Cell, Fact) {
    let mut cell = cell();
    cell.create_spec(1, 100, ContainerSpec { auto_remove: true, ..spec(demand()) });
    start(&mut cell, 1);
    let run = run_order(&cell.fleet, host_id(1), cell.fleet.container(vm_id(1)).unwrap()).unwrap();
    restore(&mut cell);
    cell.exited(1, 1, Epoch(1), 137);
    let (container, epoch, datastore) = (vm_id(1), Epoch(2), store_id(100));
    let found = FoundVm { container, epoch, datastore, started_at: Some(Timestamp(5)), run };
    (cell, Fact::VmFound(Box::new(found)))
}

fn state(cell: &Cell) -> &VmState {
    &cell.fleet.container(vm_id(1)).unwrap().state
}

#[test]
fn auto_remove_container_that_failed_over_after_the_backup_outlives_the_exit_of_its_old_run() {
    let (mut cell, newer_run) = with_ended_auto_remove_run();
    cell.observe(1, Fact::RollAnswered);
    cell.observe(2, newer_run);
    answer_roll_call(&mut cell);
    assert!(matches!(state(&cell), VmState::Running { host, .. } if *host == host_id(2)));
}

#[test]
fn ended_auto_remove_container_is_removed_once_every_host_has_answered_the_roll_call() {
    let (mut cell, _) = with_ended_auto_remove_run();
    answer_roll_call(&mut cell);
    assert!(matches!(state(&cell), VmState::Removing { .. }));
}

#[test]
fn ended_auto_remove_container_is_kept_if_the_roll_call_gave_a_host_up() {
    let (mut cell, newer_run) = with_ended_auto_remove_run();
    cell.apply_as_system(CommandBody::GiveUpHost { host: host_id(2) }).unwrap();
    cell.fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
    [1, 3].into_iter().for_each(|host| drop(cell.observe(host, Fact::RollAnswered)));
    assert!(cell.fleet.roll_call().is_none() && !cell.fleet.extension(&Record::Cell).unconfirmed());
    assert!(matches!(state(&cell), VmState::Exited { .. }));
    cell.observe(2, newer_run);
    assert!(matches!(state(&cell), VmState::Running { .. }));
}

#[test]
fn volume_without_a_container_is_held_until_a_lasting_container_mounts_it() {
    for auto_remove in [true, false] {
        let mut cell = cell();
        cell.create_volume(new_volume(1, 100)).unwrap();
        restore(&mut cell);
        let disks = disks_on(&cell, 100, 0).split_off(1);
        scan(&mut cell, 100, disks);
        answer_roll_call(&mut cell);
        assert_eq!(holds(&cell), [Hold::Unclaimed]);
        cell.create_spec(1, 100, ContainerSpec { auto_remove, ..mounting(&[(1, true)]) });
        start(&mut cell, 1);
        assert_eq!(cell.fleet.is_in_doubt(volume_id(1)), auto_remove);
    }
}

#[test]
fn volume_with_unreadable_snapshots_follows_its_disk_and_keeps_the_recorded_snapshots() {
    let mut cell = with_stopped_container();
    let Some(FoundDisk::Volume(moved)) = disks_on(&cell, 101, 5).pop() else { unreachable!() };
    let snapshots =
        vec![berth_model::VolumeSnapshot { name: "friday".to_owned(), taken_at: Timestamp(1) }];
    let at = cell.fleet.at_present();
    cell.fleet.change_volume(at, moved.id, |it| it.snapshots.clone_from(&snapshots));
    scan(&mut cell, 101, vec![FoundDisk::SnapshotsUnread(moved)]);
    let found = cell.fleet.volume(volume_id(1)).unwrap();
    assert_eq!((found.datastore(), &found.snapshots), (Some(store_id(101)), &snapshots));
}

#[test]
fn image_copy_that_a_datastore_lacks_is_forgotten_unless_it_is_the_last() {
    let mut cell = cell();
    for store in [101, 102, 103] {
        cell.apply(new_image(&[], store)).unwrap();
    }
    restore(&mut cell);
    let mut scan_for = |store, disks| {
        scan(&mut cell, store, disks);
        Vec::from_iter(cell.fleet.image(ENDPOINT, IMAGE).unwrap().datastores.iter().copied())
    };
    assert_eq!(scan_for(101, Vec::new()), [100, 102, 103].map(store_id));
    assert_eq!(scan_for(102, Vec::new()), [100, 103].map(store_id));
    assert_eq!(scan_for(103, Vec::new()), [store_id(100)]);
    assert_eq!(scan_for(100, Vec::new()), [store_id(100)]);
}
