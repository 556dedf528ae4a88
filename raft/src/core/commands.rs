//! Routes commands and reads in the loop: into the log, to the leader, or into a queue.

use bytes::Bytes;
use raft::StateRole;

use super::Core;
use super::proposals::{self, PendingProposal};
use crate::batch::{Batch, Blob, REWINDS};
use crate::handle::{ProposalReply, ProposeError, Urgency};
use crate::log::Position;
use crate::machine::StateMachine;
use crate::message::{ForwardOutcome, PeerMessage};

/// With this many Raft log writes in flight, new commands wait and are batched into the next entry.
/// The disk is busy anyway, and fewer, larger entries cost less on every replica.
const WRITES_AHEAD: usize = 2;
/// Once this many commands are waiting, they are proposed as one log entry even if earlier log
/// writes are still in flight.
const FULL_BATCH_COMMANDS: usize = 512;

impl<M: StateMachine> Core<M> {
    pub(super) fn take_proposal(&mut self, proposal: PendingProposal<ProposalReply>) {
        let refused = if self.progress.stopping.is_some() {
            Some((proposal.reply, Err(ProposeError::Stopped)))
        } else if proposal.urgency == Urgency::Wish
            && self.disk_space.is_short(&self.members.current().voters, self.now.at)
        {
            Some((proposal.reply, Err(ProposeError::LowSpace)))
        } else {
            self.proposals.submit(proposal)
        };
        self.deliver(refused);
    }

    /// Proposes waiting commands, or forwards them to the leader if possible. Also requests a read
    /// index for waiting reads.
    pub(super) fn pump(&mut self) {
        if self.leads() {
            while self.proposals.waiting() > 0
                && (self.progress.unwritten.len() < WRITES_AHEAD
                    || self.proposals.waiting() >= FULL_BATCH_COMMANDS)
            {
                if !self.propose_batch() {
                    break;
                }
            }
        } else if self.progress.may_forward {
            self.forward();
        }
        if self.node.raft.leader_id != 0
            && (self.node.raft.state != StateRole::Leader
                || self.node.raft.commit_to_current_term())
            && let Some(context) = self.reads.start_request()
        {
            self.node.read_index(context);
        }
    }

    /// Returns whether this replica is the leader and is not transferring leadership.
    pub(super) fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader && self.node.raft.lead_transferee.is_none()
    }

    fn propose_batch(&mut self) -> bool {
        let Some(pack) = self.proposals.pack() else { return false };
        let last_ms = self.progress.stamped_ms.max(self.progress.applied_ms);
        let voters = &self.members.current().voters;
        let corrected = self
            .clocks
            .corrected_time(self.options.id, self.now, voters, last_ms)
            .filter(|_| self.machine.can_rewind());
        let time_ms = corrected.unwrap_or_else(|| self.time().max(last_ms));
        let context = corrected.map_or_else(Vec::new, |_| REWINDS.to_vec());
        let progress = &mut self.progress;
        progress.stamped_ms = time_ms;
        self.clocks.record_log_timestamp(progress.stamped_ms, self.now.at);
        let commands = pack.commands.iter().cloned().map(Blob).collect();
        let batch = Batch { time_ms: progress.stamped_ms, commands };
        // raft-rs refuses proposals while too much data is uncommitted. The commands then stay
        // queued, and once the queue fills, new commands fail with `Full`.
        if let Err(error) = self.node.propose(context, batch.encode()) {
            tracing::debug!(%error, "raft dropped a proposal");
            self.proposals.unpack(pack);
            return false;
        }
        self.metrics.entry_commands.observe(pack.commands.len() as f64);
        let index = self.node.raft.raft_log.last_index();
        let overwritten =
            self.proposals.proposed(Position { index, term: self.node.raft.term }, pack);
        self.deliver(overwritten);
        true
    }

    fn forward(&mut self) {
        let leader = self.node.raft.leader_id;
        if leader == 0 || leader == self.options.id || !self.outbox.is_connected(leader) {
            return;
        }
        let now = self.now.at;
        while let Some(proposal) = self.proposals.next() {
            let remaining = proposal.deadline.saturating_duration_since(now);
            let urgency = proposal.urgency;
            let command = Blob(proposal.command.clone());
            let request = self.proposals.forward(leader, proposal);
            let deadline_ms = remaining.as_millis() as u64;
            let message = PeerMessage::Propose { request, urgency, deadline_ms, command };
            if !self.outbox.send(leader, message) {
                self.proposals.not_sent(request);
                self.progress.may_forward = false;
                return;
            }
            self.metrics.proposals_forwarded.inc();
        }
    }

    pub(super) fn deliver(
        &self,
        answers: impl IntoIterator<Item = (ProposalReply, proposals::ProposalAnswer)>,
    ) {
        for (reply, answer) in answers {
            match reply {
                ProposalReply::Local(reply) => {
                    // Ignore a send error: the task that made the request may have stopped waiting
                    // for the answer.
                    let _ = reply.send(answer);
                }
                ProposalReply::Remote { peer, request } => {
                    let outcome = match answer {
                        Ok(applied) => ForwardOutcome::Applied {
                            index: applied.index,
                            answer: Blob(Bytes::from(applied.answer)),
                        },
                        Err(ProposeError::Full) => ForwardOutcome::Full,
                        Err(ProposeError::TooLarge) => ForwardOutcome::TooLarge,
                        Err(ProposeError::Unknown) => ForwardOutcome::Unknown,
                        Err(ProposeError::LowSpace) => ForwardOutcome::LowSpace,
                        Err(ProposeError::NoLeader | ProposeError::Stopped) => {
                            ForwardOutcome::NotLeader
                        }
                    };
                    // If this response is lost, the peer that forwarded the command reports its
                    // outcome as `Unknown` at the command's deadline.
                    self.outbox.send(peer, PeerMessage::Proposed { request, outcome });
                }
            }
        }
    }
}
