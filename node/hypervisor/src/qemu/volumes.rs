//! Volume disks: created on first use, grown while in use, and reverted to snapshots.
//!
//! ```text
//! <datastore>/blanks/empty-volume-<bytes>.qcow2     an empty file system, created once per size
//! <datastore>/volumes/<folder>/<id>/volume.qcow2    a copy of that
//! ```
//!
//! Guarantees:
//! - A disk appears atomically and durably.
//! - A missing disk that should exist is never recreated.
//! - A disk never shrinks.
//!
//! Deletion and access control are handled elsewhere.

use super::block_node::{BlockNode, snapshot};
use super::delta::{self, DiskTools};
use super::qmp::Monitor;
use super::{command_line, in_use, program};
use crate::{LaunchError, MonitorError, VolumeDisk};
use berth_model::{VolumeSnapshot, VolumeState};
use berth_node_base::files::sync_directory;
use serde_json::{Value, json};
use std::io;
use std::path::Path;

/// File system label of a volume.
const LABEL: &str = "volume";

/// Creates the disks of volumes that are used for the first time. Fails if the disk of any other
/// volume is missing.
pub async fn make(tools: &DiskTools, disks: &[VolumeDisk]) -> Result<(), LaunchError> {
    for disk in disks {
        let path = disk.path();
        match disk.volume.state {
            VolumeState::Planned => make_one(tools, disk, &path).await?,
            VolumeState::Ready | VolumeState::Removing if delta::exists(&path).await? => {}
            VolumeState::Ready | VolumeState::Removing => {
                return Err(LaunchError::VolumeMissing { name: disk.volume.name.clone(), path });
            }
        }
    }
    Ok(())
}

/// Creates one volume disk, or completes a creation that was interrupted.
async fn make_one(tools: &DiskTools, disk: &VolumeDisk, path: &Path) -> Result<(), LaunchError> {
    let created = if delta::exists(path).await? { Ok(()) } else { fill(tools, disk, path).await };
    delta::tidy(path, created).await?;
    // Sync the volume's directory, so that the new disk survives a power loss. The cell is about to
    // record that the disk exists, and will not create it again.
    let directory = disk.directory.clone();
    let sync = move || sync_directory(&directory).map_err(LaunchError::io("write", &directory));
    delta::off_thread(path, sync).await
}

async fn fill(tools: &DiskTools, disk: &VolumeDisk, path: &Path) -> Result<(), LaunchError> {
    let size = disk.volume.size;
    if !size.0.is_power_of_two() {
        // Format a disk of this size directly. Preformatted empty disks are cached only for
        // power-of-two sizes, because the cached files are never removed.
        return delta::make_file_system(tools, path, size, LABEL).await;
    }
    // Go up three levels from the volume's directory, `<datastore>/volumes/<folder>/<id>`, to get
    // the datastore's root.
    let datastore = disk.directory.ancestors().nth(3).unwrap_or(&disk.directory);
    let blanks = datastore.join("blanks");
    tokio::fs::create_dir_all(&blanks)
        .await
        .map_err(LaunchError::io("create directory", &blanks))?;
    // The cached empty disk has the prefix `empty-`, so that the `volume-<bytes>.qcow2` files of
    // earlier releases, which contain a `lost+found`, are not reused.
    let blank = blanks.join(format!("empty-{LABEL}-{}.qcow2", size.0));
    if !delta::exists(&blank).await? {
        delta::make_file_system(tools, &blank, size, LABEL).await?;
    }
    delta::copy(blank, path).await
}

/// Grows the disk to its volume's size, if the VM has it open for writing.
pub async fn grow(monitor: &Monitor, disk: &VolumeDisk) -> Result<(), MonitorError> {
    if !disk.writes {
        return Ok(());
    }
    let (node, size) = (BlockNode::of(monitor, &disk.volume.id.serial()).await?, disk.volume.size);
    if node.size < size {
        // QEMU refuses to resize a disk with invalid dirty bitmaps, and those bitmaps are useless
        // anyway.
        let invalid = node.bitmaps.iter().filter(|(_, is_valid)| !**is_valid);
        let invalid: Vec<&str> = invalid.map(|(name, _)| name.as_str()).collect();
        node.remove_bitmaps(monitor, &invalid).await?;
        let arguments = json!({ "node-name": node.name, "size": size.0 });
        monitor.execute("block_resize", arguments).await?;
    }
    Ok(())
}

/// Creates a volume disk from a raw image. The disk appears atomically, and is durable once its
/// directory is synced.
pub async fn from_raw(image_tool: &Path, raw: &Path, disk: &Path) -> Result<(), LaunchError> {
    delta::from_raw(image_tool, raw, disk).await
}

