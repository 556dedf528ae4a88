//! Merges layers into one tree, applying each layer's whiteouts to the layers below.

use crate::layers::ReadLayer;
use crate::{LoadError, LoadObserver};
use berth_node_squashfs::Extent;
use berth_node_squashfs::tree::{InodeSource, Tree};
use std::sync::Arc;

/// An image's merged file tree, ready to be written to a base disk that holds the data of its
/// layers.
#[derive(Default)]
pub struct Flattened {
    pub tree: Tree,
    layers: Vec<Arc<ReadLayer>>,
    /// Uncompressed bytes of all layers.
    pub size: u64,
}

impl Flattened {
    /// Applies a layer on top of the previous layers. Checks for cancellation, because a crafted
    /// image can make this slow.
    pub fn lay(&mut self, layer: Arc<ReadLayer>, observer: &LoadObserver) -> Result<(), LoadError> {
        let number = self.layers.len();
        for (ordinal, entry) in layer.entries.iter().enumerate() {
            observer.check_cancelled()?;
            let source = InodeSource { layer: number, ordinal: ordinal as u64 };
            let refused = |source| LoadError::Tree { layer: layer.label.name.clone(), source };
            self.tree.lay(entry.clone(), source).map_err(refused)?;
        }
        self.size += layer.layer.record.size.0;
        self.layers.push(layer);
        Ok(())
    }

    /// Returns the location of a file's data in the base disk.
    pub fn extent(&self, source: InodeSource) -> Option<&Extent> {
        self.layers.get(source.layer)?.extents.get(usize::try_from(source.ordinal).ok()?)
    }
}
