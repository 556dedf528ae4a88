//! Pushed files: the sources of bind mounts, which a client uploads to its endpoint.
//!
//! They are stored in one shared volume per endpoint, under their absolute paths. The replicated
//! log has neither their contents nor their digests. A bind mount takes one of two forms:
//!
//! - A *live mount* is a [`VolumeMount`] with a subpath of that volume. It needs the file server.
//! - A [`FileCopy`] is read-only, and is served from a copy on the container's delta disk.
//!
//! The guest agent performs every [`FilesOperation`]. Requests and replies are JSON.

use crate::container::ContainerSpec;
use crate::ids::{ContainerId, VolumeId};
use crate::volume::{Mount, VolumeMount};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The name of the volume that holds the files that clients upload to an endpoint as bind mount
/// sources (pushed files).
pub const FILES_VOLUME: &str = "berth-files";
/// The directory in the volume of pushed files that corresponds to `/`.
pub const TREE: &str = "files";
/// Label of hosts whose nodes support bind mounts and privileged containers. Its value is
/// [`crate::volume::KNOWN`].
pub const FILES_LABEL: &str = "berth.files";
/// Label of hosts whose guests follow absolute symlinks in the source of a mount, and support
/// `docker cp` into the mounts of a stopped container. The value is [`crate::volume::KNOWN`].
pub const CP_WHILE_STOPPED_LABEL: &str = "berth.offline-copies";
/// Label of hosts whose nodes support [`FilesOperation::NotifyWatchers`]. The value is
/// [`crate::volume::KNOWN`].
pub const WATCHERS_LABEL: &str = "berth.file-watchers";
/// The [`FileVersion::digest`] of a named pipe.
pub const PIPE_DIGEST: &str = "pipe";
/// Time zone files, which can be bind-mounted without being pushed. They default to UTC.
pub const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
/// Maximum number of pushed files and directories per endpoint.
pub const FILES_MAX: usize = 100_000;
/// Maximum size of an encoded [`PushPlan`].
pub const PLAN_MAX: u64 = 32 << 20;
/// Text that appears in the error message of every interrupted file transfer. A client that finds
/// it in an error retries the request.
pub const INTERRUPTED: &str = "the transfer was interrupted";

/// A modification time, in seconds and nanoseconds since 1970 UTC.
pub type FileTime = (i64, u32);
/// Changed paths in a container's live mounts, by mount point. Each path is relative to its mount
/// point, and is empty for the mount point itself.
pub type MountChanges = BTreeMap<String, BTreeSet<String>>;

/// A read-only bind mount that is served from a copy on the container's delta disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCopy {
    /// The absolute path of the uploaded (pushed) file or directory that is copied.
    pub source: String,
    /// The mount point in the container.
    pub path: String,
}

impl FileCopy {
    pub fn is_time_zone(&self) -> bool {
        TIME_ZONE_FILES.contains(&self.source.as_str())
    }
}

impl VolumeMount {
    /// Creates a live mount of the uploaded (pushed) path `source`: a mount of that subpath of the
    /// endpoint's files volume, served by its file server.
    pub fn of_pushed(volume: VolumeId, source: &str, path: String, read_only: bool) -> Self {
        let subpath = format!("{TREE}{source}");
        let (copy, keep, link, found) = (false, false, None, None);
        VolumeMount { volume, path, read_only, copy, keep, subpath, alias: None, link, found }
    }

    /// The inverse of [`Self::of_pushed`], for a mount of [`FILES_VOLUME`] or a file disk.
    pub fn pushed_path(&self) -> Option<&str> {
        self.subpath.strip_prefix(TREE).filter(|rest| rest.starts_with('/'))
    }
}

