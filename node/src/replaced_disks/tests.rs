//! Tests of keeping, exchanging and expiring replaced disks.

use super::expiry::{Space, due, sweep};
use super::*;
use berth_node_datastore::DatastoreOptions;

const CONTAINER: ContainerId = ContainerId::from_bytes([1; 32]);
const VOLUME: VolumeId = VolumeId::from_bytes([2; 16]);

fn datastore() -> (tempfile::TempDir, Datastore) {
    let root = tempfile::tempdir().unwrap();
    let options =
        DatastoreOptions { name: "a".to_owned(), path: root.path().into(), ..Default::default() };
    (root, Datastore::register(&options).unwrap())
}

fn write(directory: &Path, name: &str, text: &str) -> PathBuf {
    fs::create_dir_all(directory).unwrap();
    fs::write(directory.join(name), text).unwrap();
    directory.join(name)
}

fn kept(datastore: &Datastore, file: &str) -> Vec<String> {
    let read = |it: ReplacedDisk| fs::read_to_string(path_of(&datastore.path, it.id).join(file));
    list(datastore).unwrap().into_iter().map(|it| read(it).unwrap()).collect()
}

fn at(time: u64) -> ReplacedDiskId {
    ReplacedDiskId { replaced_at: Timestamp(time), owner: DiskOwner::Volume(VOLUME) }
}

#[test]
fn delta_disk_is_exchanged_with_its_successor_and_expires_on_time() {
    let (_root, datastore) = datastore();
    let home = datastore.container(CONTAINER);
    write(&home, DELTA_FILE, "old");
    (0..2).for_each(|_| keep_delta(&home, CONTAINER).unwrap());
    assert_eq!(kept(&datastore, DELTA_FILE), ["old"]);
    let disk = write(&home, DELTA_FILE, "new");
    let old = list(&datastore).unwrap()[0].id;
    bring_back_delta(&datastore, old).unwrap();
    assert!(bring_back_delta(&datastore, old).is_err());
    assert_eq!(fs::read_to_string(disk).unwrap(), "old");
    let end = list(&datastore).unwrap()[0].id.expires_at();
    sweep(&datastore, Timestamp(end.0 - 1)).unwrap();
    assert_eq!(kept(&datastore, DELTA_FILE), ["new"]);
    sweep(&datastore, end).unwrap();
    assert_eq!(list(&datastore).unwrap(), []);
}

#[test]
fn repeated_volume_jobs_lose_neither_disk() {
    let (_root, datastore) = datastore();
    let home = datastore.volume("f", VOLUME);
    let disk = write(&home, DISK_FILE, "friday");
    for _ in 0..2 {
        assert!(replace_volume(&datastore, &home, &write(&home, "new", "monday"), at(1)).unwrap());
    }
    assert_eq!(kept(&datastore, DISK_FILE), ["friday"]);
    (0..2).for_each(|_| bring_back_volume(&datastore, &home, at(1), Timestamp(2)).unwrap());
    assert!(bring_back_volume(&datastore, &home, at(1), Timestamp(3)).is_err());
    assert_eq!(fs::read_to_string(disk).unwrap(), "friday");
    assert_eq!(kept(&datastore, DISK_FILE), ["monday"]);
}

#[test]
fn unmounted_datastore_is_an_error() {
    let (root, datastore) = datastore();
    drop(root);
    assert!(list(&datastore).is_err());
    assert!(keep_delta(&datastore.container(CONTAINER), CONTAINER).is_err());
}

#[test]
fn early_deletion_takes_only_what_space_and_the_limit_per_owner_require() {
    let check = |count: u64, size: u64, free: u64| -> Vec<u64> {
        let disks: Vec<_> =
            (1..=count).map(|n| ReplacedDisk { id: at(n), size: Bytes(size) }).collect();
        let due = due(&disks, Space { capacity: 10_000, free }, Timestamp(100));
        due.iter().map(|(id, _)| id.replaced_at.0).collect()
    };
    assert!(check(8, 100, 500).is_empty());
    assert_eq!(check(8, 100, 350), [1, 2]);
    assert!(check(5, 10, 0).is_empty(), "these disks are not what fills the datastore");
    assert_eq!(check(10, 100, 5000), [2, 3]);
}
