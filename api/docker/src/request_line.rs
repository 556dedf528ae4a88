//! Accepts request lines with unescaped quotes and angle brackets, as Docker Engine does. An
//! example is `GET /containers/json?filters={"status":["running"]}`. HTTP requires
//! percent-encoding, and hyper refuses a request without it.
//!
//! ```text
//!  client ──► Lenient: `"` in a request line becomes `%22` ──► hyper ──► call
//!                ▲                                                        │
//!                └──── after each response: the request's body length ◄───┘
//! ```
//!
//! Guarantees: only request lines are changed. Headers, bodies and hijacked connections pass
//! through unchanged.
//!
//! Does not: find a request line that follows a body without a length, or that was sent before the
//! previous response. From then on, the request lines of that connection are left unchanged.

use bytes::Bytes;
use percent_encoding::percent_encode_byte;
use std::io::{IoSlice, Result};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

/// Characters that Docker Engine accepts unescaped in a query but hyper refuses.
const REFUSED: &[u8] = b"\"<>";

/// A connection wrapper that percent-encodes request lines so that hyper accepts them.
pub struct Lenient<S> {
    io: S,
    state: ParseState,
    answered: mpsc::Receiver<Option<u64>>,
    /// Rewritten bytes that have not yet been copied to the caller's buffer.
    pending: Bytes,
}

/// Notifies the request-line rewriter [`Lenient`] whenever a request has been answered and the
/// connection stays in HTTP mode, so that it can locate the next request line.
#[derive(Clone)]
pub struct Answered(mpsc::Sender<Option<u64>>);

/// The part of a request that the connection's next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseState {
    /// Before the next request line. Holds the number of bytes that remain of the previous
    /// request's body; empty lines may follow them.
    Before(u64),
    RequestLine,
    Header,
    /// At the start of a header line, or of the empty line that ends the request head.
    NextHeader,
    /// After the headers of a request that has no response yet. Holds the number of bytes read
    /// since the end of those headers.
    Behind(u64),
    Unknown,
}

pub fn lenient<S>(io: S) -> (Lenient<S>, Answered) {
    let (sender, answered) = mpsc::channel(1);
    let lenient = Lenient { io, state: ParseState::Before(0), answered, pending: Bytes::new() };
    (lenient, Answered(sender))
}

impl Answered {
    /// Reports an answered request. `length` is the request's body length, if it was known in
    /// advance.
    pub fn notify(&self, length: Option<u64>) {
        // Ignore a full channel: it fills only if the client pipelines requests, and then the
        // parser can no longer locate request lines anyway.
        let _sent = self.0.try_send(length);
    }
}

impl ParseState {
    /// Advances the parser past `bytes`. Returns a percent-encoded copy if hyper would refuse the
    /// original.
    pub fn pass(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut refused = Vec::new();
        let mut at = 0;
        while at < bytes.len() {
            let (byte, left) = (bytes[at], bytes.len() - at);
            let ends_line = byte == b'\n';
            let (next, passed) = match *self {
                ParseState::Before(0) if ends_line || byte == b'\r' => (ParseState::Before(0), 1),
                ParseState::Before(0) => (ParseState::RequestLine, 0),
                ParseState::Before(count) => {
                    let passed = usize::try_from(count).map_or(left, |count| count.min(left));
                    (ParseState::Before(count - passed as u64), passed)
                }
                ParseState::RequestLine | ParseState::Header if ends_line => {
                    (ParseState::NextHeader, 1)
                }
                ParseState::RequestLine => {
                    if REFUSED.contains(&byte) {
                        refused.push(at);
                    }
                    (ParseState::RequestLine, 1)
                }
                ParseState::NextHeader if ends_line => (ParseState::Behind(0), 1),
                ParseState::NextHeader if byte == b'\r' => (ParseState::NextHeader, 1),
                ParseState::NextHeader | ParseState::Header => (ParseState::Header, 1),
                ParseState::Behind(count) => (ParseState::Behind(count + left as u64), left),
                ParseState::Unknown => (ParseState::Unknown, left),
            };
            *self = next;
            at += passed;
        }
        if refused.is_empty() { None } else { Some(encode(bytes, &refused)) }
    }

    /// Records that the current request was answered. `length`, the size of that request's body,
    /// locates the start of the next request line.
    fn answered(&mut self, length: Option<u64>) {
        let left = match *self {
            ParseState::Behind(count) => length.and_then(|length| length.checked_sub(count)),
            ParseState::Before(_)
            | ParseState::RequestLine
            | ParseState::Header
            | ParseState::NextHeader
            | ParseState::Unknown => None,
        };
        *self = left.map_or(ParseState::Unknown, ParseState::Before);
    }
}

