//! Creates a backup: uploads the chunks that the store lacks, then the manifest.

use super::reuse::Reuse;
use super::{
    BackupManifest, BackupStore, CHUNKS_IN_FLIGHT, FORMAT, blocking, chunk_path, manifest_name,
    manifest_path, next_of,
};
use crate::volumes::backups::chunks::{self, Digest};
use crate::volumes::job_client::JobClient;
use berth_model::{Bytes, Volume};
use berth_node_hypervisor::{DiskExport, Extents, PIECE};
use berth_wire::keys::Key;
use futures_util::future::join_all;
use object_store::path::Path;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Maximum number of stored chunks that are checked for readability at the same time.
const PROBES: usize = 32;
/// A large file system has hundreds of equal chunks with only a bitmap. Chunks with at most this many
/// bytes are compared, so that each is hashed once.
const SPARSE_BYTES: usize = 16 << 10;
const SPARSE_CHUNKS_MAX: usize = 1024;
/// An empty object in the root of a store that has encrypted backups.
const ENCRYPTED: &str = "encrypted";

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
        self.check_encryption().await?;
        let read_error = |error: io::Error| format!("cannot read the volume: {error}");
        let (size, changed) = (export.size(), export.changed().await.map_err(read_error)?);
        let mut wanted: BTreeSet<u64> = changed.into_iter().flatten().collect();
        let reuse = Arc::new(Reuse::new(self.clone(), folder.clone(), self.chunks(folder).await?));
        let mut chunks = BTreeMap::new();
        if let Some(base) = base {
            let not_found = || format!("no backup {}/{base} in {}", volume.name, self.name);
            let base = self.read_manifest(folder, base).await?.ok_or_else(not_found)?;
            chunks = self.inherit(base, &reuse, &mut wanted).await;
        }
        chunks.retain(|index, _| *index < size.0.div_ceil(PIECE));
        wanted.retain(|index| *index < size.0.div_ceil(PIECE));
        let (mut in_flight, mut sparse, mut repeated) =
            (JoinSet::new(), BTreeMap::new(), Vec::new());
        let total = Bytes(wanted.len() as u64 * PIECE);
        for (index, count) in wanted.into_iter().zip(1..) {
            let chunk = export.read_extents(index).await.map_err(read_error)?;
            if let Some(first) = sparse.get(&chunk) {
                repeated.push((index, *first));
            } else if chunk.bytes() > 0 {
                if chunk.bytes() <= SPARSE_BYTES && sparse.len() < SPARSE_CHUNKS_MAX {
                    sparse.insert(chunk.clone(), index);
                }
                if in_flight.len() == CHUNKS_IN_FLIGHT {
                    chunks.extend(next_of(&mut in_flight).await?);
                }
                in_flight.spawn(self.clone().send(
                    folder.clone(),
                    index,
                    chunk,
                    Arc::clone(&reuse),
                ));
            }
            client.report_progress(Bytes(count * PIECE), total);
        }
        while let Some((index, digest)) = next_of(&mut in_flight).await? {
            chunks.insert(index, digest);
        }
        for (index, first) in repeated {
            chunks.insert(index, chunks[&first]);
        }
        let volume = Volume { size, ..volume.clone() };
        let manifest =
            BackupManifest { format: FORMAT, volume, chunks, origin: client.origin(), key: None };
        let manifest = serde_json::to_vec(&manifest).map_err(|error| error.to_string())?;
        self.sync().await?;
        self.put(
            &manifest_path(folder, name),
            self.cipher.seal(&manifest_name(folder, name), manifest),
        )
        .await?;
        self.sync().await.map(|()| reuse)
    }

    /// Returns the chunks of `base` that the new backup can refer to, and adds the others to `wanted`.
    async fn inherit(
        &self,
        base: BackupManifest,
        reuse: &Reuse,
        wanted: &mut BTreeSet<u64>,
    ) -> BTreeMap<u64, Digest> {
        let mut chunks = base.chunks;
        if base.key.as_ref().map(Key::fingerprint) != self.cipher.current().map(Key::fingerprint) {
            wanted.extend(chunks.keys());
        }
        chunks.retain(|index, _| !wanted.contains(index));
        for batch in Vec::from_iter(chunks.clone()).chunks(PROBES) {
            let usable = join_all(batch.iter().map(|(_, digest)| reuse.is_usable(*digest))).await;
            for ((index, _), _) in batch.iter().zip(usable).filter(|(_, is_usable)| !is_usable) {
                chunks.remove(index);
                wanted.insert(*index);
            }
        }
        chunks
    }

    /// Keeps a host from adding readable backups to an encrypted store, or backups with a stray key.
    /// The marker lists the fingerprints of the store's keys, and only a host with one of those may add another.
    async fn check_encryption(&self) -> Result<(), String> {
        let marker = self.root.clone().join(ENCRYPTED);
        let found = self.get(&marker).await.map_err(|error| self.describe_error(&error))?;
        let own = Vec::from_iter(self.cipher.0.iter().map(|key| hex::encode(key.fingerprint())));
        let Some(current) = own.first() else {
            let text = "it is encrypted; set its key_file on every host";
            return found.map_or(Ok(()), |_| Err(self.describe_error(&text)));
        };
        let listed = String::from_utf8_lossy(&found.unwrap_or_default()).into_owned();
        if listed.contains(current) {
            Ok(())
        } else if listed.is_empty() || own.iter().any(|it| listed.contains(it)) {
            self.put(&marker, format!("{listed}{current}\n").into_bytes()).await
        } else {
            Err(self.describe_error(&format!(
                "this host's key_file has none of the store's keys; copy the right file to the host, or delete the \
                 store's file `{ENCRYPTED}` to continue with other keys"
            )))
        }
    }

    /// Uploads a chunk, unless it is already stored or being uploaded.
    async fn send(
        self,
        folder: Path,
        index: u64,
        extents: Extents,
        reuse: Arc<Reuse>,
    ) -> Result<(u64, Digest), String> {
        let cipher = self.cipher.clone();
        let hash = move || {
            // The zeros at the end are left out. They are most of an empty file system's chunks.
            let ends = extents.0.iter().map(|(start, data)| start + data.len());
            let content = extents.filled(ends.max().unwrap_or(0));
            Ok((Digest::of(&content, cipher.current()), content, cipher))
        };
        let (digest, content, cipher) = blocking(hash).await?;
        if reuse.claim_upload(digest).await {
            let packed =
                blocking(move || Ok(cipher.seal(&digest.to_string(), chunks::pack(&content))))
                    .await?;
            self.put(&chunk_path(&folder, digest), packed).await?;
        }
        Ok((index, digest))
    }
}
