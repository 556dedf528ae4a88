//! Validates membership changes.
//!
//! Guarantees: a request for a change that is complete or in progress succeeds again, so a caller
//! that lost the response can retry. A change is refused if it would leave the group without a
//! running quorum.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{FormerRole, Joining, Members};
use crate::options::ReplicaId;

/// A membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a replica that was started with an empty disk. It catches up as a learner and then
    /// becomes a voter.
    Add {
        id: ReplicaId,
        address: SocketAddr,
    },
    Remove {
        id: ReplicaId,
    },
    /// Like `Add`, but also removes `old` when `new` becomes a voter.
    Replace {
        old: ReplicaId,
        new: ReplicaId,
        address: SocketAddr,
    },
    /// Transfers Raft leadership to replica `to`.
    Transfer {
        to: ReplicaId,
    },
}

/// The leader's decision on a requested membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChangeDecision {
    /// No action is needed: the requested membership change is already complete or in progress.
    Nothing,
    Change(Members),
    /// The change removes the leader, which must transfer leadership first.
    HandOver,
    Transfer(ReplicaId),
}

/// The reason why a membership change is refused. Each message suggests a remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MembershipRefusal {
    #[error("replica {0} is not in this group; list the replicas to see its members")]
    Unknown(ReplicaId),
    #[error(
        "replica id {used} belonged to a voter whose disk may still exist; ids are never reused, \
         the next free id is {free}"
    )]
    Reused { used: ReplicaId, free: ReplicaId },
    #[error("replica {id} is already in this group, at {address}; choose another id")]
    Present { id: ReplicaId, address: SocketAddr },
    #[error("replica {holder} already listens on {address}; give each replica its own address")]
    SharedAddress { holder: ReplicaId, address: SocketAddr },
    #[error("replica {replica} is still joining; wait until it is a voter, or remove it")]
    Joining { replica: ReplicaId },
    #[error("another membership change is in progress; try again in a second")]
    Underway,
    #[error(
        "without replica {id} the group has {voters} voters, of which {running} are running and \
         up to date, but a quorum needs {needed}; start a stopped replica, wait for a lagging \
         one, or replace it first"
    )]
    NoQuorum { id: ReplicaId, voters: usize, running: usize, needed: usize },
    #[error("replica {0} is the last voter; add another before removing it")]
    LastVoter(ReplicaId),
    #[error("replica {0} is not a voter yet and cannot lead; wait until it has caught up")]
    NoVote(ReplicaId),
    #[error("replica {0} is not running or is unreachable; choose a running replica")]
    NotRunning(ReplicaId),
    #[error(
        "{address} is unreachable from replicas that listen only on loopback; give those replicas \
         network addresses first"
    )]
    OnlyLoopback { address: SocketAddr },
}

impl MembershipChange {
    /// Returns whether this change removes `replica`. If so, the change is complete once that
    /// replica is removed.
    pub(crate) fn removes(self, replica: ReplicaId) -> bool {
        match self {
            MembershipChange::Remove { id } | MembershipChange::Replace { old: id, .. } => {
                id == replica
            }
            MembershipChange::Add { .. } | MembershipChange::Transfer { .. } => false,
        }
    }

    /// Returns whether the change is complete, given the group's members and leader.
    pub fn is_complete(self, members: &Members, leader: Option<ReplicaId>) -> bool {
        let votes = |id| members.outgoing.is_empty() && members.voters.contains(&id);
        match self {
            MembershipChange::Add { id, .. } => votes(id),
            MembershipChange::Remove { id } => !members.contains(id),
            MembershipChange::Replace { old, new, .. } => votes(new) && !members.contains(old),
            MembershipChange::Transfer { to } => leader == Some(to),
        }
    }
}

