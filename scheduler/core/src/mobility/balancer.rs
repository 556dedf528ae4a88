//! Decides when to balance or pack one cluster.
//!
//! ```text
//!  even ── a check finds it uneven ─► held ── still uneven after the hold time ─► a plan is executed ─► even
//! ```
//!
//! Guarantees: a plan runs to completion and ends well below the imbalance threshold, so that small
//! load changes do not trigger balancing again. Each step is revalidated before it starts. A large
//! cluster is checked less often. A cluster whose charges are even is not checked again until the
//! fleet changes.

use super::cluster_plan::{self, ClusterPlanStep, LoadMetric};
use super::later;
use super::round::{MoveAttempt, Round};
use super::usage::Usage;
use berth_model::availability::{Balancing, BalancingGoal};
use berth_model::{ClusterId, Timestamp};

/// Base interval between imbalance checks. Each host adds `CHECK_INTERVAL_MS_PER_HOST`.
const CHECK_INTERVAL_MS: u64 = 5_000;
const CHECK_INTERVAL_MS_PER_HOST: u64 = 20;
/// Multiplier for the check interval after planning found nothing to move.
const EMPTY_PLAN_INTERVAL_FACTOR: u64 = 6;
/// Age at which the remaining steps of a plan are discarded as stale.
const PLAN_TIMEOUT_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(super) struct Balancer {
    /// The balancing policy under which the other fields were computed. A policy change resets
    /// them.
    policy: Option<Balancing>,
    next_check: Timestamp,
    /// Log index at which the allocations on the cluster's hosts were last found to be balanced.
    /// The check is skipped until the fleet changes.
    even_at: Option<u64>,
    uneven_since: Option<Timestamp>,
    steps: Vec<ClusterPlanStep>,
    planned_at: Timestamp,
}

impl Balancer {
    pub fn tick(&mut self, round: &mut Round<'_>, cluster: ClusterId, usage: &Usage) {
        let policy = round.fleet.availability_policy(cluster).balancing;
        if self.policy != Some(policy) {
            *self = Balancer { policy: Some(policy), ..Balancer::default() };
        }
        if later(self.planned_at, PLAN_TIMEOUT_MS) < round.now {
            self.steps.clear();
        }
        let is_due = self.next_check <= round.now && self.even_at != Some(round.fleet.index());
        if self.steps.is_empty() && is_due && !round.is_busy(cluster) {
            self.check(round, cluster, policy, usage);
        }
        self.execute_steps(round);
    }

    fn check(&mut self, round: &Round<'_>, cluster: ClusterId, policy: Balancing, usage: &Usage) {
        let (fleet, now) = (&round.projected, round.now);
        let hosts = u64::from(fleet.load_of_cluster(cluster).hosts);
        let interval_ms = CHECK_INTERVAL_MS + CHECK_INTERVAL_MS_PER_HOST * hosts;
        self.next_check = later(now, interval_ms);
        let metric = LoadMetric::of(fleet, cluster, usage).filter(|metric| match policy.goal {
            BalancingGoal::Reservations | BalancingGoal::Use => metric.is_uneven(fleet, cluster),
            BalancingGoal::Pack => {
                let hosts = cluster_plan::hosts_in(fleet, cluster);
                hosts.filter(|host| fleet.load_of_host(host).placed > 0).nth(1).is_some()
            }
        });
        let Some(metric) = metric else {
            self.uneven_since = None;
            self.even_at = (policy.goal != BalancingGoal::Use).then_some(fleet.index());
            return;
        };
        let since = *self.uneven_since.get_or_insert(now);
        if now < later(since, u64::from(policy.hold_seconds) * 1000) {
            return;
        }
        let plan = match policy.goal {
            BalancingGoal::Reservations | BalancingGoal::Use => {
                cluster_plan::balance(round, cluster, metric)
            }
            BalancingGoal::Pack => cluster_plan::pack(round, cluster, false),
        };
        if plan.steps.is_empty() {
            self.next_check = later(now, EMPTY_PLAN_INTERVAL_FACTOR * interval_ms);
        }
        (self.steps, self.planned_at, self.uneven_since) = (plan.steps, now, None);
    }

    /// Starts every migration of the balancing plan that can start now. A migration that its target
    /// refuses stays in the plan if an earlier migration is still waiting to start, because the
    /// earlier one may free the needed capacity.
    fn execute_steps(&mut self, round: &mut Round<'_>) {
        let mut waits = false;
        self.steps.retain(|ClusterPlanStep { container, from, to, reason }| {
            if round.host_of(*container) != Some(*from) {
                return false;
            }
            let attempt = if round.can_start_migration(*to) {
                round.send(*container, *to, reason.clone())
            } else {
                MoveAttempt::Deferred
            };
            waits |= attempt == MoveAttempt::Deferred;
            match attempt {
                MoveAttempt::Deferred | MoveAttempt::Stuck(_) => waits,
                MoveAttempt::Proposed | MoveAttempt::NotNeeded | MoveAttempt::InBackoff => false,
            }
        });
    }
}
