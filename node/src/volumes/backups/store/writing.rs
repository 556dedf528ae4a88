//! Creates a backup: uploads the chunks that the store lacks, then the manifest.

use super::reuse::Reuse;
use super::{
    BackupManifest, BackupStore, FORMAT, UNDER_WAY, blocking, chunk_path, list_path, next_of,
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

/// Maximum number of stored chunks that are probed concurrently.
const PROBES: usize = 32;

impl BackupStore {
    /// Creates the backup `name` from `export`. `base` is an existing backup, and `export` reports
    /// the changes since then. Retention keeps `keep` backups of the series, or all of them if
    /// `keep` is 0.
    pub async fn save(
        &self,
        volume: &Volume,
        name: &str,
        base: Option<&str>,
        shown: &mut dyn DiskExport,
        keep: u16,
        client: &JobClient,
    ) -> Result<(), String> {
        self.save_with_warnings(volume, name, base, shown, keep, client).await.map(drop)
    }

    /// Like [`Self::save`], but also returns warnings for the owner about a backup that succeeded.
    pub async fn save_with_warnings(
        &self,
        volume: &Volume,
        name: &str,
        base: Option<&str>,
        shown: &mut dyn DiskExport,
        keep: u16,
        client: &JobClient,
    ) -> Result<Vec<String>, String> {
        let folder = self.folder(volume.endpoint(), &volume.name);
        let saving = async {
            let reuse = self.write(&folder, volume, name, base, shown, client).await?;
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
            if let (Some(older), Some(job)) = (keep.checked_sub(1), &volume.job)
                && let Err(error) = self.retain(&folder, volume, name, older, job.since).await
            {
                // The next backup retries the deletion.
                warnings.push(format!("old backups were not deleted: {error}"));
            }
            for warning in &warnings {
                tracing::warn!(store = self.name, %folder, "{warning}");
            }
            Ok(warnings)
        };
        client.while_there(saving).await
    }

    /// Uploads the chunks that cannot be reused from the base's manifest, and then the new
    /// manifest.
    async fn write(
        &self,
        folder: &Path,
        volume: &Volume,
        name: &str,
        base: Option<&str>,
        shown: &mut dyn DiskExport,
        client: &JobClient,
    ) -> Result<Arc<Reuse>, String> {
        // Fail early if the directory is missing, for example because it is not mounted. The writes
        // below would recreate it.
        self.sync().await?;
        self.forget_drafts(folder).await?;
        let mut chunks = match base {
            None => BTreeMap::new(),
            Some(base) => {
                let list = self.list_of(folder, base).await?;
                let none = || format!("no backup {}/{base} in {}", volume.name, self.name);
                list.ok_or_else(none)?.chunks
            }
        };
        let reuse = Arc::new(Reuse::new(self.clone(), folder.clone(), self.chunks(folder).await?));
        let unread = |error: io::Error| format!("cannot read the volume: {error}");
        let changed = shown.changed().await.map_err(unread)?;
        let size = shown.size();
        let pieces = size.0.div_ceil(PIECE);
        chunks.retain(|piece, _| *piece < pieces);
        let mut under_way = JoinSet::new();
        let is_changed = |piece: u64| {
            let next = changed.partition_point(|range| range.end <= piece);
            changed.get(next).is_some_and(|range| range.start <= piece)
        };
        for first in (0..pieces).step_by(PROBES) {
            let batch = first..pieces.min(first + PROBES as u64);
            let is_kept = |piece: u64| {
                let (same, stored, reuse) =
                    (!is_changed(piece), chunks.get(&piece).copied(), &reuse);
                async move {
                    match stored {
                        Some(digest) if same => reuse.is_usable(digest).await,
                        Some(_) | None => same,
                    }
                }
            };
            let kept = join_all(batch.clone().map(is_kept)).await;
            for (piece, _) in batch.zip(kept).filter(|(_, kept)| !kept) {
                chunks.remove(&piece);
                if let Some(content) = shown.read(piece).await.map_err(unread)? {
                    if under_way.len() == UNDER_WAY {
                        chunks.extend(next_of(&mut under_way).await?);
                    }
                    let reuse = Arc::clone(&reuse);
                    under_way.spawn(self.clone().send(folder.clone(), piece, content, reuse));
                }
                client.tell(Bytes(((piece + 1) * PIECE).min(size.0)), size);
            }
            client.tell(Bytes(((first + PROBES as u64) * PIECE).min(size.0)), size);
        }
        while let Some((piece, digest)) = next_of(&mut under_way).await? {
            chunks.insert(piece, digest);
        }
        let list =
            BackupManifest { format: FORMAT, volume: Volume { size, ..volume.clone() }, chunks };
        let list = serde_json::to_vec(&list).map_err(|error| error.to_string())?;
        self.sync().await?;
        self.put(&list_path(folder, name), list).await?;
        self.sync().await.map(|()| reuse)
    }

    /// Uploads a chunk, unless it is already stored or being uploaded.
    async fn send(
        self,
        folder: Path,
        piece: u64,
        content: Vec<u8>,
        reuse: Arc<Reuse>,
    ) -> Result<(u64, Digest), String> {
        let (digest, content) = blocking(move || Ok((Digest::of(&content), content))).await?;
        if reuse.claim_upload(digest).await {
            let packed = blocking(move || Ok(chunks::pack(&content))).await?;
            self.put(&chunk_path(&folder, digest), packed).await?;
        }
        Ok((piece, digest))
    }
}
