//! The requests that open a stream to a node, and the protocol version that each needs.

use super::PROTOCOL_MIN;
use crate::assignment::RunOrder;
use crate::container::exec::ExecSpec;
use crate::container::guest_operation::GuestOperation;
use crate::disk_copy::DiskCopy;
use crate::ids::{
    ContainerId, DatastoreId, EndpointId, Epoch, ExecId, HostId, ImageId, NetworkId, VolumeId,
};
use crate::image::registry::{
    Credentials, PullOrder, PullSelector, PushOrder, Repository, SearchOrder,
};
use crate::migration::MigrationNumber;
use crate::replaced_disk::ReplacedDiskId;
use crate::units::{Bytes, Timestamp};
use crate::volume::Volume;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamRequest {
    /// Streams the output of one run of a container, starting at the position `from`, until the run
    /// ends. Also accepts input if `stdin` is set.
    Attach {
        container: ContainerId,
        epoch: Epoch,
        from: OutputFrom,
        stdin: bool,
    },
    /// Streams the output of all runs, oldest first.
    Logs {
        container: ContainerId,
        datastore: DatastoreId,
        /// The epoch of the container's latest run whose output is included.
        epoch: Epoch,
        /// Whether to keep streaming new output until the container's run with the requested epoch
        /// ends.
        follow: bool,
        since: Option<Timestamp>,
        until: Option<Timestamp>,
        /// Return only this many trailing lines.
        tail: Option<u64>,
    },
    /// Loads images from a docker-archive or OCI tar, which follows as `Data`. Their base disks are
    /// created on `datastore`.
    LoadImages {
        datastore: DatastoreId,
        /// The endpoint that will own the images.
        endpoint: EndpointId,
    },
    /// Sends a signal to the container's main process.
    Signal {
        container: ContainerId,
        epoch: Epoch,
        signal: u8,
    },
    Resize {
        container: ContainerId,
        epoch: Epoch,
        rows: u16,
        columns: u16,
    },
    /// Returns a sample of the guest's resource usage. With `follow`, returns one sample per second
    /// until the run ends.
    Stats {
        container: ContainerId,
        epoch: Epoch,
        follow: bool,
    },
    /// Runs the guest operation `errand` in a running container VM. Results are returned as
    /// `Output`, and an archive to unpack is sent as `Data`.
    Errand {
        container: ContainerId,
        epoch: Epoch,
        errand: GuestOperation,
    },
    /// Runs a guest operation on the files of a container VM that is not running (an offline
    /// inspection). The node boots a temporary VM with the container's disks. Data flows as for
    /// `Errand`.
    Visit {
        container: ContainerId,
        datastore: DatastoreId,
        order: Box<RunOrder>,
        errand: GuestOperation,
    },
    /// Waits until the container's processes are paused, or until they are resumed if `frozen` is
    /// false. Answered with `End`.
    AwaitFrozen {
        container: ContainerId,
        epoch: Epoch,
        frozen: bool,
    },
    /// A request (`ask`) about an exec process.
    Exec {
        container: ContainerId,
        exec: ExecId,
        ask: ExecRequest,
    },
    /// Measures the space that the writable layers of these container VMs use on a datastore.
    /// Answered with [`super::FromNode::DiskUse`].
    DiskUse {
        datastore: DatastoreId,
        containers: Vec<ContainerId>,
    },
    /// Fetches the latest health check results. Answered with [`super::FromNode::Health`].
    Health {
        container: ContainerId,
        epoch: Epoch,
    },
    /// Answered with one archive of all the images, as `Output`.
    SaveImages {
        images: Vec<SavedImage>,
    },
    PullImages(Box<PullOrder>),
    PushImage(Box<PushOrder>),
    /// Creates an image from a recipe. The tar archive of the new layer follows as `Data`.
    MakeImage(Box<ImageRecipe>),
    /// Looks up the tag or digest `wanted` in a registry. Answered with
    /// [`super::FromNode::Distribution`]. If `wanted` is `None`, only checks that the registry
    /// accepts the credentials.
    AskRegistry {
        repository: Repository,
        wanted: Option<PullSelector>,
        credentials: Credentials,
    },
    /// Garbage-collects image data that has been unused for a while. Answered with
    /// [`super::FromNode::Collected`].
    CollectImages {
        datastore: DatastoreId,
        /// The images that are still in use. All others count as unused.
        needed: Vec<ImageId>,
    },
    /// Copies an image from another datastore. Concurrent requests share one transfer.
    BringImage(Box<ImageTransferOrder>),
    /// Runs a guest operation as `Errand` does, but with the container's processes paused until the
    /// operation finishes. They resume within seconds if any process that takes part in the request
    /// dies.
    HaltedErrand {
        container: ContainerId,
        epoch: Epoch,
        errand: GuestOperation,
    },
    /// Searches a registry for repositories. Answered with [`super::FromNode::Found`].
    SearchRegistry(SearchOrder),
    /// A request (`ask`) about the volumes in a folder of a datastore.
    Volumes {
        datastore: DatastoreId,
        folder: String,
        ask: VolumeStreamRequest,
    },
    /// Lists the backups of an endpoint's volumes. Answered with an encoded `Vec<String>` as
    /// `Output`, with sorted `volume/name` entries.
    Backups {
        store: String,
        endpoint: EndpointId,
    },
    /// Probes an NFS server from the host. Answered with `End`, or with `Failed` and the reason.
    NfsServer(Ipv4Addr),
    /// Waits up to 10 seconds until the guest has NICs on exactly these networks. Answered with
    /// `End`.
    AwaitNics {
        container: ContainerId,
        epoch: Epoch,
        networks: BTreeSet<NetworkId>,
    },
    /// Sent by the source of a migration to its target. Once it is accepted, both sides exchange
    /// [`crate::handover::Handover`] messages.
    HandOver {
        container: ContainerId,
        number: MigrationNumber,
    },
    /// Follows a container's log after its run has migrated to this host, starting at the offset
    /// that the previous host reported in [`super::FromNode::Moved`]. Otherwise like `Logs` with
    /// `follow`.
    LogsFrom {
        container: ContainerId,
        datastore: DatastoreId,
        epoch: Epoch,
        offset: u64,
        until: Option<Timestamp>,
    },
    /// Reads a disk that no VM writes, and keeps writers out meanwhile. The node sends the size as
    /// `Progress`, waits for `Eof`, and then sends each encoded [`crate::disk_copy::FileChunk`] as
    /// `Output`.
    SendDisk(Box<DiskCopy>),
    /// Stores a disk. The node ends the stream at once if it has the copy. Otherwise it sends
    /// `Progress`, takes the chunks as `Data` up to `Eof`, and sends `End` once the copy is durable.
    ReceiveDisk(Box<DiskCopy>),
    /// Asks which of these running container VMs read their base disk from the datastore. Answered with
    /// an encoded `Vec<ContainerId>` as `Output`.
    BaseDiskReaders {
        datastore: DatastoreId,
        containers: Vec<ContainerId>,
    },
    Disks {
        datastore: DatastoreId,
        ask: DiskRequest,
    },
    /// Describes the backups of `endpoint`, and of any endpoint whose name or ID is `other`. Answered
    /// with each [`crate::volume_data::CatalogEntry`], encoded as `Output`.
    BackupCatalog {
        store: String,
        endpoint: EndpointId,
        other: Option<String>,
    },
}

