//! Commands that wait for their outcome: queued, in the log, or forwarded to the leader.
//!
//! ```text
//!             leader          committed here
//!   waiting ─────────► proposed ───────────► Applied
//!      ▲ │ other leader               another entry took the index
//!      │ └───────────► forwarded      ───────────► Unknown
//!      └──── NotLeader ────┘  link lost, deadline ► Unknown
//! ```
//!
//! Guarantees: every command gets exactly one response. `NoLeader` and `Full` are returned only if
//! the command was not and will not be applied.
//!
//! Does not: do IO. The caller delivers the responses.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use berth_wire::planted::{self, Bug};
use bytes::Bytes;

use crate::handle::{Applied, ProposeError, Urgency};
use crate::log::Position;
use crate::options::ReplicaId;

/// Limits on the size of one log entry, in bytes and in commands.
const ENTRY_BYTES: usize = 256 << 10;
const ENTRY_COMMANDS: usize = 512;

/// The outcome of a proposal.
pub(crate) type ProposalAnswer = Result<Applied, ProposeError>;

/// A pending command. `R` is its response channel.
pub(crate) struct PendingProposal<R> {
    pub(crate) command: Bytes,
    pub(crate) deadline: Instant,
    pub(crate) urgency: Urgency,
    pub(crate) reply: R,
}

/// The recipient of a proposal's outcome.
struct ProposalWaiter<R> {
    deadline: Instant,
    reply: R,
}

struct Proposed<R> {
    at: Position,
    /// The waiting caller of each command in this log entry, in command order. An element becomes
    /// `None` when that command's deadline passes.
    waiters: Vec<Option<ProposalWaiter<R>>>,
}

/// A proposal that was forwarded to the leader.
struct ForwardedProposal<R> {
    to: ReplicaId,
    proposal: PendingProposal<R>,
}

pub(crate) struct Proposals<R> {
    limit: usize,
    urgent: VecDeque<PendingProposal<R>>,
    waiting: VecDeque<PendingProposal<R>>,
    proposed: VecDeque<Proposed<R>>,
    proposed_count: usize,
    forwarded: BTreeMap<u64, ForwardedProposal<R>>,
    next_request: u64,
}

/// A batch of commands for one log entry.
pub(crate) struct Pack<R> {
    pub(crate) commands: Vec<Bytes>,
    waiters: Vec<Option<ProposalWaiter<R>>>,
    urgencies: Vec<Urgency>,
}

impl<R> Proposals<R> {
    /// `limit` caps the number of pending commands. Urgent commands may exceed it by a quarter.
    /// Forwarded requests are numbered from `first_request`, which must differ after each restart.
    pub(crate) fn new(limit: usize, first_request: u64) -> Self {
        Self {
            limit,
            urgent: VecDeque::new(),
            waiting: VecDeque::new(),
            proposed: VecDeque::new(),
            proposed_count: 0,
            forwarded: BTreeMap::new(),
            next_request: first_request,
        }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.urgent.len() + self.waiting.len() + self.proposed_count + self.forwarded.len()
    }

    pub(crate) fn waiting(&self) -> usize {
        self.urgent.len() + self.waiting.len()
    }

    /// Queues a command. Returns a `Full` response if the limit is reached.
    pub(crate) fn submit(&mut self, proposal: PendingProposal<R>) -> Option<(R, ProposalAnswer)> {
        let limit = if proposal.urgency == Urgency::Urgent {
            self.limit + self.limit / 4
        } else {
            self.limit
        };
        if self.in_flight() >= limit {
            return Some((proposal.reply, Err(ProposeError::Full)));
        }
        self.queue(proposal);
        None
    }

    fn queue(&mut self, proposal: PendingProposal<R>) {
        if proposal.urgency == Urgency::Urgent {
            self.urgent.push_back(proposal);
        } else {
            self.waiting.push_back(proposal);
        }
    }

    /// Pops the next queued command, urgent commands first.
    pub(crate) fn next(&mut self) -> Option<PendingProposal<R>> {
        self.urgent.pop_front().or_else(|| self.waiting.pop_front())
    }

