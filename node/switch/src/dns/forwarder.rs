//! Forwards queries for outside names, unchanged, to name servers that the host can reach.
//!
//! Each query uses its own socket and message id, so an off-path attacker cannot forge the
//! response.

use super::cache::{DnsCache, DnsCacheKey};
use hickory_proto::op::{Header, MessageType, Query, ResponseCode};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Attempts per name server.
const ROUNDS: usize = 2;
/// Limits on pending queries, per container VM and in total. Each query holds a socket.
const PENDING_EACH: usize = 64;
const PENDING_ALL: usize = 512;
/// Maximum number of name servers to use, as in libc's resolver.
const SERVERS_MAX: usize = 3;

pub struct DnsForwarder {
    resolv_conf: PathBuf,
    port: u16,
    /// Timeout for one attempt on one server.
    attempt_timeout: Duration,
    cache: Mutex<DnsCache>,
    pending: Mutex<BTreeMap<String, usize>>,
}

impl DnsForwarder {
    pub fn new(resolv_conf: PathBuf, port: u16, attempt_timeout: Duration) -> DnsForwarder {
        let (cache, pending) = (Mutex::default(), Mutex::default());
        DnsForwarder { resolv_conf, port, attempt_timeout, cache, pending }
    }

    /// Forwards `query` to `servers`, or to the host's name servers if the list is empty. Returns
    /// `None` if no server responds or too many queries are pending.
    pub async fn forward(
        &self,
        socket_id: &str,
        mut servers: Vec<IpAddr>,
        query: &[u8],
        over_tcp: bool,
    ) -> Option<Vec<u8>> {
        if servers.is_empty() {
            // Reread `resolv.conf` for each query: it is short and may change at any time.
            servers = name_servers(&std::fs::read_to_string(&self.resolv_conf).unwrap_or_default());
        }
        servers.truncate(SERVERS_MAX);
        let key = DnsCacheKey::new(&servers, query);
        let cached = locked(&self.cache).find(&key);
        let mut answer = match cached {
            Some(answer) => answer,
            None => {
                let _permit = PendingQuery::take(&self.pending, socket_id)?;
                let answer = self.query_servers(&servers, query, over_tcp).await?;
                locked(&self.cache).insert(key, &answer);
                answer
            }
        };
        answer.get_mut(..2)?.copy_from_slice(query.get(..2)?);
        Some(answer)
    }

    /// Tries the servers in order. An error response such as SERVFAIL is returned only if no server
    /// gives a definite answer.
    async fn query_servers(
        &self,
        servers: &[IpAddr],
        query: &[u8],
        over_tcp: bool,
    ) -> Option<Vec<u8>> {
        let mut error_response = None;
        for server in std::iter::repeat_n(servers, ROUNDS).flatten() {
            let server = SocketAddr::new(*server, self.port);
            match self.query_server(server, query, over_tcp).await {
                Ok(answer) if is_definite(&answer) => return Some(answer),
                Ok(answer) => error_response = Some(answer),
                Err(error) => tracing::debug!(%server, %error, "DNS query failed"),
            }
        }
        error_response
    }

    async fn query_server(
        &self,
        server: SocketAddr,
        query: &[u8],
        over_tcp: bool,
    ) -> io::Result<Vec<u8>> {
        let mut query = query.to_vec();
        query[..2].copy_from_slice(&rand::random::<[u8; 2]>());
        if over_tcp {
            return timeout(self.attempt_timeout, by_tcp(server, &query)).await?;
        }
        let answer = timeout(self.attempt_timeout, by_udp(server, &query)).await??;
        if !header_and_question(&answer).is_some_and(|(header, _)| header.metadata.truncation) {
            return Ok(answer);
        }
        match timeout(self.attempt_timeout, by_tcp(server, &query)).await {
            Ok(Ok(complete)) => Ok(complete),
            Ok(Err(_)) | Err(_) => Ok(answer),
        }
    }
}

async fn by_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if is_response_to(query, &buffer[..length]) {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn by_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let invalid = |text: &str| io::Error::new(io::ErrorKind::InvalidData, text.to_owned());
    let length = u16::try_from(query.len()).map_err(|_| invalid("DNS query is too long"))?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    if is_response_to(query, &answer) {
        Ok(answer)
    } else {
        Err(invalid("DNS response does not match the query"))
    }
}

fn is_response_to(query: &[u8], answer: &[u8]) -> bool {
    let Some((query_header, question)) = header_and_question(query) else { return false };
    header_and_question(answer).is_some_and(|(response_header, echoed_question)| {
        response_header.metadata.message_type == MessageType::Response
            && response_header.metadata.id == query_header.metadata.id
            && echoed_question == question
    })
}

fn is_definite(answer: &[u8]) -> bool {
    header_and_question(answer).is_some_and(|(header, _)| {
        matches!(header.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
    })
}

/// Parses only the header and first question of a DNS message. The guest parses the rest.
fn header_and_question(message: &[u8]) -> Option<(Header, Query)> {
    let mut decoder = BinDecoder::new(message);
    let header = Header::read(&mut decoder).ok()?;
    Some((header, Query::read(&mut decoder).ok()?))
}

/// Parses the name servers in a `resolv.conf`. Defaults to localhost, as libc does.
fn name_servers(text: &str) -> Vec<IpAddr> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == "nameserver")?;
        words.next()?.parse().ok()
    };
    let servers: Vec<IpAddr> = text.lines().filter_map(server).collect();
    if servers.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { servers }
}

/// A query in progress, across all servers tried.
struct PendingQuery<'a> {
    pending: &'a Mutex<BTreeMap<String, usize>>,
    socket_id: String,
}

impl<'a> PendingQuery<'a> {
    fn take(
        pending: &'a Mutex<BTreeMap<String, usize>>,
        socket_id: &str,
    ) -> Option<PendingQuery<'a>> {
        let mut counts = locked(pending);
        let own = counts.get(socket_id).copied().unwrap_or_default();
        if own >= PENDING_EACH || counts.values().sum::<usize>() >= PENDING_ALL {
            return None;
        }
        counts.insert(socket_id.to_owned(), own + 1);
        Some(PendingQuery { pending, socket_id: socket_id.to_owned() })
    }
}

impl Drop for PendingQuery<'_> {
    fn drop(&mut self) {
        let mut counts = locked(self.pending);
        match counts.get_mut(&self.socket_id) {
            Some(own) if *own > 1 => *own -= 1,
            Some(_) | None => {
                counts.remove(&self.socket_id);
            }
        }
    }
}

fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_lists_name_servers_or_defaults_to_localhost() {
        let text = "# nameserver 1.1.1.1\nsearch x\nnameserver 192.0.2.1\nnameserver\tfd00::1\nnameserver x\n";
        let expected: [IpAddr; 2] = ["192.0.2.1".parse().unwrap(), "fd00::1".parse().unwrap()];
        assert_eq!(name_servers(text), expected);
        assert_eq!(name_servers("search x\n"), [IpAddr::V4(Ipv4Addr::LOCALHOST)]);
    }

    #[test]
    fn pending_queries_are_limited_per_container() {
        let pending = Mutex::default();
        let permits: Vec<_> =
            (0..PENDING_EACH).map(|_| PendingQuery::take(&pending, "one")).collect();
        assert!(permits.iter().all(Option::is_some));
        assert!(PendingQuery::take(&pending, "one").is_none());
        assert!(PendingQuery::take(&pending, "other").is_some());
        drop(permits);
        assert!(locked(&pending).is_empty());
    }
}