/// A request about all disks on a datastore. Each is answered with an encoded value as `Output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskRequest {
    /// Returns each [`crate::recovery::FoundDisk`].
    Scan,
    /// Returns each [`crate::replaced_disk::ReplacedDisk`].
    ListReplaced,
    DeleteReplaced(ReplacedDiskId),
    /// Makes a replaced delta disk its container VM's disk on this datastore.
    BringBackDelta(ReplacedDiskId),
    /// Fails if this datastore could not keep the delta disk that the replaced disk would displace.
    CheckDeltaExchange(ReplacedDiskId),
}

impl StreamRequest {
    /// The value of the `kind` label in the stream metrics of schedulers and nodes.
    pub const fn metric_label(&self) -> &'static str {
        match self {
            StreamRequest::Attach { .. } => "attach",
            StreamRequest::Logs { .. } | StreamRequest::LogsFrom { .. } => "logs",
            StreamRequest::HandOver { .. }
            | StreamRequest::SendDisk(_)
            | StreamRequest::ReceiveDisk(_) => "migration",
            StreamRequest::LoadImages { .. } => "load",
            StreamRequest::Signal { .. } => "signal",
            StreamRequest::Resize { .. } => "resize",
            StreamRequest::Stats { .. } => "stats",
            StreamRequest::Exec { .. } => "exec",
            StreamRequest::Errand { .. }
            | StreamRequest::HaltedErrand { .. }
            | StreamRequest::Visit { .. } => "errand",
            StreamRequest::AwaitFrozen { .. } => "freeze",
            StreamRequest::AwaitNics { .. } => "nics",
            StreamRequest::Health { .. } => "health",
            StreamRequest::DiskUse { .. } | StreamRequest::BaseDiskReaders { .. } => "disk_use",
            StreamRequest::SaveImages { .. } => "save",
            StreamRequest::PullImages(_) => "pull",
            StreamRequest::PushImage(_) => "push",
            StreamRequest::MakeImage(_) => "make",
            StreamRequest::AskRegistry { .. } | StreamRequest::SearchRegistry(_) => "registry",
            StreamRequest::CollectImages { .. } => "collect",
            StreamRequest::BringImage(_) => "bring",
            StreamRequest::Volumes { .. }
            | StreamRequest::Backups { .. }
            | StreamRequest::Disks { .. }
            | StreamRequest::BackupCatalog { .. }
            | StreamRequest::NfsServer(_) => "volumes",
        }
    }

    /// Returns the first protocol version that supports this request.
    pub const fn since(&self) -> u16 {
        match self {
            StreamRequest::Errand { errand, .. } | StreamRequest::Visit { errand, .. }
                if errand.moves_files() =>
            {
                9
            }
            StreamRequest::Disks { .. }
            | StreamRequest::BackupCatalog { .. }
            | StreamRequest::Volumes { ask: VolumeStreamRequest::DetailedWork { .. }, .. }
            | StreamRequest::Errand { errand: GuestOperation::Accept { .. }, .. } => 9,
            StreamRequest::Volumes { ask: VolumeStreamRequest::Work { volume, .. }, .. }
                if brings_back(volume) =>
            {
                9
            }
            StreamRequest::SendDisk(_)
            | StreamRequest::ReceiveDisk(_)
            | StreamRequest::BaseDiskReaders { .. }
            | StreamRequest::Volumes {
                ask: VolumeStreamRequest::LimitedWork { .. } | VolumeStreamRequest::KeepCopy { .. },
                ..
            } => 8,
            StreamRequest::Errand { errand: operation, .. }
            | StreamRequest::Visit { errand: operation, .. }
                if operation.is_cp_while_stopped() =>
            {
                7
            }
            StreamRequest::Errand {
                errand: GuestOperation::Files(_) | GuestOperation::Connect { .. },
                ..
            }
            | StreamRequest::Visit { errand: GuestOperation::Files(_), .. } => 6,
            StreamRequest::Attach { from: OutputFrom::Offset(_), .. }
            | StreamRequest::Exec { ask: ExecRequest::Follow { .. }, .. } => 5,
            StreamRequest::Attach { .. }
            | StreamRequest::Logs { .. }
            | StreamRequest::LoadImages { .. }
            | StreamRequest::Signal { .. }
            | StreamRequest::Resize { .. }
            | StreamRequest::Stats { .. }
            | StreamRequest::Errand { .. }
            | StreamRequest::Visit { .. }
            | StreamRequest::AwaitFrozen { .. }
            | StreamRequest::Exec { .. }
            | StreamRequest::DiskUse { .. }
            | StreamRequest::Health { .. }
            | StreamRequest::SaveImages { .. }
            | StreamRequest::PullImages(_)
            | StreamRequest::PushImage(_)
            | StreamRequest::MakeImage(_)
            | StreamRequest::AskRegistry { .. }
            | StreamRequest::CollectImages { .. } => PROTOCOL_MIN,
            StreamRequest::BringImage(_)
            | StreamRequest::HaltedErrand { .. }
            | StreamRequest::SearchRegistry(_)
            | StreamRequest::Volumes { .. }
            | StreamRequest::Backups { .. }
            | StreamRequest::NfsServer(_)
            | StreamRequest::AwaitNics { .. }
            | StreamRequest::HandOver { .. }
            | StreamRequest::LogsFrom { .. } => 5,
        }
    }
}

