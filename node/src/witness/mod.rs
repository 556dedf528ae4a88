//! The witness: reads the leases of unresponsive hosts for the leader, and writes fences for them.
//!
//! ```text
//!  leader ─ Watch ─► thread per lease: write fence, read lease ─► judge ─ Sightings ─► leader
//! ```
//!
//! Guarantees:
//! - A reported fence was on the datastore before the lease reading reported with it.
//! - A hung datastore blocks one thread per lease and nothing else.
//! - The history of a lease is kept while it is watched, even if its fence changes.
//!
//! The leader makes all decisions.

pub mod judge;

use crate::keeper::fences;
use crate::session::LeaderContact;
use berth_metrics::fencing::FencingMetrics;
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::{
    Fence, HostConnectivity, LeaseObservation, LeaseStatus, WatchedLease,
};
use berth_model::{DatastoreId, HostId};
use berth_node_base::clock::{Millis, since_boot_ms};
use berth_node_datastore::lease::FRESH;
use berth_node_datastore::{Datastore, ReachedReader, lease};
use judge::{LeaseJudge, LeaseReading};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Interval between readings of a lease.
const PERIOD: Duration = Duration::from_millis(250);
/// Time after which an unchanged observation of a lease is sent to the leader again. This amounts
/// to every fourth reading of the lease.
const RESEND_INTERVAL: Millis = 900;
/// Capacity of the queue of readings from the lease threads. A thread waits while the queue is
/// full.
const RESULTS_QUEUE: usize = 256;

type LeaseKey = (HostId, DatastoreId);

/// Runs the witness while the node's session with the leader lasts. `report` sends lease
/// observations to the leader and returns whether they were queued.
pub async fn run(
    mut contact: watch::Receiver<LeaderContact>,
    datastores: ReachedReader,
    metrics: FencingMetrics,
    report: impl Fn(Vec<LeaseObservation>) -> bool,
) {
    let (results, mut result_receiver) = mpsc::channel(RESULTS_QUEUE);
    let mut witness = Witness { leases: BTreeMap::new(), results, metrics };
    let mut clock = tokio::time::interval(PERIOD);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let (mut reported, mut reported_at) = (Vec::new(), 0);
    contact.mark_changed();
    loop {
        tokio::select! {
            changed = contact.changed() => {
                if changed.is_err() {
                    return;
                }
                let watch = contact.borrow_and_update().watch.clone();
                witness.set_watched(watch.as_ref().map_or(&[], |watch| &watch.watched));
            }
            _ = clock.tick(), if !witness.leases.is_empty() => {
                witness.leases.values_mut().for_each(|lease| lease.is_due = true);
            }
            Some(answer) = result_receiver.recv() => witness.record_result(answer),
        }
        witness.read(&datastores);
        let now = since_boot_ms();
        let sightings = witness.sightings(now);
        let is_due = sightings != reported || now >= reported_at + RESEND_INTERVAL;
        if is_due && (sightings.is_empty() || report(sightings.clone())) {
            for new in sightings.iter().filter(|sighting| !reported.contains(*sighting)) {
                let LeaseObservation { host, datastore, lease, fence, obeyed } = new;
                let (lease, fence) = (status_name(*lease), fence.map(|fence| fence.to_string()));
                tracing::info!(%host, %datastore, lease, fence, obeyed,
                    "observed another host's lease");
            }
            (reported, reported_at) = (sightings, now);
        }
    }
}

/// The name of a lease status in logs.
const fn status_name(status: LeaseStatus) -> &'static str {
    match status {
        LeaseStatus::Missing => "missing",
        LeaseStatus::Stale => "stale",
        LeaseStatus::Renewed(HostConnectivity::Connected) => "renewed, host connected",
        LeaseStatus::Renewed(HostConnectivity::Partitioned) => "renewed, host partitioned",
        LeaseStatus::Renewed(HostConnectivity::Isolated) => "renewed, host isolated",
        LeaseStatus::Renewed(HostConnectivity::AgentDown) => "renewed, node down",
        LeaseStatus::Ended => "expired",
    }
}

struct Witness {
    leases: BTreeMap<LeaseKey, FollowedLease>,
    results: mpsc::Sender<LeaseReadResult>,
    metrics: FencingMetrics,
}

/// The state of one lease that the witness reads for the leader. The entry is kept while its reader
/// thread hangs, so a lease never gets a second thread.
struct FollowedLease {
    /// `None` once the leader has stopped watching this lease.
    watched: Option<WatchedLease>,
    since: Millis,
    judge: LeaseJudge,
    /// The number of the fence that the witness has written to the lease's datastore.
    written: Option<FenceNumber>,
    requests: Option<SyncSender<LeaseReadRequest>>,
    is_due: bool,
    is_busy: bool,
    /// Error from the previous read of the lease, kept to avoid logging the same error repeatedly.
    last_error: Option<String>,
}

/// A request to a reader thread to write the fence, if any, and then read the lease.
struct LeaseReadRequest {
    datastore: Arc<Datastore>,
    fence: Option<Fence>,
}

