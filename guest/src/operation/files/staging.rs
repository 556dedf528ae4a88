//! A staging directory for one upload of files. Uploads are slow, so each has its own directory and
//! does not hold the lock on the store of pushed files.

use super::store::Store;
use crate::error::{AgentError, ErrorContext as _};
use crate::operation::unpack::{UnpackOptions, unpack};
use berth_model::files::TREE;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;

const STAGING: &str = "staging";

/// A staging directory, laid out like a [`Store`]. It is deleted on drop.
pub struct Staging {
    pub directory: PathBuf,
    /// An open file whose lock shows that the upload is still in progress, so that
    /// [`Staging::sweep`] keeps its directory.
    _claim: File,
}

impl Staging {
    /// Deletes the directories of interrupted uploads. The caller must hold the store's lock.
    pub fn sweep(store: &Store) {
        for entry in fs::read_dir(store.directory.join(STAGING)).into_iter().flatten().flatten() {
            let claim = File::open(entry.path());
            if claim.is_ok_and(|it| flock(it, FlockOperation::NonBlockingLockExclusive).is_ok()) {
                // If the deletion fails, the next call of this function tries again.
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }

    /// Creates and locks a new staging directory. The caller must hold the store's lock.
    pub fn create(store: &Store) -> Result<Staging, AgentError> {
        let create = || {
            let all = (0_u32..).map(|number| store.directory.join(format!("{STAGING}/{number}")));
            let directory = all.into_iter().find(|it| !it.exists()).unwrap_or_default();
            fs::create_dir_all(directory.join(TREE))?;
            let claim = File::open(&directory)?;
            flock(&claim, FlockOperation::LockExclusive)?;
            io::Result::Ok(Staging { directory, _claim: claim })
        };
        create().during(|| "create the staging directory")
    }

    pub fn unpack(&self, input: impl Read) -> Result<(), AgentError> {
        let options = UnpackOptions { keep_kinds: false, owner: None };
        unpack(input, &self.directory.join(TREE), &options)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // If the deletion fails, the next `Staging::sweep` deletes the staging directory.
        let _ = fs::remove_dir_all(&self.directory);
    }
}
