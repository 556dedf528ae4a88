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

/// Capacity of each exec's queue of messages from the guest agent. Exceeds the number of messages
/// that a well-behaved agent can send within its flow control window.
const MESSAGES: usize = 2 * (OUTPUT_WINDOW / output_cost(0)) as usize;

/// An exec process in the container: its control handle, its stdin and its events.
#[derive(Debug)]
pub struct Exec {
    pub handle: ExecHandle,
    pub stdin: ExecStdin,
    /// The guest agent's messages about this exec.
    pub heard: ExecEvents,
}

/// A handle for sending messages to an exec.
#[derive(Clone, Debug)]
pub struct ExecHandle {
    number: u32,
    requests: mpsc::Sender<GuestLinkRequest>,
    status: watch::Receiver<ExecStatus>,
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
    messages: mpsc::Receiver<FromExec>,
    /// Flow control cost of the exec's output that has been read so far. `granted` is the total
    /// cost up to which the guest agent may send output.
    consumed: u64,
    granted: u64,
    is_cut: bool,
}

impl VmHandle {
    /// Starts a guest operation (such as listing or copying files), or an exec that is dropped if
    /// the run migrates. The message `start` determines which.
    pub async fn exec(&self, start: ToExec) -> Result<Exec, VmError> {
        self.exec_as(None, start, |_| ()).await
    }

    /// Starts an exec. If it has a `name`, it survives a migration of the run. `on_handle` receives
    /// the exec's handle before the request is sent to the guest agent.
    pub async fn exec_as(
        &self,
        name: Option<ExecId>,
        start: ToExec,
        on_handle: impl FnOnce(&ExecHandle),
    ) -> Result<Exec, VmError> {
        self.check_running()?;
        let (sink, receivers) = ExecSink::new(rand::random(), name);
        let exec = Exec::of(receivers, &self.requests);
        on_handle(&exec.handle);
        match send_exactly_once(&self.requests, ExactlyOnce::Start(sink, start)).await {
            Ok(()) => Ok(exec),
            Err(_) => Err(self.link_closed_error().await),
        }
    }

    /// Returns the execs that arrived in this migration, each resuming where the source host
    /// stopped. Returns `None` on a second call, or if the run did not arrive through this
    /// migration.
    pub async fn arrivals(&self, number: MigrationNumber) -> Option<BTreeMap<ExecId, Exec>> {
        let arrivals = self.ask(|answer| GuestLinkRequest::Arrivals(number, answer)).await.ok()?;
        let named = |receivers: ExecReceivers| {
            Some((receivers.from.exec?, Exec::of(receivers, &self.requests)))
        };
        Some(arrivals.into_iter().filter_map(named).collect())
    }

    /// Returns the run's new host if the run migrated before this host's latest requests reached
    /// the guest. Waits while the guest is paused for a migration.
    pub async fn migration_target(&self) -> Option<HostId> {
        if self.owner() == RunOwner::Here {
            return None;
        }
        send_exactly_once(&self.requests, ExactlyOnce::Nothing).await.err()?;
        self.migrated_to().await
    }
}

async fn send_exactly_once(
    requests: &mpsc::Sender<GuestLinkRequest>,
    request: ExactlyOnce,
) -> Result<(), VmError> {
    let (taken, mut was_taken) = oneshot::channel();
    requests
        .send(GuestLinkRequest::SendExactlyOnce(request, taken))
        .await
        .map_err(|_| VmError::Ended)?;
    let is_taken = tokio::select! {
        answer = &mut was_taken => answer.is_ok(),
        // Also stop waiting when the guest link closes, because a request sent at that moment may
        // stay in its queue and never be acknowledged.
        () = requests.closed() => was_taken.try_recv().is_ok(),
    };
    is_taken.then_some(()).ok_or(VmError::Ended)
}

impl Exec {
    fn of(receivers: ExecReceivers, requests: &mpsc::Sender<GuestLinkRequest>) -> Exec {
        let ExecReceivers { from, messages, stdin_upto, status } = receivers;
        let handle = ExecHandle { number: from.number, requests: requests.clone(), status };
        let (consumed, granted) = (from.output_heard, from.output_upto);
        Exec {
            stdin: ExecStdin { handle: handle.clone(), upto: stdin_upto, sent: from.stdin_sent },
            heard: ExecEvents {
                handle: handle.clone(),
                messages,
                consumed,
                granted,
                is_cut: false,
            },
            handle,
        }
    }
}

impl ExecHandle {
    /// Sends a message to the exec. The message may be lost if the run migrates.
    pub async fn send(&self, to_exec: ToExec) -> Result<(), VmError> {
        let message = HostToGuest::Exec { exec: self.number, say: to_exec };
        self.requests.send(GuestLinkRequest::Send(message)).await.map_err(|_| VmError::Ended)
    }

