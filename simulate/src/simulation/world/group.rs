//! Simulated operators of the Raft group. They add, remove, replace and abandon replicas as
//! docs/replicas.md describes, and retry each change until it completes.
//!
//! Guarantees: only one change is in progress at a time. A machine that has lost its disk is
//! replaced. No disk is removed if the group needs it for a majority. The production Raft code
//! decides whether a change is accepted, and carries it out.

use super::{Event, FOUNDERS, SchedulerSlot, World};
use crate::simulation::drive::Drive;
use crate::simulation::fixture;
use crate::simulation::scheduler::Scheduler;
use crate::simulation::time::{MILLISECOND, Micros, SECOND};
use berth_raft::stepped::PendingChange;
use berth_raft::{FormerRole, GroupError, Members, MembershipChange, ReplicaId};

/// Timeout after which an unanswered change request is sent again.
const CHANGE_TIMEOUT: Micros = SECOND;
/// Operators never grow the group beyond this number of voters.
const VOTERS_MAX: usize = 5;

pub struct Operators {
    task: Option<Task>,
    /// The lowest replica ID that has never been used.
    next_id: ReplicaId,
    /// Whether an `Event::Operators` is already scheduled.
    is_check_scheduled: bool,
    /// Number of completed membership changes.
    pub done: u64,
}

struct Task {
    change: MembershipChange,
    /// The outstanding request: the replica that received it, its pending result, and its deadline.
    request: Option<(ReplicaId, PendingChange, Micros)>,
    /// Whether the Raft group has accepted the membership change, or may have done so without the
    /// response arriving.
    may_have_started: bool,
}

impl Operators {
    pub fn new() -> Self {
        Self { task: None, next_id: FOUNDERS + 1, is_check_scheduled: false, done: 0 }
    }

    /// Returns whether the pending change removes a replica from the group.
    pub fn removes_replica(&self) -> bool {
        self.task.as_ref().is_some_and(|task| match task.change {
            MembershipChange::Remove { .. } | MembershipChange::Replace { .. } => true,
            MembershipChange::Add { .. } | MembershipChange::Transfer { .. } => false,
        })
    }
}

impl World {
    pub(super) fn newest_members(&self) -> Members {
        self.oracle.reference_log().group.newest().cloned().unwrap_or_default()
    }

    /// Starts a random membership change, unless a change is already in progress.
    pub fn change_group(&mut self) {
        self.tidy_group();
        let members = self.newest_members();
        let voters: Vec<ReplicaId> = members.voters.iter().copied().collect();
        let Some(old) = self.rng.pick(&voters).copied() else { return };
        if self.operators.task.is_some() || !self.can_spare(old, &members) {
            return;
        }
        let grows = voters.len() < VOTERS_MAX && self.rng.permille(1000 / voters.len() as u32);
        let change = if grows {
            let id = self.start_new_replica();
            MembershipChange::Add { id, address: fixture::address(id) }
        } else if voters.len() > 3 || self.rng.permille(300) {
            MembershipChange::Remove { id: old }
        } else {
            self.replacement(old)
        };
        self.start_change(change);
    }

    /// Destroys a replica's disk if the group can tolerate that. The replica is then replaced.
    pub fn lose_disk(&mut self, replica: ReplicaId) {
        if self.can_lose_disk(replica, &self.newest_members()) {
            self.abandon(replica);
        }
    }

    /// Restarts a replica with an empty disk under its old ID, unless the group could not survive
    /// that. This simulates an operator mistake that docs/replicas.md warns against.
    pub fn empty_disk(&mut self, replica: ReplicaId) {
        let members = self.newest_members();
        // Do not wipe the last initial member that is still a voter. Its configuration lists only
        // the initial members, so with an empty disk it could not learn about members that joined
        // later.
        let is_alone = replica <= FOUNDERS && members.voters.range(..=FOUNDERS).count() < 2;
        // Do not give a second initial member an empty disk. The two would bootstrap a new cell
        // together, even if one of them was removed from this cell.
        let is_removed_empty = |id| !members.voters.contains(&id) && self.is_emptied(id);
        let would_bootstrap = replica <= FOUNDERS && (1..=FOUNDERS).any(is_removed_empty);
        if is_alone || would_bootstrap || !self.can_lose_disk(replica, &members) {
            return;
        }
        if let Some(leader) = self.leader().filter(|leader| *leader != replica)
            && self.rng.permille(700)
        {
            self.crash(leader, 0);
        }
        self.crash(replica, 0);
        let drive = Drive::new(self.seed, replica);
        if let Some(slot) = self.slots.get_mut(&replica) {
            (slot.drive, slot.emptied) = (drive, true);
        }
    }

