//! Many requests over connections that stand already, each sent when the one before it on the same
//! connection is answered. As little as HTTP/1.1 needs: the client shares the machine with the
//! servers, and what it costs is taken from them. So requests are bytes before the clock starts, and
//! of an answer's head only status and length are looked at.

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

/// No request takes so long that is answered at all.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Of an answer that is no success, as much is told.
const ERROR_TEXT_MAX: usize = 200;
/// Headers of an answer, and bytes of it, beyond which it is none of those that are asked for.
const HEADERS_MAX: usize = 32;
const ANSWER_MAX: usize = 16 << 20;

/// Sends all bodies, `in_flight` at once; the clock runs once all connections stand.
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

/// Requests that clients share, each with the number of its writes, and what came of them.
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

    /// The next request.
    pub fn take(&self) -> Option<(R, u64)> {
        self.left.borrow_mut().next()
    }

    /// What came of a request for `count` writes.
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

/// All bytes of a request.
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

/// One question at a time.
struct Connection {
    stream: TcpStream,
    /// What came of the present answer.
    answer: Vec<u8>,
}

impl Connection {
    async fn open(server: SocketAddr) -> Result<Connection, String> {
        Ok(Connection { stream: connect(server).await?, answer: Vec::with_capacity(4 << 10) })
    }

    /// The body of the answer.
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

/// What is to be known of an answer to read it.
struct Head {
    status: u16,
    /// Where its body begins.
    end: usize,
    /// `None` if it comes in chunks, as etcd sends longer ones.
    length: Option<usize>,
}

impl Head {
    /// `None` while it is not all there.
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

    /// Where in `answer` the body lies, once it is all there; one of chunks is put together there.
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
            // A line's end follows each chunk, and nothing but that the last.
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

    /// The body, once so many bytes of the answer are there.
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
