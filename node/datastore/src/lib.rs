//! Datastores: the directories that store images and container VMs, and their reachability from
//! this host.
//!
//! ```text
//! <datastore>/berth-datastore.json                marker: the datastore's identity on every host
//! <datastore>/images/<config digest>/<format>/…   base disks
//! <datastore>/containers/<id>/…                   files of container VMs
//! <datastore>/layers/<digest>/…                   image layers
//! <datastore>/volumes/<folder>/<id>/…             see `berth_node::volumes`
//! <datastore>/leases/<host>, <host>.fences/…      see `berth_node::keeper`, and `locks`
//! <datastore>/spool, trash                        files being created or deleted
//! ```
//!
//! Guarantees:
//! - The marker is created atomically and once, by the first host.
//! - A directory that is missing, read-only or a different datastore than before is reported by
//!   name and retried.
//!
//! Mounting is left to the operator.

mod compat;
pub mod lease;
pub mod locks;
mod marker;
mod mount_point;
mod registrar;
mod reserve;

pub use marker::MARKER;
pub use mount_point::{FirstMount, expect_existing};
pub use registrar::{
    DatastoreCheck, DatastoreSurvey, Reached, ReachedReader, Registrar, RegistrarOptions,
};

use berth_model::cluster::host::DatastoreFacts;
use berth_model::{
    Bytes, ContainerId, DatastoreFault, DatastoreId, HostId, ImageId, LayerId, VolumeId,
};
use berth_node_base::files::{is_full, sync_directory};
use marker::{FORMAT, create_marker, read_marker};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// Name of the base disk format, used as a directory name. A new format gets a new name, so that
/// formats can coexist.
pub const BASE_FORMAT: &str = "squashfs-lz4-1";
const DIRECTORIES: [&str; 7] =
    ["images", "layers", "containers", "volumes", "leases", "spool", "trash"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatastoreOptions {
    /// Name of the datastore. Unique in the cell, and identical on every host that reaches the
    /// datastore.
    pub name: String,
    pub path: PathBuf,
    /// The operator's name for this kind of storage, such as `ssd`. May be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub class: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// A datastore whose identity marker file this host has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datastore {
    pub id: DatastoreId,
    pub name: String,
    pub path: PathBuf,
    pub class: String,
    pub labels: BTreeMap<String, String>,
}

/// The reason why a directory cannot be used as a datastore.
#[derive(Debug, thiserror::Error)]
pub enum DatastoreError {
    #[error(
        "datastore `{name}`: {} does not exist; create the directory or mount it",
        path.display()
    )]
    Missing { name: String, path: PathBuf },
    #[error(
        "datastore `{name}`: {} has no marker; mount it, or start the node if it is new",
        path.display()
    )]
    Unmarked { name: String, path: PathBuf },
    #[error(
        "datastore `{name}`: {} is not mounted, or has lost its files; mount it, or delete {} to \
         create a new, empty datastore there",
        path.display(),
        record.display()
    )]
    NotMounted { name: String, path: PathBuf, record: PathBuf },
    #[error("datastore `{name}`: {} is not a directory", path.display())]
    NotADirectory { name: String, path: PathBuf },
    #[error(
        "datastore `{name}`: {} is not writable; mount it read-write or fix its permissions",
        path.display()
    )]
    ReadOnly {
        name: String,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("datastore `{name}`: no space left in {}; free some space", path.display())]
    Full { name: String, path: PathBuf },
    #[error(
        "datastore `{name}`: {} is marked as `{found}`; correct the name or the path",
        path.display()
    )]
    OtherName { name: String, path: PathBuf, found: String },
    #[error(
        "datastore `{name}`: marker in {} has format {found}, but this build supports {FORMAT}; \
         run a newer release",
        path.display()
    )]
    UnknownFormat { name: String, path: PathBuf, found: u16 },
    #[error("datastore `{name}`: marker in {} is damaged: {reason}", path.display())]
    Damaged { name: String, path: PathBuf, reason: String },
    #[error(
        "datastore `{name}`: {} and {} are the same datastore",
        path.display(),
        other.display()
    )]
    Same { name: String, path: PathBuf, other: PathBuf },
    #[error("datastore `{name}`: cannot {what} {}", path.display())]
    Io {
        name: String,
        path: PathBuf,
        what: &'static str,
        #[source]
        source: io::Error,
    },
}

impl DatastoreError {
    /// Maps the error to the fault that the node reports to the scheduler.
    fn to_fault(&self) -> DatastoreFault {
        match self {
            DatastoreError::Missing { .. }
            | DatastoreError::Unmarked { .. }
            | DatastoreError::NotMounted { .. } => DatastoreFault::Gone,
            DatastoreError::ReadOnly { .. } => DatastoreFault::ReadOnly,
            DatastoreError::NotADirectory { .. }
            | DatastoreError::Full { .. }
            | DatastoreError::OtherName { .. }
            | DatastoreError::UnknownFormat { .. }
            | DatastoreError::Damaged { .. }
            | DatastoreError::Same { .. }
            | DatastoreError::Io { .. } => DatastoreFault::Unusable,
        }
    }
}

