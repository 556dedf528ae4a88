//! Outbound messages to the guest agent: requests in order, and stdin within its credit.

use super::{GuestLinkRequest, GuestLinkTask, OLDER_THAN_FILES, Stdin, time};
use berth_model::container::exec::{FromExec, ToExec};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::files::FilesOperation;
use berth_model::guest::{
    FILES_SINCE, FLUSH_SINCE, HALTS_SINCE, HostToGuest, NICS_SINCE, SECRETS_SINCE, STDIN_DATA_MAX,
    StartFailure, Stdio, VOLUMES_SINCE, WATCHERS_SINCE,
};
use berth_wire::codec;
use bytes::Bytes;
use tokio::sync::oneshot;

const OLDER_THAN_COPIES: &str = "the guest agent is too old to copy into a stopped container with these mounts; run `berth \
     assets` on the host and restart the node";
const OLDER_THAN_WATCHERS: &str = "the guest agent is too old; restart the container";

impl GuestLinkTask {
    pub(super) fn enqueue(&mut self, request: GuestLinkRequest) {
        match request {
            GuestLinkRequest::Send(HostToGuest::Setup(mut spec)) => {
                if let (Stdio::Terminal { rows, columns, .. }, Some(size)) =
                    (&mut spec.process.stdio, self.size)
                {
                    (*rows, *columns) = size;
                }
                self.waiting.push_back(HostToGuest::Setup(spec));
            }
            GuestLinkRequest::Send(HostToGuest::Exec {
                exec,
                say: ToExec::Errand(GuestOperation::Files(_) | GuestOperation::Connect { .. }),
            }) if self.is_older_than(FILES_SINCE) => {
                let failure = StartFailure { code: 128, text: OLDER_THAN_FILES.to_owned() };
                self.exec_sinks.deliver(exec, FromExec::StartFailed(failure));
            }
            GuestLinkRequest::Send(HostToGuest::Exec { exec, say: ToExec::Errand(operation) })
                if operation.is_cp_while_stopped() && self.is_older_than(FLUSH_SINCE) =>
            {
                let failure = StartFailure { code: 128, text: OLDER_THAN_COPIES.to_owned() };
                self.exec_sinks.deliver(exec, FromExec::StartFailed(failure));
            }
            GuestLinkRequest::Send(HostToGuest::Exec {
                exec,
                say: ToExec::Errand(GuestOperation::Files(FilesOperation::NotifyWatchers)),
            }) if self.is_older_than(WATCHERS_SINCE) => {
                let failure = StartFailure { code: 128, text: OLDER_THAN_WATCHERS.to_owned() };
                self.exec_sinks.deliver(exec, FromExec::StartFailed(failure));
            }
            GuestLinkRequest::Send(message) => {
                if let HostToGuest::Exec { exec, say: to_exec } = &message {
                    self.exec_sinks.record_sent(*exec, to_exec);
                }
                self.waiting.push_back(message);
            }
            GuestLinkRequest::SendExactlyOnce(exactly_once, taken) => {
                self.take_exactly_once(exactly_once, taken)
            }
            GuestLinkRequest::HandOver(answer) => self.hand_over(answer),
            GuestLinkRequest::Stay => self.stay(),
            GuestLinkRequest::Arrivals(number, answer) => self.give_arrivals(number, answer),
            GuestLinkRequest::Resize { rows, columns } => {
                self.size = Some((rows, columns));
                if self.running {
                    self.waiting.push_back(HostToGuest::Resize { rows, columns });
                }
            }
            GuestLinkRequest::Freeze(frozen) => {
                self.frozen = Some(frozen);
                if self.running {
                    self.waiting.push_back(HostToGuest::Freeze { frozen });
                }
            }
            GuestLinkRequest::Secrets(files) => {
                if !self.is_older_than(SECRETS_SINCE) {
                    let message = |(id, data)| HostToGuest::Secret { id, data };
                    self.waiting.extend(files.into_iter().map(message));
                }
            }
            GuestLinkRequest::Limit(limits) => {
                if self.running {
                    self.waiting.push_back(HostToGuest::Limit(limits.clone()));
                }
                self.limits = Some(limits);
            }
            GuestLinkRequest::Sample(answer) => {
                self.samples.push(answer);
                self.request_sample();
            }
            GuestLinkRequest::FreezeVolume { volume, seconds, answer } => {
                if self.is_older_than(VOLUMES_SINCE) {
                    // The requester may have dropped its receiver.
                    let _ = answer.send(false);
                } else {
                    self.freezes.push((volume, seconds > 0, answer));
                    self.waiting.push_back(HostToGuest::FreezeVolume { volume, seconds });
                }
            }
            GuestLinkRequest::SetNics { nics, answer } => {
                self.nics.push_back(answer);
                if !self.is_older_than(NICS_SINCE) {
                    self.waiting.push_back(HostToGuest::SetNics(nics));
                }
            }
        }
    }

    /// Moves queued messages and stdin into the channel, as far as its window allows.
    pub(super) fn flush_queue(&mut self) {
        while let Some(message) = self.waiting.front_mut() {
            if matches!(message, HostToGuest::Clock { .. }) {
                *message = time();
            }
            if let HostToGuest::Halt { seconds } = message {
                let Some(protocol) = self.endpoint.protocol() else { return };
                if protocol < HALTS_SINCE {
                    // An older guest agent does not support `Halt` (a freeze with a timeout), so
                    // send a plain `Freeze`. The only drawback is that the container stays frozen
                    // if this node dies before thawing it.
                    let frozen = *seconds > 0 || self.frozen == Some(true);
                    *message = HostToGuest::Freeze { frozen };
                }
            }
            match self.endpoint.send(&codec::encode(message)) {
                Ok(()) => drop(self.waiting.pop_front()),
                Err(berth_wire::channel::Full::Window) => return,
                Err(error) => {
                    // Drop a message that exceeds the size limit. Only the setup message can be
                    // that large, and without it the container's start fails with the setup
                    // timeout.
                    tracing::error!(%error, "dropped a message to the guest agent");
                    self.waiting.pop_front();
                }
            }
        }
        match self.stdin.take() {
            Some(Stdin::Eof) => self.stdin = self.send_eof(),
            Some(Stdin::Data { bytes, taken }) => self.stdin = self.send_stdin(bytes, taken),
            None => {}
        }
    }

    /// Sends the stdin EOF. Returns it if it must be retried later.
    fn send_eof(&mut self) -> Option<Stdin> {
        let sent = self.endpoint.send(&codec::encode(&HostToGuest::StdinEof));
        sent.is_err().then_some(Stdin::Eof)
    }

    /// Sends as much stdin as the credit allows. Returns the rest, to be sent later.
    fn send_stdin(&mut self, mut bytes: Bytes, taken: oneshot::Sender<()>) -> Option<Stdin> {
        while !bytes.is_empty() {
            let credit = self.stdin_upto.saturating_sub(self.stdin_sent);
            let max_bytes = usize::try_from(credit).unwrap_or(usize::MAX).min(STDIN_DATA_MAX);
            let chunk = bytes.slice(..bytes.len().min(max_bytes));
            let data = HostToGuest::StdinData { bytes: chunk.to_vec() };
            if chunk.is_empty() || self.endpoint.send(&codec::encode(&data)).is_err() {
                return Some(Stdin::Data { bytes, taken });
            }
            self.stdin_sent += chunk.len() as u64;
            bytes = bytes.slice(chunk.len()..);
        }
        // The writer may have dropped its receiver.
        let _ = taken.send(());
        None
    }
}
