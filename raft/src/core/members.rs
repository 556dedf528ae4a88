//! Membership changes in the loop: requests, the steps towards them, and their log entries.
//!
//! Guarantees: only a leader changes the membership, one entry at a time. A leader that is being
//! removed transfers leadership first, because raft-rs would let it lead a group that it is not in.
//!
//! Followers persist the commit index of a change only with later messages. Until then, a power
//! failure makes them forget the change and request votes from removed replicas. After applying a
//! change, the leader therefore appends an entry that refers to it. Only after that entry is the
//! change reported and included in snapshots. A caller that waits for the change thus waits long
//! enough. A removed replica is not notified earlier either, because it then stops and may be
//! deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use raft::StateRole;
use raft::eraftpb::Entry;
use tokio::sync::watch;

use super::{Core, LoopExit};
use crate::group::{Group, PeerProgress};
use crate::handle::ReplyTo;
use crate::machine::StateMachine;
use crate::members::{ChangeDecision, Members, MembershipChange, MembershipRefusal};
use crate::message::{Granted, PeerMessage};
use crate::options::ReplicaId;
use crate::status::StopReason;

/// A learner that lags by at most this many entries is promoted to voter.
const CAUGHT_UP_ENTRIES: u64 = 64;
/// When a member is removed, a voter that lags by more than this many entries does not count
/// towards the remaining quorum.
const VOTER_LAG_ENTRIES_MAX: u64 = 4096;
/// Time without a response after which the leader treats a follower as hung, even if its connection
/// is still up. A healthy follower responds several times per second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of membership requests in flight to the leader.
const REQUESTS_MAX: usize = 256;
/// Election timeouts without a leader after which a replica asks its peers for the membership.
const LEADERLESS_TIMEOUTS: usize = 4;

/// A local request to read or change the group's membership.
pub(crate) struct GroupRequest {
    pub(crate) change: Option<MembershipChange>,
    pub(crate) reply: ReplyTo<Granted>,
}

/// The group's membership and the pending requests to read or change it.
pub(crate) struct Membership {
    /// The membership as of the last applied entry.
    current: Members,
    /// A membership newer than `current` that a peer sent. It is used only to allow connections,
    /// and the log alone determines the voters. A replica that was offline needs it to accept a
    /// leader that joined in the meantime.
    reported: Members,
    /// Log index of the newest membership change that a majority of replicas have durably recorded
    /// as committed.
    confirmed_at: u64,
    /// Whether this replica, as leader, has proposed the follow-up log entry that makes followers
    /// persist the commit of the latest membership change.
    is_confirming: bool,
    /// Watch channel for the newest membership that a majority has durably recorded as committed,
    /// with the addresses at which this replica dials its peers.
    published: watch::Sender<Members>,
    /// Time of each follower's last response.
    last_response: BTreeMap<ReplicaId, Instant>,
    /// Reply channels of the requests forwarded to the leader, by request ID.
    forwarded: BTreeMap<u64, ReplyTo<Granted>>,
    next_request: u64,
    /// Ticks since this replica last had a leader or asked for the membership.
    leaderless_ticks: usize,
}

impl Membership {
    /// Membership requests forwarded to the leader are numbered from `first_request`, which must
    /// differ after each restart.
    pub(crate) fn new(
        current: Members,
        published: watch::Sender<Members>,
        first_request: u64,
    ) -> Self {
        Self {
            confirmed_at: current.at,
            is_confirming: false,
            current,
            reported: Members::default(),
            published,
            last_response: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            next_request: first_request,
            leaderless_ticks: 0,
        }
    }

    pub(crate) fn current(&self) -> &Members {
        &self.current
    }

    /// Records that a follower responded to a message from this replica as leader.
    pub(crate) fn record_response(&mut self, follower: ReplicaId, at: Instant) {
        self.last_response.insert(follower, at);
    }

    /// Returns whether the commit of the newest membership change is durable on a majority of
    /// replicas.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed_at >= self.current.at
    }

    /// Adds `addresses` to the published membership, so that this replica accepts connections from
    /// those replicas before the change that adds them is published. They may already be needed to
    /// form a majority.
    fn allow_peers(&self, addresses: &BTreeMap<ReplicaId, SocketAddr>) {
        self.published.send_if_modified(|seen| {
            let before = seen.addresses.len();
            for (id, address) in addresses {
                seen.addresses.entry(*id).or_insert(*address);
            }
            seen.addresses.len() > before
        });
    }

    /// Returns the applied membership, plus the addresses of members that appear only in a newer
    /// membership reported by a peer. The addresses in `options` override the recorded
    /// addresses.
    fn with_known_peers(&self, options: &crate::Options) -> Members {
        let mut known = self.current.clone();
        if self.reported.at > known.at {
            for (id, address) in &self.reported.addresses {
                known.addresses.entry(*id).or_insert(*address);
            }
        }
        known.with_addresses(&options.moved).with_addresses(&options.peers)
    }
}

