//! The keeper's decision logic: when to renew leases, and which runs to freeze, thaw or kill. Pure.
//!
//! ```text
//!             a lease of its disks is about to expire
//!  executing ─────────────────────────────────────► frozen       exactly-one runs only
//!      │     ◄─────────────────────────────────────   │
//!      │        all leases renewed, fences read       │ fenced
//!      │ fenced: grace over, or a lease is expiring   ▼
//!      └──────────────────────────────────────────► killed ─ exited ─► the fence is applied
//! ```
//!
//! The caller reports events with [`Keeper::record_heartbeat`] and [`Keeper::renewed`]. Several
//! times a second it calls [`Keeper::renewals`] and then [`Keeper::decide`].
//!
//! Guarantees:
//! - An exactly-one run does not execute once a witness could report the lease of one of its disks
//!   as expired under a fence that lists the run
//!   (`fenced_run_never_executes_after_witness_reports_proof`).
//! - No decision waits for I/O. A hung write is detected by its missing result.
//! - A newly started keeper assumes that it holds no lease.

mod fence_tracker;
mod health;
mod lease_state;

pub use health::{HealthChange, KeeperHealth, LeaseState, NodeState, health_changes};

use berth_model::availability::witness::{Fence, FencedRun, HostConnectivity};
use berth_model::availability::{FenceNumber, Promise};
use berth_model::{ContainerId, Epoch};
pub use berth_node_base::clock::Millis;
use fence_tracker::FenceTracker;
use lease_state::OwnLeaseState;
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::in_keeper_decide::*;

/// A process that still exists this long after it was killed is considered stuck.
const KILL_TIMEOUT: Millis = 30_000;
/// How long a stopping keeper waits for a lease renewal that would thaw a run, and for a killed run
/// to exit.
const SHUTDOWN_TIMEOUT: Millis = 2_000;
/// How long the keeper lets the node stop a fenced at-least-one run before killing the run itself.
/// The node goes first because only then does the cell record that the run may have overlapped with
/// its replacement. An overlap is possible because the cell may have started the replacement after
/// a timeout, before the fence reached any datastore.
const NODE_TIMEOUT: Millis = 1_500;
/// Maximum age at which a survey (a scan of this host's runs) is still trusted. An older survey may
/// miss new runs.
const SURVEY_AGE_MAX: Millis = 2_000;

/// The keeper's configuration for its decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeeperPolicy {
    /// Lease duration, used until the node sends another value.
    pub lease_ms: Millis,
    pub slow_after_ms: Millis,
    /// Time without a heartbeat after which the node counts as unresponsive.
    pub node_silent_after_ms: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId {
    pub container: ContainerId,
    pub epoch: Epoch,
}

/// The result of one scan for all runs on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunSurvey {
    /// Time at which the scan for runs started. None of its observations is older.
    pub began: Millis,
    pub runs: Vec<SurveyedRun>,
}

/// One run found by a survey.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurveyedRun {
    pub id: RunId,
    /// The run's HA guarantee.
    pub promise: Promise,
    /// Indexes, among the keeper's datastores, of the datastores that hold the run's disks.
    pub datastores: Vec<usize>,
    pub activity: Activity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// The run has no hypervisor process, and cannot launch one without first passing the node's
    /// check for fences.
    Absent,
    /// The run has no hypervisor process yet, but the node may launch one at any moment.
    Launching,
    Executing,
    /// All threads of the run's process are stopped.
    Frozen,
}

/// A lease to write on one datastore. The caller then reads that datastore's fences and calls
/// [`Keeper::renewed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    pub datastore: usize,
    /// Lease duration. `None` withdraws the lease, so that no witness can see it expire.
    pub lease_ms: Option<Millis>,
    /// The host's own assessment of its network connectivity, which is written into the lease.
    pub standing: HostConnectivity,
    /// The fences whose runs this host has stopped, newest first. They are written into the lease.
    pub obeyed: Vec<FenceNumber>,
    /// Fences that are obsolete and should be deleted from the datastore.
    pub spent: Vec<FenceNumber>,
}

/// An action on a run. Every action is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperStep {
    Freeze,
    Thaw,
    Kill,
}

impl KeeperStep {
    /// The step's name in logs.
    pub const fn name(self) -> &'static str {
        match self {
            KeeperStep::Freeze => "freeze",
            KeeperStep::Thaw => "thaw",
            KeeperStep::Kill => "kill",
        }
    }
}

/// The output of one decision round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeeperDecision {
    pub steps: Vec<(RunId, KeeperStep)>,
    /// Runs that the node should stop, each with its remaining grace period.
    pub stops: Vec<FencedRun>,
    /// The fences whose runs were confirmed as stopped in this decision round.
    pub obeyed: Vec<FenceNumber>,
    /// Deadline at which a watchdog should reset the host, unless a later decision extends it. The
    /// watchdog is not fed once the deadline has passed.
    pub reset_at: Millis,
    /// The keeper is stopping and may exit after these steps.
    pub over: bool,
}