impl ContainerSpec {
    pub fn file_copies(&self) -> impl Iterator<Item = FileCopy> + '_ {
        // Filter by prefix first, which is faster than parsing every mount.
        let texts = self.volumes.iter().filter(|text| text.starts_with(r#"{"source":"#));
        texts.filter_map(|text| match Mount::read(text) {
            Mount::Copy(copy) => Some(copy),
            Mount::Own(_)
            | Mount::Unknown(_)
            | Mount::Volume(_)
            | Mount::Device(_)
            | Mount::Secret(_)
            | Mount::Socket(_) => None,
        })
    }
}

impl ContainerId {
    /// Returns the ID of the temporary VM that is booted to access the files of `volume` while the
    /// volume has no file server.
    pub fn of_volume_inspection(volume: VolumeId) -> ContainerId {
        let mut bytes = [0; 32];
        bytes[..16].copy_from_slice(volume.as_bytes());
        ContainerId::from_bytes(bytes)
    }
}

/// Whether `path` is `directory` or is inside it.
pub fn is_within(path: &str, directory: &str) -> bool {
    Path::new(path).starts_with(directory)
}

pub fn overlap(one: &str, other: &str) -> bool {
    is_within(one, other) || is_within(other, one)
}

/// Whether a path is absolute, normalized and not `/`.
pub fn is_valid_path(path: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('\0');
    path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_name))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilesOperation {
    /// A request to the volume of pushed files.
    Store { volume: VolumeId, request: StoreRequest },
    /// Updates the container's copies of these uploaded (pushed) paths. The input is the tar
    /// archive that [`StoreRequest::Pack`] produced for the same paths.
    UpdateCopies { paths: Vec<String> },
    /// Reads [`MountChanges`]. Refreshes the container's NFS caches for these paths, and raises
    /// inotify events for them.
    NotifyWatchers,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreRequest {
    /// Outputs one [`StoredFile`] per line, for every stored file at or below `paths`. If `paths`
    /// is empty, lists only the top-level paths that users named in their uploads (pushes).
    List { paths: Vec<String>, pushed_only: bool },
    /// Looks up each path as the source of a bind mount, and outputs a [`BindSource`] for it. A
    /// missing path that is paired with `true` is created as a directory.
    Resolve { paths: Vec<(String, bool)> },
    /// Reads a [`PushPlan`] on one line, then a tar archive of its files. Writes a [`PushReport`].
    Push,
    /// Writes a tar archive of the paths that exist. Entry names are relative to `/`.
    Pack { paths: Vec<String> },
    /// Removes the paths. Without `force`, fails if a container wrote any of the files.
    Remove { paths: Vec<String>, force: bool },
    /// Reads a tar archive, and extracts it into `subpath` of the volume. This request works on any
    /// shared volume.
    Unpack { subpath: String, is_files_volume: bool, keep_kinds: bool },
    /// Renames a path, if it exists. Fails if the store has files at `to`.
    Move { from: String, to: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BindSource {
    NotPushed,
    /// The path is below a pushed directory, but does not exist.
    Missing,
    /// The source exists. `path` has all symbolic links resolved.
    Found {
        path: String,
        is_small: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileKind {
    File,
    Directory,
    Link,
    /// A named pipe, socket or device. Only containers create sockets and devices.
    Other,
}

/// The file attributes that a client compares to decide whether to send the file again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    pub kind: FileKind,
    /// SHA-256 of the content or the link's target, in hex. Empty for a directory, and
    /// [`PIPE_DIGEST`] for a named pipe.
    pub digest: String,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The modification time on the client. `None` if a client or guest agent of an earlier release
    /// handled this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub modified: Option<FileTime>,
    /// Identifies the directory on the client from which this version of the file was pushed, or
    /// into which it was pulled. It prevents a push of the same path from another source checkout
    /// from being mistaken for an edit. Empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub origin: String,
    /// The client directories other than `origin` that downloaded this version of the file with
    /// `berth files pull`, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_pulled: Vec<String>,
}

impl FileVersion {
    /// Returns the version of a directory that no client pushed.
    pub fn of_directory(mode: u32, uid: u32, gid: u32) -> FileVersion {
        let (kind, digest, origin) = (FileKind::Directory, String::new(), String::new());
        FileVersion {
            kind,
            digest,
            mode,
            uid,
            gid,
            modified: None,
            origin,
            also_pulled: Vec::new(),
        }
    }

    pub fn has_content_of(&self, other: &FileVersion) -> bool {
        (self.kind, &self.digest) == (other.kind, &other.digest)
    }

    pub fn is_pipe(&self) -> bool {
        self.kind == FileKind::Other && self.digest == PIPE_DIGEST
    }

    /// Whether the user changed the file's owner since `last`, the previously pushed version. A
    /// different owner does not count if `last` was pushed from another directory, such as another
    /// user's source checkout.
    pub fn edits_owner(&self, last: &FileVersion) -> bool {
        (self.uid, self.gid) != (last.uid, last.gid) && !self.is_other_checkout(last)
    }

    /// Whether the user changed the file's mode since `last`, the previously pushed version. If
    /// `last` was pushed from another source checkout, which may use another umask, only the
    /// owner's execute bit is compared.
    pub fn edits_mode(&self, last: &FileVersion) -> bool {
        (self.mode ^ last.mode) & if self.is_other_checkout(last) { 0o100 } else { 0o7777 } != 0
    }

    /// Returns the client directories that are known to have this version.
    pub fn origins(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.origin).chain(&self.also_pulled).filter(|it| !it.is_empty())
    }

    /// Whether the file version `last` was pushed from a different client directory than this
    /// version. Versions stored by earlier releases record no directory (`origin`), so the files'
    /// UIDs are compared instead.
    fn is_other_checkout(&self, last: &FileVersion) -> bool {
        let differs =
            if last.origin.is_empty() { self.uid != last.uid } else { self.origin != last.origin };
        differs && !self.origin.is_empty()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileState {
    /// The file has the content that was pushed.
    Pushed,
    /// A container created or changed the file.
    Written,
    /// The file was pushed, and a container deleted it.
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    pub path: String,
    pub kind: FileKind,
    pub state: FileState,
    pub size: u64,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The version of the file that the client last pushed or pulled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pushed: Option<FileVersion>,
    /// Whether a container wrote the file, and the file is unchanged since a client downloaded it
    /// with `berth files pull`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pulled: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PushPlan {
    /// The top-level paths that the user asked to upload. Containers can bind-mount these paths and
    /// their descendants.
    pub roots: BTreeSet<String>,
    /// The new and changed files, directories and links, by path. The tar archive that follows this
    /// plan contains the regular files, links and named pipes.
    pub files: BTreeMap<String, FileVersion>,
    /// The modification times to set on paths that are not in `files`: paths whose time alone
    /// changed, and directories whose entries this push changes. A path that a container changed is
    /// skipped.
    pub times: BTreeMap<String, FileTime>,
    /// Paths that earlier pushes uploaded, and that have since been deleted on the client.
    pub removed: BTreeSet<String>,
    /// The versions of files that the client has downloaded from the endpoint (pulled). The
    /// endpoint records them, so that the client need not upload those files again.
    pub pulled: BTreeMap<String, FileVersion>,
    /// The total size of `files`.
    pub bytes: u64,
    /// Overwrite files that containers wrote.
    pub force: bool,
    /// Whether files in `removed` may be deleted although a container wrote them, provided that
    /// they are unchanged since they were pulled.
    pub removes_pulled: bool,
    /// The source paths of containers' bind mounts. A push rewrites these files in place, so that
    /// they keep their inodes, and replaces all other files atomically. `None` if the client does
    /// not know the mounts.
    pub mounted: Option<BTreeSet<String>>,
    /// Paths that the push must leave intact: it overwrites and removes nothing at or below them.
    /// Symlinks in these paths are followed.
    pub protected: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PushReport {
    pub written: u64,
    pub removed: u64,
    /// The number of paths that got only a new modification time.
    pub touched: u64,
    /// The paths that were written, removed or touched. The API server uses them to notify file
    /// watchers, and omits them from its response.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub applied: BTreeSet<String>,
    /// The paths that the push did not overwrite or remove, because containers had written them.
    pub kept: Vec<String>,
    /// The paths that the push did not overwrite or remove, because they are under
    /// [`PushPlan::protected`].
    pub withheld: Vec<String>,
    /// The top-level paths of the push ([`PushPlan::roots`]), if anything changed.
    pub changed: Vec<String>,
    pub warnings: Vec<String>,
    /// The top-level paths of the push. Listed even if this push changed nothing, because the
    /// containers' copies of the files may still lack the changes of an earlier push.
    pub roots: Vec<String>,
}

impl PushReport {
    /// Adds the report of another part of the same push, except for its `applied` paths.
    pub fn add(&mut self, other: PushReport) {
        self.written += other.written;
        self.removed += other.removed;
        self.touched += other.touched;
        self.kept.extend(other.kept);
        self.withheld.extend(other.withheld);
        self.changed.extend(other.changed);
        self.warnings.extend(other.warnings);
        self.roots.extend(other.roots);
    }
}

#[doc(hidden)]
pub use crate::compat::in_files::*;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_copy_mount_round_trips_as_text() {
        let text = r#"{"source":"/app/nginx.conf","path":"/etc/nginx.conf"}"#;
        assert!(matches!(Mount::read(text), Mount::Copy(_)));
        assert_eq!(Mount::read(text).text(), text);
    }

    #[test]
    fn paths_are_compared_by_component() {
        assert!(overlap("/app", "/app/conf") && overlap("/app/conf", "/app"));
        assert!(!overlap("/app", "/apple"));
        assert!(is_valid_path("/a b/..c"));
        for path in ["", "/", "a", "/a/", "//a", "/a/../b", "/./a", "/a\0"] {
            assert!(!is_valid_path(path), "{path:?}");
        }
    }
}
