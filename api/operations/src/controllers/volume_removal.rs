//! Asks nodes to delete the disks of removed volumes. The leader checks periodically. A replica
//! that removes a volume triggers the deletion immediately.
//!
//! Guarantees: a volume's space stays allocated until a node confirms the deletion. The list of
//! disks comes from a linearizable read, because the files may have been reassigned. Nothing is
//! deleted during a roll call. A deletion that fails or times out is retried, and delays other
//! datastores by at most one round.

use super::driver::{Controller, Pass, PassError};
use super::{Controllers, host_on, submit_own};
use crate::streams::StreamError;
use berth_model::command::CommandBody;
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::{DatastoreId, Host, Volume, VolumePlace};
use berth_scheduler::{Consistency, Fleet};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct VolumeRemoval {
    controllers: Arc<Controllers>,
}

impl From<Arc<Controllers>> for VolumeRemoval {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self { controllers }
    }
}

impl Controller for VolumeRemoval {
    const NAME: &str = "volume_removal";
    const PERIOD: Duration = Duration::from_secs(10);

    async fn pass(&mut self, _: &Pass) -> Result<(), PassError> {
        let reading = self.controllers.scheduler.read(Consistency::Linearizable).await?;
        remove_all(&self.controllers, &reading.fleet).await;
        Ok(())
    }
}

pub(super) async fn run(controllers: Arc<Controllers>) {
    controllers.run(&controllers.removals, || VolumeRemoval::from(controllers.clone())).await;
}

async fn remove_all(controllers: &Controllers, fleet: &Fleet) {
    if fleet.roll_call().is_some() {
        return;
    }
    let mut removed: BTreeMap<DatastoreId, Vec<(&Volume, &str)>> = BTreeMap::new();
    // A job or a file server may still write to the disk, so the deletion waits for them.
    let is_deletable =
        |volume: &&Volume| volume.work().is_none() && fleet.file_server(volume.id).is_none();
    for volume in fleet.removed_volumes().filter(is_deletable) {
        if let VolumePlace::Disk { datastore, folder } = &volume.place {
            removed.entry(*datastore).or_default().push((volume, folder));
        }
    }
    let rounds = removed.into_iter().filter_map(|(datastore, volumes)| {
        let host = host_on(fleet, datastore)?;
        Some(remove_on(controllers, host, datastore, volumes))
    });
    join_all(rounds).await;
}

async fn remove_on(
    controllers: &Controllers,
    host: &Host,
    datastore: DatastoreId,
    volumes: Vec<(&Volume, &str)>,
) {
    for (volume, folder) in volumes {
        let (folder, id) = (folder.to_owned(), volume.id);
        let ask = VolumeStreamRequest::Remove { volume: id, epoch: volume.epoch };
        let request = StreamRequest::Volumes { datastore, folder, ask };
        match controllers.streams.execute(host, request).await {
            Ok(()) => record_deletion(controllers, volume).await,
            Err(error) => {
                tracing::warn!(%error, volume = %id, "cannot delete the disk of a removed volume");
                // If the node returned an error, continue with the next volume. If the node did not
                // respond, skip the datastore's remaining volumes, because their deletions would
                // time out too.
                if !matches!(error, StreamError::Refused(_) | StreamError::Failed(_)) {
                    return;
                }
            }
        }
    }
}

async fn record_deletion(controllers: &Controllers, volume: &Volume) {
    if let Err(error) = submit_own(controllers, CommandBody::VolumeGone { id: volume.id }).await {
        // The next periodic check finds the disk already deleted and resubmits `VolumeGone`.
        tracing::debug!(%error, volume = %volume.id, "cannot record the deletion of a volume's \
             disk");
    }
}
