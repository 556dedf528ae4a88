//! Processes the readies of raft-rs in the loop: sends, persists and applies.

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
    pub(super) fn readies(&mut self) -> Result<(), LoopExit> {
        while self.node.has_ready() {
            self.ready()?;
        }
        Ok(())
    }

    /// Has entries read that raft wants to send and that are not in memory any more.
    pub(super) fn fetch(&mut self) {
        let store = self.node.mut_store();
        let Some(fetch) = store.fetches.take() else { return };
        let (log, own) = (store.log().clone(), self.own.clone());
        let work = move || {
            // The loop may have ended.
            let _ = own.push(CoreInput::Fetched(Box::new(fetch.read(&*log))));
        };
        match self.aside.begin("raft-fetch", Box::new(work)) {
            Ok(task) => {
                if let Some(before) = self.progress.fetch_task.replace(task) {
                    before.join();
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read log entries for a follower");
                self.node.mut_store().fetches.give_up();
            }
        }
    }

    /// Carries out one ready. A leader's messages go at once, while its own disk still works; all
    /// others wait until what they promise is on disk.
    ///
    /// So do those of a leader whose term is not on disk yet, as that of an only voter is at first: it
    /// could forget it, lead in the same term again, and send other entries under the same numbers.
    fn ready(&mut self) -> Result<(), LoopExit> {
        let mut ready = self.node.ready();
        if ready.hs().is_some_and(|state| state.term != self.durable.term) {
            self.progress.term_write = Some(ready.number());
        }
        let mut mail = self.to_peer_messages(ready.take_messages());
        if self.progress.term_write.is_none() {
            for (to, message) in mail.drain(..) {
                self.outbox.send(to, message);
            }
        }
        if let Some(state) = ready.hs() {
            self.durable.term = state.term;
            self.durable.vote = state.vote;
            self.durable.commit = state.commit;
        }
        self.prove(&ready);
        let read_states = ready.take_read_states();
        if ready.snapshot().is_empty() {
            let committed = ready.take_committed_entries();
            self.store(ready, mail);
            self.apply(committed)?;
        } else {
            self.install(ready)?;
        }
        self.confirm_reads(read_states);
        Ok(())
    }

    /// An entry of the present term follows all that its leader had when it was elected, and that is
    /// all that was ever acknowledged.
    fn prove(&mut self, ready: &Ready) {
        // 0 if nothing came; who waits to join is in term 0.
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
            // Nothing to write and nothing being written: the promise holds already. A new commit
            // index alone goes with the next write, for it can be learned again.
            for (to, message) in messages {
                self.outbox.send(to, message);
            }
            self.node.on_persist_ready(number);
        }
    }

    /// Turns raft's messages into what travels. Snapshots go another way, on a link of their own.
    pub(super) fn to_peer_messages(&self, messages: Vec<Message>) -> Vec<(ReplicaId, PeerMessage)> {
        let mut mail = Vec::with_capacity(messages.len());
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
                mail.push((to, PeerMessage::Raft(message)));
            }
        }
        mail
    }

    /// The outcome comes back as an input in any case, for raft sends that peer nothing until then.
    fn queue_snapshot(&self, to: ReplicaId, message: RaftMessage) {
        let path = message.snapshot_position().map(|position| self.snapshots.path(position));
        let Some(path) = path else { return };
        let offer = SendSnapshot::new(to, message, path, self.own.clone());
        // When the network part is gone, dropping the offer reports the failure.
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
        self.show_members();
        // Readers first: who hears that its command was applied may look at once.
        self.machine.applied(applied);
        self.deliver(answers);
        for (reply, answer) in self.reads.applied(applied) {
            // The caller may have stopped waiting.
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
            self.closed_change(entry);
            return Ok(Vec::new());
        }
        let batch = Batch::decode(&entry.data).map_err(|error| unreadable(error.to_string()))?;
        // A new leader's clock may be behind an entry that it had not applied yet when it stamped.
        let time_ms = batch.time_ms.max(self.progress.applied_ms);
        self.progress.applied_ms = time_ms;
        self.clocks.stamped(time_ms, self.now.at);
        let machine = &mut self.machine;
        let apply = |command: &crate::batch::Blob| machine.apply(entry.index, time_ms, &command.0);
        Ok(batch.commands.iter().map(apply).collect())
    }

    fn confirm_reads(&mut self, states: Vec<ReadState>) {
        let applied = self.progress.applied;
        for state in states {
            for (reply, answer) in self.reads.confirmed(&state.request_ctx, state.index, applied) {
                // The caller may have stopped waiting.
                let _ = reply.send(answer);
            }
        }
    }
}
