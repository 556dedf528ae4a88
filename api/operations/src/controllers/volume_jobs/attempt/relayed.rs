//! Moves an unused volume between two datastores that no single host reaches.

use super::{JobError, JobOrder, Progress, result_key};
use crate::controllers::disk_relay::{Relay, RelayError};
use crate::controllers::{Controllers, submit_once};
use crate::streams::StreamError;
use berth_model::command::CommandBody;
use berth_model::disk_copy::{COPIES_DISKS_LABEL, DiskCopy, DiskCopyReport, StoredDisk};
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::{Bytes, DatastoreId, JobReport, JobState, Volume, VolumePlace, VolumeWork};
use berth_scheduler::Fleet;
use std::convert::Infallible;
use tokio::sync::watch;

pub(super) async fn run(
    controllers: &Controllers,
    (volume, to): (&Volume, DatastoreId),
    order: &JobOrder,
    bandwidth: Option<Bytes>,
) -> Result<(), JobError> {
    let (id, since, epoch) = (volume.id, order.since, order.epoch);
    let Some(from) = volume.datastore() else { return Ok(()) };
    let (disk, token) =
        (StoredDisk::Volume(Box::new(volume.clone())), format!("job {} {}", since.0, epoch.0));
    let is_wanted = |fleet: &Fleet| {
        let current =
            fleet.volume(id).and_then(|it| super::super::order(fleet, it, Some(order.host)));
        current.as_ref() == Some(order)
    };
    let (progress, mut updates) = watch::channel((Bytes::ZERO, Bytes::ZERO));
    let copies = vec![DiskCopy { disk, from, to, token }];
    let relay = Relay { controllers, copies, bandwidth, is_wanted: &is_wanted, progress };
    let reporting = async {
        let mut recorded = Progress::begin();
        while updates.changed().await.is_ok() {
            let update = *updates.borrow_and_update();
            recorded.record(controllers, (id, since), update).await;
        }
        std::future::pending::<Infallible>().await
    };
    let copied = tokio::select! {
        copied = relay.run() => copied,
        never = reporting => match never {},
    };
    let (command, outcome) = match copied {
        Ok(_) => {
            (CommandBody::ReportDiskCopy(DiskCopyReport::VolumeCopied { id, since, epoch }), "done")
        }
        Err(RelayError::Ended) => return Ok(()),
        Err(RelayError::Stream(StreamError::Failed(why))) => {
            let state = JobState::Failed { why };
            let report = Box::new(JobReport { state, snapshots: None });
            (CommandBody::TellVolumeJob { id, since, report }, "failed")
        }
        Err(error) => return Err(JobError::Relay(error)),
    };
    submit_once(controllers, Some(result_key(id, order)), command).await?;
    controllers.metrics.volume_job(order.work.name(), outcome);
    Ok(())
}

/// Protects a moved volume's copy before its old disk is deleted. A cell that is restored from an earlier
/// backup would otherwise take it for the remains of a failed move.
pub(super) async fn keep_copy(
    controllers: &Controllers,
    fleet: &Fleet,
    volume: &Volume,
) -> Result<(), JobError> {
    let (
        Some(VolumeWork::Clear { datastore: source, end: JobState::Done { .. } }),
        VolumePlace::Disk { datastore, folder },
    ) = (volume.work(), &volume.place)
    else {
        return Ok(());
    };
    let is_old = |host: &berth_model::Host| !host.facts.labels.contains_key(COPIES_DISKS_LABEL);
    if fleet.hosts_at(*datastore).next().is_some() && fleet.hosts_at(*datastore).all(is_old) {
        return Ok(());
    }
    let unreached = || JobError::Relay(RelayError::Unreached(datastore.to_string()));
    let host = fleet.copying_hosts(*datastore).next().ok_or_else(unreached)?;
    let ask = VolumeStreamRequest::KeepCopy { volume: volume.id, source: *source };
    let request = StreamRequest::Volumes { datastore: *datastore, folder: folder.clone(), ask };
    Ok(controllers.streams.execute(host, request).await?)
}
