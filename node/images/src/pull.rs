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
use super::intake::{BlockingTask, Intake};
use super::layers::{self, LayerLabel, ReadLayer, StoredLayer};
use super::recent_pulls::RecentPull;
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
const AT_ONCE: usize = 3;
/// Maximum consecutive download failures without progress.
const FAILURES_MAX: u32 = 5;
/// Size of the chunks in which downloaded data is written.
const PIECE: usize = 1 << 20;

/// Layers, keyed by their blob digest in the manifest.
type ByBlob = BTreeMap<BlobDigest, Arc<ReadLayer>>;

/// An image that exists on the datastore.
type StoredImage = (config::ParsedImageConfig, Vec<ImageLayer>);

/// A progress event of a pull or push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferEvent {
    /// The registry has the image for this tag or digest.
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
    pub async fn tell(&self, told: TransferEvent) -> Result<(), LoadError> {
        self.0.send(told).await.map_err(|_| LoadError::Cancelled)
    }

    pub async fn layer(&self, layer: &str, step: LayerStep) -> Result<(), LoadError> {
        self.tell(TransferEvent::Layer { layer: layer.to_owned(), step }).await
    }

    /// Sends a progress event, or drops it if the channel is full. A later event supersedes it.
    pub fn mention(&self, layer: &str, step: LayerStep) {
        let _ = self.0.try_send(TransferEvent::Layer { layer: layer.to_owned(), step });
    }
}

impl Loader {
    /// Pulls the requested images. Dropping the future cancels the work, but images that are
    /// already loaded remain.
    pub async fn pull(
        &self,
        shelf: TenantImageView,
        order: PullOrder,
        told: mpsc::Sender<TransferEvent>,
    ) -> Result<(), TransferError> {
        let listener = TransferListener(told);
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
            let key = (shelf.endpoint, reference.clone());
            let pulling = TransferEvent::Pulling { tag: wanted.clone() };
            let (digest, (described, layers)) =
                match up_to_date(&session, &shelf, &wanted, inner.recent.get(&key)).await? {
                    Some(found) => listener.tell(pulling).await.map(|()| found)?,
                    None => {
                        let found = session.manifest(&wanted).await?;
                        listener.tell(pulling).await?;
                        (found.digest, inner.pull(&session, &shelf, &found, &listener).await?)
                    }
                };
            inner.recent.insert(key, RecentPull { digest, image: described.id });
            let mut references = vec![reference, format!("{name}@{digest}")];
            references.dedup();
            listener
                .tell(TransferEvent::Loaded(Box::new(loaded(described, references, layers))))
                .await?;
        }
        Ok(())
    }
}

/// Returns the result of the last pull, if the endpoint still has the image and the registry has
/// nothing newer.
async fn up_to_date(
    session: &RegistrySession,
    shelf: &TenantImageView,
    wanted: &str,
    last: Option<RecentPull>,
) -> Result<Option<(BlobDigest, StoredImage)>, TransferError> {
    let Some(RecentPull { digest, image }) = last else { return Ok(None) };
    if !session.is_unchanged(wanted, digest).await? {
        return Ok(None);
    }
    let shelf = shelf.clone();
    let look = move || {
        let described =
            config::describe(base_disk::document(&shelf.datastore, image).ok()?).ok()?;
        let layers = shelf.image(&described).filter(|_| described.id == image)?;
        Some((digest, (described, layers)))
    };
    Ok(blocking(move || Ok(look())).await?)
}

impl Inner {
    async fn pull(
        self: &Arc<Self>,
        session: &RegistrySession,
        shelf: &TenantImageView,
        found: &Manifest,
        listener: &TransferListener,
    ) -> Result<StoredImage, TransferError> {
        let described = config::describe(session.small_blob(&found.config).await?)?;
        let names: Vec<String> = found.layers.iter().map(|layer| layer.digest.short()).collect();
        let (held, _turn) = match find(shelf, &described).await? {
            Some(layers) => (Some(layers), None),
            None => {
                let turn = (shelf.datastore.id, described.id, Some(shelf.endpoint));
                let turn = self.in_work.turn_without_a_thread(turn).await;
                // The previous owner of the lock may have built the image.
                (find(shelf, &described).await?, Some(turn))
            }
        };
        let layers = match held {
            Some(layers) => {
                for name in &names {
                    listener.layer(name, LayerStep::Present).await?;
                }
                layers
            }
            None => {
                let (on, host, ids) = (shelf.datastore.clone(), self.host, &described.layers);
                let places = ids.iter().map(|id| on.layer(*id)).collect();
                let making = async {
                    let disk = Arc::new(blocking(move || BaseDiskBuilder::create(on, host)).await?);
                    let FetchedLayers { layers, new } =
                        self.fetch_all(session, shelf, &disk, ids, &found.layers, listener).await?;
                    let layers =
                        self.assemble_image(shelf, described.clone(), layers, disk).await?;
                    Ok::<_, TransferError>((layers, new))
                };
                let (layers, new) = collect::keeping(places, making).await?;
                for name in &new {
                    listener.layer(name, LayerStep::Pulled).await?;
                }
                layers
            }
        };
        Ok((described, layers))
    }

