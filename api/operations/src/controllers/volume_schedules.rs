//! Volume schedules. The leader periodically starts the jobs that are due.
//!
//! Guarantees: a job is delayed by at most one check interval, or by work in progress on its
//! volume. Among several schedules, the longest-waiting schedule goes first. A schedule whose job
//! is refused does not block the others. A job that no host could run is not started, because it
//! would only block access to the volume.
//!
//! Does not: catch up on missed intervals, or prune old snapshots and backups. Each job prunes its
//! own series.

use super::driver::{Controller, Pass, PassError};
use super::volume_jobs::is_possible;
use super::{Controllers, submit_own};
use crate::clock;
use crate::inventory::{Inventory, capture_group};
use berth_model::command::CommandBody;
use berth_model::volume::series;
use berth_model::volume_data::DataCommand;
use berth_model::{JobState, Timestamp, Volume, VolumeId, VolumeSchedule, VolumeWork};
use berth_scheduler::{Consistency, Fleet, SubmitError};
use chrono::DateTime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The interval between checks for scheduled jobs that are due.
const PERIOD: Duration = Duration::from_secs(30);
/// Follows the name of a schedule in that of its extra backup after a restore.
const RESTORED_SUFFIX: &str = ".restored";
const MINUTE_MS: u64 = 60_000;
/// The retry delay of a scheduled volume job, counted from the start of the failed job or from the
/// rejection of the command to start it.
const AFTER_FAILURE_MS: u64 = 15 * MINUTE_MS;

/// When this replica last tried to start each schedule's job on each volume.
type LastAttempts = BTreeMap<(VolumeId, String), Timestamp>;

pub(super) struct VolumeSchedules {
    controllers: Arc<Controllers>,
    attempts: LastAttempts,
}

impl From<Arc<Controllers>> for VolumeSchedules {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self { controllers, attempts: Default::default() }
    }
}

impl Controller for VolumeSchedules {
    const NAME: &str = "volume_schedules";
    const PERIOD: Duration = PERIOD;

    async fn pass(&mut self, _: &Pass) -> Result<(), PassError> {
        start_due(&self.controllers, &mut self.attempts).await
    }

    fn step_down(&mut self, _: Self) {
        self.controllers.metrics.volumes_overdue.set(0);
    }
}

/// Returns the name for a scheduled snapshot or backup, such as `nightly-20261217T084123Z`.
pub fn name_at(series: &str, now: Timestamp) -> String {
    let time = i64::try_from(now.0).ok().and_then(DateTime::from_timestamp_millis);
    format!("{series}-{}", time.unwrap_or_default().format("%Y%m%dT%H%M%SZ"))
}

async fn start_due(
    controllers: &Controllers,
    attempts: &mut LastAttempts,
) -> Result<(), PassError> {
    let reading = controllers.scheduler.read(Consistency::Linearizable).await?;
    let (fleet, now) = (&reading.fleet, clock::now());
    controllers.metrics.volumes_overdue.set(i64::try_from(overdue(fleet, now)).unwrap_or(i64::MAX));
    attempts.retain(|(id, name), at| {
        let volume = fleet.volume(*id).filter(|_| *at <= now);
        volume.is_some_and(|volume| fleet.volume_schedule(volume.endpoint(), name).is_some())
    });
    let mut due = BTreeMap::from_iter(due(fleet, attempts, now));
    while let Some(((id, schedule), work)) = due.pop_first() {
        let name = work.name();
        let volumes = capture_group(fleet, id, |it| due.contains_key(&(it.id, schedule.clone())));
        let together = DataCommand::StartJobs { volumes: volumes.clone(), work: work.clone() };
        // If one volume is refused, the others still get their jobs, one by one.
        if volumes.len() > 1 && submit_own(controllers, together.into()).await.is_ok() {
            due.retain(|(id, _), _| !volumes.contains(id));
            attempts.extend(volumes.into_iter().map(|id| ((id, schedule.clone()), now)));
            continue;
        }
        let start = CommandBody::StartVolumeJob { id, work: Box::new(work) };
        match submit_own(controllers, start).await {
            Ok(()) => {}
            Err(SubmitError::Rejected(refusal)) => {
                tracing::warn!(%refusal, volume = %id, schedule, "scheduled {name} was refused");
            }
            // An error other than a rejection affects the whole cell, so starting the remaining
            // jobs would fail too.
            Err(error) => return Err(error.into()),
        }
        attempts.insert((id, schedule), now);
    }
    Ok(())
}

