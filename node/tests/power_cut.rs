//! Crash-consistency tests for volumes: simulates a power loss at every point of an operation.
//!
//! QEMU logs each write and flush to a disk. Each prefix of the log is replayed onto a copy of the
//! original disk. Random subsets of the writes between two flushes are replayed too, because a
//! datastore may reorder those writes. Needs `BERTH_ASSETS`, like the tests with real guests.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use berth_model::{
    Bytes, DatastoreId, EndpointId, Epoch, Meta, Timestamp, Volume, VolumeId, VolumePlace,
    VolumeState,
};
use berth_node::volumes;
use berth_node_datastore::{Datastore, DatastoreOptions};
use berth_node_hypervisor::qemu::{AcceleratorChoice, Qemu, QemuOptions};
use berth_node_hypervisor::{Hypervisor, PIECE, VolumeDisk};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

/// Number of random subsets of the writes between two flushes that are replayed, each as one
/// simulated power loss.
const SUBSETS: usize = 8;
const SEED: u64 = 7;
const SECTOR: usize = 512;
/// The smallest unit that is written atomically.
const BLOCK: usize = 4096;
/// Name prefix of the simulated post-crash disk states that contain only flushed writes.
const FLUSHED_STATE: &str = "state 0 ";

/// Flags of an entry in QEMU's `blklogwrites` log.
const FLUSH: u64 = 1;
const DISCARD: u64 = 4;

struct Write {
    at: u64,
    data: Vec<u8>,
}

struct Disk {
    root: tempfile::TempDir,
    hypervisor: Arc<Qemu>,
    disk: VolumeDisk,
}

impl Disk {
    async fn new() -> Disk {
        let root = tempfile::tempdir().unwrap();
        let assets =
            std::env::var_os("BERTH_ASSETS").expect("run `cargo xtask test`, which sets it");
        let options = QemuOptions::new(assets.into(), root.path().into());
        let options = QemuOptions { accelerator: AcceleratorChoice::Tcg, ..options };
        let hypervisor = Qemu::open(options).await.unwrap();
        let id = VolumeId::from_bytes([1; 16]);
        let (datastore, folder) = (DatastoreId::from_bytes([2; 16]), "main".to_owned());
        let volume = Volume {
            id,
            name: "data".to_owned(),
            store: "default".to_owned(),
            place: VolumePlace::Disk { datastore, folder },
            size: Bytes::mib(64),
            options: Default::default(),
            anonymous: false,
            state: VolumeState::Ready,
            epoch: Epoch(1),
            snapshots: Vec::new(),
            backups: Default::default(),
            job: None,
            meta: Meta {
                endpoint: EndpointId::SYSTEM,
                created: 1,
                modified: 1,
                created_at: Timestamp(1),
                labels: Default::default(),
            },
        };
        let directory = root.path().join(id.to_string());
        fs::create_dir(&directory).unwrap();
        let disk = VolumeDisk { volume, directory, writes: true };
        let path = disk.path();
        run("qemu-img", &["create", "-q", "-f", "qcow2", text(&path), "64M"]);
        run("qemu-io", &["-c", "write -P 1 0 1M", "-c", "write -P 2 40M 64k", text(&path)]);
        Disk { root, hypervisor, disk }
    }

    /// Path of the copy of the disk from before the logged operation.
    fn before(&self) -> PathBuf {
        self.root.path().join("before")
    }

    /// Runs a program on the disk and returns its writes, grouped by the flushes between them.
    fn log_writes(&self, program: &str, arguments: &[&str]) -> Vec<Vec<Write>> {
        let (path, log) = (self.disk.path(), self.root.path().join("log"));
        fs::copy(&path, self.before()).unwrap();
        File::create(&log).unwrap();
        let image = format!(
            "driver=qcow2,file.driver=blklogwrites,file.file.driver=file,file.file.filename={},\
             file.log.driver=file,file.log.filename={},file.log-sector-size={SECTOR}",
            path.display(),
            log.display()
        );
        run(program, &[arguments, &["--image-opts", &image]].concat());
        read_log(&log)
    }

