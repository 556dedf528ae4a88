//! Volume jobs that need a backup store.
//!
//! A backup leaves a dirty bitmap named `store/backup` in the disk. The next backup to that store
//! is incremental if the bitmap is valid and the earlier backup still exists. Otherwise it is a
//! full backup, and its note gives the reason.

use super::{CANCELLED, JobNote, VolumeJobError, VolumeJobRunner, failed};
use crate::volumes::backups::BackupStore;
use berth_model::volume::{MANUAL, series};
use berth_model::volume_data::CaptureStep;
use berth_model::{Bytes, Timestamp};
use berth_node_base::error_chain::with_causes;
use berth_node_hypervisor::{OpenDisk, PIECE};
use std::collections::BTreeMap;

impl VolumeJobRunner<'_> {
    pub(super) async fn back_up(
        &self,
        disk: &dyn OpenDisk,
        store: &str,
        name: &str,
        keep: u16,
    ) -> JobNote {
        let bitmap = bitmap_of(store, name);
        let backups = match self.context.backups.mounted(store).await {
            // Cancelling must work on any host that reaches the disk, even if that host lacks the
            // backup store.
            Err(_) if self.cancelled => return cancel_backup(disk, bitmap).await,
            backups => backups?,
        };
        let bitmaps = disk.marks().await.map_err(failed)?;
        let of_store = |other: &&String| other.starts_with(&bitmap_of(store, ""));
        let older = bitmaps.keys().filter(of_store).filter(|other| **other != bitmap).cloned();
        let older: Vec<String> = older.collect();
        if backups.has(self.volume, name).await? {
            // An earlier attempt already completed this backup. Remove the dirty bitmaps of older
            // backups only if this backup's bitmap is valid, because the next incremental backup
            // needs a valid bitmap as its base.
            if bitmaps.get(&bitmap) == Some(&true) {
                disk.hide(&older).await.map_err(failed)?;
            }
            return Ok(String::new());
        }
        if self.cancelled {
            return cancel_backup(disk, bitmap).await;
        }
        if series(name) == Some(MANUAL) {
            backups.check_manual_limit(self.volume.endpoint()).await?;
        }
        let (base, why) = self.base(&backups, store, &bitmaps).await?;
        let base_bitmap = base.as_ref().map(|base| bitmap_of(store, base));
        let mut export = self.frozen(disk.show(&bitmap, base_bitmap.as_deref())).await?;
        let save = async {
            self.client.pass(CaptureStep::Captured).await?;
            let note = match &base {
                None => why,
                Some(base) => {
                    let changed = export.changed().await.map_err(|error| with_causes(&error))?;
                    let chunks: u64 =
                        changed.iter().map(|range| range.end.saturating_sub(range.start)).sum();
                    let bytes = Bytes(chunks.saturating_mul(PIECE)).min(export.size());
                    format!("{bytes} changed since {base}")
                }
            };
            let (base, export) = (base.as_deref(), export.as_mut());
            let mut notes = backups
                .save_with_warnings(self.volume, name, base, export, keep, self.client)
                .await?;
            notes.insert(0, note);
            notes.extend(self.client.missed_peers());
            Ok::<String, String>(notes.join("; "))
        };
        let saved = self.client.until_disconnected(save).await;
        drop(export);
        let obsolete = if saved.is_ok() { older } else { vec![bitmap] };
        disk.hide(&obsolete).await.map_err(failed)?;
        saved.map_err(VolumeJobError::Failed)
    }

    /// Returns the backup on which an incremental backup can be based, or else the reason for a
    /// full backup.
    async fn base(
        &self,
        backups: &BackupStore,
        store: &str,
        bitmaps: &BTreeMap<String, bool>,
    ) -> Result<(Option<String>, String), VolumeJobError> {
        let prefix = bitmap_of(store, "");
        for (bitmap, _) in bitmaps.iter().rev().filter(|(_, is_valid)| **is_valid) {
            let Some(base) = bitmap.strip_prefix(&prefix) else { continue };
            match backups.has(self.volume, base).await {
                Ok(true) => return Ok((Some(base.to_owned()), String::new())),
                Ok(false) => {}
                Err(error) => return Ok((None, unreadable(base, &error))),
            }
        }
        let own = format!("{}/", self.volume.name);
        for backup in backups.list(self.volume.endpoint()).await?.iter().rev() {
            let Some(name) = backup.strip_prefix(&own) else { continue };
            let is_own = match backups.has(self.volume, name).await {
                Ok(is_own) => is_own,
                Err(error) => return Ok((None, unreadable(name, &error))),
            };
            if is_own {
                let why = "a full backup, because the previous backup was deleted, or the disk has \
                    since been reverted, restored or closed uncleanly";
                return Ok((None, why.to_owned()));
            }
        }
        Ok((None, format!("a full backup, because {store} has no backup to base it on")))
    }

    pub(super) async fn verify(&self, store: &str, backup: &str) -> JobNote {
        if self.cancelled {
            return Err(VolumeJobError::Failed(CANCELLED.to_owned()));
        }
        let (backups, endpoint) =
            (self.context.backups.mounted(store).await?, self.volume.endpoint());
        backups.verify(endpoint, backup, self.client).await?;
        Ok(String::new())
    }

    pub(super) async fn drop_backup(&self, store: &str, backup: &str) -> JobNote {
        if self.cancelled {
            let why = "the job was cancelled, but the backup may already have been deleted";
            return Err(VolumeJobError::Failed(why.to_owned()));
        }
        let (backups, endpoint) =
            (self.context.backups.mounted(store).await?, self.volume.endpoint());
        self.client
            .until_disconnected(backups.remove(endpoint, backup, Timestamp(u64::MAX)))
            .await?;
        Ok(String::new())
    }
}

/// Removes a cancelled backup's dirty bitmap from the disk, and reports the cancellation.
async fn cancel_backup(disk: &dyn OpenDisk, bitmap: String) -> JobNote {
    disk.hide(&[bitmap]).await.map_err(failed)?;
    Err(VolumeJobError::Failed(CANCELLED.to_owned()))
}

/// Returns the note that explains a full backup whose predecessor cannot be read, for example
/// because it is archived or corrupt. That must not prevent new backups.
fn unreadable(backup: &str, error: &str) -> String {
    format!("a full backup, because {backup} cannot be read: {error}")
}

fn bitmap_of(store: &str, backup: &str) -> String {
    format!("{store}/{backup}")
}
