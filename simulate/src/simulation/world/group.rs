//! Who looks after the group of replicas: operators who add, remove, replace and give up, as
//! docs/replicas.md tells them, and ask again until it is done.
//!
//! Guarantees: one change at a time; a machine whose disk is gone is replaced; nobody takes a disk away
//! that the group cannot do without. What is granted, and what follows, the shipped group decides.

use super::{Event, FOUNDERS, SchedulerSlot, World};
use crate::simulation::drive::Drive;
use crate::simulation::fixture;
use crate::simulation::scheduler::Scheduler;
use crate::simulation::time::{MILLISECOND, Micros, SECOND};
use berth_raft::stepped::PendingChange;
use berth_raft::{FormerRole, GroupError, Members, MembershipChange, ReplicaId};

/// A question without an answer is asked again after that.
const CHANGE_TIMEOUT: Micros = SECOND;
/// More replicas than this are not wanted.
const VOTERS_MAX: usize = 5;

pub struct Operators {
    task: Option<Task>,
    /// Never used.
    next_id: ReplicaId,
    /// They will look again by themselves.
    looks: bool,
    /// Changes that came to their end.
    pub done: u64,
}

struct Task {
    change: MembershipChange,
    /// Whom they asked, and until when they wait.
    asking: Option<(ReplicaId, PendingChange, Micros)>,
    /// It was taken on, or may have been.
    begun: bool,
}

impl Operators {
    pub fn new() -> Self {
        Self { task: None, next_id: FOUNDERS + 1, looks: false, done: 0 }
    }

    /// Whether they are about to take a replica out of the group.
    pub fn take_away(&self) -> bool {
        self.task.as_ref().is_some_and(|task| match task.change {
            MembershipChange::Remove { .. } | MembershipChange::Replace { .. } => true,
            MembershipChange::Add { .. } | MembershipChange::Transfer { .. } => false,
        })
    }
}

impl World {
    pub(super) fn newest_members(&self) -> Members {
        self.witness.truth().group.newest().cloned().unwrap_or_default()
    }

    /// Wants the group changed in some way, if nothing else is going on with it.
    pub fn change_group(&mut self) {
        self.tidy_group();
        let members = self.newest_members();
        let voters: Vec<ReplicaId> = members.voters.iter().copied().collect();
        let Some(old) = self.dice.pick(&voters).copied() else { return };
        if self.operators.task.is_some() || !self.can_spare(old, &members) {
            return;
        }
        let grows = voters.len() < VOTERS_MAX && self.dice.permille(1000 / voters.len() as u32);
        let change = if grows {
            let id = self.newcomer();
            MembershipChange::Add { id, address: fixture::address(id) }
        } else if voters.len() > 3 || self.dice.permille(300) {
            MembershipChange::Remove { id: old }
        } else {
            self.replacement(old)
        };
        self.want(change);
    }

    /// Takes a machine's disk, if the group can do without; it is replaced.
    pub fn lose_disk(&mut self, replica: ReplicaId) {
        if self.can_lose_disk(replica, &self.newest_members()) {
            self.give_up(replica);
        }
    }

    /// Puts an empty disk in the place of a replica's, if the group can do without, and starts it on that
    /// under its old number, as docs/replicas.md warns of.
    pub fn empty_disk(&mut self, replica: ReplicaId) {
        let members = self.newest_members();
        // A founder knows the founders alone; another of them has to tell it who came later.
        let is_alone = replica <= FOUNDERS && members.voters.range(..=FOUNDERS).count() < 2;
        // Two founders with empty disks are a new cell to each other, even if one was removed from this one.
        let is_removed_empty = |id| !members.voters.contains(&id) && self.is_emptied(id);
        let founds_anew = replica <= FOUNDERS && (1..=FOUNDERS).any(is_removed_empty);
        if is_alone || founds_anew || !self.can_lose_disk(replica, &members) {
            return;
        }
        if let Some(leader) = self.leader().filter(|leader| *leader != replica)
            && self.dice.permille(700)
        {
            self.crash(leader, 0);
        }
        self.crash(replica, 0);
        let drive = Drive::new(self.seed, replica);
        if let Some(seat) = self.seats.get_mut(&replica) {
            (seat.drive, seat.emptied) = (drive, true);
        }
    }

