//! A file descriptor with its last known epoll readiness.
//!
//! All descriptors are registered edge-triggered for both directions. An event sets the readiness,
//! and a call that would block clears it. A port whose host end is disconnected therefore costs
//! nothing, whereas a level-triggered poll would report it forever.

use crate::error::{AgentError, ErrorContext as _};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::io::Errno;
use std::fmt;
use std::io::IoSlice;

/// Identifies the source of an epoll event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token {
    Signals,
    Agent,
    Log,
    MemoryStall,
    /// The container's `cgroup.events` file has changed.
    Group,
    Modules,
    Process(ProcessNumber, End),
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Token::Signals => f.write_str("signals"),
            Token::Agent => f.write_str("the agent port"),
            Token::Log => f.write_str("the log port"),
            Token::MemoryStall => f.write_str("memory pressure"),
            Token::Group => f.write_str("the container's cgroup"),
            Token::Modules => f.write_str("kernel module requests"),
            Token::Process(number, end) => {
                let end = match end {
                    End::Status => "the status socket",
                    End::Stdout => "stdout",
                    End::Stderr => "stderr",
                    End::Stdin => "stdin",
                };
                match number {
                    Some(number) => write!(f, "{end} of process {number}"),
                    None => write!(f, "{end} of the main process"),
                }
            }
        }
    }
}

/// Identifies a process: [`MAIN`], or the ID that the node allocated for an exec.
pub type ProcessNumber = Option<u32>;
pub const MAIN: ProcessNumber = None;

/// One of the descriptors that connect the agent to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Status,
    Stdout,
    Stderr,
    Stdin,
}

const ENDS: [End; 4] = [End::Status, End::Stdout, End::Stderr, End::Stdin];

impl Token {
    /// Encodes the token as epoll user data: a number for the `Token` variant in bits 0 to 3, the
    /// [`End`] in bits 4 to 7, and the exec ID in the higher bits.
    fn number(self) -> u64 {
        match self {
            Token::Signals => 0,
            Token::Agent => 1,
            Token::Log => 2,
            Token::MemoryStall => 3,
            Token::Group => 6,
            Token::Modules => 7,
            Token::Process(None, end) => 4 | (end as u64) << 4,
            Token::Process(Some(number), end) => 5 | (end as u64) << 4 | u64::from(number) << 8,
        }
    }

    fn from_number(number: u64) -> Option<Token> {
        let end = || ENDS.get((number >> 4 & 15) as usize).copied();
        Some(match number & 15 {
            0 => Token::Signals,
            1 => Token::Agent,
            2 => Token::Log,
            3 => Token::MemoryStall,
            4 => Token::Process(None, end()?),
            5 => Token::Process(Some((number >> 8) as u32), end()?),
            6 => Token::Group,
            7 => Token::Modules,
            _ => return None,
        })
    }
}

pub struct Source {
    fd: OwnedFd,
    pub readable: bool,
    pub writable: bool,
    /// Whether epoll events for this descriptor are off by default, and requested only after a
    /// write that would have blocked.
    quiet: bool,
}