/// Looks up the numeric qcow2 id of the snapshot named `snapshot`, to pass to [`revert`]. Reverting
/// by name would be ambiguous: QEMU tries the argument as an id first, and a name may be numeric
/// too.
pub async fn snapshot_id(
    image_tool: &Path,
    disk: &Path,
    snapshot: &str,
) -> Result<String, LaunchError> {
    let all = list_snapshots(image_tool, disk, &[]).await?;
    let number =
        all.into_iter().find(|(_, known)| known.name == snapshot).map(|(number, _)| number);
    number.ok_or_else(|| LaunchError::ProgramFailed {
        program: image_tool.display().to_string(),
        last_words: format!("the disk has no snapshot {snapshot}"),
    })
}

/// Reverts the contents and size of a disk to a snapshot. The disk must be closed and have no dirty
/// bitmaps. After any error except `DiskInUse`, the disk may be partly reverted.
pub async fn revert(image_tool: &Path, disk: &Path, number: &str) -> Result<(), LaunchError> {
    let arguments = ["snapshot", "-q", "-a", number, &without_backing_file(disk, true)];
    let reverted = program::output(image_tool, "qemu-utils", arguments).await;
    reverted.map(drop).map_err(|error| in_use(delta::detect_datastore_full(error, disk), disk))
}

/// A disk's snapshots, oldest first. The disk may be in use.
pub async fn snapshots(image_tool: &Path, disk: &Path) -> Result<Vec<VolumeSnapshot>, LaunchError> {
    let all = list_snapshots(image_tool, disk, &["--force-share"]).await?;
    Ok(all.into_iter().map(|(_, snapshot)| snapshot).collect())
}

/// Lists a disk's snapshots with their qcow2 ids.
async fn list_snapshots(
    image_tool: &Path,
    disk: &Path,
    options: &[&str],
) -> Result<Vec<(String, VolumeSnapshot)>, LaunchError> {
    let file = without_backing_file(disk, false);
    let arguments = [&["info", "--output=json"], options, &[&file]].concat();
    let info = program::output(image_tool, "qemu-utils", arguments).await;
    let info = info.map_err(|error| in_use(error, disk))?;
    let read = || {
        let info: Value = serde_json::from_slice(&info).ok()?;
        let Some(all) = info.get("snapshots") else { return Some(Vec::new()) };
        let one =
            |info: &Value| Some((Value::as_str(info.get("id")?)?.to_owned(), snapshot(info)?));
        all.as_array()?.iter().map(one).collect()
    };
    let malformed = io::ErrorKind::InvalidData;
    read().ok_or_else(|| LaunchError::io("read the snapshots of", disk)(malformed.into()))
}

/// Returns a `json:` file name that makes `qemu-img` ignore any backing file in the disk's header.
pub(super) fn without_backing_file(disk: &Path, writes: bool) -> String {
    format!("json:{}", command_line::volumes::content_of("disk", writes, disk, false))
}