/// Returns the jobs that are due, each with its volume and the name of its schedule.
fn due(
    fleet: &Fleet,
    attempts: &LastAttempts,
    now: Timestamp,
) -> Vec<((VolumeId, String), VolumeWork)> {
    let mut due: BTreeMap<VolumeId, (Timestamp, &str, VolumeWork)> = BTreeMap::new();
    if fleet.roll_call().is_some() {
        return Vec::new();
    }
    let all = BTreeMap::from_iter(
        scheduled(fleet).map(|(volume, name, schedule)| ((name, volume.id), (volume, schedule))),
    );
    for (key @ (name, _), attempt_at) in start_times(fleet, &all, attempts, now) {
        let (volume, schedule) = all[&key];
        let waits_longer = due.get(&volume.id).is_none_or(|(other, _, _)| attempt_at < *other);
        if attempt_at <= now
            && volume.work().is_none()
            && !failed_recently(volume, now)
            && waits_longer
        {
            let work = next_work(fleet, volume, (name, schedule), now);
            if is_possible(fleet, volume, &work) {
                due.insert(volume.id, (attempt_at, name, work));
            }
        }
    }
    due.into_iter().map(|(id, (_, name, work))| ((id, name.to_owned()), work)).collect()
}

fn next_work(
    fleet: &Fleet,
    volume: &Volume,
    (name, schedule): (&str, &VolumeSchedule),
    now: Timestamp,
) -> VolumeWork {
    let (mut series, mut keep) = (name.to_owned(), schedule.keep);
    // A user who tries one backup after another must not push them out of the schedule's series.
    if restored_at(volume, schedule).is_some() && regular_time(volume, name, schedule, now) > now {
        series.push_str(RESTORED_SUFFIX);
        keep = fleet.volume_schedule(volume.endpoint(), &series).map_or(1, |_| 0);
    }
    let record = berth_model::Record::VolumeSchedule(volume.endpoint(), name.to_owned());
    let keep = if fleet.hold_on(&record).is_some() { 0 } else { keep };
    work(&VolumeSchedule { keep, ..schedule.clone() }, name_at(&series, now))
}

/// Returns the time of each schedule's next job on each volume, except for jobs that wait for a peer.
fn start_times<'a>(
    fleet: &Fleet,
    all: &BTreeMap<(&'a str, VolumeId), (&Volume, &VolumeSchedule)>,
    attempts: &LastAttempts,
    now: Timestamp,
) -> BTreeMap<(&'a str, VolumeId), Timestamp> {
    let mut times = BTreeMap::new();
    for (&(name, id), &(volume, schedule)) in all {
        let at = next_attempt(volume, name, schedule, attempts, now);
        // The other volumes of its containers join a regular run early. A first run or a retry could
        // recur so often that it would push their older backups out.
        let is_regular = at <= now
            && at == due_since(volume, name, schedule, now)
            && at > volume.meta.created_at
            && restored_at(volume, schedule).is_none()
            && volume.job.as_ref().is_none_or(|it| matches!(it.state, JobState::Done { .. }))
            && is_possible(fleet, volume, &work(schedule, name.to_owned()));
        let group = if is_regular {
            capture_group(fleet, id, |it| all.contains_key(&(name, it.id)))
        } else {
            [id].into()
        };
        let is_busy = |id: &VolumeId| all[&(name, *id)].0.work().is_some();
        if !(group.iter().any(is_busy) && now.0 < at.0.saturating_add(AFTER_FAILURE_MS)) {
            for id in group {
                times
                    .entry((name, id))
                    .and_modify(|it: &mut Timestamp| *it = at.min(*it))
                    .or_insert(at);
            }
        }
    }
    times
}

