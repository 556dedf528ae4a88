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
        news: &mpsc::Sender<GuestEvent>,
    ) -> Result<bool, GuestLinkClosed> {
        self.heard = Instant::now();
        let received = self.endpoint.receive(bytes);
        while let Some(message) = self.endpoint.pop() {
            let heard = match codec::decode(&message, TO_HOST_MESSAGE_MAX) {
                Ok(GuestToHost::ReadModule(request)) => {
                    self.serve_module(request).await;
                    None
                }
                Ok(message) => self.dispatch_message(message),
                Err(error) => Some(GuestEvent::Broken(format!("invalid message: {error}"))),
            };
            let Some(heard) = heard else { continue };
            let broken = matches!(heard, GuestEvent::Broken(_));
            news.send(heard).await.map_err(|_| GuestLinkClosed)?;
            if broken {
                return Err(GuestLinkClosed);
            }
        }
        match received {
            Ok(()) => Ok(true),
            Err(ChannelError::OutOfStep) => Ok(false),
            Err(error @ (ChannelError::GuestForgot | ChannelError::Protocol { .. })) => {
                news.send(GuestEvent::Broken(error.to_string()))
                    .await
                    .map_err(|_| GuestLinkClosed)?;
                Err(GuestLinkClosed)
            }
        }
    }

    pub(super) fn dispatch_message(&mut self, message: GuestToHost) -> Option<GuestEvent> {
        match message {
            GuestToHost::Ready { kernel, agent, uptime_ns, standing } => {
                if let GuestStatus::Running { stdin_received, stdin_upto, .. } = &standing {
                    self.started(*stdin_received, *stdin_upto);
                }
                if let GuestStatus::Exited(status) = &standing {
                    self.exited = Some(*status);
                }
                let uptime = Duration::from_nanos(uptime_ns);
                Some(GuestEvent::Ready { kernel, agent, uptime, standing })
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
                self.asked = None;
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
            GuestToHost::Exec { exec, said } => {
                self.listeners.hear(exec, said);
                None
            }
            GuestToHost::VolumeFrozen { volume, frozen } => {
                // A thaw request must not be answered by the confirmation of a freeze that was
                // requested just before it.
                let heard = |(asked, still, _): &mut (VolumeId, bool, _)| {
                    *asked == volume && (*still || !frozen)
                };
                for (_, _, answer) in self.freezes.extract_if(.., heard) {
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
            // Handled in `receive`, because it must wait for file I/O.
            GuestToHost::ReadModule(_) => None,
        }
    }

    fn started(&mut self, stdin_sent: u64, stdin_upto: u64) {
        self.running = true;
        self.stdin_sent = stdin_sent;
        self.stdin_upto = stdin_upto;
        // A guest can report a start any number of times, so drop the queued duplicates first.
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
