//! Tests of backup and restore, with a directory and with a mock S3 server.

mod encryption;
mod faults;
mod s3;
mod server;

use super::store::deletion::BY_HAND_MAX;
use super::*;
use crate::test_host::Machine;
use crate::volumes::job_client::JobClient;
use berth_model::volume::{JobState, VolumeJob, VolumeWork};
use berth_model::{Bytes, EndpointId, Timestamp, Volume};
use berth_node_hypervisor::{DiskExport, PIECE};
use s3::MockS3;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

/// Size of the test disk. Its last chunk is shorter than the others.
const SIZE: Bytes = Bytes(4 * PIECE + 1000);
const ENDPOINT: EndpointId = EndpointId::SYSTEM;

/// An in-memory disk.
struct Disk {
    chunks: BTreeMap<u64, Vec<u8>>,
    changed: BTreeSet<u64>,
    read: Vec<u64>,
}

impl Disk {
    /// Creates a disk of five chunks, one of which is empty.
    fn new() -> Disk {
        let mut disk = Disk {
            chunks: BTreeMap::new(),
            changed: (0..SIZE.0.div_ceil(PIECE)).collect(),
            read: Vec::new(),
        };
        for index in [0, 1, 2, 4] {
            disk.write(index, 1 + index as u8);
        }
        disk
    }

    fn write(&mut self, index: u64, byte: u8) {
        let length = PIECE.min(SIZE.0 - index * PIECE) as usize;
        self.chunks.insert(index, vec![byte; length]);
        self.changed.insert(index);
    }