    /// Returns the status that the agent last reported, which may be ahead of the output read so
    /// far.
    pub fn status(&self) -> ExecStatus {
        *self.status.borrow()
    }
}

impl ExecStdin {
    /// Returns once the bytes are queued for delivery, and leaves any undelivered bytes in `rest`.
    ///
    /// A chunk is sent only when there is flow-control credit for all of it, because a partial
    /// chunk costs the guest as much as a full chunk. The agent grants credit for several chunks
    /// once it has consumed half its window.
    pub async fn write(&mut self, rest: &mut Bytes) -> Result<(), VmError> {
        while !rest.is_empty() {
            let count = rest.len().min(STDIN_DATA_MAX);
            let end = self.sent + count as u64;
            self.upto.wait_for(|upto| *upto >= end).await.map_err(|_| VmError::Ended)?;
            self.send(ToExec::Stdin(rest[..count].to_vec())).await?;
            (self.sent, *rest) = (end, rest.slice(count..));
        }
        Ok(())
    }

    pub async fn close(&self) -> Result<(), VmError> {
        self.send(ToExec::Eof).await
    }

    async fn send(&self, to_exec: ToExec) -> Result<(), VmError> {
        send_exactly_once(&self.handle.requests, ExactlyOnce::Send(self.handle.number, to_exec))
            .await
    }
}

impl ExecEvents {
    /// Returns the next message, or `None` once the VM is gone. Consuming output grants the agent
    /// more credit.
    pub async fn next(&mut self) -> Option<FromExec> {
        if self.consumed + OUTPUT_WINDOW >= self.granted + OUTPUT_WINDOW / 2 {
            self.granted = self.consumed + OUTPUT_WINDOW;
            // Ignore a failure to grant more output credit: if the VM is gone, the exec's queued
            // messages must still be returned below.
            let _ = self.handle.send(ToExec::OutputCredit { upto: self.granted }).await;
        }
        let message = self.messages.recv().await;
        self.is_cut = message.is_none();
        let message = message?;
        if let FromExec::Output { bytes, .. } = &message {
            self.consumed += output_cost(bytes.len());
        }
        Some(message)
    }

    /// Returns whether the last call of `next` found that the VM is gone.
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }
}

/// The guest link's end of an exec, into which it delivers the guest agent's messages.
#[derive(Debug)]
pub struct ExecSink {
    channel_state: ExecChannelState,
    messages: mpsc::Sender<FromExec>,
    stdin_upto: watch::Sender<u64>,
    status: watch::Sender<ExecStatus>,
}

/// The consumer's end of an exec, from which it receives the guest agent's messages.
#[derive(Debug)]
pub struct ExecReceivers {
    /// The exec's flow control counters and status at its start, or at the point where it resumes
    /// after a migration.
    pub from: ExecChannelState,
    pub messages: mpsc::Receiver<FromExec>,
    stdin_upto: watch::Receiver<u64>,
    status: watch::Receiver<ExecStatus>,
}

impl ExecSink {
    /// Creates the sink and the receivers for an exec that has not been started.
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

    /// Creates the sink and the receivers for an exec from its saved state, as after a migration.
    /// Repeats the `Started` message if the process has started.
    pub fn of(channel_state: ExecChannelState) -> (ExecSink, ExecReceivers) {
        let (message_sender, messages) = mpsc::channel(MESSAGES);
        let (credit, stdin_upto) = watch::channel(channel_state.stdin_upto);
        let (status_sender, status) = watch::channel(ExecStatus::Starting);
        let mut sink = ExecSink {
            channel_state,
            messages: message_sender,
            stdin_upto: credit,
            status: status_sender,
        };
        if let Some(pid) = channel_state.pid {
            sink.deliver(FromExec::Started { pid });
        }
        (sink, ExecReceivers { from: channel_state, messages, stdin_upto, status })
    }

    /// Delivers a message from the agent. Returns whether more messages are expected.
    fn deliver(&mut self, message: FromExec) -> bool {
        let channel_state = &mut self.channel_state;
        let code = match &message {
            FromExec::StdinCredit { upto } => {
                channel_state.stdin_upto = *upto;
                self.stdin_upto.send_replace(*upto);
                return true;
            }
            FromExec::Output { bytes, .. } => {
                channel_state.output_heard += output_cost(bytes.len());
                None
            }
            FromExec::Started { pid } => {
                channel_state.pid = Some(*pid);
                self.status.send_replace(ExecStatus::Running { pid: *pid });
                None
            }
            FromExec::StartFailed(failure) => Some(i32::from(failure.code)),
            FromExec::Exited(cause) => Some(cause.code()),
        };
        if let Some(code) = code {
            self.status.send_replace(ExecStatus::Ended { code, pid: channel_state.pid });
        }
        let within_credit = channel_state.output_heard <= channel_state.output_upto;
        within_credit && self.messages.try_send(message).is_ok() && code.is_none()
    }
}

