//! The node's client for the keeper: sends the host's connectivity and receives the keeper's
//! status.
//!
//! Guarantees:
//! - A fenced run gets one stop request, and is killed when the keeper reports that its grace
//!   period is over.
//! - Fences count as strong only while a keeper reports them as strong.

use crate::agent::ListRuns;
use crate::keeper::decide::{LeaseState, RunId};
use crate::keeper::{FromKeeper, KeeperStatus, NodeHeartbeat, ToKeeper, socket};
use crate::mailbox::Mailbox;
use berth_metrics::node::NodeMetrics;
use berth_model::availability::witness::FencedRun;
use berth_model::container::StopOrder;
use berth_node_base::control::{self, ControlError, ControlLink};
use berth_node_base::error_chain::with_causes;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;

const PERIOD: Duration = Duration::from_millis(500);

/// The state of the node's connection to the keeper.
pub struct KeeperClient {
    pub run_directory: PathBuf,
    /// The heartbeat to send to the keeper.
    pub word: watch::Receiver<NodeHeartbeat>,
    /// Whether a watchdog resets this host if the keeper cannot apply a fence in time.
    pub is_strong: watch::Sender<bool>,
    /// This host's leases whose renewal is late or that have expired, by datastore name.
    pub late: watch::Sender<BTreeMap<String, LeaseState>>,
    /// The names of the keeper's datastores, while it is connected.
    pub leases: watch::Sender<Option<BTreeSet<String>>>,
    pub agent: Mailbox<ListRuns>,
    pub metrics: NodeMetrics,
}

/// Sends heartbeats to the keeper for the node's lifetime, and keeps reconnecting while the keeper
/// is unreachable.
pub async fn run_keeper_client(client: KeeperClient) {
    let mut clock = tokio::time::interval(PERIOD);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let (mut logged_error, mut stop_requested) = (None, BTreeSet::new());
    loop {
        clock.tick().await;
        let error =
            match client.run_connection(&mut clock, &mut logged_error, &mut stop_requested).await {
                Ok(never) => match never {},
                Err(error) => with_causes(&error),
            };
        client.metrics.keeper_connected.set(0);
        client.set_strong(false);
        client.leases.send_replace(None);
        client.set_late(BTreeMap::new());
        if logged_error.as_ref() != Some(&error) {
            tracing::warn!(
                error,
                "cannot connect to the keeper; this host's leases are not being renewed"
            );
            logged_error = Some(error);
        }
    }
}

impl KeeperClient {
    async fn run_connection(
        &self,
        clock: &mut tokio::time::Interval,
        logged_error: &mut Option<String>,
        stop_requested: &mut BTreeSet<RunId>,
    ) -> Result<Infallible, ControlError> {
        let mut link =
            ControlLink::connect(&socket(&self.run_directory), &control::hello()).await?;
        loop {
            let heartbeat = *self.word.borrow();
            let status = match link.ask(&ToKeeper::Word(heartbeat)).await? {
                FromKeeper::Status(status) => status,
                FromKeeper::Judged(judgement) => {
                    KeeperStatus { judgement, ..KeeperStatus::default() }
                }
            };
            // Mark the keeper as connected only after its first reply, because a keeper of an older
            // release completes the handshake and then disconnects.
            if self.metrics.keeper_connected.get() == 0 {
                tracing::info!("connected to the keeper");
                self.metrics.keeper_connected.set(1);
                *logged_error = None;
            }
            self.publish_status(&status);
            self.stop(&status.stops, stop_requested).await;
            clock.tick().await;
        }
    }

    fn publish_status(&self, status: &KeeperStatus) {
        for (datastore, state) in &status.judgement.leases {
            let kept = match state {
                LeaseState::Kept | LeaseState::Slow => true,
                LeaseState::Starting | LeaseState::Gone => false,
            };
            self.metrics.lease_is(datastore, kept);
        }
        self.set_strong(status.is_strong);
        self.leases.send_replace(Some(status.judgement.leases.keys().cloned().collect()));
        let mut late = status.judgement.leases.clone();
        late.retain(|_, state| matches!(state, LeaseState::Slow | LeaseState::Gone));
        self.set_late(late);
        let fencing = &self.metrics.fencing;
        fencing.frozen.set(i64::try_from(status.frozen).unwrap_or(i64::MAX));
        fencing.keeper_counted(status.freezes, status.kills, status.obeyed);
    }

    fn set_strong(&self, is_strong: bool) {
        self.metrics.fencing.strong.set(i64::from(is_strong));
        self.is_strong
            .send_if_modified(|current| std::mem::replace(current, is_strong) != is_strong);
    }

    fn set_late(&self, late: BTreeMap<String, LeaseState>) {
        self.late.send_if_modified(|current| std::mem::replace(current, late) != *current);
    }

    async fn stop(&self, stops: &[FencedRun], stop_requested: &mut BTreeSet<RunId>) {
        stop_requested.retain(|id| stops.iter().any(|stop| RunId::of(stop) == *id));
        if stops.is_empty() {
            return;
        }
        for run in self.agent.ask(ListRuns).await.unwrap_or_default() {
            let settings = run.settings();
            let (container, epoch) = (settings.container, settings.epoch);
            let id = RunId { container, epoch };
            let Some(stop) = stops.iter().find(|stop| RunId::of(stop) == id) else { continue };
            let is_new = stop_requested.insert(id);
            if is_new {
                let grace_seconds = stop.grace_seconds;
                tracing::warn!(%container, %epoch, grace_seconds, "stopping a fenced run");
            }
            // Shorten the fenced run's grace period by one second, which the guest needs to flush
            // its disks. If no time is left, kill the run.
            match stop.grace_seconds.checked_sub(1) {
                None => run.kill(),
                Some(seconds) if is_new => {
                    let signal = settings.order.spec.stop_signal;
                    run.stop(StopOrder { signal, grace_seconds: Some(seconds.max(1)) });
                }
                Some(_) => {}
            }
        }
    }
}
