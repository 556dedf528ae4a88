//! Tracks the frames on their way to one VM, so that a migration can count the unread ones.

use crate::migration::{Backlog, Mirror, READS_IN_DOUBT, SentFrame, Unread};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::net::UnixDatagram;

/// Number of sent datagrams that are remembered. A default socket buffer holds fewer than 300.
const DATAGRAMS_MAX: usize = 512;

/// The switch's end of a NIC socket.
pub struct SendQueue {
    pub socket: UnixDatagram,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    /// Frames that were accepted for the VM and are not in the socket yet.
    unsent: usize,
    /// The latest datagrams, oldest first.
    sent: VecDeque<Datagram>,
    mirror: Weak<Mirror>,
}

#[derive(Clone, Copy)]
pub struct Datagram {
    /// The number of frames that were merged into it.
    pub frames: usize,
    pub length: usize,
}

impl SendQueue {
    pub fn new(socket: UnixDatagram) -> Arc<SendQueue> {
        Arc::new(SendQueue { socket, state: Mutex::default() })
    }

    pub fn set_mirror(&self, mirror: &Arc<Mirror>) {
        self.state().mirror = Arc::downgrade(mirror);
    }

    pub fn record_accepted(&self, frame: &[u8]) {
        let mut state = self.state();
        state.unsent += 1;
        if let Some(mirror) = state.mirror.upgrade() {
            mirror.push(SentFrame::Plain(frame.to_vec()));
        }
    }

    pub fn record_sent(&self, datagram: Datagram) {
        let mut state = self.state();
        state.unsent -= datagram.frames;
        if state.sent.len() == DATAGRAMS_MAX {
            state.sent.pop_front();
        }
        state.sent.push_back(datagram);
    }

    /// Returns how many of the datagrams in `sent` QEMU has not read.
    ///
    /// The kernel reports only the memory that they occupy. So the newest datagrams are repeated on
    /// a scratch socket until they occupy as much there.
    fn unread_datagrams(&self, sent: &VecDeque<Datagram>) -> io::Result<usize> {
        let unread = queued_memory(&self.socket)?;
        let (scratch, _peer) = std::os::unix::net::UnixDatagram::pair()?;
        scratch.set_nonblocking(true)?;
        for (count, datagram) in sent.iter().rev().enumerate() {
            if queued_memory(&scratch)? >= unread
                || scratch.send(&vec![0; datagram.length]).is_err()
            {
                return Ok(count);
            }
        }
        Ok(sent.len())
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Backlog for Arc<SendQueue> {
    fn measure(&self, then: Box<dyn FnOnce(Unread) + '_>) {
        let state = self.state();
        // After an error, the datagrams in the socket are lost like any dropped frame.
        let unread = self.unread_datagrams(&state.sent).unwrap_or(0);
        let mut newest_first = state.sent.iter().rev().map(|datagram| datagram.frames);
        let queued = state.unsent + newest_first.by_ref().take(unread).sum::<usize>();
        then(Unread { queued, in_doubt: newest_first.take(READS_IN_DOUBT).sum() });
    }
}

/// Returns the kernel memory, in bytes, of the datagrams that the socket's peer has not read.
fn queued_memory(socket: &impl AsFd) -> io::Result<libc::c_int> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the kernel writes one integer, which outlives the call.
    #[expect(unsafe_code, reason = "rustix has no SIOCOUTQ")]
    let result = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 { Ok(bytes) } else { Err(io::Error::last_os_error()) }
}
