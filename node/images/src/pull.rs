//! Pulls an image from a registry: the manifest, the config and the missing layers, then builds the
//! base disk.
//!
//! Guarantees:
//! - All content is verified against its digest.
//! - Three layers download at a time, and an interrupted download resumes.
//! - Layers are written to the base disk as they arrive, and layers already on the datastore are
//!   added concurrently.
//! - Concurrent pulls of one image by one endpoint share the work.
//! - A slow registry delays only the endpoint that uses it.
//! - An up-to-date image costs one HEAD request.

use super::base_disk::{self, BaseDiskBuilder};
use super::layers::{self, LayerLabel, ReadLayer, StoredLayer};
use super::recent_pulls::RecentPull;
use super::stream_worker::{BlockingTask, Intake};
use super::{
    CancelOnDrop, Inner, LoadError, LoadObserver, Loader, TenantImageView, assemble, blocking,
    collect, config, loaded,
};
use crate::registry::{self, Descriptor, Manifest, RegistryError, RegistrySession, SessionPurpose};
use berth_model::image::ImageLayer;
use berth_model::image::registry::{LayerStep, PullOrder, PullSelector};
use berth_model::stream::LoadedImage;
use berth_model::{BlobDigest, Bytes, LayerId};
use futures_util::{StreamExt as _, TryStreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum concurrent layer downloads per image, as in Docker Engine.
const CONCURRENT_DOWNLOADS: usize = 3;
/// Maximum number of consecutive failed attempts to download a layer without receiving new data.
const FAILURES_MAX: u32 = 5;
/// Size of the chunks in which downloaded data is written.
const CHUNK_SIZE: usize = 1 << 20;

/// Layers, keyed by their blob digest in the manifest.
type ByBlob = BTreeMap<BlobDigest, Arc<ReadLayer>>;

/// The config and layers of an image that exists on the datastore.
type StoredImage = (config::ParsedImageConfig, Vec<ImageLayer>);

/// A progress event of a pull or push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferEvent {
    /// The tag or digest was found on the registry, and the pull of its image starts.
    Pulling {
        tag: String,
    },
    Layer {
        layer: String,
        step: LayerStep,
    },
    Loaded(Box<LoadedImage>),
}

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Here(#[from] LoadError),
}

/// The receiver of transfer events.
#[derive(Clone)]
pub(super) struct TransferListener(pub mpsc::Sender<TransferEvent>);

impl TransferListener {
    /// Sends an event, waiting if the channel is full. Fails if the client has disconnected.
    pub async fn send_event(&self, event: TransferEvent) -> Result<(), LoadError> {
        self.0.send(event).await.map_err(|_| LoadError::Cancelled)
    }

    pub async fn layer(&self, layer: &str, step: LayerStep) -> Result<(), LoadError> {
        self.send_event(TransferEvent::Layer { layer: layer.to_owned(), step }).await
    }

    /// Sends a progress event, or drops it if the channel is full. A later event supersedes it.
    pub fn try_send_step(&self, layer: &str, step: LayerStep) {
        let _ = self.0.try_send(TransferEvent::Layer { layer: layer.to_owned(), step });
    }
}

