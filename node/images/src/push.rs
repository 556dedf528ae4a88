//! Pushes an image to a registry: the missing layers, the config and a manifest. Three layers
//! upload at a time.
//!
//! A layer that arrived compressed is sent as the same bytes, so a registry that has it skips the
//! upload. An uncompressed layer is compressed deterministically.

use super::layers::StoredLayer;
use super::pull::{TransferError, TransferEvent, TransferListener};
use super::spool::SpoolSection;
use super::{Inner, LoadError, Loader, base_disk, blocking, collect, config};
use crate::registry::{Descriptor, PushedManifest, RegistrySession, SessionPurpose, UploadStart};
use berth_model::image::registry::{LayerStep, PushOrder};
use berth_model::{BlobDigest, Bytes};
use berth_node_datastore::Datastore;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use sha2::{Digest as _, Sha256};
use std::io::Read as _;
use std::sync::Arc;
use tokio::sync::mpsc;

const CONCURRENT_UPLOADS: usize = 3;
const CHUNK_SIZE: usize = 256 << 10;
/// Maximum attempts for one upload.
const TRIES: u32 = 3;
const CONFIG: &str = "application/vnd.docker.container.image.v1+json";
const LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

impl Loader {
    /// Pushes an image, and returns the digest and size of its manifest.
    pub async fn push(
        &self,
        datastore: Arc<Datastore>,
        order: PushOrder,
        events: mpsc::Sender<TransferEvent>,
    ) -> Result<(BlobDigest, Bytes), TransferError> {
        let (inner, listener) = (&self.inner, TransferListener(events));
        let PushOrder { image, repository, tag, related, credentials, .. } = order;
        let on = datastore.clone();
        let (document, layers) = blocking(move || {
            let document = base_disk::document(&on, image).map_err(|source| LoadError::Io {
                what: format!("read the config of image {}", image.short()),
                source,
            })?;
            let image_config = config::describe(document)?;
            let find = |id: &berth_model::LayerId| {
                StoredLayer::find(&on, *id).ok_or_else(|| LoadError::LayerGone(id.short()))
            };
            let layers = image_config.layers.iter().map(find).collect::<Result<Vec<_>, _>>()?;
            Ok((image_config.document.into_bytes(), layers))
        })
        .await?;
        for layer in &layers {
            listener.layer(&layer.record.id.short(), LayerStep::Preparing).await?;
        }
        let purpose = SessionPurpose::Push { related: related.clone() };
        let session = inner.registries.open(&repository, credentials, purpose)?;
        session.check_access().await?;
        let sent = layers.iter().enumerate().map(|(number, layer)| {
            let (session, related, listener) = (&session, related.first(), &listener);
            let datastore = &datastore;
            async move {
                if number >= CONCURRENT_UPLOADS {
                    listener.try_send_step(&layer.record.id.short(), LayerStep::Waiting);
                }
                inner.send(session, datastore, layer, related.map(String::as_str), listener).await
            }
        });
        let directories = layers.iter().map(|layer| datastore.layer(layer.record.id)).collect();
        let sending = futures_util::stream::iter(sent).buffered(CONCURRENT_UPLOADS).try_collect();
        let sent: Vec<Descriptor> = collect::keeping(directories, sending).await?;
        let digest = BlobDigest::from_bytes(Sha256::digest(&document).into());
        let size = document.len() as u64;
        if !session.has_blob(digest).await?
            && let UploadStart::Upload(url) = session.begin(digest, None).await?
        {
            let body = || {
                let document = bytes::Bytes::from(document.clone());
                futures_util::stream::iter([Ok::<_, LoadError>(document)])
            };
            session.upload(&url, digest, size, body).await?;
        }
        let manifest = PushedManifest::new(Descriptor::new(CONFIG, digest, size), sent);
        session.put_manifest(&tag, &manifest).await?;
        Ok((manifest.digest, Bytes(manifest.size)))
    }
}

impl Inner {
    async fn send(
        &self,
        session: &RegistrySession,
        datastore: &Arc<Datastore>,
        layer: &StoredLayer,
        related: Option<&str>,
        listener: &TransferListener,
    ) -> Result<Descriptor, TransferError> {
        let short = layer.record.id.short();
        let mounted = || LayerStep::Mounted(related.unwrap_or_default().to_owned());
        // The upload URL that the registry returns if it does not mount the blob from another
        // repository. The upload below reuses it.
        let mut upload = None;
        if let Some((digest, size)) = layer.known_packed() {
            let descriptor = Descriptor::new(LAYER, digest, size);
            if session.has_blob(digest).await? {
                listener.layer(&short, LayerStep::Present).await?;
                return Ok(descriptor);
            }
            match session.begin(digest, related).await? {
                UploadStart::Upload(url) => upload = Some(url),
                UploadStart::Mounted => {
                    listener.layer(&short, mounted()).await?;
                    return Ok(descriptor);
                }
            }
        }
        let (on, stored_layer) = (datastore.clone(), layer.clone());
        let (section, digest) = blocking(move || stored_layer.packed(&on)).await?;
        let size = section.len();
        let descriptor = Descriptor::new(LAYER, digest, size);
        if session.has_blob(digest).await? {
            listener.layer(&short, LayerStep::Present).await?;
            return Ok(descriptor);
        }
        let mut tries = 1;
        loop {
            let upload_start = match upload.take() {
                Some(url) => UploadStart::Upload(url),
                None => session.begin(digest, related).await?,
            };
            let UploadStart::Upload(url) = upload_start else {
                listener.layer(&short, mounted()).await?;
                return Ok(descriptor);
            };
            let chunks = || chunks(section.clone(), short.clone(), listener.clone());
            match session.upload(&url, digest, size, chunks).await {
                Ok(()) => break,
                Err(error) if error.is_transient() && tries < TRIES => {
                    tracing::info!(layer = short, %error, "layer upload failed; retrying");
                    tokio::time::sleep(error.retry_after().unwrap_or_default()).await;
                    tries += 1;
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.metrics.registry_sent.inc_by(size);
        listener.layer(&short, LayerStep::Pushed).await?;
        Ok(descriptor)
    }
}

/// Streams a file as a request body, reading it on a blocking thread.
fn chunks(
    section: SpoolSection,
    short: String,
    listener: TransferListener,
) -> impl Stream<Item = Result<bytes::Bytes, LoadError>> + Send + 'static {
    let total = Bytes(section.len());
    let read = move |mut section: SpoolSection| {
        let (short, listener) = (short.clone(), listener.clone());
        async move {
            let chunk = blocking(move || {
                let mut chunk = vec![0; CHUNK_SIZE];
                let count = section
                    .read(&mut chunk)
                    .map_err(|source| LoadError::Io { what: "read a layer".into(), source })?;
                chunk.truncate(count);
                Ok((chunk, section))
            });
            let (chunk, section) = chunk.await?;
            let current = Bytes(total.0 - section.len());
            listener.try_send_step(&short, LayerStep::Pushing { current, total });
            let chunk = bytes::Bytes::from(chunk);
            Ok::<_, LoadError>((!chunk.is_empty()).then_some((chunk, section)))
        }
    };
    futures_util::stream::try_unfold(section, read)
}