impl Datastore {
    /// Opens the directory as a datastore, creating its marker file and subdirectories if they are
    /// missing.
    pub fn register(options: &DatastoreOptions) -> Result<Datastore, DatastoreError> {
        let (name, path) = (options.name.clone(), options.path.clone());
        match fs::metadata(&path) {
            Ok(found) if found.is_dir() => {}
            Ok(_) => return Err(DatastoreError::NotADirectory { name, path }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(DatastoreError::Missing { name, path });
            }
            Err(source) => {
                return Err(DatastoreError::Io { name, path, what: "access", source });
            }
        }
        let marker = match read_marker(options)? {
            Some(marker) => marker,
            None => create_marker(options)?,
        };
        if marker.name != name {
            return Err(DatastoreError::OtherName { name, path, found: marker.name });
        }
        let (class, labels) = (options.class.clone(), options.labels.clone());
        let datastore = Datastore { id: marker.id, name, path, class, labels };
        for directory in DIRECTORIES {
            let created = fs::create_dir_all(datastore.path.join(directory));
            created.map_err(|source| io_error(options, "create directories in", source))?;
        }
        Ok(datastore)
    }

    /// Opens an existing datastore by reading its marker, without writing anything.
    pub fn find(options: &DatastoreOptions) -> Result<Datastore, DatastoreError> {
        let DatastoreOptions { name, path, class, labels } = options.clone();
        match read_marker(options)? {
            Some(marker) if marker.name == name => {
                Ok(Datastore { id: marker.id, name, path, class, labels })
            }
            Some(marker) => Err(DatastoreError::OtherName { name, path, found: marker.name }),
            None => Err(DatastoreError::Unmarked { name, path }),
        }
    }

    /// Checks that the datastore is writable by writing a small file, and measures its space.
    pub fn probe(&self) -> Result<DatastoreFacts, DatastoreError> {
        let options = DatastoreOptions {
            name: self.name.clone(),
            path: self.path.clone(),
            class: self.class.clone(),
            labels: self.labels.clone(),
        };
        match read_marker(&options)? {
            Some(marker) if marker.id == self.id => {}
            Some(marker) => {
                let (name, path) = (options.name, options.path);
                return Err(DatastoreError::OtherName { name, path, found: marker.id.to_string() });
            }
            // The marker file that identifies the datastore is gone, so the datastore was unmounted
            // and this is its empty mount point.
            None => {
                return Err(DatastoreError::Missing { name: options.name, path: options.path });
            }
        }
        let probe = self.spool().join(format!("probe-{}", berth_node_base::randomness::word()));
        let written = fs::File::create(&probe).and_then(|mut file| {
            file.write_all(b"berth")?;
            file.sync_data()
        });
        let removed = fs::remove_file(&probe);
        let full = match written.and(removed) {
            Ok(()) => false,
            // Do not fail the probe if the datastore is full, because its existing files are still
            // usable. Report zero free space instead, so that the scheduler places nothing new
            // there.
            Err(error) if is_full(&error) => true,
            Err(source) => return Err(io_error(&options, "write to", source)),
        };
        let space = rustix::fs::statvfs(&self.path)
            .map_err(|error| io_error(&options, "measure", error.into()))?;
        let block = space.f_frsize;
        let free = if full { 0 } else { space.f_bavail.saturating_mul(block) };
        // The next probe tries again.
        let _ = self.keep_reserve(free);
        Ok(DatastoreFacts {
            name: self.name.clone(),
            capacity: Bytes(space.f_blocks.saturating_mul(block)),
            free: rounded(free),
            class: self.class.clone(),
            labels: self.labels.clone(),
        })
    }

    /// Returns the directory of a container VM's files.
    pub fn container(&self, id: ContainerId) -> PathBuf {
        self.path.join("containers").join(id.to_string())
    }

    /// Returns the directory of an image's base disk and config.
    pub fn image(&self, id: ImageId) -> PathBuf {
        self.path.join("images").join(id.to_string()).join(BASE_FORMAT)
    }

    pub fn base(&self, id: ImageId) -> PathBuf {
        self.image(id).join("base.squashfs")
    }

    /// Returns the directory of an image layer.
    pub fn layer(&self, id: LayerId) -> PathBuf {
        self.path.join("layers").join(id.to_string())
    }

    /// Returns the directory of all volumes in a volume store's folder.
    pub fn volumes(&self, folder: &str) -> PathBuf {
        self.path.join("volumes").join(folder)
    }

    /// Returns the directory of a volume's files.
    pub fn volume(&self, folder: &str, id: VolumeId) -> PathBuf {
        self.volumes(folder).join(id.to_string())
    }

    /// Returns the directory for files that are being created. Any file found there at startup was
    /// left by an interrupted operation.
    pub fn spool(&self) -> PathBuf {
        self.path.join("spool")
    }

