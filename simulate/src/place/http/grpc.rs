//! A load generator for etcd's native gRPC API, which multiplexes many requests over a few HTTP/2
//! connections.
//!
//! A connection and all its requests run in one task, so that frames that are ready together are
//! written together. As in `flood`, any CPU that the client uses slows the servers down.

use super::super::PlaceError;
use super::super::placing::WaveResults;
use super::client::{BenchRequest, BenchResponse};
use super::etcd::Put;
use super::load_generator::{Flood, connect, with_timeout};
use crate::clock;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use h2::client::SendRequest;
use http::{Request, Version};
use protobuf::CodedOutputStream;
use std::net::SocketAddr;

/// A request with a single write.
pub const PUT: BenchRequest = BenchRequest { path: "/etcdserverpb.KV/Put", read };
/// A transaction with several writes.
pub const TXN: BenchRequest = BenchRequest { path: "/etcdserverpb.KV/Txn", read };
/// Maximum number of concurrent requests per connection. `h2` closes a connection when about 100
/// small frames are waiting to be read, and a response may take two frames.
const STREAMS: u32 = 32;
/// Length of the gRPC message prefix: a compression flag and the message length.
const PREFIX: usize = 5;

/// Sends all bodies with `in_flight` concurrent requests. Timing starts once all connections are
/// open.
pub async fn run(
    server: SocketAddr,
    kind: BenchRequest,
    bodies: Vec<(Vec<u8>, u64)>,
    in_flight: u32,
) -> Result<WaveResults, PlaceError> {
    let head = Request::post(format!("http://{server}{}", kind.path))
        .version(Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .map_err(|error| PlaceError::Http(error.to_string()))?;
    let (mut connections, mut left) = (Vec::new(), in_flight.max(1));
    while left > 0 {
        let stream = connect(server).await.map_err(PlaceError::Http)?;
        let connection = h2::client::handshake(stream).await;
        let connection = connection.map_err(|error| PlaceError::Http(error.to_string()))?;
        let streams = left.min(STREAMS);
        connections.push((connection, streams));
        left -= streams;
    }
    let messages: Vec<(Bytes, u64)> =
        bodies.into_iter().map(|(body, count)| (framed(&body), count)).collect();
    let flood = Flood::begin(messages);
    let (head, shared) = (&head, &flood);
    let all = stream::iter(connections);
    all.for_each_concurrent(None, |((sender, connection), streams)| async move {
        let clients = stream::iter(0..streams).for_each_concurrent(None, |_| async {
            let (mut sender, mut reply) = (sender.clone(), Vec::new());
            while let Some((message, count)) = shared.take() {
                let sent = clock::now();
                let ended = with_timeout(call(&mut sender, head, message, &mut reply)).await;
                shared.record(sent, count, ended.and_then(|()| (kind.read)(&reply, count)));
            }
        });
        // Poll the HTTP/2 connection before the clients, so that a client sees a newly received
        // response within the same poll.
        tokio::select! {
            biased;
            ended = connection => shared.fail(format!("a connection closed: {ended:?}")),
            () = clients => {}
        }
    })
    .await;
    Ok(flood.end())
}

/// Makes one gRPC call, and stores the response message in `reply`.
async fn call(
    sender: &mut SendRequest<Bytes>,
    head: &Request<()>,
    message: Bytes,
    reply: &mut Vec<u8>,
) -> Result<(), String> {
    let describe = |error: h2::Error| error.to_string();
    let (response, mut request) = sender.send_request(head.clone(), false).map_err(describe)?;
    request.send_data(message, true).map_err(describe)?;
    let (head, mut body) = response.await.map_err(describe)?.into_parts();
    reply.clear();
    while let Some(part) = body.data().await {
        reply.extend_from_slice(&part.map_err(describe)?);
    }
    // A response without a message may carry its status in the headers instead of the trailers.
    let end = body.trailers().await.map_err(describe)?.unwrap_or(head.headers);
    if end.get("grpc-status").is_some_and(|status| status == "0") {
        return Ok(());
    }
    Err(format!("request failed: {end:?}"))
}

/// Encodes an etcd request as protobuf: either one `PutRequest`, or a `TxnRequest` whose repeated
/// field 2 has one operation per put. Each operation holds its `PutRequest` in its own field 2.
pub fn body(puts: &[Put], is_txn: bool) -> Vec<u8> {
    let request = |put: &Put| {
        let put = [field(1, put.key.as_bytes()), field(2, &put.value)].concat();
        if is_txn { field(2, &field(2, &put)) } else { put }
    };
    puts.iter().flat_map(request).collect()
}

/// Encodes a length-delimited protobuf field, which holds bytes or a nested message.
fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    let mut writer = CodedOutputStream::vec(&mut field);
    let written = writer.write_bytes(number, bytes).and_then(|()| writer.flush());
    written.expect("writing to a Vec cannot fail");
    field
}

