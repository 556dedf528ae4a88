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
    /// Writes `Vec<ProcessInfo>`.
    Processes,
    /// Writes `Vec<FileChange>`, in the order of paths.
    Changes,
    /// Writes a [`PathInfo`].
    Look { path: String },
    /// Writes a tar archive. Its names begin with the last part of `path`. What is mounted below that
    /// is an empty directory in it, unless it is a volume.
    Pack { path: String },
    /// Reads a tar archive and unpacks it into the directory `path`.
    Unpack {
        path: String,
        /// A directory is never replaced by anything else, nor anything else by one.
        keep_kinds: bool,
        /// Whose the files become, as Docker names a user; `None` leaves what the archive says.
        owner: Option<String>,
    },
    /// Writes a tar archive of all files that are the container's own. Its names begin at the root.
    Export,
    /// Writes what differs from the image as a tar archive, as a layer of images has it.
    PackChanges,
    /// An operation on pushed files.
    Files(FilesOperation),
    /// Relays its input and output to a Unix socket, once that accepts connections. It updates the
    /// socket's modification time, so that the server can tell when it was last used.
    Connect { path: String },
    /// As `Unpack`, in a stopped container that lacks some of its mounts. For each forwarded mount, in
    /// order, it writes a length (32 bits, little-endian) and a tar archive of the entries below it.
    UnpackOffline {
        path: String,
        keep_kinds: bool,
        owner: Option<String>,
        mounts: Vec<OfflineMount>,
    },
}

impl GuestOperation {
    /// Whether it is part of a copy into the mounts of a stopped container.
    pub const fn is_offline_copy(&self) -> bool {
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

/// The limit on the entries that one `UnpackOffline` forwards. The guest holds them in memory.
pub const FORWARDED_MAX: usize = 16 << 20;

/// A mount of a stopped container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineMount {
    pub path: String,
    pub access: OfflineAccess,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfflineAccess {
    /// The inspection has it mounted.
    Direct,
    /// It is on a shared volume. `is_new` if the first start has yet to populate it from the image.
    Forwarded {
        is_new: bool,
    },
    ReadOnly,
    Tmpfs,
}

/// A process of the container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessInfo {
    /// In the container's own numbering, where 0 is outside of it.
    pub pid: u32,
    pub parent: u32,
    pub uid: u32,
    /// As the container's passwd names it; the number if it does not.
    pub user: String,
    pub cpu_ns: u64,
    /// How long it runs.
    pub age_ns: u64,
    /// Such as `pts/0`; empty without one.
    pub terminal: String,
    /// The kernel's letter.
    pub state: char,
    pub nice: i8,
    pub resident: Bytes,
    pub size: Bytes,
    pub name: String,
    /// The whole command line; the name in brackets if there is none.
    pub command: String,
}

/// What differs from the image.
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
    /// The path's last part.
    pub name: String,
    pub size: u64,
    /// As `stat` gives it, with the kind.
    pub mode: u32,
    /// Seconds and nanoseconds since 1970 UTC.
    pub modified: (i64, u32),
    /// Where a link leads to in the end; empty for anything else.
    pub link_target: String,
}
