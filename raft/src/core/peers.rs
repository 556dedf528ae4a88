//! Handles messages from other replicas in the loop.

use std::time::Duration;

use berth_wire::planted::{self, Bug};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::hashes::HashComparison;
use super::proposals::PendingProposal;
use super::{Core, LoopExit};
use crate::handle::{Applied, ProposalReply, ProposeError};
use crate::log::FOUNDING;
use crate::machine::StateMachine;
use crate::message::{ForwardOutcome, PeerMessage, RaftMessage};
use crate::options::ReplicaId;
use crate::status::StopReason;

/// Interval at which replicas exchange their wall-clock time and disk space status.
const HOST_STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Upper bound on the deadline of a proposal forwarded by a peer.
const LONGEST_DEADLINE: Duration = Duration::from_secs(600);

impl<M: StateMachine> Core<M> {
    pub(super) fn receive_message(
        &mut self,
        from: ReplicaId,
        message: PeerMessage,
    ) -> Result<(), LoopExit> {
        match message {
            PeerMessage::Pulse => {}
            PeerMessage::Raft(message) => self.receive_raft(from, message)?,
            PeerMessage::Propose { request, urgency, deadline_ms, command } => {
                let reply = ProposalReply::Remote { peer: from, request };
                let deadline = Duration::from_millis(deadline_ms).min(LONGEST_DEADLINE);
                let too_large = command.0.len() > self.options.command_limit;
                if !self.leads() || self.progress.stopping.is_some() {
                    self.deliver([(reply, Err(ProposeError::NoLeader))]);
                } else if too_large {
                    self.deliver([(reply, Err(ProposeError::TooLarge))]);
                } else {
                    let deadline = self.now.at + deadline;
                    let command = command.0;
                    self.take_proposal(PendingProposal { command, deadline, urgency, reply });
                }
            }
            PeerMessage::Proposed { request, outcome } => {
                self.receive_outcome(from, request, outcome)
            }
            PeerMessage::StateHash { index, hash } => {
                let verdict = self.hashes.record_leader(index, hash);
                self.act_on_comparison(index, verdict)?;
            }
            PeerMessage::OwnHash { index, hash } => self.receive_hash(from, index, hash)?,
            PeerMessage::Group { request, change } => {
                self.receive_group_request(from, request, change)
            }
            PeerMessage::Granted { request, granted } => self.receive_granted(request, granted),
            PeerMessage::Removed { at } => self.on_removal_notice(at)?,
            PeerMessage::Members(members) => self.receive_members(*members),
            PeerMessage::Machine { wall_ms, low_space } => {
                self.clocks.record_peer_time(from, wall_ms, self.now.at);
                self.disk_space.record_report(from, low_space, self.now.at);
            }
        }
        Ok(())
    }

    fn receive_raft(&mut self, from: ReplicaId, message: RaftMessage) -> Result<(), LoopExit> {
        match message.into_raft(from, self.options.id) {
            Ok(message) => {
                let kind = message.get_msg_type();
                if kind == MessageType::MsgRequestPreVote {
                    self.send_members(from);
                }
                // Answer a vote request with this replica's wall-clock time and disk status first,
                // so that the next leader already has a sample of this replica's clock.
                let asks_for_vote =
                    matches!(kind, MessageType::MsgRequestPreVote | MessageType::MsgRequestVote);
                if asks_for_vote {
                    self.send_host_status(from);
                }
                if matches!(
                    kind,
                    MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
                ) {
                    self.members.record_response(from, self.now.at);
                }
                let is_election_message =
                    asks_for_vote || kind == MessageType::MsgRequestPreVoteResponse;
                if is_election_message && self.may_have_lost_state(&message) {
                    return Ok(());
                }
                self.step(message)
            }
            Err(error) => {
                tracing::warn!(from, refused = %error, "rejected a message from a peer");
                self.metrics.messages_dropped.inc();
                Ok(())
            }
        }
    }

    /// Returns whether this replica, which started with an empty disk, may have cast votes or
    /// acknowledged entries with an earlier disk that it lost. If so, it must neither vote nor
    /// campaign. Always false in a group that has not committed any entry.
    fn may_have_lost_state(&mut self, message: &Message) -> bool {
        if !self.durable.unproven || planted::is(Bug::PromiseForgotten) {
            return false;
        }
        let newest = message.commit.max(self.node.raft.raft_log.last_index());
        if newest > FOUNDING.index && !self.progress.may_have_lost_disk {
            self.progress.may_have_lost_disk = true;
            tracing::warn!(
                id = self.options.id,
                told_by = message.from,
                "this replica started with an empty disk in an existing group and cannot vote \
                 until a leader has brought it up to date; if there is no leader, start the other \
                 schedulers"
            );
        }
        self.progress.may_have_lost_disk
    }

    fn send_host_status(&self, to: ReplicaId) {
        // A lost message is harmless, because the clock and disk status is sent again every second.
        let message = PeerMessage::Machine {
            wall_ms: self.now.wall_ms,
            low_space: self.disk_space.is_local_low,
        };
        self.outbox.send(to, message);
    }

    /// Returns the cell's time, in milliseconds since the Unix epoch.
    pub(super) fn time(&self) -> u64 {
        if planted::is(Bug::ClockBelieved) {
            return self.now.wall_ms;
        }
        self.clocks.time(self.options.id, self.now, &self.members.current().voters)
    }

