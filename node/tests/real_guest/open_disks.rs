//! Tests of snapshots, backups and mirroring of volume disks while a guest writes to them.

use super::volumes::{mount, run};
use super::*;
use berth_model::VolumeState;
use berth_node_hypervisor::{DiskExport, LaunchError, OpenDisk, PIECE, VolumeDisk};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};

/// A script that writes one file once, overwrites another continuously, and a third once for each line of input.
const WRITER: &str = "yes | head -c 12000000 > /data/unchanged; \
                      write() { dd if=/dev/urandom of=/data/$1 bs=1M count=4 conv=notrunc 2> /dev/null; \
                      sync; }; (while true; do write a; done) & \
                      while read line; do write b; echo written; done";

/// A container VM that writes to a volume.
struct Writer {
    handle: VmHandle,
    reader: Reader,
    disk: VolumeDisk,
}

impl Writer {
    async fn start(host: &mut Host) -> Writer {
        let disk = host.volume(1);
        Writer::start_on(host, 1, disk).await
    }

    async fn start_on(host: &mut Host, epoch: u64, disk: VolumeDisk) -> Writer {
        let mut settings = host.settings(epoch, &["sh", "-c", WRITER]);
        mount(&mut settings, "/data", &disk);
        let handle = host.start(&settings);
        host.started().await;
        let from = OutputFrom::Start;
        let reader = Reader::open(&settings.directory, Epoch(epoch), from).await.unwrap();
        let mut writer = Writer { handle, reader, disk };
        writer.write_and_wait().await;
        writer.check_cache(&writer.disk);
        writer
    }

    /// Asserts that the hypervisor opened the disk with `O_DIRECT`, if the file system supports it.
    fn check_cache(&self, disk: &VolumeDisk) {
        let file = |path: &Path| std::fs::metadata(path).map(|found| (found.dev(), found.ino()));
        let (path, mut options) = (disk.path(), std::fs::File::options());
        let supports_direct = options.read(true).custom_flags(libc::O_DIRECT).open(&path).is_ok();
        let process = format!("/proc/{}", hypervisor_of(self.handle.settings()));
        let open = std::fs::read_dir(format!("{process}/fd")).unwrap().flatten();
        let open = open.filter(|open| file(&open.path()).ok() == file(&path).ok());
        let direct = open.map(|open| {
            let number = open.file_name().into_string().unwrap();
            let fdinfo = std::fs::read_to_string(format!("{process}/fdinfo/{number}")).unwrap();
            let flags = fdinfo.lines().find_map(|line| line.strip_prefix("flags:")).unwrap();
            i32::from_str_radix(flags.trim(), 8).unwrap() & libc::O_DIRECT != 0
        });
        let direct: Vec<bool> = direct.collect();
        assert!(
            !direct.is_empty() && direct.iter().all(|direct| *direct == supports_direct),
            "{direct:?}"
        );
    }

    /// Makes the guest overwrite a file, and waits until the write is synced.
    async fn write_and_wait(&mut self) {
        self.handle.write_stdin("on\n".into()).await.unwrap();
        read_until(&mut self.reader, OutputStream::Stdout, "written\n").await;
    }

    async fn open(&self) -> Box<dyn OpenDisk> {
        let vm = self.handle.machine().unwrap();
        vm.disk(self.disk.volume.id).await.unwrap().expect("the VM has the disk attached")
    }

    /// Shuts the VM down cleanly and returns its disk, ready for the next run.
    async fn end(self, host: &mut Host) -> VolumeDisk {
        self.handle.machine().unwrap().power_off().await;
        host.ended(&self.handle).await;
        let mut disk = self.disk;
        disk.volume.state = VolumeState::Ready;
        disk
    }
}

async fn bitmaps(open: &dyn OpenDisk) -> Vec<(String, bool)> {
    open.marks().await.unwrap().into_iter().collect()
}

fn bitmap(name: &str, is_valid: bool) -> (String, bool) {
    (name.to_owned(), is_valid)
}

/// Copies the changed chunks of a disk into `copy`. Returns the number of chunks read.
async fn update(copy: &mut Vec<u8>, export: &mut dyn DiskExport) -> u64 {
    copy.resize(export.size().0 as usize, 0);
    let mut count = 0;
    for piece in export.changed().await.unwrap().into_iter().flatten() {
        let start = (piece * PIECE) as usize;
        let end = copy.len().min(start + PIECE as usize);
        match export.read(piece).await.unwrap() {
            Some(bytes) => copy[start..end].copy_from_slice(&bytes),
            None => copy[start..end].fill(0),
        }
        count += 1;
    }
    count
}

