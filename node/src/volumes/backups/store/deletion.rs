//! Deletion from a backup store: expired scheduled backups, backups that users delete, and
//! unreferenced chunks.
//!
//! Guarantees:
//! - A chunk is kept while any backup refers to it.
//! - An interrupted operation leaves at most unreferenced chunks, which the next deletion removes.
//!
//! The cell ensures exclusive access to the folder.

use super::{BackupManifest, BackupStore, ChunkListing, chunk_path, manifest_path, marker_path};
use berth_model::volume::{is_manual_backup, series};
use berth_model::{EndpointId, Timestamp, Volume};
use futures_util::{StreamExt as _, stream};
use object_store::Error;
use object_store::path::Path;
use std::sync::atomic::Ordering;

/// Maximum number of manual backups per endpoint in one store. Schedules have their own limits.
pub const BY_HAND_MAX: usize = 256;
/// An empty object that dates the deletion of a folder's last backup until its chunks are gone.
const DELETING: &str = "deleting";

impl BackupStore {
    /// Fails if the endpoint has reached its limit of manual backups. Backups that are still in
    /// progress are not counted.
    pub async fn check_manual_limit(&self, endpoint: EndpointId) -> Result<(), String> {
        let all = self.list(endpoint).await?;
        if all.iter().filter(|backup| is_manual_backup(backup)).count() < BY_HAND_MAX {
            return Ok(());
        }
        Err(format!(
            "{} has reached the limit of {BY_HAND_MAX} manual backups for the endpoint; delete one \
             with berth volume drop-backup",
            self.name
        ))
    }

    /// Deletes the backup `volume/name`, and the chunks that no other backup needs. Chunks from
    /// `since` or later, by the store's clock, are kept.
    pub async fn remove(
        &self,
        endpoint: EndpointId,
        backup: &str,
        since: Timestamp,
    ) -> Result<(), String> {
        let not_found = || format!("no backup {backup} in {}", self.name);
        let (volume, name) = backup.split_once('/').ok_or_else(not_found)?;
        let folder = self.folder(endpoint, volume);
        let is_target = |other: &str, _: &BackupManifest| other == name;
        if self.clear(&folder, since, is_target).await? == 0 { Err(not_found()) } else { Ok(()) }
    }

    /// Deletes old backups in the series of the backup `name`, such as `nightly`. Keeps the newest
    /// `older` backups of this volume that precede `name`, and all backups of a previous volume
    /// with the same name.
    pub(super) async fn retain(
        &self,
        folder: &Path,
        volume: &Volume,
        name: &str,
        older: u16,
    ) -> Result<(), String> {
        let mut own = 0;
        let is_surplus = |other: &str, manifest: &BackupManifest| {
            let is_older = series(name).is_some() && series(other) == series(name) && other < name;
            if is_older && manifest.volume.id == volume.id {
                own += 1;
                return own > usize::from(older);
            }
            false
        };
        self.clear(folder, Timestamp(u64::MAX), is_surplus).await.map(drop)
    }

    /// Calls `is_surplus` for each backup, newest first, and deletes the backups that it selects.
    /// Then deletes the chunks that no backup refers to. Chunks newer than every manifest are
    /// kept: if this job was delayed and replaced, they may belong to a backup in progress. Returns
    /// the number of deleted backups.
    async fn clear(
        &self,
        folder: &Path,
        since: Timestamp,
        mut is_surplus: impl FnMut(&str, &BackupManifest) -> bool,
    ) -> Result<usize, String> {
        let ChunkListing { chunks: mut unreferenced, marked } = self.chunks(folder).await?;
        unreferenced.retain(|_, modified| *modified < since);
        let (newest, mut is_marked) = self.newest_record(folder).await?;
        let (names, mut surplus) = (self.names(folder).await?, Vec::new());
        // Names end in a timestamp, so reverse order is newest first.
        for name in names.iter().rev() {
            let Some(manifest) = self.read_manifest(folder, name).await? else { continue };
            if is_surplus(name, &manifest) {
                surplus.push(manifest_path(folder, name));
                continue;
            }
            for digest in manifest.chunks.values() {
                unreferenced.remove(digest);
            }
        }
        let (count, deleting) = (surplus.len(), folder.clone().join(DELETING));
        if count > 0 && count == names.len() {
            // A full store must still allow the deletion.
            is_marked |= self.put(&deleting, Vec::new()).await.is_ok();
        } else {
            unreferenced.retain(|_, modified| Some(*modified) <= newest);
        }
        self.delete(surplus).await?;
        self.delete(unreferenced.keys().map(|digest| chunk_path(folder, *digest)).collect())
            .await?;
        // Delete the files that mark chunks as corrupt after the chunks, so that an interruption
        // never leaves a corrupt chunk unmarked.
        let markers = marked.into_iter().filter(|digest| unreferenced.contains_key(digest));
        self.delete(markers.map(|digest| marker_path(folder, digest)).collect()).await?;
        if is_marked {
            self.delete(vec![deleting]).await?;
        }
        Ok(count)
    }

    /// Returns the store's own time of the newest manifest or [`DELETING`], and whether the latter exists.
    async fn newest_record(&self, folder: &Path) -> Result<(Option<Timestamp>, bool), String> {
        let listed = self.objects.list_with_delimiter(Some(folder)).await;
        let (mut newest, mut is_marked) = (None, false);
        for object in listed.map_err(|error| self.describe_error(&error))?.objects {
            let is_marker = object.location.filename() == Some(DELETING);
            is_marked |= is_marker;
            if is_marker || object.location.extension() == Some("json") {
                let modified = u64::try_from(object.last_modified.timestamp_millis());
                newest = newest.max(modified.ok().map(Timestamp));
            }
        }
        Ok((newest, is_marked))
    }

    /// Deletes the objects. A missing object is not an error.
    pub(super) async fn delete(&self, paths: Vec<Path>) -> Result<(), String> {
        let Some(bucket) = &self.bucket else { return self.delete_in_bulk(paths).await };
        if !bucket.lacks_bulk_delete.load(Ordering::Relaxed) {
            // After any error, fall back to deleting objects one by one: S3 servers that lack
            // `DeleteObjects` refuse it with many different statuses.
            let Err(error) = self.delete_in_bulk(paths.clone()).await else { return Ok(()) };
            tracing::info!(error, "DeleteObjects failed; deleting objects one by one");
        }
        let deleted = bucket.delete_each(paths).await;
        bucket.lacks_bulk_delete.store(deleted.is_ok(), Ordering::Relaxed);
        deleted.map_err(|error| self.describe_error(&error))
    }

    async fn delete_in_bulk(&self, paths: Vec<Path>) -> Result<(), String> {
        let mut deleted = self.objects.delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(deleted) = deleted.next().await {
            match deleted {
                Ok(_) => {}
                // Ignore "not found" only for a directory store. From S3, 404 means that the server
                // does not support `DeleteObjects`.
                Err(Error::NotFound { .. }) if self.bucket.is_none() => {}
                Err(error) => return Err(self.describe_error(&error)),
            }
        }
        Ok(())
    }
}
