//! Streams, for data that bypasses the replicated log: attach, container logs, image loads and
//! signals. The replica that serves a client connects to the node's stream listener and sends a
//! request. The node accepts or refuses it. Frames then flow in both directions until one side ends
//! the stream.
//!
//! A stream that ends without `FromNode::End` was interrupted. The client must then get an error,
//! never a false success.
//!
//! A new request variant goes at the end of its enum and needs a new protocol version. It is not
//! sent to a node with a lower version.
//!
//! The requests are in `request`. This file has the frames that follow a request.

mod request;

pub use request::{
    DiskRequest, ExecRequest, ImageRecipe, ImageTransferOrder, OutputFrom, SavedImage,
    StreamRequest, VolumeStreamRequest,
};

use crate::container::exec::ExecState;
use crate::container::health::HealthReport;
use crate::guest::StartFailure;
use crate::ids::{BlobDigest, ContainerId, DatastoreId, ExecId, HostId, ImageId};
use crate::image::registry::{Distribution, FoundRepository, LayerStep, RegistryErrorKind};
use crate::image::{ImageConfig, ImageLayer};
use crate::units::Bytes;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::in_stream::*;

/// The range of protocol versions that this build supports.
pub const PROTOCOL_MIN: u16 = 4;
pub const PROTOCOL_MAX: u16 = 9;

/// Maximum frame size in either direction, in bytes. Data is sent in chunks of at most 256 KiB.
pub const MESSAGE_MAX: usize = 8 << 20;
pub const DATA_MAX: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToNode {
    Request(StreamRequest),
    /// Stdin data of an attach, or the next chunk of an archive.
    Data(#[serde(with = "bytes")] Vec<u8>),
    /// End of the data. For an attach, this closes stdin.
    Eof,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromNode {
    Accepted,
    Refused(StreamRefusal),
    Output {
        stream: OutputStream,
        time_ns: u64,
        #[serde(with = "bytes")]
        data: Vec<u8>,
    },
    /// Progress of an image load.
    Progress {
        layer: String,
        current: Bytes,
        total: Bytes,
    },
    /// An image is complete and verified on the datastore. The caller records it in the fleet.
    Loaded(Box<LoadedImage>),
    Stats(Box<Sample>),
    Exec(Box<ExecState>),
    Health(Box<HealthReport>),
    /// The disk space used by each container or volume that the request listed, in the same order.
    DiskUse(Vec<Bytes>),
    /// An exec process failed to start, with Docker's error text. This frame ends the stream.
    NotStarted(StartFailure),
    /// Progress of a layer in a pull or push. `layer` is a prefix of the layer's digest.
    Layer {
        layer: String,
        step: LayerStep,
    },
    /// The registry has an image for this tag or digest. Progress of its layers follows.
    Pulling {
        tag: String,
    },
    /// The image has been pushed completely.
    Pushed {
        digest: BlobDigest,
        size: Bytes,
    },
    Distribution(Box<Distribution>),
    /// The registry refused the request or was unreachable. `trouble` is the kind of error. This
    /// frame ends the stream.
    RegistryRefused {
        trouble: RegistryErrorKind,
        reason: String,
    },
    Collected {
        images: u64,
        bytes: Bytes,
    },
    /// The request completed successfully.
    End,
    /// The request failed, for this reason.
    Failed(String),
    /// Registry search results, in the registry's order.
    Found(Vec<FoundRepository>),
    /// The container's run has migrated to the host `to`, where its output continues at `offset` in
    /// its log.
    ///
    /// This frame ends the stream, except for an attach or an attached exec. On those streams, the
    /// requesting replica then stops sending, and the node replies with `Untaken` and `End`. For an
    /// exec, `offset` is instead the migration count to pass as `leg` in [`ExecRequest::Follow`].
    ///
    /// An exec request may get this frame instead of `Accepted`. An offset of 0 then means that the
    /// same request must be sent to the new host.
    Moved {
        to: HostId,
        offset: u64,
    },
    /// Hands back a frame of client input that did not reach the container before it migrated to
    /// another host. Such frames are returned in their original order.
    Untaken(Box<ToNode>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputStream {
    Stdout,
    Stderr,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StreamRefusal {
    #[error("container VM {0} does not run on this host")]
    NotHere(ContainerId),
    #[error("container VM {0} runs under a different epoch")]
    OtherEpoch(ContainerId),
    #[error("container VM {0} was started without stdin")]
    NoStdin(ContainerId),
    #[error("No such exec instance: {0}")]
    NoSuchExec(ExecId),
    #[error("exec {0} has already been started")]
    ExecStarted(ExecId),
    #[error("this host cannot reach {0}")]
    DatastoreUnreachable(DatastoreId),
    #[error("the host has too many open streams; close some, or retry later")]
    TooMany,
    #[error("{0}")]
    Other(String),
    #[error(
        "the host does not know scheduler {0} as a member of the cell yet; retry shortly, or use \
         another scheduler"
    )]
    UnknownScheduler(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedImage {
    pub id: ImageId,
    pub references: Vec<String>,
    pub config: ImageConfig,
    pub document: String,
    pub size: Bytes,
    /// The layers, starting with the bottom layer.
    pub layers: Vec<ImageLayer>,
}

/// A sample of a container VM's resource usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// CPU time of the container's processes since it started.
    pub cpu_ns: u64,
    pub memory: Bytes,
    pub memory_limit: Bytes,
    pub processes: u64,
    pub disk_read: Bytes,
    pub disk_written: Bytes,
    pub received: Bytes,
    pub sent: Bytes,
    pub received_packets: u64,
    pub sent_packets: u64,
    /// The part of `cpu_ns` that was spent in user mode.
    pub cpu_user_ns: u64,
    /// Total time of all vCPUs since the guest booted, including idle time.
    pub machine_cpu_ns: u64,
    pub cpus: u32,
    /// The part of `memory` that is inactive page cache, and therefore reclaimable.
    pub memory_inactive_files: Bytes,
    /// Time of the sample by the guest's clock, in nanoseconds since 1970 UTC.
    pub time_ns: u64,
}

/// Serializes a byte vector in one copy. The encoding equals that of a sequence of bytes, but
/// avoids per-byte calls.
pub(crate) mod bytes {
    use serde::de::{Error, Visitor};
    use serde::{Deserializer, Serializer};
    use std::fmt;

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        struct BytesVisitor;
        impl Visitor<'_> for BytesVisitor {
            type Value = Vec<u8>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
                Ok(bytes.to_vec())
            }
            fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
                Ok(bytes)
            }
        }
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}