/// Returns the raw content of a closed disk, or of one of its snapshots.
fn content(disk: &VolumeDisk, snapshot: Option<&str>) -> Vec<u8> {
    let (path, raw) = (disk.path(), disk.directory.join("raw"));
    let (path, raw_path) = (path.to_str().unwrap(), raw.to_str().unwrap());
    let name = snapshot.map(|name| format!("snapshot.name={name}"));
    let from = name.iter().flat_map(|name| ["-l", name]);
    let arguments: Vec<&str> =
        ["convert", "-O", "raw"].into_iter().chain(from).chain([path, raw_path]).collect();
    run("qemu-img", &arguments);
    std::fs::read(raw).unwrap()
}

async fn check_backups(host: &mut Host) {
    let mut writer = Writer::start(host).await;
    let volume = writer.disk.volume.id;
    let open = writer.open().await;
    // The first backup reads the allocated ones of the 16 chunks, and the second only the changed ones.
    let (mut copy, mut copies, mut counts) = (Vec::new(), Vec::new(), vec![16]);
    for (name, base) in [("a", None), ("b", Some("vault/a"))] {
        let bitmap = format!("vault/{name}");
        let work = async {
            open.take_snapshot(name).await.unwrap();
            open.take_snapshot(name).await.unwrap();
            open.show(&bitmap, base).await.unwrap()
        };
        let mut export = writer.handle.with_frozen(volume, work).await.unwrap();
        writer.write_and_wait().await;
        counts.push(update(&mut copy, &mut *export).await);
        assert!(counts.is_sorted_by(|one, next| one > next), "chunks that were read: {counts:?}");
        copies.push((name, copy.clone()));
        open.hide(&[]).await.unwrap();
        writer.write_and_wait().await;
    }
    let disk = writer.end(host).await;

    // Take a third backup, this time from the disk alone, after the VM has shut down cleanly.
    let open = host.hypervisor.open(&disk).await.unwrap();
    let text = host.hypervisor.open(&disk).await.err().unwrap().to_string();
    assert!(text.contains("is in use"), "{text}");
    assert_eq!(bitmaps(&*open).await, [bitmap("vault/a", true), bitmap("vault/b", true)]);
    let mut export = open.show("vault/c", Some("vault/b")).await.unwrap();
    assert!(update(&mut copy, &mut *export).await < counts[1]);
    drop(export);
    open.hide(&["vault/a".to_owned(), "vault/b".to_owned()]).await.unwrap();
    assert_eq!(bitmaps(&*open).await, [bitmap("vault/c", true)]);
    open.close().await;
    assert!(copy == content(&disk, None));
    for (name, copy) in copies {
        assert!(
            copy == content(&disk, Some(name)),
            "backup {name} differs from the disk's content"
        );
    }

    let open = host.hypervisor.open(&disk).await.unwrap();
    for _ in 0..2 {
        open.drop_snapshot("a").await.unwrap();
    }
    let left = open.snapshots().await.unwrap();
    assert_eq!(left.iter().map(|snapshot| &*snapshot.name).collect::<Vec<_>>(), ["b"]);
    open.close().await;
}

#[actix_rt::test]
async fn backups_of_volume_in_use_match_their_snapshots() {
    check_backups(&mut Host::new().await).await;
}

#[actix_rt::test]
async fn clone_supports_volume_backups() {
    let mut host = clones::host().await;
    check_backups(&mut host).await;
    host.hypervisor.close().await;
}

#[actix_rt::test]
async fn crash_invalidates_dirty_bitmap_and_disk_can_still_grow() {
    let mut host = Host::new().await;
    let writer = Writer::start(&mut host).await;
    let open = writer.open().await;
    drop(open.show("vault/a", None).await.unwrap());
    open.hide(&[]).await.unwrap();
    // Shut the VM down cleanly once, because only then does QEMU write the dirty bitmap to the
    // disk.
    let disk = writer.end(&mut host).await;
    let writer = Writer::start_on(&mut host, 2, disk).await;
    run("kill", &["-9", &hypervisor_of(writer.handle.settings()).to_string()]);
    host.ended(&writer.handle).await;

    let mut disk = writer.disk;
    disk.volume.state = VolumeState::Ready;
    let open = host.hypervisor.open(&disk).await.unwrap();
    assert_eq!(bitmaps(&*open).await, [bitmap("vault/a", false)]);
    open.close().await;
    disk.volume.size = Bytes::mib(256);
    let mut settings = host.settings(3, &["true"]);
    mount(&mut settings, "/data", &disk);
    let handle = host.start(&settings);
    host.started().await;
    assert_eq!(host.ended(&handle).await.code, 0);
    let open = host.hypervisor.open(&disk).await.unwrap();
    assert_eq!(open.show("vault/b", None).await.unwrap().size(), disk.volume.size);
}

/// A 1 MiB tmpfs, which fills up immediately.
struct TinyTmpfs(PathBuf);

