//! The requests that open a stream to a node, and the protocol version that each needs.

use super::PROTOCOL_MIN;
use crate::assignment::RunOrder;
use crate::container::exec::ExecSpec;
use crate::container::guest_operation::GuestOperation;
use crate::ids::{
    ContainerId, DatastoreId, EndpointId, Epoch, ExecId, HostId, ImageId, NetworkId, VolumeId,
};
use crate::image::registry::{
    Credentials, PullOrder, PullSelector, PushOrder, Repository, SearchOrder,
};
use crate::migration::MigrationNumber;
use crate::units::Timestamp;
use crate::volume::Volume;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamRequest {
    /// Output of one run from `from` until the run's end, and stdin if `stdin`.
    Attach {
        container: ContainerId,
        epoch: Epoch,
        from: OutputFrom,
        stdin: bool,
    },
    /// Output of all runs, oldest first.
    Logs {
        container: ContainerId,
        datastore: DatastoreId,
        /// Runs up to this one.
        epoch: Epoch,
        /// Wait for more until the run `epoch` ends.
        follow: bool,
        since: Option<Timestamp>,
        until: Option<Timestamp>,
        /// Only the last so many lines.
        tail: Option<u64>,
    },
    /// A docker-archive or OCI tar follows as `Data`; its base disks are made on `datastore`.
    LoadImages {
        datastore: DatastoreId,
        /// Whose images they will be.
        endpoint: EndpointId,
    },
    /// To the container's main process.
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
    /// A sample of what the guest uses; with `follow` one every second until the run ends.
    Stats {
        container: ContainerId,
        epoch: Epoch,
        follow: bool,
    },
    /// What the container VM's agent does itself: what it finds comes as `Output`, an archive to
    /// unpack goes to it as `Data`.
    Errand {
        container: ContainerId,
        epoch: Epoch,
        errand: GuestOperation,
    },
    /// The same for a container VM that does not run: its disks are booted for it.
    Visit {
        container: ContainerId,
        datastore: DatastoreId,
        order: Box<RunOrder>,
        errand: GuestOperation,
    },
    /// Answered with `End` once the container is frozen, or is not.
    AwaitFrozen {
        container: ContainerId,
        epoch: Epoch,
        frozen: bool,
    },
    /// Of a process beside a container's main one.
    Exec {
        container: ContainerId,
        exec: ExecId,
        ask: ExecRequest,
    },
    /// How much the writable layers of these container VMs take on a datastore: answered with
    /// [`super::FromNode::DiskUse`].
    DiskUse {
        datastore: DatastoreId,
        containers: Vec<ContainerId>,
    },
    /// What the last health checks said: answered with [`super::FromNode::Health`].
    Health {
        container: ContainerId,
        epoch: Epoch,
    },
    /// Answered with one archive of them all, as `Output`.
    SaveImages {
        images: Vec<SavedImage>,
    },
    PullImages(Box<PullOrder>),
    PushImage(Box<PushOrder>),
    /// The tar of one more layer follows as `Data`.
    MakeImage(Box<ImageRecipe>),
    /// Answered with [`super::FromNode::Distribution`]; without `wanted` it only shows the credentials.
    AskRegistry {
        repository: Repository,
        wanted: Option<PullSelector>,
        credentials: Credentials,
    },
    /// Deletes what nobody has needed for a while. Answered with [`super::FromNode::Collected`].
    CollectImages {
        datastore: DatastoreId,
        /// Everything else is not needed.
        needed: Vec<ImageId>,
    },
    /// Copies an image from another datastore, once however many ask.
    BringImage(Box<ImageTransferOrder>),
    /// Like `Errand`, but the container's processes are paused until the operation finishes. They
    /// resume within seconds if any participant dies.
    HaltedErrand {
        container: ContainerId,
        epoch: Epoch,
        errand: GuestOperation,
    },
    /// Answered with [`super::FromNode::Found`].
    SearchRegistry(SearchOrder),
    /// About volumes in a folder of a datastore.
    Volumes {
        datastore: DatastoreId,
        folder: String,
        ask: VolumeStreamRequest,
    },
    /// Backups of an endpoint's volumes: the encoded `Vec<String>` as `Output`, each `volume/name`,
    /// ascending.
    Backups {
        store: String,
        endpoint: EndpointId,
    },
    /// Whether this NFS server answers the host: `End`, or why not as `Failed`.
    NfsServer(Ipv4Addr),
    /// Answered with `End` once the guest has NICs on exactly these networks, at most 10 seconds later.
    AwaitNics {
        container: ContainerId,
        epoch: Epoch,
        networks: BTreeSet<NetworkId>,
    },
    /// Of the source of a migration to its target. Once it is accepted both say [`crate::handover::Handover`].
    HandOver {
        container: ContainerId,
        number: MigrationNumber,
    },
    /// As `Logs` that follow, of one run from where [`super::FromNode::Moved`] left it.
    LogsFrom {
        container: ContainerId,
        datastore: DatastoreId,
        epoch: Epoch,
        offset: u64,
        until: Option<Timestamp>,
    },
}

