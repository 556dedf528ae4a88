//! An image's base disk: one squashfs file beside the image config.
//!
//! ```text
//!  layers ─► store: file data, as it arrives ─► finish: names, after the last layer ─► publish
//! ```
//!
//! Guarantees:
//! - A directory under an image's id is complete and durable.
//! - If several hosts or threads build the same image at once, one wins and all see a complete
//!   image.
//! - A failure leaves nothing behind.

use crate::LoadError;
use crate::config::ParsedImageConfig;
use crate::flatten::Flattened;
use crate::spool::spool_error;
use crate::staging::{StagingDirectory, settle};
use berth_model::{HostId, ImageId};
use berth_node_base::files::{read_bounded, write_durably};
use berth_node_datastore::Datastore;
use berth_node_squashfs::tree::{BYTES_MAX, NAMES_MAX, TreeError};
use berth_node_squashfs::{self as squashfs, Catalog, DataArea, Extent, StoreError};
use berth_tar::TarEntry;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const RECORD: &str = "image.json";
const CONFIG: &str = "config.json";
const BASE: &str = "base.squashfs";
/// Version of [`BaseDiskRecord`].
const FORMAT: u16 = 1;

/// Metadata stored beside the base disk.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseDiskRecord {
    format: u16,
    pub id: ImageId,
    /// Uncompressed bytes of all layers.
    pub size: u64,
}

/// Returns the record of an image whose base disk is already on the datastore. Also marks the image
/// as in use, which cancels a pending garbage collection.
pub fn find(datastore: &Datastore, image: ImageId) -> Option<BaseDiskRecord> {
    let directory = datastore.image(image);
    super::collect::keep(&directory);
    let record: BaseDiskRecord =
        serde_json::from_slice(&read_bounded(&directory.join(RECORD)).ok()?).ok()?;
    let is_complete =
        record.format == FORMAT && record.id == image && directory.join(BASE).is_file();
    is_complete.then_some(record)
}

/// Returns the config document of an image that is on the datastore.
pub fn document(datastore: &Datastore, image: ImageId) -> io::Result<Vec<u8>> {
    read_bounded(&datastore.image(image).join(CONFIG))
}

/// A base disk under construction. File data is written to it before the image that it will belong
/// to is known.
pub struct BaseDiskBuilder {
    pub datastore: Arc<Datastore>,
    pub host: HostId,
    draft: StagingDirectory,
    area: DataArea,
    /// Number of tar entries in all layers read so far. `string_bytes` counts the bytes of their
    /// paths, link targets and extended attributes.
    entries: AtomicUsize,
    string_bytes: AtomicUsize,
}

impl BaseDiskBuilder {
    pub fn create(datastore: Arc<Datastore>, host: HostId) -> Result<BaseDiskBuilder, LoadError> {
        let create = || {
            let draft = StagingDirectory::create(&datastore, host)?;
            let area = DataArea::new(File::create_new(draft.path.join(BASE))?);
            Ok((draft, area))
        };
        let (draft, area) = create().map_err(|error| spool_error(&datastore, error))?;
        let (entries, string_bytes) = (AtomicUsize::new(0), AtomicUsize::new(0));
        Ok(BaseDiskBuilder { datastore, host, draft, area, entries, string_bytes })
    }

    /// Creates a builder that writes its data to `file`.
    #[cfg(test)]
    pub fn on(
        datastore: Arc<Datastore>,
        host: HostId,
        file: &std::path::Path,
    ) -> Result<BaseDiskBuilder, LoadError> {
        let area = DataArea::new(File::options().write(true).open(file).unwrap());
        Ok(BaseDiskBuilder { area, ..BaseDiskBuilder::create(datastore, host)? })
    }

    /// Counts a layer's tar entry against the limits on the number of entries and on their metadata
    /// bytes. The limits exist because all entries stay in memory until the disk is built.
    pub fn count_entry(&self, entry: &TarEntry) -> Result<(), TreeError> {
        let string_bytes = entry.metadata_size();
        let entries = self.entries.fetch_add(1, Ordering::Relaxed);
        let before = self.string_bytes.fetch_add(string_bytes, Ordering::Relaxed);
        let fits = entries < NAMES_MAX && before + string_bytes <= BYTES_MAX;
        if fits { Ok(()) } else { Err(TreeError::TooMany) }
    }

    /// Stores the data of one file. May be called concurrently.
    pub fn store(&self, data: &mut impl Read, size: u64) -> Result<Extent, StoreError> {
        if size == 0 { Ok(Extent::default()) } else { self.area.store(data, size) }
    }

    /// Completes the disk as the base disk of the image that `image_config` describes. The file
    /// data of all the image's layers must already be on the disk.
    pub fn finish(
        &self,
        image_config: &ParsedImageConfig,
        flattened: &Flattened,
    ) -> Result<(), LoadError> {
        let catalog = Catalog::new(&flattened.tree, |source| flattened.extent(source))?;
        let record = BaseDiskRecord { format: FORMAT, id: image_config.id, size: flattened.size };
        let record = serde_json::to_vec_pretty(&record).unwrap_or_default();
        squashfs::finish(&self.area, catalog)
            .and_then(|()| {
                write_durably(&self.draft.path.join(CONFIG), image_config.document.as_bytes())
            })
            .and_then(|()| write_durably(&self.draft.path.join(RECORD), &record))
            .map_err(|error| spool_error(&self.datastore, error))
    }

    /// Moves the disk from staging to the image's directory on the datastore. The image's layers
    /// must be published first.
    pub fn publish(&self, image: ImageId) -> io::Result<()> {
        let directory = self.datastore.image(image);
        let is_complete = || find(&self.datastore, image).is_some();
        self.draft.publish(&self.datastore, &directory, is_complete)?;
        settle(&self.datastore, &directory)
    }
}
