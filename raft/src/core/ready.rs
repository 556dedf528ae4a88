//! Processes each raft-rs `Ready` in the loop: sends messages, persists entries and applies them.

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{ReadState, Ready};

use berth_wire::planted::{self, Bug};

use super::{Core, CoreInput, LoopExit};
use crate::batch::Batch;
use crate::log::Position;
use crate::log::writer::Append;
use crate::machine::StateMachine;
use crate::message::{PeerMessage, RaftMessage};
use crate::net::SendSnapshot;
use crate::options::ReplicaId;
use crate::status::StopReason;

impl<M: StateMachine> Core<M> {
    pub(super) fn process_readies(&mut self) -> Result<(), LoopExit> {
        while self.node.has_ready() {
            self.process_ready()?;
        }
        Ok(())
    }

    /// Starts a background read of entries that raft-rs needs to send but that are not in memory.
    pub(super) fn fetch(&mut self) {
        let store = self.node.mut_store();
        let Some(fetch) = store.fetches.take() else { return };
        let (log, inbox) = (store.log().clone(), self.inbox.clone());
        let work = move || {
            // Ignore a push error: if the Raft loop has exited, the fetched entries are not needed.
            let _ = inbox.push(CoreInput::Fetched(Box::new(fetch.read(&*log))));
        };
        match self.background.spawn("raft-fetch", Box::new(work)) {
            Ok(task) => {
                if let Some(previous) = self.progress.fetch_task.replace(task) {
                    previous.join();
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read log entries for a follower");
                self.node.mut_store().fetches.cancel();
            }
        }
    }

    /// Processes one `Ready`. A leader's messages are sent immediately, in parallel with its own
    /// disk write. All other messages wait until the state that they acknowledge is on disk.
    ///
    /// A leader's messages also wait while its term is not yet on disk, as happens when a sole
    /// voter is elected. Otherwise it could forget the term in a crash, lead in the same term
    /// again, and send different entries with the same indexes.
    fn process_ready(&mut self) -> Result<(), LoopExit> {
        let mut ready = self.node.ready();
        if ready.hs().is_some_and(|state| state.term != self.durable.term) {
            self.progress.term_write = Some(ready.number());
        }
        let mut outgoing = self.to_peer_messages(ready.take_messages());
        if self.progress.term_write.is_none() {
            for (to, message) in outgoing.drain(..) {
                self.outbox.send(to, message);
            }
        }
        if let Some(state) = ready.hs() {
            self.durable.term = state.term;
            self.durable.vote = state.vote;
            self.durable.commit = state.commit;
        }
        self.update_unproven(&ready);
        let read_states = ready.take_read_states();
        if ready.snapshot().is_empty() {
            let committed = ready.take_committed_entries();
            self.store(ready, outgoing);
            self.apply(committed)?;
        } else {
            self.install(ready)?;
        }
        self.confirm_reads(read_states);
        Ok(())
    }

    /// Clears `unproven` (this replica may have lost its disk) once the log has an entry of the
    /// current term. That entry comes after everything that the leader had when elected, so the log
    /// then holds every entry ever committed.
    fn update_unproven(&mut self, ready: &Ready) {
        // The snapshot's term is 0 if this `Ready` has no snapshot. A replica that is waiting to
        // join is in term 0 too, so the check below requires `newest > 0`.
        let snapshot = ready.snapshot().get_metadata().term;
        let newest = ready.entries().last().map_or(snapshot, |entry| entry.term);
        if newest > 0 && newest == self.durable.term {
            self.durable.unproven = false;
        }
    }

    fn store(&mut self, mut ready: Ready, mut messages: Vec<(ReplicaId, PeerMessage)>) {
        let number = ready.number();
        let entries = ready.take_entries();
        messages.extend(self.to_peer_messages(ready.take_persisted_messages()));
        if planted::is(Bug::PromiseBeforeSync) {
            for (to, message) in messages.drain(..) {
                self.outbox.send(to, message);
            }
        }
        let must_sync = ready.must_sync();
        self.node.mut_store().append(&entries, number);
        self.node.advance_append_async(ready);
        if must_sync || !self.progress.unwritten.is_empty() {
            self.progress.unwritten.push_back(number);
            let state = must_sync.then(|| self.durable.clone());
            self.writer.append(Append { number, entries, state, messages });
            if planted::is(Bug::CommitBeforeSync) {
                self.node.on_persist_ready(number);
            }
        } else {
            // No log write is needed or pending, so the state that these messages acknowledge is
            // already on disk and they can be sent now. If only the commit index changed, it is
            // saved with the next write. Losing it in a crash is harmless, because the leader sends
            // it again.
            for (to, message) in messages {
                self.outbox.send(to, message);
            }
            self.node.on_persist_ready(number);
        }
    }

    /// Converts raft-rs messages to peer messages. Snapshots are queued separately, for a dedicated
    /// connection.
    pub(super) fn to_peer_messages(&self, messages: Vec<Message>) -> Vec<(ReplicaId, PeerMessage)> {
        let mut outgoing = Vec::with_capacity(messages.len());
        for message in messages {
            let to = message.to;
            let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
            let Some(message) = RaftMessage::from_raft(message) else {
                tracing::debug!(to, "dropped a local raft message that cannot be sent to a peer");
                continue;
            };
            if is_snapshot {
                self.queue_snapshot(to, message);
            } else {
                outgoing.push((to, PeerMessage::Raft(message)));
            }
        }
        outgoing
    }

    /// Queues a snapshot for sending to replica `to`. The transfer's outcome is always reported
    /// back to the Raft loop, because raft-rs sends nothing else to that replica until then.
    fn queue_snapshot(&self, to: ReplicaId, message: RaftMessage) {
        let path = message.snapshot_position().map(|position| self.snapshots.path(position));
        let Some(path) = path else { return };
        let offer = SendSnapshot::new(to, message, path, self.inbox.clone());
        // Ignore a send error. If the network task has exited, `offer` is dropped, and its
        // destructor reports the snapshot transfer as failed.
        let _ = self.send_snapshot.send(offer);
    }

    pub(super) fn apply(&mut self, committed: Vec<Entry>) -> Result<(), LoopExit> {
        if committed.is_empty() {
            return Ok(());
        }
        let mut answers = Vec::new();
        for entry in committed {
            let at = Position { index: entry.index, term: entry.term };
            let results = self.apply_entry(&entry)?;
            self.progress.applied = at.index;
            let since = &mut self.progress.since_snapshot;
            since.entries += 1;
            since.bytes += entry.data.len() as u64;
            since.commands += results.len() as u64;
            answers.extend(self.proposals.applied(at, results));
            if at.index.is_multiple_of(self.options.hash_every) {
                self.hash_state(at.index)?;
            }
        }
        let applied = self.progress.applied;
        self.node.advance_apply_to(applied);
        self.publish_members();
        // Publish the new state before responding, because a caller may read as soon as it learns
        // that its command was applied.
        self.machine.applied(applied);
        self.deliver(answers);
        for (reply, answer) in self.reads.applied(applied) {
            // Ignore a send error: the task that requested the read may have stopped waiting.
            let _ = reply.send(answer);
        }
        self.maybe_snapshot();
        Ok(())
    }

    fn apply_entry(&mut self, entry: &Entry) -> Result<Vec<Vec<u8>>, LoopExit> {
        let unreadable =
            |detail: String| StopReason::UnreadableEntry { index: entry.index, detail };
        match entry.get_entry_type() {
            EntryType::EntryNormal => {}
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.change_members(entry)?;
                return Ok(Vec::new());
            }
        }
        if entry.data.is_empty() {
            self.apply_confirmation(entry);
            return Ok(Vec::new());
        }
        let batch = Batch::decode(&entry.data).map_err(|error| unreadable(error.to_string()))?;
        let before_ms = self.progress.applied_ms;
        let answers = batch.apply(entry, &mut self.progress.applied_ms, &mut self.machine);
        if self.progress.applied_ms < before_ms {
            self.progress.stamped_ms = self.progress.applied_ms;
        }
        self.clocks.record_log_timestamp(self.progress.applied_ms, self.now.at);
        Ok(answers)
    }

    fn confirm_reads(&mut self, states: Vec<ReadState>) {
        let applied = self.progress.applied;
        for state in states {
            for (reply, answer) in self.reads.confirmed(&state.request_ctx, state.index, applied) {
                // Ignore a send error: the task that requested the read may have stopped waiting.
                let _ = reply.send(answer);
            }
        }
    }
}
