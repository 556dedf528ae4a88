//! Delta disks: the writable layer of a container VM.
//!
//! ```text
//! <datastore>/blanks/ext4-<bytes>.qcow2      an empty file system, created once per size
//! <datastore>/blanks/delta-<bytes>.qcow2     an empty overlay on it, created once per size
//! <datastore>/containers/<id>/delta.qcow2    a copy of that overlay
//! ```
//!
//! The copy is about 200 KiB, so creating a delta disk runs no external program. The backing file
//! path is relative, so a datastore can be mounted anywhere.
//!
//! Guarantees:
//! - Files appear atomically, even on a datastore that other hosts use concurrently.
//! - An existing delta disk is never modified.
//!
//! Deleting disks is left to the caller.

use super::program;
use crate::LaunchError;
use berth_model::Bytes;
use std::path::{Path, PathBuf};
use std::process::id as process_id;
use std::sync::atomic::{AtomicU64, Ordering};

/// The external programs that create empty, formatted disks.
#[derive(Clone, Debug)]
pub struct DiskTools {
    pub image_tool: PathBuf,
    pub format_tool: PathBuf,
    /// A local directory in which a new disk is formatted before it is copied to an NFS datastore.
    /// Formatting on NFS would be slow: before version 4.2, NFS reads and writes every hole of a
    /// sparse file.
    pub scratch: PathBuf,
}

/// Base name of the temporary files in [`DiskTools::scratch`].
const SCRATCH: &str = "scratch.raw";

impl DiskTools {
    /// Removes scratch files left by a node process that died while formatting.
    pub fn sweep(&self) {
        // Ignore errors: a leftover file only wastes space.
        let _ = remove_partial_files(&self.scratch.join(SCRATCH));
    }
}

/// Counter that makes this process's temporary file names unique. The pid and boot id distinguish
/// them from those of other processes.
static TEMPORARY_FILE_COUNTER: AtomicU64 = AtomicU64::new(0);

/// Creates the delta disk `delta` unless it exists.
pub async fn make(
    tools: &DiskTools,
    datastore: &Path,
    delta: &Path,
    size: Bytes,
) -> Result<(), LaunchError> {
    if exists(delta).await? {
        return Ok(());
    }
    copy(template(tools, datastore, size).await?, delta).await
}

/// Returns the empty delta disk of this size, and creates it and its backing file if necessary.
pub async fn template(
    tools: &DiskTools,
    datastore: &Path,
    size: Bytes,
) -> Result<PathBuf, LaunchError> {
    let blanks = datastore.join("blanks");
    tokio::fs::create_dir_all(&blanks)
        .await
        .map_err(LaunchError::io("create directory", &blanks))?;
    let template = blanks.join(format!("delta-{}.qcow2", size.0));
    if !exists(&template).await? {
        make_template(tools, &blanks, &template, size).await?;
    }
    Ok(template)
}

/// Returns the path of the backing file for delta disks of this size.
pub fn blank(datastore: &Path, size: Bytes) -> PathBuf {
    datastore.join("blanks").join(file_system(size))
}

/// Returns the path of the backing file, relative to a delta disk.
pub fn relative_blank(size: Bytes) -> String {
    format!("../../blanks/{}", file_system(size))
}

fn file_system(size: Bytes) -> String {
    format!("ext4-{}.qcow2", size.0)
}

async fn make_template(
    tools: &DiskTools,
    blanks: &Path,
    template: &Path,
    size: Bytes,
) -> Result<(), LaunchError> {
    let file_system = file_system(size);
    let path = blanks.join(&file_system);
    if !exists(&path).await? {
        make_file_system(tools, &path, size, "delta").await?;
    }
    let temporary = TemporaryFile::beside(template);
    // The backing file's relative path is written for the directory of a container's delta disk,
    // and does not resolve from the `blanks` directory where this overlay is created. Pass the size
    // and format too, so that `qemu-img` need not open the backing file.
    let backing = relative_blank(size);
    let bytes = size.0.to_string();
    let arguments = ["create", "-q", "-u", "-f", "qcow2", "-F", "qcow2", "-b", backing.as_str()];
    let mut arguments: Vec<&std::ffi::OsStr> = arguments.iter().map(std::ffi::OsStr::new).collect();
    arguments.push(temporary.path.as_os_str());
    arguments.push(std::ffi::OsStr::new(&bytes));
    program::output(&tools.image_tool, "qemu-utils", arguments)
        .await
        .map_err(|error| detect_datastore_full(error, &temporary.path))?;
    let target = template.to_owned();
    off_thread(template, move || temporary.persist(&target)).await
}