    /// Returns an unsent command to the front of its queue.
    pub(crate) fn requeue_front(&mut self, proposal: PendingProposal<R>) {
        if proposal.urgency == Urgency::Urgent {
            self.urgent.push_front(proposal);
        } else {
            self.waiting.push_front(proposal);
        }
    }

    /// Pops a batch of queued commands for the leader's next entry.
    pub(crate) fn pack(&mut self) -> Option<Pack<R>> {
        let mut pack = Pack { commands: Vec::new(), waiters: Vec::new(), urgencies: Vec::new() };
        let mut bytes = 0;
        while pack.commands.len() < ENTRY_COMMANDS {
            let next = self.urgent.front().or_else(|| self.waiting.front());
            let Some(length) = next.map(|proposal| proposal.command.len()) else { break };
            if bytes > 0 && bytes + length > ENTRY_BYTES {
                break;
            }
            bytes += length;
            let Some(proposal) = self.next() else { break };
            pack.commands.push(proposal.command);
            pack.urgencies.push(proposal.urgency);
            let PendingProposal { deadline, reply, .. } = proposal;
            pack.waiters.push(Some(ProposalWaiter { deadline, reply }));
        }
        (!pack.commands.is_empty()).then_some(pack)
    }

    /// Records that the commands in `pack` were appended to the leader's log at `at`. Any commands
    /// that this replica proposed at or after that index in an earlier term were overwritten.
    /// Returns `Unknown` responses for them.
    #[must_use]
    pub(crate) fn proposed(&mut self, at: Position, pack: Pack<R>) -> Vec<(R, ProposalAnswer)> {
        let mut overwritten = Vec::new();
        while self.proposed.back().is_some_and(|last| last.at.index >= at.index) {
            let Some(last) = self.proposed.pop_back() else { break };
            let waiters = last.waiters.into_iter().flatten();
            let before = overwritten.len();
            overwritten.extend(waiters.map(unknown));
            self.proposed_count -= overwritten.len() - before;
        }
        self.proposed_count += pack.waiters.len();
        self.proposed.push_back(Proposed { at, waiters: pack.waiters });
        overwritten
    }

    /// Requeues the commands of a batch that could not be proposed, in their original order.
    pub(crate) fn unpack(&mut self, pack: Pack<R>) {
        let parts = pack.commands.into_iter().zip(pack.waiters).zip(pack.urgencies);
        for ((command, waiter), urgency) in parts.rev() {
            if let Some(ProposalWaiter { deadline, reply }) = waiter {
                self.requeue_front(PendingProposal { command, deadline, urgency, reply });
            }
        }
    }

    /// Returns the responses for the commands of the log entry applied at `at`. `answers` has one
    /// element per command. Any other command proposed at or before this index was overwritten and
    /// gets `Unknown`.
    pub(crate) fn applied(
        &mut self,
        at: Position,
        answers: Vec<Vec<u8>>,
    ) -> Vec<(R, ProposalAnswer)> {
        let mut out = self.lost_up_to(at.index - 1);
        if self.proposed.front().is_none_or(|first| first.at.index != at.index) {
            return out;
        }
        let Some(first) = self.proposed.pop_front() else { return out };
        self.proposed_count -= first.waiters.iter().flatten().count();
        let is_other_entry = first.at != at && !planted::is(Bug::AnswerOfAnother);
        if is_other_entry || first.waiters.len() != answers.len() {
            out.extend(first.waiters.into_iter().flatten().map(unknown));
            return out;
        }
        for (waiter, answer) in first.waiters.into_iter().zip(answers) {
            if let Some(waiter) = waiter {
                out.push((waiter.reply, Ok(Applied { index: at.index, answer })));
            }
        }
        out
    }

    /// Returns `Unknown` for all proposals up to `index`, whose outcome this replica did not see,
    /// for example because a snapshot skipped them.
    pub(crate) fn lost_up_to(&mut self, index: u64) -> Vec<(R, ProposalAnswer)> {
        let mut out = Vec::new();
        while self.proposed.front().is_some_and(|first| first.at.index <= index) {
            if let Some(first) = self.proposed.pop_front() {
                self.proposed_count -= first.waiters.iter().flatten().count();
                out.extend(first.waiters.into_iter().flatten().map(unknown));
            }
        }
        out
    }

