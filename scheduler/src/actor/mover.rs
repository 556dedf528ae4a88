//! The migration loop. While this replica is the leader, it records the nodes' usage, calls
//! `mobility` twice per second and proposes the resulting moves. It has its own thread because
//! planning is CPU-bound.

use super::AbortOnPanic;
use super::clock::Ticker;
use super::machine::{Leadership, PublishedState};
use super::proposer::{AppliedProposal, Proposer};
use berth_metrics::scheduler::MigrationMetrics;
use berth_model::command::Principal;
use berth_model::mobility::{Manner, Migration, MigrationOutcome};
use berth_model::{ContainerId, HostId, Resources, Timestamp};
use berth_raft::ReplicaId;
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{MoveProposal, Mover, Usage};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

const TICK: Duration = Duration::from_millis(500);
/// Number of ticks between removals of outdated usage measurements.
const FORGETTING_TICKS: u64 = 60;
/// Maximum number of usage reports queued for the next tick. Further reports are dropped, and the
/// hosts soon send new reports.
const INBOX: usize = 16_384;
/// Timeout for the published fleet to include a committed command.
const SHOWN: Duration = Duration::from_secs(5);

/// The resource usage that one host reported.
pub(super) type HostUsageReport = (HostId, Vec<(ContainerId, Resources)>);

pub(super) struct MoverLoop {
    id: ReplicaId,
    published: PublishedState,
    proposer: Proposer,
    metrics: MigrationMetrics,
    inbox: mpsc::Receiver<HostUsageReport>,
    /// Publishes the usage measurements for `Scheduler::advice`.
    shown: watch::Sender<Usage>,
    ticker: Ticker,
}

/// State that lasts for one leadership term.
struct MoverTerm {
    reign: Leadership,
    mover: Mover,
    usage: Usage,
    /// Number of ended migrations that the metrics already include.
    counted: u64,
    /// Offset from the ticker to the cell's time. The local wall clock is not used.
    offset_ms: u64,
    ticks: u64,
}

impl MoverLoop {
    /// Returns the loop, a sender for the hosts' usage reports, and a receiver for the aggregated
    /// usage.
    pub fn new(
        id: ReplicaId,
        published: PublishedState,
        proposer: Proposer,
        metrics: MigrationMetrics,
    ) -> (Self, mpsc::Sender<HostUsageReport>, watch::Receiver<Usage>) {
        let (measured, inbox) = mpsc::channel(INBOX);
        let (shown, usage) = watch::channel(Usage::default());
        let ticker = Ticker::new();
        (Self { id, published, proposer, metrics, inbox, shown, ticker }, measured, usage)
    }

    /// Runs the migration loop until its arbiter is stopped.
    pub async fn run(mut self) {
        let _guard = AbortOnPanic;
        let mut ruling: Option<MoverTerm> = None;
        loop {
            let reign = *self.published.reign.borrow_and_update();
            let fleet = Arc::clone(&self.published.fleet.borrow());
            if ruling.take_if(|ruling| ruling.reign != reign).is_some() {
                self.shown.send_replace(Usage::default());
                self.metrics.show(0, 0);
            }
            if reign.is_ours() {
                self.tick(ruling.get_or_insert_with(|| MoverTerm::new(reign, &fleet)), &fleet)
                    .await;
            }
            drop(fleet);
            if let Ok(Err(_)) = tokio::time::timeout(TICK, self.published.reign.changed()).await {
                return;
            }
        }
    }

    async fn tick(&mut self, ruling: &mut MoverTerm, fleet: &Fleet) {
        let ms = self.ticker.ms();
        ruling.offset_ms = ruling.offset_ms.max(fleet.time().0.saturating_sub(ms));
        let now = Timestamp(ruling.offset_ms.saturating_add(ms));
        for _ in 0..self.inbox.len() {
            let Ok((host, samples)) = self.inbox.try_recv() else { break };
            ruling.usage.note(fleet, host, &samples, now);
        }
        ruling.ticks += 1;
        if ruling.ticks.is_multiple_of(FORGETTING_TICKS) {
            ruling.usage.forget_old(now);
        }
        self.shown.send_replace(ruling.usage.clone());
        fleet.migrations_ended_after(ruling.counted).for_each(|ended| self.count(ended));
        ruling.counted = fleet.ended_migration_count();
        self.metrics.show(fleet.migrations().len(), fleet.drains().count());

        let proposals = ruling.mover.plan(fleet, &ruling.usage, now);
        let taken = join_all(proposals.iter().map(|proposal| self.propose(proposal))).await;
        for (proposal, _) in proposals.iter().zip(taken).filter(|(_, taken)| !taken) {
            ruling.mover.refused(proposal, now);
        }
    }

    /// Proposes the moves and returns whether they were accepted. On success, first waits for the
    /// published fleet to include them.
    async fn propose(&self, proposal: &MoveProposal) -> bool {
        let MoveProposal { moves, reason } = proposal;
        let (cause, why) = (reason.cause.name(), reason.text.as_str());
        let outcome =
            self.proposer.propose(Principal::Scheduler(self.id), proposal.command()).await;
        self.metrics.proposed(cause, outcome.is_ok());
        match outcome {
            Ok(AppliedProposal { index, .. }) => {
                for one in moves {
                    let (container, to, manner) = (one.container, one.to, one.manner.name());
                    tracing::info!(%container, %to, manner, cause, why, "migration started");
                }
                let mut applied = self.published.applied.clone();
                // After a timeout, the next plan may propose the same moves again, which the fleet
                // rejects.
                let _ = tokio::time::timeout(SHOWN, applied.wait_for(|at| *at >= index)).await;
                true
            }
            Err(error) => {
                let moves: Vec<String> =
                    moves.iter().map(|one| format!("{} to {}", one.container, one.to)).collect();
                let moves = moves.join(", ");
                tracing::warn!(%moves, cause, %error, "cannot start a migration; replanning");
                false
            }
        }
    }

    fn count(&self, migration: &Migration) {
        let Migration { number, container, from, to, manner, reason, .. } = migration;
        let Some(outcome) = migration.outcome() else { return };
        self.metrics.ended(manner.name(), reason.cause.name(), outcome.name());
        match outcome {
            MigrationOutcome::Moved(cost) => {
                let (total_ms, downtime_ms) = (cost.total_ms, cost.downtime_ms);
                // A migration that a restored cell discovered has no measurements.
                if *manner == Manner::Live && total_ms > 0 {
                    self.metrics.took(total_ms, downtime_ms, cost.sent.0);
                }
                tracing::info!(%number, %container, %from, %to, total_ms, downtime_ms, "migrated");
            }
            MigrationOutcome::Failed { why } | MigrationOutcome::Cancelled { why } => {
                tracing::warn!(
                    %number, %container, %from, %to, %why,
                    "migration failed or was cancelled"
                );
            }
        }
    }
}

impl MoverTerm {
    fn new(reign: Leadership, fleet: &Fleet) -> MoverTerm {
        let (mover, usage) = (Mover::default(), Usage::default());
        MoverTerm {
            reign,
            mover,
            usage,
            counted: fleet.ended_migration_count(),
            offset_ms: 0,
            ticks: 0,
        }
    }
}
