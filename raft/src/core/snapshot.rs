//! Creates, installs and sends snapshots in the Raft loop.

use berth_wire::planted::{self, Bug};
use raft::{Ready, SnapshotStatus, StateRole};

use super::{Core, CoreInput, LoopExit, PendingSnapshot, ReceivedSnapshot, SinceSnapshot};
use crate::log::Position;
use crate::machine::StateMachine;
use crate::members::Members;
use crate::options::ReplicaId;
use crate::snapshots::SnapshotError;
use crate::status::StopReason;

/// A snapshot is taken early once this many bytes or commands were applied since the last snapshot.
/// This bounds the log replay at startup.
const SNAPSHOT_AFTER_BYTES: u64 = 16 << 20;
const SNAPSHOT_AFTER_COMMANDS: u64 = 1 << 16;
/// Makes large snapshots less frequent, to limit their share of the total work. An early snapshot
/// is due only once the log bytes applied since the last snapshot reach that snapshot's size
/// divided by this value. `SNAPSHOT_BYTES_PER_COMMAND` does the same for the number of commands.
const SNAPSHOT_BYTES_PER_LOG_BYTE: u64 = 3;
const SNAPSHOT_BYTES_PER_COMMAND: u64 = 512;
/// `snapshot_every` is multiplied by one plus the last snapshot's size divided by this value.
const SNAPSHOT_BYTES_PER_INTERVAL: u64 = 32 << 20;
/// A snapshot also follows a burst of at least this many bytes, so that a restart does not replay it.
/// The burst is over once `BURST_TICKS` add less than one part in `BURST_TAIL` to it.
const BURST_BYTES: u64 = 2 << 20;
const BURST_TICKS: u32 = 40;
const BURST_TAIL: u64 = 64;

impl SinceSnapshot {
    /// Whether the next snapshot is due, after one of `own` bytes.
    fn is_due(&self, snapshot_every: u64, own: u64) -> bool {
        self.is_forced
            || self.is_burst_over
            || self.entries >= snapshot_every.saturating_mul(1 + own / SNAPSHOT_BYTES_PER_INTERVAL)
            || self.bytes >= SNAPSHOT_AFTER_BYTES.max(own / SNAPSHOT_BYTES_PER_LOG_BYTE)
            || self.commands >= SNAPSHOT_AFTER_COMMANDS.max(own / SNAPSHOT_BYTES_PER_COMMAND)
    }

    fn tick(&mut self) {
        self.ticks = (self.ticks + 1) % BURST_TICKS;
        if self.ticks == 0 {
            let added = self.bytes - std::mem::replace(&mut self.checked_bytes, self.bytes);
            self.is_burst_over = self.bytes >= BURST_BYTES && added < self.bytes / BURST_TAIL;
        }
    }
}

impl<M: StateMachine> Core<M> {
    /// Call it on each tick.
    pub(super) fn snapshot_after_burst(&mut self) {
        self.progress.since_snapshot.tick();
        if self.progress.since_snapshot.is_burst_over {
            self.maybe_snapshot();
        }
    }

    /// Starts a snapshot if one is due. The state is copied in the loop, then encoded and written
    /// on a background thread.
    pub(super) fn maybe_snapshot(&mut self) {
        let progress = &self.progress;
        let due =
            progress.since_snapshot.is_due(self.options.snapshot_every, progress.snapshot_bytes);
        if !due || progress.snapshot_task.is_some() || !self.members.is_confirmed() {
            return;
        }
        let index = progress.applied + u64::from(planted::is(Bug::SnapshotAhead));
        let Some(term) = self.node.store().term_of(index) else { return };
        let position = Position { index, term };
        let encode = self.machine.snapshot();
        let (snapshots, own) = (self.snapshots.clone(), self.inbox.clone());
        let (members, time_ms) = (self.members.current().clone(), progress.applied_ms);
        let write = move || {
            let outcome = snapshots.write(position, &members, time_ms, &encode());
            let members = Box::new(members);
            // Ignore a push error: if the Raft loop has exited, the new snapshot is not needed.
            let _ = own.push(CoreInput::SnapshotMade { position, members, outcome });
        };
        match self.background.spawn("raft-snapshot", Box::new(write)) {
            Ok(task) => {
                self.progress.snapshot_task = Some(task);
                self.progress.since_snapshot = SinceSnapshot::default();
            }
            Err(error) => tracing::error!(%error, "cannot start a snapshot thread; retrying later"),
        }
    }

