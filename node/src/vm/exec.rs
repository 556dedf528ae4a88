//! The node's handles to exec processes, and the routing of the guest agent's messages to them.
//!
//! Guarantees:
//! - An exec without a reader buffers no more than its credit and blocks no other exec.
//! - A guest agent that exceeds the credit is disconnected.
//! - If [`Exec::heard`] ends without an exit status, the VM is gone. After a migration, the
//!   remaining messages arrive on the target host.

use super::guest_link::{ExactlyOnce, GuestLinkRequest};
use super::migration::RunOwner;
use super::{VmError, VmHandle};
use berth_model::container::exec::{FromExec, OUTPUT_WINDOW, ToExec, output_cost};
use berth_model::guest::{HostToGuest, STDIN_DATA_MAX, STDIN_WINDOW};
use berth_model::handover::ExecChannelState;
use berth_model::migration::MigrationNumber;
use berth_model::{ExecId, ExecStatus, HostId};
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::sync::{mpsc, oneshot, watch};

/// Queue capacity per exec. Exceeds the number of messages that a well-behaved agent can send
/// within its credit.
const MESSAGES: usize = 2 * (OUTPUT_WINDOW / output_cost(0)) as usize;

/// An additional process in the container, from its start.
#[derive(Debug)]
pub struct Exec {
    pub handle: ExecHandle,
    pub stdin: ExecStdin,
    pub heard: ExecEvents,
}

/// A handle for sending messages to an exec.
#[derive(Clone, Debug)]
pub struct ExecHandle {
    number: u32,
    requests: mpsc::Sender<GuestLinkRequest>,
    standing: watch::Receiver<ExecStatus>,
}

/// The stdin of an exec.
#[derive(Debug)]
pub struct ExecStdin {
    handle: ExecHandle,
    upto: watch::Receiver<u64>,
    sent: u64,
}

/// The guest agent's messages about one exec.
#[derive(Debug)]
pub struct ExecEvents {
    handle: ExecHandle,
    said: mpsc::Receiver<FromExec>,
    /// Total cost of the output consumed so far. `granted` is the total credit given to the agent.
    taken: u64,
    given: u64,
    is_cut: bool,
}

impl VmHandle {
    /// Starts a guest operation, or an exec that does not follow the run in a migration. `start`
    /// selects which.
    pub async fn exec(&self, start: ToExec) -> Result<Exec, VmError> {
        self.exec_as(None, start, |_| ()).await
    }

    /// Starts an exec. An exec with a `name` follows the run in a migration. `on_handle` receives
    /// the handle before the request is sent to the agent.
    pub async fn exec_as(
        &self,
        name: Option<ExecId>,
        start: ToExec,
        shown: impl FnOnce(&ExecHandle),
    ) -> Result<Exec, VmError> {
        self.runs()?;
        let (listener, ends) = ExecSink::new(rand::random(), name);
        let exec = Exec::of(ends, &self.requests);
        shown(&exec.handle);
        match send_exactly_once(&self.requests, ExactlyOnce::Start(listener, start)).await {
            Ok(()) => Ok(exec),
            Err(_) => Err(self.why_gone().await),
        }
    }

    /// Returns the execs that arrived in this migration, each resuming where the source host
    /// stopped. Returns `None` on a second call, or if the run did not arrive through this
    /// migration.
    pub async fn arrivals(&self, number: MigrationNumber) -> Option<BTreeMap<ExecId, Exec>> {
        let arrivals = self.ask(|answer| GuestLinkRequest::Arrivals(number, answer)).await.ok()?;
        let named = |ends: ExecReceivers| Some((ends.from.exec?, Exec::of(ends, &self.requests)));
        Some(arrivals.into_iter().filter_map(named).collect())
    }

    /// Returns the run's new host if the run has migrated without this host's latest requests.
    /// Waits while the guest is paused for a migration.
    pub async fn left_for(&self) -> Option<HostId> {
        if self.whereabouts() == RunOwner::Here {
            return None;
        }
        send_exactly_once(&self.requests, ExactlyOnce::Nothing).await.err()?;
        self.went_to().await
    }
}

async fn send_exactly_once(
    requests: &mpsc::Sender<GuestLinkRequest>,
    sure: ExactlyOnce,
) -> Result<(), VmError> {
    let (taken, mut was_taken) = oneshot::channel();
    requests.send(GuestLinkRequest::Sure(sure, taken)).await.map_err(|_| VmError::Ended)?;
    let is_taken = tokio::select! {
        answer = &mut was_taken => answer.is_ok(),
        // A request sent just as the link closes may stay in the queue unanswered.
        () = requests.closed() => was_taken.try_recv().is_ok(),
    };
    is_taken.then_some(()).ok_or(VmError::Ended)
}

