//! Tests of backup and restore, with a directory and with a mock S3 server.

mod faults;
mod s3;
mod server;

use super::store::deletion::BY_HAND_MAX;
use super::*;
use crate::stage::Machine;
use crate::volumes::job_client::JobClient;
use berth_model::volume::{JobState, VolumeJob, VolumeWork};
use berth_model::{Bytes, EndpointId, Timestamp, Volume};
use berth_node_hypervisor::{DiskExport, PIECE};
use s3::StandIn;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

/// Size of the test disk. Its last chunk is shorter than the others.
const SIZE: Bytes = Bytes(4 * PIECE + 1000);
const ENDPOINT: EndpointId = EndpointId::SYSTEM;

/// An in-memory disk.
struct Disk {
    pieces: BTreeMap<u64, Vec<u8>>,
    changed: BTreeSet<u64>,
    read: Vec<u64>,
}

impl Disk {
    /// Creates a disk of five chunks, one of which is empty.
    fn new() -> Disk {
        let mut disk = Disk {
            pieces: BTreeMap::new(),
            changed: (0..SIZE.0.div_ceil(PIECE)).collect(),
            read: Vec::new(),
        };
        for piece in [0, 1, 2, 4] {
            disk.write(piece, 1 + piece as u8);
        }
        disk
    }

    fn write(&mut self, piece: u64, byte: u8) {
        let length = PIECE.min(SIZE.0 - piece * PIECE) as usize;
        self.pieces.insert(piece, vec![byte; length]);
        self.changed.insert(piece);
    }

    fn content(&self) -> Vec<u8> {
        let mut content = vec![0; SIZE.0 as usize];
        for (piece, bytes) in &self.pieces {
            let start = (piece * PIECE) as usize;
            content[start..start + bytes.len()].copy_from_slice(bytes);
        }
        content
    }
}

#[async_trait::async_trait]
impl DiskExport for Disk {
    fn size(&self) -> Bytes {
        SIZE
    }

    async fn changed(&mut self) -> io::Result<Vec<Range<u64>>> {
        Ok(self.changed.iter().map(|piece| *piece..piece + 1).collect())
    }

    async fn read(&mut self, piece: u64) -> io::Result<Option<Vec<u8>>> {
        self.read.push(piece);
        Ok(self.pieces.get(&piece).cloned())
    }
}

/// Returns a volume whose job started later than every object in the store was written.
fn volume() -> Volume {
    let job = VolumeJob {
        work: VolumeWork::DropSnapshot { name: String::new() },
        since: Timestamp(u64::MAX),
        state: JobState::Going { permille: 0 },
    };
    Volume { size: SIZE, job: Some(job), ..Machine::new().volume(1, 1).volume }
}

fn night(day: u64) -> String {
    format!("nightly-202612{day:02}T084123Z")
}

fn options(url: &str, options: &[(&str, &str)]) -> BackupStoreOptions {
    let options = options.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    BackupStoreOptions { name: "vault".into(), url: url.into(), options: options.collect() }
}

fn in_directory(directory: &tempfile::TempDir) -> BackupStore {
    let url = reqwest::Url::from_file_path(directory.path()).unwrap();
    BackupStores::new(&[options(url.as_str(), &[])]).unwrap().get("vault").unwrap()
}

fn bucket_options(address: &str) -> BackupStoreOptions {
    options(
        "s3://backups/cell-1",
        &[("endpoint", address), ("access_key_id", "hush-id"), ("secret_access_key", "hush-key")],
    )
}

fn in_bucket(server: &StandIn) -> BackupStore {
    BackupStores::new(&[bucket_options(&server.address)]).unwrap().get("vault").unwrap()
}

async fn save(
    store: &BackupStore,
    name: &str,
    base: Option<&str>,
    disk: &mut Disk,
    keep: u16,
) -> Result<(), String> {
    disk.read.clear();
    store.save(&volume(), name, base, disk, keep, &JobClient::patient()).await?;
    disk.changed.clear();
    Ok(())
}

