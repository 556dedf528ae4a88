//! The reports that the child sends to the agent before it executes the container's program.

use super::NfsMount;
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
    /// A writable NFS mount, which the agent flushes after the container has exited.
    NfsMount(NfsMount),
    /// Setup is complete. The child's next step is `execve`, which closes the report socket.
    Ready,
    Failed(StartFailure),
    /// The child has closed the socket. After [`ChildReport::Ready`], this means that it has
    /// executed its program.
    End,
}

const TERMINAL: u8 = b'T';
const NFS_MOUNT: u8 = b'N';
const READY: u8 = b'R';
const FAILED: u8 = b'F';

/// Receives the child's next report. Returns `None` if no report is pending.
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
        (Some((&NFS_MOUNT, name)), Some(file)) => {
            ChildReport::NfsMount(NfsMount { volume: String::from_utf8_lossy(name).into(), file })
        }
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
    send_descriptor(socket, &[TERMINAL], master).during(|| "send the terminal to the agent")
}

pub fn send_nfs_mounts(socket: &OwnedFd, mounts: &[NfsMount]) -> Result<(), AgentError> {
    mounts.iter().try_for_each(|NfsMount { volume, file }| {
        send_descriptor(socket, &[&[NFS_MOUNT], volume.as_bytes()].concat(), file.as_fd())
            .during(|| format!("send the mount of volume {volume} to the agent"))
    })
}

fn send_descriptor(socket: &OwnedFd, message: &[u8], fd: BorrowedFd<'_>) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [fd];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(message)], &mut control, SendFlags::empty()).map(drop)
}

pub fn send_ready(socket: &OwnedFd) -> Result<(), AgentError> {
    send(socket, &[READY], SendFlags::empty()).map(drop).during(|| "report to the agent")
}

/// Reports a start failure. If the send fails, the agent still detects a failure when the socket
/// closes.
pub fn send_failed(socket: &OwnedFd, failure: &StartFailure) {
    let mut bytes = vec![FAILED, failure.code];
    let length = failure.text.len().min(4000);
    bytes.extend_from_slice(&failure.text.as_bytes()[..length]);
    let _best_effort = send(socket, &bytes, SendFlags::empty());
}
