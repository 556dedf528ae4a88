//! Group membership and its transitions. Pure.
//!
//! ```text
//!   add:      ─► learner ─ caught up ─► voter
//!   replace:  ─► learner ─ caught up ─► voter, the old one leaves ─► joint step left
//!             the only voter: ─► learner ─ caught up ─► voter beside it ─► the old one leaves
//!   remove:   voter ─► gone
//! ```
//!
//! The log stores complete [`Members`] values, and raft-rs receives the difference from the
//! previous one. A joining replica is recorded there until it is a voter, so any new leader
//! continues the change.
//!
//! Guarantees: outside a joint configuration, at most one voter changes at a time. A joint
//! configuration is left explicitly. A learner becomes a voter only after it has caught up.
//!
//! Does not: validate requested changes; `change` does.

mod caller;
mod change;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use berth_wire::codec::{self, CodecError};
use berth_wire::envelope::{self, EnvelopeError, Format};
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use serde::{Deserialize, Serialize};

use crate::options::ReplicaId;

pub(crate) use caller::CallerStatus;
pub(crate) use change::ChangeDecision;
pub use change::{MembershipChange, MembershipRefusal};

const FORMAT: Format = Format(0x5204);
const VERSION: u16 = 1;
const LIMIT: usize = 1 << 20;

/// The membership of a Raft group. Version 1 of the encoding must never change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Index of the Raft log entry that established this membership, or 0 for the initial
    /// membership.
    pub at: u64,
    /// The Raft listen address of every member.
    pub addresses: BTreeMap<ReplicaId, SocketAddr>,
    pub voters: BTreeSet<ReplicaId>,
    /// The old voters of a joint configuration. While it lasts, decisions need a quorum of both the
    /// old and the new voters.
    pub outgoing: BTreeSet<ReplicaId>,
    /// Members that receive the log but cannot vote yet.
    pub learners: BTreeSet<ReplicaId>,
    pub joining: Option<Joining>,
    pub removed: BTreeMap<ReplicaId, FormerRole>,
}

/// A learner that is promoted to voter automatically once it has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    pub replica: ReplicaId,
    /// The voter to remove when the learner is promoted.
    pub replaces: Option<ReplicaId>,
}

/// The role that a removed replica had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FormerRole {
    /// A former voter. It has voted and acknowledged entries under its ID, so the ID must never be
    /// reused.
    Voter,
    /// A former learner. No quorum ever depended on it, so its ID may be reused.
    Learner,
}

/// An error from decoding a membership in the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MembersError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

impl Members {
    /// Returns the initial membership of a new group, in which all `peers` are voters.
    pub(crate) fn initial(peers: &BTreeMap<ReplicaId, SocketAddr>) -> Self {
        let voters = peers.keys().copied().collect();
        Self { addresses: peers.clone(), voters, ..Self::default() }
    }

    /// Returns the membership after a forced recovery from the loss of a quorum: `first` is the
    /// only voter, and the other replicas in `past` count as removed.
    pub(crate) fn initial_after_recovery(
        first: (ReplicaId, SocketAddr),
        past: &BTreeSet<ReplicaId>,
    ) -> Self {
        let others = past.iter().filter(|id| **id != first.0);
        let removed = others.map(|id| (*id, FormerRole::Voter)).collect();
        Self { removed, ..Self::initial(&[first].into()) }
    }

    /// Returns all current and former members of the group.
    pub(crate) fn known(&self) -> impl Iterator<Item = ReplicaId> {
        self.addresses.keys().chain(self.removed.keys()).copied()
    }

