//! The migration loop. While this replica is the leader, it records the nodes' usage, calls
//! `mobility` twice per second and proposes the resulting moves, the steps of rolling maintenance and
//! the moves of disks. It has its own thread because planning is CPU-bound.

use super::AbortOnPanic;
use super::clock::Ticker;
use super::machine::{Leadership, PublishedState};
use super::proposer::{AppliedProposal, Proposer};
use berth_metrics::scheduler::MigrationMetrics;
use berth_model::command::{CommandBody, Principal};
use berth_model::mobility::{Cause, Migration, MigrationMode, MigrationOutcome, Move};
use berth_model::{ContainerId, HostId, Resources, Timestamp};
use berth_raft::ReplicaId;
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{MoveProposal, Mover, Usage};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

const TICK: Duration = Duration::from_millis(500);
/// Number of migration loop ticks between removals of outdated VM usage measurements.
const USAGE_EXPIRY_TICKS: u64 = 60;
/// Maximum number of usage reports queued for the next tick. Further reports are dropped, and the
/// hosts soon send new reports.
const INBOX: usize = 16_384;
/// Maximum time to wait for a committed command to appear in this replica's published fleet.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The resource usage that one host reported.
pub(super) type HostUsageReport = (HostId, Vec<(ContainerId, Resources)>);

pub(super) struct MoverLoop {
    id: ReplicaId,
    published: PublishedState,
    proposer: Proposer,
    metrics: MigrationMetrics,
    inbox: mpsc::Receiver<HostUsageReport>,
    /// Publishes the usage measurements for `Scheduler::advice`.
    usage_sender: watch::Sender<Usage>,
    ticker: Ticker,
}

