//! Inbound messages from the guest agent. Responses go to their requesters, and everything else
//! becomes an event.

use super::{GuestEvent, GuestLinkClosed, GuestLinkTask};
use berth_model::VolumeId;
use berth_model::guest::{GuestStatus, GuestToHost, HostToGuest, STDIN_WINDOW};
use berth_wire::channel::{ChannelError, TO_HOST_MESSAGE_MAX};
use berth_wire::codec;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

impl GuestLinkTask {
    /// Processes bytes from the agent. Returns whether the channel is still in sync.
    pub(super) async fn receive(
        &mut self,
        bytes: &[u8],
        events: &mpsc::Sender<GuestEvent>,
    ) -> Result<bool, GuestLinkClosed> {
        self.last_received_at = Instant::now();
        let received = self.endpoint.receive(bytes);
        while let Some(message) = self.endpoint.pop() {
            let event = match codec::decode(&message, TO_HOST_MESSAGE_MAX) {
                Ok(GuestToHost::ReadModule(request)) => {
                    self.serve_module(request).await;
                    None
                }
                Ok(message) => self.dispatch_message(message),
                Err(error) => Some(GuestEvent::Broken(format!("invalid message: {error}"))),
            };
            let Some(event) = event else { continue };
            let broken = matches!(event, GuestEvent::Broken(_));
            events.send(event).await.map_err(|_| GuestLinkClosed)?;
            if broken {
                return Err(GuestLinkClosed);
            }
        }
        match received {
            Ok(()) => Ok(true),
            Err(ChannelError::OutOfStep) => Ok(false),
            Err(error @ (ChannelError::GuestForgot | ChannelError::Protocol { .. })) => {
                events
                    .send(GuestEvent::Broken(error.to_string()))
                    .await
                    .map_err(|_| GuestLinkClosed)?;
                Err(GuestLinkClosed)
            }
        }
    }

    pub(super) fn dispatch_message(&mut self, message: GuestToHost) -> Option<GuestEvent> {
        match message {
            GuestToHost::Ready { kernel, agent, uptime_ns, standing: guest_status } => {
                if let GuestStatus::Running { stdin_received, stdin_upto, .. } = &guest_status {
                    self.started(*stdin_received, *stdin_upto);
                }
                if let GuestStatus::Exited(status) = &guest_status {
                    self.exited = Some(*status);
                }
                let uptime = Duration::from_nanos(uptime_ns);
                Some(GuestEvent::Ready { kernel, agent, uptime, status: guest_status })
            }
            GuestToHost::Started { .. } => {
                // Ignore a repeated `Started` message for a process that is already known to be
                // running.
                if !self.running {
                    self.started(0, STDIN_WINDOW);
                }
                Some(GuestEvent::Started)
            }
            GuestToHost::StartFailed(failure) => Some(GuestEvent::StartFailed(failure)),
            GuestToHost::SetupFailed { text } => Some(GuestEvent::SetupFailed { text }),
            GuestToHost::StdinCredit { upto } => {
                self.stdin_upto = self.stdin_upto.max(upto);
                None
            }
            GuestToHost::Stats(sample) => {
                self.sample_requested_at = None;
                for waiting in self.samples.drain(..) {
                    // The requester may have dropped its receiver.
                    let _ = waiting.send((*sample).clone());
                }
                Some(GuestEvent::Sample(*sample))
            }
            GuestToHost::Exited(status) => {
                self.exited = Some(status);
                Some(GuestEvent::Exited(status))
            }
            GuestToHost::FlushFailed { text } => Some(GuestEvent::FlushFailed { text }),
            GuestToHost::Frozen { frozen } => Some(GuestEvent::Frozen(frozen)),
            GuestToHost::Health(report) => {
                self.health = Some((*report).clone());
                Some(GuestEvent::Health(report))
            }
            GuestToHost::Exec { exec, said: exec_message } => {
                self.exec_sinks.deliver(exec, exec_message);
                None
            }
            GuestToHost::VolumeFrozen { volume, frozen } => {
                // A "frozen" confirmation answers only pending freeze requests for the volume. A
                // thaw requested right after that freeze must wait for its own confirmation.
                let is_answered = |(requested, is_freeze, _): &mut (VolumeId, bool, _)| {
                    *requested == volume && (*is_freeze || !frozen)
                };
                for (_, _, answer) in self.freezes.extract_if(.., is_answered) {
                    // The requester may have dropped its receiver.
                    let _ = answer.send(frozen);
                }
                None
            }
            GuestToHost::NicsSet { slots } => {
                if let Some(answer) = self.nics.pop_front() {
                    // The requester may have dropped its receiver.
                    let _ = answer.send(slots);
                }
                None
            }
            // Sent only by a template or spare VM that has no container yet.
            GuestToHost::Rehearsed => None,
            // A request for a kernel module is handled earlier, in `receive`, because serving it
            // waits for file I/O.
            GuestToHost::ReadModule(_) => None,
        }
    }

    fn started(&mut self, stdin_sent: u64, stdin_upto: u64) {
        self.running = true;
        self.stdin_sent = stdin_sent;
        self.stdin_upto = stdin_upto;
        // Drop queued `Resize` and `Freeze` messages before queueing them again below. Otherwise a
        // guest that reports its start repeatedly could grow the queue without limit.
        self.waiting.retain(|waiting| {
            !matches!(waiting, HostToGuest::Resize { .. } | HostToGuest::Freeze { .. })
        });
        if let Some((rows, columns)) = self.size {
            self.waiting.push_back(HostToGuest::Resize { rows, columns });
        }
        if let Some(frozen) = self.frozen {
            self.waiting.push_back(HostToGuest::Freeze { frozen });
        }
        if let Some(limits) = &self.limits {
            self.waiting.push_back(HostToGuest::Limit(limits.clone()));
        }
    }
}
