//! The body of a request, with an idle timeout.
//!
//! A body that is dropped before its end is read and discarded in the background. Otherwise the
//! connection would be reset, and a client that is still sending would see a broken pipe instead of
//! the response.

use super::error::DockerError;
use berth_api_operations::{ErrorKind, OperationError};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use http_body_util::combinators::BoxBody;
use hyper::StatusCode;
use hyper::body::{Body, Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Sleep, sleep, timeout};

/// Idle timeout for a request body that the client can send without delay, because it already has
/// all of it: JSON, or any body with a `Content-Length`.
pub const IDLE: Duration = Duration::from_secs(30);
/// Idle timeout for a chunked archive, which may be piped from a slow program.
const IDLE_STREAMED: Duration = Duration::from_secs(600);
/// Maximum time spent reading and discarding the rest of a request body from an unauthenticated
/// client.
const LINGER: Duration = Duration::from_secs(2);

pub struct Upload {
    /// The unread part of the body. `None` after the body ends or fails.
    rest: Option<BoxBody<Bytes, io::Error>>,
    idle: Duration,
    /// Idle timer of the request body. Runs only while waiting for data from the client, so that a
    /// handler that consumes the body slowly does not cause a timeout.
    timer: Option<Pin<Box<Sleep>>>,
    authenticated: bool,
}

impl Upload {
    pub fn new<B>(body: B) -> Upload
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Sync + 'static,
    {
        let idle = if body.size_hint().exact().is_some() { IDLE } else { IDLE_STREAMED };
        let rest = Some(body.map_err(io::Error::other).boxed());
        Upload { rest, idle, timer: None, authenticated: false }
    }

    pub fn empty() -> Upload {
        Upload { rest: None, idle: IDLE, timer: None, authenticated: false }
    }

    /// Marks the client as authenticated. If this body is dropped before its end, the rest is then
    /// read and discarded for as long as the client keeps sending, instead of only for [`LINGER`].
    pub fn authenticate(&mut self) {
        self.authenticated = true;
    }

    /// Reads the entire body, up to `limit` bytes.
    pub async fn read(&mut self, limit: usize) -> Result<Bytes, DockerError> {
        self.idle = IDLE;
        let mut body_bytes = Vec::new();
        loop {
            let announced = usize::try_from(self.size_hint().lower()).unwrap_or(usize::MAX);
            if body_bytes.len().saturating_add(announced) > limit {
                let text = format!("the request body exceeds {limit} bytes");
                return Err(DockerError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
            }
            let Some(frame) = self.frame().await else { return Ok(body_bytes.into()) };
            if let Some(data) = frame.map_err(unreadable)?.data_ref() {
                body_bytes.extend_from_slice(data);
            }
        }
    }
}

/// Converts a body read error into the error response for the client.
pub fn unreadable(error: io::Error) -> OperationError {
    let timed_out = error.kind() == io::ErrorKind::TimedOut;
    let kind = if timed_out { ErrorKind::InputTimedOut } else { ErrorKind::Invalid };
    OperationError::new(kind, format!("cannot read the request body: {error}"))
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Upload { rest, idle, timer, .. } = self.get_mut();
        let Some(body) = rest else { return Poll::Ready(None) };
        let frame = match Pin::new(body).poll_frame(context) {
            Poll::Ready(frame) => frame,
            Poll::Pending => {
                ready!(timer.get_or_insert_with(|| Box::pin(sleep(*idle))).as_mut().poll(context));
                let text = format!("the client sent nothing for {} seconds", idle.as_secs());
                Some(Err(io::Error::new(io::ErrorKind::TimedOut, text)))
            }
        };
        *timer = None;
        if !matches!(frame, Some(Ok(_))) {
            *rest = None;
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.rest.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(mut rest) = self.rest.take().filter(|rest| !rest.is_end_stream()) else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let limit = if self.authenticated { Duration::MAX } else { LINGER };
        let discard =
            async move { while let Ok(Some(Ok(_))) = timeout(IDLE, rest.frame()).await {} };
        runtime.spawn(async move { timeout(limit, discard).await });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{Full, StreamBody};
    use tokio::sync::mpsc;
    use tokio::time::Instant;
    use tokio_stream::wrappers::ReceiverStream;

    type Client = mpsc::Sender<io::Result<Frame<Bytes>>>;

    fn chunked() -> (Client, Upload) {
        let (client, frames) = mpsc::channel(1);
        (client, Upload::new(StreamBody::new(ReceiverStream::new(frames))))
    }

    async fn send(client: &Client, text: &'static str) -> bool {
        client.send(Ok(Frame::data(text.into()))).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_body_times_out() {
        let ((client, mut upload), started) = (chunked(), Instant::now());
        assert!(send(&client, "{\"Image\":").await);
        assert_eq!(upload.read(100).await.unwrap_err().status, StatusCode::REQUEST_TIMEOUT);
        assert_eq!(started.elapsed(), IDLE);
        assert!(client.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn chunked_upload_has_longer_idle_timeout_that_ignores_slow_reader() {
        let (client, mut upload) = chunked();
        let late = async {
            sleep(IDLE * 10).await;
            send(&client, "tar").await
        };
        assert!(tokio::join!(upload.frame(), late).0.unwrap().is_ok());
        sleep(IDLE_STREAMED * 2).await;
        let started = Instant::now();
        assert_eq!(upload.frame().await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), IDLE_STREAMED);
    }

    #[tokio::test]
    async fn body_size_limit_is_inclusive() {
        let read = async |limit| Upload::new(Full::new(Bytes::from("1234"))).read(limit).await;
        assert_eq!(read(4).await.unwrap(), "1234");
        assert_eq!(read(3).await.unwrap_err().status, StatusCode::PAYLOAD_TOO_LARGE);
        let (client, mut upload) = chunked();
        assert!(send(&client, "1234").await);
        assert_eq!(upload.read(3).await.unwrap_err().status, StatusCode::PAYLOAD_TOO_LARGE);
    }

    #[tokio::test(start_paused = true)]
    async fn unread_body_of_unauthenticated_client_is_drained_only_briefly() {
        for authenticated in [true, false] {
            let (client, mut upload) = chunked();
            if authenticated {
                upload.authenticate();
            }
            drop(upload);
            let mut sent = 0;
            while sent < 1000 && send(&client, "tar").await {
                sent += 1;
                sleep(Duration::from_millis(900)).await;
            }
            assert_eq!(sent, if authenticated { 1000 } else { 3 });
            client.closed().await;
        }
    }
}
