//! An endpoint's images. The records are in the fleet, and the data is on datastores.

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
    /// The references as Docker shows them: `name:tag`, and `name@sha256:…` for the image's
    /// manifests in registries.
    pub references: BTreeSet<String>,
    pub config: ImageConfig,
    /// The verbatim config document. Its SHA-256 digest is the image ID.
    pub document: String,
    /// Uncompressed bytes of all layers.
    pub size: Bytes,
    /// The layers, starting with the bottom layer.
    pub layers: Vec<ImageLayer>,
    /// The datastores that hold the image's base disk and layers.
    pub datastores: BTreeSet<DatastoreId>,
    /// When a reference was last added to the image.
    pub tagged_at: Timestamp,
    /// The endpoint removed the image while container VMs still used it. The image is hidden, and
    /// is deleted with the last of those VMs.
    pub removed: bool,
    /// `meta.endpoint` is the endpoint that loaded the image. No other endpoint can see the image.
    pub meta: Meta,
}

impl Image {
    /// Returns the `name:tag` references. A dangling image has none.
    pub fn tags(&self) -> impl Iterator<Item = &String> {
        self.references.iter().filter(|reference| !is_digest(reference))
    }

    /// Returns the `name@sha256:…` references.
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
    /// The layer's uncompressed size.
    pub size: Bytes,
}

/// The part of an image's config that determines how its containers run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    pub architecture: String,
    pub os: String,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// Environment variables, as `NAME=value`.
    pub environment: Vec<String>,
    pub user: String,
    pub working_directory: String,
    /// Absolute paths declared by VOLUME.
    pub volumes: Vec<String>,
    /// Entries such as `6379/tcp`.
    pub exposed_ports: Vec<String>,
    pub labels: std::collections::BTreeMap<String, String>,
    pub stop_signal: Option<String>,
}
