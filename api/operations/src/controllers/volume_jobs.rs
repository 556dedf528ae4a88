//! Runs volume jobs. The leader sends each job to a node.
//!
//! ```text
//!  volumes with a job ── order ──► one task each ──► a stream to a node ──► TellVolumeJob
//!                          └ changed or gone: the stream is closed and the job restarts
//! ```
//!
//! Guarantees: a job is retried until a node reports its result, whichever process fails meanwhile.
//! Only a replica that believes it is the leader sends jobs; the nodes handle the remaining races.
//! A container start does not wait for the job of an idle volume.
//!
//! Does not: store state outside the fleet, or decide which job comes next.

mod relayed;

use super::driver::{Controller, Job, Pass, PassError};
use super::{Controllers, submit_once, submit_own};
use crate::streams::{StreamChunk, StreamError};
use berth_model::command::CommandBody;
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::{
    Bytes, ContainerId, DatastoreId, Epoch, Host, HostId, HostState, IdempotencyKey, JobReport,
    JobState, Timestamp, VmState, Volume, VolumeId, VolumeJob, VolumePlace, VolumeWork,
};
use berth_scheduler::{Consistency, Fleet, ReadError, SubmitError};
use berth_wire::codec;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The interval between checks for volume jobs while the fleet does not change.
const PERIOD: Duration = Duration::from_secs(1);
/// Delay before each check for volume jobs. The delay batches fleet changes, which can number
/// thousands per second. It also lets a job's task exit after recording the result, before the
/// check aborts the tasks of completed jobs.
const PAUSE: Duration = Duration::from_millis(50);
/// The delay before a volume job is retried. A node needs time to clean up an interrupted attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The retry delay of jobs that clean up after a volume move. These jobs only free space, so they
/// are not urgent.
const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of concurrent jobs per host that read or write whole disks.
const JOBS_PER_HOST_MAX: usize = 2;
/// Minimum interval between progress updates of a volume job. An update also requires the progress
/// to have advanced by [`PROGRESS_STEP_PERMILLE`].
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const PROGRESS_STEP_PERMILLE: u16 = 50;
/// The maximum size of a job report, in bytes.
const REPORT_MAX: usize = 1 << 20;

/// The parameters of a volume job, such as its host, as derived from the current fleet. When they
/// change, the job's stream to the node is closed and the job restarts 10 s later.
#[derive(Clone, Debug, PartialEq)]
struct JobOrder {
    since: Timestamp,
    work: VolumeWork,
    cancelled: bool,
    epoch: Epoch,
    host: HostId,
    holder: Option<(ContainerId, Epoch)>,
}

/// A job in progress. Dropping this value aborts the job's task.
struct RunningJob {
    order: JobOrder,
    task: Job,
}

/// The jobs that this replica runs while it is the leader.
pub(super) struct VolumeJobs {
    controllers: Arc<Controllers>,
    jobs: BTreeMap<VolumeId, RunningJob>,
    /// The earliest time at which each volume's job may start.
    not_before: BTreeMap<VolumeId, Instant>,
    slots: BTreeMap<HostId, Arc<Semaphore>>,
}

impl From<Arc<Controllers>> for VolumeJobs {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self {
            controllers,
            jobs: Default::default(),
            not_before: Default::default(),
            slots: Default::default(),
        }
    }
}