/// Whether the volume's job brings a replaced disk back.
const fn brings_back(volume: &Volume) -> bool {
    let Some(job) = &volume.job else { return false };
    matches!(job.work, crate::VolumeWork::BringBack { .. })
}

/// A request about the volumes in one folder of a datastore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeStreamRequest {
    /// Measures the disk usage of these volumes. Answered with [`super::FromNode::DiskUse`].
    Sizes(Vec<VolumeId>),
    /// Deletes a volume's disk. Answered with `End` once the deletion is complete. Refused if the
    /// disk was written under an epoch higher than the request's `epoch`.
    Remove { volume: VolumeId, epoch: Epoch },
    /// Lists all volumes in the folder. Answered with an encoded `Vec<Volume>`, in `Output` chunks.
    Find,
    /// Runs the job in the volume's record, such as a snapshot or backup, or resumes that job if
    /// the request is repeated. Answered with [`super::FromNode::Progress`] frames, the encoded
    /// [`crate::JobReport`] as `Output`, and `End`. Closing the stream stops the job.
    Work { volume: Box<Volume>, holder: Option<(ContainerId, Epoch)> },
    /// Like `Work`, but a move copies at most `bandwidth` bytes per second.
    LimitedWork { volume: Box<Volume>, holder: Option<(ContainerId, Epoch)>, bandwidth: Bytes },
    /// Protects the offline copy of a volume from deletion, because the cell has switched to it and is about to
    /// delete the disk on `source`. Answered with `End`.
    KeepCopy { volume: VolumeId, source: DatastoreId },
    /// Like `Work`, for a snapshot, backup or restore.
    DetailedWork {
        volume: Box<Volume>,
        holder: Option<(ContainerId, Epoch)>,
        details: Box<crate::volume_data::JobDetails>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedImage {
    pub id: ImageId,
    /// The datastore that holds the image's layers.
    pub datastore: DatastoreId,
    /// The `name:tag` references to store in the archive.
    pub tags: Vec<String>,
}

/// An order to transfer an image from one datastore to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageTransferOrder {
    pub image: ImageId,
    /// The endpoint that owns the image.
    pub endpoint: EndpointId,
    pub from: DatastoreId,
    pub to: DatastoreId,
    /// A host that reaches the source datastore `from`. Used if the host that receives this order
    /// cannot reach that datastore.
    pub host: HostId,
    /// The address of the stream listener on `host`.
    pub address: String,
}