async fn load(store: &BackupStore, name: &str) -> Result<Vec<u8>, String> {
    let directory = tempfile::tempdir().unwrap();
    let raw = directory.path().join("raw");
    store.load(&volume(), &format!("volume-1/{name}"), &raw, &JobClient::patient()).await?;
    Ok(std::fs::read(raw).unwrap())
}

async fn verify(store: &BackupStore, name: &str) -> Result<(), String> {
    store.verify(ENDPOINT, &format!("volume-1/{name}"), &JobClient::patient()).await
}

#[actix_rt::test]
async fn what_was_saved_comes_back_and_what_did_not_change_is_not_read_again() {
    let (directory, server) = (tempfile::tempdir().unwrap(), StandIn::start().await);
    for store in [in_directory(&directory), in_bucket(&server)] {
        assert_eq!(store.list(ENDPOINT).await.unwrap(), [""; 0]);
        let mut disk = Disk::new();
        save(&store, "first", None, &mut disk, 0).await.unwrap();
        let first = disk.content();
        disk.write(0, 9);
        disk.write(3, 9);
        disk.pieces.remove(&1);
        disk.changed.insert(1);
        save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
        assert_eq!(disk.read, [0, 1, 3]);
        assert!(load(&store, "first").await.unwrap() == first);
        assert!(load(&store, "second").await.unwrap() == disk.content());
        let both = ["volume-1/first", "volume-1/second"];
        assert_eq!(store.list(ENDPOINT).await.unwrap(), both);
        assert!(store.has(&volume(), "first").await.unwrap());
        let other = Volume { id: berth_model::VolumeId::from_bytes([7; 16]), ..volume() };
        assert!(!store.has(&other, "first").await.unwrap(), "its name alone is the same");
        assert!(!store.has(&volume(), "third").await.unwrap());
    }
}

#[actix_rt::test]
async fn a_full_backup_sends_no_piece_that_is_there() {
    let server = StandIn::start().await;
    let store = in_bucket(&server);
    let mut disk = Disk::new();
    save(&store, "first", None, &mut disk, 0).await.unwrap();
    disk.changed = (0..5).collect();
    server.bucket().puts_left = 1;
    save(&store, "second", None, &mut disk, 0).await.unwrap();
    assert_eq!(server.bucket().puts_left, 0, "the list was sent");
}

#[actix_rt::test]
async fn retention_leaves_every_kept_backup_whole_and_nothing_else() {
    let (directory, server) = (tempfile::tempdir().unwrap(), StandIn::start().await);
    for store in [in_directory(&directory), in_bucket(&server)] {
        let mut disk = Disk::new();
        save(&store, "by-hand", None, &mut disk, 0).await.unwrap();
        let mut base = "by-hand".to_owned();
        for day in 1..=5 {
            disk.write(0, 100 + day as u8);
            save(&store, &night(day), Some(&base), &mut disk, 2).await.unwrap();
            base = night(day);
        }
        for name in ["by-hand", &night(4), &night(5)] {
            verify(&store, name).await.unwrap();
        }
        assert_eq!(store.list(ENDPOINT).await.unwrap().len(), 3);
    }
    let bucket = server.bucket();
    let chunks = bucket.objects.keys().filter(|key| key.contains("/chunks/")).count();
    assert_eq!(chunks, 4 + 2, "those of the first, and one of each that stayed");
}

#[actix_rt::test]
async fn a_deleted_backup_takes_no_piece_that_another_needs() {
    let (directory, server) = (tempfile::tempdir().unwrap(), StandIn::start().await);
    for store in [in_directory(&directory), in_bucket(&server)] {
        let mut disk = Disk::new();
        save(&store, "first", None, &mut disk, 0).await.unwrap();
        disk.write(0, 9);
        save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
        disk.write(0, 10);
        save(&store, "third", Some("second"), &mut disk, 0).await.unwrap();
        let remove = async |backup: &str| store.remove(ENDPOINT, backup, Timestamp(u64::MAX)).await;
        remove("volume-1/second").await.unwrap();
        for name in ["first", "third"] {
            verify(&store, name).await.unwrap();
        }
        let again = remove("volume-1/second").await.unwrap_err();
        assert_eq!(again, "no backup volume-1/second in vault");
        remove("volume-1/first").await.unwrap();
        assert_eq!(store.list(ENDPOINT).await.unwrap(), ["volume-1/third"]);
        assert!(load(&store, "third").await.unwrap() == disk.content());
    }
    let bucket = server.bucket();
    let chunks = bucket.objects.keys().filter(|key| key.contains("/chunks/")).count();
    assert_eq!(chunks, 4, "those of the third");
}

