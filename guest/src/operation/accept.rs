//! Relays one connection of the container's Docker socket to a guest operation's input and output.

use super::connect::copy;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::AsFd;
use rustix::io::retry_on_intr;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};

/// Returns when the client closes the connection, or `input` ends. `listener` does not block.
pub fn relay_one(
    listener: &UnixListener,
    input: impl Read + AsFd + Send + 'static,
    mut out: impl Write,
) -> io::Result<()> {
    let Some(client) = accept(listener, &input)? else { return Ok(()) };
    out.write_all(&[0])?;
    let to_client = client.try_clone()?;
    std::thread::Builder::new().spawn(move || {
        // An error means that the client has left.
        let _ = copy(input, &to_client);
        let _ = to_client.shutdown(Shutdown::Both);
    })?;
    copy(&client, out)?;
    // A client that has only closed its sending side still waits for the response.
    retry_on_intr(|| poll(&mut [PollFd::new(&client, PollFlags::HUP)], None))?;
    Ok(())
}

/// Returns `None` if `input` ends first, and leaves the waiting connections to the next operation.
fn accept(listener: &UnixListener, input: &impl AsFd) -> io::Result<Option<UnixStream>> {
    loop {
        let mut both = [PollFd::new(input, PollFlags::IN), PollFd::new(listener, PollFlags::IN)];
        retry_on_intr(|| poll(&mut both, None))?;
        if !both[0].revents().is_empty() {
            return Ok(None);
        }
        match listener.accept() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            accepted => return Ok(Some(accepted?.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_closed_client_outlasts_an_ended_operation_and_gets_its_response() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let mut client = UnixStream::connect(&path).unwrap();
        client.write_all(b"ping").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let (ended, _) = UnixStream::pair().unwrap();
        ended.shutdown(Shutdown::Both).unwrap();
        relay_one(&listener, ended, io::sink()).unwrap();

        let (own, mut server) = UnixStream::pair().unwrap();
        let relay = std::thread::spawn(move || relay_one(&listener, own.try_clone()?, own));
        let mut request = [9; 5];
        server.read_exact(&mut request).unwrap();
        assert_eq!(&request, b"\0ping");
        server.write_all(b"pong").unwrap();
        drop(server);
        assert_eq!(io::read_to_string(&client).unwrap(), "pong");
        relay.join().unwrap().unwrap();
    }
}
