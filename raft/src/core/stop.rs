//! Stops a replica: transfers leadership, responds to all pending requests and leaves the files
//! intact.

use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use raft::StateRole;

use super::{Core, End, Input};
use crate::aside::Task;
use crate::handle::{ProposeError, ReadError};
use crate::machine::StateMachine;
use crate::status::StopReason;

impl<M: StateMachine> Core<M> {
    /// Hands the leadership over, if there is any, to the peer that is furthest.
    pub(super) fn begin_stop(&mut self) {
        if self.progress.stopping.is_some() {
            return;
        }
        let patience = self.options.tick * (2 * self.options.election_ticks) as u32;
        self.progress.stopping = Some(self.now.at + patience.max(Duration::from_secs(1)));
        if self.node.raft.state != StateRole::Leader {
            return;
        }
        let voters = self.members.now().voters.clone();
        self.hand_over(&voters);
    }

    pub(super) fn check_stop(&mut self, now: Instant) -> Result<(), End> {
        let Some(patience) = self.progress.stopping else { return Ok(()) };
        let alone = self.members.now().voters.len() <= 1;
        let led = self.node.raft.state == StateRole::Leader && !alone;
        if (!led && self.proposals.in_flight() == 0) || now >= patience {
            return Err(StopReason::Asked.into());
        }
        Ok(())
    }

    pub(super) fn finish(&mut self, end: End, inbox: &Receiver<Input>) -> StopReason {
        let reason = match end {
            End::Reason(reason) => reason,
            End::Crash => {
                self.writer.abandon();
                StopReason::Asked
            }
        };
        let tasks = [self.progress.snapshot_task.take(), self.progress.fetch_task.take()];
        tasks.into_iter().flatten().for_each(Task::join);
        for input in inbox.try_iter() {
            self.take_last(input);
        }
        let answers = self.proposals.stop();
        self.deliver(answers);
        for (reply, answer) in self.reads.stop() {
            // Whoever asked may have given up.
            let _ = reply.send(answer);
        }
        self.writer.stop();
        reason
    }

    /// What still came: nobody is left without an answer, and a snapshot that was made is used.
    fn take_last(&mut self, input: Input) {
        match input {
            Input::Propose(proposal) => {
                self.deliver([(proposal.reply, Err(ProposeError::Stopped))]);
            }
            Input::Read(read) => {
                // Whoever asked may have given up.
                let _ = read.reply.send(Err(ReadError::Stopped));
            }
            Input::SnapshotMade { position, members, outcome } => {
                self.snapshot_made(position, *members, outcome);
            }
            Input::Peer { .. }
            | Input::LinkUp
            | Input::LinkDown(_)
            | Input::Persisted(_)
            | Input::SnapshotReceived(_)
            | Input::Fetched(_)
            | Input::SnapshotSent { .. }
            | Input::Transfer(_)
            | Input::LowSpace(_)
            | Input::Group(_)
            | Input::Met { .. }
            | Input::Stop
            | Input::Crash => {}
        }
    }
}
