//! Tracks the fences that a keeper has seen, from discovery until they are no longer needed.
//!
//! Guarantees:
//! - Only a survey that started after a fence was known can mark it as applied. A run that passed
//!   the node's fence check is therefore in that survey.
//! - A fence is never forgotten before it is applied.

use super::{Activity, RunId, RunSurvey};
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::Fence;
use berth_node_base::clock::Millis;
use std::collections::BTreeMap;

/// How long a fence is retained after its runs have stopped. This lets witnesses see that it was
/// applied, and still blocks start orders for those runs that are in flight.
const RETENTION: Millis = 600_000;

/// The fences known to the keeper.
#[derive(Clone, Debug, Default)]
pub(super) struct FenceTracker {
    fences: BTreeMap<FenceNumber, TrackedFence>,
}

/// One tracked fence.
#[derive(Clone, Debug)]
struct TrackedFence {
    since: Millis,
    /// For each run that the fence lists, the time at which its grace period for stopping ends.
    runs: BTreeMap<RunId, Millis>,
    stage: FenceStage,
}

/// The progress of applying a fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FenceStage {
    Open,
    Applied { since: Millis },
    Spent,
}

impl FenceTracker {
    /// Records a fence read from a datastore. If the keeper's lease there had `lapsed`, the fenced
    /// runs get no grace period to stop.
    pub fn learn(&mut self, fence: &Fence, lapsed: bool, now: Millis) {
        let new = || TrackedFence { since: now, runs: BTreeMap::new(), stage: FenceStage::Open };
        let known = self.fences.entry(fence.number).or_insert_with(new);
        for run in &fence.runs {
            let grace = if lapsed { 0 } else { Millis::from(run.grace_seconds) * 1000 };
            let (id, grace_end) = (RunId::of(run), now.saturating_add(grace));
            if !known.runs.contains_key(&id) {
                (known.since, known.stage) = (now, FenceStage::Open);
            }
            known.runs.entry(id).and_modify(|at| *at = grace_end.min(*at)).or_insert(grace_end);
        }
    }

    /// Forgets each fence that has been applied and whose file no longer `exists` on any datastore.
    pub fn retain(&mut self, exists: impl Fn(FenceNumber) -> bool) {
        self.fences.retain(|number, known| known.stage == FenceStage::Open || exists(*number));
    }

    /// Marks a fence as applied if `survey` shows that none of its runs has or can get a process.
    /// Returns the fences that this call marked.
    pub fn confirm(&mut self, survey: &RunSurvey, now: Millis) -> Vec<FenceNumber> {
        let mut applied = Vec::new();
        for (number, known) in &mut self.fences {
            let mut named = survey.runs.iter().filter(|run| known.runs.contains_key(&run.id));
            match known.stage {
                FenceStage::Open => {
                    let are_gone = named.all(|run| run.activity == Activity::Absent);
                    if are_gone && survey.began > known.since {
                        known.stage = FenceStage::Applied { since: now };
                        applied.push(*number);
                    }
                }
                // A fence becomes obsolete only when none of its runs has a run directory left,
                // because the node may still try to launch such a run.
                FenceStage::Applied { since }
                    if now >= since + RETENTION && named.next().is_none() =>
                {
                    known.stage = FenceStage::Spent;
                }
                FenceStage::Applied { .. } | FenceStage::Spent => {}
            }
        }
        applied
    }

    /// Returns the time at which `run` must be killed, or `None` if no fence lists it.
    pub fn kill_at(&self, run: RunId) -> Option<Millis> {
        self.fences.values().filter_map(|known| known.runs.get(&run).copied()).min()
    }

    /// Returns the applied fences, newest first.
    pub fn applied(&self) -> Vec<FenceNumber> {
        self.numbers(|stage| stage != FenceStage::Open)
    }

    pub fn spent(&self) -> Vec<FenceNumber> {
        self.numbers(|stage| stage == FenceStage::Spent)
    }

    fn numbers(&self, wanted: impl Fn(FenceStage) -> bool) -> Vec<FenceNumber> {
        let fences = self.fences.iter().rev().filter(|(_, known)| wanted(known.stage));
        fences.map(|(number, _)| *number).collect()
    }
}