#[derive(Clone, Debug)]
pub struct Keeper {
    policy: KeeperPolicy,
    started_at: Millis,
    lease_states: Vec<OwnLeaseState>,
    fence_tracker: FenceTracker,
    /// The host connectivity that the node last reported, and the time of that heartbeat. Before
    /// the first heartbeat, the time is the keeper's start time.
    node: (HostConnectivity, Millis),
    /// The action last taken on each run: frozen, left for the node to stop, or killed. `None`
    /// before the first survey of the runs.
    restraints: Option<BTreeMap<RunId, RunRestraint>>,
    stopping_since: Option<Millis>,
}

/// The action last taken on a run whose process still exists.
#[derive(Clone, Copy, Debug)]
enum RunRestraint {
    Frozen { since: Millis },
    LeftToNode { since: Millis },
    Killed { since: Millis, was_frozen: bool },
}

impl Keeper {
    pub fn new(policy: KeeperPolicy, datastores: usize, now: Millis) -> Keeper {
        Keeper {
            policy,
            started_at: now,
            lease_states: vec![OwnLeaseState::default(); datastores],
            fence_tracker: FenceTracker::default(),
            node: (HostConnectivity::Connected, now),
            restraints: None,
            stopping_since: None,
        }
    }

    /// Records a heartbeat from the node.
    pub fn record_heartbeat(
        &mut self,
        standing: HostConnectivity,
        lease_ms: Option<Millis>,
        now: Millis,
    ) {
        self.node = (standing, now);
        self.policy.lease_ms = lease_ms.unwrap_or(self.policy.lease_ms);
    }

    /// Returns the renewals to start at `now`. Skips any datastore whose previous renewal is still
    /// in progress.
    pub fn renewals(&mut self, now: Millis) -> Vec<Renewal> {
        let standing = match self.node(now) {
            NodeState::Alive => self.node.0,
            NodeState::Silent => HostConnectivity::AgentDown,
        };
        let (applied, spent) = (self.fence_tracker.applied(), self.fence_tracker.spent());
        let mut renewals = Vec::new();
        for (datastore, lease_state) in self.lease_states.iter_mut().enumerate() {
            let withdraws = self.stopping_since.is_some() && lease_state.is_needed;
            let lease_ms = (!withdraws).then_some(self.policy.lease_ms);
            let (applied, spent) = (applied.clone(), spent.clone());
            let renewal = Renewal { datastore, lease_ms, standing, obeyed: applied, spent };
            if lease_state.begin(&renewal, now) {
                renewals.push(renewal);
            }
        }
        renewals
    }

    /// Records the end of a renewal. `fences` are all fences found after the lease was written, or
    /// `None` if the write or the read failed.
    pub fn renewed(&mut self, datastore: usize, fences: Option<&[Fence]>, now: Millis) {
        let Some(lease_state) = self.lease_states.get_mut(datastore) else { return };
        // Treat the lease as lapsed whenever it was invalid before this renewal: a witness may have
        // seen it expire, even if no keeper was running then to freeze the runs.
        let lapsed = !lease_state.is_valid(now);
        lease_state.end(fences);
        for fence in fences.unwrap_or_default() {
            self.fence_tracker.learn(fence, lapsed, now);
        }
        let lease_states = &self.lease_states;
        self.fence_tracker
            .retain(|number| lease_states.iter().any(|lease_state| lease_state.has(number)));
    }

    /// Starts the keeper's shutdown. Leases that exactly-one runs depend on are withdrawn, so that
    /// those runs can continue without a keeper. A run whose lease can be neither renewed nor
    /// withdrawn is killed, because it would never be thawed.
    pub fn leave(&mut self, now: Millis) {
        self.stopping_since.get_or_insert(now);
    }

    /// Decides which runs to freeze, thaw or kill in this round. `survey` is the latest scan of the
    /// host's runs, and may be unchanged since the last call.
    pub fn decide(&mut self, survey: &RunSurvey, now: Millis) -> KeeperDecision {
        let mut decision = KeeperDecision {
            obeyed: self.fence_tracker.confirm(survey, now),
            reset_at: now.saturating_add(self.policy.lease_ms),
            over: self.stopping_since.is_some(),
            ..KeeperDecision::default()
        };
        if now.saturating_sub(survey.began) > SURVEY_AGE_MAX {
            let held = self.lease_states.iter().filter(|lease_state| lease_state.was_renewed());
            decision.reset_at = held.map(OwnLeaseState::ends).fold(decision.reset_at, Millis::min);
        }
        // In the first round, assume that every exactly-one run is frozen, because a previous
        // keeper process may have frozen it.
        let before = self.restraints.take().unwrap_or_else(|| {
            let inherited = survey.runs.iter().filter(|run| run.promise == Promise::ExactlyOne);
            inherited.map(|run| (run.id, RunRestraint::Frozen { since: now })).collect()
        });
        let mut restraints = BTreeMap::new();
        for run in &survey.runs {
            let restraint =
                self.decide_run(run, before.get(&run.id).copied(), survey, now, &mut decision);
            restraints.extend(restraint.map(|restraint| (run.id, restraint)));
        }
        self.restraints = Some(restraints);
        for (datastore, lease_state) in self.lease_states.iter_mut().enumerate() {
            lease_state.is_needed = survey.runs.iter().any(|run| {
                run.promise == Promise::ExactlyOne
                    && run.activity != Activity::Absent
                    && run.datastores.contains(&datastore)
            });
        }
        decision
    }