/// Describes a new image that consists of an optional base image and one additional layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecipe {
    pub datastore: DatastoreId,
    /// The endpoint that will own the image.
    pub endpoint: EndpointId,
    /// The config document, complete except for the new layer's digest, which is appended to
    /// `rootfs.diff_ids`. The layers already listed there must be on the datastore.
    pub document: String,
    pub references: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecRequest {
    /// Registers the exec for a later `Start`.
    Create {
        epoch: Epoch,
        spec: Box<ExecSpec>,
    },
    /// Starts the exec, which is possible only once. With `attach`, the stream carries its output
    /// and stdin. Otherwise it is answered with `End` as soon as the process runs.
    Start {
        attach: bool,
        /// Rows and columns of the exec's terminal, if the client already knows them.
        size: Option<(u16, u16)>,
    },
    /// Requests the exec's current state. Answered with [`super::FromNode::Exec`].
    Inspect,
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Reattaches to an exec whose VM has migrated here from another host, as reported by
    /// [`super::FromNode::Moved`]. Data then flows as for `Start`. Allowed once per migration:
    /// `leg` is the number of times that the exec has migrated.
    Follow {
        attach: bool,
        leg: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputFrom {
    /// Stream the run's output from its first byte.
    Start,
    /// Stream only the output written after the request.
    Now,
    /// Resume the output at the offset that [`super::FromNode::Moved`] reported.
    Offset(u64),
}
