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

mod attempt;
mod capture;

use super::Controllers;
use super::driver::{Controller, Job, Pass, PassError};
use attempt::run_job;
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::{
    ContainerId, DatastoreId, Epoch, Host, HostId, HostState, JobState, Timestamp, VmState, Volume,
    VolumeId, VolumeJob, VolumeWork,
};
use berth_scheduler::Fleet;
use capture::Captures;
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
/// The maximum number of concurrent jobs per host that read or write whole disks.
const JOBS_PER_HOST_MAX: usize = 2;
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
    captures: Arc<Captures>,
}

impl From<Arc<Controllers>> for VolumeJobs {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self {
            controllers,
            jobs: Default::default(),
            not_before: Default::default(),
            slots: Default::default(),
            captures: Default::default(),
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
        let task = pass.spawn(run_job(
            Arc::clone(&self.controllers),
            id,
            order.clone(),
            slots,
            self.captures.clone(),
        ));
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

#[cfg(test)]
mod tests;