/// The migration loop's state for one Raft leadership term.
struct MoverTerm {
    leadership: Leadership,
    mover: Mover,
    usage: Usage,
    /// Number of ended migrations that have already been recorded in the metrics, so that none is
    /// recorded twice.
    counted: u64,
    /// Offset from the local monotonic clock to the cell's time. The local wall clock is not used.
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
        let (report_sender, inbox) = mpsc::channel(INBOX);
        let (usage_sender, usage) = watch::channel(Usage::default());
        let ticker = Ticker::new();
        (
            Self { id, published, proposer, metrics, inbox, usage_sender, ticker },
            report_sender,
            usage,
        )
    }

    /// Runs the migration loop until its arbiter is stopped.
    pub async fn run(mut self) {
        let _guard = AbortOnPanic;
        let mut term: Option<MoverTerm> = None;
        let mut time = Timestamp(0);
        loop {
            let leadership = *self.published.reign.borrow_and_update();
            let fleet = Arc::clone(&self.published.fleet.borrow());
            let is_rewound = std::mem::replace(&mut time, fleet.time()) > fleet.time();
            if term.take_if(|term| is_rewound || term.leadership != leadership).is_some() {
                self.usage_sender.send_replace(Usage::default());
                self.metrics.show(0, 0);
            }
            if leadership.is_ours() {
                self.tick(term.get_or_insert_with(|| MoverTerm::new(leadership, &fleet)), &fleet)
                    .await;
            }
            drop(fleet);
            if let Ok(Err(_)) = tokio::time::timeout(TICK, self.published.reign.changed()).await {
                return;
            }
        }
    }

    async fn tick(&mut self, term: &mut MoverTerm, fleet: &Fleet) {
        let ms = self.ticker.ms();
        term.offset_ms = term.offset_ms.max(fleet.time().0.saturating_sub(ms));
        let now = Timestamp(term.offset_ms.saturating_add(ms));
        for _ in 0..self.inbox.len() {
            let Ok((host, samples)) = self.inbox.try_recv() else { break };
            term.usage.note(fleet, host, &samples, now);
        }
        term.ticks += 1;
        if term.ticks.is_multiple_of(USAGE_EXPIRY_TICKS) {
            term.usage.forget_old(now);
        }
        term.usage.note_datastores(fleet, now);
        self.usage_sender.send_replace(term.usage.clone());
        fleet
            .migrations_ended_after(term.counted)
            .for_each(|ended| self.record_ended_migration(ended));
        term.counted = fleet.ended_migration_count();
        self.metrics.show(fleet.migrations().len(), fleet.drains().count());

        let proposals = term.mover.plan(fleet, &term.usage, now);
        let accepted = join_all(proposals.iter().map(|proposal| self.propose(proposal))).await;
        for (proposal, is_accepted) in proposals.iter().zip(accepted) {
            if !is_accepted {
                term.mover.refused(proposal, now);
            } else if matches!(proposal.reason.cause, Cause::Balance | Cause::Rule) {
                proposal.moves.iter().for_each(|one| self.metrics.balanced(scope_of(fleet, one)));
            }
        }
        let fleet = Arc::clone(&self.published.fleet.borrow());
        join_all(term.mover.plan_rolling(&fleet, now).into_iter().map(|step| self.roll(step)))
            .await;
        let fleet = Arc::clone(&self.published.fleet.borrow());
        for command in term.mover.plan_clearing(&fleet, now) {
            match self.proposer.propose(Principal::Scheduler(self.id), command).await {
                Ok(AppliedProposal { index, .. }) => self.await_published(index).await,
                Err(error) => tracing::warn!(%error, "cannot clear a drained host; replanning"),
            }
        }
        let fleet = Arc::clone(&self.published.fleet.borrow());
        for command in term.mover.plan_storage(&fleet, &term.usage, now) {
            self.move_disk(command).await;
        }
    }

    async fn move_disk(&self, command: CommandBody) {
        tracing::info!(?command, "storage balancing");
        let outcome = self.proposer.propose(Principal::Scheduler(self.id), command).await;
        self.metrics.proposed(Cause::Balance.name(), outcome.is_ok());
        match outcome {
            Ok(AppliedProposal { index, .. }) => {
                self.metrics.balanced("datastores");
                self.await_published(index).await;
            }
            Err(error) => tracing::warn!(%error, "cannot start the move of a disk; replanning"),
        }
    }

    /// Proposes a step of a rolling maintenance. A rejected step is planned again if it is still due.
    async fn roll(&self, step: CommandBody) {
        tracing::info!(?step, "rolling maintenance");
        match self.proposer.propose(Principal::Scheduler(self.id), step).await {
            Ok(AppliedProposal { index, .. }) => self.await_published(index).await,
            Err(error) => {
                tracing::debug!(%error, "a step of a rolling maintenance was not applied")
            }
        }
    }

    /// Ignores a timeout. The next plan may then repeat a proposal, which the state machine rejects.
    async fn await_published(&self, index: u64) {
        let mut applied = self.published.applied.clone();
        let _ = tokio::time::timeout(PUBLISH_TIMEOUT, applied.wait_for(|at| *at >= index)).await;
    }

    /// Proposes the planned migrations to the Raft log, and returns whether they were accepted. If
    /// so, waits until the published fleet includes them before returning.
    async fn propose(&self, proposal: &MoveProposal) -> bool {
        let MoveProposal { moves, reason } = proposal;
        let (cause, why) = (reason.cause.name(), reason.text.as_str());
        let outcome =
            self.proposer.propose(Principal::Scheduler(self.id), proposal.command()).await;
        self.metrics.proposed(cause, outcome.is_ok());
        match outcome {
            Ok(AppliedProposal { index, .. }) => {
                for one in moves {
                    let (container, to, migration_kind) =
                        (one.container, one.to, one.manner.name());
                    tracing::info!(%container, %to, manner = migration_kind, cause, why, "migration started");
                }
                self.await_published(index).await;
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

    fn record_ended_migration(&self, migration: &Migration) {
        let Migration { number, container, from, to, manner: migration_kind, reason, .. } =
            migration;
        let Some(outcome) = migration.outcome() else { return };
        self.metrics.ended(migration_kind.name(), reason.cause.name(), outcome.name());
        match outcome {
            MigrationOutcome::Moved(cost) => {
                let (total_ms, downtime_ms) = (cost.total_ms, cost.downtime_ms);
                // Skip the metrics if `total_ms` is 0. A migration that the schedulers only learned
                // of after a restore from backup has no measured duration or downtime.
                if *migration_kind == MigrationMode::Live && total_ms > 0 {
                    self.metrics.took(total_ms, downtime_ms, cost.sent.0);
                } else {
                    self.metrics.copied(cost.sent.0);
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

fn scope_of(fleet: &Fleet, one: &Move) -> &'static str {
    let from = fleet.container(one.container).and_then(|vm| vm.state.charged());
    let [from, to] =
        [from.map(|(host, _)| host), Some(one.to)].map(|id| Some(fleet.host(id?)?.cluster));
    if from == to { "hosts" } else { "clusters" }
}

impl MoverTerm {
    fn new(leadership: Leadership, fleet: &Fleet) -> MoverTerm {
        let (mover, usage) = (Mover::default(), Usage::default());
        MoverTerm {
            leadership,
            mover,
            usage,
            counted: fleet.ended_migration_count(),
            offset_ms: 0,
            ticks: 0,
        }
    }
}
