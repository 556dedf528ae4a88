//! A DNS forwarder at 127.0.0.11, the address of Docker's embedded resolver. It runs as a separate
//! process, and forwards UDP and TCP queries to the container's name servers.
//!
//! The forwarder's sockets use ports other than 53, so a DNS server in the container can still bind
//! 0.0.0.0:53. A BPF socket lookup program steers traffic for 127.0.0.11:53 to those sockets,
//! without any netfilter module.

use crate::error::{AgentError, ErrorContext as _};
use crate::syscalls::{self, bpf};
use rustix::fd::{AsRawFd as _, OwnedFd};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto, sendto};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const PORT: u16 = 53;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// File with the name servers, one per line. The agent writes it, and the resolver reads it for
/// each query.
const SERVERS: &str = "/run/name-servers";
/// Timeout for each server's response, and for a TCP client's next query.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of threads that serve DNS queries and TCP connections. Queries and connections
/// beyond this limit are dropped, and clients retry.
const THREADS_MAX: usize = 64;
const STACK: usize = 64 << 10;
const UDP_MESSAGE_MAX: usize = 4096;
const DNS_HEADER: usize = 12;
const SERVFAIL: u8 = 2;
const REFUSED: u8 = 5;

/// Starts the resolver process. The loopback interface must be up.
pub fn start() -> Result<(), AgentError> {
    let context = || "start the resolver at 127.0.0.11";
    let udp = UdpSocket::bind((ADDRESS, 0)).during(context)?;
    let tcp = TcpListener::bind((ADDRESS, 0)).during(context)?;
    let raw = rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW));
    let raw = raw.during(context)?;
    let sockets = bpf::socket_map(&[(UDP, &udp), (TCP, &tcp)]).during(context)?;
    let namespace = File::open("/proc/self/ns/net").during(context)?;
    let link = bpf::attach_socket_lookup(&namespace, &lookup_program(&sockets)).during(context)?;
    if syscalls::fork().during(context)? != 0 {
        return Ok(());
    }
    let keep_open = [udp.as_raw_fd(), tcp.as_raw_fd(), raw.as_raw_fd(), link.as_raw_fd()];
    if syscalls::close_all_but(&keep_open).is_ok() {
        let raw: &'static OwnedFd = Box::leak(Box::new(raw));
        spawn(move || tcp.incoming().flatten().for_each(|it| spawn(|| drop(serve_tcp(it)))));
        serve_udp(&udp, raw);
    }
    syscalls::exit_now(1)
}

pub fn forward_to(servers: &[IpAddr]) -> Result<(), AgentError> {
    let others = servers.iter().filter(|server| **server != ADDRESS);
    let lines: String = others.flat_map(|server| [server.to_string(), "\n".into()]).collect();
    let next = format!("{SERVERS}.next");
    fs::write(&next, lines)
        .and_then(|()| fs::rename(&next, SERVERS))
        .during(|| format!("write {SERVERS}"))
}

/// Builds a BPF socket lookup program that steers packets for 127.0.0.11:53 to the resolver's UDP
/// or TCP socket in the sockmap `sockets`.
fn lookup_program(sockets: &OwnedFd) -> Vec<u64> {
    use bpf::{ADD, CALL, COPY, EXIT, JUMP_EQUAL, JUMP_UNEQUAL, LOAD_32, SET, SET_64, STORE_32};
    // Offsets in `struct bpf_sk_lookup`, and numbers of the kernel's helper functions.
    const PROTOCOL: i16 = 12;
    const LOCAL_ADDRESS: i16 = 40;
    const LOCAL_PORT: i16 = 60;
    const MAP_LOOKUP: u32 = 1;
    const SOCKET_RELEASE: u32 = 86;
    const SOCKET_ASSIGN: u32 = 124;
    const IS_MAP: u8 = 1;
    const PASS: u32 = 1;
    // r6 holds the context, r7 the socket, and r10 the stack frame pointer. All jumps target the
    // last two instructions.
    let program = [
        (COPY, 6, 1, 0, 0),
        (LOAD_32, 2, 6, LOCAL_ADDRESS, 0),
        (JUMP_UNEQUAL, 2, 0, 17, u32::from_ne_bytes(ADDRESS.octets())),
        (LOAD_32, 2, 6, LOCAL_PORT, 0),
        (JUMP_UNEQUAL, 2, 0, 15, PORT.into()),
        (LOAD_32, 2, 6, PROTOCOL, 0),
        (STORE_32, 10, 2, -4, 0),
        (SET_64, 1, IS_MAP, 0, bpf::fd_number(sockets)),
        (0, 0, 0, 0, 0),
        (COPY, 2, 10, 0, 0),
        (ADD, 2, 0, 0, (-4_i32).cast_unsigned()),
        (CALL, 0, 0, 0, MAP_LOOKUP),
        (JUMP_EQUAL, 0, 0, 7, 0),
        (COPY, 7, 0, 0, 0),
        (COPY, 1, 6, 0, 0),
        (COPY, 2, 7, 0, 0),
        (SET, 3, 0, 0, 0),
        (CALL, 0, 0, 0, SOCKET_ASSIGN),
        (COPY, 1, 7, 0, 0),
        (CALL, 0, 0, 0, SOCKET_RELEASE),
        (SET, 0, 0, 0, PASS),
        (EXIT, 0, 0, 0, 0),
    ];
    let encode = |(code, to, from, offset, value)| bpf::instruction(code, to, from, offset, value);
    program.map(encode).to_vec()
}