impl Exec {
    fn of(ends: ExecReceivers, requests: &mpsc::Sender<GuestLinkRequest>) -> Exec {
        let ExecReceivers { from, said, stdin_upto, standing } = ends;
        let handle = ExecHandle { number: from.number, requests: requests.clone(), standing };
        let (taken, given) = (from.output_heard, from.output_upto);
        Exec {
            stdin: ExecStdin { handle: handle.clone(), upto: stdin_upto, sent: from.stdin_sent },
            heard: ExecEvents { handle: handle.clone(), said, taken, given, is_cut: false },
            handle,
        }
    }
}

impl ExecHandle {
    /// Sends a message to the exec. The message may be lost if the run migrates.
    pub async fn say(&self, say: ToExec) -> Result<(), VmError> {
        let message = HostToGuest::Exec { exec: self.number, say };
        self.requests.send(GuestLinkRequest::Say(message)).await.map_err(|_| VmError::Ended)
    }

    /// Returns the status that the agent last reported, which may be ahead of the output read so
    /// far.
    pub fn standing(&self) -> ExecStatus {
        *self.standing.borrow()
    }
}

impl ExecStdin {
    /// Returns once the bytes are queued for delivery, and leaves any undelivered bytes in `rest`.
    /// Each chunk waits for credit for its full length: a partial chunk would cost the guest as
    /// much, and an agent that has consumed half its window grants credit for several chunks.
    pub async fn write(&mut self, rest: &mut Bytes) -> Result<(), VmError> {
        while !rest.is_empty() {
            let count = rest.len().min(STDIN_DATA_MAX);
            let end = self.sent + count as u64;
            self.upto.wait_for(|upto| *upto >= end).await.map_err(|_| VmError::Ended)?;
            self.say(ToExec::Stdin(rest[..count].to_vec())).await?;
            (self.sent, *rest) = (end, rest.slice(count..));
        }
        Ok(())
    }

    pub async fn close(&self) -> Result<(), VmError> {
        self.say(ToExec::Eof).await
    }

    async fn say(&self, say: ToExec) -> Result<(), VmError> {
        send_exactly_once(&self.handle.requests, ExactlyOnce::Say(self.handle.number, say)).await
    }
}

impl ExecEvents {
    /// Returns the next message, or `None` once the VM is gone. Consuming output grants the agent
    /// more credit.
    pub async fn next(&mut self) -> Option<FromExec> {
        if self.taken + OUTPUT_WINDOW >= self.given + OUTPUT_WINDOW / 2 {
            self.given = self.taken + OUTPUT_WINDOW;
            // Ignore the error: if the VM is gone, its last messages must still be delivered.
            let _ = self.handle.say(ToExec::OutputCredit { upto: self.given }).await;
        }
        let said = self.said.recv().await;
        self.is_cut = said.is_none();
        let said = said?;
        if let FromExec::Output { bytes, .. } = &said {
            self.taken += output_cost(bytes.len());
        }
        Some(said)
    }

    /// Returns whether the last call of `next` found that the VM is gone.
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }
}

/// The sending side for the messages about one exec.
#[derive(Debug)]
pub struct ExecSink {
    conversation: ExecChannelState,
    said: mpsc::Sender<FromExec>,
    stdin_upto: watch::Sender<u64>,
    standing: watch::Sender<ExecStatus>,
}

/// The receiving side for the messages about one exec.
#[derive(Debug)]
pub struct ExecReceivers {
    /// The channel state from which this exec starts or resumes.
    pub from: ExecChannelState,
    pub said: mpsc::Receiver<FromExec>,
    stdin_upto: watch::Receiver<u64>,
    standing: watch::Receiver<ExecStatus>,
}

impl ExecSink {
    /// Creates both ends for an exec that has not been started.
    pub fn new(number: u32, exec: Option<ExecId>) -> (ExecSink, ExecReceivers) {
        let (stdin_upto, output_upto) = (STDIN_WINDOW, OUTPUT_WINDOW);
        ExecSink::of(ExecChannelState {
            number,
            exec,
            stdin_upto,
            output_upto,
            ..Default::default()
        })
    }

    /// Creates both ends from a saved channel state. Repeats the `Started` message if the process
    /// has started.
    pub fn of(conversation: ExecChannelState) -> (ExecSink, ExecReceivers) {
        let (tell, said) = mpsc::channel(MESSAGES);
        let (credit, stdin_upto) = watch::channel(conversation.stdin_upto);
        let (show, standing) = watch::channel(ExecStatus::Starting);
        let mut listener =
            ExecSink { conversation, said: tell, stdin_upto: credit, standing: show };
        if let Some(pid) = conversation.pid {
            listener.hear(FromExec::Started { pid });
        }
        (listener, ExecReceivers { from: conversation, said, stdin_upto, standing })
    }

