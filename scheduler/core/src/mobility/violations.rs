//! Finds container VMs that violate a required rule or are on a host that their rules do not
//! prefer.
//!
//! Guarantees: a scan starts within seconds of any change of the fleet and checks a bounded number of
//! container VMs per call. No scan starts if the fleet is unchanged or has no rules.

use super::later;
use super::move_group::host_penalty;
use crate::fleet::Fleet;
use crate::fleet::rules::MatchedRules;
use berth_model::availability::HaPolicy;
use berth_model::{ContainerId, Timestamp};
use std::collections::BTreeSet;

/// Maximum number of container VMs checked per call.
const STRIDE: usize = 1024;
/// Delay between the end of one scan and the start of the next.
const PAUSE_MS: u64 = 3_000;

/// The state of the incremental scan.
#[derive(Debug, Default)]
pub(super) struct ViolationScan {
    broken: BTreeSet<ContainerId>,
    misplaced: BTreeSet<ContainerId>,
    /// The tasks that are closer to other replicas than their service prefers.
    crowded: BTreeSet<ContainerId>,
    /// Last container VM checked by the scan in progress.
    cursor: Option<ContainerId>,
    /// Raft index of the fleet when the latest scan started.
    index: Option<u64>,
    next: Timestamp,
}

impl ViolationScan {
    /// Checks the next batch of container VMs for violated or unmet placement rules. Leaves `fleet`
    /// unchanged despite the mutable borrow.
    pub fn sweep(&mut self, fleet: &mut Fleet, now: Timestamp) {
        if fleet.rules().len() == 0 {
            *self = ViolationScan::default();
            return;
        }
        if self.cursor.is_none() {
            if now < self.next || self.index == Some(fleet.index()) {
                return;
            }
            self.index = Some(fleet.index());
        }
        let ids = fleet.containers_after(self.cursor).map(|vm| vm.id);
        let ids: Vec<ContainerId> = ids.take(STRIDE).collect();
        self.cursor = ids.last().copied().filter(|_| ids.len() == STRIDE);
        self.next = later(now, PAUSE_MS);
        for id in ids {
            if is_broken(fleet, id) {
                self.broken.insert(id);
            }
            if fleet.is_crowded(id) {
                self.crowded.insert(id);
            }
            if misplacement(fleet, id).is_some() {
                self.misplaced.insert(id);
            }
        }
    }

    /// Rechecks a container VM. Removes it from `broken` if it satisfies its required rules, and
    /// from `misplaced` if its rules prefer no other host.
    pub fn recheck(&mut self, fleet: &mut Fleet, id: ContainerId) {
        if self.broken.contains(&id) && !is_broken(fleet, id) {
            self.broken.remove(&id);
        }
        if self.crowded.contains(&id) && !fleet.is_crowded(id) {
            self.crowded.remove(&id);
        }
        if self.misplaced.contains(&id) && misplacement(fleet, id).is_none() {
            self.misplaced.remove(&id);
        }
    }

    pub fn broken(&self) -> Vec<ContainerId> {
        self.broken.iter().copied().collect()
    }

    pub fn crowded(&self) -> Vec<ContainerId> {
        self.crowded.iter().copied().collect()
    }

    pub fn misplaced(&self) -> Vec<ContainerId> {
        self.misplaced.iter().copied().collect()
    }
}

fn is_broken(fleet: &mut Fleet, id: ContainerId) -> bool {
    let has_required_rules = fleet
        .container(id)
        .is_some_and(|vm| !fleet.matched(vm.endpoint(), vm.labels()).required.is_empty());
    has_required_rules && !fleet.violated_by(id).is_empty()
}

/// If a container VM has failback enabled and its preferred rules favour another host, returns its
/// matched rules and the penalty of its current host.
pub(super) fn misplacement(fleet: &Fleet, id: ContainerId) -> Option<(MatchedRules, u64)> {
    let vm = fleet.container(id)?;
    let host = fleet.host(vm.state.charged()?.0)?;
    let matched = fleet.matched(vm.endpoint(), vm.labels());
    let penalty = host_penalty(fleet, &matched, host);
    (penalty > 0 && HaPolicy::of(&vm.spec).fails_back).then_some((matched, penalty))
}