impl Members {
    /// Decides whether the leader, whose replica ID is `own`, accepts a membership change.
    /// `is_available` returns whether a replica can be counted on for the quorum after the change.
    pub(crate) fn decide_change(
        &self,
        change: MembershipChange,
        own: ReplicaId,
        is_available: impl Fn(ReplicaId) -> bool,
    ) -> Result<ChangeDecision, MembershipRefusal> {
        match change {
            MembershipChange::Add { id, address } => {
                self.decide_addition(Joining { replica: id, replaces: None }, address)
            }
            MembershipChange::Replace { old, new, address } => {
                let was_replaced = self.removed.contains_key(&old) && self.voters.contains(&new);
                let is_leaving = self.outgoing.contains(&old) && !self.voters.contains(&old);
                if was_replaced || is_leaving && self.voters.contains(&new) {
                    return Ok(ChangeDecision::Nothing);
                }
                if !self.voters.contains(&old) {
                    return Err(MembershipRefusal::Unknown(old));
                }
                self.decide_addition(Joining { replica: new, replaces: Some(old) }, address)
            }
            MembershipChange::Remove { id } => self.decide_removal(id, own, is_available),
            MembershipChange::Transfer { to } if to == own => Ok(ChangeDecision::Nothing),
            MembershipChange::Transfer { to } if !self.contains(to) => {
                Err(MembershipRefusal::Unknown(to))
            }
            MembershipChange::Transfer { to } if !self.voters.contains(&to) => {
                Err(MembershipRefusal::NoVote(to))
            }
            MembershipChange::Transfer { to } if !is_available(to) => {
                Err(MembershipRefusal::NotRunning(to))
            }
            MembershipChange::Transfer { to } => Ok(ChangeDecision::Transfer(to)),
        }
    }

    fn decide_addition(
        &self,
        joining: Joining,
        address: SocketAddr,
    ) -> Result<ChangeDecision, MembershipRefusal> {
        let id = joining.replica;
        if let Some(present) = self.addresses.get(&id) {
            let is_joining = self.joining.is_some_and(|current| {
                current.replica == id && (joining.replaces.is_none() || current == joining)
            });
            let is_voter = joining.replaces.is_none() && self.voters.contains(&id);
            let is_repeated_request = *present == address && (is_voter || is_joining);
            let refusal = MembershipRefusal::Present { id, address: *present };
            return if is_repeated_request { Ok(ChangeDecision::Nothing) } else { Err(refusal) };
        }
        if self.removed.get(&id) == Some(&FormerRole::Voter) {
            return Err(MembershipRefusal::Reused { used: id, free: self.free_id() });
        }
        // A replacement may reuse the address of the replica that it replaces.
        let mut others =
            self.addresses.iter().filter(|(other, _)| Some(**other) != joining.replaces);
        if let Some((holder, _)) = others.find(|(_, taken)| **taken == address) {
            return Err(MembershipRefusal::SharedAddress { holder: *holder, address });
        }
        let is_local = |address: &SocketAddr| address.ip().is_loopback();
        if !is_local(&address) && self.addresses.values().any(is_local) {
            return Err(MembershipRefusal::OnlyLoopback { address });
        }
        self.check_idle()?;
        Ok(ChangeDecision::Change(self.with_learner(joining, address)))
    }

    fn decide_removal(
        &self,
        id: ReplicaId,
        own: ReplicaId,
        is_available: impl Fn(ReplicaId) -> bool,
    ) -> Result<ChangeDecision, MembershipRefusal> {
        if self.removed.contains_key(&id) {
            return Ok(ChangeDecision::Nothing);
        }
        if !self.contains(id) {
            return Err(MembershipRefusal::Unknown(id));
        }
        if !self.outgoing.is_empty() {
            return Err(MembershipRefusal::Underway);
        }
        // A learner may be removed at any time. This cancels the join of a replica that never
        // starts.
        if self.voters.contains(&id) {
            self.check_idle()?;
            let remaining = self.voters.iter().filter(|voter| **voter != id);
            let voters = remaining.clone().count();
            if voters == 0 {
                return Err(MembershipRefusal::LastVoter(id));
            }
            let running = remaining.filter(|voter| **voter == own || is_available(**voter)).count();
            let needed = voters / 2 + 1;
            if running < needed {
                return Err(MembershipRefusal::NoQuorum { id, voters, running, needed });
            }
            if id == own {
                return Ok(ChangeDecision::HandOver);
            }
        }
        Ok(ChangeDecision::Change(self.without(id)))
    }

    fn check_idle(&self) -> Result<(), MembershipRefusal> {
        match self.joining {
            Some(joining) => Err(MembershipRefusal::Joining { replica: joining.replica }),
            None if !self.outgoing.is_empty() => Err(MembershipRefusal::Underway),
            None => Ok(()),
        }
    }

    /// Returns a replica ID greater than that of every current or former member.
    pub fn free_id(&self) -> ReplicaId {
        self.known().max().map_or(1, |highest| highest.saturating_add(1))
    }
}
