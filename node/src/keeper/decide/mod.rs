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
//! The caller reports events with [`Keeper::hear`] and [`Keeper::renewed`]. Several times a second
//! it calls [`Keeper::renewals`] and then [`Keeper::decide`].
//!
//! Guarantees:
//! - An exactly-one run does not execute once a witness could report the lease of one of its disks
//!   as expired under a fence that lists the run
//!   (`a_fenced_run_never_executes_once_its_lease_is_said_to_have_ended`).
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

/// A killed process that is still there after so long is stuck.
const KILL_TIMEOUT: Millis = 30_000;
/// For so long a keeper that leaves waits for a lease that would thaw a run, and for a killed one to go.
const LEAVE_TIMEOUT: Millis = 2_000;
/// A fenced at-least-one that is due to be killed is left to the node for this long. It may have overlapped
/// with its successor, and the cell records the overlap only if the node ends the run. The keeper cannot rule
/// an overlap out: the cell may have given the run up by timer before the fence reached any datastore.
const NODE_TIMEOUT: Millis = 1_500;
/// An older survey may miss runs.
const SURVEY_AGE_MAX: Millis = 2_000;

/// The keeper's configuration for its decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeeperPolicy {
    /// How long leases last, until the node says otherwise.
    pub lease_ms: Millis,
    pub slow_after_ms: Millis,
    pub node_silent_after_ms: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId {
    pub container: ContainerId,
    pub epoch: Epoch,
}

/// All runs of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunSurvey {
    /// Nothing in it was found out before.
    pub began: Millis,
    pub runs: Vec<SurveyedRun>,
}

/// One run found by a survey.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurveyedRun {
    pub id: RunId,
    pub promise: Promise,
    /// Where its disks lie, by position among the keeper's datastores.
    pub datastores: Vec<usize>,
    pub activity: Activity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// It has no process, and gets none without a look for fences.
    Absent,
    /// It has no process, and may get one at any moment.
    Launching,
    Executing,
    /// No thread of it does anything.
    Frozen,
}

/// To be written on one datastore; then its fences are to be read, and [`Keeper::renewed`] told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    pub datastore: usize,
    /// `None` withdraws the lease, so that nobody can see it end.
    pub lease_ms: Option<Millis>,
    pub standing: HostConnectivity,
    /// Newest first.
    pub obeyed: Vec<FenceNumber>,
    /// Fences that are of no more use, and to be deleted there.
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
    /// What the node is to stop, with what is left of its grace.
    pub stops: Vec<FencedRun>,
    /// The fences that are newly applied.
    pub obeyed: Vec<FenceNumber>,
    /// A watchdog is to reset the host by then, unless a later decision says otherwise. If that is past, it is
    /// not fed.
    pub reset_at: Millis,
    /// The keeper leaves, and may end after these steps.
    pub over: bool,
}