    /// Gets all layers of an image: from the datastore if the endpoint already has them, and
    /// otherwise from the registry.
    async fn fetch_all(
        &self,
        session: &RegistrySession,
        shelf: &TenantImageView,
        disk: &Arc<BaseDiskBuilder>,
        ids: &[LayerId],
        layers: &[Descriptor],
        listener: &TransferListener,
    ) -> Result<FetchedLayers, TransferError> {
        let (mut stored, mut wanted) = (BTreeMap::new(), Vec::new());
        // An image may list the same layer several times.
        let mut asked = BTreeSet::new();
        let (on, ids) = (shelf.clone(), ids.to_vec());
        let look = move || Ok(ids.iter().map(|id| on.layer(*id)).collect::<Vec<_>>());
        let mut held = blocking(look).await?.into_iter();
        for layer in layers {
            let short = layer.digest.short();
            let label = LayerLabel { name: layer.digest.to_string(), short: short.clone() };
            let known = held.next().flatten();
            let step = if known.is_some() { LayerStep::Present } else { LayerStep::Wanted };
            listener.layer(&short, step).await?;
            if let Some(known) = known {
                stored.insert(layer.digest, (known, label));
            } else if asked.insert(layer.digest) {
                wanted.push((layer, label));
                if wanted.len() > AT_ONCE {
                    listener.layer(&short, LayerStep::Waiting).await?;
                }
            }
        }
        let new = wanted.iter().map(|(_, label)| label.short.clone()).collect();
        let again = self.reread(stored, disk)?;
        let fetched = wanted.into_iter().map(|(layer, label)| async move {
            let fetched = self.fetch(session, disk, layer, label, listener).await?;
            Ok::<_, TransferError>((layer.digest, Arc::new(fetched)))
        });
        let fetched = futures_util::stream::iter(fetched).buffer_unordered(AT_ONCE).try_collect();
        let mut all: ByBlob = fetched.await?;
        all.extend(again.finish().await?);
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
        BlockingTask::begin(move |watcher| {
            let read = |(digest, (layer, label))| {
                let layer = layers::reread(layer, label, limit, &disk, watcher)?;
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
        let intake = Intake::begin(move |feed, watcher| {
            layers::take(feed, Some(digest), label, limit, &disk, watcher)
        })?;
        let mut download = Download { intake: Some(intake), received: 0 };
        let mut failures = 0;
        loop {
            let before = download.received;
            match download.receive(session, wanted, &short, listener).await {
                Ok(()) => break,
                Err(TransferError::Registry(error))
                    if error.passes() && failures < FAILURES_MAX =>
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
        // The layer was already extracted during the download.
        let all = layer.layer.record.size;
        listener.mention(&short, LayerStep::Extracting { current: all, total: all });
        Ok(layer)
    }

    /// Builds and publishes the image from its layers. Needs no registry access.
    async fn assemble_image(
        self: &Arc<Self>,
        shelf: &TenantImageView,
        described: config::ParsedImageConfig,
        layers: Vec<Arc<ReadLayer>>,
        disk: Arc<BaseDiskBuilder>,
    ) -> Result<Vec<ImageLayer>, TransferError> {
        let _slot = self.pull_slots.acquire().await.map_err(|_| LoadError::Cancelled)?;
        let cancelled = CancelOnDrop::default();
        let (flag, shelf, in_work) = (cancelled.flag.clone(), shelf.clone(), self.in_work.clone());
        let work = move || {
            let watcher = LoadObserver::unheard(flag);
            let _turn = in_work.turn((shelf.datastore.id, described.id, None), &watcher)?;
            assemble(&shelf, &described, layers, &disk, &watcher)
        };
        Ok(blocking(work).await?)
    }
}

/// Returns the image's layers if the endpoint has the image. Runs on a blocking thread, because a
/// datastore may be slow.
async fn find(
    shelf: &TenantImageView,
    described: &config::ParsedImageConfig,
) -> Result<Option<Vec<ImageLayer>>, LoadError> {
    let (shelf, described) = (shelf.clone(), described.clone());
    blocking(move || Ok(shelf.image(&described))).await
}

/// All layers of an image, lowest first, and the labels of the downloaded layers.
struct FetchedLayers {
    layers: Vec<Arc<ReadLayer>>,
    new: Vec<String>,
}

/// A layer download in progress. `intake` is `None` after its worker has failed.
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
        let held = self.received;
        if held == wanted.size && held > 0 {
            return Ok(());
        }
        let (mut response, start) = session.blob(wanted.digest, held).await?;
        // Number of bytes to skip if the registry ignored the range request and resends the whole
        // blob.
        let mut known = held - start;
        let mut piece: Vec<u8> = Vec::with_capacity(PIECE);
        loop {
            let came = registry::chunk(&mut response).await;
            let over = !matches!(came, Ok(Some(_)));
            if let Ok(Some(bytes)) = &came {
                let skipped = known.min(bytes.len() as u64);
                known -= skipped;
                piece.extend_from_slice(&bytes[usize::try_from(skipped).unwrap_or(bytes.len())..]);
            }
            if piece.len() >= PIECE || over {
                self.write(std::mem::take(&mut piece), wanted.size).await?;
                let (current, total) = (Bytes(self.received), Bytes(wanted.size));
                listener.mention(short, LayerStep::Downloading { current, total });
            }
            if came?.is_none() {
                return Ok(());
            }
        }
    }

    async fn write(&mut self, piece: Vec<u8>, most: u64) -> Result<(), TransferError> {
        let intake = self.intake.take().ok_or(LoadError::Cancelled)?;
        self.received += piece.len() as u64;
        if self.received > most {
            let reason = "a layer is larger than the size in its manifest".to_owned();
            return Err(RegistryError::Answer(reason).into());
        }
        self.intake = Some(intake.push(piece).await?);
        Ok(())
    }
}