impl StreamRequest {
    /// The value of the `kind` label in the stream metrics of schedulers and nodes.
    pub const fn metric_label(&self) -> &'static str {
        match self {
            StreamRequest::Attach { .. } => "attach",
            StreamRequest::Logs { .. } | StreamRequest::LogsFrom { .. } => "logs",
            StreamRequest::HandOver { .. } => "migration",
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
            StreamRequest::DiskUse { .. } => "disk_use",
            StreamRequest::SaveImages { .. } => "save",
            StreamRequest::PullImages(_) => "pull",
            StreamRequest::PushImage(_) => "push",
            StreamRequest::MakeImage(_) => "make",
            StreamRequest::AskRegistry { .. } | StreamRequest::SearchRegistry(_) => "registry",
            StreamRequest::CollectImages { .. } => "collect",
            StreamRequest::BringImage(_) => "bring",
            StreamRequest::Volumes { .. }
            | StreamRequest::Backups { .. }
            | StreamRequest::NfsServer(_) => "volumes",
        }
    }

    /// The first version of the protocol that has it.
    pub const fn since(&self) -> u16 {
        match self {
            StreamRequest::Errand { errand: operation, .. }
            | StreamRequest::Visit { errand: operation, .. }
                if operation.is_offline_copy() =>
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

/// A request about the volumes in one folder of a datastore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeStreamRequest {
    /// Answered with [`super::FromNode::DiskUse`].
    Sizes(Vec<VolumeId>),
    /// Answered with `End` once nothing is left. Refused if the disk was written under a higher epoch.
    Remove { volume: VolumeId, epoch: Epoch },
    /// All that lie there: the encoded `Vec<Volume>` as `Output`, in pieces.
    Find,
    /// Has the volume's job done; asked again, it goes on. Told: [`super::FromNode::Progress`], then the encoded
    /// [`crate::JobReport`] as `Output`, and `End`. A cut stream ends it.
    Work { volume: Box<Volume>, holder: Option<(ContainerId, Epoch)> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedImage {
    pub id: ImageId,
    /// Has its layers.
    pub datastore: DatastoreId,
    /// `name:tag`, to be kept with it.
    pub tags: Vec<String>,
}

/// An order to transfer an image from one datastore to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageTransferOrder {
    pub image: ImageId,
    /// Who has it.
    pub endpoint: EndpointId,
    pub from: DatastoreId,
    pub to: DatastoreId,
    /// A host that reaches `from`, should the one that is asked not.
    pub host: HostId,
    /// Where that host takes streams.
    pub address: String,
}

/// An image that is made of another one, or of nothing, and one more layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecipe {
    pub datastore: DatastoreId,
    /// Whose image it will be.
    pub endpoint: EndpointId,
    /// The config document, whole but for the digest of the new layer, which is added to
    /// `rootfs.diff_ids`. The layers named there are on the datastore.
    pub document: String,
    pub references: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecRequest {
    /// Keep this for a start that follows.
    Create {
        epoch: Epoch,
        spec: Box<ExecSpec>,
    },
    /// Once. `attach`: output follows, and stdin is taken; else it is answered with `End` as soon as
    /// the process runs.
    Start {
        attach: bool,
        /// Rows and columns of its terminal, if the client knows them yet.
        size: Option<(u16, u16)>,
    },
    /// Answered with [`super::FromNode::Exec`].
    Inspect,
    Resize {
        rows: u16,
        columns: u16,
    },
    /// As `Start`, of one that was begun at another host, from where [`super::FromNode::Moved`] left it. Once for each `leg`.
    Follow {
        attach: bool,
        leg: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputFrom {
    /// The first byte of the run.
    Start,
    /// Only what is written from now on.
    Now,
    /// Where [`super::FromNode::Moved`] left it.
    Offset(u64),
}
