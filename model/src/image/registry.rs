//! Registry operations that nodes perform, and their progress reports.
//!
//! Credentials never appear in `Debug` output or in commands. They are sent only in streams.

use crate::ids::{BlobDigest, DatastoreId, EndpointId, ImageId};
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Where images of one name are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    /// `docker.io`, or a host with or without a port.
    pub registry: String,
    /// `library/busybox`.
    pub path: String,
    /// The name as Docker shows it, from which references are made: `busybox`.
    pub name: String,
}

/// How a registry is to know its client; empty fields are not given.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub username: String,
    pub password: String,
    /// Stands for name and password where tokens are given out.
    pub identity_token: String,
    /// Is shown as it is.
    pub registry_token: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullOrder {
    /// Where the image is to be.
    pub datastore: DatastoreId,
    /// Whose image it will be.
    pub endpoint: EndpointId,
    pub repository: Repository,
    pub wanted: PullSelector,
    pub credentials: Credentials,
}

/// Selects the images to pull from a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullSelector {
    Tag(String),
    Digest(BlobDigest),
    AllTags,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushOrder {
    /// Has the image's layers.
    pub datastore: DatastoreId,
    pub image: ImageId,
    pub repository: Repository,
    pub tag: String,
    /// Other repositories of the same registry that have the image's layers.
    pub related: Vec<String>,
    pub credentials: Credentials,
}

/// What becomes of one layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerStep {
    /// It will be downloaded.
    Wanted,
    /// Its turn has not come.
    Waiting,
    /// It is on the datastore, or in the registry.
    Present,
    Downloading {
        current: Bytes,
        total: Bytes,
    },
    /// After a connection broke: seconds until it goes on.
    Retrying {
        seconds: u64,
    },
    Verifying,
    Downloaded,
    Extracting {
        current: Bytes,
        total: Bytes,
    },
    Pulled,
    Preparing,
    Pushing {
        current: Bytes,
        total: Bytes,
    },
    Pushed,
    /// The registry took it from this repository of its own.
    Mounted(String),
}

/// What a registry has under a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distribution {
    pub media_type: String,
    pub digest: BlobDigest,
    pub size: Bytes,
    pub platforms: Vec<Platform>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    pub architecture: String,
    pub os: String,
    pub variant: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchOrder {
    pub registry: String,
    pub term: String,
    /// The most that are to be found.
    pub limit: u32,
    pub credentials: Credentials,
}

/// One that a registry finds for a term.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundRepository {
    pub name: String,
    pub description: String,
    pub stars: u64,
    pub official: bool,
}

/// The kind of a registry error, for choosing an HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryErrorKind {
    /// The registry has no such thing, or hides it from this client.
    Missing,
    /// It does not take these credentials.
    Unauthorized,
    /// It answers what it should not.
    Other,
    /// The host that asked does not get through to it.
    Unreachable,
}
