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
const LAST_FRAGMENT: u32 = 1 << 31;
/// The RPC call message: XID 1, CALL, RPC version 2, the NFS program, version 4, procedure 0
/// (NULL), and `AUTH_NONE`.
const CALL: [u32; 10] = [1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];
/// Expected start of the RPC reply, after the record marker: XID 1 and the message type REPLY.
const REPLY_PREFIX: [u8; 8] = [0, 0, 0, 1, 0, 0, 0, 1];

/// Sends a NULL call to an NFS server and blocks for the reply. `timeout` applies separately to
/// connecting and to reading the reply.
pub fn ping(server: Ipv4Addr, timeout: Duration) -> io::Result<()> {
    ping_address((server, PORT).into(), timeout)
}

fn ping_address(address: SocketAddr, timeout: Duration) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    let length = LAST_FRAGMENT | (4 * CALL.len() as u32);
    let words = [length].into_iter().chain(CALL);
    stream.write_all(&words.flat_map(u32::to_be_bytes).collect::<Vec<u8>>())?;
    let mut reply = [0; 12];
    match stream.read_exact(&mut reply) {
        Ok(()) if reply[4..] == REPLY_PREFIX => Ok(()),
        Ok(()) => Err(io::Error::other("it is not an NFS server")),
        // The kernel reports an expired read timeout as `EAGAIN`.
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
        Err(error) => Err(error),
    }
}

#[doc(hidden)]
pub use crate::compat::in_nfs::*;

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// Probes a mock server that responds with `reply`, and returns the result.
    fn check(reply: &'static [u8]) -> Result<(), ErrorKind> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut call = [0; 44];
            stream.read_exact(&mut call).unwrap();
            stream.write_all(reply).unwrap();
            call
        });
        let result = ping_address(address, Duration::from_secs(10));
        assert_eq!(server.join().unwrap()[..4], [0x80, 0, 0, 40]);
        result.map_err(|error| error.kind())
    }

    #[test]
    fn ping_accepts_any_rpc_reply_and_rejects_non_rpc_responses() {
        let accepted = b"\x80\0\0\x18\0\0\0\x01\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!(check(accepted), Ok(()));
        let denied = b"\x80\0\0\x14\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x05";
        assert_eq!(check(denied), Ok(()));
        assert_eq!(check(b"HTTP/1.1 400 Bad Request"), Err(ErrorKind::Other));
        assert_eq!(check(b""), Err(ErrorKind::UnexpectedEof));
    }

    #[test]
    fn probe_of_hung_server_times_out() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let result = ping_address(listener.local_addr().unwrap(), Duration::from_millis(20));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
