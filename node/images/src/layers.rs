//! Layer storage. Each layer is stored once, as received, under the digest of its uncompressed
//! contents.
//!
//! ```text
//!  archive or registry ─► take: store, unpack, hash, write the file's data  ─► ReadLayer
//!                               (staging)                                        │ publish
//!                                 <datastore>/layers/<diff id>/{blob, layer.json} ◄┘
//! ```
//!
//! A stored layer is complete and matches its name, so an image can be saved and pushed bit for
//! bit.
//!
//! References are not tracked here. The image configs on the datastore list the layers in use.

use super::base_disk::BaseDiskBuilder;
use super::compression::CompressionFormat;
use super::spool::{SpoolSection, anonymous_file, spool_error};
use super::staging::{StagingDirectory, settle};
use super::{LoadError, LoadObserver, gzip};
use berth_model::{BlobDigest, Bytes, LayerId};
use berth_node_base::files::{read_bounded, write_durably};
use berth_node_datastore::Datastore;
use berth_node_squashfs::{Extent, StoreError, start_writing};
use berth_tar::{TarEntry, TarError, TarStream};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write as _};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;

const BLOB: &str = "blob";
const RECORD: &str = "layer.json";
/// File that caches the digest and size of a non-gzip layer after gzip compression.
const GZIP_DIGEST_CACHE: &str = "packed.json";
/// Version of [`LayerRecord`].
const FORMAT: u16 = 1;
const BUFFER: usize = 256 << 10;
/// Number of bytes written to a layer's blob file after which their writeback to disk is started.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// Metadata stored beside the blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRecord {
    format: u16,
    pub id: LayerId,
    /// Uncompressed size of the layer.
    pub size: Bytes,
    /// Digest of the blob as stored.
    pub digest: BlobDigest,
    pub blob_size: u64,
    pub packing: CompressionFormat,
}

/// A layer that is on the datastore or in staging.
#[derive(Clone, Debug)]
pub struct StoredLayer {
    pub record: LayerRecord,
    path: PathBuf,
}

impl StoredLayer {
    /// Looks up a complete layer on the datastore. Also marks it as in use, which cancels a pending
    /// garbage collection.
    pub fn find(datastore: &Datastore, id: LayerId) -> Option<StoredLayer> {
        let directory = datastore.layer(id);
        super::collect::keep(&directory);
        let record = read_bounded(&directory.join(RECORD)).ok()?;
        let record: LayerRecord = serde_json::from_slice(&record).ok()?;
        let path = directory.join(BLOB);
        let is_complete = record.format == FORMAT && record.id == id && path.is_file();
        is_complete.then_some(StoredLayer { record, path })
    }

    /// Marks the layer as in use, which cancels a pending garbage collection.
    pub fn keep(&self) {
        self.path.parent().into_iter().for_each(super::collect::keep);
    }