/// Returns the earliest time to start a schedule's job on `volume`. An unsuccessful attempt
/// postpones the job by [`AFTER_FAILURE_MS`], so the volume's other schedules run first.
fn next_attempt(
    volume: &Volume,
    name: &str,
    schedule: &VolumeSchedule,
    attempts: &LastAttempts,
    now: Timestamp,
) -> Timestamp {
    let since = due_since(volume, name, schedule, now);
    match attempts.get(&(volume.id, name.to_owned())) {
        Some(attempts) if since <= *attempts => {
            Timestamp(attempts.0.saturating_add(AFTER_FAILURE_MS))
        }
        Some(_) | None => since,
    }
}

/// Counts the volumes whose scheduled job is late by more than the schedule's interval.
pub fn overdue(fleet: &Fleet, now: Timestamp) -> usize {
    let late = scheduled(fleet).filter(|(volume, name, schedule)| {
        let late_ms = now.0.saturating_sub(due_since(volume, name, schedule, now).0);
        late_ms > every_ms(schedule)
    });
    late.map(|(volume, _, _)| volume.id).collect::<BTreeSet<VolumeId>>().len()
}

/// Yields every volume with data, paired with each schedule that covers it.
fn scheduled(fleet: &Fleet) -> impl Iterator<Item = (&Volume, &str, &VolumeSchedule)> {
    fleet.volume_schedules().flat_map(move |(endpoint, name, schedule)| {
        Vec::from_iter(
            Inventory::of(fleet, endpoint)
                .covered(&schedule.selector)
                .map(|it| (it.volume, name, schedule)),
        )
    })
}

/// Returns the time at which the schedule's next job becomes due.
fn due_since(volume: &Volume, name: &str, schedule: &VolumeSchedule, now: Timestamp) -> Timestamp {
    let regular = regular_time(volume, name, schedule, now);
    restored_at(volume, schedule).map_or(regular, |at| at.min(regular))
}

/// The first job is due when the volume is created.
fn regular_time(
    volume: &Volume,
    name: &str,
    schedule: &VolumeSchedule,
    now: Timestamp,
) -> Timestamp {
    let newest = match &schedule.store {
        Some(store) => volume.backups.get(&format!("{store}/{name}")).copied(),
        None => {
            let own = volume.snapshots.iter().filter(|one| series(&one.name) == Some(name));
            // A snapshot's name has the cell's time, and `taken_at` the time of a host.
            let times = own.map(|it| time_in(&it.name).unwrap_or(it.taken_at));
            times.filter(|at| at.0 <= now.0.saturating_add(MINUTE_MS)).max()
        }
    };
    newest.map_or(volume.meta.created_at.min(now), |at| {
        Timestamp(at.0.saturating_add(every_ms(schedule)))
    })
}

/// Returns the time of the volume's last job, if that has replaced the contents. A backup is then due,
/// or the next restore would return to the replaced ones.
fn restored_at(volume: &Volume, schedule: &VolumeSchedule) -> Option<Timestamp> {
    use VolumeWork::{BringBack, Restore, Revert};
    let job = volume.job.as_ref().filter(|_| schedule.store.is_some())?;
    let replaces = matches!(job.work, Restore { .. } | Revert { .. } | BringBack { .. });
    (replaces && matches!(job.state, JobState::Done { .. })).then_some(job.since)
}

fn time_in(name: &str) -> Option<Timestamp> {
    let time =
        chrono::NaiveDateTime::parse_from_str(name.rsplit_once('-')?.1, "%Y%m%dT%H%M%SZ").ok()?;
    time.and_utc().timestamp_millis().try_into().ok().map(Timestamp)
}

fn every_ms(schedule: &VolumeSchedule) -> u64 {
    u64::from(schedule.every_minutes) * MINUTE_MS
}

fn failed_recently(volume: &Volume, now: Timestamp) -> bool {
    volume.job.as_ref().is_some_and(|job| {
        matches!(job.state, JobState::Failed { .. })
            && now.0.abs_diff(job.since.0) < AFTER_FAILURE_MS
    })
}

fn work(schedule: &VolumeSchedule, name: String) -> VolumeWork {
    let keep = schedule.keep;
    match &schedule.store {
        Some(store) => VolumeWork::BackUp { store: store.clone(), name, keep },
        None => VolumeWork::Snapshot { name, keep },
    }
}

#[cfg(test)]
mod tests;