/// The sinks of all execs on one guest link.
#[derive(Debug, Default)]
pub struct ExecSinks(BTreeMap<u32, ExecSink>);

impl ExecSinks {
    /// Adds a sink and returns its exec number.
    pub fn add(&mut self, sink: ExecSink) -> u32 {
        let number = sink.channel_state.number;
        self.0.insert(number, sink);
        number
    }

    /// Updates the flow control counters for a message sent to the agent.
    pub fn record_sent(&mut self, exec: u32, message: &ToExec) {
        let Some(ExecSink { channel_state, .. }) = self.0.get_mut(&exec) else { return };
        if let ToExec::OutputCredit { upto } = message {
            channel_state.output_upto = *upto;
        } else if let ToExec::Stdin(bytes) = message {
            channel_state.stdin_sent += bytes.len() as u64;
        }
    }

    /// Routes a message from the agent to its exec. Ignores unknown execs, which an earlier node
    /// process started.
    pub fn deliver(&mut self, exec: u32, message: FromExec) {
        if self.0.get_mut(&exec).is_some_and(|sink| !sink.deliver(message)) {
            self.0.remove(&exec);
        }
    }

    pub fn channel_states(&self) -> Vec<ExecChannelState> {
        self.0.values().map(|sink| sink.channel_state).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::guest::ExitCause;
    use berth_model::stream::OutputStream;

    fn sink(sinks: &mut ExecSinks) -> mpsc::Receiver<FromExec> {
        let (sink, receivers) = ExecSink::new(1, None);
        sinks.add(sink);
        receivers.messages
    }

    fn output(length: usize) -> FromExec {
        FromExec::Output { stream: OutputStream::Stdout, bytes: vec![0; length] }
    }

    #[tokio::test]
    async fn stdin_is_sent_in_full_chunks_within_credit() {
        let (requests, mut sent) = mpsc::channel(MESSAGES);
        let (ExecSink { stdin_upto: credit, .. }, receivers) = ExecSink::new(1, None);
        let mut stdin = Exec::of(receivers, &requests).stdin;
        let mut bytes = vec![0u8; 10 * STDIN_DATA_MAX].into();
        let writing = stdin.write(&mut bytes);
        let receiving = async {
            for number in 0..10 {
                if number == STDIN_WINDOW as usize / STDIN_DATA_MAX {
                    assert!(sent.try_recv().is_err(), "more data was sent than the credit allows");
                    credit.send_replace(2 * STDIN_WINDOW);
                }
                let request = sent.recv().await;
                let Some(GuestLinkRequest::SendExactlyOnce(
                    ExactlyOnce::Send(_, ToExec::Stdin(bytes)),
                    taken,
                )) = request
                else {
                    panic!("{request:?}");
                };
                assert_eq!(bytes.len(), STDIN_DATA_MAX);
                taken.send(()).unwrap();
                // Let the writer send the next chunk.
                tokio::task::yield_now().await;
            }
        };
        let (written, ()) = tokio::join!(writing, receiving);
        written.unwrap();
    }

    #[test]
    fn exec_channel_closes_when_guest_agent_exceeds_output_credit() {
        let mut sinks = ExecSinks::default();
        let mut events = sink(&mut sinks);
        sinks.deliver(1, output(200_000));
        sinks.deliver(1, output(100_000));
        assert_eq!(events.try_recv().unwrap(), output(200_000));
        assert_eq!(events.try_recv(), Err(mpsc::error::TryRecvError::Disconnected));
    }

    #[test]
    fn granted_credit_allows_more_exec_output_and_exit_closes_channel() {
        let mut sinks = ExecSinks::default();
        let mut events = sink(&mut sinks);
        sinks.deliver(1, output(200_000));
        sinks.record_sent(1, &ToExec::OutputCredit { upto: 400_000 });
        sinks.deliver(1, output(100_000));
        sinks.deliver(1, FromExec::Exited(ExitCause::Code(3)));
        sinks.deliver(1, output(1));
        assert_eq!(events.try_recv().unwrap(), output(200_000));
        assert_eq!(events.try_recv().unwrap(), output(100_000));
        assert_eq!(events.try_recv().unwrap(), FromExec::Exited(ExitCause::Code(3)));
        assert_eq!(events.try_recv(), Err(mpsc::error::TryRecvError::Disconnected));
    }
}