    /// Opens the layer as an uncompressed tar stream.
    pub fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        Ok(self.record.packing.unpack(File::open(&self.path)?))
    }

    /// Opens the blob as it was received.
    pub fn open_blob(&self) -> io::Result<File> {
        File::open(&self.path)
    }

    /// Whether the blob's contents differ from its recorded digest.
    fn is_damaged(&self) -> bool {
        let mut digesting = Digesting { sink: io::sink(), hash: Sha256::new(), count: 0 };
        let read = self.open_blob().and_then(|mut blob| io::copy(&mut blob, &mut digesting));
        let digest = BlobDigest::from_bytes(digesting.hash.finalize().into());
        read.is_ok() && digest != self.record.digest
    }

    /// Returns the digest and size of the gzip-compressed layer (see [`Self::packed`]), if they are
    /// known without compressing it.
    pub fn known_packed(&self) -> Option<(BlobDigest, u64)> {
        if self.record.packing == CompressionFormat::Gzip {
            return Some((self.record.digest, self.record.blob_size));
        }
        serde_json::from_slice(&read_bounded(&self.path.with_file_name(GZIP_DIGEST_CACHE)).ok()?)
            .ok()
    }

    /// Returns the gzip-compressed layer for a registry. A gzip blob is returned as received. Any
    /// other blob is compressed deterministically.
    pub fn packed(&self, datastore: &Datastore) -> Result<(SpoolSection, BlobDigest), LoadError> {
        let datastore_error = |error| spool_error(datastore, error);
        if self.record.packing == CompressionFormat::Gzip {
            let file = File::open(&self.path).map_err(datastore_error)?;
            let section = SpoolSection::of(Arc::new(file), self.record.blob_size);
            return Ok((section, self.record.digest));
        }
        let pack = || {
            let packed = anonymous_file(&datastore.spool())?;
            let mut sink = Digesting { sink: packed, hash: Sha256::new(), count: 0 };
            let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
            gzip::pack(self.open()?, &mut sink, threads)?;
            Ok(sink)
        };
        let Digesting { sink, hash, count } = pack().map_err(datastore_error)?;
        let digest = BlobDigest::from_bytes(hash.finalize().into());
        let known = serde_json::to_vec(&(digest, count)).unwrap_or_default();
        // The file only caches the compressed layer's digest and size, so a failed write is not
        // fatal.
        if let Err(error) = fs::write(self.path.with_file_name(GZIP_DIGEST_CACHE), known) {
            tracing::debug!(%error, "cannot cache the compressed digest of a layer");
        }
        Ok((SpoolSection::of(Arc::new(sink), count), digest))
    }
}

/// A writer that hashes and counts its data.
struct Digesting<W> {
    sink: W,
    hash: Sha256,
    count: u64,
}

impl<W: io::Write> io::Write for Digesting<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.sink.write(bytes)?;
        self.hash.update(&bytes[..count]);
        self.count += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sink.flush()
    }
}

/// The names of a layer in errors and in progress reports.
#[derive(Clone, Debug)]
pub struct LayerLabel {
    pub name: String,
    pub short: String,
}

/// A layer that has been read completely, with its file data written to a base disk.
pub struct ReadLayer {
    pub label: LayerLabel,
    pub layer: StoredLayer,
    pub entries: Vec<TarEntry>,
    /// Location of each tar entry's data in the base disk. Empty for entries that are not files.
    pub extents: Vec<Extent>,
    /// The staging directory, if the layer has not been published yet.
    draft: Option<Arc<StagingDirectory>>,
}

/// Stores an incoming layer in staging while parsing it. `limit` bounds its uncompressed size in
/// bytes. `expected` is the digest that the blob must have.
pub fn take(
    mut from: impl Read + Send,
    expected: Option<BlobDigest>,
    label: LayerLabel,
    limit: u64,
    disk: &BaseDiskBuilder,
    observer: &LoadObserver,
) -> Result<ReadLayer, LoadError> {
    let datastore_error = |error| spool_error(&disk.datastore, error);
    let draft = StagingDirectory::create(&disk.datastore, disk.host).map_err(datastore_error)?;
    let path = draft.path.join(BLOB);
    let file = File::create_new(&path).map_err(datastore_error)?;
    let mut start = Vec::new();
    let prefix_read = from.by_ref().take(4).read_to_end(&mut start);
    prefix_read.map_err(|source| read_error(&label, source))?;
    let packing = CompressionFormat::of(&start);
    let source = io::Cursor::new(start).chain(from);
    // Hash the blob only if it is compressed or must be verified. An uncompressed blob's digest
    // equals the layer id, which is computed anyway.
    let hash = (packing != CompressionFormat::Plain || expected.is_some()).then(Sha256::new);
    let mut tee = TeeReader { source, file, hash, written: 0, writeback_offset: 0, failure: None };
    let read = LayerContent::read(packing.unpack(&mut tee), &label, limit, disk, observer);
    // Read the rest of the blob even after a parse error, so that its digest can be checked: a
    // mismatch is the more useful error.
    let rest = io::copy(&mut tee, &mut io::sink());
    if let Some(failure) = tee.failure {
        return Err(datastore_error(failure));
    }
    let digest = tee.hash.map(|hash| BlobDigest::from_bytes(hash.finalize().into()));
    if let (Ok(_), Some(expected)) = (&rest, expected.filter(|expected| digest != Some(*expected)))
    {
        return Err(LoadError::Digest { what: label.name, expected: expected.to_string() });
    }
    let LayerContent { id, size, entries, extents } = read?;
    rest.map_err(|source| read_error(&label, source))?;
    let digest = digest.unwrap_or_else(|| BlobDigest::from_bytes(*id.as_bytes()));
    let record = LayerRecord { format: FORMAT, id, size, digest, blob_size: tee.written, packing };
    let layer = StoredLayer { record, path };
    Ok(ReadLayer { label, layer, entries, extents, draft: Some(Arc::new(draft)) })
}