#[cfg(test)]
pub(super) use tests::disk;

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{
        Bytes, DatastoreId, EndpointId, Epoch, Meta, Timestamp, Volume, VolumeId, VolumePlace,
    };
    use std::ffi::OsStr;
    use std::fs;

    /// Returns the disk of a new volume, for a container VM that writes to it.
    pub fn disk(datastore: &Path, number: u8, size: Bytes) -> VolumeDisk {
        let id = VolumeId::from_bytes([number; 16]);
        let folder = "main".to_owned();
        let volume = Volume {
            id,
            name: format!("data-{number}"),
            store: "default".to_owned(),
            place: VolumePlace::Disk { datastore: DatastoreId::from_bytes([1; 16]), folder },
            size,
            options: Default::default(),
            anonymous: false,
            state: VolumeState::Planned,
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
        let directory = datastore.join("volumes/main").join(id.to_string());
        VolumeDisk { volume, directory, writes: true }
    }

    async fn check(disk: &VolumeDisk) -> Result<(), LaunchError> {
        let tools = DiskTools {
            image_tool: "qemu-img".into(),
            format_tool: "mkfs.ext4".into(),
            scratch: "".into(),
        };
        fs::create_dir_all(&disk.directory).unwrap();
        make(&tools, std::slice::from_ref(disk)).await
    }

    #[tokio::test]
    async fn new_volume_is_empty_disk_without_backing_file() {
        let root = tempfile::tempdir().unwrap();
        for (number, mib) in [(1, 64), (2, 64), (3, 48)] {
            let disk = disk(root.path(), number, Bytes::mib(mib));
            check(&disk).await.unwrap();
            let path = disk.path();
            let arguments = ["info".as_ref(), "--output=json".as_ref(), path.as_os_str()];
            let info =
                program::output(Path::new("qemu-img"), "qemu-utils", arguments).await.unwrap();
            let info: serde_json::Value = serde_json::from_slice(&info).unwrap();
            assert_eq!(info["virtual-size"], mib << 20);
            assert_eq!(info["backing-filename"], serde_json::Value::Null);
            let files = fs::read_dir(&disk.directory).unwrap().count();
            assert_eq!(files, 1, "no partial file remains");
            let script =
                r#"qemu-img convert -O raw "$0" "$1" && debugfs -R 'ls -p' "$1" | cut -d/ -f6"#;
            let raw = root.path().join("raw");
            let arguments = ["-c".as_ref(), script.as_ref(), path.as_os_str(), raw.as_os_str()];
            let names = program::output(Path::new("sh"), "dash", arguments).await.unwrap();
            assert_eq!(String::from_utf8_lossy(&names).trim(), ".\n..");
        }
        let blanks = fs::read_dir(root.path().join("blanks")).unwrap().count();
        assert_eq!(blanks, 1, "no blank disk is cached for an uncommon size");
    }

    #[tokio::test]
    async fn empty_volume_of_a_terabyte_has_little_to_back_up() {
        let root = tempfile::tempdir().unwrap();
        let disk = disk(root.path(), 1, Bytes::gib(1024));
        check(&disk).await.unwrap();
        let length = fs::metadata(disk.path()).unwrap().len();
        assert!(length < 32 << 20, "{length} bytes");
    }

    #[tokio::test]
    async fn interrupted_creation_is_completed_without_leftover_files() {
        let root = tempfile::tempdir().unwrap();
        let disk = disk(root.path(), 1, Bytes::mib(16));
        let (path, blanks) = (disk.path(), root.path().join("blanks"));
        let blank = blanks.join("empty-volume-16777216.qcow2");
        let partial_path = |target: &Path| {
            let name = target.file_name().unwrap().to_string_lossy();
            target.with_file_name(format!(".{name}.00000000.1.0"))
        };
        for step in 0..=4 {
            check(&disk).await.unwrap();
            match step {
                0 => {
                    fs::remove_file(&path).unwrap();
                    fs::rename(&blank, partial_path(&blank)).unwrap();
                }
                1 => fs::remove_file(&path).unwrap(),
                2 => fs::rename(&path, partial_path(&path)).unwrap(),
                // Simulate a power loss after the disk file was named but before its content was
                // written.
                3 => fs::write(&path, "").unwrap(),
                _ => fs::hard_link(&path, partial_path(&path)).unwrap(),
            }
            check(&disk).await.unwrap();
            assert_eq!(
                berth_node_base::qcow2::header(&path).unwrap().size,
                disk.volume.size,
                "step {step}"
            );
            for directory in [&disk.directory, &blanks] {
                let files = fs::read_dir(directory).unwrap().count();
                assert_eq!(files, 1, "step {step}: a partial file remains");
            }
        }
    }

    #[tokio::test]
    async fn existing_disk_is_kept_and_missing_disk_is_not_recreated() {
        let root = tempfile::tempdir().unwrap();
        let mut disk = disk(root.path(), 1, Bytes::mib(16));
        check(&disk).await.unwrap();
        fs::write(disk.path(), b"written by a guest").unwrap();
        check(&disk).await.unwrap();
        assert_eq!(fs::read(disk.path()).unwrap(), b"written by a guest");

        disk.volume.state = VolumeState::Ready;
        fs::remove_file(disk.path()).unwrap();
        let text = check(&disk).await.unwrap_err().to_string();
        assert!(text.starts_with("the disk of volume data-1 is missing at "), "{text}");
        assert!(!disk.path().exists());
    }

    #[tokio::test]
    async fn disk_is_reverted_to_snapshot_by_name_not_id() {
        let root = tempfile::tempdir().unwrap();
        let (raw, path) = (root.path().join("raw"), root.path().join("volume.qcow2"));
        let tool = Path::new("qemu-img");
        fs::write(&raw, vec![1_u8; 1 << 20]).unwrap();
        from_raw(tool, &raw, &path).await.unwrap();
        // Give each snapshot a name that is the other snapshot's qcow2 id: "2" gets the id 1, and
        // "1" gets the id 2.
        for (name, size) in [("2", "2M"), ("1", "3M")] {
            let (image, snapshot) = (path.as_os_str(), ["snapshot", "-c", name].map(OsStr::new));
            let arguments = snapshot.into_iter().chain([image]);
            program::output(tool, "qemu-utils", arguments).await.unwrap();
            let arguments = ["resize".as_ref(), "-q".as_ref(), image, size.as_ref()];
            program::output(tool, "qemu-utils", arguments).await.unwrap();
        }
        let taken = snapshots(tool, &path).await.unwrap();
        let names: Vec<&str> = taken.iter().map(|snapshot| snapshot.name.as_str()).collect();
        assert_eq!(names, ["2", "1"]);
        for (name, mib) in [("1", 2), ("2", 1)] {
            let number = snapshot_id(tool, &path, name).await.unwrap();
            revert(tool, &path, &number).await.unwrap();
            assert_eq!(berth_node_base::qcow2::header(&path).unwrap().size, Bytes::mib(mib));
        }
        let text = snapshot_id(tool, &path, "3").await.unwrap_err().to_string();
        assert!(text.ends_with("the disk has no snapshot 3"), "{text}");
    }
}