#[actix_rt::test]
async fn people_make_so_many_backups_and_schedules_go_on() {
    let directory = tempfile::tempdir().unwrap();
    let store = in_directory(&directory);
    let place = |volume: &str, name: String| {
        let folder = directory.path().join(ENDPOINT.to_string()).join(volume);
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join(name + ".json"), "").unwrap();
    };
    for number in 1..BY_HAND_MAX {
        // Backups of deleted volumes count too.
        place(&format!("volume-{}", number % 3), format!("manual-20261217T{number:06}Z"));
        place("volume-1", format!("nightly-20261217T{number:06}Z"));
    }
    store.check_room(ENDPOINT).await.unwrap();
    place("volume-1", "manual-20261218T084123Z".to_owned());
    let refused = store.check_room(ENDPOINT).await.unwrap_err();
    assert!(refused.contains("vault has reached the limit of 256 manual backups"), "{refused}");
    store.check_room(EndpointId::from_bytes([7; 16])).await.unwrap();
}

#[actix_rt::test]
async fn backups_of_an_earlier_volume_of_that_name_stay() {
    let server = StandIn::start().await;
    let store = in_bucket(&server);
    let earlier = Volume { id: berth_model::VolumeId::from_bytes([7; 16]), ..volume() };
    let (mut disk, client) = (Disk::new(), JobClient::patient());
    store.save(&earlier, &night(1), None, &mut disk, 1, &client).await.unwrap();
    for day in 2..=3 {
        disk.write(0, 100 + day as u8);
        save(&store, &night(day), None, &mut disk, 1).await.unwrap();
    }
    let left = [1, 3].map(|day| format!("volume-1/{}", night(day)));
    assert_eq!(store.list(ENDPOINT).await.unwrap(), left);
    verify(&store, &night(1)).await.unwrap();
}

#[actix_rt::test]
async fn pieces_of_a_backup_that_has_no_list_yet_stay() {
    let server = StandIn::start().await;
    let store = in_bucket(&server);
    let orphan = format!("cell-1/{ENDPOINT}/volume-1/chunks/{}", "ab".repeat(32));
    server.bucket().objects.insert(orphan.clone(), Vec::new());
    let mut early = volume();
    early.job.as_mut().unwrap().since = Timestamp(0);
    let (mut disk, client) = (Disk::new(), JobClient::patient());
    store.save(&early, &night(1), None, &mut disk, 1, &client).await.unwrap();
    assert!(server.bucket().objects.contains_key(&orphan));
    store.save(&volume(), &night(2), None, &mut disk, 1, &client).await.unwrap();
    assert!(!server.bucket().objects.contains_key(&orphan));
}

#[actix_rt::test]
async fn a_backup_that_ends_before_any_put_is_none_and_harms_no_other() {
    for puts in 0..3 {
        let server = StandIn::start().await;
        let store = in_bucket(&server);
        let mut disk = Disk::new();
        save(&store, "first", None, &mut disk, 0).await.unwrap();
        disk.write(0, 9);
        disk.write(4, 8);
        server.bucket().puts_left = puts;
        let error = save(&store, "second", Some("first"), &mut disk, 0).await.unwrap_err();
        assert!(error.contains("AccessDenied") && !error.contains("hush"), "{error}");
        assert_eq!(store.list(ENDPOINT).await.unwrap(), ["volume-1/first"], "after {puts}");
        verify(&store, "first").await.unwrap();
        server.bucket().puts_left = usize::MAX;
        save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
        assert!(load(&store, "second").await.unwrap() == disk.content());
    }
}

