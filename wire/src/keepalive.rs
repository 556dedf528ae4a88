//! TCP keepalive. A machine that loses power does not close its connections, so the kernel probes
//! idle ones.
//!
//! Guarantees: a read from such a peer fails after 25 seconds.
//!
//! Does not: limit how long sent data may stay unacknowledged. The kernel gives up after about 15
//! minutes.

use rustix::net::sockopt;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// How long a connection is quiet before the first question.
const IDLE: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(5);
/// Questions in a row that may go unanswered.
const PROBES: u32 = 3;

/// For a TCP connection, at whichever end.
pub fn set(tcp: impl AsFd) -> io::Result<()> {
    let tcp = tcp.as_fd();
    sockopt::set_tcp_keepidle(tcp, IDLE)?;
    sockopt::set_tcp_keepintvl(tcp, INTERVAL)?;
    sockopt::set_tcp_keepcnt(tcp, PROBES)?;
    sockopt::set_socket_keepalive(tcp, true)?;
    Ok(())
}
