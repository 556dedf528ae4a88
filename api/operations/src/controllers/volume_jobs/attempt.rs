//! Runs one volume job on its node, and records the progress and the result.

mod relayed;

use super::capture::Captures;
use super::{JobOrder, RETRY_INTERVAL};
use crate::controllers::{Controllers, submit_once, submit_own};
use crate::image_prefetch::ImagePrefetcher;
use crate::inventory::{Inventory, capture_group};
use crate::streams::{StreamChunk, StreamError};
use berth_model::command::CommandBody;
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::volume_data::{CaptureStep, JobDetails};
use berth_model::{
    Bytes, IdempotencyKey, JobReport, JobState, Timestamp, Volume, VolumeId, VolumeJob,
    VolumePlace, VolumeWork,
};
use berth_scheduler::{Consistency, Fleet, ReadError, SubmitError};
use berth_wire::codec;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Minimum interval between progress updates of a volume job. An update also requires the progress
/// to have advanced by [`PROGRESS_STEP_PERMILLE`].
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const PROGRESS_STEP_PERMILLE: u16 = 50;
/// The maximum size of a job report, in bytes.
const REPORT_MAX: usize = 1 << 20;

/// The retry delay of jobs that clean up after a volume move. These jobs only free space, so they
/// are not urgent.
const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Why an attempt at a job failed. The job is retried.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Submit(#[from] SubmitError),
    #[error(transparent)]
    Relay(crate::controllers::disk_relay::RelayError),
}

/// Retries the job until its result is recorded or `order` is out of date.
pub(super) async fn run_job(
    controllers: Arc<Controllers>,
    id: VolumeId,
    order: JobOrder,
    slots: Option<Arc<Semaphore>>,
    captures: Arc<Captures>,
) {
    let work = order.work.name();
    let pause = if matches!(order.work, VolumeWork::Clear { .. }) {
        CLEANUP_RETRY_INTERVAL
    } else {
        RETRY_INTERVAL
    };
    loop {
        let Err(error) = run_on_node(&controllers, id, &order, slots.as_deref(), &captures).await
        else {
            return;
        };
        controllers.metrics.volume_job(work, "again");
        tracing::warn!(%error, volume = %id, work, "volume job did not finish; retrying");
        tokio::time::sleep(pause).await;
    }
}

