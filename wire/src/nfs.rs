//! Checks whether an NFS server responds, with the NULL procedure that every server supports (RFC
//! 5531, procedure 0). A successful connect is not enough, because the kernel of a hung server
//! still accepts connections.
//!
//! Does not: discover the server's exports or versions.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

const PORT: u16 = 2049;
/// The last-fragment bit of an RPC record marker.
const LAST: u32 = 1 << 31;
/// The RPC call message: XID 1, CALL, RPC version 2, the NFS program, version 4, procedure 0
/// (NULL), and `AUTH_NONE`.
const CALL: [u32; 10] = [1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];
/// Expected start of the RPC reply, after the record marker: XID 1 and the message type REPLY.
const ANSWER: [u8; 8] = [0, 0, 0, 1, 0, 0, 0, 1];

/// Sends a NULL call to an NFS server and blocks for the reply. `timeout` applies separately to
/// connecting and to reading the reply.
pub fn ask(server: Ipv4Addr, patience: Duration) -> io::Result<()> {
    ask_at((server, PORT).into(), patience)
}

fn ask_at(address: SocketAddr, patience: Duration) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, patience)?;
    stream.set_read_timeout(Some(patience))?;
    let length = LAST | (4 * CALL.len() as u32);
    let words = [length].into_iter().chain(CALL);
    stream.write_all(&words.flat_map(u32::to_be_bytes).collect::<Vec<u8>>())?;
    let mut answer = [0; 12];
    match stream.read_exact(&mut answer) {
        Ok(()) if answer[4..] == ANSWER => Ok(()),
        Ok(()) => Err(io::Error::other("it is not an NFS server")),
        // The kernel reports an expired read timeout as `EAGAIN`.
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// Probes a mock server that responds with `reply`, and returns the result.
    fn check(said: &'static [u8]) -> Result<(), ErrorKind> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut call = [0; 44];
            stream.read_exact(&mut call).unwrap();
            stream.write_all(said).unwrap();
            call
        });
        let asked = ask_at(address, Duration::from_secs(10));
        assert_eq!(server.join().unwrap()[..4], [0x80, 0, 0, 40]);
        asked.map_err(|error| error.kind())
    }

    #[test]
    fn a_server_that_answers_is_there_whatever_it_says() {
        let accepted = b"\x80\0\0\x18\0\0\0\x01\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!(check(accepted), Ok(()));
        let denied = b"\x80\0\0\x14\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x05";
        assert_eq!(check(denied), Ok(()));
        assert_eq!(check(b"HTTP/1.1 400 Bad Request"), Err(ErrorKind::Other));
        assert_eq!(check(b""), Err(ErrorKind::UnexpectedEof));
    }

    #[test]
    fn a_server_that_hangs_accepts_connections_and_does_not_answer() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let asked = ask_at(listener.local_addr().unwrap(), Duration::from_millis(20));
        assert_eq!(asked.unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