impl Source {
    /// Registers a non-blocking descriptor. It counts as ready until a call would block.
    pub fn register(poller: &Poller, token: Token, fd: OwnedFd) -> Result<Source, AgentError> {
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&poller.0, &fd, EventData::new_u64(token.number()), flags)
            .during(|| format!("watch {token}"))?;
        Ok(Source { fd, readable: true, writable: true, quiet: false })
    }

    /// Like [`Self::register`], but delivers no epoll events until [`Self::rearm`]. Used for the
    /// log port, which raises an event after every write and would wake the agent needlessly.
    pub fn register_quiet(
        poller: &Poller,
        token: Token,
        fd: OwnedFd,
    ) -> Result<Source, AgentError> {
        let flags = EventFlags::ONESHOT;
        epoll::add(&poller.0, &fd, EventData::new_u64(token.number()), flags)
            .during(|| format!("watch {token}"))?;
        Ok(Source { fd, readable: false, writable: true, quiet: true })
    }

    /// If the source was registered with [`Self::register_quiet`] and is not writable, requests one
    /// event for when it becomes writable.
    pub fn rearm(&self, poller: &Poller, token: Token) -> Result<(), AgentError> {
        if !self.quiet || self.writable {
            return Ok(());
        }
        let flags = EventFlags::OUT | EventFlags::ET | EventFlags::ONESHOT;
        epoll::modify(&poller.0, &self.fd, EventData::new_u64(token.number()), flags)
            .during(|| format!("watch {token}"))
    }

    pub fn woken(&mut self) {
        self.readable = true;
        self.writable = true;
    }

    /// Reads once. Returns `None` if the read would block. `Some(0)` means EOF or, for a port, a
    /// disconnected host.
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<Option<usize>, Errno> {
        if !self.readable {
            return Ok(None);
        }
        loop {
            match rustix::io::read(&self.fd, &mut *buffer) {
                Ok(count) => return Ok(Some(count)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.readable = false;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads until the buffer is full or a read would block. A port returns at most one page per
    /// read.
    pub fn fill(&mut self, buffer: &mut [u8]) -> Result<Option<usize>, Errno> {
        let Some(mut filled) = self.read(buffer)? else { return Ok(None) };
        while filled > 0 && filled < buffer.len() {
            match self.read(&mut buffer[filled..])? {
                None | Some(0) => break,
                Some(count) => filled += count,
            }
        }
        Ok(Some(filled))
    }

    /// Writes once. Returns `None` if the write would block.
    pub fn write(&mut self, bytes: &[u8]) -> Result<Option<usize>, Errno> {
        self.write_with(|fd| rustix::io::write(fd, bytes))
    }

    pub fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> Result<Option<usize>, Errno> {
        self.write_with(|fd| rustix::io::writev(fd, pieces))
    }

    fn write_with(
        &mut self,
        write: impl Fn(&OwnedFd) -> Result<usize, Errno>,
    ) -> Result<Option<usize>, Errno> {
        if !self.writable {
            return Ok(None);
        }
        loop {
            match write(&self.fd) {
                Ok(count) => return Ok(Some(count)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.writable = false;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl AsFd for Source {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Maximum number of events per wait. The next wait returns any others.
const EVENTS: usize = 64;

/// An epoll instance that waits for any of the sources.
pub struct Poller(OwnedFd);

impl Poller {
    pub fn new() -> Result<Poller, AgentError> {
        epoll::create(epoll::CreateFlags::CLOEXEC).map(Poller).during(|| "create an epoll instance")
    }

    /// Watches a descriptor for `EPOLLPRI` notifications only. The descriptor is never read or
    /// written.
    pub fn add_notification(&self, token: Token, fd: &OwnedFd) -> Result<(), AgentError> {
        let flags = EventFlags::PRI | EventFlags::ET;
        epoll::add(&self.0, fd, EventData::new_u64(token.number()), flags)
            .during(|| format!("watch {token}"))
    }

    /// Waits up to `timeout_ns`, or indefinitely for `None`. Returns the tokens of the sources that
    /// became ready.
    pub fn wait(&self, timeout_ns: Option<u64>) -> Result<Vec<Token>, AgentError> {
        let timeout = timeout_ns.map(|ns| rustix::event::Timespec {
            tv_sec: (ns / 1_000_000_000) as i64,
            tv_nsec: (ns % 1_000_000_000) as i64,
        });
        let mut events = Vec::with_capacity(EVENTS);
        match epoll::wait(&self.0, rustix::buffer::spare_capacity(&mut events), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error).during(|| "wait for events"),
        }
        Ok(events.iter().filter_map(|event| Token::from_number(event.data.u64())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fill_combines_reads_until_buffer_is_full() {
        // Like a virtio-serial port, a datagram socket returns the data of at most one write per
        // read.
        let (ours, theirs) = std::os::unix::net::UnixDatagram::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let poller = Poller::new().unwrap();
        let mut source = Source::register(&poller, Token::Agent, ours.into()).unwrap();
        for piece in [b"one", b"two", b"six"] {
            theirs.send(piece).unwrap();
        }
        let mut buffer = [0; 6];
        assert_eq!(source.fill(&mut buffer), Ok(Some(6)));
        assert_eq!(&buffer, b"onetwo");
        assert_eq!(source.fill(&mut buffer), Ok(Some(3)));
        assert_eq!(&buffer[..3], b"six");
        assert_eq!(source.fill(&mut buffer), Ok(None));
    }

    #[test]
    fn tokens_round_trip_through_epoll_data() {
        let mut tokens = vec![
            Token::Signals,
            Token::Agent,
            Token::Log,
            Token::MemoryStall,
            Token::Group,
            Token::Modules,
        ];
        for end in ENDS {
            for number in [MAIN, Some(0), Some(7), Some(u32::MAX)] {
                tokens.push(Token::Process(number, end));
            }
        }
        for token in tokens {
            assert_eq!(Token::from_number(token.number()), Some(token));
        }
        assert_eq!(Token::from_number(9), None);
    }
}
