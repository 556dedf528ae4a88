//! When one cluster is balanced or packed.
//!
//! ```text
//!  even ── a look finds it uneven ─► held ── so does each look for the hold time ─► a scheme is carried out ─► even
//! ```
//! Guarantees: a scheme goes on to its end, which lies well within the threshold, so that a cluster is not balanced at
//! every breath. Each step is checked again at its turn. A large cluster is looked at less often, and one that was
//! even by its charges not at all until the fleet has changed.

use super::cluster_plan::{self, ClusterPlanStep, LoadMetric};
use super::later;
use super::round::{MoveAttempt, Round};
use super::usage::Usage;
use berth_model::availability::{Balancing, BalancingGoal};
use berth_model::{ClusterId, Timestamp};

/// Between two looks, and so much more for each host.
const CHECK_INTERVAL_MS: u64 = 5_000;
const CHECK_INTERVAL_MS_PER_HOST: u64 = 20;
/// The same after a look that planned and found nothing to move, times this.
const FRUITLESS: u64 = 6;
/// What is left of a scheme after so long is of another cluster than there is now.
const PLAN_TIMEOUT_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(super) struct Balancer {
    /// What all else here was found under.
    policy: Option<Balancing>,
    next_look: Timestamp,
    /// Index of the fleet whose charges were even.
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
        let is_due = self.next_look <= round.now && self.even_at != Some(round.fleet.index());
        if self.steps.is_empty() && is_due && !round.is_busy(cluster) {
            self.look(round, cluster, policy, usage);
        }
        self.carry_out(round);
    }

    fn look(&mut self, round: &Round<'_>, cluster: ClusterId, policy: Balancing, usage: &Usage) {
        let (fleet, now) = (&round.ahead, round.now);
        let hosts = u64::from(fleet.load_of_cluster(cluster).hosts);
        let pause = CHECK_INTERVAL_MS + CHECK_INTERVAL_MS_PER_HOST * hosts;
        self.next_look = later(now, pause);
        let scale = LoadMetric::of(fleet, cluster, usage).filter(|scale| match policy.goal {
            BalancingGoal::Reservations | BalancingGoal::Use => scale.is_uneven(fleet, cluster),
            BalancingGoal::Pack => {
                let hosts = cluster_plan::hosts_in(fleet, cluster);
                hosts.filter(|host| fleet.load_of_host(host).placed > 0).nth(1).is_some()
            }
        });
        let Some(scale) = scale else {
            self.uneven_since = None;
            self.even_at = (policy.goal != BalancingGoal::Use).then_some(fleet.index());
            return;
        };
        let since = *self.uneven_since.get_or_insert(now);
        if now < later(since, u64::from(policy.hold_seconds) * 1000) {
            return;
        }
        let scheme = match policy.goal {
            BalancingGoal::Reservations | BalancingGoal::Use => {
                cluster_plan::balance(round, cluster, scale)
            }
            BalancingGoal::Pack => cluster_plan::pack(round, cluster, false),
        };
        if scheme.steps.is_empty() {
            self.next_look = later(now, FRUITLESS * pause);
        }
        (self.steps, self.planned_at, self.uneven_since) = (scheme.steps, now, None);
    }

    /// Begins what can begin. A step that finds no room behind one that waits may need that one's.
    fn carry_out(&mut self, round: &mut Round<'_>) {
        let mut waits = false;
        self.steps.retain(|ClusterPlanStep { container, from, to, reason }| {
            if round.host_of(*container) != Some(*from) {
                return false;
            }
            let tried = if round.has_turn(*to) {
                round.send(*container, *to, reason.clone())
            } else {
                MoveAttempt::Waits
            };
            waits |= tried == MoveAttempt::Waits;
            match tried {
                MoveAttempt::Waits | MoveAttempt::Stuck(_) => waits,
                MoveAttempt::Begun | MoveAttempt::Needless | MoveAttempt::BacksOff => false,
            }
        });
    }
}
