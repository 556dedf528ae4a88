//! Has each datastore scanned once after a restore of the cell, as soon as a host reaches it.
//!
//! Guarantees: a datastore that hangs does not delay the others. The results of two scans are not
//! interleaved in the log.

use super::driver::{Controller, Job, Pass, PassError};
use super::{Controllers, can_serve_volumes, submit_own};
use berth_model::command::CommandBody;
use berth_model::recovery::{FoundDisk, KEEPS_DISKS_LABEL};
use berth_model::stream::{DiskRequest, StreamRequest};
use berth_model::{DatastoreId, Host};
use berth_scheduler::Fleet;
use rand::seq::IteratorRandom;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
const SCANS_MAX: usize = 256;

pub(super) struct DatastoreScans {
    controllers: Arc<Controllers>,
    scans: BTreeMap<DatastoreId, Job>,
    turn: Arc<Mutex<()>>,
}

impl From<Arc<Controllers>> for DatastoreScans {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self { controllers, scans: Default::default(), turn: Default::default() }
    }
}

impl Controller for DatastoreScans {
    const NAME: &str = "datastore_scans";
    const PERIOD: Duration = Duration::from_millis(500);

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        let fleet = &pass.fleet;
        self.scans.retain(|_, scan| scan.is_running());
        if fleet.lineage().is_none_or(|it| !it.is_recovered) {
            return Ok(());
        }
        for id in fleet.datastores().map(|it| it.id).filter(|id| fleet.needs_scan(*id)) {
            if self.scans.contains_key(&id) || self.scans.len() >= SCANS_MAX {
                continue;
            }
            let Some(host) = disk_host(fleet, id).cloned() else { continue };
            let (controllers, turn) = (self.controllers.clone(), self.turn.clone());
            let task = async move {
                if let Err(error) = scan(&controllers, &host, id, &turn).await {
                    tracing::warn!(datastore = %id, error, "cannot scan a datastore; will retry");
                }
            };
            self.scans.insert(id, pass.spawn(task));
        }
        Ok(())
    }
}

/// Returns a host that can answer a [`DiskRequest`]. The choice is random, so that a retry avoids a
/// host with a bad mount.
pub fn disk_host(fleet: &Fleet, datastore: DatastoreId) -> Option<&Host> {
    let hosts = fleet.hosts_at(datastore).filter(|host| can_serve_volumes(host));
    hosts.filter(|host| host.facts.labels.contains_key(KEEPS_DISKS_LABEL)).choose(&mut rand::rng())
}

pub(super) async fn list_disks(
    controllers: &Controllers,
    host: &Host,
    datastore: DatastoreId,
) -> Result<Vec<FoundDisk>, Box<dyn std::error::Error + Send + Sync>> {
    let request = StreamRequest::Disks { datastore, ask: DiskRequest::Scan };
    Ok(tokio::time::timeout(SCAN_TIMEOUT, controllers.streams.fetch(host, request)).await??)
}

async fn scan(
    controllers: &Controllers,
    host: &Host,
    datastore: DatastoreId,
    turn: &Mutex<()>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let disks = list_disks(controllers, host, datastore).await?;
    let _turn = turn.lock().await;
    let fleet = controllers.scheduler.watch().borrow().clone();
    for command in fleet.scan_commands(datastore, disks) {
        submit_own(controllers, CommandBody::Recovery(Box::new(command))).await?;
    }
    Ok(())
}
