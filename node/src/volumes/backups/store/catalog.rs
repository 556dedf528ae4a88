//! Describes the backups in a store, including those of other cells.

use super::{BackupManifest, BackupStore, LISTINGS_IN_FLIGHT};
use berth_model::volume_data::{BackupDetails, CatalogEntry};
use berth_model::{Bytes, EndpointId, VolumePlace};
use berth_node_hypervisor::PIECE;
use futures_util::{StreamExt as _, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

/// The readable manifests of each endpoint at its last listing. A manifest never changes.
pub(super) type Cache = Mutex<BTreeMap<EndpointId, BTreeMap<String, CatalogEntry>>>;

impl BackupStore {
    /// Returns the backups of `endpoint`, and of each endpoint whose name or ID is `other`.
    pub(crate) async fn catalog(
        &self,
        endpoint: EndpointId,
        other: Option<&str>,
    ) -> Result<Vec<CatalogEntry>, String> {
        let mut all = self.entries(endpoint).await?;
        let Some(other) = other else { return Ok(all) };
        let folders = self.objects.list_with_delimiter(Some(&self.root)).await;
        for folder in folders.map_err(|error| self.describe_error(&error))?.common_prefixes {
            let id = folder.filename().and_then(|name| name.parse::<EndpointId>().ok());
            if let Some(id) = id.filter(|id| *id != endpoint)
                && (id.to_string() == other || self.may_be_named(id, other).await?)
            {
                all.extend(self.entries(id).await?);
            }
        }
        Ok(all)
    }

    /// Without a readable manifest the name is unknown, and the catalog shows the reason.
    async fn may_be_named(&self, endpoint: EndpointId, name: &str) -> Result<bool, String> {
        let mut backups = self.list(endpoint).await?;
        backups.sort_by_cached_key(|it| it.rsplit('-').next().map(str::to_owned));
        while let Some(backup) = backups.pop() {
            if let Ok(details) = self.entry(endpoint, &backup).await.details {
                return Ok(details.origin.endpoint_name == name);
            }
        }
        Ok(true)
    }

    async fn entries(&self, endpoint: EndpointId) -> Result<Vec<CatalogEntry>, String> {
        let described = stream::iter(self.list(endpoint).await?).map(|backup| async move {
            let entry = self.entry(endpoint, &backup).await;
            (backup, entry)
        });
        let mut all: BTreeMap<_, _> = described.buffered(LISTINGS_IN_FLIGHT).collect().await;
        let entries = all.values().cloned().collect();
        all.retain(|_, entry| entry.details.is_ok());
        self.catalog.lock().unwrap_or_else(PoisonError::into_inner).insert(endpoint, all);
        Ok(entries)
    }

    async fn entry(&self, endpoint: EndpointId, backup: &str) -> CatalogEntry {
        let cached = || self.catalog.lock().ok()?.get(&endpoint)?.get(backup).cloned();
        if let Some(entry) = cached() {
            return entry;
        }
        let (volume, name) = backup.split_once('/').unwrap_or_default();
        let details = self.find(endpoint, backup).await.map(|(_, manifest)| details_of(manifest));
        CatalogEntry { endpoint, volume: volume.to_owned(), name: name.to_owned(), details }
    }
}

fn details_of(
    BackupManifest { mut volume, chunks, mut origin, key, .. }: BackupManifest,
) -> BackupDetails {
    // Earlier releases store no name, but a volume's folder has that of its endpoint by default.
    if let ("", VolumePlace::Disk { folder, .. }) = (origin.endpoint_name.as_str(), &volume.place) {
        origin.endpoint_name.clone_from(folder);
    }
    volume.snapshots.clear();
    let data = Bytes(BTreeSet::from_iter(chunks.values()).len() as u64 * PIECE).min(volume.size);
    BackupDetails { volume, origin, data, is_encrypted: key.is_some() }
}