    /// Returns the state of each datastore's lease, in index order.
    pub fn leases(&self, now: Millis) -> impl Iterator<Item = LeaseState> {
        self.lease_states
            .iter()
            .map(move |lease_state| lease_state.state(&self.policy, self.started_at, now))
    }

    pub fn node(&self, now: Millis) -> NodeState {
        let silent = now.saturating_sub(self.node.1) >= self.policy.node_silent_after_ms;
        if silent { NodeState::Silent } else { NodeState::Alive }
    }

    /// Adds the actions for one run to `decision`. Returns the run's new state (frozen, left for
    /// the node to stop, or killed), or `None` if none of these applies.
    fn decide_run(
        &self,
        run: &SurveyedRun,
        restraint: Option<RunRestraint>,
        survey: &RunSurvey,
        now: Millis,
        decision: &mut KeeperDecision,
    ) -> Option<RunRestraint> {
        let lease_states =
            || run.datastores.iter().filter_map(|position| self.lease_states.get(*position));
        let leases_valid = lease_states().all(|lease_state| lease_state.is_valid(now));
        let is_exactly_one = run.promise == Promise::ExactlyOne;
        let ends = lease_states()
            .filter(|_| is_exactly_one)
            .map(OwnLeaseState::ends)
            .min()
            .unwrap_or(Millis::MAX);
        let skip_grace = !leases_valid || restraint.is_some() || self.stopping_since.is_some();
        let kill_at =
            self.fence_tracker.kill_at(run.id).map(|at| if skip_grace { now } else { at });
        if let Some(at) = kill_at {
            let seconds = at.saturating_sub(now).div_ceil(1000);
            let grace_seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
            let RunId { container, epoch } = run.id;
            decision.stops.push(FencedRun { container, epoch, grace_seconds });
        }
        let is_frozen = match (run.activity, restraint) {
            (Activity::Absent | Activity::Launching, _) => return None,
            (Activity::Frozen, Some(RunRestraint::Frozen { since })) => survey.began > since,
            (Activity::Executing | Activity::Frozen, _) => false,
        };
        let is_late = self.stopping_since.is_some_and(|since| now >= since + SHUTDOWN_TIMEOUT);
        let is_due = kill_at.is_some_and(|at| at <= now);
        let may_wait = is_due && !is_exactly_one && self.stopping_since.is_none();
        let (step, restraint) = match restraint {
            Some(RunRestraint::Killed { .. }) => (Some(KeeperStep::Kill), restraint),
            None if may_wait => (None, Some(RunRestraint::LeftToNode { since: now })),
            Some(RunRestraint::LeftToNode { since }) if may_wait && now < since + NODE_TIMEOUT => {
                (None, restraint)
            }
            _ if is_due || (is_exactly_one && !leases_valid && is_late) => (
                Some(KeeperStep::Kill),
                Some(RunRestraint::Killed { since: now, was_frozen: is_frozen }),
            ),
            Some(RunRestraint::Frozen { .. }) if leases_valid => (Some(KeeperStep::Thaw), None),
            Some(RunRestraint::Frozen { .. }) => {
                ((!is_frozen).then_some(KeeperStep::Freeze), restraint)
            }
            None if is_exactly_one && !leases_valid => {
                (Some(KeeperStep::Freeze), Some(RunRestraint::Frozen { since: now }))
            }
            Some(RunRestraint::LeftToNode { .. }) | None => (None, None),
        };
        decision.steps.extend(step.map(|step| (run.id, step)));
        let (reset_at, is_settled) = match restraint {
            Some(RunRestraint::Killed { since, was_frozen }) => {
                let ends = if was_frozen { Millis::MAX } else { ends };
                (ends.min(since + KILL_TIMEOUT), now >= since + SHUTDOWN_TIMEOUT)
            }
            Some(RunRestraint::Frozen { .. }) => {
                (if is_frozen { Millis::MAX } else { ends }, false)
            }
            Some(RunRestraint::LeftToNode { .. }) | None => (ends, ends == Millis::MAX),
        };
        decision.reset_at = decision.reset_at.min(reset_at);
        decision.over &= is_settled;
        restraint
    }
}

impl RunId {
    pub fn of(run: &FencedRun) -> RunId {
        RunId { container: run.container, epoch: run.epoch }
    }
}

#[cfg(test)]
mod tests;
