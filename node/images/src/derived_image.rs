//! Creates an image by adding one layer to an existing image or to nothing. This implements
//! `docker commit` and `docker import`.

use super::base_disk::BaseDiskBuilder;
use super::layers::{self, LayerLabel, ReadLayer, StoredLayer};
use super::stream_worker::{BlockingTask, Intake};
use super::{
    CancelOnDrop, Inner, LoadError, LoadObserver, Loader, TenantImageView, assemble, blocking,
    config, loaded,
};
use berth_model::stream::{ImageRecipe, LoadedImage};
use serde_json::Value;
use std::sync::Arc;

/// An image whose new layer is being received. Dropping it discards the data.
pub struct DerivedImage {
    inner: Arc<Inner>,
    view: TenantImageView,
    recipe: ImageRecipe,
    disk: Arc<BaseDiskBuilder>,
    /// Task that writes the parent image's layers to the base disk while the new layer arrives.
    below: BlockingTask<Vec<Arc<ReadLayer>>>,
    layer: Intake<ReadLayer>,
    received: u64,
}

impl Loader {
    pub async fn make(
        &self,
        view: TenantImageView,
        recipe: ImageRecipe,
    ) -> Result<DerivedImage, LoadError> {
        let (datastore, host, limit) = (view.datastore.clone(), self.inner.host, self.inner.limit);
        let ids = config::describe(recipe.document.clone().into_bytes())?.layers;
        let disk = Arc::new(blocking(move || BaseDiskBuilder::create(datastore, host)).await?);
        let (below, above) = (disk.clone(), disk.clone());
        let below = BlockingTask::begin(move |observer| {
            let read = |id: &berth_model::LayerId| {
                let stored = StoredLayer::find(&below.datastore, *id);
                let stored = stored.ok_or_else(|| LoadError::LayerGone(id.short()))?;
                let label = LayerLabel { name: id.to_string(), short: id.short() };
                layers::reread(stored, label, limit, &below, observer).map(Arc::new)
            };
            layers::each_once(&ids, read)
        })?;
        let layer = Intake::begin(move |feed, observer| {
            let label = LayerLabel { name: "the new layer".into(), short: "new layer".into() };
            layers::take(feed, None, label, limit, &above, observer)
        })?;
        Ok(DerivedImage {
            inner: self.inner.clone(),
            view,
            recipe,
            disk,
            below,
            layer,
            received: 0,
        })
    }
}

impl DerivedImage {
    pub async fn push(mut self, piece: Vec<u8>) -> Result<DerivedImage, LoadError> {
        self.received += piece.len() as u64;
        if self.received > self.inner.limit {
            return Err(LoadError::TooLarge { limit: self.inner.limit });
        }
        self.layer = self.layer.push(piece).await?;
        Ok(self)
    }

    /// Completes the image after the whole layer has been received. Dropping the future cancels the
    /// work.
    pub async fn finish(self) -> Result<LoadedImage, LoadError> {
        let DerivedImage { inner, view, recipe, disk, below, layer, .. } = self;
        let layer = layer.finish().await?;
        let mut layers = below.finish().await?;
        let _slot = inner.slots.acquire().await.map_err(|_| LoadError::Cancelled)?;
        let cancelled = CancelOnDrop::default();
        let (flag, build_locks) = (cancelled.flag.clone(), inner.build_locks.clone());
        blocking(move || {
            let observer = LoadObserver::without_progress(flag);
            let document = with_layer(&recipe.document, &layer.layer)?;
            let image_config = config::describe(document)?;
            let _guard = build_locks.lock((view.datastore.id, image_config.id, None), &observer)?;
            layers.push(Arc::new(layer));
            let layers = assemble(&view, &image_config, layers, &disk, &observer)?;
            Ok(loaded(image_config, recipe.references, layers))
        })
        .await
    }
}

/// Returns the config document with `layer` appended.
fn with_layer(document: &str, layer: &StoredLayer) -> Result<Vec<u8>, LoadError> {
    let refuse = |reason: String| LoadError::Document { what: "the new config".into(), reason };
    let mut document: Value =
        serde_json::from_str(document).map_err(|error| refuse(error.to_string()))?;
    let layers = document.pointer_mut("/rootfs/diff_ids").and_then(Value::as_array_mut);
    let layers = layers.ok_or_else(|| refuse("has no list of layers".to_owned()))?;
    layers.push(format!("sha256:{}", layer.record.id).into());
    Ok(document.to_string().into_bytes())
}