    /// Delivers a message from the agent. Returns whether more messages are expected.
    fn hear(&mut self, said: FromExec) -> bool {
        let conversation = &mut self.conversation;
        let code = match &said {
            FromExec::StdinCredit { upto } => {
                conversation.stdin_upto = *upto;
                self.stdin_upto.send_replace(*upto);
                return true;
            }
            FromExec::Output { bytes, .. } => {
                conversation.output_heard += output_cost(bytes.len());
                None
            }
            FromExec::Started { pid } => {
                conversation.pid = Some(*pid);
                self.standing.send_replace(ExecStatus::Running { pid: *pid });
                None
            }
            FromExec::StartFailed(failure) => Some(i32::from(failure.code)),
            FromExec::Exited(cause) => Some(cause.code()),
        };
        if let Some(code) = code {
            self.standing.send_replace(ExecStatus::Ended { code, pid: conversation.pid });
        }
        let honest = conversation.output_heard <= conversation.output_upto;
        honest && self.said.try_send(said).is_ok() && code.is_none()
    }
}

/// The sinks of all execs on one guest link.
#[derive(Debug, Default)]
pub struct ExecSinks(BTreeMap<u32, ExecSink>);

impl ExecSinks {
    /// Adds a sink and returns its exec number.
    pub fn add(&mut self, listener: ExecSink) -> u32 {
        let number = listener.conversation.number;
        self.0.insert(number, listener);
        number
    }

    /// Updates the flow control counters for a message sent to the agent.
    pub fn said(&mut self, exec: u32, say: &ToExec) {
        let Some(ExecSink { conversation, .. }) = self.0.get_mut(&exec) else { return };
        if let ToExec::OutputCredit { upto } = say {
            conversation.output_upto = *upto;
        } else if let ToExec::Stdin(bytes) = say {
            conversation.stdin_sent += bytes.len() as u64;
        }
    }

    /// Routes a message from the agent to its exec. Ignores unknown execs, which an earlier node
    /// process started.
    pub fn hear(&mut self, exec: u32, said: FromExec) {
        if self.0.get_mut(&exec).is_some_and(|listener| !listener.hear(said)) {
            self.0.remove(&exec);
        }
    }

    pub fn conversations(&self) -> Vec<ExecChannelState> {
        self.0.values().map(|listener| listener.conversation).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::guest::ExitCause;
    use berth_model::stream::OutputStream;

    fn listener(listeners: &mut ExecSinks) -> mpsc::Receiver<FromExec> {
        let (listener, ends) = ExecSink::new(1, None);
        listeners.add(listener);
        ends.said
    }

    fn output(length: usize) -> FromExec {
        FromExec::Output { stream: OutputStream::Stdout, bytes: vec![0; length] }
    }

    #[tokio::test]
    async fn stdin_goes_in_whole_pieces_and_waits_for_credit() {
        let (requests, mut sent) = mpsc::channel(MESSAGES);
        let (ExecSink { stdin_upto: credit, .. }, ends) = ExecSink::new(1, None);
        let mut stdin = Exec::of(ends, &requests).stdin;
        let mut bytes = vec![0u8; 10 * STDIN_DATA_MAX].into();
        let writing = stdin.write(&mut bytes);
        let hearing = async {
            for number in 0..10 {
                if number == STDIN_WINDOW as usize / STDIN_DATA_MAX {
                    assert!(sent.try_recv().is_err(), "more is sent than there is credit for");
                    credit.send_replace(2 * STDIN_WINDOW);
                }
                let said = sent.recv().await;
                let Some(GuestLinkRequest::Sure(ExactlyOnce::Say(_, ToExec::Stdin(bytes)), taken)) =
                    said
                else {
                    panic!("{said:?}");
                };
                assert_eq!(bytes.len(), STDIN_DATA_MAX);
                taken.send(()).unwrap();
                // Let the writer send the next chunk.
                tokio::task::yield_now().await;
            }
        };
        let (written, ()) = tokio::join!(writing, hearing);
        written.unwrap();
    }

    #[test]
    fn an_agent_that_exceeds_its_credit_is_heard_no_more() {
        let mut listeners = ExecSinks::default();
        let mut heard = listener(&mut listeners);
        listeners.hear(1, output(200_000));
        listeners.hear(1, output(100_000));
        assert_eq!(heard.try_recv().unwrap(), output(200_000));
        assert_eq!(heard.try_recv(), Err(mpsc::error::TryRecvError::Disconnected));
    }

    #[test]
    fn credit_lets_more_come_and_the_exit_is_the_last() {
        let mut listeners = ExecSinks::default();
        let mut heard = listener(&mut listeners);
        listeners.hear(1, output(200_000));
        listeners.said(1, &ToExec::OutputCredit { upto: 400_000 });
        listeners.hear(1, output(100_000));
        listeners.hear(1, FromExec::Exited(ExitCause::Code(3)));
        listeners.hear(1, output(1));
        assert_eq!(heard.try_recv().unwrap(), output(200_000));
        assert_eq!(heard.try_recv().unwrap(), output(100_000));
        assert_eq!(heard.try_recv().unwrap(), FromExec::Exited(ExitCause::Code(3)));
        assert_eq!(heard.try_recv(), Err(mpsc::error::TryRecvError::Disconnected));
    }
}