/// Creates a standalone qcow2 disk with an empty ext4 file system.
pub async fn make_file_system(
    tools: &DiskTools,
    path: &Path,
    size: Bytes,
    label: &str,
) -> Result<(), LaunchError> {
    let result = format(tools, path, size, label).await;
    tidy(path, result).await
}

/// Finishes an attempt to create the disk at `path`. If the disk exists, whichever process created
/// it, removes all temporary files for it and succeeds; otherwise returns `result`. A concurrent
/// creator whose temporary file is removed reaches this function too, and so also succeeds.
pub async fn tidy(path: &Path, result: Result<(), LaunchError>) -> Result<(), LaunchError> {
    if !exists(path).await? {
        return result;
    }
    let target = path.to_owned();
    let tidy = move || {
        if let Err(error) = remove_partial_files(&target) {
            tracing::warn!(disk = %target.display(), %error, "cannot remove a partly created disk");
        }
        Ok(())
    };
    off_thread(path, tidy).await
}

fn remove_partial_files(disk: &Path) -> std::io::Result<()> {
    let prefix = [TemporaryFile::prefix(disk), TemporaryFile::prefix(&disk.with_extension("raw"))];
    for entry in disk.parent().map(std::fs::read_dir).transpose()?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if prefix.iter().any(|prefix| name.starts_with(prefix)) {
            match std::fs::remove_file(entry.path()) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
    }
    Ok(())
}

async fn format(
    tools: &DiskTools,
    path: &Path,
    size: Bytes,
    label: &str,
) -> Result<(), LaunchError> {
    let (target, scratch) = (path.with_extension("raw"), tools.scratch.join(SCRATCH));
    let create = move || {
        let is_remote = target.parent().is_some_and(super::network_fs::is_remote);
        let raw = TemporaryFile::beside(if is_remote { &scratch } else { &target });
        let file = std::fs::File::create(&raw.path).and_then(|file| file.set_len(size.0));
        file.map_err(LaunchError::io("make", &raw.path))?;
        Ok(raw)
    };
    let raw = off_thread(path, create).await?;
    // Force 4 KiB blocks, because a small file system defaults to 1 KiB blocks, which work badly
    // once it is enlarged. Initialise the inode tables now, or each guest kernel would do so in the
    // background. Reserve no blocks for root, because containers usually run as root anyway.
    // Each flex group has its own bitmaps. With the default of 16 block groups in each, those of an
    // empty terabyte are in 512 places, which every full backup reads.
    let flex_group = if size >= Bytes::gib(128) { "1024" } else { "16" };
    let arguments = [
        "-q",
        "-F",
        "-G",
        flex_group,
        "-b",
        "4096",
        "-m",
        "0",
        "-E",
        "lazy_itable_init=0,lazy_journal_init=0,root_owner=0:0",
        "-L",
        label,
    ];
    let mut arguments: Vec<&std::ffi::OsStr> = arguments.iter().map(std::ffi::OsStr::new).collect();
    arguments.push(raw.path.as_os_str());
    program::output(&tools.format_tool, "e2fsprogs", arguments)
        .await
        .map_err(|error| detect_datastore_full(error, &raw.path))?;
    // Remove `lost+found`, because programs such as `initdb` refuse a volume that is not empty.
    // `e2fsck` recreates the directory when needed.
    let sibling = tools.format_tool.with_file_name("debugfs");
    let debugfs = if sibling.is_file() { &sibling } else { Path::new("debugfs") };
    let arguments =
        ["-w".as_ref(), "-R".as_ref(), "rmdir lost+found".as_ref(), raw.path.as_os_str()];
    program::output(debugfs, "e2fsprogs", arguments).await?;
    // List the root directory to verify that `lost+found` is gone, because `debugfs` exits with 0
    // even if a command fails.
    let arguments = ["-R".as_ref(), "ls".as_ref(), raw.path.as_os_str()];
    let listing = program::output(debugfs, "e2fsprogs", arguments).await?;
    let listing = String::from_utf8_lossy(&listing);
    if listing.contains("lost+found") || !listing.contains("..") {
        let last_words = format!("the new file system has unexpected contents: {}", listing.trim());
        return Err(LaunchError::ProgramFailed { program: "debugfs".to_owned(), last_words });
    }
    from_raw(&tools.image_tool, &raw.path, path).await
}