    pub(super) fn is_emptied(&self, replica: ReplicaId) -> bool {
        self.seats.get(&replica).is_some_and(|seat| seat.emptied)
    }

    /// A replica found out that it had another disk before, and ended. Some are started again before an
    /// operator looks.
    pub(super) fn bootstrap_empty(&mut self, replica: ReplicaId) {
        if !self.calm && self.dice.permille(500) {
            self.crash(replica, 0);
        } else {
            self.give_up(replica);
        }
    }

    /// A machine never starts again. It is replaced, at once if nobody changes the group.
    fn give_up(&mut self, replica: ReplicaId) {
        self.end(replica, 0);
        if let Some(seat) = self.seats.get_mut(&replica) {
            seat.lost = true;
        }
        self.tidy_group();
    }

    /// Whether the disks of the others are enough to go on with.
    fn can_lose_disk(&self, replica: ReplicaId, members: &Members) -> bool {
        let others = members.voters.iter().filter(|id| **id != replica).count();
        let is_spare = others > members.voters.len() / 2 && members.voters.contains(&replica);
        self.operators.task.is_none() && is_spare && self.can_spare(replica, members)
    }

    /// Whether all others run and know the group as it is. One that was away while others came and
    /// went lets in only those that it remembers, so operators look before they take the next. One that
    /// was told nothing yet does not count, nor one whose disk was emptied and that does not know all again.
    fn can_spare(&self, replica: ReplicaId, members: &Members) -> bool {
        let last = self.witness.truth().last_index();
        let knows = |seat: &SchedulerSlot| {
            seat.process.as_ref().is_some_and(|process| {
                let least = if seat.emptied { last } else { last.min(1) };
                process.fleet().index() >= least && process.replica.members().at == members.at
            })
        };
        let mut others = members.voters.iter().filter(|id| **id != replica);
        is_settled(members) && others.all(|id| self.seats.get(id).is_some_and(knows))
    }

    /// Hands the leadership over; nobody waits for it.
    pub fn transfer(&mut self, to: ReplicaId) {
        let up: Vec<ReplicaId> = self.up().collect();
        let Some(asked) = self.dice.pick(&up).copied() else { return };
        if let Some(process) = self.process(asked) {
            process.replica.change(MembershipChange::Transfer { to });
            self.wake(asked, self.now);
        }
    }

    fn replacement(&mut self, old: ReplicaId) -> MembershipChange {
        let new = self.newcomer();
        MembershipChange::Replace { old, new, address: fixture::address(new) }
    }

    /// A new machine with an empty disk, which waits to be called.
    fn newcomer(&mut self) -> ReplicaId {
        let members = self.newest_members();
        let mut free = members.removed.iter().filter(|(_, past)| **past == FormerRole::Learner);
        let again = free.find(|(id, _)| !self.seats.contains_key(id)).map(|(id, _)| *id);
        let id = again.filter(|_| self.dice.permille(500)).unwrap_or_else(|| {
            self.operators.next_id += 1;
            self.operators.next_id - 1
        });
        self.seat(id);
        id
    }

    fn want(&mut self, change: MembershipChange) {
        self.trace.line(self.now, || format!("wanted: {change:?}"));
        self.operators.task = Some(Task { change, asking: None, begun: false });
        self.look_again(0);
    }

    fn look_again(&mut self, pause: Micros) {
        if !std::mem::replace(&mut self.operators.looks, true) {
            self.file(self.now + pause, Event::Operators);
        }
    }

    /// Whether nobody has anything left to do for the group.
    pub fn group_trouble(&self) -> Option<String> {
        if let Some(task) = &self.operators.task {
            return Some(format!("{:?} is not complete", task.change));
        }
        let members = self.newest_members();
        if !is_settled(&members) {
            return Some(format!("the group is still changing: {members:?}"));
        }
        let stray = self.seats.keys().find(|id| !members.contains(**id));
        stray.map(|id| format!("replica {id} runs and is not in the group"))
    }