/// The result that a reader thread returns after reading its lease.
struct LeaseReadResult {
    key: LeaseKey,
    written: Option<FenceNumber>,
    started_at: Millis,
    ended_at: Millis,
    reading: Option<LeaseReading>,
    error: Option<String>,
}

impl Witness {
    fn set_watched(&mut self, all: &[WatchedLease]) {
        self.leases.values_mut().for_each(|lease| lease.watched = None);
        for watched in all {
            let new = || FollowedLease {
                watched: None,
                since: since_boot_ms(),
                judge: LeaseJudge::default(),
                written: None,
                requests: None,
                is_due: true,
                is_busy: false,
                last_error: None,
            };
            let lease = self.leases.entry((watched.host, watched.datastore)).or_insert_with(new);
            lease.written = lease.written.filter(|written| {
                watched.fence.as_ref().is_some_and(|fence| fence.number == *written)
            });
            lease.is_due |= watched.fence.is_some() && lease.written.is_none();
            lease.watched = Some(watched.clone());
        }
        self.metrics.watched.set(i64::try_from(all.len()).unwrap_or(i64::MAX));
    }

    fn record_result(&mut self, result: LeaseReadResult) {
        let Some(lease) = self.leases.get_mut(&result.key) else { return };
        let (host, datastore) = result.key;
        if let Some(fence) = result.written {
            tracing::warn!(%host, %datastore, %fence, "fence written");
            self.metrics.fences_written.inc();
            lease.written = Some(fence);
        }
        if let Some(failure) = &result.error {
            self.metrics.witness_failures.inc();
            if lease.last_error.as_ref() != Some(failure) {
                tracing::error!(%host, %datastore, error = failure, "cannot act as witness");
            }
        }
        lease.judge.read(result.started_at, result.ended_at, lease.written, result.reading);
        (lease.is_busy, lease.last_error) = (false, result.error);
    }

    /// Starts a read of each watched lease that is due and has no read in progress.
    fn read(&mut self, datastores: &ReachedReader) {
        self.leases.retain(|_, lease| lease.watched.is_some() || lease.is_busy);
        for (key, lease) in &mut self.leases {
            let Some(watched) = lease.watched.as_ref().filter(|_| lease.is_due && !lease.is_busy)
            else {
                continue;
            };
            lease.is_due = false;
            let Some(datastore) = datastores.borrow().get(&watched.datastore).cloned() else {
                let now = since_boot_ms();
                lease.judge.read(now, now, None, None);
                continue;
            };
            let fence = watched.fence.clone().filter(|fence| lease.written != Some(fence.number));
            let requests = lease.requests.take().or_else(|| start(*key, self.results.clone()));
            let request = LeaseReadRequest { datastore, fence };
            lease.requests = requests.filter(|requests| requests.try_send(request).is_ok());
            lease.is_busy = lease.requests.is_some();
        }
    }

    fn sightings(&self, now: Millis) -> Vec<LeaseObservation> {
        let watched = self.leases.iter().filter(|(_, lease)| lease.watched.is_some());
        let sighting = |(&(host, datastore), lease): (&LeaseKey, &FollowedLease)| {
            let (missing, is_late) = (LeaseStatus::Missing, now > lease.since + FRESH);
            let unread =
                LeaseObservation { host, datastore, lease: missing, fence: None, obeyed: false };
            lease.judge.sighting(host, datastore, now).or(is_late.then_some(unread))
        };
        watched.filter_map(sighting).collect()
    }
}

/// Starts the reader thread of one lease. The thread exits when the returned sender is dropped.
fn start(
    key: LeaseKey,
    results: mpsc::Sender<LeaseReadResult>,
) -> Option<SyncSender<LeaseReadRequest>> {
    let (requests, due) = sync_channel::<LeaseReadRequest>(1);
    let work = move || {
        while let Ok(request) = due.recv() {
            if results.blocking_send(read_lease(key, &request)).is_err() {
                return;
            }
        }
    };
    let started = std::thread::Builder::new().name("witness".to_owned()).spawn(work);
    started
        .inspect_err(|error| {
            tracing::error!(%error,
        "cannot start a thread to read a lease")
        })
        .ok()?;
    Some(requests)
}

fn read_lease(
    key: LeaseKey,
    LeaseReadRequest { datastore, fence }: &LeaseReadRequest,
) -> LeaseReadResult {
    let (host, mut failure, mut written) = (key.0, None, None);
    if let Some(fence) = fence {
        match fences::write(&fences::directory(&datastore.path, host), fence) {
            Ok(()) => written = Some(fence.number),
            Err(error) => failure = Some(format!("cannot write fence {}: {error}", fence.number)),
        }
    }
    let started_at = since_boot_ms();
    let lease = lease::read(&datastore.lease(host)).unwrap_or_else(|error| {
        failure = Some(format!("cannot read the lease: {error}"));
        None
    });
    let reading = lease.filter(|lease| lease.host == host).map(|lease| LeaseReading {
        counter: lease.counter,
        lease_ms: lease.lease_ms,
        standing: lease.standing,
        obeyed: lease.obeyed,
    });
    LeaseReadResult { key, written, started_at, ended_at: since_boot_ms(), reading, error: failure }
}