    pub(super) fn is_emptied(&self, replica: ReplicaId) -> bool {
        self.slots.get(&replica).is_some_and(|slot| slot.emptied)
    }

    /// Handles a replica that exited because it detected the loss of its Raft log. The replica is
    /// sometimes restarted before an operator replaces it.
    pub(super) fn on_lost_log(&mut self, replica: ReplicaId) {
        if !self.calm && self.rng.permille(500) {
            self.crash(replica, 0);
        } else {
            self.abandon(replica);
        }
    }

    /// Marks a machine as permanently lost. Its replacement starts immediately, unless another
    /// membership change is in progress.
    fn abandon(&mut self, replica: ReplicaId) {
        self.kill(replica, 0);
        if let Some(slot) = self.slots.get_mut(&replica) {
            slot.lost = true;
        }
        self.tidy_group();
    }

    /// Returns whether the Raft group would keep a working quorum if this replica lost its disk.
    fn can_lose_disk(&self, replica: ReplicaId, members: &Members) -> bool {
        let others = members.voters.iter().filter(|id| **id != replica).count();
        let is_spare = others > members.voters.len() / 2 && members.voters.contains(&replica);
        self.operators.task.is_none() && is_spare && self.can_spare(replica, members)
    }

    /// Returns whether all voters other than `replica` are running and know the current membership.
    /// Operators check this before they take `replica` away, because a voter that missed membership
    /// changes accepts connections only from the peers that it remembers.
    ///
    /// The result is also false if another voter has applied nothing yet, or has not caught up
    /// since its disk was wiped.
    fn can_spare(&self, replica: ReplicaId, members: &Members) -> bool {
        let last = self.oracle.reference_log().last_index();
        let is_up_to_date = |slot: &SchedulerSlot| {
            slot.process.as_ref().is_some_and(|process| {
                let least = if slot.emptied { last } else { last.min(1) };
                process.fleet().index() >= least && process.replica.members().at == members.at
            })
        };
        let mut others = members.voters.iter().filter(|id| **id != replica);
        is_settled(members) && others.all(|id| self.slots.get(id).is_some_and(is_up_to_date))
    }

    /// Requests a leadership transfer without waiting for the result.
    pub fn transfer(&mut self, to: ReplicaId) {
        let up: Vec<ReplicaId> = self.up().collect();
        let Some(target) = self.rng.pick(&up).copied() else { return };
        if let Some(process) = self.process(target) {
            process.replica.change(MembershipChange::Transfer { to });
            self.wake(target, self.now);
        }
    }

    fn replacement(&mut self, old: ReplicaId) -> MembershipChange {
        let new = self.start_new_replica();
        MembershipChange::Replace { old, new, address: fixture::address(new) }
    }

    /// Starts a new machine with an empty disk, which waits to be added to the group. Returns its
    /// replica ID.
    fn start_new_replica(&mut self) -> ReplicaId {
        let members = self.newest_members();
        let mut free = members.removed.iter().filter(|(_, past)| **past == FormerRole::Learner);
        let again = free.find(|(id, _)| !self.slots.contains_key(id)).map(|(id, _)| *id);
        let id = again.filter(|_| self.rng.permille(500)).unwrap_or_else(|| {
            self.operators.next_id += 1;
            self.operators.next_id - 1
        });
        self.add_slot(id);
        id
    }

    fn start_change(&mut self, change: MembershipChange) {
        self.trace.line(self.now, || format!("wanted: {change:?}"));
        self.operators.task = Some(Task { change, request: None, may_have_started: false });
        self.schedule_check(0);
    }

    fn schedule_check(&mut self, pause: Micros) {
        if !std::mem::replace(&mut self.operators.is_check_scheduled, true) {
            self.schedule(self.now + pause, Event::Operators);
        }
    }

    /// Describes the operators' unfinished work on the Raft group's membership, or returns `None`
    /// if there is none.
    pub fn pending_group_work(&self) -> Option<String> {
        if let Some(task) = &self.operators.task {
            return Some(format!("{:?} is not complete", task.change));
        }
        let members = self.newest_members();
        if !is_settled(&members) {
            return Some(format!("the group is still changing: {members:?}"));
        }
        let stray = self.slots.keys().find(|id| !members.contains(**id));
        stray.map(|id| format!("replica {id} runs and is not in the group"))
    }