impl Loader {
    /// Pulls the requested images. Dropping the future cancels the work, but images that are
    /// already loaded remain.
    pub async fn pull(
        &self,
        view: TenantImageView,
        order: PullOrder,
        events: mpsc::Sender<TransferEvent>,
    ) -> Result<(), TransferError> {
        let listener = TransferListener(events);
        let PullOrder { repository, wanted, credentials, .. } = order;
        let session = self.inner.registries.open(&repository, credentials, SessionPurpose::Pull)?;
        let name = &repository.name;
        let (separator, all) = match wanted {
            PullSelector::Digest(digest) => ('@', vec![digest.to_string()]),
            PullSelector::Tag(tag) => (':', vec![tag]),
            PullSelector::AllTags => (':', session.tags().await?),
        };
        for wanted in all {
            let (inner, reference) = (&self.inner, format!("{name}{separator}{wanted}"));
            let key = (view.endpoint, reference.clone());
            let pulling = TransferEvent::Pulling { tag: wanted.clone() };
            let (digest, (image_config, layers)) =
                match up_to_date(&session, &view, &wanted, inner.recent.get(&key)).await? {
                    Some(found) => listener.send_event(pulling).await.map(|()| found)?,
                    None => {
                        let found = session.manifest(&wanted).await?;
                        listener.send_event(pulling).await?;
                        (found.digest, inner.pull(&session, &view, &found, &listener).await?)
                    }
                };
            inner.recent.insert(key, RecentPull { digest, image: image_config.id });
            let mut references = vec![reference, format!("{name}@{digest}")];
            references.dedup();
            listener
                .send_event(TransferEvent::Loaded(Box::new(loaded(
                    image_config,
                    references,
                    layers,
                ))))
                .await?;
        }
        Ok(())
    }
}

/// Returns the digest and image from the previous pull of `wanted`, if the endpoint still has that
/// image and the registry's digest is unchanged.
async fn up_to_date(
    session: &RegistrySession,
    view: &TenantImageView,
    wanted: &str,
    last: Option<RecentPull>,
) -> Result<Option<(BlobDigest, StoredImage)>, TransferError> {
    let Some(RecentPull { digest, image }) = last else { return Ok(None) };
    if !session.is_unchanged(wanted, digest).await? {
        return Ok(None);
    }
    let view = view.clone();
    let lookup = move || {
        let image_config =
            config::describe(base_disk::document(&view.datastore, image).ok()?).ok()?;
        let layers = view.image(&image_config).filter(|_| image_config.id == image)?;
        Some((digest, (image_config, layers)))
    };
    Ok(blocking(move || Ok(lookup())).await?)
}

impl Inner {
    async fn pull(
        self: &Arc<Self>,
        session: &RegistrySession,
        view: &TenantImageView,
        found: &Manifest,
        listener: &TransferListener,
    ) -> Result<StoredImage, TransferError> {
        let image_config = config::describe(session.small_blob(&found.config).await?)?;
        let names: Vec<String> = found.layers.iter().map(|layer| layer.digest.short()).collect();
        let (stored_layers, _guard) = match find(view, &image_config).await? {
            Some(layers) => (Some(layers), None),
            None => {
                let lock = (view.datastore.id, image_config.id, Some(view.endpoint));
                let lock = self.build_locks.lock_async(lock).await;
                // Look for the image again, because the previous holder of the build lock may have
                // built it.
                (find(view, &image_config).await?, Some(lock))
            }
        };
        let layers = match stored_layers {
            Some(layers) => {
                for name in &names {
                    listener.layer(name, LayerStep::Present).await?;
                }
                layers
            }
            None => {
                let (on, host, ids) = (view.datastore.clone(), self.host, &image_config.layers);
                let directories = ids.iter().map(|id| on.layer(*id)).collect();
                let build = async {
                    let disk = Arc::new(blocking(move || BaseDiskBuilder::create(on, host)).await?);
                    let FetchedLayers { layers, new } =
                        self.fetch_all(session, view, &disk, ids, &found.layers, listener).await?;
                    let layers =
                        self.assemble_image(view, image_config.clone(), layers, disk).await?;
                    Ok::<_, TransferError>((layers, new))
                };
                let (layers, new) = collect::keeping(directories, build).await?;
                for name in &new {
                    listener.layer(name, LayerStep::Pulled).await?;
                }
                layers
            }
        };
        Ok((image_config, layers))
    }