/// Runs `work` on a new thread, or drops it if [`THREADS_MAX`] threads are busy.
fn spawn(work: impl FnOnce() + Send + 'static) {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    let done = || THREADS.fetch_sub(1, Ordering::Relaxed);
    let counted = move || {
        work();
        done();
    };
    if THREADS.fetch_add(1, Ordering::Relaxed) >= THREADS_MAX
        || std::thread::Builder::new().stack_size(STACK).spawn(counted).is_err()
    {
        done();
    }
}

fn serve_udp(socket: &UdpSocket, raw: &'static OwnedFd) {
    let mut buffer = [0; UDP_MESSAGE_MAX];
    loop {
        let Ok((length, SocketAddr::V4(client))) = socket.recv_from(&mut buffer) else { continue };
        let query = buffer[..length].to_vec();
        spawn(move || {
            if let Some(answer) = resolve(&query, &servers(), query_udp) {
                let _client_retries =
                    sendto(raw, &reply_packet(client, &answer), SendFlags::empty(), &client);
            }
        });
    }
}

/// Builds a UDP packet from 127.0.0.11:53. The kernel fills in the IP length and checksum. The UDP
/// checksum is optional and omitted.
fn reply_packet(client: SocketAddrV4, answer: &[u8]) -> Vec<u8> {
    const TIME_TO_LIVE: u8 = 64;
    let ip = [0x45, 0, 0, 0, 0, 0, 0, 0, TIME_TO_LIVE, UDP, 0, 0];
    let udp = [PORT, client.port(), 8 + answer.len() as u16, 0].map(u16::to_be_bytes);
    [&ip[..], &ADDRESS.octets(), &client.ip().octets(), udp.as_flattened(), answer].concat()
}

fn serve_tcp(mut client: TcpStream) -> io::Result<()> {
    client.set_read_timeout(Some(TIMEOUT))?;
    client.set_write_timeout(Some(TIMEOUT))?;
    while let Some(answer) = resolve(&read_message(&mut client)?, &servers(), query_tcp) {
        write_message(&mut client, &answer)?;
    }
    Ok(())
}

fn servers() -> Vec<SocketAddr> {
    let lines = fs::read_to_string(SERVERS).unwrap_or_default();
    lines.lines().filter_map(|line| Some(SocketAddr::new(line.parse().ok()?, PORT))).collect()
}

/// Queries the servers in order. Returns the first answer that is not SERVFAIL or REFUSED, or else
/// SERVFAIL. Returns `None` if `query` is shorter than a DNS header.
fn resolve(
    query: &[u8],
    servers: &[SocketAddr],
    ask: impl Fn(SocketAddr, &[u8]) -> io::Result<Vec<u8>>,
) -> Option<Vec<u8>> {
    const IS_RESPONSE: u8 = 0x80;
    if query.len() < DNS_HEADER {
        return None;
    }
    let is_useful = |answer: &Vec<u8>| {
        answer.len() >= DNS_HEADER && ![SERVFAIL, REFUSED].contains(&(answer[3] & 0x0f))
    };
    let found = servers.iter().filter_map(|server| ask(*server, query).ok()).find(is_useful);
    Some(found.unwrap_or_else(|| {
        let mut failure = query.to_vec();
        (failure[2], failure[3]) = (query[2] | IS_RESPONSE, SERVFAIL);
        failure
    }))
}

fn query_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(server)?;
    socket.send(query)?;
    let mut answer = vec![0; UDP_MESSAGE_MAX];
    let length = socket.recv(&mut answer)?;
    answer.truncate(length);
    Ok(answer)
}

fn query_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write_message(&mut stream, query)?;
    read_message(&mut stream)
}

fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).map(|()| message)
}

fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the response code that a client gets from servers that answer with `codes`. Code 15
    /// simulates a timeout.
    fn check(codes: &[u16]) -> u8 {
        let query = [0xab, 0xcd, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        let servers: Vec<SocketAddr> = codes.iter().map(|code| (ADDRESS, *code).into()).collect();
        let ask = |server: SocketAddr, query: &[u8]| match server.port() {
            15 => Err(io::ErrorKind::TimedOut.into()),
            code => Ok([&query[..2], &[0x81, code as u8], &query[4..]].concat()),
        };
        let answer = resolve(&query, &servers, ask).unwrap();
        assert_eq!(answer[..3], [0xab, 0xcd, 0x81]);
        answer[3]
    }

    #[test]
    fn next_dns_server_is_queried_only_if_previous_server_fails() {
        const NXDOMAIN: u8 = 3;
        assert_eq!(check(&[15, 2, 5, 0]), 0);
        assert_eq!(check(&[3, 0]), NXDOMAIN);
        assert_eq!([check(&[]), check(&[15, 5])], [SERVFAIL; 2]);
        assert_eq!(resolve(&[0; 11], &[], query_udp), None);
    }
}
