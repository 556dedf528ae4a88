//! Restores and verifies backups.

use super::{
    BackupManifest, BackupStore, CHUNKS_IN_FLIGHT, blocking, chunk_path, marker_path, next_of,
};
use crate::volumes::backups::chunks::{self, Digest};
use crate::volumes::job_client::JobClient;
use berth_model::{Bytes, EndpointId, Volume};
use berth_node_hypervisor::PIECE;
use object_store::Error;
use object_store::path::Path;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use tokio::task::JoinSet;

/// The result of checking a chunk.
enum ChunkStatus {
    Intact,
    Missing,
    Corrupt,
    /// The store has the chunk but refuses to return it. Holds the error message.
    Unreadable(String),
}

impl BackupStore {
    /// Restores a backup into a new sparse file of the volume's size, verifying each chunk.
    pub async fn load(
        &self,
        volume: &Volume,
        backup: &str,
        raw: &std::path::Path,
        client: &JobClient,
    ) -> Result<(), String> {
        let (folder, manifest) = self.find(volume.endpoint(), backup).await?;
        let (needed, size) = (manifest.volume.size.rounded_up(), volume.size);
        if manifest.volume.size > size {
            let (name, wanted) = (&volume.name, needed.to_string().replace(' ', ""));
            return Err(format!(
                "the backup needs {needed}, but the volume has {size}; run berth volume resize \
                 {name} {wanted}"
            ));
        }
        let raw = raw.to_owned();
        let file = blocking(move || {
            let file = File::create(raw)?;
            file.set_len(size.0)?;
            Ok(Arc::new(file))
        });
        let file = file.await?;
        client.until_disconnected(self.read(&folder, backup, manifest, Some(file), client)).await
    }

    /// Reads a backup and checks each chunk against its digest.
    pub async fn verify(
        &self,
        endpoint: EndpointId,
        backup: &str,
        client: &JobClient,
    ) -> Result<(), String> {
        let (folder, manifest) = self.find(endpoint, backup).await?;
        client.until_disconnected(self.read(&folder, backup, manifest, None, client)).await
    }

    /// Reads and verifies all chunks. If `file` is given, writes each chunk at its offset.
    async fn read(
        &self,
        folder: &Path,
        backup: &str,
        manifest: BackupManifest,
        file: Option<Arc<File>>,
        client: &JobClient,
    ) -> Result<(), String> {
        let size = manifest.volume.size;
        let (mut missing, mut corrupt) = (0_u64, 0_u64);
        let (mut unreadable, mut first_error) = (0_u64, None);
        let mut chunks = manifest.chunks.into_iter();
        let mut in_flight = JoinSet::new();
        loop {
            while in_flight.len() < CHUNKS_IN_FLIGHT
                && let Some((index, digest)) = chunks.next()
            {
                in_flight.spawn(self.clone().fetch(
                    folder.clone(),
                    digest,
                    index,
                    size,
                    file.clone(),
                ));
                client.report_progress(Bytes(index.saturating_mul(PIECE).min(size.0)), size);
            }
            match next_of(&mut in_flight).await? {
                None => break,
                Some(ChunkStatus::Intact) => {}
                Some(ChunkStatus::Missing) => missing += 1,
                Some(ChunkStatus::Corrupt) => corrupt += 1,
                Some(ChunkStatus::Unreadable(error)) => {
                    unreadable += 1;
                    first_error.get_or_insert(error);
                }
            }
        }
        if missing + corrupt + unreadable == 0 {
            return Ok(());
        }
        let missing = match missing {
            1 => "1 chunk is missing".to_owned(),
            many => format!("{many} chunks are missing"),
        };
        let corrupt = match corrupt {
            1 => "1 is corrupt".to_owned(),
            many => format!("{many} are corrupt"),
        };
        let unreadable = first_error.map_or(String::new(), |error| {
            format!(
                ", {unreadable} cannot be read (restore archived objects in the bucket, or check \
                 the permissions): {error}"
            )
        });
        Err(format!("backup {backup} is damaged: {missing}, {corrupt}{unreadable}"))
    }

    async fn fetch(
        self,
        folder: Path,
        digest: Digest,
        index: u64,
        size: Bytes,
        file: Option<Arc<File>>,
    ) -> Result<ChunkStatus, String> {
        let packed = match self.get(&chunk_path(&folder, digest)).await {
            Ok(Some(packed)) => packed,
            Ok(None) => return Ok(ChunkStatus::Missing),
            Err(error) => {
                // On S3, only a permission error means that this particular chunk is unreadable.
                // Any other error is a failure of the server.
                let is_denied = matches!(error, Error::PermissionDenied { .. });
                let error = self.describe_error(&error);
                let is_local = self.directory.is_some();
                return if is_denied || is_local {
                    Ok(ChunkStatus::Unreadable(error))
                } else {
                    Err(error)
                };
            }
        };
        let start = index.saturating_mul(PIECE);
        let max_length = size.0.saturating_sub(start);
        let fetched = blocking(move || {
            let content = chunks::unpack(&packed, digest);
            let Some(content) = content.filter(|content| content.len() as u64 <= max_length) else {
                return Ok(ChunkStatus::Corrupt);
            };
            if let Some(file) = file {
                file.write_all_at(&content, start)?;
            }
            Ok(ChunkStatus::Intact)
        });
        let found = fetched.await?;
        if matches!(found, ChunkStatus::Corrupt)
            && let Err(error) = self.put(&marker_path(&folder, digest), Vec::new()).await
        {
            tracing::warn!(%digest, error,
                "cannot mark a chunk as corrupt; later backups will reuse it");
        }
        Ok(found)
    }
}