    /// Records that `proposal` is being forwarded to `to`. Returns the request ID.
    pub(crate) fn forward(&mut self, to: ReplicaId, proposal: PendingProposal<R>) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        self.forwarded.insert(request, ForwardedProposal { to, proposal });
        request
    }

    /// Returns a command that was to be forwarded to the leader to the front of its queue. Use it
    /// only if the message was definitely not sent.
    pub(crate) fn not_sent(&mut self, request: u64) {
        if let Some(forwarded) = self.forwarded.remove(&request) {
            self.requeue_front(forwarded.proposal);
        }
    }

    /// Requeues a forwarded command after the peer replied that it is not the leader and did not
    /// propose it.
    pub(crate) fn not_leader(&mut self, from: ReplicaId, request: u64) {
        if let Some(proposal) = self.take_forwarded(from, request) {
            self.queue(proposal);
        }
    }

    /// Removes and returns the command that was forwarded with this request ID. Returns `None`
    /// unless it was forwarded to the replica `from` and still awaits an answer.
    pub(crate) fn take_forwarded(
        &mut self,
        from: ReplicaId,
        request: u64,
    ) -> Option<PendingProposal<R>> {
        if self.forwarded.get(&request)?.to != from {
            return None;
        }
        self.forwarded.remove(&request).map(|forwarded| forwarded.proposal)
    }

    /// Returns `Unknown` for all commands forwarded to `peer`, after its connection was lost.
    pub(crate) fn link_lost(&mut self, peer: ReplicaId) -> Vec<(R, ProposalAnswer)> {
        let lost: Vec<u64> = self
            .forwarded
            .iter()
            .filter(|(_, forwarded)| forwarded.to == peer)
            .map(|(request, _)| *request)
            .collect();
        if planted::is(Bug::ForwardedAgain) {
            lost.into_iter().rev().for_each(|request| self.not_sent(request));
            return Vec::new();
        }
        lost.into_iter()
            .filter_map(|request| self.forwarded.remove(&request))
            .map(|forwarded| (forwarded.proposal.reply, Err(ProposeError::Unknown)))
            .collect()
    }

    /// Removes the commands whose deadline has passed and returns their responses.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<(R, ProposalAnswer)> {
        let mut out = Vec::new();
        for queue in [&mut self.urgent, &mut self.waiting] {
            if queue.iter().any(|proposal| proposal.deadline <= now) {
                for proposal in std::mem::take(queue) {
                    if proposal.deadline <= now {
                        out.push((proposal.reply, Err(ProposeError::NoLeader)));
                    } else {
                        queue.push_back(proposal);
                    }
                }
            }
        }
        for proposed in &mut self.proposed {
            for waiter in &mut proposed.waiters {
                if waiter.as_ref().is_some_and(|waiter| waiter.deadline <= now) {
                    out.extend(waiter.take().map(unknown));
                    self.proposed_count -= 1;
                }
            }
        }
        let expired: Vec<u64> = self
            .forwarded
            .iter()
            .filter(|(_, forwarded)| forwarded.proposal.deadline <= now)
            .map(|(request, _)| *request)
            .collect();
        for request in expired {
            if let Some(forwarded) = self.forwarded.remove(&request) {
                out.push((forwarded.proposal.reply, Err(ProposeError::Unknown)));
            }
        }
        out
    }

    /// Fails all pending commands at shutdown: with `Unknown` if they may be in a log, otherwise
    /// with `Stopped`.
    pub(crate) fn stop(&mut self) -> Vec<(R, ProposalAnswer)> {
        let mut out = self.lost_up_to(u64::MAX);
        let forwarded = std::mem::take(&mut self.forwarded);
        out.extend(
            forwarded
                .into_values()
                .map(|forwarded| (forwarded.proposal.reply, Err(ProposeError::Unknown))),
        );
        while let Some(proposal) = self.next() {
            out.push((proposal.reply, Err(ProposeError::Stopped)));
        }
        out
    }
}

fn unknown<R>(waiter: ProposalWaiter<R>) -> (R, ProposalAnswer) {
    (waiter.reply, Err(ProposeError::Unknown))
}

#[cfg(test)]
mod tests;
