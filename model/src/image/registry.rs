//! Registry operations that nodes perform, and their progress reports.
//!
//! Credentials never appear in `Debug` output or in commands. They are sent only in streams.

use crate::ids::{BlobDigest, DatastoreId, EndpointId, ImageId};
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The location of an image repository: a registry and a path in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    /// `docker.io`, or a host with an optional port.
    pub registry: String,
    /// The path in the registry, such as `library/busybox`.
    pub path: String,
    /// The name as Docker shows it, such as `busybox`. References are built from this name.
    pub name: String,
}

/// Credentials for a registry. An empty string means that the field was not provided.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub username: String,
    pub password: String,
    /// A refresh token that replaces the user name and password at the registry's token service.
    pub identity_token: String,
    /// A bearer token that is sent to the registry unchanged.
    pub registry_token: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullOrder {
    /// The datastore that receives the image.
    pub datastore: DatastoreId,
    /// The endpoint that will own the image.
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
    /// The datastore that holds the image's layers.
    pub datastore: DatastoreId,
    pub image: ImageId,
    pub repository: Repository,
    pub tag: String,
    /// Other repositories in the same registry that contain the image's layers. A push can ask the
    /// registry to reuse a layer from them instead of uploading it.
    pub related: Vec<String>,
    pub credentials: Credentials,
}

/// The progress of one layer in a pull or push.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerStep {
    /// The layer will be downloaded.
    Wanted,
    /// The layer is queued behind other transfers.
    Waiting,
    /// The layer already exists on the datastore or in the registry.
    Present,
    Downloading {
        current: Bytes,
        total: Bytes,
    },
    /// The connection broke, and the transfer is retried in `seconds`.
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
    /// The registry reused the layer from the named repository (a cross-repository blob mount), so
    /// it was not uploaded.
    Mounted(String),
}

/// A registry's descriptor and platforms for an image reference.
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
    /// Maximum number of results.
    pub limit: u32,
    pub credentials: Credentials,
}

/// One result of a registry search.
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
    /// The object does not exist in the registry, or is hidden from this client.
    Missing,
    /// The registry rejected the credentials.
    Unauthorized,
    /// The registry sent an unexpected response.
    Other,
    /// The requesting host cannot reach the registry.
    Unreachable,
}
