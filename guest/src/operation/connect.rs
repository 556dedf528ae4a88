//! Relays a guest operation's input and output to a Unix socket in the container.

use crate::error::{AgentError, ErrorContext as _};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;

const RETRY: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
const BUFFER: usize = 256 << 10;

/// Connects to the socket, retrying until a server listens. There is no timeout: the node ends the
/// operation if its client disconnects.
pub fn connect(path: &Path) -> Result<UnixStream, AgentError> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    loop {
        let touched = utimensat(CWD, path, &times, AtFlags::empty()).map_err(io::Error::from);
        match touched.and_then(|()| UnixStream::connect(path)) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
            {
                let _ = rustix::thread::nanosleep(&RETRY);
            }
            connected => return connected.during(|| format!("connect to {}", path.display())),
        }
    }
}

/// Relays data in both directions until the server closes the connection.
pub fn relay(
    socket: UnixStream,
    input: impl Read + Send + 'static,
    out: impl Write,
) -> Result<(), AgentError> {
    let to_server = socket.try_clone().during(|| "duplicate the socket")?;
    let sending = move || {
        // Ignore errors in sending to the server. If it has closed the connection, the loop that
        // reads its response detects that.
        let _ = copy(input, &to_server);
        let _ = to_server.shutdown(Shutdown::Write);
    };
    std::thread::Builder::new().spawn(sending).during(|| "start a thread")?;
    copy(&socket, out).during(|| "relay the response")
}

/// Copies through a buffer. `io::copy` would splice, which locks the pipe while it waits for the
/// socket.
pub fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            length => to.write_all(&buffer[..length])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn late_starting_server_receives_all_input_and_eof() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let client = std::thread::spawn({
            let path = path.clone();
            move || {
                let mut out = Vec::new();
                relay(connect(&path).unwrap(), io::repeat(7).take(1 << 20), &mut out).unwrap();
                out
            }
        });
        let (mut server, _) = UnixListener::bind(&path).unwrap().accept().unwrap();
        let length = io::copy(&mut server, &mut io::sink()).unwrap();
        write!(server, "{length}").unwrap();
        drop(server);
        assert_eq!(client.join().unwrap(), b"1048576");
    }
}
