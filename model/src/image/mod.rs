//! Images as an endpoint sees them: records in the fleet, bytes on datastores.

pub mod reference;
pub mod registry;

use crate::ids::{DatastoreId, ImageId, LayerId};
use crate::meta::Meta;
use crate::units::{Bytes, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub id: ImageId,
    /// `name:tag`, and `name@sha256:…` of manifests that stand for it in registries, as Docker shows
    /// them.
    pub references: BTreeSet<String>,
    pub config: ImageConfig,
    /// The config document to the letter: its SHA-256 is the id.
    pub document: String,
    /// Uncompressed bytes of all layers.
    pub size: Bytes,
    /// Lowest first.
    pub layers: Vec<ImageLayer>,
    /// Datastores that hold its base disk and its layers.
    pub datastores: BTreeSet<DatastoreId>,
    /// When a reference was last given to it.
    pub tagged_at: Timestamp,
    /// Its endpoint removed it while there were container VMs of it: nobody sees it any more, and it
    /// goes with the last of them.
    pub removed: bool,
    /// The endpoint in `meta` is the one that loaded it; no other sees it.
    pub meta: Meta,
}

impl Image {
    /// `name:tag`; none for a dangling image.
    pub fn tags(&self) -> impl Iterator<Item = &String> {
        self.references.iter().filter(|reference| !is_digest(reference))
    }

    /// `name@sha256:…`.
    pub fn digests(&self) -> impl Iterator<Item = &String> {
        self.references.iter().filter(|reference| is_digest(reference))
    }
}

/// Whether a reference names a manifest by its digest, and not by a tag.
pub fn is_digest(reference: &str) -> bool {
    reference.contains('@')
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageLayer {
    pub id: LayerId,
    /// Uncompressed bytes.
    pub size: Bytes,
}

/// The part of an image's config that decides how its containers run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    pub architecture: String,
    pub os: String,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// `NAME=value`.
    pub environment: Vec<String>,
    pub user: String,
    pub working_directory: String,
    /// Absolute paths declared by VOLUME.
    pub volumes: Vec<String>,
    /// `6379/tcp`.
    pub exposed_ports: Vec<String>,
    pub labels: std::collections::BTreeMap<String, String>,
    pub stop_signal: Option<String>,
}