/// Reads a layer from the datastore into `disk`. A damaged layer is invalidated, so that it can be
/// loaded or pulled again.
pub fn reread(
    layer: StoredLayer,
    label: LayerLabel,
    limit: u64,
    disk: &BaseDiskBuilder,
    observer: &LoadObserver,
) -> Result<ReadLayer, LoadError> {
    let source = layer.open().map_err(|source| read_error(&label, source))?;
    let read = LayerContent::read(source, &label, limit, disk, observer);
    let damaged = match &read {
        Ok(content) => content.id != layer.record.id,
        Err(LoadError::Layer { .. } | LoadError::Tree { .. }) => layer.is_damaged(),
        Err(_) => false,
    };
    if damaged {
        // Delete the layer's record file. The layer then counts as missing, and the next load or
        // pull replaces it.
        if let Err(error) = fs::remove_file(layer.path.with_file_name(RECORD)) {
            tracing::warn!(layer = label.name, %error, "cannot invalidate a damaged layer");
        }
        return Err(LoadError::LayerDamaged(layer.record.id.short()));
    }
    let LayerContent { entries, extents, .. } = read?;
    Ok(ReadLayer { label, layer, entries, extents, draft: None })
}

fn read_error(label: &LayerLabel, source: io::Error) -> LoadError {
    LoadError::Io { what: format!("read layer `{}`", label.name), source }
}

impl ReadLayer {
    /// Reads this layer again, into another base disk.
    pub fn reread(
        &self,
        limit: u64,
        disk: &BaseDiskBuilder,
        observer: &LoadObserver,
    ) -> Result<ReadLayer, LoadError> {
        // The layer may have moved from staging to its final location since it was read.
        let found = StoredLayer::find(&disk.datastore, self.layer.record.id);
        let in_place = found.is_some();
        let layer = found.unwrap_or_else(|| self.layer.clone());
        let again = reread(layer, self.label.clone(), limit, disk, observer)?;
        let draft = if in_place { None } else { self.draft.clone() };
        Ok(ReadLayer { draft, ..again })
    }

    fn publish(&self, datastore: &Datastore) -> io::Result<()> {
        let Some(draft) = &self.draft else {
            return Ok(());
        };
        let record = serde_json::to_vec_pretty(&self.layer.record).unwrap_or_default();
        write_durably(&draft.path.join(RECORD), &record)?;
        File::open(draft.path.join(BLOB))?.sync_all()?;
        let id = self.layer.record.id;
        let is_complete = || StoredLayer::find(datastore, id).is_some();
        draft.publish(datastore, &datastore.layer(id), is_complete)
    }
}

/// Reads each distinct layer once, even if an image lists it several times.
pub fn each_once<K: Ord>(
    names: &[K],
    mut read: impl FnMut(&K) -> Result<Arc<ReadLayer>, LoadError>,
) -> Result<Vec<Arc<ReadLayer>>, LoadError> {
    let mut known: BTreeMap<&K, Arc<ReadLayer>> = BTreeMap::new();
    let mut layers = Vec::new();
    for name in names {
        let layer = match known.get(name) {
            Some(layer) => layer.clone(),
            None => read(name)?,
        };
        known.insert(name, layer.clone());
        layers.push(layer);
    }
    Ok(layers)
}

