//! Volumes: disks and NFS directories that outlive the container VMs that mount them.
//!
//! ```text
//!  CreateVolume ─► Planned ── first VmStarted ─► Ready ── rm ─► Removing ── VolumeGone ─► gone
//! ```
//!
//! A mount is a string in `ContainerSpec::volumes`, see [`Mount`]. Plain paths are valid mounts,
//! which keeps the encoded structs compatible with the first release. A [`VolumeMount`] is
//! therefore encoded only as JSON, and a [`Volume`] in both encodings.
//!
//! The attached container is not stored here. It follows from the states of the container VMs that
//! mount the volume.
//!
//! A long-running operation is a [`VolumeJob`] in the volume's record, one at a time. Only the
//! fleet decides which job follows.

use crate::DiskDemand;
use crate::container::device::Device;
use crate::docker_socket::SocketMount;
use crate::files::FileCopy;
use crate::ids::{DatastoreId, EndpointId, Epoch, VolumeId};
use crate::meta::Meta;
use crate::placement::rule::Selector;
use crate::secret::SecretMount;
use crate::shared_volume::StorageLink;
use crate::units::{Bytes, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

#[doc(hidden)]
pub use crate::compat::in_volume::*;

/// Label of hosts whose nodes support volumes. The value is [`KNOWN`].
pub const VOLUMES_LABEL: &str = "berth.volumes";
pub const KNOWN: &str = "1";
/// Label prefix, followed by a backup store's name, for hosts whose nodes have that store
/// configured. The value is [`KNOWN`].
pub const BACKUPS_LABEL: &str = "berth.backups.";
/// Label of the volume store that is used when the client specifies none.
pub const DEFAULT_STORE: &str = "default";
/// Minimum size of a volume's disk. A smaller disk cannot hold a journaling file system.
pub const SIZE_MIN: Bytes = Bytes::mib(16);
pub const SIZE_MAX: Bytes = Bytes::gib(16 << 10);
/// Name prefix for the snapshots and backups that a user takes without giving a name. No schedule
/// may have this name: a schedule's retention limit applies to everything with its name as prefix,
/// and would delete the manual snapshots and backups.
pub const MANUAL: &str = "manual";
/// Maximum number of snapshots per volume.
pub const SNAPSHOTS_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub id: VolumeId,
    /// The volume's name, unique within its endpoint.
    pub name: String,
    /// Label of the volume store in which the volume was created.
    pub store: String,
    /// The volume's storage location.
    pub place: VolumePlace,
    /// Disk size. Zero for an NFS directory.
    pub size: Bytes,
    /// Driver options as the client supplied them, stored for `docker volume inspect`.
    pub options: BTreeMap<String, String>,
    /// Whether the volume was created for one container and is removed with that container.
    pub anonymous: bool,
    pub state: VolumeState,
    /// Epoch of the latest container run that mounted the volume writable, or `Epoch(0)` before the
    /// first such run.
    pub epoch: Epoch,
    /// Snapshots in the volume's disk, oldest first, as last reported by a node.
    pub snapshots: Vec<VolumeSnapshot>,
    /// Start time of the volume's last backup in each series, keyed by `<backup store>/<series>`. A
    /// series is the set of backups with the same name prefix, such as `nightly`.
    pub backups: BTreeMap<String, Timestamp>,
    /// The volume's current or most recent long-running operation, such as a snapshot, backup or
    /// move.
    pub job: Option<VolumeJob>,
    pub meta: Meta,
}

impl Volume {
    pub fn endpoint(&self) -> EndpointId {
        self.meta.endpoint
    }

    /// Returns the datastore that holds the disk, or `None` for an NFS directory.
    pub fn datastore(&self) -> Option<DatastoreId> {
        match &self.place {
            VolumePlace::Disk { datastore, .. } => Some(*datastore),
            VolumePlace::Nfs { .. } => None,
        }
    }

    /// Returns the operation in progress, even if its cancellation was requested.
    pub fn work(&self) -> Option<&VolumeWork> {
        self.job.as_ref().filter(|job| job.state.is_in_progress()).map(|job| &job.work)
    }

