//! The image store: turns archives and registry pulls into layers and base disks.
//!
//! ```text
//!  archive ─► members ───────────┐                              ┌─► layers/<digest>/ ─► save, push
//!  registry ─► blobs ────────────┼─► layers: store, verify, ────┤
//!  commit, import ─► new layer ──┘   write file data            └─► squashfs: data
//!            config (id), all layers ─► flatten: tree ─► squashfs: names ─► images/<id>/<format>/
//! ```
//!
//! Guarantees:
//! - An image on a datastore is complete and verified.
//! - The base disk is written while the layers arrive. Only the names remain to be written after
//!   the last layer.
//! - An existing image is not built again, and no request waits for an unrelated download.
//! - A client that disconnects cancels its work.
//! - Blocking work runs off the actor threads.
//!
//! The caller records images in the fleet. `collect` deletes the images that the fleet no longer
//! needs.

mod archive;
mod base_disk;
mod build_locks;
mod collect;
mod compat;
mod compression;
mod config;
mod derived_image;
mod flatten;
mod gzip;
mod layers;
mod manifests;
mod pull;
mod push;
mod recent_pulls;
pub mod registry;
mod save;
mod spool;
mod staging;
mod stream_worker;
mod tenant_view;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod watcher;

pub use collect::{Collected, collect};
pub use derived_image::DerivedImage;
pub use pull::{TransferError, TransferEvent};
pub use save::{LayerEncoding, SavePlan, SaveSource as SavedFrom};
pub use staging::sweep;
pub use tenant_view::TenantImageView;

use crate::registry::Registries;
use archive::Archive;
use base_disk::BaseDiskBuilder;
use berth_metrics::IntGauge;
use berth_metrics::node::NodeMetrics;
use berth_model::image::ImageLayer;
use berth_model::stream::LoadedImage;
use berth_model::{Bytes, DatastoreId, HostId, ImageId};
use build_locks::{BuildGuard, BuildLocks};
use config::ParsedImageConfig;
use flatten::Flattened;
use layers::ReadLayer;
use manifests::ArchiveImage;
use recent_pulls::RecentPulls;
use std::io;
use std::sync::Arc;
use stream_worker::Intake;
use tokio::sync::{Semaphore, mpsc};
use watcher::{CancelOnDrop, LoadObserver};

/// The reason an archive or one of its images was rejected. The message and its causes are sent to
/// the client.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("the file is not an image archive")]
    Archive(#[source] berth_tar::TarError),
    #[error(
        "the archive contains neither manifest.json nor index.json; create it with `docker save`"
    )]
    NoManifest,
    #[error("the archive contains no image for linux/amd64")]
    NoImage,
    #[error("invalid archive: `{0}` is referenced but missing")]
    Missing(String),
    #[error("invalid archive: `{what}` {reason}")]
    Document { what: String, reason: String },
    #[error("`{what}` is corrupt: it does not have the digest {expected}")]
    Digest { what: String, expected: String },
    #[error(
        "invalid archive: image {image} declares {described} layers, but the archive has {found}"
    )]
    LayerCount { image: String, described: usize, found: usize },
    #[error("layer `{layer}` is corrupt")]
    Layer { layer: String, source: berth_tar::TarError },
    #[error("layer `{layer}` is invalid")]
    Tree { layer: String, source: berth_node_squashfs::tree::TreeError },
    #[error("`{0}` is not a valid image reference")]
    Reference(String),
    #[error("image {image} is for {platform}, but container VMs run linux/amd64")]
    Platform { image: String, platform: String },
    #[error("{what} is damaged: truncated or invalid {packing} data")]
    Packed {
        what: String,
        packing: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(
        "the archive is larger than the node's limit of {} (`limits.archive_mib`)",
        Bytes(*limit)
    )]
    TooLarge { limit: u64 },
    #[error("no space left on datastore `{datastore}`; free some space or use another datastore")]
    DatastoreFull { datastore: String },
    #[error("cannot build a base disk from the image")]
    Catalog(#[from] berth_node_squashfs::CatalogError),
    #[error("layer {0} on the datastore is damaged; load or pull the image again")]
    LayerDamaged(String),
    #[error("layer {0} of the image is not on the datastore; load or pull the image again")]
    LayerGone(String),
    #[error("the load was cancelled")]
    Cancelled,
    #[error("cannot {what}")]
    Io { what: String, source: io::Error },
}

/// Progress of an image load. `layer` is the short digest of a layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    pub layer: String,
    pub current: Bytes,
    pub total: Bytes,
}

/// The result of loading an archive. Images loaded before a failure remain.
#[derive(Debug)]
pub struct ArchiveOutcome {
    pub loaded: Vec<LoadedImage>,
    pub failure: Option<LoadError>,
}

/// Turns archives into base disks. Clones share the same concurrency limits.
#[derive(Clone)]
pub struct Loader {
    inner: Arc<Inner>,
}