    /// Goes on with the present task, or finds one.
    pub fn look_after_group(&mut self) {
        self.operators.looks = false;
        if let Some(task) = self.operators.task.take() {
            self.pursue(task);
        }
        if self.operators.task.is_some() {
            let pause = self.dice.within(50 * MILLISECOND..500 * MILLISECOND);
            self.look_again(pause);
        }
    }

    /// Ends machines that have no place in the group and will never hear of it, and finds out what
    /// the group is missing.
    pub fn tidy_group(&mut self) {
        if self.operators.task.is_some() {
            return;
        }
        let members = self.newest_members();
        let forgotten = |(id, seat): &(&ReplicaId, &SchedulerSlot)| {
            let hears = |process: &Scheduler| {
                let known = process.replica.members();
                known.addresses.keys().any(|peer| peer != *id && members.contains(*peer))
            };
            // One that is down may still hear when it is back.
            let waits = seat.process.as_ref().is_none_or(hears);
            !members.contains(**id) && (seat.lost || !waits)
        };
        let strays: Vec<ReplicaId> =
            self.seats.iter().filter(forgotten).map(|(id, _)| *id).collect();
        for id in strays {
            self.end(id, 0);
            self.seats.remove(&id);
        }
        let joins = members.joining.map(|joining| joining.replica);
        let lost = self.seats.iter().find(|(_, seat)| seat.lost).map(|(id, _)| *id);
        if let Some(id) = joins.filter(|id| !self.seats.contains_key(id)) {
            self.want(MembershipChange::Remove { id });
        } else if let Some(old) = lost.filter(|_| is_settled(&members)) {
            let change = self.replacement(old);
            self.want(change);
        }
    }

    /// A replica ended because it is not in the group any more.
    pub(super) fn dismissed(&mut self, replica: ReplicaId) {
        let members = self.newest_members();
        if members.voters.contains(&replica) {
            let objection = || format!("replica {replica} has a vote and ended as removed");
            return self.witness.object(objection);
        }
        self.end(replica, 0);
        self.seats.remove(&replica);
        let comes = self.operators.task.as_ref().is_some_and(|task| match task.change {
            MembershipChange::Add { id, .. } | MembershipChange::Replace { new: id, .. } => {
                id == replica
            }
            MembershipChange::Remove { .. } | MembershipChange::Transfer { .. } => false,
        });
        // The replica is being added again, and a peer that does not know this sent it a removal
        // notice.
        if comes || !members.removed.contains_key(&replica) {
            self.seat(replica);
        }
    }

    fn pursue(&mut self, mut task: Task) {
        let (change, members) = (task.change, self.newest_members());
        if change.is_complete(&members, None) {
            self.trace.line(self.now, || format!("complete: {change:?}"));
            self.operators.done += 1;
            return self.tidy_group();
        }
        if let Some((asked, mut asking, until)) = task.asking.take() {
            match asking.outcome() {
                Some(Ok(_)) => task.begun = true,
                // What was refused at once was never begun; else it must be seen to its end.
                Some(Err(GroupError::Refused(refusal))) if !task.begun => {
                    self.trace.line(self.now, || format!("refused: {refusal}"));
                    return self.tidy_group();
                }
                Some(Err(_)) => task.begun = true,
                None if self.now < until => task.asking = Some((asked, asking, until)),
                None => task.begun = true,
            }
        }
        // Who comes may be given up as long as it has no vote.
        if let Some(joining) = members.joining
            && !self.calm
            && self.dice.permille(30)
        {
            return self.want(MembershipChange::Remove { id: joining.replica });
        }
        if task.asking.is_none() {
            let up: Vec<ReplicaId> = self.up().collect();
            if let Some(asked) = self.dice.pick(&up).copied()
                && let Some(process) = self.process(asked)
            {
                task.asking =
                    Some((asked, process.replica.change(change), self.now + CHANGE_TIMEOUT));
                self.wake(asked, self.now);
            }
        }
        self.operators.task = Some(task);
    }
}

/// Nothing is under way.
fn is_settled(members: &Members) -> bool {
    members.learners.is_empty() && members.outgoing.is_empty() && !members.voters.is_empty()
}