    /// Returns the space charged to the volume's endpoint: the disk size, plus the disk size again
    /// for each snapshot, including a snapshot in progress. Backups are not charged.
    pub fn charge(&self) -> Bytes {
        let snapshot_pending = match self.work() {
            Some(VolumeWork::Snapshot { name, keep: _ }) => {
                !self.snapshots.iter().any(|snapshot| snapshot.name == *name)
            }
            Some(
                VolumeWork::DropSnapshot { .. }
                | VolumeWork::BackUp { .. }
                | VolumeWork::Revert { .. }
                | VolumeWork::Restore { .. }
                | VolumeWork::BringBack { .. }
                | VolumeWork::Verify { .. }
                | VolumeWork::Move { .. }
                | VolumeWork::Clear { .. }
                | VolumeWork::DropBackup { .. },
            )
            | None => false,
        };
        let disks = 1 + self.snapshots.len() as u64 + u64::from(snapshot_pending);
        Bytes(self.size.0.saturating_mul(disks))
    }

    /// Returns the space that is accounted to the volume on each datastore. During a `Move` or
    /// `Clear` job, the job's other datastore is charged the same amount as the volume's own. Empty
    /// for an NFS volume.
    pub fn charges(&self) -> impl Iterator<Item = (DatastoreId, Bytes)> + use<> {
        let own = self.datastore();
        let other = own.and_then(|_| self.work()?.datastore());
        let charge = self.charge();
        own.into_iter().chain(other).map(move |datastore| (datastore, charge))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSnapshot {
    pub name: String,
    pub taken_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeJob {
    pub work: VolumeWork,
    /// Start time, which also identifies the job among the volume's jobs.
    pub since: Timestamp,
    pub state: JobState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// The job is running, with its progress in thousandths.
    Going {
        permille: u16,
    },
    /// Cancellation of the job was requested. The node that runs the job then reports whether it
    /// stopped the job, or the job had already completed.
    Cancelled,
    /// The job succeeded. `note` is a human-readable remark and may be empty.
    Done {
        note: String,
    },
    Failed {
        why: String,
    },
}

impl JobState {
    /// Whether the job is unfinished. A job in the state `Cancelled` is still unfinished, because
    /// its node has yet to report how it ended.
    pub const fn is_in_progress(&self) -> bool {
        match self {
            JobState::Going { .. } | JobState::Cancelled => true,
            JobState::Done { .. } | JobState::Failed { .. } => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeWork {
    /// Takes a snapshot, then retains only `keep` of the snapshots with the same name prefix
    /// ([`series`]), or all of them if `keep` is 0.
    Snapshot {
        name: String,
        keep: u16,
    },
    DropSnapshot {
        name: String,
    },
    /// Takes a backup, then retains only `keep` of the backups with the same name prefix
    /// ([`series`]), or all of them if `keep` is 0.
    BackUp {
        store: String,
        name: String,
        keep: u16,
    },
    /// Reverts the disk to a snapshot.
    Revert {
        snapshot: String,
    },
    /// Restores the disk from a backup. `backup` has the form `volume/name` and belongs to the
    /// volume's endpoint.
    Restore {
        store: String,
        backup: String,
    },
    /// Reads a backup and verifies its digests.
    Verify {
        store: String,
        backup: String,
    },
    Move {
        to: DatastoreId,
    },
    /// The cleanup step after a `Move` of the volume: deletes the files that the move left behind
    /// on `datastore`. The job then ends in the state `end`.
    Clear {
        datastore: DatastoreId,
        end: JobState,
    },
    /// Deletes a backup of any volume of the endpoint, including a removed volume.
    DropBackup {
        store: String,
        backup: String,
    },
    /// Exchanges the disk for the [replaced disk](crate::replaced_disk) of this time.
    BringBack {
        replaced_at: Timestamp,
    },
}

impl VolumeWork {
    /// Returns a human-readable name for the operation.
    pub const fn name(&self) -> &'static str {
        match self {
            VolumeWork::Snapshot { .. } => "snapshot",
            VolumeWork::DropSnapshot { .. } => "removal of a snapshot",
            VolumeWork::BackUp { .. } => "backup",
            VolumeWork::Revert { .. } => "revert",
            VolumeWork::Restore { .. } | VolumeWork::BringBack { .. } => "restore",
            VolumeWork::Verify { .. } => "verification",
            VolumeWork::Move { .. } => "move",
            VolumeWork::Clear { .. } => "clean-up",
            VolumeWork::DropBackup { .. } => "removal of a backup",
        }
    }

    /// Returns the second datastore that the operation needs, besides the volume's own.
    const fn datastore(&self) -> Option<DatastoreId> {
        match self {
            VolumeWork::Move { to: other } | VolumeWork::Clear { datastore: other, end: _ } => {
                Some(*other)
            }
            VolumeWork::Snapshot { .. }
            | VolumeWork::DropSnapshot { .. }
            | VolumeWork::BackUp { .. }
            | VolumeWork::Revert { .. }
            | VolumeWork::Restore { .. }
            | VolumeWork::BringBack { .. }
            | VolumeWork::Verify { .. }
            | VolumeWork::DropBackup { .. } => None,
        }
    }
}

/// A node's report of a job's state, with the disk's snapshots if the node listed them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobReport {
    pub state: JobState,
    pub snapshots: Option<Vec<VolumeSnapshot>>,
}

/// A schedule of periodic snapshots or backups for the selected volumes of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSchedule {
    pub selector: Selector,
    /// Interval between jobs, from 5 minutes to 366 days.
    pub every_minutes: u32,
    /// Number of snapshots or backups to retain: 1 to 1,000, and fewer than [`SNAPSHOTS_MAX`] for
    /// snapshots.
    pub keep: u16,
    /// Destination store for backups. If `None`, the schedule takes snapshots instead.
    pub store: Option<String>,
}

/// Parses the series from a snapshot or backup name: `nightly` for `nightly-20261217T084123Z`.
/// Returns `None` for names of any other form.
pub fn series(name: &str) -> Option<&str> {
    let (series, time) = name.rsplit_once('-')?;
    let is_time = time.len() == "20261217T084123Z".len()
        && time.bytes().enumerate().all(|(at, byte)| match at {
            8 => byte == b'T',
            15 => byte == b'Z',
            _ => byte.is_ascii_digit(),
        });
    (is_time && !series.is_empty()).then_some(series)
}

/// Whether `backup`, of the form `volume/name`, was taken manually rather than by a schedule.
pub fn is_manual_backup(backup: &str) -> bool {
    backup.split_once('/').is_some_and(|(_, name)| series(name) == Some(MANUAL))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeState {
    /// The volume exists in the fleet and its size is accounted for, but it has no disk yet. The
    /// first start of a container that mounts the volume creates the disk.
    Planned,
    /// The disk exists. A missing disk is an error and is never recreated.
    Ready,
    /// The volume has been removed, and a node is deleting its disk. The volume's name can already
    /// be reused.
    Removing,
}

impl VolumeState {
    /// Returns a one-word name for tables and logs.
    pub const fn name(self) -> &'static str {
        match self {
            VolumeState::Planned => "planned",
            VolumeState::Ready => "ready",
            VolumeState::Removing => "removing",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumePlace {
    /// A disk in `<datastore>/volumes/<folder>/<id>/`.
    Disk { datastore: DatastoreId, folder: String },
    /// A directory within an NFS export.
    Nfs { export: NfsExport, directory: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NfsExport {
    /// The server's address. Its name was resolved when the store was configured, so guests need no
    /// DNS lookup.
    pub server: Ipv4Addr,
    pub path: String,
    /// Owner of newly created directories.
    pub uid: u32,
    pub gid: u32,
    /// NFS 4 minor version: 0, 1 or 2.
    pub minor: u8,
}

/// A labelled location for an endpoint's new volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStore {
    /// The location in which the store creates volumes.
    pub place: StorePlace,
    /// Default volume size, used when the client specifies none.
    pub capacity: Bytes,
    /// Limit on the total size of the store's volumes, including snapshots.
    pub quota: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorePlace {
    Datastore {
        datastore: DatastoreId,
        folder: String,
    },
    /// The store creates volumes on any datastore of this storage class, such as `ssd`.
    Class {
        class: String,
        folder: String,
    },
    Nfs(NfsExport),
}

impl StorePlace {
    /// Wildcard class that matches every datastore.
    pub const ANY_CLASS: &str = "*";

    /// Whether a volume store that is configured for the storage class `own` can use a datastore
    /// whose storage class is `class`.
    pub fn class_matches(own: &str, class: &str) -> bool {
        own == class || own == Self::ANY_CLASS
    }

    /// Returns the disk requirements for placing a new volume in this store. `None` for NFS, which
    /// needs no datastore.
    pub fn disk_demand(&self, name: &str, size: Bytes) -> Option<DiskDemand> {
        let disk = DiskDemand { name: name.to_owned(), size, ..DiskDemand::default() };
        match self {
            StorePlace::Class { class, .. } if class == Self::ANY_CLASS => Some(disk),
            StorePlace::Class { class, .. } => {
                let labels = BTreeMap::from([("class".to_owned(), class.clone())]);
                Some(DiskDemand { labels, ..disk })
            }
            StorePlace::Datastore { datastore, .. } => {
                Some(DiskDemand { datastore: Some(*datastore), ..disk })
            }
            StorePlace::Nfs(_) => None,
        }
    }

    /// Returns the location that a volume of this store would have on `datastore`. `None` for NFS.
    pub fn on(&self, datastore: DatastoreId) -> Option<VolumePlace> {
        match self {
            StorePlace::Class { folder, .. } | StorePlace::Datastore { folder, .. } => {
                Some(VolumePlace::Disk { datastore, folder: folder.clone() })
            }
            StorePlace::Nfs(_) => None,
        }
    }

    /// Whether a volume at `place`, on a datastore of the storage class `class`, belongs to this
    /// volume store.
    pub fn holds(&self, place: &VolumePlace, class: &str) -> bool {
        match (self, place) {
            (
                StorePlace::Datastore { datastore: own, folder },
                VolumePlace::Disk { datastore, folder: other },
            ) => own == datastore && folder == other,
            (
                StorePlace::Class { class: own, folder },
                VolumePlace::Disk { datastore: _, folder: other },
            ) => Self::class_matches(own, class) && folder == other,
            (StorePlace::Nfs(own), VolumePlace::Nfs { export, directory: _ }) => own == export,
            (StorePlace::Nfs(_), VolumePlace::Disk { .. })
            | (StorePlace::Datastore { .. } | StorePlace::Class { .. }, VolumePlace::Nfs { .. }) => {
                false
            }
        }
    }
}

/// One entry of `ContainerSpec::volumes` or `GuestSpec::volumes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mount {
    /// A directory on the delta disk, created if missing.
    Own(String),
    Volume(VolumeMount),
    Device(Device),
    Copy(FileCopy),
    Secret(SecretMount),
    Socket(SocketMount),
    /// An entry that this release cannot read. It is kept as it is, and fails every start.
    Unknown(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMount {
    pub volume: VolumeId,
    pub path: String,
    pub read_only: bool,
    /// Whether to populate an empty volume with the image's files at `path`.
    pub copy: bool,
    /// Whether the container mounts an anonymous volume by its generated name. Such a volume is not
    /// removed with this container.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep: bool,
    /// The file or directory that is mounted, relative to the volume's root; empty for the whole volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subpath: String,
    /// For a mount of pushed files, the volume with the option `o=bind` that the client named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
    /// The container VM's NIC on the volume's storage network. The fleet sets this if the volume is
    /// shared through a file server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<StorageLink>,
    /// The fleet's record of the volume. Set only in messages to nodes and guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<Box<Volume>>,
}

impl Mount {
    /// Parses a mount. A directory is stored as its path, and every other kind as JSON.
    pub fn read(text: &str) -> Mount {
        if !text.starts_with('{') {
            return Mount::Own(text.to_owned());
        }
        serde_json::from_str(text)
            .map(Mount::Volume)
            .or_else(|_| serde_json::from_str(text).map(Mount::Device))
            .or_else(|_| serde_json::from_str(text).map(Mount::Copy))
            .or_else(|_| serde_json::from_str(text).map(Mount::Secret))
            .or_else(|_| serde_json::from_str(text).map(Mount::Socket))
            .unwrap_or_else(|_| Mount::Unknown(text.to_owned()))
    }

    pub fn text(&self) -> String {
        let json = match self {
            Mount::Own(text) | Mount::Unknown(text) => return text.clone(),
            Mount::Volume(mount) => serde_json::to_string(mount),
            Mount::Device(device) => serde_json::to_string(device),
            Mount::Copy(copy) => serde_json::to_string(copy),
            Mount::Secret(mount) => serde_json::to_string(mount),
            Mount::Socket(mount) => serde_json::to_string(mount),
        };
        json.expect("mounts serialize to JSON")
    }

    /// Returns the mount point inside the container.
    pub fn path(&self) -> &str {
        match self {
            Mount::Own(path) => path,
            Mount::Unknown(_) => "",
            Mount::Volume(mount) => &mount.path,
            Mount::Device(device) => &device.path,
            Mount::Copy(copy) => &copy.path,
            Mount::Secret(mount) => &mount.path,
            Mount::Socket(mount) => &mount.path,
        }
    }

    /// Whether this entry is a read-only copy of an uploaded (pushed) file, or the special device
    /// entry that marks a privileged container. Both need feature level 8.
    pub fn is_copy_or_privileged(&self) -> bool {
        matches!(self, Mount::Copy(_)) || *self == Mount::Device(Device::privileged())
    }

    /// Whether the mount is a device or a volume subpath. Both need feature level 4.
    pub fn is_device_or_subpath(&self) -> bool {
        match self {
            Mount::Own(_)
            | Mount::Unknown(_)
            | Mount::Copy(_)
            | Mount::Secret(_)
            | Mount::Socket(_) => false,
            Mount::Volume(mount) => !mount.subpath.is_empty(),
            Mount::Device(_) => true,
        }
    }
}

/// Returns the label of an endpoint's default volume store for `cluster`. That store takes
/// precedence over [`DEFAULT_STORE`].
pub fn default_store_of(cluster: &str) -> String {
    format!("{DEFAULT_STORE}.{cluster}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::units::Timestamp;

    const DATASTORE: DatastoreId = DatastoreId::from_bytes([0xd0; 16]);

    fn export() -> NfsExport {
        let server = Ipv4Addr::new(10, 0, 0, 5);
        NfsExport { server, path: "/srv".to_owned(), uid: 1, gid: 2, minor: 2 }
    }

    fn on(datastore: DatastoreId, folder: &str) -> VolumePlace {
        VolumePlace::Disk { datastore, folder: folder.to_owned() }
    }

    fn mount(place: VolumePlace) -> VolumeMount {
        let meta = Meta {
            endpoint: EndpointId::SYSTEM,
            created: 1,
            modified: u64::MAX,
            created_at: Timestamp(3),
            labels: [("a".to_owned(), "\"b\"\n".to_owned())].into(),
        };
        let volume = Volume {
            id: VolumeId::from_bytes([7; 16]),
            name: "data".to_owned(),
            store: DEFAULT_STORE.to_owned(),
            place,
            size: Bytes::gib(1),
            options: [("Capacity".to_owned(), "1GB".to_owned())].into(),
            anonymous: false,
            state: VolumeState::Ready,
            epoch: Epoch(4),
            snapshots: Vec::new(),
            backups: BTreeMap::new(),
            job: None,
            meta,
        };
        VolumeMount {
            alias: None,
            volume: volume.id,
            path: "/data".to_owned(),
            read_only: true,
            copy: false,
            keep: false,
            link: None,
            subpath: String::new(),
            found: Some(Box::new(volume)),
        }
    }

    #[test]
    fn mount_round_trips_through_text() {
        let nfs = VolumePlace::Nfs { export: export(), directory: "data".to_owned() };
        let resolved = [mount(on(DATASTORE, "main")), mount(nfs)];
        let stored = VolumeMount { found: None, ..resolved[0].clone() };
        for mount in resolved.into_iter().chain([stored]).map(Mount::Volume) {
            assert_eq!(Mount::read(&mount.text()), mount);
            assert_eq!(mount.path(), "/data");
        }
    }

    #[test]
    fn stored_mount_encoding_is_stable() {
        let stored = VolumeMount { found: None, ..mount(on(DATASTORE, "main")) };
        assert_eq!(
            Mount::Volume(stored).text(),
            r#"{"volume":"volume-07070707070707070707070707070707","path":"/data","read_only":true,"copy":false}"#
        );
    }

    #[test]
    fn unreadable_mount_is_kept_and_is_no_directory() {
        for text in ["{", "{}", r#"{"volume":"data","path":"/data"}"#] {
            assert_eq!(Mount::read(text), Mount::Unknown(text.to_owned()));
            assert_eq!(Mount::read(text).text(), text);
        }
        for text in ["/data", "data", ""] {
            let mount = Mount::read(text);
            assert_eq!(mount, Mount::Own(text.to_owned()));
            assert_eq!((mount.text().as_str(), mount.path()), (text, text));
        }
    }

    #[test]
    fn series_name_is_parsed_from_timestamped_snapshot_name() {
        for (name, expected) in [
            ("nightly-20261217T084123Z", Some("nightly")),
            ("before-upgrade-20261217T084123Z", Some("before-upgrade")),
            ("nightly", None),
            ("nightly-20261217", None),
            ("nightly-20261217T084123", None),
            ("nightly-20261217t084123z", None),
            ("-20261217T084123Z", None),
            ("20261217T084123Z", None),
            ("nightly-2026121äT08412Z", None),
        ] {
            assert_eq!(series(name), expected, "{name}");
        }
    }

    /// Returns a 1 GiB volume with a job of the given operation and state.
    fn volume_with_job(place: VolumePlace, work: VolumeWork, state: JobState) -> Volume {
        let found = mount(place).found.expect("a volume");
        Volume { job: Some(VolumeJob { work, since: Timestamp(1), state }), ..*found }
    }

    #[test]
    fn each_snapshot_is_charged_at_full_disk_size() {
        let disk = || on(DATASTORE, "main");
        let gib = |volume: &Volume| volume.charge().0 >> 30;
        let name = || "a".to_owned();
        let going = || JobState::Going { permille: 0 };
        let take = || VolumeWork::Snapshot { name: name(), keep: 0 };
        let mut volume = volume_with_job(disk(), take(), going());
        assert_eq!(gib(&volume), 2);
        // The snapshot exists, but its job has not yet been reported as done.
        volume.snapshots.push(VolumeSnapshot { name: name(), taken_at: Timestamp(2) });
        assert_eq!(gib(&volume), 2);
        for (work, state, expected) in [
            (take(), JobState::Cancelled, 2),
            (take(), JobState::Done { note: String::new() }, 1),
            (take(), JobState::Failed { why: String::new() }, 1),
            (VolumeWork::DropSnapshot { name: name() }, going(), 1),
            (VolumeWork::BackUp { store: name(), name: name(), keep: 0 }, going(), 1),
        ] {
            let volume = volume_with_job(disk(), work, state);
            assert_eq!(gib(&volume), expected, "{:?}", volume.job);
            assert_eq!(
                volume.work().is_some(),
                volume.job.is_some_and(|job| job.state.is_in_progress())
            );
        }
    }

    #[test]
    fn moving_volume_is_charged_on_both_datastores_until_cleanup_ends() {
        let other = DatastoreId::from_bytes([0xd1; 16]);
        let going = || JobState::Going { permille: 0 };
        let done = || JobState::Done { note: String::new() };
        let charged = |volume: Volume| volume.charges().collect::<Vec<_>>();
        let both = vec![(DATASTORE, Bytes::gib(1)), (other, Bytes::gib(1))];
        let leave = || VolumeWork::Move { to: other };
        let clear = || VolumeWork::Clear { datastore: other, end: done() };
        assert_eq!(charged(volume_with_job(on(DATASTORE, "main"), leave(), going())), both);
        assert_eq!(
            charged(volume_with_job(on(DATASTORE, "main"), clear(), JobState::Cancelled)),
            both
        );
        assert_eq!(charged(volume_with_job(on(DATASTORE, "main"), clear(), done())), both[..1]);
        let nfs = VolumePlace::Nfs { export: export(), directory: "data".to_owned() };
        assert!(charged(volume_with_job(nfs, leave(), going())).is_empty());
    }

    #[test]
    fn volume_belongs_to_store_only_if_location_matches() {
        let other = DatastoreId::from_bytes([0xd1; 16]);
        let folder = || "main".to_owned();
        let one = StorePlace::Datastore { datastore: DATASTORE, folder: folder() };
        assert!(one.holds(&on(DATASTORE, "main"), "ssd"));
        assert!(!one.holds(&on(DATASTORE, "other"), "ssd"));
        assert!(!one.holds(&on(other, "main"), "ssd"));

        let class = StorePlace::Class { class: "ssd".to_owned(), folder: folder() };
        assert!(class.holds(&on(other, "main"), "ssd"));
        assert!(!class.holds(&on(other, "other"), "ssd"));
        assert!(!class.holds(&on(other, "main"), "archive"));

        let nfs = StorePlace::Nfs(export());
        let directory = || "data".to_owned();
        let inside = VolumePlace::Nfs { export: export(), directory: directory() };
        let elsewhere = NfsExport { path: "/home".to_owned(), ..export() };
        assert!(nfs.holds(&inside, ""));
        assert!(!nfs.holds(&VolumePlace::Nfs { export: elsewhere, directory: directory() }, ""));
        assert!(!nfs.holds(&on(DATASTORE, "main"), ""));
        assert!(!one.holds(&inside, "") && !class.holds(&inside, "ssd"));
    }
}
