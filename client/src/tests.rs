//! Tests of the client's failover between schedulers, some of which cannot serve requests.

use super::*;
use crate::view::{GrantView, TokenRequest};
use berth_model::revision::OpaqueRevision;
use futures_util::StreamExt as _;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket};

/// A mock scheduler that sends a fixed response and records every request.
struct Server {
    url: String,
    received_requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(status: u16, content: &'static str, body: String) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let received_requests = Arc::new(Mutex::new(Vec::new()));
        let requests = received_requests.clone();
        let length = body.len();
        let response = format!(
            "HTTP/1.1 {status} so\r\ncontent-type: {content}\r\ncontent-length: {length}\r\n\
             connection: close\r\n\r\n{body}"
        );
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while !is_complete(&request) {
                    if stream.read_buf(&mut request).await.unwrap_or(0) == 0 {
                        break;
                    }
                }
                requests.lock().unwrap().push(String::from_utf8(request).unwrap());
                // Ignore write errors: the client may have disconnected, and the mock server has
                // already recorded the request.
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        Server { url, received_requests }
    }

    /// Starts a server that responds to every request with this problem document.
    async fn with_problem(status: u16, code: &str) -> Server {
        let body = format!(
            r#"{{"type": "urn:berth:problem:{code}", "title": "t", "status": {status}, "detail": "d",
                "code": "{code}", "request_id": "1"}}"#
        );
        Self::start(status, "application/problem+json", body).await
    }

    async fn streaming(events: &str) -> Server {
        Self::start(200, "text/event-stream", events.to_owned()).await
    }

    fn received_requests(&self) -> Vec<String> {
        self.received_requests.lock().unwrap().clone()
    }
}

fn is_complete(request: &[u8]) -> bool {
    let text = String::from_utf8_lossy(request);
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return false };
    let length = header(head, "content-length").map_or(0_usize, |length| length.parse().unwrap());
    body.len() == length
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = head.lines().filter_map(|line| line.split_once(": "));
    lines.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn client(servers: &[&str]) -> Client {
    Client::new(&servers.iter().map(ToString::to_string).collect::<Vec<_>>(), None).unwrap()
}

fn code<T: std::fmt::Debug>(response: Result<T, ClientError>) -> String {
    response.unwrap_err().problem().unwrap().code.clone()
}

#[tokio::test]
async fn write_fails_over_to_next_scheduler_with_same_idempotency_key() {
    for (status, code) in [(503, "no-leader"), (504, "timed-out"), (429, "too-many")] {
        let unavailable = Server::with_problem(status, code).await;
        let healthy = Server::start(204, "text/plain", String::new()).await;
        let client = client(&[&unavailable.url, &healthy.url]);
        client.delete_cluster("edge", &WriteOptions::NONE).await.unwrap();
        let (first, second) = (unavailable.received_requests(), healthy.received_requests());
        let key = |requests: &[String]| header(&requests[0], "idempotency-key").map(str::to_owned);
        assert!(key(&first).is_some() && key(&first) == key(&second), "{first:?} {second:?}");
    }
}

#[tokio::test]
async fn most_informative_scheduler_error_is_reported() {
    // Bind the port without listening, so that connections are refused.
    let port = TcpSocket::new_v4().unwrap();
    port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let dead = format!("http://{}", port.local_addr().unwrap());
    let unconfirmed = Server::with_problem(503, "unconfirmed").await;
    let unavailable = Server::with_problem(503, "no-leader").await;
    let delete = async |servers: &[&str]| {
        code(client(servers).delete_cluster("edge", &WriteOptions::NONE).await)
    };
    assert_eq!(delete(&[&unavailable.url, &dead]).await, "no-leader");
    assert_eq!(delete(&[&unconfirmed.url, &unavailable.url, &dead]).await, "unconfirmed");
}

#[tokio::test]
async fn token_creation_is_not_retried_after_unknown_outcome() {
    let request = TokenRequest {
        name: "ci".to_owned(),
        grant: GrantView::Api { role: berth_model::Access::Viewer },
        endpoint: None,
        lifetime_seconds: None,
    };
    let unconfirmed = Server::with_problem(503, "unconfirmed").await;
    let unavailable = Server::with_problem(503, "no-leader").await;
    let last = Server::with_problem(409, "name-taken").await;
    let create =
        async |first: &Server| code(client(&[&first.url, &last.url]).create_token(&request).await);
    assert_eq!(create(&unconfirmed).await, "unconfirmed");
    assert!(last.received_requests().is_empty());
    assert_eq!(create(&unavailable).await, "name-taken");
}

#[tokio::test]
async fn every_kind_of_request_passes_frozen_scheduler() {
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", frozen.local_addr().unwrap());
    let healthy = Server::with_problem(409, "name-taken").await;
    let kinds = [
        RequestKind::Read,
        RequestKind::Idempotent(Method::PUT),
        RequestKind::NonIdempotent,
        RequestKind::Unrepeatable(Method::PUT),
    ];
    let all = kinds.map(async |kind| {
        let client = client(&[&url, &healthy.url]);
        for path in ["/first", "/second"] {
            assert_eq!(code(client.send(kind.clone(), path, |it| it).await), "name-taken");
        }
    });
    tokio::time::timeout(READ_TIMEOUT / 2, futures_util::future::join_all(all)).await.unwrap();

    // Each client has sent a probe. Only the requests that can be repeated came before it.
    let mut received = Vec::new();
    let frozen = frozen.into_std().unwrap();
    while let Ok((stream, _)) = frozen.accept() {
        received.push(
            std::io::BufRead::lines(std::io::BufReader::new(stream)).next().unwrap().unwrap(),
        );
    }
    received.retain(|line| !line.contains("/healthz"));
    received.sort();
    assert_eq!(received, ["GET /first HTTP/1.1", "PUT /first HTTP/1.1"]);
}

const REVISION_EVENT: &str =
    "event: revision\nid: r7\ndata: {\"revision\": \"r7\", \"events\": []}\n\n";

#[tokio::test]
async fn event_stream_fails_over_from_hung_or_closing_scheduler() {
    // A listener that completes TCP handshakes but never responds.
    let stuck = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stuck = format!("http://{}", stuck.local_addr().unwrap());
    // A stream that ends immediately, as on a replica that is partitioned from its peers.
    let ending = Server::streaming("").await;
    let healthy = Server::streaming(REVISION_EVENT).await;
    for first in [&stuck, &ending.url] {
        let mut client = client(&[first, &healthy.url]);
        client.read_timeout = Duration::from_millis(200);
        let mut events = pin!(client.follow(Some(OpaqueRevision("r6".to_owned()))));
        let revision = events.next().await.unwrap().unwrap();
        assert_eq!(revision.revision.0, "r7");
    }
}

#[tokio::test]
async fn client_closes_idle_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&[&format!("http://{}", listener.local_addr().unwrap())]);
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !is_complete(&request) {
            assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        // Wait for the client to close the idle connection. Allow less than reqwest's default of 90
        // s, so that the test fails if the client's own idle timeout is not applied.
        tokio::time::timeout(Duration::from_secs(60), stream.read_buf(&mut request)).await
    };
    let (deleted, read) = tokio::join!(client.delete_cluster("edge", &WriteOptions::NONE), serve);
    deleted.unwrap();
    assert_eq!(read.unwrap().unwrap(), 0);
}
