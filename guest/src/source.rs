//! A descriptor with its known readiness.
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

/// Which source an event belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token {
    Signals,
    Agent,
    Log,
    MemoryStall,
    /// The container's cgroup has news.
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

/// [`MAIN`], or the number that the node drew for a process beside it.
pub type ProcessNumber = Option<u32>;
pub const MAIN: ProcessNumber = None;

/// What connects the agent with a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Status,
    Stdout,
    Stderr,
    Stdin,
}

const ENDS: [End; 4] = [End::Status, End::Stdout, End::Stderr, End::Stdin];

impl Token {
    /// As the kernel keeps it: the kind, the end, and the process's number above them.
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
    /// Events are only wanted after a call that would have blocked.
    quiet: bool,
}

impl Source {
    /// Registers the descriptor, which must not block. It counts as ready until a call says
    /// otherwise.
    pub fn register(poller: &Poller, token: Token, fd: OwnedFd) -> Result<Source, AgentError> {
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&poller.0, &fd, EventData::new_u64(token.number()), flags)
            .during(|| format!("watch {token}"))?;
        Ok(Source { fd, readable: true, writable: true, quiet: false })
    }

    /// As [`Self::register`], but silent until [`Self::rearm`]: the log port has news after every
    /// write, and each would wake the agent for nothing.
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

    /// Asks for one event when a quiet source that could not be written to can be again.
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

    /// Reads; `None` when there is nothing now. `Some(0)` is the end, or for a port an absent host.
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

    /// Reads until the buffer is full or there is nothing more now: of a port one call gives a page at most.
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

    /// Writes; `None` when nothing can be written now.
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

/// How many events are taken at once; the rest come with the next call.
const EVENTS: usize = 64;

/// Waits for any of the sources.
pub struct Poller(OwnedFd);

impl Poller {
    pub fn new() -> Result<Poller, AgentError> {
        epoll::create(epoll::CreateFlags::CLOEXEC).map(Poller).during(|| "create an epoll instance")
    }

    /// Watches a descriptor that only ever gives notice: nothing is read from or written to it.
    pub fn add_notice(&self, token: Token, fd: &OwnedFd) -> Result<(), AgentError> {
        let flags = EventFlags::PRI | EventFlags::ET;
        epoll::add(&self.0, fd, EventData::new_u64(token.number()), flags)
            .during(|| format!("watch {token}"))
    }

    /// Tokens of what became ready, after at most `timeout_ns`; `None` waits for ever.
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
    fn a_buffer_is_filled_with_all_that_is_there() {
        // Like a port, it gives no more at once than came at once.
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
    fn tokens_survive_the_kernel() {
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
