//! The reports that the child sends to the agent before it executes the container's program.

use crate::error::{AgentError, ErrorContext as _};
use crate::source::Source;
use berth_model::guest::StartFailure;
use rustix::fd::{AsFd as _, BorrowedFd, OwnedFd};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, send, sendmsg,
};
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;

/// A report from the child during its setup.
pub enum ChildReport {
    /// The master of the process's terminal.
    Terminal(OwnedFd),
    /// The next thing is exec, which closes the socket.
    Ready,
    Failed(StartFailure),
    /// The child has closed the socket: after [`ChildReport::Ready`] it is what it was to become.
    End,
}

const TERMINAL: u8 = b'T';
const READY: u8 = b'R';
const FAILED: u8 = b'F';

/// What the child said next; `None` if it is still at work.
pub fn receive(source: &mut Source) -> Result<Option<ChildReport>, AgentError> {
    if !source.readable {
        return Ok(None);
    }
    let mut bytes = [0; 4096];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let count = match recvmsg(source.as_fd(), &mut parts, &mut control, flags) {
        Ok(received) => received.bytes,
        Err(Errno::AGAIN) => {
            source.readable = false;
            return Ok(None);
        }
        Err(error) => return Err(error).during(|| "read from the container's process"),
    };
    let descriptor = control.drain().find_map(|message| {
        if let RecvAncillaryMessage::ScmRights(mut descriptors) = message {
            descriptors.next()
        } else {
            None
        }
    });
    Ok(Some(match (bytes[..count].split_first(), descriptor) {
        (None, _) => ChildReport::End,
        (Some((&TERMINAL, _)), Some(master)) => ChildReport::Terminal(master),
        (Some((&READY, _)), _) => ChildReport::Ready,
        (Some((&FAILED, [code, text @ ..])), _) => ChildReport::Failed(StartFailure {
            code: *code,
            text: String::from_utf8_lossy(text).into_owned(),
        }),
        (Some(_), _) => {
            return Err(AgentError::new("the container's process sent an invalid message"));
        }
    }))
}

pub fn send_terminal(socket: &OwnedFd, master: BorrowedFd<'_>) -> Result<(), AgentError> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [master];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(&[TERMINAL])], &mut control, SendFlags::empty())
        .map(drop)
        .during(|| "send the terminal to the agent")
}

pub fn send_ready(socket: &OwnedFd) -> Result<(), AgentError> {
    send(socket, &[READY], SendFlags::empty()).map(drop).during(|| "report to the agent")
}

/// The agent learns of a failure that cannot be told from the end of the socket.
pub fn send_failed(socket: &OwnedFd, failure: &StartFailure) {
    let mut bytes = vec![FAILED, failure.code];
    let most = failure.text.len().min(4000);
    bytes.extend_from_slice(&failure.text.as_bytes()[..most]);
    let _told_by_the_end_instead = send(socket, &bytes, SendFlags::empty());
}