async fn run_on_node(
    controllers: &Controllers,
    id: VolumeId,
    order: &JobOrder,
    slots: Option<&Semaphore>,
    captures: &Captures,
) -> Result<(), JobError> {
    let group = group_of(&controllers.scheduler.watch().borrow().clone(), id, order);
    // Peers must all run at once, so they wait for a slot only after their capture.
    let mut permit = if group.len() > 1 { None } else { take_slot(slots).await };
    let fleet = controllers.scheduler.read(Consistency::Linearizable).await?.fleet;
    let volume = fleet
        .volume(id)
        .filter(|volume| super::order(&fleet, volume, Some(order.host)).as_ref() == Some(order));
    let (Some(volume), Some(host)) = (volume, fleet.host(order.host)) else { return Ok(()) };
    let bandwidth = fleet.availability_policy(host.cluster).migration.bandwidth;
    let bandwidth = bandwidth.filter(|_| matches!(order.work, VolumeWork::Move { .. }));
    if let Some(to) =
        fleet.relayed_move_of(volume).filter(|_| !order.cancelled && order.holder.is_none())
    {
        return relayed::run(controllers, (volume, to), order, bandwidth).await;
    }
    relayed::keep_copy(controllers, &fleet, volume).await?;
    let details = details_of(&fleet, volume, order, &group);
    let is_foreign =
        matches!(&details, Some(JobDetails::Restore(it)) if it.endpoint != volume.endpoint());
    let Some([newest, plain]) = requests(volume, order, bandwidth, details) else { return Ok(()) };
    let mut member = Some(captures.join(group));
    let stream = match controllers.streams.open(host, newest).await {
        // A node of an earlier release runs the job without a limit, and without its peers.
        Err(StreamError::Older(_)) if !is_foreign => {
            member = None;
            if permit.is_none() {
                permit = take_slot(slots).await;
            }
            controllers.streams.open(host, plain).await
        }
        opened => opened,
    };
    let (mut sender, mut receiver) = stream?.split();
    let protocol_error = || StreamError::Confused(host.facts.name.clone());
    let (mut report, mut progress) = (Vec::new(), Progress::begin());
    while let Some(chunk) = receiver.next().await? {
        if let StreamChunk::Progress { layer, .. } = &chunk
            && let Some(step) = CaptureStep::ALL.into_iter().find(|it| it.name() == layer)
        {
            let mut instant = None;
            match &member {
                Some(member) if step != CaptureStep::Captured => instant = member.pass(step).await,
                _ if permit.is_none() => permit = take_slot(slots).await,
                _ => {}
            }
            sender.data(&codec::encode(&instant)).await?;
        } else if let StreamChunk::Progress { current, total, .. } = chunk {
            progress.record(controllers, (id, order.since), (current, total)).await;
        } else if let StreamChunk::Output { data, .. } = chunk
            && report.len() + data.len() <= REPORT_MAX
        {
            report.extend_from_slice(&data);
        } else {
            return Err(protocol_error().into());
        }
    }
    let mut report: JobReport = codec::decode(&report, REPORT_MAX).map_err(|_| protocol_error())?;
    if let (JobState::Done { note }, VolumeWork::Restore { .. }) = (&mut report.state, &order.work)
        && fleet.awaits_restore(volume)
    {
        let (scheduler, streams) = (&controllers.scheduler, &controllers.streams);
        let principal = &berth_model::command::Principal::Scheduler(scheduler.replica().id);
        let aside =
            crate::files::set_aside(&ImagePrefetcher { scheduler, streams, principal }, volume)
                .await;
        *note = Vec::from_iter([note.clone()].into_iter().chain(aside).filter(|it| !it.is_empty()))
            .join("; ");
    }
    let outcome = match report.state {
        JobState::Done { .. } => "done",
        JobState::Failed { .. } => "failed",
        JobState::Going { .. } | JobState::Cancelled => return Err(protocol_error().into()),
    };
    let command = CommandBody::TellVolumeJob { id, since: order.since, report: Box::new(report) };
    submit_once(controllers, Some(result_key(id, order)), command).await?;
    controllers.metrics.volume_job(order.work.name(), outcome);
    Ok(())
}

async fn take_slot(slots: Option<&Semaphore>) -> Option<tokio::sync::SemaphorePermit<'_>> {
    slots?.acquire().await.ok()
}

/// Returns the volumes that one command has ordered to be captured together with this one.
fn group_of(fleet: &Fleet, id: VolumeId, order: &JobOrder) -> BTreeSet<VolumeId> {
    let is_peer = |job: &VolumeJob| job.work == order.work && job.since == order.since;
    capture_group(fleet, id, |it| captures(order) && it.job.as_ref().is_some_and(is_peer))
}

const fn captures(order: &JobOrder) -> bool {
    matches!(order.work, VolumeWork::Snapshot { .. } | VolumeWork::BackUp { .. })
        && !order.cancelled
}

fn details_of(
    fleet: &Fleet,
    volume: &Volume,
    order: &JobOrder,
    group: &BTreeSet<VolumeId>,
) -> Option<JobDetails> {
    let origin =
        || JobDetails::Capture(Inventory::of(fleet, volume.endpoint()).origin(volume.id, group));
    let source = fleet.restore_source(volume).filter(|_| !order.cancelled);
    captures(order).then(origin).or(source.cloned().map(JobDetails::Restore))
}

/// Returns the idempotency key of the command that records a job's result. A volume move and the
/// subsequent clean-up are one job in the fleet, so the key includes the type of work. Otherwise,
/// if two leaders reported the move's result, the second report could be mistaken for the
/// clean-up's result.
fn result_key(id: VolumeId, order: &JobOrder) -> IdempotencyKey {
    let digest = Sha256::new()
        .chain_update(id.as_bytes())
        .chain_update(order.since.0.to_be_bytes())
        .chain_update(order.work.name())
        .finalize();
    let mut key = [0; 16];
    key.copy_from_slice(&digest[..16]);
    IdempotencyKey::from_bytes(key)
}