    /// Puts the disk into each state that a power loss could leave, and calls `check` with the
    /// state's name.
    async fn for_each_crash_state(&self, flushed: &[Vec<Write>], mut check: impl AsyncFnMut(&str)) {
        let mut random = StdRng::seed_from_u64(SEED);
        let mut safe: Vec<&Write> = Vec::new();
        for (number, writes) in flushed.iter().enumerate() {
            let prefixes = (0..=writes.len()).map(|count| writes[..count].iter().collect());
            let mut states: Vec<Vec<&Write>> = prefixes.collect();
            if writes.len() > 1 {
                states.extend((0..SUBSETS).map(|_| {
                    writes.iter().filter(|_| random.random::<bool>()).collect::<Vec<&Write>>()
                }));
            }
            for (state, writes) in states.iter().enumerate() {
                fs::copy(self.before(), self.disk.path()).unwrap();
                let file = File::options().write(true).open(self.disk.path()).unwrap();
                for write in safe.iter().chain(writes) {
                    file.write_all_at(&write.data, write.at).unwrap();
                }
                check(&format!("state {state} behind flush {number}")).await;
            }
            safe.extend(writes);
        }
    }

    fn content(&self, path: &Path) -> Vec<u8> {
        let raw = self.root.path().join("raw");
        run("qemu-img", &["convert", "-O", "raw", text(path), text(&raw)]);
        fs::read(raw).unwrap()
    }
}

fn read_log(path: &Path) -> Vec<Vec<Write>> {
    let log = fs::read(path).unwrap();
    let number = |at: usize| u64::from_le_bytes(log[at..at + 8].try_into().unwrap());
    assert_eq!(number(0), 0x006a_7366_7773_6872, "wrong magic number in the write log");
    let (mut at, mut flushed) = (SECTOR, vec![Vec::new()]);
    for _ in 0..number(16) {
        let (offset, length) = (number(at) * SECTOR as u64, number(at + 8) as usize * SECTOR);
        let flags = number(at + 16);
        at += SECTOR;
        // QEMU's write log may end before the trailing zeros of the last write, so the data is
        // padded to its full length below.
        let mut data = Vec::new();
        if flags & DISCARD == 0 {
            data.extend(log.iter().skip(at).take(length));
            at += length;
        }
        data.resize(length, 0);
        if length > 0 {
            flushed.last_mut().unwrap().push(Write { at: offset, data });
        }
        if flags & FLUSH != 0 {
            flushed.push(Vec::new());
        }
    }
    flushed
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn try_run(program: &str, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).output().unwrap()
}