#[actix_rt::test]
async fn what_was_being_written_when_the_power_went_is_no_backup_and_is_cleared_away() {
    let directory = tempfile::tempdir().unwrap();
    let store = in_directory(&directory);
    let mut disk = Disk::new();
    save(&store, "first", None, &mut disk, 0).await.unwrap();
    let folder = directory.path().join(ENDPOINT.to_string()).join("volume-1");
    let drafts = [folder.join("second.json#1"), folder.join("chunks").join("ab".repeat(32) + "#1")];
    for draft in &drafts {
        std::fs::write(draft, "half").unwrap();
    }
    assert_eq!(store.list(ENDPOINT).await.unwrap(), ["volume-1/first"]);
    save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
    verify(&store, "second").await.unwrap();
    assert_eq!(drafts.map(|draft| draft.exists()), [false, false]);
}

#[actix_rt::test]
async fn a_server_that_stumbles_is_asked_again() {
    let server = StandIn::start().await;
    server.bucket().stumbles = 2;
    save(&in_bucket(&server), "first", None, &mut Disk::new(), 0).await.unwrap();
    assert_eq!(server.bucket().stumbles, 0);
}

#[actix_rt::test]
async fn a_damaged_backup_is_told_and_not_taken() {
    let server = StandIn::start().await;
    let store = in_bucket(&server);
    let mut disk = Disk::new();
    save(&store, "first", None, &mut disk, 0).await.unwrap();
    {
        let mut bucket = server.bucket();
        let chunks = bucket.objects.keys().filter(|key| key.contains("/chunks/"));
        let chunks: Vec<_> = chunks.take(2).cloned().collect();
        let other = bucket.objects.remove(&chunks[0]).unwrap();
        bucket.objects.insert(chunks[1].clone(), other);
    }
    let told = "backup volume-1/first is damaged: 1 chunk is missing, 1 is corrupt";
    assert_eq!(verify(&store, "first").await.unwrap_err(), told);
    assert_eq!(load(&store, "first").await.unwrap_err(), told);
    // The next backup uploads both damaged chunks again, although they have not changed on the
    // disk.
    save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
    assert_eq!(disk.read.len(), 2);
}

#[actix_rt::test]
async fn what_cannot_be_is_refused_by_name() {
    let refused = |url: &str, given: &[(&str, &str)]| {
        BackupStores::new(&[options(url, given)]).err().unwrap()
    };
    let known = ("region", "eu-1");
    assert!(refused("s3://backups", &[known, ("colour", "blue")]).contains("`colour`"));
    assert!(refused("file:///srv", &[known]).contains("`region`"));
    for url in ["memory:///", "https://s3.example.net/backups", "backups"] {
        assert!(refused(url, &[]).contains("vault: the url must be"), "{url}");
    }
    let stores = BackupStores::new(&[]).unwrap();
    assert_eq!(stores.get("vault").err().unwrap(), "this host has no backup store vault");

    let directory = tempfile::tempdir().unwrap();
    let store = in_directory(&directory);
    assert_eq!(verify(&store, "x").await.unwrap_err(), "no backup volume-1/x in vault");
    save(&store, "x", None, &mut Disk::new(), 0).await.unwrap();
    let small = Volume { size: Bytes::mib(1), ..volume() };
    let raw = directory.path().join("raw");
    let loaded = store.load(&small, "volume-1/x", &raw, &JobClient::patient()).await;
    let told = "the backup needs 16.1 MiB, but the volume has 1 MiB; run berth volume resize \
                volume-1 16.1MiB";
    assert_eq!(loaded.unwrap_err(), told);
    let path = directory.path().to_owned();
    drop(directory);
    assert!(save(&store, "y", None, &mut Disk::new(), 0).await.is_err());
    assert!(!path.exists(), "a directory that is gone is not made anew");
}