#[derive(Clone, Debug)]
pub struct Keeper {
    policy: KeeperPolicy,
    began: Millis,
    tenures: Vec<OwnLeaseState>,
    obedience: FenceTracker,
    /// What the node said last, and when; the keeper's start if never.
    node: (HostConnectivity, Millis),
    /// `None` before the first survey.
    holds: Option<BTreeMap<RunId, RunRestraint>>,
    leaves_since: Option<Millis>,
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
            began: now,
            tenures: vec![OwnLeaseState::default(); datastores],
            obedience: FenceTracker::default(),
            node: (HostConnectivity::Connected, now),
            holds: None,
            leaves_since: None,
        }
    }

    /// The node lives.
    pub fn hear(&mut self, standing: HostConnectivity, lease_ms: Option<Millis>, now: Millis) {
        self.node = (standing, now);
        self.policy.lease_ms = lease_ms.unwrap_or(self.policy.lease_ms);
    }

    /// Those that begin now; none on a datastore whose last one has not come to its end.
    pub fn renewals(&mut self, now: Millis) -> Vec<Renewal> {
        let standing = match self.node(now) {
            NodeState::Alive => self.node.0,
            NodeState::Silent => HostConnectivity::AgentDown,
        };
        let (obeyed, spent) = (self.obedience.obeyed(), self.obedience.spent());
        let mut renewals = Vec::new();
        for (datastore, tenure) in self.tenures.iter_mut().enumerate() {
            let withdraws = self.leaves_since.is_some() && tenure.is_needed;
            let lease_ms = (!withdraws).then_some(self.policy.lease_ms);
            let (obeyed, spent) = (obeyed.clone(), spent.clone());
            let renewal = Renewal { datastore, lease_ms, standing, obeyed, spent };
            if tenure.begin(&renewal, now) {
                renewals.push(renewal);
            }
        }
        renewals
    }

    /// A renewal has come to its end. `fences` are all that were there after the lease was written; `None` if
    /// either failed.
    pub fn renewed(&mut self, datastore: usize, fences: Option<&[Fence]>, now: Millis) {
        let Some(tenure) = self.tenures.get_mut(datastore) else { return };
        // A witness may have seen the lease expire, even if no keeper was running to freeze the
        // runs.
        let lapsed = !tenure.vouches(now);
        tenure.end(fences);
        for fence in fences.unwrap_or_default() {
            self.obedience.learn(fence, lapsed, now);
        }
        let tenures = &self.tenures;
        self.obedience.retain(|number| tenures.iter().any(|tenure| tenure.has(number)));
    }

    /// The keeper is to end. Leases that exactly-one runs depend on are withdrawn, so that these can go on
    /// without it; a run whose lease can be neither kept nor withdrawn is killed, for nobody would thaw it.
    pub fn leave(&mut self, now: Millis) {
        self.leaves_since.get_or_insert(now);
    }

    /// `survey` is the newest; it may be the same as before.
    pub fn decide(&mut self, survey: &RunSurvey, now: Millis) -> KeeperDecision {
        let mut decision = KeeperDecision {
            obeyed: self.obedience.confirm(survey, now),
            reset_at: now.saturating_add(self.policy.lease_ms),
            over: self.leaves_since.is_some(),
            ..KeeperDecision::default()
        };
        if now.saturating_sub(survey.began) > SURVEY_AGE_MAX {
            let held = self.tenures.iter().filter(|tenure| tenure.was_renewed());
            decision.reset_at = held.map(OwnLeaseState::ends).fold(decision.reset_at, Millis::min);
        }
        // An earlier keeper may have frozen any of them.
        let before = self.holds.take().unwrap_or_else(|| {
            let inherited = survey.runs.iter().filter(|run| run.promise == Promise::ExactlyOne);
            inherited.map(|run| (run.id, RunRestraint::Frozen { since: now })).collect()
        });
        let mut holds = BTreeMap::new();
        for run in &survey.runs {
            let hold = self.attend(run, before.get(&run.id).copied(), survey, now, &mut decision);
            holds.extend(hold.map(|hold| (run.id, hold)));
        }
        self.holds = Some(holds);
        for (datastore, tenure) in self.tenures.iter_mut().enumerate() {
            tenure.is_needed = survey.runs.iter().any(|run| {
                run.promise == Promise::ExactlyOne
                    && run.activity != Activity::Absent
                    && run.datastores.contains(&datastore)
            });
        }
        decision
    }

    /// By position.
    pub fn leases(&self, now: Millis) -> impl Iterator<Item = LeaseState> {
        self.tenures.iter().map(move |tenure| tenure.state(&self.policy, self.began, now))
    }

    pub fn node(&self, now: Millis) -> NodeState {
        let silent = now.saturating_sub(self.node.1) >= self.policy.node_silent_after_ms;
        if silent { NodeState::Silent } else { NodeState::Alive }
    }

    /// Adds to `decision` what one run needs; answers how it is held from now on.
    fn attend(
        &self,
        run: &SurveyedRun,
        hold: Option<RunRestraint>,
        survey: &RunSurvey,
        now: Millis,
        decision: &mut KeeperDecision,
    ) -> Option<RunRestraint> {
        let tenures = || run.datastores.iter().filter_map(|position| self.tenures.get(*position));
        let vouched = tenures().all(|tenure| tenure.vouches(now));
        let is_single = run.promise == Promise::ExactlyOne;
        let ends =
            tenures().filter(|_| is_single).map(OwnLeaseState::ends).min().unwrap_or(Millis::MAX);
        let hurried = !vouched || hold.is_some() || self.leaves_since.is_some();
        let kill_at = self.obedience.kill_at(run.id).map(|at| if hurried { now } else { at });
        if let Some(at) = kill_at {
            let seconds = at.saturating_sub(now).div_ceil(1000);
            let grace_seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
            let RunId { container, epoch } = run.id;
            decision.stops.push(FencedRun { container, epoch, grace_seconds });
        }
        let is_frozen = match (run.activity, hold) {
            (Activity::Absent | Activity::Launching, _) => return None,
            (Activity::Frozen, Some(RunRestraint::Frozen { since })) => survey.began > since,
            (Activity::Executing | Activity::Frozen, _) => false,
        };
        let is_late = self.leaves_since.is_some_and(|since| now >= since + LEAVE_TIMEOUT);
        let is_due = kill_at.is_some_and(|at| at <= now);
        let may_wait = is_due && !is_single && self.leaves_since.is_none();
        let (step, hold) = match hold {
            Some(RunRestraint::Killed { .. }) => (Some(KeeperStep::Kill), hold),
            None if may_wait => (None, Some(RunRestraint::LeftToNode { since: now })),
            Some(RunRestraint::LeftToNode { since }) if may_wait && now < since + NODE_TIMEOUT => {
                (None, hold)
            }
            _ if is_due || (is_single && !vouched && is_late) => (
                Some(KeeperStep::Kill),
                Some(RunRestraint::Killed { since: now, was_frozen: is_frozen }),
            ),
            Some(RunRestraint::Frozen { .. }) if vouched => (Some(KeeperStep::Thaw), None),
            Some(RunRestraint::Frozen { .. }) => ((!is_frozen).then_some(KeeperStep::Freeze), hold),
            None if is_single && !vouched => {
                (Some(KeeperStep::Freeze), Some(RunRestraint::Frozen { since: now }))
            }
            Some(RunRestraint::LeftToNode { .. }) | None => (None, None),
        };
        decision.steps.extend(step.map(|step| (run.id, step)));
        let (reset_at, is_settled) = match hold {
            Some(RunRestraint::Killed { since, was_frozen }) => {
                let ends = if was_frozen { Millis::MAX } else { ends };
                (ends.min(since + KILL_TIMEOUT), now >= since + LEAVE_TIMEOUT)
            }
            Some(RunRestraint::Frozen { .. }) => {
                (if is_frozen { Millis::MAX } else { ends }, false)
            }
            Some(RunRestraint::LeftToNode { .. }) | None => (ends, ends == Millis::MAX),
        };
        decision.reset_at = decision.reset_at.min(reset_at);
        decision.over &= is_settled;
        hold
    }
}

impl RunId {
    pub fn of(run: &FencedRun) -> RunId {
        RunId { container: run.container, epoch: run.epoch }
    }
}

#[cfg(test)]
mod tests;