struct Inner {
    host: HostId,
    /// Maximum size of one archive, in bytes.
    limit: u64,
    slots: Arc<Semaphore>,
    /// Limits the number of concurrent pulls from registries. Separate from `slots`, which limits
    /// archive loads, so that a tenant's archive loads cannot block pulls.
    pull_slots: Semaphore,
    build_locks: Arc<BuildLocks>,
    /// Locks for images that are being copied from other datastores.
    copy_locks: Arc<BuildLocks>,
    registries: Registries,
    recent: RecentPulls,
    metrics: NodeMetrics,
}

impl Loader {
    pub fn new(
        host: HostId,
        limits: &berth_node_base::limits::Limits,
        registries: Registries,
        metrics: NodeMetrics,
    ) -> Loader {
        let slots = Arc::new(Semaphore::new(limits.image_loads));
        let pull_slots = Semaphore::new(limits.image_loads);
        let limit = limits.archive_mib << 20;
        let (build_locks, copy_locks, recent) = Default::default();
        let inner = Inner {
            host,
            limit,
            slots,
            pull_slots,
            build_locks,
            copy_locks,
            registries,
            recent,
            metrics,
        };
        Loader { inner: Arc::new(inner) }
    }

    /// Waits for the exclusive right to copy `image` to `datastore`.
    pub async fn lock_for_copy(&self, datastore: DatastoreId, image: ImageId) -> BuildGuard {
        self.inner.copy_locks.lock_async((datastore, image, None)).await
    }

    pub fn registries(&self) -> &Registries {
        &self.inner.registries
    }

    /// Starts receiving an image archive, as sent by `docker load`.
    pub async fn begin(&self, view: TenantImageView) -> Result<IncomingArchive, LoadError> {
        let (datastore, host, limit) = (view.datastore.clone(), self.inner.host, self.inner.limit);
        let intake = Intake::begin(move |feed, observer| {
            let disk = BaseDiskBuilder::create(datastore, host)?;
            let archive = Archive::read(feed, limit, &disk, observer)?;
            Ok((archive, disk))
        })?;
        Ok(IncomingArchive { loader: self.clone(), view, intake, received: 0 })
    }
}

/// An archive that is parsed while it is received. Dropping it discards the data.
pub struct IncomingArchive {
    loader: Loader,
    view: TenantImageView,
    intake: Intake<(Archive, BaseDiskBuilder)>,
    received: u64,
}

impl IncomingArchive {
    pub async fn push(mut self, piece: Vec<u8>) -> Result<IncomingArchive, LoadError> {
        let limit = self.loader.inner.limit;
        self.received += piece.len() as u64;
        if self.received > limit {
            return Err(LoadError::TooLarge { limit });
        }
        self.intake = self.intake.push(piece).await?;
        Ok(self)
    }

    /// Like [`Self::finish_each`], but returns all images together.
    pub async fn finish(self, progress: mpsc::Sender<Progress>) -> ArchiveOutcome {
        let (image_sender, mut images) = mpsc::unbounded_channel();
        let failure = self.finish_each(progress, image_sender).await.err();
        let mut loaded = Vec::new();
        while let Some(image) = images.recv().await {
            loaded.push(image);
        }
        ArchiveOutcome { loaded, failure }
    }

    /// Completes the base disks after the whole archive has been received. Sends each image on
    /// `image_sender` as soon as it is complete, without blocking, so that the caller can record
    /// the image in the fleet before garbage collection deletes it. Progress updates are dropped if
    /// their receiver is slow. Dropping the future cancels the work.
    pub async fn finish_each(
        self,
        progress: mpsc::Sender<Progress>,
        image_sender: mpsc::UnboundedSender<LoadedImage>,
    ) -> Result<(), LoadError> {
        let IncomingArchive { loader, view, intake, .. } = self;
        let inner = loader.inner;
        let read = intake.finish().await;
        let (archive, disk) = read.inspect_err(|_| inner.metrics.image_load_ended(false))?;
        let slot = inner.slots.clone().acquire_owned().await;
        let slot = slot.map_err(|_| LoadError::Cancelled)?;
        let _running = ActiveLoadGuard::new(&inner.metrics);
        let timer = inner.metrics.image_load_seconds.start_timer();
        let cancelled = CancelOnDrop::default();
        let observer = LoadObserver::new(progress, cancelled.flag.clone());
        let work = inner.clone();
        let loaded = blocking(move || {
            // Move the permit for concurrent image loads into the blocking task, so that it is
            // released when the load ends, however slowly the client reads the result.
            let _slot = slot;
            work.load(&view, archive, disk, &observer, &image_sender)
        })
        .await;
        timer.observe_duration();
        inner.metrics.image_load_ended(loaded.is_ok());
        loaded
    }
}

/// Counts a load as active until it is dropped.
struct ActiveLoadGuard(IntGauge);

