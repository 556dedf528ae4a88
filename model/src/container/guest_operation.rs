//! Guest operations: small tasks that the guest agent runs in a separate process inside the
//! container's file system, so that the image needs no tools for them. They use the exec protocol,
//! see [`super::exec`]. The result is the process's output, and an archive to unpack is its input.
//!
//! Paths are resolved inside the container, and symbolic links cannot escape it.

use crate::files::{FilesOperation, StoreRequest};
use crate::units::Bytes;
use serde::{Deserialize, Serialize};

/// An operation that the guest agent performs itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestOperation {
    /// Lists the container's processes. Writes a `Vec<ProcessInfo>`.
    Processes,
    /// Lists the files that differ from the image. Writes a `Vec<FileChange>`, sorted by path.
    Changes,
    /// Stats `path`. Writes a [`PathInfo`].
    Look { path: String },
    /// Writes a tar archive of `path`. Entry names begin with the last component of `path`. Mounts
    /// below `path` other than volumes are archived as empty directories.
    Pack { path: String },
    /// Reads a tar archive and unpacks it into the directory `path`.
    Unpack {
        path: String,
        /// Whether an archive entry is refused if it would replace a directory with a
        /// non-directory, or a non-directory with a directory.
        keep_kinds: bool,
        /// The owner of the extracted files, as a Docker user string. `None` keeps the owners in
        /// the archive.
        owner: Option<String>,
    },
    /// Writes a tar archive of the container's root file system, without mounts. Entry names are
    /// relative to the root.
    Export,
    /// Writes the files that differ from the image as a tar archive, in the image layer format.
    PackChanges,
    /// An operation on the files that clients have uploaded to the endpoint as bind mount sources
    /// (pushed files).
    Files(FilesOperation),
    /// Relays the operation's input and output to a Unix socket, once the socket accepts
    /// connections. Also updates the socket's modification time, so that the server can see when it
    /// was last used.
    Connect { path: String },
    /// Like `Unpack`, for a stopped container whose mounts are not all available. Archive entries
    /// that belong on a shared volume are returned to the API server, which forwards them to that
    /// volume. For each mount of a shared volume, in the order of `mounts`, the operation outputs a
    /// length (32 bits, little-endian) and a tar archive.
    UnpackOffline {
        path: String,
        keep_kinds: bool,
        owner: Option<String>,
        mounts: Vec<OfflineMount>,
    },
    /// Accepts one connection on the container's Docker socket, writes one byte, and then relays
    /// the connection. Ends the operations of every other `session`, whose server may be gone.
    Accept { session: u64 },
}

impl GuestOperation {
    pub(crate) const fn moves_files(&self) -> bool {
        matches!(
            self,
            GuestOperation::Files(FilesOperation::Store { request: StoreRequest::Move { .. }, .. })
        )
    }

    /// Whether the operation is part of a copy into the mounts of a stopped container.
    pub const fn is_cp_while_stopped(&self) -> bool {
        matches!(
            self,
            GuestOperation::UnpackOffline { .. }
                | GuestOperation::Files(FilesOperation::Store {
                    request: StoreRequest::Unpack { .. },
                    ..
                })
        )
    }
}

/// Maximum total size of the archive entries that one `UnpackOffline` returns for forwarding to
/// shared volumes. The guest holds them in memory.
pub const FORWARDED_MAX: usize = 16 << 20;

/// A mount of a stopped container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineMount {
    pub path: String,
    pub access: OfflineAccess,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfflineAccess {
    /// The mount is present in the VM that is booted to access the stopped container's files, so it
    /// can be written directly.
    Direct,
    /// The mount is on a shared volume. `is_new` means that the container's first start has yet to
    /// populate the volume from the image.
    Forwarded {
        is_new: bool,
    },
    ReadOnly,
    Tmpfs,
}

/// A process of the container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessInfo {
    /// The PID in the container's PID namespace. The `parent` field uses the same namespace, and is
    /// 0 if the parent is outside the container.
    pub pid: u32,
    pub parent: u32,
    pub uid: u32,
    /// The user name from the container's passwd file, or the numeric UID if there is no entry.
    pub user: String,
    pub cpu_ns: u64,
    /// Time since the process started.
    pub age_ns: u64,
    /// The controlling terminal, such as `pts/0`. Empty if there is none.
    pub terminal: String,
    /// The kernel's state letter, such as `R` or `S`.
    pub state: char,
    pub nice: i8,
    pub resident: Bytes,
    pub size: Bytes,
    pub name: String,
    /// The full command line or, if that is empty, the process name in brackets.
    pub command: String,
}

/// A file that differs from the image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileChange {
    pub path: String,
    pub kind: ChangeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    Modified,
    Added,
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathInfo {
    /// The last component of the path.
    pub name: String,
    pub size: u64,
    /// The `st_mode` value, including the file type bits.
    pub mode: u32,
    /// Seconds and nanoseconds since 1970 UTC.
    pub modified: (i64, u32),
    /// The fully resolved target of a symlink. Empty for other file types.
    pub link_target: String,
}
