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
//! Backups are not encrypted, and scheduling happens elsewhere.

mod chunks;
mod s3;
mod store;

pub use store::BackupStore;

use crate::options::BackupStoreOptions;
use std::collections::BTreeMap;
use std::sync::Arc;

/// This host's backup stores, by name. Cheap to clone.
#[derive(Clone)]
pub struct BackupStores {
    stores: Arc<BTreeMap<String, BackupStore>>,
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
        Ok(BackupStores { stores: Arc::new(stores) })
    }

    pub fn get(&self, name: &str) -> Result<BackupStore, String> {
        let store = self.stores.get(name).cloned();
        store.ok_or_else(|| format!("this host has no backup store {name}"))
    }
}

#[cfg(test)]
mod tests;