/// Converts a raw image to a qcow2 disk at `path`.
pub async fn from_raw(image_tool: &Path, raw: &Path, path: &Path) -> Result<(), LaunchError> {
    let temporary = TemporaryFile::beside(path);
    let mut arguments: Vec<&std::ffi::OsStr> =
        ["convert", "-q", "-f", "raw", "-O", "qcow2"].iter().map(std::ffi::OsStr::new).collect();
    arguments.push(raw.as_os_str());
    arguments.push(temporary.path.as_os_str());
    program::output(image_tool, "qemu-utils", arguments)
        .await
        .map_err(|error| detect_datastore_full(error, &temporary.path))?;
    let target = path.to_owned();
    off_thread(path, move || temporary.persist(&target)).await
}

/// Converts a program failure to `DatastoreFull` if its output reports a full disk or exceeded
/// quota. The exit status does not show this.
pub fn detect_datastore_full(error: LaunchError, path: &Path) -> LaunchError {
    if let LaunchError::ProgramFailed { last_words, .. } = &error
        && (last_words.contains("No space left") || last_words.contains("Disk quota"))
    {
        return LaunchError::DatastoreFull(path.to_owned());
    }
    error
}

/// Creates `disk` as a copy of the empty, formatted disk `blank`.
pub async fn copy(blank: PathBuf, disk: &Path) -> Result<(), LaunchError> {
    let target = disk.to_owned();
    let copy = move || {
        let temporary = TemporaryFile::beside(&target);
        std::fs::copy(&blank, &temporary.path).map_err(LaunchError::io("make", &temporary.path))?;
        temporary.persist(&target)
    };
    off_thread(disk, copy).await
}

/// Runs datastore I/O on a blocking thread, so that it does not stall the actors' thread. `path` is
/// used in error messages.
pub async fn off_thread<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, LaunchError> + Send + 'static,
) -> Result<T, LaunchError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(LaunchError::io("make", path)(std::io::Error::other(error))))
}

/// Whether the file exists and is not empty. A power loss during creation may leave an empty file.
pub async fn exists(path: &Path) -> Result<bool, LaunchError> {
    let file = path.to_owned();
    off_thread(path, move || is_non_empty(&file)).await
}

fn is_non_empty(path: &Path) -> Result<bool, LaunchError> {
    match std::fs::metadata(path) {
        Ok(metadata) => Ok(metadata.len() > 0),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(LaunchError::io("access", path)(error)),
    }
}

/// A file with a unique temporary name. It is removed on drop unless it was completed.
struct TemporaryFile {
    path: PathBuf,
}

impl TemporaryFile {
    fn beside(target: &Path) -> TemporaryFile {
        let number = TEMPORARY_FILE_COUNTER.fetch_add(1, Ordering::Relaxed);
        let boot = super::process::boot_id().unwrap_or_default();
        let boot = boot.get(..8).unwrap_or("no-boot");
        let name = format!("{}{boot}.{}.{number}", TemporaryFile::prefix(target), process_id());
        TemporaryFile { path: target.with_file_name(name) }
    }

    /// Returns the name prefix shared by all temporary files for `target`.
    fn prefix(target: &Path) -> String {
        let name = target.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
        format!(".{name}.")
    }

