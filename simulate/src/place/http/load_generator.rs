//! A minimal HTTP/1.1 load generator. Connections are opened in advance, and each has one request
//! in flight at a time.
//!
//! The client shares the machine with the servers, so any CPU that it uses slows them down.
//! Requests are therefore serialized before the clock starts, and only the status and length are
//! read from a response head.

use super::super::PlaceError;
use super::super::placing::WaveResults;
use super::client::{BenchRequest, BenchResponse};
use crate::clock::{self, milliseconds};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Request timeout, far longer than any request that succeeds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of bytes of an error response to include in a message.
const ERROR_TEXT_MAX: usize = 200;
/// Limits on the header count and the size of a response. No expected response exceeds them.
const HEADERS_MAX: usize = 32;
const RESPONSE_MAX: usize = 16 << 20;

/// Sends all bodies with `in_flight` concurrent requests. Timing starts once all connections are
/// open.
pub async fn run(
    server: SocketAddr,
    kind: BenchRequest,
    bodies: Vec<(Vec<u8>, u64)>,
    in_flight: u32,
) -> Result<WaveResults, PlaceError> {
    let mut connections = Vec::new();
    for _ in 0..in_flight.max(1) {
        connections.push(Connection::open(server).await.map_err(PlaceError::Http)?);
    }
    let requests: Vec<(Vec<u8>, u64)> =
        bodies.into_iter().map(|(body, count)| (request(server, kind, &body), count)).collect();
    let flood = Flood::begin(requests);
    let shared = &flood;
    let clients = connections.into_iter().map(|mut connection| async move {
        while let Some((request, count)) = shared.take() {
            let sent = clock::now();
            let body = with_timeout(connection.round_trip(&request)).await;
            shared.record(sent, count, body.and_then(|body| (kind.read)(body, count)));
        }
    });
    futures_util::future::join_all(clients).await;
    Ok(flood.end())
}

/// The state that the load generator's clients share: a queue of requests, each paired with the
/// number of writes that it contains, and the collected results.
pub struct Flood<R> {
    left: RefCell<std::vec::IntoIter<(R, u64)>>,
    results: RefCell<WaveResults>,
    started: Instant,
}

impl<R> Flood<R> {
    /// Creates the request queue and records the start time of the measurement.
    pub fn begin(requests: Vec<(R, u64)>) -> Flood<R> {
        let (left, results) = (RefCell::new(requests.into_iter()), RefCell::default());
        Flood { left, results, started: clock::now() }
    }

    /// Takes the next request from the queue.
    pub fn take(&self) -> Option<(R, u64)> {
        self.left.borrow_mut().next()
    }

    /// Records the result of a request for `count` writes.
    pub fn record(&self, sent: Instant, count: u64, response: Result<BenchResponse, String>) {
        match response {
            Ok(response) if response.placed + response.refused == count => {
                let mut results = self.results.borrow_mut();
                results.each_ms.push(milliseconds(sent.elapsed()));
                results.placed += response.placed;
                results.refused += response.refused;
            }
            Ok(_) => self.fail("some requests got no response".to_owned()),
            Err(why) => self.fail(why),
        }
    }

    pub fn fail(&self, why: String) {
        *self.results.borrow_mut().failed.entry(why).or_default() += 1;
    }

    /// Ends the measurement and returns the results, including the elapsed time.
    pub fn end(self) -> WaveResults {
        let mut results = self.results.into_inner();
        results.seconds = self.started.elapsed().as_secs_f64();
        results
    }
}

pub async fn with_timeout<T>(
    request: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    match tokio::time::timeout(TIMEOUT, request).await {
        Ok(response) => response,
        Err(_) => Err("request timed out".to_owned()),
    }
}

pub async fn connect(server: SocketAddr) -> Result<TcpStream, String> {
    let stream = TcpStream::connect(server).await;
    let stream = stream.map_err(|error| format!("cannot connect to {server}: {error}"))?;
    stream.set_nodelay(true).map_err(|error| error.to_string())?;
    Ok(stream)
}

/// Serializes a complete HTTP request.
fn request(server: SocketAddr, kind: BenchRequest, body: &[u8]) -> Vec<u8> {
    let (path, length) = (kind.path, body.len());
    let mut request = format!(
        "POST {path} HTTP/1.1\r\nhost: {server}\r\ncontent-type: application/json\r\n\
         content-length: {length}\r\n\r\n"
    )
    .into_bytes();
    request.extend_from_slice(body);
    request
}

/// An HTTP/1.1 connection with one request in flight at a time.
struct Connection {
    stream: TcpStream,
    /// The bytes of the current response received so far.
    response: Vec<u8>,
}