    /// Returns whether the membership is still unknown, as on a replica that is waiting to join.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    pub fn contains(&self, id: ReplicaId) -> bool {
        self.addresses.contains_key(&id)
    }

    /// Overrides the addresses of the members listed in `addresses`.
    pub(crate) fn with_addresses(mut self, addresses: &BTreeMap<ReplicaId, SocketAddr>) -> Self {
        for (id, address) in &mut self.addresses {
            *address = addresses.get(id).copied().unwrap_or(*address);
        }
        self
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        envelope::seal(FORMAT, VERSION, &codec::encode(self))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, MembersError> {
        let (_, payload) = envelope::open(FORMAT, VERSION..=VERSION, bytes)?;
        Ok(codec::decode(payload, LIMIT)?)
    }

    pub(crate) fn conf_state(&self) -> ConfState {
        let list = |set: &BTreeSet<ReplicaId>| set.iter().copied().collect();
        ConfState {
            voters: list(&self.voters),
            learners: list(&self.learners),
            voters_outgoing: list(&self.outgoing),
            ..ConfState::default()
        }
    }

    /// Returns the raft-rs configuration change from this membership to `next`.
    pub(crate) fn change_to(&self, next: &Members) -> ConfChangeV2 {
        let mut changes = Vec::new();
        let mut push = |id: &ReplicaId, kind| {
            let mut change = ConfChangeSingle { node_id: *id, ..ConfChangeSingle::default() };
            change.set_change_type(kind);
            changes.push(change);
        };
        for id in next.voters.difference(&self.voters) {
            push(id, ConfChangeType::AddNode);
        }
        for id in next.learners.difference(&self.learners) {
            push(id, ConfChangeType::AddLearnerNode);
        }
        for id in self.voters.union(&self.learners) {
            if !next.voters.contains(id) && !next.learners.contains(id) {
                push(id, ConfChangeType::RemoveNode);
            }
        }
        let mut change = ConfChangeV2::default();
        // Leave the joint configuration with an explicit entry: raft-rs's automatic transition can
        // be lost if the leader fails.
        if changes.len() > 1 {
            change.set_transition(ConfChangeTransition::Explicit);
        }
        change.set_changes(changes.into());
        change
    }

    /// Returns the next membership of the change in progress, or `None` if the change cannot
    /// advance yet.
    pub(crate) fn next_step(&self, has_caught_up: impl Fn(ReplicaId) -> bool) -> Option<Members> {
        if !self.outgoing.is_empty() {
            return Some(self.leave_joint());
        }
        let joining = self.joining?;
        has_caught_up(joining.replica).then(|| self.promoted(joining))
    }

    fn with_learner(&self, joining: Joining, address: SocketAddr) -> Members {
        let mut next = self.clone();
        next.removed.remove(&joining.replica);
        next.addresses.insert(joining.replica, address);
        next.learners.insert(joining.replica);
        next.joining = Some(joining);
        next
    }

    fn without(&self, id: ReplicaId) -> Members {
        let mut next = self.clone();
        next.joining = self.joining.filter(|joining| joining.replica != id);
        next.addresses.remove(&id);
        let former_role =
            if next.learners.remove(&id) { FormerRole::Learner } else { FormerRole::Voter };
        next.voters.remove(&id);
        next.removed.insert(id, former_role);
        next
    }

    fn promoted(&self, joining: Joining) -> Members {
        let replaced = joining.replaces.filter(|old| self.voters.contains(old));
        if let Some(old) = replaced.filter(|_| self.voters.contains(&joining.replica)) {
            return Members { joining: None, ..self.without(old) };
        }
        let mut next = self.clone();
        next.learners.remove(&joining.replica);
        next.voters.insert(joining.replica);
        // When the group's only voter is being replaced, it must keep leading until the new replica
        // is a voter. The old voter is therefore removed in a separate, later step.
        if replaced.is_none() || self.voters.len() > 1 {
            next.joining = None;
        }
        if let Some(old) = replaced.filter(|_| self.voters.len() > 1) {
            next.voters.remove(&old);
            next.outgoing = self.voters.clone();
        }
        next
    }

    /// Leaves the joint configuration, removing the replicas that are only in the old voter set.
    fn leave_joint(&self) -> Members {
        let mut next = self.clone();
        for id in std::mem::take(&mut next.outgoing) {
            if !next.voters.contains(&id) {
                next.addresses.remove(&id);
                next.removed.insert(id, FormerRole::Voter);
            }
        }
        next
    }
}

#[cfg(test)]
mod tests;