    /// Gets all layers of an image: from the datastore if the endpoint already has them, and
    /// otherwise from the registry.
    async fn fetch_all(
        &self,
        session: &RegistrySession,
        view: &TenantImageView,
        disk: &Arc<BaseDiskBuilder>,
        ids: &[LayerId],
        layers: &[Descriptor],
        listener: &TransferListener,
    ) -> Result<FetchedLayers, TransferError> {
        let (mut stored, mut wanted) = (BTreeMap::new(), Vec::new());
        // An image may list the same layer several times.
        let mut requested = BTreeSet::new();
        let (on, ids) = (view.clone(), ids.to_vec());
        let lookup = move || Ok(ids.iter().map(|id| on.layer(*id)).collect::<Vec<_>>());
        let mut stored_layers = blocking(lookup).await?.into_iter();
        for layer in layers {
            let short = layer.digest.short();
            let label = LayerLabel { name: layer.digest.to_string(), short: short.clone() };
            let known = stored_layers.next().flatten();
            let step = if known.is_some() { LayerStep::Present } else { LayerStep::Wanted };
            listener.layer(&short, step).await?;
            if let Some(known) = known {
                stored.insert(layer.digest, (known, label));
            } else if requested.insert(layer.digest) {
                wanted.push((layer, label));
                if wanted.len() > CONCURRENT_DOWNLOADS {
                    listener.layer(&short, LayerStep::Waiting).await?;
                }
            }
        }
        let new = wanted.iter().map(|(_, label)| label.short.clone()).collect();
        let reread_task = self.reread(stored, disk)?;
        let fetched = wanted.into_iter().map(|(layer, label)| async move {
            let fetched = self.fetch(session, disk, layer, label, listener).await?;
            Ok::<_, TransferError>((layer.digest, Arc::new(fetched)))
        });
        let fetched = futures_util::stream::iter(fetched)
            .buffer_unordered(CONCURRENT_DOWNLOADS)
            .try_collect();
        let mut all: ByBlob = fetched.await?;
        all.extend(reread_task.finish().await?);
        let layers = layers.iter().filter_map(|layer| all.get(&layer.digest).cloned()).collect();
        Ok(FetchedLayers { layers, new })
    }

    /// Starts a task that writes already stored layers to the base disk while the other layers
    /// download.
    fn reread(
        &self,
        stored: BTreeMap<BlobDigest, (StoredLayer, LayerLabel)>,
        disk: &Arc<BaseDiskBuilder>,
    ) -> Result<BlockingTask<ByBlob>, LoadError> {
        let (limit, disk) = (self.limit, disk.clone());
        BlockingTask::begin(move |observer| {
            let read = |(digest, (layer, label))| {
                let layer = layers::reread(layer, label, limit, &disk, observer)?;
                Ok((digest, Arc::new(layer)))
            };
            stored.into_iter().map(read).collect()
        })
    }

    async fn fetch(
        &self,
        session: &RegistrySession,
        disk: &Arc<BaseDiskBuilder>,
        wanted: &Descriptor,
        label: LayerLabel,
        listener: &TransferListener,
    ) -> Result<ReadLayer, TransferError> {
        if wanted.size > self.limit {
            return Err(LoadError::TooLarge { limit: self.limit }.into());
        }
        let short = label.short.clone();
        let (limit, disk, digest) = (self.limit, disk.clone(), wanted.digest);
        let intake = Intake::begin(move |feed, observer| {
            layers::take(feed, Some(digest), label, limit, &disk, observer)
        })?;
        let mut download = Download { intake: Some(intake), received: 0 };
        let mut failures = 0;
        loop {
            let before = download.received;
            match download.receive(session, wanted, &short, listener).await {
                Ok(()) => break,
                Err(TransferError::Registry(error))
                    if error.is_transient() && failures < FAILURES_MAX =>
                {
                    failures = if download.received > before { 1 } else { failures + 1 };
                    let seconds = error.retry_after().map_or(1 << failures, |wait| wait.as_secs());
                    tracing::info!(layer = short, %error, seconds,
                        "layer download failed; retrying");
                    listener.layer(&short, LayerStep::Retrying { seconds }).await?;
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                }
                Err(error) => return Err(error),
            }
        }
        listener.layer(&short, LayerStep::Verifying).await?;
        self.metrics.registry_received.inc_by(download.received);
        let layer = download.intake.ok_or(LoadError::Cancelled)?.finish().await?;
        listener.layer(&short, LayerStep::Downloaded).await?;
        // Report the extraction as complete at once, because the layer was extracted during the
        // download.
        let all = layer.layer.record.size;
        listener.try_send_step(&short, LayerStep::Extracting { current: all, total: all });
        Ok(layer)
    }