    fn content(&self) -> Vec<u8> {
        let mut content = vec![0; SIZE.0 as usize];
        for (index, bytes) in &self.chunks {
            let start = (index * PIECE) as usize;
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
        Ok(self.changed.iter().map(|index| *index..index + 1).collect())
    }

    async fn read(&mut self, index: u64) -> io::Result<Option<Vec<u8>>> {
        self.read.push(index);
        Ok(self.chunks.get(&index).cloned())
    }
}

/// Returns a volume whose job has the maximum start time, so that every object in the backup store
/// is older than the job.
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
    BackupStoreOptions {
        name: "vault".into(),
        url: url.into(),
        options: options.collect(),
        key_file: None,
    }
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

fn in_bucket(server: &MockS3) -> BackupStore {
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
    store.save(&volume(), name, base, disk, keep, &JobClient::always_connected()).await?;
    disk.changed.clear();
    Ok(())
}

async fn load(store: &BackupStore, name: &str) -> Result<Vec<u8>, String> {
    let directory = tempfile::tempdir().unwrap();
    let raw = directory.path().join("raw");
    store
        .load(&volume(), &format!("volume-1/{name}"), &raw, &JobClient::always_connected())
        .await?;
    Ok(std::fs::read(raw).unwrap())
}

async fn verify(store: &BackupStore, name: &str) -> Result<(), String> {
    store.verify(ENDPOINT, &format!("volume-1/{name}"), &JobClient::always_connected()).await
}

#[actix_rt::test]
async fn backup_round_trips_and_incremental_reads_only_changed_chunks() {
    let (directory, server) = (tempfile::tempdir().unwrap(), MockS3::start().await);
    for store in [in_directory(&directory), in_bucket(&server)] {
        assert_eq!(store.list(ENDPOINT).await.unwrap(), [""; 0]);
        let mut disk = Disk::new();
        save(&store, "first", None, &mut disk, 0).await.unwrap();
        let first = disk.content();
        disk.write(0, 9);
        disk.write(3, 9);
        disk.chunks.remove(&1);
        disk.changed.insert(1);
        save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
        assert_eq!(disk.read, [0, 1, 3]);
        assert!(load(&store, "first").await.unwrap() == first);
        assert!(load(&store, "second").await.unwrap() == disk.content());
        let both = ["volume-1/first", "volume-1/second"];
        assert_eq!(store.list(ENDPOINT).await.unwrap(), both);
        assert!(store.has(&volume(), "first").await.unwrap());
        let other = Volume { id: berth_model::VolumeId::from_bytes([7; 16]), ..volume() };
        assert!(
            !store.has(&other, "first").await.unwrap(),
            "a different volume with the same name has no backup"
        );
        assert!(!store.has(&volume(), "third").await.unwrap());
    }
}

#[actix_rt::test]
async fn zeros_at_the_end_of_a_chunk_are_not_stored_and_replace_older_data() {
    let directory = tempfile::tempdir().unwrap();
    let (store, mut disk) = (in_directory(&directory), Disk::new());
    save(&store, "first", None, &mut disk, 0).await.unwrap();
    disk.write(1, 0);
    disk.chunks.get_mut(&1).unwrap()[4096] = 7;
    save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
    assert!(load(&store, "second").await.unwrap() == disk.content());
    let digest = super::chunks::Digest::of(&disk.chunks[&1][..8192], None);
    assert!(directory.path().join(format!("{ENDPOINT}/volume-1/chunks/{digest}")).exists());
}

#[actix_rt::test]
async fn full_backup_skips_chunks_already_stored() {
    let server = MockS3::start().await;
    let store = in_bucket(&server);
    let mut disk = Disk::new();
    save(&store, "first", None, &mut disk, 0).await.unwrap();
    disk.changed = (0..5).collect();
    server.bucket().puts_left = 1;
    save(&store, "second", None, &mut disk, 0).await.unwrap();
    assert_eq!(server.bucket().puts_left, 0, "only the manifest was uploaded");
}

#[actix_rt::test]
async fn retention_keeps_recent_backups_intact_and_deletes_unreferenced_chunks() {
    let (directory, server) = (tempfile::tempdir().unwrap(), MockS3::start().await);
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
    assert_eq!(chunks, 4 + 2, "4 chunks of the first backup, plus 1 per retained backup");
}

#[actix_rt::test]
async fn deleting_backup_keeps_chunks_shared_with_other_backups() {
    let (directory, server) = (tempfile::tempdir().unwrap(), MockS3::start().await);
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
    assert_eq!(chunks, 4, "only the third backup's chunks remain");
}

#[actix_rt::test]
async fn manual_backup_limit_ignores_scheduled_backups() {
    let directory = tempfile::tempdir().unwrap();
    let store = in_directory(&directory);
    let create_backup = |volume: &str, name: String| {
        let folder = directory.path().join(ENDPOINT.to_string()).join(volume);
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join(name + ".json"), "").unwrap();
    };
    for number in 1..BY_HAND_MAX {
        // Backups of deleted volumes also count towards the limit of manual backups.
        create_backup(&format!("volume-{}", number % 3), format!("manual-20261217T{number:06}Z"));
        create_backup("volume-1", format!("nightly-20261217T{number:06}Z"));
    }
    store.check_manual_limit(ENDPOINT).await.unwrap();
    create_backup("volume-1", "manual-20261218T084123Z".to_owned());
    let refused = store.check_manual_limit(ENDPOINT).await.unwrap_err();
    assert!(refused.contains("vault has reached the limit of 256 manual backups"), "{refused}");
    store.check_manual_limit(EndpointId::from_bytes([7; 16])).await.unwrap();
}

#[actix_rt::test]
async fn retention_keeps_backups_of_earlier_volume_with_same_name() {
    let server = MockS3::start().await;
    let store = in_bucket(&server);
    let earlier = Volume { id: berth_model::VolumeId::from_bytes([7; 16]), ..volume() };
    let (mut disk, client) = (Disk::new(), JobClient::always_connected());
    store.save(&earlier, &night(1), None, &mut disk, 1, &client).await.unwrap();
    for day in 2..=3 {
        disk.write(0, 100 + day as u8);
        save(&store, &night(day), None, &mut disk, 1).await.unwrap();
    }
    let remaining = [1, 3].map(|day| format!("volume-1/{}", night(day)));
    assert_eq!(store.list(ENDPOINT).await.unwrap(), remaining);
    verify(&store, &night(1)).await.unwrap();
}

