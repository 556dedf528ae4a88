//! Backups of volumes, in directories and S3-compatible stores.
//!
//! ```text
//! <url>/<endpoint id>/<volume name>/<backup name>.json    the volume, and the digest of each of its pieces
//!                                   chunks/<sha256>       a piece with content, packed
//!                                   chunks/<sha256>.corrupt   empty; the next backup replaces that piece
//! ```
//! Promises: each backup is whole by itself, and its list is written last, so one that broke off is none, and
//! costs the next one nothing. Pieces that are there and readable are not sent again. Does not: encrypt, or say when a backup
//! is due.

mod chunks;
mod s3;
mod store;

pub use store::BackupStore;

use crate::options::BackupStoreOptions;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Those of this host, by name. Cheap to clone.
#[derive(Clone)]
pub struct BackupStores {
    stores: Arc<BTreeMap<String, BackupStore>>,
}

impl BackupStores {
    /// Reaches none of them yet.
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
