//! Streams, for data that bypasses the log: attach, logs, image loads and signals. The replica that
//! serves a client connects to the node's stream listener and sends a request. The node accepts or
//! refuses it. Frames then flow in both directions until one side ends the stream.
//!
//! A stream that ends without `FromNode::End` was interrupted. The client must then get an error,
//! never a false success.
//!
//! New requests go at the end and need a new protocol version. They are not sent to a node with a
//! lower version.
//!
//! The requests are in `request`. This file has the frames that follow.

mod request;

pub use request::{
    ExecRequest, ImageRecipe, ImageTransferOrder, OutputFrom, SavedImage, StreamRequest,
    VolumeStreamRequest,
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

/// Versions of this protocol that this build speaks.
pub const PROTOCOL_MIN: u16 = 4;
pub const PROTOCOL_MAX: u16 = 7;

/// Largest frame in either direction, in bytes; data comes in pieces of at most 256 KiB.
pub const MESSAGE_MAX: usize = 8 << 20;
pub const DATA_MAX: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToNode {
    Request(StreamRequest),
    /// Stdin of an attach, or the next piece of an archive.
    Data(#[serde(with = "bytes")] Vec<u8>),
    /// No more data will come. For an attach: stdin is closed.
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
    /// How a load goes on.
    Progress {
        layer: String,
        current: Bytes,
        total: Bytes,
    },
    /// An image is on the datastore, whole and checked; the caller records it in the fleet.
    Loaded(Box<LoadedImage>),
    Stats(Box<Sample>),
    Exec(Box<ExecState>),
    Health(Box<HealthReport>),
    /// In the order in which they were asked for.
    DiskUse(Vec<Bytes>),
    /// The process of an exec did not start, in Docker's words; the last of its stream.
    NotStarted(StartFailure),
    /// What becomes of a layer on its way from or to a registry; it is named by the first digits of
    /// its digest.
    Layer {
        layer: String,
        step: LayerStep,
    },
    /// The registry has the image of this tag or digest; its layers come next.
    Pulling {
        tag: String,
    },
    /// The registry has all of the image.
    Pushed {
        digest: BlobDigest,
        size: Bytes,
    },
    Distribution(Box<Distribution>),
    /// A registry, or the way to it, refuses; the last of its stream.
    RegistryRefused {
        trouble: RegistryErrorKind,
        reason: String,
    },
    Collected {
        images: u64,
        bytes: Bytes,
    },
    /// The stream did all that it was asked for.
    End,
    /// It did not, and why.
    Failed(String),
    /// In the registry's order.
    Found(Vec<FoundRepository>),
    /// The run goes on at another host, and its output at this offset of its log. The last of its stream, but for an
    /// attach: there the client closes its direction, and `Untaken` and `End` follow. So too for an attached exec,
    /// whose offset is the `leg` of [`ExecRequest::Follow`]. What is asked of an exec may be answered with it instead of
    /// `Accepted`; 0 then means that it is to be asked there as it was here.
    Moved {
        to: HostId,
        offset: u64,
    },
    /// What the client had sent and the run did not get, in its order.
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
    /// Lowest first.
    pub layers: Vec<ImageLayer>,
}

/// What a container VM uses, at one moment.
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
    /// Of `cpu_ns`, what was spent outside of the kernel.
    pub cpu_user_ns: u64,
    /// Time of all virtual CPUs since the guest booted, idle or not.
    pub machine_cpu_ns: u64,
    pub cpus: u32,
    /// Of `memory`, files that were not used lately: it is free for the asking.
    pub memory_inactive_files: Bytes,
    /// By the guest's clock, nanoseconds since 1970 UTC.
    pub time_ns: u64,
}

/// Bytes in one piece. The encoding is that of a list of bytes, without the walk over each of them.
pub(crate) mod bytes {
    use serde::de::{Error, Visitor};
    use serde::{Deserializer, Serializer};
    use std::fmt;

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        struct Whole;
        impl Visitor<'_> for Whole {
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
        deserializer.deserialize_byte_buf(Whole)
    }
}