impl Controller for VolumeJobs {
    const NAME: &str = "volume_jobs";
    const PERIOD: Duration = PERIOD;
    const AFTER_CHANGE: Option<Duration> = Some(PAUSE);

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        let fleet = &pass.fleet;
        let now = Instant::now();
        self.not_before.retain(|_, until| *until > now);
        let mut jobs = BTreeMap::new();
        for volume in fleet.busy_volumes() {
            let id = volume.id;
            let previous =
                self.jobs.remove(&id).filter(|running_job| running_job.task.is_running());
            if previous.is_none() && self.not_before.contains_key(&id) {
                continue;
            }
            let host = previous.as_ref().map(|running_job| running_job.order.host);
            match (previous, order(fleet, volume, host)) {
                (Some(running_job), Some(order)) if running_job.order == order => {
                    jobs.insert(id, running_job);
                }
                (Some(_outdated), _) => {
                    self.not_before.insert(id, now + RETRY_INTERVAL);
                }
                (None, Some(order)) => {
                    jobs.insert(id, self.begin(pass, id, order));
                }
                (None, None) => {
                    self.not_before.insert(id, now + PERIOD);
                }
            }
        }
        self.jobs = jobs;
        Ok(())
    }
}

impl VolumeJobs {
    fn begin(&mut self, pass: &Pass, id: VolumeId, order: JobOrder) -> RunningJob {
        let slots = self.slots.entry(order.host);
        let slots = slots.or_insert_with(|| Arc::new(Semaphore::new(JOBS_PER_HOST_MAX))).clone();
        let slots = needs_slot(&order).then_some(slots);
        let task = pass.spawn(run_job(Arc::clone(&self.controllers), id, order.clone(), slots));
        RunningJob { order, task }
    }
}

/// Whether a host could start `work` immediately, provided that the volume has no other job.
pub(crate) fn is_possible(fleet: &Fleet, volume: &Volume, work: &VolumeWork) -> bool {
    let (work, since, state) = (work.clone(), Timestamp(0), JobState::Going { permille: 0 });
    let job = Some(VolumeJob { work, since, state });
    order(fleet, &Volume { job, ..volume.clone() }, None).is_some()
}

/// Decides how to run the volume's job, or returns `None` if the job cannot run yet.
/// `previous_host` is the host that has run the job so far.
fn order(fleet: &Fleet, volume: &Volume, previous_host: Option<HostId>) -> Option<JobOrder> {
    let job = volume.job.as_ref().filter(|job| job.state.is_in_progress())?;
    if fleet.roll_call().is_some() {
        return None;
    }
    let cancelled = job.state == JobState::Cancelled;
    let mut requirements = HostRequirements::of(volume.datastore()?, &job.work);
    if fleet.relayed_move_of(volume).is_some() {
        requirements.datastores.truncate(1);
    }
    // Verification, clean-up and backup removal open no disk that a container VM can have attached.
    let skips_attached_disk = matches!(
        job.work,
        VolumeWork::Verify { .. } | VolumeWork::Clear { .. } | VolumeWork::DropBackup { .. }
    );
    // Backups and cancelled moves only read the disk, so they can run alongside read-only mounts.
    let allows_readers = matches!(job.work, VolumeWork::BackUp { .. })
        || cancelled && matches!(job.work, VolumeWork::Move { .. });
    let mut writer = None;
    for (vm, writes) in fleet.volume_holders(volume.id).filter(|_| !skips_attached_disk) {
        // Postpone the job while a container VM with this volume is waiting or starting, so that
        // the job does not delay the VM's start.
        let VmState::Running { host, .. } = &vm.state else { return None };
        if writes {
            writer = Some((*host, (vm.id, vm.epoch)));
        } else if !allows_readers {
            return None;
        }
    }
    let (host, holder) = match writer {
        Some((host, holder)) => {
            (fleet.host(host).filter(|host| is_connected(host))?.id, Some(holder))
        }
        None => {
            let host = requirements.host(fleet, volume.id, previous_host);
            // A cancelled job must finish even if no host reaches its destination datastore or
            // backup store, so fall back to any host that reaches the volume's disk.
            let any = || requirements.for_cancellation().host(fleet, volume.id, previous_host);
            (host.or_else(|| cancelled.then(any).flatten())?, None)
        }
    };
    Some(JobOrder {
        since: job.since,
        work: job.work.clone(),
        cancelled,
        epoch: if skips_attached_disk { Epoch(0) } else { volume.epoch },
        host,
        holder,
    })
}

