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
    patience: Duration,
    kept: Mutex<DnsCache>,
    pending: Mutex<BTreeMap<String, usize>>,
}

impl DnsForwarder {
    pub fn new(resolv_conf: PathBuf, port: u16, patience: Duration) -> DnsForwarder {
        let (kept, pending) = (Mutex::default(), Mutex::default());
        DnsForwarder { resolv_conf, port, patience, kept, pending }
    }

    /// Forwards `query` to `servers`, or to the host's name servers if the list is empty. Returns
    /// `None` if no server responds or too many queries are pending.
    pub async fn ask(
        &self,
        cable: &str,
        mut servers: Vec<IpAddr>,
        query: &[u8],
        stream: bool,
    ) -> Option<Vec<u8>> {
        if servers.is_empty() {
            // Reread `resolv.conf` for each query: it is short and may change at any time.
            servers = name_servers(&std::fs::read_to_string(&self.resolv_conf).unwrap_or_default());
        }
        servers.truncate(SERVERS_MAX);
        let question = DnsCacheKey::new(&servers, query);
        let kept = locked(&self.kept).find(&question);
        let mut answer = match kept {
            Some(answer) => answer,
            None => {
                let _turn = PendingQuery::take(&self.pending, cable)?;
                let answer = self.ask_all(&servers, query, stream).await?;
                locked(&self.kept).keep(question, &answer);
                answer
            }
        };
        answer.get_mut(..2)?.copy_from_slice(query.get(..2)?);
        Some(answer)
    }

    /// Tries the servers in order. An error response such as SERVFAIL is returned only if no server
    /// gives a definite answer.
    async fn ask_all(&self, servers: &[IpAddr], query: &[u8], stream: bool) -> Option<Vec<u8>> {
        let mut helpless = None;
        for server in std::iter::repeat_n(servers, ROUNDS).flatten() {
            let server = SocketAddr::new(*server, self.port);
            match self.ask_one(server, query, stream).await {
                Ok(answer) if helps(&answer) => return Some(answer),
                Ok(answer) => helpless = Some(answer),
                Err(error) => tracing::debug!(%server, %error, "DNS query failed"),
            }
        }
        helpless
    }

    async fn ask_one(&self, server: SocketAddr, query: &[u8], stream: bool) -> io::Result<Vec<u8>> {
        let mut query = query.to_vec();
        query[..2].copy_from_slice(&rand::random::<[u8; 2]>());
        if stream {
            return timeout(self.patience, by_tcp(server, &query)).await?;
        }
        let answer = timeout(self.patience, by_udp(server, &query)).await??;
        if !opening(&answer).is_some_and(|(head, _)| head.metadata.truncation) {
            return Ok(answer);
        }
        match timeout(self.patience, by_tcp(server, &query)).await {
            Ok(Ok(whole)) => Ok(whole),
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
    let mut room = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut room).await?;
        if answers(query, &room[..length]) {
            room.truncate(length);
            return Ok(room);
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
    if answers(query, &answer) {
        Ok(answer)
    } else {
        Err(invalid("DNS response does not match the query"))
    }
}

fn answers(query: &[u8], answer: &[u8]) -> bool {
    let Some((asked, question)) = opening(query) else { return false };
    opening(answer).is_some_and(|(told, same)| {
        told.metadata.message_type == MessageType::Response
            && told.metadata.id == asked.metadata.id
            && same == question
    })
}

fn helps(answer: &[u8]) -> bool {
    opening(answer).is_some_and(|(head, _)| {
        matches!(head.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
    })
}

/// Parses only the header and first question of a DNS message. The guest parses the rest.
fn opening(message: &[u8]) -> Option<(Header, Query)> {
    let mut decoder = BinDecoder::new(message);
    let head = Header::read(&mut decoder).ok()?;
    Some((head, Query::read(&mut decoder).ok()?))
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
    cable: String,
}

impl<'a> PendingQuery<'a> {
    fn take(pending: &'a Mutex<BTreeMap<String, usize>>, cable: &str) -> Option<PendingQuery<'a>> {
        let mut counts = locked(pending);
        let own = counts.get(cable).copied().unwrap_or_default();
        if own >= PENDING_EACH || counts.values().sum::<usize>() >= PENDING_ALL {
            return None;
        }
        counts.insert(cable.to_owned(), own + 1);
        Some(PendingQuery { pending, cable: cable.to_owned() })
    }
}

impl Drop for PendingQuery<'_> {
    fn drop(&mut self) {
        let mut counts = locked(self.pending);
        match counts.get_mut(&self.cable) {
            Some(own) if *own > 1 => *own -= 1,
            Some(_) | None => {
                counts.remove(&self.cable);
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
    fn a_resolv_conf_names_servers_and_without_any_the_host_is_asked() {
        let text = "# nameserver 1.1.1.1\nsearch x\nnameserver 192.0.2.1\nnameserver\tfd00::1\nnameserver x\n";
        let expected: [IpAddr; 2] = ["192.0.2.1".parse().unwrap(), "fd00::1".parse().unwrap()];
        assert_eq!(name_servers(text), expected);
        assert_eq!(name_servers("search x\n"), [IpAddr::V4(Ipv4Addr::LOCALHOST)]);
    }

    #[test]
    fn one_container_leaves_room_for_the_questions_of_others() {
        let pending = Mutex::default();
        let turns: Vec<_> =
            (0..PENDING_EACH).map(|_| PendingQuery::take(&pending, "one")).collect();
        assert!(turns.iter().all(Option::is_some));
        assert!(PendingQuery::take(&pending, "one").is_none());
        assert!(PendingQuery::take(&pending, "other").is_some());
        drop(turns);
        assert!(locked(&pending).is_empty());
    }
}