impl<M: StateMachine> Core<M> {
    /// Applies a membership change entry.
    pub(super) fn change_members(&mut self, entry: &Entry) -> Result<(), LoopExit> {
        let unreadable =
            |detail: String| StopReason::UnreadableEntry { index: entry.index, detail };
        let mut next =
            Members::decode(&entry.context).map_err(|error| unreadable(error.to_string()))?;
        next.at = entry.index;
        let change = self.members.current.change_to(&next);
        self.node.mut_store().applied_members = next.clone();
        self.node.apply_conf_change(&change).map_err(|error| unreadable(error.to_string()))?;
        if !next.learners.is_empty() {
            // Force a new snapshot. A new learner may need one to catch up, and it rejects any
            // snapshot whose membership does not include it.
            self.progress.since_snapshot.is_forced = true;
        }
        tracing::info!(
            index = next.at, voters = ?next.voters, learners = ?next.learners,
            "group membership changed"
        );
        self.install_members(next);
        if self.node.raft.state == StateRole::Leader
            && !self.members.current.voters.contains(&self.options.id)
        {
            // This leader has just applied its own removal, which an earlier leader proposed before
            // this replica was elected. Step down, but keep running until a peer sends a removal
            // notice: peers that have not seen the commit may still need this replica's vote.
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
        self.propose_confirmation();
        Ok(())
    }

    /// Installs the membership from a snapshot.
    pub(super) fn restore_members(&mut self, members: Members) {
        self.members.confirmed_at = members.at;
        self.install_members(members);
    }

    /// Installs a membership: connects to new members and disconnects from removed members.
    fn install_members(&mut self, members: Members) {
        // The number of a removed learner can return with another address.
        let former = &self.members.current;
        self.options.moved.retain(|id, _| members.contains(*id) || !former.contains(*id));
        self.members.is_confirming = false;
        self.members.current = members;
        self.link_members();
        self.members.allow_peers(&self.members.current.addresses);
    }

    fn link_members(&self) {
        let (own, known) = (self.options.id, self.members.with_known_peers(&self.options));
        self.outbox.set_peers(known.addresses.iter().filter(|(id, _)| **id != own));
    }

    /// Sends the current membership to a peer that is looking for a leader.
    pub(super) fn send_members(&self, to: ReplicaId) {
        // If this message is lost, the peer asks for the membership again.
        self.outbox.send(to, PeerMessage::Members(Box::new(self.members.current.clone())));
    }

    /// Asks peers for the current membership while this replica has no leader. Called on each tick.
    ///
    /// A replica with a stale membership refuses connections from a leader that joined later, so it
    /// must learn the new membership from its peers. Voters send theirs in response to a pre-vote.
    /// But a learner sends no pre-votes, and none are sent to a peer known as a learner, although
    /// that peer may have been promoted since. So this function asks every peer that this replica's
    /// pre-votes do not reach.
    pub(super) fn refresh_members(&mut self) {
        let (raft, members) = (&self.node.raft, &mut self.members);
        let timeout = self.options.election_ticks;
        // Also check the election timer, because raft-rs keeps a learner's `leader_id` even if that
        // leader has long stopped responding.
        let has_leader = raft.leader_id != raft::INVALID_ID && raft.election_elapsed < timeout;
        if has_leader || members.current.is_empty() {
            members.leaderless_ticks = 0;
            return;
        }
        members.leaderless_ticks += 1;
        if members.leaderless_ticks < timeout.saturating_mul(LEADERLESS_TIMEOUTS) {
            return;
        }
        members.leaderless_ticks = 0;
        for peer in self.outbox.peers() {
            if !(raft.promotable() && raft.prs().conf().voters().contains(peer)) {
                // If this membership request is lost, it is repeated after another
                // `LEADERLESS_TIMEOUTS` election timeouts.
                let request = members.next_request;
                self.outbox.send(peer, PeerMessage::Group { request, change: None });
                members.next_request += 1;
            }
        }
    }

    pub(super) fn receive_members(&mut self, members: Members) {
        let Membership { current, reported, .. } = &self.members;
        let is_newer =
            members.at > current.at.max(reported.at) && members.contains(self.options.id);
        // Ignore the peer's membership if this replica has none yet. A replica that is waiting to
        // join gets its first membership from a snapshot.
        if is_newer && !current.is_empty() {
            self.members.reported = members;
            self.link_members();
            self.members.allow_peers(&self.members.reported.addresses);
        }
    }

    /// As leader, proposes the follow-up log entry that makes followers persist the commit of the
    /// last membership change, unless it was already proposed.
    fn propose_confirmation(&mut self) {
        if !self.leads() {
            self.members.is_confirming = false;
        } else if !self.members.is_confirmed() && !self.members.is_confirming {
            // The proposal fails during a leadership transfer. `is_confirming` then stays false, so
            // the next tick retries.
            let at = self.members.current.at.to_le_bytes().to_vec();
            self.members.is_confirming = self.node.propose(at, Vec::new()).is_ok();
        }
    }

    /// Handles an applied log entry without commands: a new leader's no-op entry, or the follow-up
    /// entry which shows that a membership change's commit is durable.
    pub(super) fn apply_confirmation(&mut self, entry: &Entry) {
        if let Ok(at) = entry.context[..].try_into() {
            self.members.confirmed_at = self.members.confirmed_at.max(u64::from_le_bytes(at));
        }
    }

    /// Publishes the membership to watchers, once a majority of replicas have durably recorded its
    /// last change as committed.
    pub(super) fn publish_members(&mut self) {
        let Membership { current, published, .. } = &self.members;
        if published.borrow().at != current.at && self.members.is_confirmed() {
            published.send_replace(self.members.with_known_peers(&self.options));
        }
    }

    /// Dials a peer that has connected at the address that it has announced.
    pub(super) fn on_peer_connected(&mut self, peer: ReplicaId, address: SocketAddr) {
        self.options.moved.insert(peer, address);
        if self.members.current.is_empty() {
            self.outbox.link(peer, address);
        } else if !self.options.peers.contains_key(&peer) {
            self.link_members();
            self.members.published.send_if_modified(|it| {
                it.addresses
                    .get_mut(&peer)
                    .is_some_and(|it| std::mem::replace(it, address) != address)
            });
        }
    }

    /// Handles a peer's notice that this replica was removed from the group at or before log index
    /// `at`. The notice is ignored if this replica has since rejoined, or is waiting to join. In
    /// the second case, the replica may have been added again after an abandoned join, and the peer
    /// has just not applied that addition yet.
    pub(super) fn on_removal_notice(&self, at: u64) -> Result<(), LoopExit> {
        let current = &self.members.current;
        let is_current =
            !current.is_empty() && (at > current.at || !current.contains(self.options.id));
        if is_current { Err(StopReason::Removed.into()) } else { Ok(()) }
    }

    /// As leader, takes the next step of a membership change in progress.
    pub(super) fn advance_members(&mut self) {
        self.propose_confirmation();
        if !self.leads() || self.node.raft.has_pending_conf() {
            return;
        }
        let Some(next) = self.members.current.next_step(|id| self.has_caught_up(id)) else {
            return;
        };
        if next.voters.contains(&self.options.id) {
            self.propose_members(&next);
        } else {
            self.hand_over(&next.voters);
        }
    }

    fn has_caught_up(&self, id: ReplicaId) -> bool {
        // This replica counts as caught up with itself. That case occurs when a new member replaces
        // the only other voter and is already the leader.
        id == self.options.id || self.is_within(id, CAUGHT_UP_ENTRIES)
    }

    /// Whether replica `id` is responsive, lags the commit index by at most `entries`, and has a
    /// log entry of the current term. Without such an entry, the replica's state may be too old for
    /// it to vote for any candidate.
    fn is_within(&self, id: ReplicaId, entries: u64) -> bool {
        let raft = &self.node.raft;
        let keeps_up = |progress: &raft::Progress| {
            let has_term = raft.raft_log.term(progress.matched).is_ok_and(|term| term == raft.term);
            has_term && progress.matched + entries >= raft.raft_log.committed
        };
        let last_response = self.members.last_response.get(&id);
        let is_recent =
            |at: &Instant| self.now.at.saturating_duration_since(*at) <= RESPONSE_TIMEOUT;
        self.outbox.is_connected(id)
            && last_response.is_some_and(is_recent)
            && raft.prs().get(id).is_some_and(keeps_up)
    }

    /// Returns whether a connected voter other than `id` has not yet reported its log position.
    /// That is the case for all voters right after an election.
    fn awaits_progress_of_other_voters(&self, id: ReplicaId) -> bool {
        let silent =
            |progress: &raft::Progress| progress.matched == 0 && progress.pending_snapshot == 0;
        let mut others = self.members.current.voters.iter().filter(|voter| **voter != id);
        others.any(|voter| {
            self.outbox.is_connected(*voter) && self.node.raft.prs().get(*voter).is_some_and(silent)
        })
    }

    /// Proposes a membership change. The membership is stored in the entry's context, in berth's
    /// own encoding. Replicas ignore the protobuf that raft-rs stores in the entry's data.
    fn propose_members(&mut self, next: &Members) {
        let change = self.members.current.change_to(next);
        if let Err(error) = self.node.propose_conf_change(next.encode(), change) {
            tracing::debug!(%error, "raft dropped a membership change");
        }
    }

    /// Transfers leadership to the most up-to-date connected replica in `voters`, if there is any.
    pub(super) fn hand_over(&mut self, voters: &BTreeSet<ReplicaId>) {
        let best = voters
            .iter()
            .filter(|voter| {
                **voter != self.options.id && self.members.current.voters.contains(voter)
            })
            .filter(|voter| self.outbox.is_connected(**voter))
            .filter_map(|voter| Some((self.node.raft.prs().get(*voter)?.matched, *voter)))
            .max();
        if let Some((_, voter)) = best {
            self.node.transfer_leader(voter);
        }
    }

    /// Answers a local membership request, or forwards it to the leader.
    pub(super) fn take_group_request(&mut self, group_request: GroupRequest) {
        let leader = self.node.raft.leader_id;
        let GroupRequest { change, reply } = group_request;
        if self.leads() {
            // Ignore a send error: the task that made the membership request may have stopped
            // waiting.
            let _ = reply.send(self.grant(change));
            return;
        }
        self.members.forwarded.retain(|_, waiting| !waiting.is_closed());
        let request = self.members.next_request;
        let message = PeerMessage::Group { request, change };
        let has_capacity = self.members.forwarded.len() < REQUESTS_MAX;
        if leader != self.options.id && has_capacity && self.outbox.send(leader, message) {
            self.members.next_request += 1;
            self.members.forwarded.insert(request, reply);
        } else {
            let _ = reply.send(Granted::NoLeader);
        }
    }

    pub(super) fn receive_group_request(
        &mut self,
        from: ReplicaId,
        request: u64,
        change: Option<MembershipChange>,
    ) {
        if change.is_none() && !self.leads() {
            self.send_members(from);
        }
        let granted = if self.leads() { self.grant(change) } else { Granted::NoLeader };
        // If this response is lost, the peer that forwarded the membership request sends it again.
        self.outbox.send(from, PeerMessage::Granted { request, granted });
    }

    pub(super) fn receive_granted(&mut self, request: u64, granted: Granted) {
        if let Some(reply) = self.members.forwarded.remove(&request) {
            // Ignore a send error: the task that made the membership request may have stopped
            // waiting.
            let _ = reply.send(granted);
        }
    }

    fn grant(&mut self, change: Option<MembershipChange>) -> Granted {
        let Some(change) = change else { return Granted::Group(Box::new(self.group())) };
        let own = self.options.id;
        if !self.node.raft.commit_to_current_term() {
            return Granted::NoLeader;
        }
        if self.node.raft.has_pending_conf() {
            return Granted::Refused(MembershipRefusal::Underway);
        }
        let is_available = |id| match change {
            // After a removal, the remaining voters must form the quorum for the very next log
            // entry. So a voter counts as available only if its log is nearly up to date.
            MembershipChange::Remove { .. } => self.is_within(id, VOTER_LAG_ENTRIES_MAX),
            MembershipChange::Add { .. }
            | MembershipChange::Replace { .. }
            | MembershipChange::Transfer { .. } => self.outbox.is_connected(id),
        };
        match self.members.current.clone().with_addresses(&self.options.moved).decide_change(
            change,
            own,
            is_available,
        ) {
            Ok(ChangeDecision::Nothing) => {}
            Ok(ChangeDecision::Change(next)) => self.propose_members(&next),
            Ok(ChangeDecision::Transfer(to)) => self.node.transfer_leader(to),
            Ok(ChangeDecision::HandOver) => {
                let voters = self.members.current.voters.clone();
                self.hand_over(&voters);
                return Granted::NoLeader;
            }
            Err(MembershipRefusal::NoQuorum { id, .. })
                if self.awaits_progress_of_other_voters(id) =>
            {
                return Granted::NoLeader;
            }
            Err(refusal) => return Granted::Refused(refusal),
        }
        Granted::Group(Box::new(self.group()))
    }

    /// Returns the leader's view of the group.
    fn group(&self) -> Group {
        let raft = &self.node.raft;
        let peer_progress = |(id, progress): (&ReplicaId, &raft::Progress)| {
            let runs = *id == self.options.id || self.outbox.is_connected(*id);
            (*id, PeerProgress { runs, matched: progress.matched })
        };
        Group {
            leader: Some(self.options.id),
            commit: raft.raft_log.committed,
            members: self.members.published.borrow().clone(),
            seen: raft.prs().iter().map(peer_progress).collect(),
        }
    }
}