impl TinyTmpfs {
    fn mount(path: PathBuf) -> TinyTmpfs {
        std::fs::create_dir_all(&path).unwrap();
        run("mount", &["-t", "tmpfs", "-o", "size=1m", "none", path.to_str().unwrap()]);
        TinyTmpfs(path)
    }
}

impl Drop for TinyTmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[actix_rt::test]
async fn full_scratch_space_fails_backup_but_not_guest_writes() {
    let mut host = Host::new().await;
    let mut writer = Writer::start(&mut host).await;
    let _small = TinyTmpfs::mount(host.root.path().join("datastore/spool"));
    let open = writer.open().await;
    let mut export = open.show("vault/a", None).await.unwrap();
    writer.write_and_wait().await;
    assert!(export.read(0).await.is_err());
    open.hide(&["vault/a".to_owned()]).await.unwrap();
    assert_eq!(bitmaps(&*open).await, []);
    writer.end(&mut host).await;
}

#[actix_rt::test]
async fn vm_keeps_running_after_mirror_is_completed_or_cancelled() {
    let mut host = Host::new().await;
    let mut writer = Writer::start(&mut host).await;
    let open = writer.open().await;
    drop(open.show("vault/a", None).await.unwrap());
    open.hide(&[]).await.unwrap();
    let elsewhere = host.root.path().join("elsewhere");
    {
        let small = TinyTmpfs::mount(elsewhere.clone());
        let full = open.mirror(&elsewhere.join("volume.qcow2"), &|_, _| {}).await;
        assert!(matches!(full, Err(LaunchError::DatastoreFull(_))), "{full:?}");
        open.end_mirror(false).await.unwrap();
        drop(small);
    }
    let mut moved = writer.disk.clone();
    moved.directory = elsewhere;
    for with_copy in [false, true] {
        let progress = std::sync::Mutex::new((Bytes::ZERO, Bytes::ZERO));
        let on_progress = |done: Bytes, all: Bytes| *progress.lock().unwrap() = (done, all);
        open.mirror(&moved.path(), &on_progress).await.unwrap();
        // Do not require the copied byte count to equal the total, because the guest keeps writing
        // during the mirroring.
        let (done, all) = *progress.lock().unwrap();
        assert!(done > Bytes::ZERO && all > Bytes::ZERO, "{done:?} of {all:?}");
        writer.check_cache(&moved);
        writer.write_and_wait().await;
        open.halt().await.unwrap();
        open.end_mirror(with_copy).await.unwrap();
        open.end_mirror(with_copy).await.unwrap();
        assert!(open.halt().await.is_err(), "the mirror has already ended");
        writer.write_and_wait().await;
    }
    // The original disk can be opened, which shows that the VM released it after switching to the
    // mirrored copy.
    host.hypervisor.open(&writer.disk).await.unwrap().close().await;
    writer.end(&mut host).await;
    let open = host.hypervisor.open(&moved).await.unwrap();
    assert_eq!(bitmaps(&*open).await, [bitmap("vault/a", true)]);
    open.close().await;
    moved.volume.state = VolumeState::Ready;
    let mut settings = host.settings(2, &["test", "-s", "/data/b"]);
    mount(&mut settings, "/data", &moved);
    let handle = host.start(&settings);
    host.started().await;
    assert_eq!(host.ended(&handle).await.code, 0);
    content(&moved, None);
    run("fsck.ext4", &["-f", "-n", moved.directory.join("raw").to_str().unwrap()]);
}

#[actix_rt::test]
async fn restarted_node_cleans_up_leftover_disk_exports_and_mirrors() {
    let mut host = Host::new().await;
    let mut writer = Writer::start(&mut host).await;
    for is_export in [true, false, true] {
        let open = writer.open().await;
        if is_export {
            drop(open.show("vault/a", None).await.unwrap());
        } else {
            open.mirror(&writer.disk.directory.join("copy"), &|_, _| {}).await.unwrap();
            open.halt().await.unwrap();
        }
        drop(open);
        let settings = writer.handle.settings().clone();
        drop(writer.handle);
        writer.handle = host.adopt(&settings);
        host.started().await;
        let open = writer.open().await;
        for _ in 0..2 {
            open.hide(&["vault/a".to_owned()]).await.unwrap();
            open.end_mirror(false).await.unwrap();
        }
        writer.write_and_wait().await;
    }
    let disk = writer.end(&mut host).await;

    std::mem::forget(host.hypervisor.open(&disk).await.unwrap());
    let options = QemuOptions::new(from_environment("BERTH_ASSETS"), host.root.path().into());
    let next = Qemu::open(QemuOptions { accelerator: AcceleratorChoice::Tcg, ..options }).await;
    next.unwrap().open(&disk).await.unwrap().close().await;
}