    /// Periodically sends the local time and disk space status to all peers. Logs an error if the
    /// local clock is wrong.
    pub(super) fn exchange_host_status(&mut self) {
        if self.progress.next_host_status.is_some_and(|next| self.now.at < next) {
            return;
        }
        self.progress.next_host_status = Some(self.now.at + HOST_STATUS_INTERVAL);
        for peer in self.outbox.peers() {
            self.send_host_status(peer);
        }
        let voters = &self.members.current().voters;
        let Some(time) = self.clocks.majority_time(self.options.id, self.now, voters) else {
            return;
        };
        let ahead_s = (self.now.wall_ms as i64 - time as i64) / 1000;
        self.metrics.clock_ahead_seconds.set(ahead_s);
        let (was_wrong, is_wrong) = (self.progress.wrong_clock, self.now.wall_ms != time);
        self.progress.wrong_clock = is_wrong;
        if is_wrong && !was_wrong {
            tracing::error!(
                id = self.options.id,
                ahead_s,
                "this machine's clock is far from the clocks of the other schedulers, so their \
                 time is used instead; synchronize it, for example with chrony"
            );
        } else if was_wrong && !is_wrong {
            tracing::info!(
                id = self.options.id,
                "this machine's clock agrees with the other schedulers again"
            );
        }
    }

    /// Passes a validated message to raft-rs.
    pub(super) fn step(&mut self, message: Message) -> Result<(), LoopExit> {
        let last = self.node.raft.raft_log.last_index();
        // A leader's heartbeat never carries a commit index above the index that this replica
        // acknowledged. If it is beyond the end of the local log, the log has lost entries. Stop
        // with an error, because raft-rs would panic.
        if message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= self.node.raft.term
            && message.commit > last
        {
            return Err(StopReason::LostLog { last, acknowledged: message.commit }.into());
        }
        let from = message.from;
        if let Err(error) = self.node.step(message) {
            tracing::debug!(from, %error, "raft rejected a message");
        }
        Ok(())
    }

    fn receive_outcome(&mut self, from: ReplicaId, request: u64, outcome: ForwardOutcome) {
        let answer = match outcome {
            ForwardOutcome::NotLeader => {
                self.proposals.not_leader(from, request);
                self.progress.may_forward = false;
                return;
            }
            ForwardOutcome::Applied { index, answer } => {
                Ok(Applied { index, answer: answer.0.to_vec() })
            }
            ForwardOutcome::Full => Err(ProposeError::Full),
            ForwardOutcome::TooLarge => Err(ProposeError::TooLarge),
            ForwardOutcome::Unknown => Err(ProposeError::Unknown),
            ForwardOutcome::LowSpace => Err(ProposeError::LowSpace),
        };
        // `take_forwarded` returns `None` if the forwarded command's deadline has passed. The
        // leader's answer is then dropped.
        let answered = self.proposals.take_forwarded(from, request);
        self.deliver(answered.map(|proposal| (proposal.reply, answer)));
    }

    /// Hashes the state after `index`, reports the hash to the leader, and records it for
    /// comparison.
    pub(super) fn hash_state(&mut self, index: u64) -> Result<(), LoopExit> {
        let hash = self.machine.state_hash();
        if self.node.raft.state == StateRole::Leader {
            // If the leader's previous state hash is still unsent, broadcast it now: a replica that
            // has not reported its own hash by now is far behind or runs an older release. Skip the
            // broadcast if any reported hash differs, because the missing reports could still
            // outvote the leader.
            let last = self.hashes.unsent.take();
            if let Some(last) = last.filter(|(_, ours)| self.hashes.is_undisputed(*ours)) {
                self.send_hash(last);
            }
            self.hashes.unsent = Some((index, hash));
            self.receive_hash(self.options.id, index, hash)?;
        } else {
            self.hashes.unsent = None;
            // If this message is lost, the leader only misses one check for diverged state.
            self.outbox.send(self.node.raft.leader_id, PeerMessage::OwnHash { index, hash });
        }
        let verdict = self.hashes.record_own(index, hash);
        self.act_on_comparison(index, verdict)
    }

    /// Records a replica's state machine hash after log `index`. Once enough voters have reported,
    /// the leader broadcasts its own hash to the followers, or stops itself if the majority has a
    /// different hash.
    fn receive_hash(&mut self, from: ReplicaId, index: u64, hash: u64) -> Result<(), LoopExit> {
        self.hashes.record_peer(from, index, hash);
        let Some(ours) = self.hashes.unsent else { return Ok(()) };
        let (own, voters) = (self.options.id, &self.members.current().voters);
        let is_reachable = |voter| self.outbox.is_connected(voter);
        match self.hashes.compare_with_majority(own, voters, is_reachable) {
            HashComparison::Open => Ok(()),
            HashComparison::Same => {
                self.hashes.unsent = None;
                self.send_hash(ours);
                Ok(())
            }
            HashComparison::Different => self.act_on_comparison(ours.0, HashComparison::Different),
        }
    }

    fn send_hash(&self, (index, hash): (u64, u64)) {
        for peer in self.outbox.peers() {
            // If this message is lost, the follower only misses one check for diverged state.
            self.outbox.send(peer, PeerMessage::StateHash { index, hash });
        }
    }

    fn act_on_comparison(&mut self, index: u64, verdict: HashComparison) -> Result<(), LoopExit> {
        match verdict {
            HashComparison::Open => Ok(()),
            HashComparison::Same => {
                self.metrics.state_hashes_compared.inc();
                Ok(())
            }
            HashComparison::Different => {
                self.metrics.state_hashes_compared.inc();
                self.metrics.state_hash_mismatches.inc();
                Err(StopReason::Diverged { index }.into())
            }
        }
    }
}