    /// Advances the current membership change, and schedules another check if a change is still
    /// pending.
    pub fn check_membership_change(&mut self) {
        self.operators.is_check_scheduled = false;
        if let Some(task) = self.operators.task.take() {
            self.advance_change(task);
        }
        if self.operators.task.is_some() {
            let pause = self.rng.within(50 * MILLISECOND..500 * MILLISECOND);
            self.schedule_check(pause);
        }
    }

    /// Shuts down non-member machines that will never learn of their removal, and starts any change
    /// needed to repair the group.
    pub fn tidy_group(&mut self) {
        if self.operators.task.is_some() {
            return;
        }
        let members = self.newest_members();
        let forgotten = |(id, slot): &(&ReplicaId, &SchedulerSlot)| {
            let has_member_peer = |process: &Scheduler| {
                let known = process.replica.members();
                known.addresses.keys().any(|peer| peer != *id && members.contains(*peer))
            };
            // Keep a removed replica that may still learn of its removal: either it is down and
            // will restart, or it knows a current member.
            let waits = slot.process.as_ref().is_none_or(has_member_peer);
            !members.contains(**id) && (slot.lost || !waits)
        };
        let strays: Vec<ReplicaId> =
            self.slots.iter().filter(forgotten).map(|(id, _)| *id).collect();
        for id in strays {
            self.kill(id, 0);
            self.slots.remove(&id);
        }
        let joins = members.joining.map(|joining| joining.replica);
        let lost = self.slots.iter().find(|(_, slot)| slot.lost).map(|(id, _)| *id);
        if let Some(id) = joins.filter(|id| !self.slots.contains_key(id)) {
            self.start_change(MembershipChange::Remove { id });
        } else if let Some(old) = lost.filter(|_| is_settled(&members)) {
            let change = self.replacement(old);
            self.start_change(change);
        }
    }

    /// Handles a replica that exited because it was removed from the group.
    pub(super) fn on_removed(&mut self, replica: ReplicaId) {
        let members = self.newest_members();
        if members.voters.contains(&replica) {
            let violation = || format!("replica {replica} has a vote and ended as removed");
            return self.oracle.report_violation(violation);
        }
        self.kill(replica, 0);
        self.slots.remove(&replica);
        let is_being_added = self.operators.task.as_ref().is_some_and(|task| match task.change {
            MembershipChange::Add { id, .. } | MembershipChange::Replace { new: id, .. } => {
                id == replica
            }
            MembershipChange::Remove { .. } | MembershipChange::Transfer { .. } => false,
        });
        // Restart the replica with a new disk if its exit was a mistake: it is being added to the
        // group again, and a peer with a stale membership sent it a removal notice.
        if is_being_added || !members.removed.contains_key(&replica) {
            self.add_slot(replica);
        }
    }

    fn advance_change(&mut self, mut task: Task) {
        let (change, members) = (task.change, self.newest_members());
        if change.is_complete(&members, None) {
            self.trace.line(self.now, || format!("complete: {change:?}"));
            self.operators.done += 1;
            return self.tidy_group();
        }
        if let Some((target, mut request, until)) = task.request.take() {
            match request.outcome() {
                Some(Ok(_)) => task.may_have_started = true,
                // Abandon a refused membership change only if no earlier attempt may have started
                // it. A change that may have started is retried until it completes.
                Some(Err(GroupError::Refused(refusal))) if !task.may_have_started => {
                    self.trace.line(self.now, || format!("refused: {refusal}"));
                    return self.tidy_group();
                }
                Some(Err(_)) => task.may_have_started = true,
                None if self.now < until => task.request = Some((target, request, until)),
                None => task.may_have_started = true,
            }
        }
        // Occasionally cancel a replica's join, which is allowed until the replica becomes a voter.
        if let Some(joining) = members.joining
            && !self.calm
            && self.rng.permille(30)
        {
            return self.start_change(MembershipChange::Remove { id: joining.replica });
        }
        if task.request.is_none() {
            let up: Vec<ReplicaId> = self.up().collect();
            if let Some(target) = self.rng.pick(&up).copied()
                && let Some(process) = self.process(target)
            {
                task.request =
                    Some((target, process.replica.change(change), self.now + CHANGE_TIMEOUT));
                self.wake(target, self.now);
            }
        }
        self.operators.task = Some(task);
    }
}

/// Returns whether no membership change is in progress.
fn is_settled(members: &Members) -> bool {
    members.learners.is_empty() && members.outgoing.is_empty() && !members.voters.is_empty()
}
