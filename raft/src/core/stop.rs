//! Stops a replica: transfers leadership, responds to all pending requests and leaves the files
//! intact.

use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use raft::StateRole;

use super::{Core, CoreInput, LoopExit};
use crate::background::BackgroundTask;
use crate::handle::{ProposeError, ReadError};
use crate::machine::StateMachine;
use crate::status::StopReason;

impl<M: StateMachine> Core<M> {
    /// Starts a graceful stop. A leader transfers leadership to the most up-to-date peer.
    pub(super) fn begin_stop(&mut self) {
        if self.progress.stopping.is_some() {
            return;
        }
        let timeout = self.options.tick * (2 * self.options.election_ticks) as u32;
        self.progress.stopping = Some(self.now.at + timeout.max(Duration::from_secs(1)));
        if self.node.raft.state != StateRole::Leader {
            return;
        }
        let voters = self.members.current().voters.clone();
        self.hand_over(&voters);
    }

    pub(super) fn check_stop(&mut self, now: Instant) -> Result<(), LoopExit> {
        let Some(deadline) = self.progress.stopping else { return Ok(()) };
        let alone = self.members.current().voters.len() <= 1;
        let must_transfer = self.node.raft.state == StateRole::Leader && !alone;
        if (!must_transfer && self.proposals.in_flight() == 0) || now >= deadline {
            return Err(StopReason::Asked.into());
        }
        Ok(())
    }

    pub(super) fn finish(&mut self, end: LoopExit, inbox: &Receiver<CoreInput>) -> StopReason {
        let reason = match end {
            LoopExit::Reason(reason) => reason,
            LoopExit::Crash => {
                self.writer.abandon();
                StopReason::Asked
            }
        };
        let tasks = [self.progress.snapshot_task.take(), self.progress.fetch_task.take()];
        tasks.into_iter().flatten().for_each(BackgroundTask::join);
        for input in inbox.try_iter() {
            self.handle_input_at_shutdown(input);
        }
        let answers = self.proposals.stop();
        self.deliver(answers);
        for (reply, answer) in self.reads.stop() {
            // Ignore a send error: the task that requested the read may have stopped waiting.
            let _ = reply.send(answer);
        }
        self.writer.stop();
        reason
    }

    /// Handles an input left in the inbox at shutdown: fails proposals and reads, and records a
    /// finished snapshot.
    fn handle_input_at_shutdown(&mut self, input: CoreInput) {
        match input {
            CoreInput::Propose(proposal) => {
                self.deliver([(proposal.reply, Err(ProposeError::Stopped))]);
            }
            CoreInput::Read(read) => {
                // Ignore a send error: the task that requested the read may have stopped waiting.
                let _ = read.reply.send(Err(ReadError::Stopped));
            }
            CoreInput::SnapshotMade { position, members, outcome } => {
                self.on_snapshot_created(position, *members, outcome);
            }
            CoreInput::Peer { .. }
            | CoreInput::LinkUp
            | CoreInput::LinkDown(_)
            | CoreInput::Persisted(_)
            | CoreInput::SnapshotReceived(_)
            | CoreInput::Fetched(_)
            | CoreInput::SnapshotSent { .. }
            | CoreInput::Transfer(_)
            | CoreInput::LowSpace(_)
            | CoreInput::Group(_)
            | CoreInput::Met { .. }
            | CoreInput::Stop
            | CoreInput::Crash => {}
        }
    }
}
