//! Tests of interrupted starts, disk ownership and volume discovery.

use super::*;
use crate::test_host::{Machine, Stage, container, mount, write_disk};
use berth_model::assignment::Want;
use berth_model::volume::NfsExport;
use berth_model::{Bytes, Fact};
use std::sync::Arc;

fn run(node: &Stage, disk: &VolumeDisk) -> Want {
    let mut order = node.order("sleep 1000");
    Arc::make_mut(&mut order.spec).volumes = vec!["/own".to_owned(), mount(disk)];
    Want::Run(Box::new(order))
}

#[actix_rt::test]
async fn start_succeeds_after_start_interrupted_at_any_step() {
    for steps in 0..=3 {
        let machine = Machine::new();
        let (interrupted, next) = ([machine.volume(1, 1)], machine.volume(1, 2));
        if steps > 0 {
            describe(&interrupted).unwrap();
        }
        if steps > 1 {
            write_disk(&interrupted[0], Bytes::gib(1), 0);
        }
        if steps > 2 {
            claim(&interrupted, container(1), Epoch(1)).unwrap();
        }
        let mut node = machine.node().await;
        let run = run(&node, &next);
        node.assign(true, &[(container(1), 2, run)]).await;
        let fact = node.fact().await;
        assert!(matches!(fact, Fact::VmStarted { .. }), "after {steps}: {fact:?}");
        assert!(next.directory.join(DESCRIPTION_FILE).is_file());
        let expected =
            VolumeOwnerRecord { volume_epoch: Epoch(2), container: container(1), epoch: Epoch(2) };
        assert_eq!(owner(&next.directory).unwrap(), Some(expected));
    }
}

#[actix_rt::test]
async fn run_keeps_volumes_across_node_restart() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = run(&node, &machine.volume(1, 1));
    node.assign(true, &[(container(1), 1, run)]).await;
    assert!(matches!(node.fact().await, Fact::VmStarted { .. }));
    drop(node);
    let saved = crate::vm::saved_settings(&machine.run_directory()).await.unwrap();
    assert_eq!(saved[0].volumes, [machine.volume(1, 1)]);
    let mut node = machine.node().await;
    assert!(matches!(node.fact().await, Fact::VmStarted { .. }));
}

#[actix_rt::test]
async fn volume_written_under_higher_epoch_is_neither_mounted_nor_deleted() {
    let machine = Machine::new();
    let later = [machine.volume(1, 9)];
    describe(&later).unwrap();
    claim(&later, container(2), Epoch(1)).unwrap();
    let mut node = machine.node().await;
    let run = run(&node, &machine.volume(1, 8));
    node.assign(true, &[(container(1), 1, run)]).await;
    let Fact::VmStartFailed { exit, .. } = node.fact().await else {
        panic!("expected VmStartFailed")
    };
    assert!(exit.error.contains("volume volume-1: the disk was written"), "{}", exit.error);

    let id = later[0].volume.id;
    let remove = |epoch| remove(&machine.datastore, "main", id, Epoch(epoch));
    assert!(remove(8).is_err());
    assert!(remove(9).unwrap().unwrap().join(DESCRIPTION_FILE).is_file());
    assert_eq!(remove(9).unwrap(), None, "a second removal has no effect");
}

#[test]
fn read_only_claim_writes_no_owner_file() {
    let machine = Machine::new();
    let disk = VolumeDisk { writes: false, ..machine.volume(1, 1) };
    describe(std::slice::from_ref(&disk)).unwrap();
    claim(std::slice::from_ref(&disk), container(1), Epoch(1)).unwrap();
    assert_eq!(owner(&disk.directory).unwrap(), None);
}

#[test]
fn describe_creates_no_directory_for_volume_in_ready_state() {
    let machine = Machine::new();
    let mut disk = machine.volume(1, 1);
    disk.volume.state = VolumeState::Ready;
    describe(std::slice::from_ref(&disk)).unwrap();
    assert!(!disk.directory.exists());
}

#[test]
fn volume_scan_returns_current_state_and_skips_incomplete_volumes() {
    let machine = Machine::new();
    let [complete, no_disk, overlay] = [1, 2, 3].map(|number| machine.volume(number, 1));
    let disks = [complete.clone(), no_disk, overlay.clone()];
    describe(&disks).unwrap();
    write_disk(&complete, Bytes::gib(2), 0);
    write_disk(&overlay, Bytes::gib(1), 1);
    fs::create_dir(machine.volume(4, 1).directory).unwrap();
    fs::write(machine.datastore.volumes("main").join("notes"), "").unwrap();
    let mut written = complete;
    written.volume.epoch = Epoch(4);
    claim(std::slice::from_ref(&written), container(1), Epoch(1)).unwrap();
    fs::rename(machine.datastore.volumes("main"), machine.datastore.volumes("moved")).unwrap();

    let place = VolumePlace::Disk { datastore: machine.datastore.id, folder: "moved".to_owned() };
    let (size, state) = (Bytes::gib(2), VolumeState::Ready);
    let expected = Volume { place, size, state, ..written.volume };
    assert_eq!(find(&machine.datastore, "moved").unwrap(), [expected]);
    assert_eq!(find(&machine.datastore, "main").unwrap(), []);
}

#[test]
fn volume_mounted_several_times_yields_one_disk() {
    let machine = Machine::new();
    let reached = Reached::from([(machine.datastore.id, machine.datastore.clone())]);
    let (first, second) = (machine.volume(1, 1), machine.volume(2, 1));
    let read = VolumeDisk { writes: false, ..first.clone() };
    let mut remote = second.clone();
    remote.volume.id = VolumeId::from_bytes([3; 16]);
    let export = NfsExport {
        server: std::net::Ipv4Addr::LOCALHOST,
        path: "/srv".to_owned(),
        uid: 0,
        gid: 0,
        minor: 2,
    };
    remote.volume.place = VolumePlace::Nfs { export, directory: "data".to_owned() };
    let mut spec = berth_node_hypervisor::testing::scripted("true");
    spec.volumes = [&remote, &second, &read, &first, &read].map(mount).into();
    assert_eq!(disks(&reached, &spec).unwrap(), [first, second]);
    let error = disks(&Reached::new(), &spec).unwrap_err();
    assert!(error.contains("volume-2"), "{error}");
}

/// Fuzz tests. Anything with access to a datastore can write these files.
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_volume_description_and_owner_files_do_not_panic() {
        let volume = Machine::new().volume(1, 1).volume;
        let owner =
            VolumeOwnerRecord { volume_epoch: Epoch(1), container: container(1), epoch: Epoch(1) };
        let seeds =
            [FORMAT.text(&VolumeDescription { volume }).unwrap(), FORMAT.text(&owner).unwrap()];
        let words = ["null", "-1", "1e999", "[[[[", "{\"\":", "18446744073709551616"];
        berth_fuzz::Fuzz::new(seeds).with_words(&words).run(|input| {
            let owner = FORMAT.parse::<VolumeOwnerRecord>(input).map(drop);
            owner.or_else(|_| FORMAT.parse::<VolumeDescription>(input).map(drop))
        });
    }
}
