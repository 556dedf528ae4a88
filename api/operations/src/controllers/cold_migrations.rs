//! Copies the disks of cold migrations, once their container VMs have stopped.
//!
//! Guarantees: a new leader continues each migration. A copy stops as soon as its migration has ended.

use super::disk_relay::{Relay, RelayError};
use super::driver::{Controller, Job, Pass, PassError};
use super::{Controllers, submit_own};
use crate::streams::StreamError;
use berth_model::Bytes;
use berth_model::command::CommandBody;
use berth_model::disk_copy::{DiskCopy, DiskCopyReport, StoredDisk, migration_token};
use berth_model::migration::{MigrationNumber, Progress};
use berth_model::mobility::Migration;
use berth_model::stream::StreamRequest;
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The interval between checks while the fleet does not change.
const PERIOD: Duration = Duration::from_secs(1);
/// Delay before each check, which batches the changes of a busy fleet.
const PAUSE: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct ColdMigrations {
    controllers: Arc<Controllers>,
    running: BTreeMap<MigrationNumber, Job>,
}

impl From<Arc<Controllers>> for ColdMigrations {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self { controllers, running: Default::default() }
    }
}

impl Controller for ColdMigrations {
    const NAME: &str = "cold_migrations";
    const PERIOD: Duration = PERIOD;
    const AFTER_CHANGE: Option<Duration> = Some(PAUSE);

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        let (fleet, mut before) = (&pass.fleet, std::mem::take(&mut self.running));
        for open in fleet.offline_copies().filter(|_| fleet.roll_call().is_none()) {
            let job = before.remove(&open.number).filter(Job::is_running);
            let begin = || {
                pass.spawn(migrate(
                    Arc::clone(&self.controllers),
                    disks_of(fleet, open),
                    open.clone(),
                ))
            };
            self.running.insert(open.number, job.unwrap_or_else(begin));
        }
        Ok(())
    }
}

fn disks_of(fleet: &Fleet, migration: &Migration) -> Vec<DiskCopy> {
    let (container, copies) = (migration.container, &migration.copies);
    let delta = fleet.container(container).and_then(|vm| {
        Some((
            StoredDisk::Delta { container, size: vm.spec.demand.disk },
            vm.datastore?,
            copies.delta?,
        ))
    });
    let volumes = copies.volumes.iter().filter_map(|(id, to)| {
        let volume = fleet.volume(*id)?;
        Some((StoredDisk::Volume(Box::new(volume.clone())), volume.datastore()?, *to))
    });
    let token = migration_token(migration.number);
    let disks = delta.into_iter().chain(volumes);
    disks.map(|(disk, from, to)| DiskCopy { disk, from, to, token: token.clone() }).collect()
}

async fn migrate(controllers: Arc<Controllers>, copies: Vec<DiskCopy>, migration: Migration) {
    let Migration { container, number, bandwidth, .. } = migration;
    let submit = |report| submit_own(&controllers, CommandBody::ReportDiskCopy(report));
    let is_wanted = move |fleet: &Fleet| {
        fleet.offline_copy_of(container).is_some_and(|open| open.number == number)
    };
    let (progress, mut updates) = watch::channel((Bytes::ZERO, Bytes::ZERO));
    let relay =
        Relay { controllers: &controllers, copies, bandwidth, is_wanted: &is_wanted, progress };
    let copying = async {
        copy_image(&controllers, &migration).await?;
        relay.run().await
    };
    let reporting = async {
        while updates.changed().await.is_ok() {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let (done, total) = *updates.borrow_and_update();
            let progress = Progress { left: total.saturating_sub(done), total };
            // The next report replaces a lost one.
            let _ = submit(DiskCopyReport::Progress { container, number, progress }).await;
        }
        std::future::pending::<Infallible>().await
    };
    let report = tokio::select! {
        copied = copying => match copied {
            Ok(sent) => DiskCopyReport::Copied { container, number, sent },
            Err(error) => DiskCopyReport::Failed { container, number, why: error.to_string() },
        },
        never = reporting => match never {},
    };
    if let Err(error) = submit(report).await {
        tracing::warn!(%error, %number, "cannot record the result of a cold migration; retrying");
        tokio::time::sleep(PERIOD).await;
    }
}

async fn copy_image(controllers: &Controllers, migration: &Migration) -> Result<(), RelayError> {
    let Some(order) = migration.copies.image.clone() else { return Ok(()) };
    let target = controllers.scheduler.watch().borrow().host(migration.to).cloned();
    let target = target.ok_or(StreamError::HostUnknown(migration.to))?;
    let request = StreamRequest::BringImage(Box::new(order));
    let (_open, mut receiver) = controllers.streams.open(&target, request).await?.split();
    while receiver.next().await?.is_some() {}
    Ok(())
}
