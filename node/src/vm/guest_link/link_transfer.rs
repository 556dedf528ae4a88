//! Transfers the guest link during a migration. The source saves its end of the channel, and the
//! target resumes from that state.
//!
//! Guarantees:
//! - Messages that either side has accepted are not resent, and all others are.
//! - A sender must repeat a message exactly if it has not been acknowledged.

use super::{ExactlyOnce, GuestEvent, GuestLinkRequest, GuestLinkTask, Stdin};
use crate::vm::exec::{ExecReceivers, ExecSink};
use berth_model::container::exec::ToExec;
use berth_model::guest::{HostToGuest, PROTOCOL_MAX, PROTOCOL_MIN};
use berth_model::handover::AgentLink;
use berth_model::migration::MigrationNumber;
use berth_wire::channel::Endpoint;
use tokio::sync::oneshot;

impl GuestLinkTask {
    pub(super) fn take_exactly_once(&mut self, request: ExactlyOnce, taken: oneshot::Sender<()>) {
        if let Some(deferred) = &mut self.deferred {
            return deferred.push((request, taken));
        }
        match request {
            ExactlyOnce::Start(sink, message) => {
                let exec = self.exec_sinks.add(sink);
                self.enqueue(GuestLinkRequest::Send(HostToGuest::Exec { exec, say: message }));
            }
            ExactlyOnce::Send(exec, message) => {
                self.enqueue(GuestLinkRequest::Send(HostToGuest::Exec { exec, say: message }))
            }
            ExactlyOnce::Nothing => {}
        }
        // The requester may have dropped its receiver.
        let _ = taken.send(());
    }

    /// Saves the link's state for a migration's target host. The state includes any stdin that the
    /// guest has no capacity for yet. That stdin is acknowledged to its writer here.
    pub(super) fn hand_over(&mut self, answer: oneshot::Sender<AgentLink>) {
        let Some(channel) = self.endpoint.save() else { return };
        self.deferred.get_or_insert_default();
        let mut stdin_rest = Vec::new();
        if let Some(Stdin::Data { bytes, taken }) = &mut self.stdin {
            stdin_rest = bytes.to_vec();
            // The writer may have dropped its receiver.
            let _ = std::mem::replace(taken, oneshot::channel().0).send(());
        }
        // Drop queued chunks of kernel module files: a target host of an older release could not
        // decode them, and the guest requests them again.
        self.waiting.retain(|message| !matches!(message, HostToGuest::Module(_)));
        // The requester may have dropped its receiver.
        let _ = answer.send(AgentLink {
            channel,
            waiting: self.waiting.iter().cloned().collect(),
            running: self.running,
            exited: self.exited,
            health: self.health.clone(),
            stdin_sent: self.stdin_sent,
            stdin_upto: self.stdin_upto,
            stdin_rest,
            stdin_ends: matches!(self.stdin, Some(Stdin::Eof)),
            beside: self.exec_sinks.channel_states(),
        });
    }

    pub(super) fn stay(&mut self) {
        for (request, taken) in self.deferred.take().into_iter().flatten() {
            self.take_exactly_once(request, taken);
        }
    }

    /// Restores the source host's state into a new link. Returns the health and exit events that
    /// the source had received.
    pub(super) fn inherit(&mut self, number: MigrationNumber, saved: AgentLink) -> Vec<GuestEvent> {
        let Some(endpoint) = Endpoint::host(PROTOCOL_MIN..=PROTOCOL_MAX).restore(&saved.channel)
        else {
            let text = "the channel state from the source host is invalid";
            return vec![GuestEvent::Broken(text.to_owned())];
        };
        (self.endpoint, self.waiting, self.running) =
            (endpoint, saved.waiting.into(), saved.running);
        (self.stdin_sent, self.stdin_upto) = (saved.stdin_sent, saved.stdin_upto);
        let rest = Stdin::Data { bytes: saved.stdin_rest.into(), taken: oneshot::channel().0 };
        self.stdin = Some(if saved.stdin_ends { Stdin::Eof } else { rest });
        let mut arrivals = Vec::new();
        for channel_state in saved.beside {
            if channel_state.exec.is_none() {
                // An exec without an ID, such as a guest operation, does not survive the migration.
                // Detach from it in the guest. Its client gets an error.
                let (exec, message) = (channel_state.number, ToExec::Leave);
                self.waiting.push_back(HostToGuest::Exec { exec, say: message });
                continue;
            }
            let (sink, receivers) = ExecSink::of(channel_state);
            self.exec_sinks.add(sink);
            arrivals.push(receivers);
        }
        self.arrivals = Some((number, arrivals));
        (self.exited, self.health) = (saved.exited, saved.health.clone());
        let health = saved.health.map(|report| GuestEvent::Health(Box::new(report)));
        health.into_iter().chain(saved.exited.map(GuestEvent::Exited)).collect()
    }

    pub(super) fn give_arrivals(
        &mut self,
        number: MigrationNumber,
        answer: oneshot::Sender<Vec<ExecReceivers>>,
    ) {
        if let Some((_, arrivals)) = self.arrivals.take_if(|(arrived_in, _)| *arrived_in == number)
        {
            // The requester may have dropped its receiver.
            let _ = answer.send(arrivals);
        }
    }
}