impl Connection {
    async fn open(server: SocketAddr) -> Result<Connection, String> {
        Ok(Connection { stream: connect(server).await?, response: Vec::with_capacity(4 << 10) })
    }

    /// Sends a request and returns the response body.
    async fn round_trip(&mut self, request: &[u8]) -> Result<&[u8], String> {
        self.response.clear();
        self.stream.write_all(request).await.map_err(|error| error.to_string())?;
        let mut head = None;
        let (status, body) = loop {
            if head.is_none() {
                head = Head::read(&self.response)?;
            }
            if let Some(head) = &head
                && let Some(body) = head.body(&mut self.response)?
            {
                break (head.status, body);
            }
            if self.response.len() > RESPONSE_MAX {
                return Err("the response is too long".to_owned());
            }
            let read = self.stream.read_buf(&mut self.response).await;
            if read.map_err(|error| error.to_string())? == 0 {
                return Err("the connection closed before the response".to_owned());
            }
        };
        let body = &self.response[body];
        if !(200..300).contains(&status) {
            let text = String::from_utf8_lossy(&body[..body.len().min(ERROR_TEXT_MAX)]);
            return Err(format!("{status}: {text}"));
        }
        Ok(body)
    }
}

/// The parts of a response head that are needed to read the body.
struct Head {
    status: u16,
    /// Offset at which the body starts.
    end: usize,
    /// Content length. `None` for chunked encoding, which etcd uses for longer responses.
    length: Option<usize>,
}

impl Head {
    /// Parses a response head. Returns `None` while the head is incomplete.
    fn read(buffer: &[u8]) -> Result<Option<Head>, String> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let parsed = response.parse(buffer).map_err(|error| error.to_string())?;
        let httparse::Status::Complete(end) = parsed else { return Ok(None) };
        let header = |name: &str| {
            let found = response.headers.iter().find(|h| h.name.eq_ignore_ascii_case(name))?;
            std::str::from_utf8(found.value).ok()
        };
        let length = match header("transfer-encoding") {
            Some("chunked") => None,
            Some(_) | None => {
                let length = header("content-length").and_then(|length| length.parse().ok());
                let known = length.filter(|length| *length <= RESPONSE_MAX);
                Some(known.ok_or("a response has no length")?)
            }
        };
        Ok(Some(Head { status: response.code.unwrap_or_default(), end, length }))
    }

    /// Returns the range of the body in `buffer` once the body is complete. A chunked body is
    /// reassembled in place.
    fn body(&self, buffer: &mut Vec<u8>) -> Result<Option<Range<usize>>, String> {
        if let Some(length) = self.length {
            let end = self.end + length;
            return Ok((buffer.len() >= end).then_some(self.end..end));
        }
        let mut chunks = Vec::new();
        let mut at = self.end;
        loop {
            let left = buffer.get(at..).unwrap_or_default();
            let parsed = httparse::parse_chunk_size(left).map_err(|error| error.to_string())?;
            let httparse::Status::Complete((begins, size)) = parsed else { return Ok(None) };
            let size = usize::try_from(size).ok().filter(|size| *size <= RESPONSE_MAX);
            let size = size.ok_or("a chunk is too long")?;
            let begins = at + begins;
            // Each chunk is followed by CRLF. No trailers are expected after the last chunk.
            at = begins + size + 2;
            if buffer.len() < at {
                return Ok(None);
            }
            if size == 0 {
                break;
            }
            chunks.push(begins..begins + size);
        }
        let body: Vec<u8> = chunks.into_iter().flat_map(|chunk| buffer[chunk].to_vec()).collect();
        buffer.truncate(self.end);
        buffer.extend_from_slice(&body);
        Ok(Some(self.end..buffer.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the first `received` bytes of a response, and returns the body if it is complete.
    fn check(response: &str, received: usize) -> Option<String> {
        let mut response = response.as_bytes()[..received].to_vec();
        let body = Head::read(&response).unwrap()?.body(&mut response).unwrap()?;
        Some(String::from_utf8_lossy(&response[body]).into_owned())
    }

    #[test]
    fn response_body_is_returned_only_when_complete() {
        let sized = "HTTP/1.1 201 Created\r\nContent-Length: 4\r\nx-a: b\r\n\r\nabcd";
        let chunked =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n";
        for response in [sized, chunked] {
            assert!(
                (0..response.len()).all(|received| check(response, received).is_none()),
                "{response}"
            );
            assert_eq!(check(response, response.len()).as_deref(), Some("abcd"));
        }
        assert!(
            Head::read(b"HTTP/1.1 200 OK\r\n\r\n").is_err(),
            "a response without Content-Length is rejected"
        );
    }
}
