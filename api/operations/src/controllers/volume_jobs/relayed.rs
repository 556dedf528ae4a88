//! Moves an unused volume between two datastores that no single host reaches.

use super::{JobError, JobOrder, Progress, result_key};
use crate::controllers::disk_relay::{Relay, RelayError};
use crate::controllers::{Controllers, submit_once};
use berth_model::command::CommandBody;
use berth_model::disk_copy::{DiskCopy, DiskCopyReport, StoredDisk};
use berth_model::{Bytes, DatastoreId, JobReport, JobState, Volume};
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
        let current = fleet.volume(id).and_then(|it| super::order(fleet, it, Some(order.host)));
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
        Err(error) => {
            let state = JobState::Failed { why: error.to_string() };
            let report = Box::new(JobReport { state, snapshots: None });
            (CommandBody::TellVolumeJob { id, since, report }, "failed")
        }
    };
    submit_once(controllers, Some(result_key(id, order)), command).await?;
    controllers.metrics.volume_job(order.work.name(), outcome);
    Ok(())
}
