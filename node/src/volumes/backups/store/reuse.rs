//! Decides which stored chunks a new backup may refer to instead of uploading them.
//!
//! A listing is not enough: an archived object is listed, and even answers HEAD, but cannot be
//! read. So one byte of each chunk is read before it is reused. A chunk that fails, or that a
//! verify or restore marked as corrupt, is uploaded again, which repairs the older backups too.
//!
//! The probe does not detect corruption, which would require reading the whole chunk.

use super::{BackupStore, ChunkListing, chunk_path, marker_path};
use crate::volumes::backups::chunks::Digest;
use object_store::GetOptions;
use object_store::path::Path;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Tracks, during one backup, which of the volume's stored chunks can be reused.
pub struct Reuse {
    store: BackupStore,
    folder: Path,
    marked: BTreeSet<Digest>,
    state: Mutex<ReuseState>,
}

#[derive(Default)]
struct ReuseState {
    /// Chunks that the backup store lists and that are not known to be unreadable or corrupt.
    listed: BTreeSet<Digest>,
    /// Chunks that the new backup may refer to: a test read succeeded, or they have been or are
    /// being uploaded.
    good: BTreeSet<Digest>,
    /// Chunks that were found unreadable or corrupt, whether or not they have been replaced since.
    bad: BTreeSet<Digest>,
}

impl Reuse {
    pub(super) fn new(
        store: BackupStore,
        folder: Path,
        ChunkListing { chunks, marked }: ChunkListing,
    ) -> Reuse {
        let listed = chunks.into_keys().filter(|digest| !marked.contains(digest)).collect();
        let state = Mutex::new(ReuseState { listed, bad: marked.clone(), ..ReuseState::default() });
        Reuse { store, folder, marked, state }
    }

    pub async fn is_usable(&self, digest: Digest) -> bool {
        if self.state().good.contains(&digest) {
            return true;
        }
        if !self.state().listed.contains(&digest) {
            return false;
        }
        let path = chunk_path(&self.folder, digest);
        let first_byte = GetOptions { range: Some((0..1).into()), ..GetOptions::default() };
        // If this one-byte read fails for any reason, the chunk is uploaded again. If the whole
        // backup store is failing, that upload reports the error.
        let probe = async { self.store.objects.get_opts(&path, first_byte).await?.bytes().await };
        let is_readable = probe.await.is_ok();
        let mut state = self.state();
        if is_readable {
            state.good.insert(digest);
        } else {
            state.listed.remove(&digest);
            state.bad.insert(digest);
        }
        is_readable
    }

    /// Returns whether the caller must upload this chunk. Returns `true` at most once per chunk.
    pub async fn claim_upload(&self, digest: Digest) -> bool {
        !self.is_usable(digest).await && self.state().good.insert(digest)
    }

    /// Returns the number of unreadable or corrupt chunks that this backup uploaded again, and the
    /// paths of the files that still mark repaired chunks as corrupt.
    pub fn replaced(&self) -> (usize, Vec<Path>) {
        let state = self.state();
        let obsolete = self.marked.intersection(&state.good);
        let obsolete = obsolete.map(|digest| marker_path(&self.folder, *digest)).collect();
        (state.bad.intersection(&state.good).count(), obsolete)
    }

    fn state(&self) -> MutexGuard<'_, ReuseState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