/// Returns `bytes` with the bytes at `positions` percent-encoded.
fn encode(bytes: &[u8], positions: &[usize]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(bytes.len() + 2 * positions.len());
    let mut from = 0;
    for &position in positions {
        encoded.extend_from_slice(&bytes[from..position]);
        encoded.extend_from_slice(percent_encode_byte(bytes[position]).as_bytes());
        from = position + 1;
    }
    encoded.extend_from_slice(&bytes[from..]);
    encoded
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        let this = self.get_mut();
        if this.pending.is_empty() {
            if let Ok(length) = this.answered.try_recv() {
                this.state.answered(length);
            }
            let before = buffer.filled().len();
            ready!(Pin::new(&mut this.io).poll_read(context, buffer))?;
            let Some(altered) = this.state.pass(&buffer.filled()[before..]) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(before);
            this.pending = altered.into();
        }
        let count = this.pending.len().min(buffer.remaining());
        buffer.put_slice(&this.pending.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Lenient<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        chunks: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write_vectored(context, chunks)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    const QUOTED: &str = "GET /a?b=\"<c>\" HTTP/1.1\r\nIf-Match: \"d\"\r\n\r\n";
    const ENCODED: &str = "GET /a?b=%22%3Cc%3E%22 HTTP/1.1\r\nIf-Match: \"d\"\r\n\r\n";
    const POST: &str = "POST /a HTTP/1.1\r\nContent-Length: 3\r\n\r\n\"\n\"";

    /// Sends each of `chunks` through `Lenient` and asserts that the output is the matching entry
    /// of `expected`. After each chunk, reports the request as answered, with the body length that
    /// is paired with the chunk.
    async fn check(chunks: &[(&str, Option<u64>)], expected: &[&str]) {
        let (mut client, server) = duplex(1 << 10);
        let (mut lenient, answered) = lenient(server);
        for ((chunk, length), expected) in chunks.iter().zip(expected) {
            client.write_all(chunk.as_bytes()).await.unwrap();
            let mut read = vec![0; expected.len()];
            // Use a read buffer that is smaller than the input.
            for part in read.chunks_mut(7) {
                lenient.read_exact(part).await.unwrap();
            }
            assert_eq!(String::from_utf8_lossy(&read), *expected);
            answered.notify(*length);
        }
        drop(client);
        assert_eq!(lenient.read(&mut [0; 9]).await.unwrap(), 0, "all input was consumed");
    }

    #[tokio::test]
    async fn only_request_lines_are_percent_encoded() {
        let chunks = [(QUOTED, Some(0)), (POST, Some(3)), (QUOTED, Some(0)), (QUOTED, Some(0))];
        check(&chunks, &[ENCODED, POST, ENCODED, ENCODED]).await;
        let (late, expected) = (["\r\n\r\n", QUOTED].concat(), ["\r\n\r\n", ENCODED].concat());
        check(&[(late.as_str(), Some(0))], &[expected.as_str()]).await;
    }

    #[tokio::test]
    async fn next_request_line_is_encoded_when_previous_body_arrives_after_response() {
        let (head, body) = POST.split_at(POST.len() - 2);
        let both = [body, QUOTED].concat();
        let expected = [body, ENCODED].concat();
        check(&[(head, Some(3)), (both.as_str(), Some(0))], &[head, expected.as_str()]).await;
    }

    #[tokio::test]
    async fn rewriting_stops_after_chunked_body_or_pipelined_request() {
        let chunked = "POST /a HTTP/1.1\r\n\r\n1\r\n\"\r\n0\r\n\r\n";
        check(&[(chunked, None), (QUOTED, Some(0)), (POST, Some(3))], &[chunked, QUOTED, POST])
            .await;
        let early = [POST, QUOTED].concat();
        check(&[(early.as_str(), Some(3)), (QUOTED, Some(0))], &[early.as_str(), QUOTED]).await;
    }

    #[tokio::test]
    async fn bytes_after_unanswered_request_are_not_percent_encoded() {
        let (mut client, server) = duplex(1 << 10);
        let (mut lenient, _answered) = lenient(server);
        let sent = ["POST /attach HTTP/1.1\r\n\r\n", QUOTED, QUOTED].concat();
        client.write_all(sent.as_bytes()).await.unwrap();
        drop(client);
        let mut read = String::new();
        lenient.read_to_string(&mut read).await.unwrap();
        assert_eq!(read, sent);
    }
}