impl ActiveLoadGuard {
    fn new(metrics: &NodeMetrics) -> ActiveLoadGuard {
        metrics.image_loads_running.inc();
        ActiveLoadGuard(metrics.image_loads_running.clone())
    }
}

impl Drop for ActiveLoadGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Inner {
    fn load(
        &self,
        view: &TenantImageView,
        mut archive: Archive,
        disk: BaseDiskBuilder,
        observer: &LoadObserver,
        image_sender: &mpsc::UnboundedSender<LoadedImage>,
    ) -> Result<(), LoadError> {
        // The builder `disk` already holds the file data of every layer in the archive, but can
        // become the base disk of only one image. The first image that needs it takes it out of
        // this `Option`.
        let mut disk = Some(disk);
        for candidate in archive.candidates()? {
            let image = self.make(view, candidate, &mut archive, &mut disk, observer)?;
            image_sender.send(image).map_err(|_| LoadError::Cancelled)?;
        }
        Ok(())
    }

    fn make(
        &self,
        view: &TenantImageView,
        candidate: ArchiveImage,
        archive: &mut Archive,
        disk: &mut Option<BaseDiskBuilder>,
        observer: &LoadObserver,
    ) -> Result<LoadedImage, LoadError> {
        let image_config = config::describe(candidate.document)?;
        let _guard = self.build_locks.lock((view.datastore.id, image_config.id, None), observer)?;
        let layers = match view.image(&image_config) {
            Some(layers) => layers,
            None => {
                let (limit, names) = (self.limit, &candidate.layers);
                let fresh = disk.is_none();
                let disk = match disk.take() {
                    Some(disk) => disk,
                    None => BaseDiskBuilder::create(view.datastore.clone(), self.host)?,
                };
                let layer = |name: &String| {
                    let layer = archive.layer(name, limit, &disk, observer)?;
                    if !fresh {
                        return Ok(layer);
                    }
                    // An earlier image of this archive consumed the base disk builder that held
                    // this layer's file data, so read the layer again into the new builder.
                    layer.reread(limit, &disk, observer).map(Arc::new)
                };
                let layers = layers::each_once(names, layer)?;
                assemble(view, &image_config, layers, &disk, observer)?
            }
        };
        Ok(loaded(image_config, candidate.references, layers))
    }
}

/// Publishes an image that is missing or incomplete on the datastore. `layers` are ordered lowest
/// first, and their data is in `disk`.
fn assemble(
    view: &TenantImageView,
    image_config: &ParsedImageConfig,
    layers: Vec<Arc<ReadLayer>>,
    disk: &BaseDiskBuilder,
    observer: &LoadObserver,
) -> Result<Vec<ImageLayer>, LoadError> {
    if layers.len() != image_config.layers.len() {
        return Err(LoadError::LayerCount {
            image: image_config.id.short(),
            described: image_config.layers.len(),
            found: layers.len(),
        });
    }
    let mut flattened = Flattened::default();
    for (layer, id) in layers.iter().zip(&image_config.layers) {
        let record = &layer.layer.record;
        if record.id != *id {
            let (what, expected) = (layer.label.name.clone(), format!("sha256:{id}"));
            return Err(LoadError::Digest { what, expected });
        }
        observer.check_cancelled()?;
        observer.progress(&id.short(), record.size.0, record.size.0);
        flattened.lay(layer.clone(), observer)?;
    }
    let datastore = &*view.datastore;
    let missing = base_disk::find(datastore, image_config.id).is_none();
    if missing {
        disk.finish(image_config, &flattened)?;
    }
    // Publish the layers on the datastore before the image's base disk, so that an image is never
    // visible without its layers.
    layers::publish(datastore, &layers)
        .and_then(|()| if missing { disk.publish(image_config.id) } else { Ok(()) })
        .map_err(|error| spool::spool_error(datastore, error))?;
    let sizes = layers.iter().map(|layer| &layer.layer.record);
    let layers: Vec<_> =
        sizes.map(|record| ImageLayer { id: record.id, size: record.size }).collect();
    view.admit(&layers)?;
    Ok(layers)
}

fn loaded(
    image_config: ParsedImageConfig,
    references: Vec<String>,
    layers: Vec<ImageLayer>,
) -> LoadedImage {
    LoadedImage {
        id: image_config.id,
        references,
        config: image_config.config,
        document: image_config.document,
        size: Bytes(layers.iter().map(|layer| layer.size.0).sum()),
        layers,
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, LoadError> + Send + 'static,
) -> Result<T, LoadError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| {
        Err(LoadError::Io { what: "finish the load".into(), source: io::Error::other(panic) })
    })
}

#[cfg(test)]
mod error_tests;
#[cfg(test)]
mod layer_tests;
#[cfg(test)]
mod parsers;
#[cfg(test)]
mod platform_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transfer_tests;
