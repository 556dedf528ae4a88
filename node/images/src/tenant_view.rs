//! One endpoint's view of the images on a datastore. Storage is shared, but knowing a digest does
//! not grant access to its contents.
//!
//! A layer stored by another endpoint counts as missing until this endpoint has supplied all of its
//! bytes, from an archive or a registry. A forged manifest therefore cannot expose another tenant's
//! files.

use super::config::{self, ParsedImageConfig};
use super::layers::StoredLayer;
use super::{base_disk, spool};
use crate::LoadError;
use berth_model::image::ImageLayer;
use berth_model::{EndpointId, ImageId, LayerId};
use berth_node_datastore::Datastore;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

/// A datastore as seen by one endpoint.
#[derive(Clone)]
pub struct TenantImageView {
    pub datastore: Arc<Datastore>,
    pub endpoint: EndpointId,
}

impl TenantImageView {
    /// Returns the layer if it is on the datastore and this endpoint has access to it.
    pub fn layer(&self, id: LayerId) -> Option<StoredLayer> {
        StoredLayer::find(&self.datastore, id).filter(|_| self.access_marker(id).exists())
    }

    /// Returns the layers of an image, if the base disk exists and this endpoint has access to
    /// every layer.
    pub fn image(&self, image_config: &ParsedImageConfig) -> Option<Vec<ImageLayer>> {
        base_disk::find(&self.datastore, image_config.id)?;
        let layer = |id: &LayerId| {
            let found = self.layer(*id)?;
            Some(ImageLayer { id: *id, size: found.record.size })
        };
        image_config.layers.iter().map(layer).collect()
    }

    /// Whether an image is on the datastore, regardless of which endpoint stored it. If so, adds it
    /// to this endpoint's view. Use it only for images that the cell has recorded for the endpoint.
    pub fn take_over(&self, image: ImageId) -> Result<bool, LoadError> {
        if base_disk::find(&self.datastore, image).is_none() {
            return Ok(false);
        }
        let document = base_disk::document(&self.datastore, image)
            .map_err(|error| spool::spool_error(&self.datastore, error))?;
        let layer = |id: &LayerId| {
            let found = StoredLayer::find(&self.datastore, *id)?;
            Some(ImageLayer { id: *id, size: found.record.size })
        };
        let layers: Option<Vec<_>> = config::describe(document)?.layers.iter().map(layer).collect();
        let Some(layers) = layers else { return Ok(false) };
        self.admit(&layers).map(|()| true)
    }

    /// Grants the endpoint access to `layers`. The endpoint must have supplied their contents, and
    /// they must already be in their final location on the datastore.
    pub fn admit(&self, layers: &[ImageLayer]) -> Result<(), LoadError> {
        for layer in layers {
            File::create(self.access_marker(layer.id))
                .map_err(|error| spool::spool_error(&self.datastore, error))?;
        }
        Ok(())
    }

    fn access_marker(&self, id: LayerId) -> PathBuf {
        self.datastore.layer(id).join(format!("shown-by-{}", self.endpoint))
    }
}