/// Returns the job's request with its bandwidth limit or details, and without them.
fn requests(
    volume: &Volume,
    order: &JobOrder,
    bandwidth: Option<Bytes>,
    details: Option<JobDetails>,
) -> Option<[StreamRequest; 2]> {
    let VolumePlace::Disk { datastore: place, folder } = &volume.place else { return None };
    // A clean-up after a move addresses the datastore whose leftover files it deletes, because the
    // host may not reach the volume's current datastore.
    let datastore =
        if let VolumeWork::Clear { datastore, .. } = order.work { datastore } else { *place };
    Some([(bandwidth, details.map(Box::new)), (None, None)].map(|extras| {
        let (volume, holder) = (Box::new(volume.clone()), order.holder);
        let ask = match extras {
            (Some(bandwidth), _) => VolumeStreamRequest::LimitedWork { volume, holder, bandwidth },
            (None, Some(details)) => VolumeStreamRequest::DetailedWork { volume, holder, details },
            (None, None) => VolumeStreamRequest::Work { volume, holder },
        };
        StreamRequest::Volumes { datastore, folder: folder.clone(), ask }
    }))
}

/// Limits the rate at which a volume job's progress is written to the Raft log.
struct Progress {
    reported_permille: u16,
    at: Instant,
}

impl Progress {
    fn begin() -> Progress {
        Progress { reported_permille: 0, at: Instant::now() }
    }

    /// Records the progress if an update is due. A failure is only logged, because an error would abort a
    /// job that may have run for hours.
    async fn record(
        &mut self,
        controllers: &Controllers,
        (id, since): (VolumeId, Timestamp),
        (current, total): (Bytes, Bytes),
    ) {
        let Some(permille) = self.next(current, total, Instant::now()) else { return };
        let report = Box::new(JobReport { state: JobState::Going { permille }, snapshots: None });
        if let Err(error) =
            submit_own(controllers, CommandBody::TellVolumeJob { id, since, report }).await
        {
            tracing::debug!(%error, volume = %id, "cannot record the progress of a volume job");
        }
    }

    fn next(&mut self, current: Bytes, total: Bytes, now: Instant) -> Option<u16> {
        let permille = (u128::from(current.0) * 1000).checked_div(u128::from(total.0))?;
        let permille = u16::try_from(permille.min(1000)).ok()?;
        if permille < self.reported_permille + PROGRESS_STEP_PERMILLE
            || now < self.at + PROGRESS_INTERVAL
        {
            return None;
        }
        *self = Progress { reported_permille: permille, at: now };
        Some(permille)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::current_order;
    use super::*;
    use crate::controllers::testing::*;

    #[test]
    fn move_and_cleanup_results_have_different_idempotency_keys() {
        let mut cell = Cell::new(1);
        cell.start_job(VolumeWork::Move { to: store_id(101) });
        let moved = current_order(&cell).unwrap();
        cell.done();
        let cleared = current_order(&cell).unwrap();
        assert_eq!(moved.since, cleared.since);
        let key = |order: &JobOrder| result_key(volume_id(1), order);
        assert_eq!(key(&moved), key(&JobOrder { host: host_id(2), ..moved.clone() }));
        assert_ne!(key(&moved), key(&cleared));
    }

    #[test]
    fn progress_is_reported_only_after_minimum_time_and_advance() {
        let mut progress = Progress::begin();
        let started = progress.at;
        let mut next = |done: u64, all: u64, seconds: u64| {
            progress.next(Bytes(done), Bytes(all), started + Duration::from_secs(seconds))
        };
        assert_eq!(next(0, 0, 10), None);
        assert_eq!(next(500, 1000, 9), None);
        assert_eq!(next(49, 1000, 10), None);
        assert_eq!(next(50, 1000, 10), Some(50));
        assert_eq!(next(900, 1000, 19), None);
        assert_eq!(next(u64::MAX, 1000, 20), Some(1000));
    }
}
