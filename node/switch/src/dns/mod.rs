//! The DNS server that container VMs reach at their network's gateway.
//!
//! ```text
//!  query ──► a neighbour or a service? ──► answer from the directory, TTL 5 s
//!        └─► any other name? ──► the container's name servers, or the host's
//! ```
//!
//! Guarantees:
//! - Neighbour names resolve without any other process.
//! - A container learns nothing about networks that it is not attached to.
//! - Queries from a container without outside access are not forwarded.
//!
//! Zone transfers are not forwarded.

mod cache;
mod forwarder;
mod index;
mod visible_names;

use super::{NetworkState, NicSocketSpec};
use forwarder::DnsForwarder;
use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{
    BinDecodable as _, BinDecoder, BinEncodable as _, BinEncoder,
};
use index::NameIndex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use visible_names::VisibleNames;

/// TTL of DNS records for neighbouring containers, in seconds.
const TTL: u32 = 5;
/// Size limit of a UDP response, even if the guest accepts more: it must fit in one frame.
const DATAGRAM_MAX: u16 = 1232;

pub struct DnsServer {
    forwarder: DnsForwarder,
    /// Cached index of container names, built from the network state at the time of the latest DNS
    /// query.
    index: Mutex<Option<Arc<NameIndex>>>,
    /// Round-robin counter that selects which address comes first when a name resolves to several.
    rotation: AtomicUsize,
}

impl DnsServer {
    pub fn new() -> Arc<DnsServer> {
        DnsServer::with_forwarder(DnsForwarder::new(
            "/etc/resolv.conf".into(),
            53,
            Duration::from_secs(2),
        ))
    }

    fn with_forwarder(forwarder: DnsForwarder) -> Arc<DnsServer> {
        Arc::new(DnsServer { forwarder, index: Mutex::default(), rotation: AtomicUsize::new(0) })
    }

    /// Answers one DNS message from the container on NIC socket `socket_id`. If `over_tcp`, the
    /// response is not limited to the size of a datagram.
    pub async fn answer(
        &self,
        state: &Arc<NetworkState>,
        socket_id: &str,
        query: &[u8],
        over_tcp: bool,
    ) -> Option<Vec<u8>> {
        let nic_socket = state.cables.get(socket_id)?;
        let request = match parse_query(query)? {
            Ok(request) => request,
            Err(refusal) => return refusal.to_vec().ok(),
        };
        let datagram =
            request.edns.as_ref().map_or(512, Edns::max_payload).clamp(512, DATAGRAM_MAX);
        let max_size = if over_tcp { u16::MAX } else { datagram };
        let index = self.index(state);
        if let Some(answers) = self.neighbours(&index, nic_socket, &request) {
            return encode(&reply(&request, ResponseCode::NoError, answers), max_size);
        }
        let servers = visible_names::servers(&index, nic_socket);
        let found = match servers {
            Some(servers) => self.forwarder.forward(socket_id, servers, query, over_tcp).await,
            None => None,
        };
        match found {
            Some(answer) if answer.len() <= usize::from(max_size) => Some(answer),
            // Truncate the response, so that the guest retries over TCP.
            Some(answer) => encode(&Message::from_vec(&answer).ok()?.truncate(), max_size),
            None => encode(&reply(&request, ResponseCode::ServFail, Vec::new()), max_size),
        }
    }

    fn index(&self, state: &Arc<NetworkState>) -> Arc<NameIndex> {
        let mut last = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = last.take().filter(|index| Arc::ptr_eq(&index.state, state));
        let index = cached.unwrap_or_else(|| Arc::new(NameIndex::new(Arc::clone(state))));
        Arc::clone(last.insert(index))
    }

    /// Answers a DNS query about a container or service that shares a network with the querying
    /// container. Returns `None` for any other query.
    fn neighbours(
        &self,
        index: &NameIndex,
        nic_socket: &NicSocketSpec,
        request: &Message,
    ) -> Option<Vec<Record>> {
        let question = request.queries.first()?;
        if question.query_class != DNSClass::IN {
            return None;
        }
        let record = |data| Record::from_rdata(question.name.clone(), TTL, data);
        let visible = VisibleNames { index, nic_socket };
        if question.query_type == RecordType::PTR {
            let subnet = question.name.parse_arpa_name().ok()?;
            let bits = if subnet.addr().is_ipv4() { 32 } else { 128 };
            let name = visible.name(subnet.addr()).filter(|_| subnet.prefix_len() == bits)?;
            let name = Name::from_labels(name.split('.').map(str::as_bytes)).ok()?;
            return Some(vec![record(RData::PTR(PTR(name)))]);
        }
        let name = normalized_name(&question.name);
        let mut addresses = visible.addresses(&name);
        if addresses.is_empty() {
            // An outside server must not answer for a service that has no backends.
            return visible.exists(&name).then(Vec::new);
        }
        let wants = |kind| [kind, RecordType::ANY].contains(&question.query_type);
        // Resolvers send A and AAAA queries in pairs, so advance the round-robin counter only for A
        // queries, once per lookup.
        let rotation =
            self.rotation.fetch_add(usize::from(wants(RecordType::A)), Ordering::Relaxed);
        let first = rotation % addresses.len();
        addresses.rotate_left(first);
        let ipv4 = addresses.iter().map(|it| RData::A(A(it.ipv4)));
        let ipv6 = addresses.iter().filter_map(|it| Some(RData::AAAA(AAAA(it.ipv6?))));
        let ipv4 = ipv4.filter(|_| wants(RecordType::A));
        let ipv6 = ipv6.filter(|_| wants(RecordType::AAAA));
        Some(ipv4.chain(ipv6).map(record).collect())
    }
}

/// Parses a DNS query. Returns the error response for an invalid or unsupported query, and `None`
/// for input that is not a query and must be ignored.
fn parse_query(query: &[u8]) -> Option<Result<Message, Message>> {
    let header = Header::read(&mut BinDecoder::new(query)).ok()?.metadata;
    if header.message_type == MessageType::Response {
        return None;
    }
    let refusal = |code| Some(Err(Message::error_msg(header.id, header.op_code, code)));
    if header.op_code != OpCode::Query {
        return refusal(ResponseCode::NotImp);
    }
    let Ok(message) = Message::from_vec(query) else { return refusal(ResponseCode::FormErr) };
    let [question] = &message.queries[..] else { return refusal(ResponseCode::FormErr) };
    if matches!(question.query_type, RecordType::AXFR | RecordType::IXFR) {
        return refusal(ResponseCode::NotImp);
    }
    Some(Ok(message))
}

fn reply(request: &Message, code: ResponseCode, answers: Vec<Record>) -> Message {
    let mut reply = Message::error_msg(request.metadata.id, request.metadata.op_code, code);
    reply.metadata.recursion_desired = request.metadata.recursion_desired;
    reply.metadata.recursion_available = true;
    reply.queries = request.queries.clone();
    reply.answers = answers;
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(DATAGRAM_MAX);
        reply.edns = Some(edns);
    }
    reply
}

/// Encodes a DNS message. Records beyond `max_size` bytes are omitted, and the truncation flag is
/// set.
fn encode(message: &Message, max_size: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(max_size);
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Formats a DNS name in lower case and without the trailing dot, such as `web.front`.
fn normalized_name(name: &Name) -> String {
    let labels: Vec<_> = name.iter().map(String::from_utf8_lossy).collect();
    labels.join(".").to_lowercase()
}

#[cfg(test)]
mod tests;
