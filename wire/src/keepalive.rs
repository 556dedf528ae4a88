//! TCP keepalive. A machine that loses power does not close its connections, so the kernel probes
//! idle connections.
//!
//! Guarantees: a read from a dead peer fails after 25 seconds.
//!
//! Does not: limit how long sent data may stay unacknowledged. The kernel gives up after about 15
//! minutes.

use rustix::net::sockopt;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// Idle time before the first keepalive probe (`TCP_KEEPIDLE`).
const IDLE: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive unanswered probes after which the connection fails (`TCP_KEEPCNT`).
const PROBES: u32 = 3;

/// Enables keepalive on a TCP socket, on the client or the server side.
pub fn set(tcp: impl AsFd) -> io::Result<()> {
    let tcp = tcp.as_fd();
    sockopt::set_tcp_keepidle(tcp, IDLE)?;
    sockopt::set_tcp_keepintvl(tcp, INTERVAL)?;
    sockopt::set_tcp_keepcnt(tcp, PROBES)?;
    sockopt::set_socket_keepalive(tcp, true)?;
    Ok(())
}