    /// Returns the directory that holds directories pending deletion.
    pub fn trash(&self) -> PathBuf {
        self.path.join("trash")
    }

    /// Atomically moves a directory into the trash, so that it is never seen half deleted. Returns
    /// the new path for the caller to delete, or `None` if the directory did not exist.
    pub fn move_to_trash(&self, directory: &Path) -> io::Result<Option<PathBuf>> {
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        let trash_path =
            self.trash().join(format!("{name}-{}", berth_node_base::randomness::word()));
        match self.with_reserve(|| fs::rename(directory, &trash_path)) {
            Ok(()) => {
                directory.parent().map_or(Ok(()), sync_directory)?;
                Ok(Some(trash_path))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Either the directory was already deleted, or the datastore is unmounted. In the
                // second case the trash directory is missing too; return an error then, because the
                // directory may still exist.
                fs::metadata(self.trash()).map(|_| None)
            }
            Err(error) => Err(error),
        }
    }

    pub fn lease(&self, host: HostId) -> PathBuf {
        self.path.join("leases").join(host.to_string())
    }
}

/// Rounds free space down to whole GiB, so that the reported value rarely changes. Below 1 GiB the
/// step is 64 MiB, to distinguish nearly full from full.
fn rounded(free: u64) -> Bytes {
    let bits = if free >> 30 == 0 { 26 } else { 30 };
    Bytes(free >> bits << bits)
}

fn io_error(options: &DatastoreOptions, what: &'static str, source: io::Error) -> DatastoreError {
    let (name, path) = (options.name.clone(), options.path.clone());
    if is_full(&source) {
        DatastoreError::Full { name, path }
    } else if matches!(
        source.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
    ) {
        DatastoreError::ReadOnly { name, path, source }
    } else {
        DatastoreError::Io { name, path, what, source }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(path: &Path) -> DatastoreOptions {
        let labels = BTreeMap::from([("tier".to_owned(), "fast".to_owned())]);
        DatastoreOptions {
            name: "local-1".into(),
            path: path.to_owned(),
            class: "ssd".into(),
            labels,
        }
    }

    #[test]
    fn repeated_registration_returns_same_datastore() {
        let directory = tempfile::tempdir().unwrap();
        let first = Datastore::register(&options(directory.path())).unwrap();
        let second = Datastore::register(&options(directory.path())).unwrap();
        assert_eq!(first, second);
        let facts = first.probe().unwrap();
        assert!(facts.capacity.0 > 0);
        assert_eq!((facts.class.as_str(), facts.labels["tier"].as_str()), ("ssd", "fast"));
        let leftover_files: Vec<_> = fs::read_dir(first.spool()).unwrap().collect();
        assert!(leftover_files.is_empty(), "{leftover_files:?}");
    }

    #[test]
    fn free_space_rounds_down_to_gib_or_to_64_mib_below_one_gib() {
        assert_eq!(rounded((5 << 30) - 1), Bytes::gib(4));
        assert_eq!(rounded(1 << 30), Bytes::gib(1));
        assert_eq!(rounded((1 << 30) - 1), Bytes::mib(960));
        assert_eq!(rounded((64 << 20) - 1), Bytes::ZERO);
    }

    #[test]
    fn concurrent_registrations_agree_on_datastore_id() {
        let directory = tempfile::tempdir().unwrap();
        let ids: Vec<_> = std::thread::scope(|scope| {
            let register = || Datastore::register(&options(directory.path())).unwrap().id;
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(register)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    }

    #[test]
    fn invalid_datastore_directories_yield_specific_errors() {
        let directory = tempfile::tempdir().unwrap();
        let missing = Datastore::register(&options(&directory.path().join("gone"))).unwrap_err();
        assert!(matches!(missing, DatastoreError::Missing { .. }), "{missing}");
        fs::write(directory.path().join("file"), b"").unwrap();
        let file = Datastore::register(&options(&directory.path().join("file"))).unwrap_err();
        assert!(matches!(file, DatastoreError::NotADirectory { .. }), "{file}");
        Datastore::register(&options(directory.path())).unwrap();
        let renamed = DatastoreOptions { name: "other".into(), ..options(directory.path()) };
        let other = Datastore::register(&renamed).unwrap_err();
        assert!(matches!(other, DatastoreError::OtherName { .. }), "{other}");
        fs::write(directory.path().join(MARKER), b"{\"format\":9,\"id\":\"datastore-").unwrap();
        let damaged = Datastore::register(&options(directory.path())).unwrap_err();
        assert!(matches!(damaged, DatastoreError::Damaged { .. }), "{damaged}");
    }

    #[test]
    fn read_only_directory_is_reported_as_read_only() {
        // Use /proc as the unwritable directory, because not even root can create files there.
        let refused = io_error(
            &options(Path::new("/proc")),
            "write to",
            io::Error::from(io::ErrorKind::ReadOnlyFilesystem),
        );
        assert!(matches!(refused, DatastoreError::ReadOnly { .. }), "{refused}");
        assert!(Datastore::register(&options(Path::new("/proc"))).is_err());
    }
}