    /// Builds and publishes the image from its layers. Needs no registry access.
    async fn assemble_image(
        self: &Arc<Self>,
        view: &TenantImageView,
        image_config: config::ParsedImageConfig,
        layers: Vec<Arc<ReadLayer>>,
        disk: Arc<BaseDiskBuilder>,
    ) -> Result<Vec<ImageLayer>, TransferError> {
        let _slot = self.pull_slots.acquire().await.map_err(|_| LoadError::Cancelled)?;
        let cancelled = CancelOnDrop::default();
        let (flag, view, build_locks) =
            (cancelled.flag.clone(), view.clone(), self.build_locks.clone());
        let work = move || {
            let observer = LoadObserver::without_progress(flag);
            let _guard = build_locks.lock((view.datastore.id, image_config.id, None), &observer)?;
            assemble(&view, &image_config, layers, &disk, &observer)
        };
        Ok(blocking(work).await?)
    }
}

/// Returns the image's layers if the endpoint has the image. Runs on a blocking thread, because a
/// datastore may be slow.
async fn find(
    view: &TenantImageView,
    image_config: &config::ParsedImageConfig,
) -> Result<Option<Vec<ImageLayer>>, LoadError> {
    let (view, image_config) = (view.clone(), image_config.clone());
    blocking(move || Ok(view.image(&image_config))).await
}

/// All layers of an image, lowest first, and the labels of the downloaded layers.
struct FetchedLayers {
    layers: Vec<Arc<ReadLayer>>,
    new: Vec<String>,
}

/// A layer download in progress. `intake` feeds the worker that stores the layer, and is `None`
/// after that worker has failed.
struct Download {
    intake: Option<Intake<ReadLayer>>,
    received: u64,
}

impl Download {
    /// Downloads the rest of the layer, resuming after the bytes already received.
    async fn receive(
        &mut self,
        session: &RegistrySession,
        wanted: &Descriptor,
        short: &str,
        listener: &TransferListener,
    ) -> Result<(), TransferError> {
        let offset = self.received;
        if offset == wanted.size && offset > 0 {
            return Ok(());
        }
        let (mut response, start) = session.blob(wanted.digest, offset).await?;
        // Number of bytes to skip if the registry ignored the range request and resends the whole
        // blob.
        let mut to_skip = offset - start;
        let mut chunk: Vec<u8> = Vec::with_capacity(CHUNK_SIZE);
        loop {
            let result = registry::chunk(&mut response).await;
            let finished = !matches!(result, Ok(Some(_)));
            if let Ok(Some(bytes)) = &result {
                let skipped = to_skip.min(bytes.len() as u64);
                to_skip -= skipped;
                chunk.extend_from_slice(&bytes[usize::try_from(skipped).unwrap_or(bytes.len())..]);
            }
            if chunk.len() >= CHUNK_SIZE || finished {
                self.write(std::mem::take(&mut chunk), wanted.size).await?;
                let (current, total) = (Bytes(self.received), Bytes(wanted.size));
                listener.try_send_step(short, LayerStep::Downloading { current, total });
            }
            if result?.is_none() {
                return Ok(());
            }
        }
    }

    async fn write(&mut self, chunk: Vec<u8>, size_max: u64) -> Result<(), TransferError> {
        let intake = self.intake.take().ok_or(LoadError::Cancelled)?;
        self.received += chunk.len() as u64;
        if self.received > size_max {
            let reason = "a layer is larger than the size in its manifest".to_owned();
            return Err(RegistryError::Answer(reason).into());
        }
        self.intake = Some(intake.push(chunk).await?);
        Ok(())
    }
}