/// Adds the gRPC prefix for an uncompressed message.
fn framed(message: &[u8]) -> Bytes {
    let mut framed = vec![0u8];
    framed.extend_from_slice(&(message.len() as u32).to_be_bytes());
    framed.extend_from_slice(message);
    framed.into()
}

/// Checks a put or transaction response. Both have a header in field 1, with the revision in its
/// field 3. A transaction without conditions always succeeds, so a revision proves success.
fn read(reply: &[u8], count: u64) -> Result<BenchResponse, String> {
    let header = reply.get(PREFIX..).and_then(|message| find(message, 1));
    match header.and_then(|(_, header)| find(header, 3)) {
        Some((1.., _)) => Ok(BenchResponse { placed: count, refused: 0 }),
        Some(_) | None => Err("a response has no revision".to_owned()),
    }
}

/// Finds a protobuf field, and returns its varint value or its length and bytes. Parsed by hand
/// because the `protobuf` crate must not parse network input.
fn find(mut message: &[u8], wanted: u64) -> Option<(u64, &[u8])> {
    loop {
        let (key, value) = (varint(&mut message)?, varint(&mut message)?);
        let length = match key & 7 {
            0 => 0,
            2 => usize::try_from(value).ok()?,
            _ => return None,
        };
        let (bytes, rest) = message.split_at_checked(length)?;
        if key >> 3 == wanted {
            return Some((value, bytes));
        }
        message = rest;
    }
}

fn varint(message: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let (byte, rest) = message.split_first()?;
        *message = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use h2::RecvStream;
    use h2::server::SendResponse;
    use http::{HeaderMap, HeaderValue, Response};
    use tokio::net::TcpListener;

    /// A framed response whose header has cluster 300, revision 5 and term 2.
    const RESPONSE: &[u8] = &[0, 0, 0, 0, 9, 0x0a, 7, 0x08, 0xac, 0x02, 0x18, 5, 0x20, 2];

    /// Runs a mock etcd server that answers every call and ends it with gRPC status `status`.
    async fn serve(listener: TcpListener, status: &'static str) {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut calls = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((request, respond))) = calls.accept().await {
                    tokio::spawn(answer(request.into_body(), respond, status));
                }
            });
        }
    }

    async fn answer(
        mut request_body: RecvStream,
        mut respond: SendResponse<Bytes>,
        status: &'static str,
    ) {
        while request_body.data().await.is_some() {}
        let mut answer = respond.send_response(Response::new(()), false).unwrap();
        for part in [&RESPONSE[..PREFIX], &RESPONSE[PREFIX..]] {
            answer.send_data(Bytes::from_static(part), false).unwrap();
        }
        let mut end = HeaderMap::new();
        end.insert("grpc-status", HeaderValue::from_static(status));
        answer.send_trailers(end).unwrap();
    }

    async fn check(status: &'static str) -> WaveResults {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, status));
        // Use more concurrent requests than the `STREAMS` that one connection carries, so that a
        // second connection is needed.
        run(server, TXN, vec![(Vec::new(), 2); 200], STREAMS + 8).await.unwrap()
    }

    #[tokio::test]
    async fn only_successful_responses_count_as_writes() {
        let done = check("0").await;
        assert_eq!((done.placed, done.each_ms.len(), done.failed.len()), (400, 200, 0));
        let refused = check("8").await;
        assert_eq!((refused.placed, refused.failed.values().sum::<u64>()), (0, 200));
    }

    #[test]
    fn truncated_response_is_rejected() {
        assert!((0..RESPONSE.len()).all(|received| read(&RESPONSE[..received], 1).is_err()));
        assert!(read(RESPONSE, 3).is_ok_and(|answer| answer.placed == 3));
    }

    #[test]
    fn etcd_transaction_encodes_each_put_as_one_operation() {
        let puts = [Put { key: "k".to_owned(), value: b"v".to_vec() }];
        assert_eq!(body(&puts, false), *b"\x0a\x01k\x12\x01v");
        assert_eq!(body(&puts, true), *b"\x12\x08\x12\x06\x0a\x01k\x12\x01v");
    }
}
