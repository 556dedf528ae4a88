//! Has each datastore scanned once after a restore of the cell, as soon as a host reaches it.
//!
//! Guarantees: a datastore that hangs does not delay the others. The results of two scans are not
//! interleaved in the log.

use super::{Controllers, can_serve_volumes, is_leader, submit_own};
use crate::listener::stopped;
use berth_model::command::CommandBody;
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::stream::{DiskRequest, StreamRequest};
use berth_model::{DatastoreId, Host};
use berth_scheduler::Fleet;
use rand::seq::IteratorRandom;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

const PERIOD: Duration = Duration::from_millis(500);
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
const SCANS_MAX: usize = 256;

pub async fn run(controllers: Arc<Controllers>) {
    let (mut scans, turn) =
        (BTreeMap::<DatastoreId, JoinHandle<()>>::new(), Arc::new(Mutex::new(())));
    loop {
        tokio::select! {
            () = stopped(controllers.stop.clone()) => return scans.values().for_each(JoinHandle::abort),
            () = tokio::time::sleep(PERIOD) => {}
        }
        scans.retain(|_, scan| !scan.is_finished());
        let fleet = controllers.scheduler.watch().borrow().clone();
        if !is_leader(&controllers) || fleet.lineage().is_none_or(|it| !it.is_recovered) {
            continue;
        }
        for id in fleet.datastores().map(|it| it.id).filter(|id| fleet.needs_scan(*id)) {
            if scans.contains_key(&id) || scans.len() >= SCANS_MAX {
                continue;
            }
            let Some(host) = disk_host(&fleet, id).cloned() else { continue };
            let (controllers, turn) = (controllers.clone(), turn.clone());
            let task = async move {
                if let Err(error) = scan(&controllers, &host, id, &turn).await {
                    tracing::warn!(datastore = %id, error, "cannot scan a datastore; will retry");
                }
            };
            scans.insert(id, tokio::spawn(task));
        }
    }
}

/// Returns a host that can answer a [`DiskRequest`]. The choice is random, so that a retry avoids a
/// host with a bad mount.
pub fn disk_host(fleet: &Fleet, datastore: DatastoreId) -> Option<&Host> {
    let hosts = fleet.hosts_at(datastore).filter(|host| can_serve_volumes(host));
    hosts.filter(|host| host.facts.labels.contains_key(KEEPS_DISKS_LABEL)).choose(&mut rand::rng())
}

async fn scan(
    controllers: &Controllers,
    host: &Host,
    datastore: DatastoreId,
    turn: &Mutex<()>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let request = StreamRequest::Disks { datastore, ask: DiskRequest::Scan };
    let disks =
        tokio::time::timeout(SCAN_TIMEOUT, controllers.streams.fetch(host, request)).await??;
    let _turn = turn.lock().await;
    let fleet = controllers.scheduler.watch().borrow().clone();
    for command in fleet.scan_commands(datastore, disks) {
        submit_own(controllers, CommandBody::Recovery(Box::new(command))).await?;
    }
    Ok(())
}
