//! Creates a backup: uploads the chunks that the store lacks, then the manifest.

use super::reuse::Reuse;
use super::{
    BackupManifest, BackupStore, CHUNKS_IN_FLIGHT, FORMAT, blocking, chunk_path, manifest_path,
    next_of,
};
use crate::volumes::backups::chunks::{self, Digest};
use crate::volumes::job_client::JobClient;
use berth_model::{Bytes, Volume};
use berth_node_hypervisor::{DiskExport, PIECE};
use futures_util::future::join_all;
use object_store::path::Path;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Maximum number of stored chunks that are checked for readability at the same time.
const PROBES: usize = 32;

impl BackupStore {
    /// Creates the backup `name` from `export`. If `base` names an existing backup, `export`
    /// reports the changes since that backup. Afterwards keeps only the newest `keep` backups of
    /// the same series, such as `nightly`, or all of them if `keep` is 0.
    pub async fn save(
        &self,
        volume: &Volume,
        name: &str,
        base: Option<&str>,
        export: &mut dyn DiskExport,
        keep: u16,
        client: &JobClient,
    ) -> Result<(), String> {
        self.save_with_warnings(volume, name, base, export, keep, client).await.map(drop)
    }

    /// Like [`Self::save`], but also returns warnings for the volume's owner about problems that
    /// did not fail the backup.
    pub async fn save_with_warnings(
        &self,
        volume: &Volume,
        name: &str,
        base: Option<&str>,
        export: &mut dyn DiskExport,
        keep: u16,
        client: &JobClient,
    ) -> Result<Vec<String>, String> {
        let folder = self.folder(volume.endpoint(), &volume.name);
        let saving = async {
            let reuse = self.write(&folder, volume, name, base, export, client).await?;
            let (replaced, markers) = reuse.replaced();
            let mut warnings = Vec::new();
            if replaced > 0 {
                warnings.push(format!(
                    "unreadable or corrupt chunks were uploaded again ({replaced}): verify older \
                     backups, and check the bucket's lifecycle rules"
                ));
            }
            if let Err(error) = self.delete(markers).await {
                warnings.push(format!("repaired chunks are still marked as corrupt: {error}"));
            }
            if let (Some(older), Some(_)) = (keep.checked_sub(1), &volume.job)
                && let Err(error) = self.retain(&folder, volume, name, older).await
            {
                // Only warn, because the next backup tries again to delete the old backups.
                warnings.push(format!("old backups were not deleted: {error}"));
            }
            for warning in &warnings {
                tracing::warn!(store = self.name, %folder, "{warning}");
            }
            Ok(warnings)
        };
        client.until_disconnected(saving).await
    }

    /// Uploads the chunks that cannot be reused from the base backup, and then the new manifest.
    async fn write(
        &self,
        folder: &Path,
        volume: &Volume,
        name: &str,
        base: Option<&str>,
        export: &mut dyn DiskExport,
        client: &JobClient,
    ) -> Result<Arc<Reuse>, String> {
        // Fail early if the backup store's directory is missing, for example because it is not
        // mounted. The writes below would recreate the directory.
        self.sync().await?;
        self.remove_drafts(folder).await?;
        let mut chunks = match base {
            None => BTreeMap::new(),
            Some(base) => {
                let manifest = self.read_manifest(folder, base).await?;
                let not_found = || format!("no backup {}/{base} in {}", volume.name, self.name);
                manifest.ok_or_else(not_found)?.chunks
            }
        };
        let reuse = Arc::new(Reuse::new(self.clone(), folder.clone(), self.chunks(folder).await?));
        let read_error = |error: io::Error| format!("cannot read the volume: {error}");
        let changed = export.changed().await.map_err(read_error)?;
        let size = export.size();
        let chunk_count = size.0.div_ceil(PIECE);
        chunks.retain(|index, _| *index < chunk_count);
        let mut in_flight = JoinSet::new();
        let is_changed = |index: u64| {
            let next = changed.partition_point(|range| range.end <= index);
            changed.get(next).is_some_and(|range| range.start <= index)
        };
        for first in (0..chunk_count).step_by(PROBES) {
            let batch = first..chunk_count.min(first + PROBES as u64);
            let is_reusable = |index: u64| {
                let (is_unchanged, stored, reuse) =
                    (!is_changed(index), chunks.get(&index).copied(), &reuse);
                async move {
                    match stored {
                        Some(digest) if is_unchanged => reuse.is_usable(digest).await,
                        Some(_) | None => is_unchanged,
                    }
                }
            };
            let reusable = join_all(batch.clone().map(is_reusable)).await;
            for (index, _) in batch.zip(reusable).filter(|(_, reusable)| !reusable) {
                chunks.remove(&index);
                if let Some(content) = export.read(index).await.map_err(read_error)? {
                    if in_flight.len() == CHUNKS_IN_FLIGHT {
                        chunks.extend(next_of(&mut in_flight).await?);
                    }
                    let reuse = Arc::clone(&reuse);
                    in_flight.spawn(self.clone().send(folder.clone(), index, content, reuse));
                }
                client.report_progress(Bytes(((index + 1) * PIECE).min(size.0)), size);
            }
            client.report_progress(Bytes(((first + PROBES as u64) * PIECE).min(size.0)), size);
        }
        while let Some((index, digest)) = next_of(&mut in_flight).await? {
            chunks.insert(index, digest);
        }
        let manifest =
            BackupManifest { format: FORMAT, volume: Volume { size, ..volume.clone() }, chunks };
        let manifest = serde_json::to_vec(&manifest).map_err(|error| error.to_string())?;
        self.sync().await?;
        self.put(&manifest_path(folder, name), manifest).await?;
        self.sync().await.map(|()| reuse)
    }

    /// Uploads a chunk, unless it is already stored or being uploaded.
    async fn send(
        self,
        folder: Path,
        index: u64,
        content: Vec<u8>,
        reuse: Arc<Reuse>,
    ) -> Result<(u64, Digest), String> {
        let (digest, content) = blocking(move || Ok((Digest::of(&content), content))).await?;
        if reuse.claim_upload(digest).await {
            let packed = blocking(move || Ok(chunks::pack(&content))).await?;
            self.put(&chunk_path(&folder, digest), packed).await?;
        }
        Ok((index, digest))
    }
}