#[actix_rt::test]
async fn unreferenced_chunks_newer_than_every_manifest_are_kept_whatever_the_cell_time() {
    let server = MockS3::start().await;
    let store = in_bucket(&server);
    let orphan = format!("cell-1/{ENDPOINT}/volume-1/chunks/{}", "ab".repeat(32));
    server.bucket().objects.insert(orphan.clone(), Vec::new());
    let mut early = volume();
    early.job.as_mut().unwrap().since = Timestamp(0);
    let (mut disk, client) = (Disk::new(), JobClient::always_connected());
    server.bucket().newer.insert(orphan.clone());
    store.save(&volume(), &night(1), None, &mut disk, 1, &client).await.unwrap();
    assert!(server.bucket().objects.contains_key(&orphan));
    server.bucket().newer.clear();
    store.save(&early, &night(2), None, &mut disk, 1, &client).await.unwrap();
    assert!(!server.bucket().objects.contains_key(&orphan));
}

#[actix_rt::test]
async fn chunks_without_any_manifest_are_deleted_only_after_an_interrupted_deletion() {
    let server = MockS3::start().await;
    let (store, folder) = (in_bucket(&server), format!("cell-1/{ENDPOINT}/volume-1"));
    for (object, left) in [(format!("chunks/{}", "ab".repeat(32)), 1), ("deleting".into(), 0)] {
        server.bucket().objects.insert(format!("{folder}/{object}"), Vec::new());
        store.remove(ENDPOINT, "volume-1/last", Timestamp(u64::MAX)).await.unwrap_err();
        assert_eq!(server.bucket().objects.len(), left, "{object}");
    }
}

#[actix_rt::test]
async fn interrupted_backup_is_not_listed_and_leaves_other_backups_intact() {
    for puts in 0..3 {
        let server = MockS3::start().await;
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
async fn temporary_files_from_power_loss_are_ignored_and_removed() {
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
async fn transient_server_errors_are_retried() {
    let server = MockS3::start().await;
    server.bucket().failures_left = 2;
    save(&in_bucket(&server), "first", None, &mut Disk::new(), 0).await.unwrap();
    assert_eq!(server.bucket().failures_left, 0);
}

#[actix_rt::test]
async fn damaged_backup_fails_verify_and_restore() {
    let server = MockS3::start().await;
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
    let error = verify(&store, "first").await.unwrap_err();
    assert!(error.ends_with("1 chunk is missing, 1 is corrupt"), "{error}");
    let marker =
        server.bucket().objects.keys().find(|key| key.ends_with(".corrupt")).cloned().unwrap();
    let chunk = &marker[marker.find("chunks/").unwrap()..marker.len() - ".corrupt".len()];
    assert!(error.contains(&format!("{chunk} at ")), "{error}");
    assert_eq!(load(&store, "first").await.unwrap_err(), error);
    // The next backup uploads both damaged chunks again, although they have not changed on the
    // disk.
    save(&store, "second", Some("first"), &mut disk, 0).await.unwrap();
    assert_eq!(disk.read.len(), 2);
}

#[actix_rt::test]
async fn invalid_stores_and_requests_fail_with_specific_errors() {
    let refused = |url: &str, settings: &[(&str, &str)]| {
        BackupStores::new(&[options(url, settings)]).err().unwrap()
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
    let loaded = store.load(&small, "volume-1/x", &raw, &JobClient::always_connected()).await;
    let expected = "the backup needs 16.1 MiB, but the volume has 1 MiB; run berth volume resize \
                volume-1 16.1MiB";
    assert_eq!(loaded.unwrap_err(), expected);
    let path = directory.path().to_owned();
    drop(directory);
    assert!(save(&store, "y", None, &mut Disk::new(), 0).await.is_err());
    assert!(!path.exists(), "a missing store directory must not be recreated");
}