    /// Handles a finished snapshot task. On success, compacts the log.
    pub(super) fn on_snapshot_created(
        &mut self,
        position: Position,
        members: Members,
        outcome: Result<u64, SnapshotError>,
    ) {
        if let Some(task) = self.progress.snapshot_task.take() {
            // The snapshot thread has already sent its result, so joining it does not block the
            // Raft loop for long.
            task.join();
        }
        let bytes = match outcome {
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot write a snapshot; the log grows until a snapshot succeeds"
                );
                self.metrics.snapshots_failed.inc();
                return;
            }
        };
        // Ignore this snapshot if a newer one from a peer was installed while it was being written.
        if self.durable.snapshot.is_some_and(|newest| newest.index >= position.index) {
            return;
        }
        self.progress.snapshot_bytes = bytes;
        self.metrics.snapshots_made.inc();
        self.metrics.snapshot_bytes.set(bytes as i64);
        self.durable.snapshot = Some(position);
        if !planted::is(Bug::GroupForgotten) {
            self.durable.members = members;
        }
        let compact_index = self.compact_to(position.index);
        let store = self.node.store();
        if compact_index > store.truncated().index
            && let Some(term) = store.term_of(compact_index)
        {
            self.durable.truncated = Position { index: compact_index, term };
        }
        self.node.mut_store().compact(&self.durable);
        self.writer.compact(self.durable.clone());
    }

    /// Returns the index up to which the log may be compacted after a snapshot at `index`.
    ///
    /// Entries that connected followers still need are retained, up to a limit. For other
    /// followers, at most the in-memory tail is retained: raft-engine rewrites the old part of a
    /// log that stays large, and blocks new writes meanwhile.
    fn compact_to(&self, index: u64) -> u64 {
        let followers =
            self.node.raft.prs().iter().filter(|(id, _)| self.outbox.is_connected(**id));
        // A follower that is receiving a snapshot needs only the entries after that snapshot.
        let needed = followers.map(|(_, progress)| progress.matched.max(progress.pending_snapshot));
        let leads = self.node.raft.state == StateRole::Leader;
        let needed = needed.min().filter(|_| leads).unwrap_or(index);
        let trailing_start = index.saturating_sub(self.options.snapshot_trailing);
        let unneeded = trailing_start.max(self.node.store().tail_first() - 1).min(index);
        needed.min(unneeded).max(index.saturating_sub(self.options.snapshot_trailing_max))
    }

    /// Passes a peer's snapshot to raft-rs, which either installs or ignores it.
    pub(super) fn snapshot_received(&mut self, received: ReceivedSnapshot) -> Result<(), LoopExit> {
        let ReceivedSnapshot { from, message, path, header, bytes, accepted } = received;
        let position = header.position;
        // Process all pending raft-rs `Ready` batches first, so that the `Ready` which installs the
        // snapshot contains no earlier work.
        self.process_readies()?;
        let is_applied = match message.into_raft(from, self.options.id) {
            Ok(mut message) => {
                // Take the membership from the snapshot file's header, which was verified together
                // with the snapshot data, and not from the Raft message.
                let conf_state = header.members.conf_state();
                message.mut_snapshot().mut_metadata().set_conf_state(conf_state);
                self.progress.incoming = Some(PendingSnapshot { position, path, header, bytes });
                self.step(message)?;
                self.process_readies()?;
                self.progress.applied >= position.index
            }
            Err(rejection) => {
                tracing::warn!(from, refused = %rejection, "rejected a snapshot from a peer");
                false
            }
        };
        if let Some(unused) = self.progress.incoming.take()
            && let Err(error) = self.snapshots.remove(&unused.path)
        {
            tracing::warn!(
                path = %unused.path.display(), %error,
                "cannot remove an unused snapshot"
            );
        }
        // Ignore a send error: the peer that sent the snapshot may have disconnected.
        let _ = accepted.send(is_applied);
        Ok(())
    }

    /// Replaces the state and the log with the snapshot that raft-rs accepted. Blocks on the disk,
    /// because raft-rs must not continue before the snapshot is durable.
    pub(super) fn install(&mut self, mut ready: Ready) -> Result<(), LoopExit> {
        let number = ready.number();
        let metadata = ready.snapshot().get_metadata();
        let position = Position { index: metadata.index, term: metadata.term };
        let unusable =
            |detail: String| StopReason::UnusableSnapshot { index: position.index, detail };
        let incoming = self.progress.incoming.take().filter(|i| i.position == position);
        let Some(PendingSnapshot { path, header, bytes, .. }) = incoming else {
            return Err(unusable("its data was never received".into()).into());
        };
        self.snapshots
            .rename_into_place(&path, position)
            .map_err(|error| unusable(error.to_string()))?;
        self.machine.restore(position.index, &bytes).map_err(unusable)?;
        self.durable.truncated = position;
        self.durable.snapshot = Some(position);
        self.durable.members = header.members.clone();
        let entries = ready.take_entries();
        let messages = self.to_peer_messages(ready.take_persisted_messages());
        if !self.writer.reset(self.durable.clone(), entries.clone()) {
            // Resetting the on-disk log to the snapshot failed, and the process is exiting. Do not
            // acknowledge the snapshot to the leader, because its installation is not durable.
            return Err(LoopExit::Crash);
        }
        self.node.mut_store().reset(&self.durable);
        self.node.mut_store().append(&entries, number);
        self.node.advance_append_async(ready);
        self.node.on_persist_ready(number);
        self.node.advance_apply_to(position.index);
        self.progress.applied = position.index;
        (self.progress.applied_ms, self.progress.stamped_ms) = (header.time_ms, header.time_ms);
        self.clocks.record_log_timestamp(self.progress.applied_ms, self.now.at);
        self.progress.since_snapshot = SinceSnapshot::default();
        self.progress.snapshot_bytes = bytes.len() as u64;
        self.metrics.snapshots_received.inc();
        self.metrics.snapshot_bytes.set(bytes.len() as i64);
        tracing::info!(index = position.index, "installed the leader's snapshot");
        self.machine.applied(position.index);
        for (to, message) in messages {
            self.outbox.send(to, message);
        }
        let lost = self.proposals.lost_up_to(position.index);
        self.deliver(lost);
        for (reply, answer) in self.reads.applied(position.index) {
            // Ignore a send error: the task that requested the read may have stopped waiting.
            let _ = reply.send(answer);
        }
        self.restore_members(header.members);
        self.publish_members();
        Ok(())
    }

    /// Reports the outcome of a snapshot transfer. Every outcome must be reported, because raft-rs
    /// sends nothing to the peer until then.
    pub(super) fn snapshot_sent(&mut self, to: ReplicaId, delivered: bool) {
        if delivered {
            self.metrics.snapshots_sent.inc();
            self.node.report_snapshot(to, SnapshotStatus::Finish);
        } else {
            self.metrics.snapshots_failed.inc();
            self.node.report_snapshot(to, SnapshotStatus::Failure);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first period of `BURST_TICKS` after which a burst is over.
    fn end_of_burst(bytes_per_period: impl IntoIterator<Item = u64>) -> Option<usize> {
        let mut since = SinceSnapshot::default();
        bytes_per_period.into_iter().position(|bytes| {
            since.bytes += bytes;
            (0..BURST_TICKS).for_each(|_| since.tick());
            since.is_burst_over
        })
    }

    #[test]
    fn large_snapshot_is_repeated_after_more_entries_unless_it_is_forced() {
        let after = |entries| SinceSnapshot { entries, ..SinceSnapshot::default() };
        assert_eq!([99, 100].map(|it| after(it).is_due(100, 1 << 20)), [false, true]);
        assert_eq!([399, 400].map(|it| after(it).is_due(100, 100 << 20)), [false, true]);
        assert!(SinceSnapshot { is_forced: true, ..after(1) }.is_due(100, 100 << 20));
    }

    #[test]
    fn burst_ends_only_if_it_was_large_and_has_slowed_down() {
        assert_eq!(end_of_burst([BURST_BYTES, BURST_BYTES, BURST_BYTES / 8, 1000, 0]), Some(3));
        assert_eq!(end_of_burst([BURST_BYTES - 1, 0, 0, 0]), None);
        assert_eq!(end_of_burst([BURST_BYTES; 60]), None);
    }
}