    /// Syncs the temporary file and gives it the name `target`. An existing non-empty `target` is
    /// kept: delta disks may already use it as their backing file, and a separately formatted file
    /// system would corrupt them.
    fn persist(self, target: &Path) -> Result<(), LaunchError> {
        let file = std::fs::File::open(&self.path).map_err(LaunchError::io("open", &self.path))?;
        file.sync_data().map_err(LaunchError::io("write", &self.path))?;
        let linked = match std::fs::hard_link(&self.path, target) {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                if is_non_empty(target)? {
                    return Ok(());
                }
                std::fs::rename(&self.path, target)
            }
            outcome => outcome,
        };
        linked.map_err(LaunchError::io("name", target))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // Remove only the temporary name; a persisted file remains as a hard link under its final
        // name. Ignore errors, because the temporary name is already gone if `persist` renamed the
        // file.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tools() -> DiskTools {
        DiskTools {
            image_tool: "qemu-img".into(),
            format_tool: "mkfs.ext4".into(),
            scratch: PathBuf::new(),
        }
    }

    async fn check(root: &Path, container: &str) -> PathBuf {
        let directory = root.join("containers").join(container);
        std::fs::create_dir_all(&directory).unwrap();
        let delta = directory.join("delta.qcow2");
        make(&tools(), root, &delta, Bytes::mib(256)).await.unwrap();
        delta
    }

    #[test]
    fn persisting_temporary_file_does_not_replace_concurrently_created_target() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("blank");
        let made = |text: &str| {
            let temporary = TemporaryFile::beside(&target);
            std::fs::write(&temporary.path, text).unwrap();
            temporary
        };
        std::fs::write(&target, "").unwrap();
        let (first, second) = (made("first"), made("second"));
        for temporary in [first, second] {
            temporary.persist(&target).unwrap();
            assert_eq!(std::fs::read_to_string(&target).unwrap(), "first");
        }
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn delta_disk_is_small_overlay_on_empty_file_system() {
        let root = tempfile::tempdir().unwrap();
        let delta = check(root.path(), "a").await;
        assert!(std::fs::metadata(&delta).unwrap().len() < 1 << 20);
        let info = program::output(
            Path::new("qemu-img"),
            "qemu-utils",
            [
                "info".as_ref(),
                "--output=json".as_ref(),
                "--backing-chain".as_ref(),
                delta.as_os_str(),
            ],
        );
        let info: serde_json::Value = serde_json::from_slice(&info.await.unwrap()).unwrap();
        assert_eq!(info[0]["virtual-size"], 256 << 20);
        let backing = Path::new(info[1]["filename"].as_str().unwrap()).canonicalize().unwrap();
        assert_eq!(backing, blank(root.path(), Bytes::mib(256)).canonicalize().unwrap());
        assert_eq!(info[1]["backing-filename"], serde_json::Value::Null);

        let beside: Vec<_> = std::fs::read_dir(root.path().join("blanks")).unwrap().collect();
        assert_eq!(beside.len(), 2, "no partial file remains: {beside:?}");
    }

    #[tokio::test]
    async fn existing_delta_disk_is_not_modified() {
        let root = tempfile::tempdir().unwrap();
        let delta = check(root.path(), "a").await;
        std::fs::write(&delta, b"written by a guest").unwrap();
        check(root.path(), "a").await;
        assert_eq!(std::fs::read(&delta).unwrap(), b"written by a guest");
    }

    #[tokio::test]
    async fn concurrent_delta_disk_creations_on_new_datastore_all_succeed() {
        let root = tempfile::tempdir().unwrap();
        let (a, b, c) =
            tokio::join!(check(root.path(), "a"), check(root.path(), "b"), check(root.path(), "c"));
        for delta in [a, b, c] {
            assert!(delta.exists());
        }
    }

    #[test]
    fn no_space_error_is_reported_as_datastore_full() {
        let error = LaunchError::ProgramFailed {
            program: "qemu-img".to_owned(),
            last_words: "error writing: No space left on device".to_owned(),
        };
        let text = detect_datastore_full(error, Path::new("/d/blanks/x")).to_string();
        assert!(text.starts_with("datastore is full: no space left for /d/blanks/x"), "{text}");
    }
}