fn run(program: &str, arguments: &[&str]) {
    let output = try_run(program, arguments);
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Asserts that the qcow2 image has no errors other than leaked clusters or a wrong `OFLAG_COPIED`.
fn check_disk(disk: &Path, state: &str) {
    let checked = try_run("qemu-img", &["check", text(disk)]);
    for output in [checked.stdout, checked.stderr] {
        let output = String::from_utf8(output).unwrap();
        let mut errors = output.lines().filter(|line| line.starts_with("ERROR"));
        assert!(errors.all(|line| line.contains("OFLAG_COPIED")), "{state}: {output}");
    }
}

/// Asserts that a power loss while a snapshot is created or deleted leaves the disk usable and its
/// data intact.
async fn check_snapshot(disk: &Disk, flag: &str, before: &[&str], after: &[&str]) {
    let flushed = disk.log_writes("qemu-img", &["snapshot", flag, "one"]);
    let content = disk.content(&disk.before());
    let path = disk.disk.path();
    disk.for_each_crash_state(&flushed, async |state| {
        assert!(disk.content(&path) == content, "{state}: guest data was lost");
        check_disk(&path, state);
        run("qemu-io", &["-c", "write -P 9 4M 1M", text(&path)]);
        let open = disk.hypervisor.open(&disk.disk).await.unwrap();
        let snapshots = open.snapshots().await.unwrap();
        let names: Vec<&str> = snapshots.iter().map(|snapshot| &*snapshot.name).collect();
        assert!(names == before || names == after, "{state}: {names:?}");
        open.take_snapshot("next").await.unwrap();
        open.close().await;
        // Repair the image. Ignore the exit status, which reports the errors found before the
        // repair; the next command checks the result.
        try_run("qemu-img", &["check", "-q", "-r", "all", text(&path)]);
        run("qemu-img", &["check", "-q", text(&path)]);
    })
    .await;
}

#[tokio::test]
async fn snapshot_creation_is_atomic_under_power_loss() {
    let disk = Disk::new().await;
    check_snapshot(&disk, "-c", &[], &["one"]).await;
}

#[tokio::test]
async fn snapshot_deletion_is_atomic_under_power_loss() {
    let disk = Disk::new().await;
    run("qemu-img", &["snapshot", "-c", "one", text(&disk.disk.path())]);
    run("qemu-io", &["-c", "write -P 3 0 128k", text(&disk.disk.path())]);
    check_snapshot(&disk, "-d", &["one"], &[]).await;
}

/// Simulates a power loss at each point from the first write until the last dirty bitmap is stored
/// on close.
#[tokio::test]
async fn power_loss_keeps_flushed_data_and_valid_dirty_bitmap_lists_all_changes() {
    let disk = Disk::new().await;
    let open = disk.hypervisor.open(&disk.disk).await.unwrap();
    for bitmap in ["vault/a", "shelf/a"] {
        drop(open.show(bitmap, None).await.unwrap());
        open.hide(&[]).await.unwrap();
    }
    open.close().await;
    let writes = ["write -P 5 8M 64k", "write -P 6 40M 4k", "flush", "write -P 7 50M 1M", "flush"];
    let flushed = disk.log_writes("qemu-io", &writes.map(|write| ["-c", write]).concat());
    let path = disk.disk.path();
    let (before, after) = (disk.content(&disk.before()), disk.content(&path));
    // Counts the simulated power losses, directly after a flush, at which the disk already held all
    // the new data.
    let mut complete_flushes = 0;
    disk.for_each_crash_state(&flushed, async |state| {
        let now = disk.content(&path);
        if now == after && state.starts_with(FLUSHED_STATE) {
            complete_flushes += 1;
        }
        assert!(complete_flushes == 0 || now == after, "{state}: flushed data was lost");
        let mut blocks = before.chunks(BLOCK).zip(after.chunks(BLOCK)).zip(now.chunks(BLOCK));
        let is_old_or_new = blocks.all(|((before, after), now)| now == before || now == after);
        assert!(is_old_or_new, "{state}: a block has neither its old nor its new content");
        check_disk(&path, state);
        let pieces = before.chunks(PIECE as usize).zip(now.chunks(PIECE as usize));
        let changed = (0..).zip(pieces).filter(|(_, (before, now))| before != now);
        let changed: BTreeSet<u64> = changed.map(|(piece, _)| piece).collect();
        let open = disk.hypervisor.open(&disk.disk).await.unwrap();
        if open.marks().await.unwrap().get("vault/a") == Some(&true) {
            let mut export = open.show("vault/b", Some("vault/a")).await.unwrap();
            let reported: BTreeSet<u64> =
                export.changed().await.unwrap().into_iter().flatten().collect();
            assert!(
                changed.is_subset(&reported),
                "{state}: {changed:?} changed, but the bitmap reports {reported:?}"
            );
        }
        open.close().await;
    })
    .await;
    assert!(complete_flushes > 1, "the bitmap is stored after the last data flush");
}

#[test]
fn interrupted_volume_deletion_can_be_repeated() {
    let root = tempfile::tempdir().unwrap();
    let options = DatastoreOptions {
        name: "local".to_owned(),
        path: root.path().to_owned(),
        ..DatastoreOptions::default()
    };
    let datastore = Datastore::register(&options).unwrap();
    let (id, epoch) = (VolumeId::from_bytes([1; 16]), Epoch(1));
    let directory = datastore.volume("main", id);
    // Simulate a volume removal that was interrupted before it started (0), after the move to the
    // trash (1), and during the deletion (2).
    for step in 0..3 {
        fs::create_dir_all(&directory).unwrap();
        for file in ["volume.json", "volume.qcow2"] {
            fs::write(directory.join(file), "").unwrap();
        }
        if step > 0 {
            let trashed = datastore.move_to_trash(&directory).unwrap().unwrap();
            if step > 1 {
                fs::remove_file(trashed.join("volume.json")).unwrap();
            }
        }
        let trashed = volumes::remove(&datastore, "main", id, epoch).unwrap();
        assert_eq!(trashed.is_some(), step == 0);
        volumes::delete(trashed).unwrap();
        assert!(!directory.exists());
        // Each interrupted removal leaves an entry in the trash, because the trash is emptied only
        // when a node starts.
        assert_eq!(fs::read_dir(datastore.trash()).unwrap().count(), step);
    }
}
