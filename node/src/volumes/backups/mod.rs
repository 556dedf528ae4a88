//! Volume backups in directories and S3-compatible stores.
//!
//! ```text
//! <url>/<endpoint id>/<volume name>/
//!     <backup name>.json        manifest: the volume, and the digest of each chunk
//!     chunks/<sha256>           a non-empty chunk, compressed
//!     chunks/<sha256>.corrupt   empty marker; the next backup replaces that chunk
//! ```
//!
//! Guarantees:
//! - Each backup is complete on its own.
//! - The manifest is written last, so an interrupted backup does not exist and does not affect the
//!   next one.
//! - Chunks that are present and readable are not uploaded again.
//!
//! Scheduling happens elsewhere.

mod chunks;
mod cipher;
mod s3;
mod store;

pub use store::BackupStore;

use crate::options::BackupStoreOptions;
use berth_wire::mounts::MountRecord;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// This host's backup stores, by name. Cheap to clone.
#[derive(Clone)]
pub struct BackupStores {
    stores: Arc<BTreeMap<String, BackupStore>>,
    /// The directory that records the mount point of each directory store.
    mount_records: Option<PathBuf>,
}

impl BackupStores {
    /// Creates the store clients without contacting any store.
    pub fn new(options: &[BackupStoreOptions]) -> Result<BackupStores, String> {
        let mut stores = BTreeMap::new();
        for options in options {
            let name = &options.name;
            let store = BackupStore::open(options);
            let store = store.map_err(|why| format!("backup store {name}: {why}"))?;
            stores.insert(name.clone(), store);
        }
        Ok(BackupStores { stores: Arc::new(stores), mount_records: None })
    }

    /// Records the mount points of the stores, now and at each use. Does not wait for a hung mount.
    pub(crate) fn record_mounts(&mut self, state_directory: &Path) {
        self.mount_records = Some(state_directory.join("backup-mounts"));
        for name in self.stores.keys() {
            let (stores, name) = (self.clone(), name.clone());
            tokio::spawn(async move {
                if let Err(error) = stores.mounted(&name).await {
                    tracing::warn!(error, "a backup store is unavailable");
                }
            });
        }
    }

    /// Like [`Self::get`], but fails while the store's file system is not mounted.
    pub(crate) async fn mounted(&self, name: &str) -> Result<BackupStore, String> {
        let store = self.get(name)?;
        if let (Some(directory), Some(records)) = (store.directory.clone(), &self.mount_records) {
            let record = MountRecord(records.join(name));
            let check = tokio::task::spawn_blocking(move || {
                record.check_with_fstab(&directory)?;
                if let Err(error) = record.update(&directory) {
                    tracing::warn!(%error, "cannot record a backup store's mount point");
                }
                std::io::Result::Ok(())
            });
            let checked = check.await.map_err(|error| error.to_string())?;
            checked.map_err(|why| format!("backup store {name}: {why}"))?;
        }
        Ok(store)
    }

    pub fn get(&self, name: &str) -> Result<BackupStore, String> {
        let store = self.stores.get(name).cloned();
        store.ok_or_else(|| format!("this host has no backup store {name}"))?.with_keys()
    }
}

#[cfg(test)]
mod tests;