/// The requirements that a host must meet to run a job on a volume that no VM is writing.
struct HostRequirements<'a> {
    /// The datastores that the host must reach. If the job needs the volume's disk, that disk's
    /// datastore is first.
    datastores: Vec<DatastoreId>,
    store: Option<&'a str>,
    /// Whether the job replaces a disk, which older nodes would delete.
    replaces: bool,
}

impl<'a> HostRequirements<'a> {
    fn of(place: DatastoreId, work: &'a VolumeWork) -> HostRequirements<'a> {
        let (datastores, store) = match work {
            VolumeWork::Snapshot { .. }
            | VolumeWork::DropSnapshot { .. }
            | VolumeWork::BringBack { .. }
            | VolumeWork::Revert { .. } => (vec![place], None),
            // Removing a backup does not touch the disk, but still needs the disk's datastore, on
            // which the volume's jobs are serialized.
            VolumeWork::BackUp { store, .. }
            | VolumeWork::Restore { store, .. }
            | VolumeWork::DropBackup { store, .. } => (vec![place], Some(store.as_str())),
            VolumeWork::Verify { store, .. } => (Vec::new(), Some(store.as_str())),
            VolumeWork::Move { to } => (vec![place, *to], None),
            VolumeWork::Clear { datastore, end: _ } => (vec![*datastore], None),
        };
        let replaces = matches!(work, VolumeWork::Restore { .. } | VolumeWork::BringBack { .. });
        HostRequirements { datastores, store, replaces }
    }

    /// Returns the host requirements for a cancelled job. Any host that reaches the disk can
    /// confirm that the work has stopped.
    fn for_cancellation(&self) -> HostRequirements<'a> {
        HostRequirements {
            datastores: self.datastores.iter().copied().take(1).collect(),
            store: None,
            replaces: false,
        }
    }

    /// Chooses the host for a volume's job: `previous_host` if it meets these requirements, and
    /// otherwise a qualifying host selected by a hash of the volume ID, which spreads the load.
    fn host(
        &self,
        fleet: &Fleet,
        volume: VolumeId,
        previous_host: Option<HostId>,
    ) -> Option<HostId> {
        let qualifies = |host: &&Host| {
            is_connected(host)
                && host.facts.knows_volumes()
                && self.datastores.iter().all(|id| host.facts.datastores.contains_key(id))
                && self.store.is_none_or(|store| host.facts.has_backup_store(store))
        };
        if let Some(host) = previous_host.and_then(|id| fleet.host(id)).filter(qualifies) {
            return Some(host.id);
        }
        let mut hosts: Vec<HostId> = match self.datastores.first() {
            Some(first) => fleet.hosts_at(*first).filter(qualifies).map(|host| host.id).collect(),
            None => fleet.hosts().filter(qualifies).map(|host| host.id).collect(),
        };
        let keeps = |id: &HostId| {
            fleet.host(*id).is_some_and(|it| it.facts.labels.contains_key(KEEPS_DISKS_LABEL))
        };
        if self.replaces && hosts.iter().any(keeps) {
            hosts.retain(keeps);
        }
        let number: usize = volume.as_bytes().iter().map(|byte| usize::from(*byte)).sum();
        hosts.get(number.checked_rem(hosts.len())?).copied()
    }
}

/// Whether the job counts against [`JOBS_PER_HOST_MAX`]. Cancelled jobs finish quickly and do not
/// count.
fn needs_slot(order: &JobOrder) -> bool {
    match order.work {
        VolumeWork::BackUp { .. }
        | VolumeWork::Restore { .. }
        | VolumeWork::Verify { .. }
        | VolumeWork::Move { .. } => !order.cancelled,
        VolumeWork::Snapshot { .. }
        | VolumeWork::DropSnapshot { .. }
        | VolumeWork::BringBack { .. }
        | VolumeWork::Revert { .. }
        | VolumeWork::Clear { .. }
        | VolumeWork::DropBackup { .. } => false,
    }
}

