//! A minimal HTTP/1.1 load generator. Connections are opened in advance, and each has one request
//! in flight at a time.
//!
//! The client shares the machine with the servers, so any CPU that it uses slows them down.
//! Requests are therefore serialized before the clock starts, and only the status and length are
//! read from a response head.

use super::super::PlaceError;
use super::super::placing::Placings;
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
const ANSWER_MAX: usize = 16 << 20;

/// Sends all bodies with `in_flight` concurrent requests. Timing starts once all connections are
/// open.
pub async fn run(
    server: SocketAddr,
    asked: BenchRequest,
    bodies: Vec<(Vec<u8>, u64)>,
    in_flight: u32,
) -> Result<Placings, PlaceError> {
    let mut connections = Vec::new();
    for _ in 0..in_flight.max(1) {
        connections.push(Connection::open(server).await.map_err(PlaceError::Http)?);
    }
    let requests: Vec<(Vec<u8>, u64)> =
        bodies.into_iter().map(|(body, count)| (request(server, asked, &body), count)).collect();
    let flood = Flood::begin(requests);
    let shared = &flood;
    let clients = connections.into_iter().map(|mut connection| async move {
        while let Some((request, count)) = shared.take() {
            let sent = clock::now();
            let body = in_time(connection.ask(&request)).await;
            shared.note(sent, count, body.and_then(|body| (asked.read)(body, count)));
        }
    });
    futures_util::future::join_all(clients).await;
    Ok(flood.end())
}

/// A queue of requests shared by the clients, each with its number of writes, and the collected
/// results.
pub struct Flood<R> {
    left: RefCell<std::vec::IntoIter<(R, u64)>>,
    found: RefCell<Placings>,
    began: Instant,
}

impl<R> Flood<R> {
    /// Starts the clock.
    pub fn begin(requests: Vec<(R, u64)>) -> Flood<R> {
        let (left, found) = (RefCell::new(requests.into_iter()), RefCell::default());
        Flood { left, found, began: clock::now() }
    }

    /// Takes the next request from the queue.
    pub fn take(&self) -> Option<(R, u64)> {
        self.left.borrow_mut().next()
    }

    /// Records the result of a request for `count` writes.
    pub fn note(&self, sent: Instant, count: u64, answer: Result<BenchResponse, String>) {
        match answer {
            Ok(answer) if answer.placed + answer.refused == count => {
                let mut found = self.found.borrow_mut();
                found.each_ms.push(milliseconds(sent.elapsed()));
                found.placed += answer.placed;
                found.refused += answer.refused;
            }
            Ok(_) => self.fail("some requests got no response".to_owned()),
            Err(why) => self.fail(why),
        }
    }

    pub fn fail(&self, why: String) {
        *self.found.borrow_mut().failed.entry(why).or_default() += 1;
    }

    /// Stops the clock.
    pub fn end(self) -> Placings {
        let mut found = self.found.into_inner();
        found.seconds = self.began.elapsed().as_secs_f64();
        found
    }
}

pub async fn in_time<T>(asking: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    match tokio::time::timeout(TIMEOUT, asking).await {
        Ok(answer) => answer,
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
fn request(server: SocketAddr, asked: BenchRequest, body: &[u8]) -> Vec<u8> {
    let (path, length) = (asked.path, body.len());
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
    answer: Vec<u8>,
}

impl Connection {
    async fn open(server: SocketAddr) -> Result<Connection, String> {
        Ok(Connection { stream: connect(server).await?, answer: Vec::with_capacity(4 << 10) })
    }

    /// Sends a request and returns the response body.
    async fn ask(&mut self, request: &[u8]) -> Result<&[u8], String> {
        self.answer.clear();
        self.stream.write_all(request).await.map_err(|error| error.to_string())?;
        let mut head = None;
        let (status, body) = loop {
            if head.is_none() {
                head = Head::read(&self.answer)?;
            }
            if let Some(head) = &head
                && let Some(body) = head.body(&mut self.answer)?
            {
                break (head.status, body);
            }
            if self.answer.len() > ANSWER_MAX {
                return Err("the response is too long".to_owned());
            }
            let read = self.stream.read_buf(&mut self.answer).await;
            if read.map_err(|error| error.to_string())? == 0 {
                return Err("the connection closed before the response".to_owned());
            }
        };
        let body = &self.answer[body];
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
    fn read(answer: &[u8]) -> Result<Option<Head>, String> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let parsed = response.parse(answer).map_err(|error| error.to_string())?;
        let httparse::Status::Complete(end) = parsed else { return Ok(None) };
        let header = |name: &str| {
            let found = response.headers.iter().find(|h| h.name.eq_ignore_ascii_case(name))?;
            std::str::from_utf8(found.value).ok()
        };
        let length = match header("transfer-encoding") {
            Some("chunked") => None,
            Some(_) | None => {
                let length = header("content-length").and_then(|length| length.parse().ok());
                let known = length.filter(|length| *length <= ANSWER_MAX);
                Some(known.ok_or("a response has no length")?)
            }
        };
        Ok(Some(Head { status: response.code.unwrap_or_default(), end, length }))
    }

    /// Returns the range of the body in `buffer` once the body is complete. A chunked body is
    /// reassembled in place.
    fn body(&self, answer: &mut Vec<u8>) -> Result<Option<Range<usize>>, String> {
        if let Some(length) = self.length {
            let end = self.end + length;
            return Ok((answer.len() >= end).then_some(self.end..end));
        }
        let mut chunks = Vec::new();
        let mut at = self.end;
        loop {
            let left = answer.get(at..).unwrap_or_default();
            let parsed = httparse::parse_chunk_size(left).map_err(|error| error.to_string())?;
            let httparse::Status::Complete((begins, size)) = parsed else { return Ok(None) };
            let size = usize::try_from(size).ok().filter(|size| *size <= ANSWER_MAX);
            let size = size.ok_or("a chunk is too long")?;
            let begins = at + begins;
            // Each chunk is followed by CRLF. No trailers are expected after the last chunk.
            at = begins + size + 2;
            if answer.len() < at {
                return Ok(None);
            }
            if size == 0 {
                break;
            }
            chunks.push(begins..begins + size);
        }
        let body: Vec<u8> = chunks.into_iter().flat_map(|chunk| answer[chunk].to_vec()).collect();
        answer.truncate(self.end);
        answer.extend_from_slice(&body);
        Ok(Some(self.end..answer.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the first `received` bytes of a response, and returns the body if it is complete.
    fn check(answer: &str, there: usize) -> Option<String> {
        let mut answer = answer.as_bytes()[..there].to_vec();
        let body = Head::read(&answer).unwrap()?.body(&mut answer).unwrap()?;
        Some(String::from_utf8_lossy(&answer[body]).into_owned())
    }

    #[test]
    fn an_answer_is_read_once_it_is_whole() {
        let sized = "HTTP/1.1 201 Created\r\nContent-Length: 4\r\nx-a: b\r\n\r\nabcd";
        let chunked =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n";
        for answer in [sized, chunked] {
            assert!((0..answer.len()).all(|there| check(answer, there).is_none()), "{answer}");
            assert_eq!(check(answer, answer.len()).as_deref(), Some("abcd"));
        }
        assert!(Head::read(b"HTTP/1.1 200 OK\r\n\r\n").is_err(), "it has no length");
    }
}