/// Moves staged layers to their final location.
pub fn publish(datastore: &Datastore, layers: &[Arc<ReadLayer>]) -> io::Result<()> {
    // An image may list the same layer several times.
    let fresh: BTreeMap<LayerId, &ReadLayer> = layers
        .iter()
        .filter(|layer| layer.draft.is_some())
        .map(|layer| (layer.layer.record.id, &**layer))
        .collect();
    fresh.values().try_for_each(|layer| layer.publish(datastore))?;
    fresh.last_key_value().map_or(Ok(()), |(id, _)| settle(datastore, &datastore.layer(*id)))
}

/// The parsed contents of a layer.
struct LayerContent {
    id: LayerId,
    size: Bytes,
    entries: Vec<TarEntry>,
    extents: Vec<Extent>,
}

impl LayerContent {
    /// Parses the uncompressed tar stream.
    fn read(
        source: impl Read,
        label: &LayerLabel,
        limit: u64,
        disk: &BaseDiskBuilder,
        observer: &LoadObserver,
    ) -> Result<LayerContent, LoadError> {
        let layer_error = |source| LoadError::Layer { layer: label.name.clone(), source };
        let hashing = Hashing { source, hash: Sha256::new(), count: 0, limit };
        let mut stream = TarStream::new(BufReader::with_capacity(BUFFER, hashing));
        let (mut entries, mut extents) = (Vec::new(), Vec::new());
        let mut unpacked_files = 0_u64;
        while let Some(mut entry) = stream.next_entry().map_err(layer_error)? {
            observer.check_cancelled()?;
            observer.progress(&label.short, entry.offset, entry.offset + entry.size);
            // Also check the sum of the file sizes against `limit`. It can exceed the archive's
            // size, because the holes of a sparse file take no space there.
            unpacked_files = unpacked_files.saturating_add(entry.size);
            if unpacked_files > limit {
                return Err(LoadError::TooLarge { limit });
            }
            let refused = |source| LoadError::Tree { layer: label.name.clone(), source };
            disk.count_entry(&entry).map_err(refused)?;
            let stored = disk.store(&mut stream, entry.size);
            extents.push(stored.map_err(|error| match error {
                StoreError::Read(source) => layer_error(TarError::Io(source)),
                StoreError::Write(source) => spool_error(&disk.datastore, source),
            })?);
            // An image must not set overlayfs's own extended attributes.
            entry.xattrs.retain(|(name, _)| {
                !name.starts_with(b"trusted.overlay.") && !name.starts_with(b"user.overlay.")
            });
            entries.push(entry);
        }
        // The layer's digest covers the whole tar stream, including the end-of-archive blocks and
        // any data after them.
        let hashing = stream.drain().map_err(layer_error)?.into_inner();
        let id = LayerId::from_bytes(hashing.hash.finalize().into());
        Ok(LayerContent { id, size: Bytes(hashing.count), entries, extents })
    }
}

/// A reader that also writes all data that it reads to the layer's blob file.
struct TeeReader<R> {
    source: R,
    file: File,
    hash: Option<Sha256>,
    written: u64,
    /// Offset in the blob file up to which writeback to disk has been started.
    writeback_offset: u64,
    failure: Option<io::Error>,
}

impl<R: Read> Read for TeeReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        if let Err(error) = self.file.write_all(&buffer[..count]) {
            self.failure = Some(error);
            return Err(io::Error::other("cannot write the layer to the datastore"));
        }
        self.hash.iter_mut().for_each(|hash| hash.update(&buffer[..count]));
        self.written += count as u64;
        if self.written - self.writeback_offset >= WRITEBACK_BYTES {
            start_writing(&self.file, self.writeback_offset, self.written - self.writeback_offset);
            self.writeback_offset = self.written;
        }
        Ok(count)
    }
}

/// A reader that hashes and counts its data.
struct Hashing<R> {
    source: R,
    hash: Sha256,
    count: u64,
    limit: u64,
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.hash.update(&buffer[..count]);
        self.count += count as u64;
        if self.count > self.limit {
            return Err(io::Error::other(
                "the unpacked size exceeds the node's limit (`limits.archive_mib`)",
            ));
        }
        Ok(count)
    }
}