fn is_connected(host: &Host) -> bool {
    matches!(host.state, HostState::Connected { .. })
}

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
    Relay(super::disk_relay::RelayError),
}

/// Retries the job until its result is recorded or `order` is out of date.
async fn run_job(
    controllers: Arc<Controllers>,
    id: VolumeId,
    order: JobOrder,
    slots: Option<Arc<Semaphore>>,
) {
    let work = order.work.name();
    let pause = if matches!(order.work, VolumeWork::Clear { .. }) {
        CLEANUP_RETRY_INTERVAL
    } else {
        RETRY_INTERVAL
    };
    loop {
        let permit = match &slots {
            Some(slots) => slots.acquire().await.ok(),
            None => None,
        };
        let Err(error) = run_on_node(&controllers, id, &order).await else { return };
        drop(permit);
        controllers.metrics.volume_job(work, "again");
        tracing::warn!(%error, volume = %id, work, "volume job did not finish; retrying");
        tokio::time::sleep(pause).await;
    }
}

async fn run_on_node(
    controllers: &Controllers,
    id: VolumeId,
    order: &JobOrder,
) -> Result<(), JobError> {
    let fleet = controllers.scheduler.read(Consistency::Linearizable).await?.fleet;
    let volume = fleet
        .volume(id)
        .filter(|volume| self::order(&fleet, volume, Some(order.host)).as_ref() == Some(order));
    let (Some(volume), Some(host)) = (volume, fleet.host(order.host)) else { return Ok(()) };
    let bandwidth = fleet.availability_policy(host.cluster).migration.bandwidth;
    let bandwidth = bandwidth.filter(|_| matches!(order.work, VolumeWork::Move { .. }));
    if let Some(to) =
        fleet.relayed_move_of(volume).filter(|_| !order.cancelled && order.holder.is_none())
    {
        return relayed::run(controllers, (volume, to), order, bandwidth).await;
    }
    relayed::keep_copy(controllers, &fleet, volume).await?;
    let Some([limited, plain]) = requests(volume, order, bandwidth) else { return Ok(()) };
    let stream = match controllers.streams.open(host, limited).await {
        // A node of an earlier release moves the volume without a limit.
        Err(StreamError::Older(_)) => controllers.streams.open(host, plain).await,
        opened => opened,
    };
    let (_open, mut receiver) = stream?.split();
    let protocol_error = || StreamError::Confused(host.facts.name.clone());
    let (mut report, mut progress) = (Vec::new(), Progress::begin());
    while let Some(chunk) = receiver.next().await? {
        if let StreamChunk::Progress { current, total, .. } = chunk {
            progress.record(controllers, (id, order.since), (current, total)).await;
        } else if let StreamChunk::Output { data, .. } = chunk
            && report.len() + data.len() <= REPORT_MAX
        {
            report.extend_from_slice(&data);
        } else {
            return Err(protocol_error().into());
        }
    }
    let report: JobReport = codec::decode(&report, REPORT_MAX).map_err(|_| protocol_error())?;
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

/// Returns the job's request with the bandwidth limit, if there is one, and without it.
fn requests(
    volume: &Volume,
    order: &JobOrder,
    bandwidth: Option<Bytes>,
) -> Option<[StreamRequest; 2]> {
    let VolumePlace::Disk { datastore: place, folder } = &volume.place else { return None };
    // A clean-up after a move addresses the datastore whose leftover files it deletes, because the
    // host may not reach the volume's current datastore.
    let datastore =
        if let VolumeWork::Clear { datastore, .. } = order.work { datastore } else { *place };
    Some([bandwidth, None].map(|bandwidth| {
        let (volume, holder) = (Box::new(volume.clone()), order.holder);
        let ask = match bandwidth {
            Some(bandwidth) => VolumeStreamRequest::LimitedWork { volume, holder, bandwidth },
            None => VolumeStreamRequest::Work { volume, holder },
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
mod tests;
