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
    heard: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(status: u16, content: &'static str, body: String) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let heard = Arc::new(Mutex::new(Vec::new()));
        let requests = heard.clone();
        let length = body.len();
        let answer = format!(
            "HTTP/1.1 {status} so\r\ncontent-type: {content}\r\ncontent-length: {length}\r\n\
             connection: close\r\n\r\n{body}"
        );
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while !is_whole(&request) {
                    if stream.read_buf(&mut request).await.unwrap_or(0) == 0 {
                        break;
                    }
                }
                requests.lock().unwrap().push(String::from_utf8(request).unwrap());
                // The client may have disconnected, which does not matter here.
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        });
        Server { url, heard }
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

    fn heard(&self) -> Vec<String> {
        self.heard.lock().unwrap().clone()
    }
}

fn is_whole(request: &[u8]) -> bool {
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

fn code<T: std::fmt::Debug>(answer: Result<T, ClientError>) -> String {
    answer.unwrap_err().problem().unwrap().code.clone()
}

#[tokio::test]
async fn a_write_goes_on_under_its_key_to_a_scheduler_that_can_serve() {
    for (status, code) in [(503, "no-leader"), (504, "timed-out"), (429, "too-many")] {
        let cut_off = Server::with_problem(status, code).await;
        let well = Server::start(204, "text/plain", String::new()).await;
        let client = client(&[&cut_off.url, &well.url]);
        client.delete_cluster("edge", &WriteOptions::NONE).await.unwrap();
        let (first, second) = (cut_off.heard(), well.heard());
        let key = |requests: &[String]| header(&requests[0], "idempotency-key").map(str::to_owned);
        assert!(key(&first).is_some() && key(&first) == key(&second), "{first:?} {second:?}");
    }
}

#[tokio::test]
async fn of_several_failures_the_one_that_says_most_is_told() {
    // Bind the port without listening, so that connections are refused.
    let port = TcpSocket::new_v4().unwrap();
    port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let dead = format!("http://{}", port.local_addr().unwrap());
    let unsure = Server::with_problem(503, "unconfirmed").await;
    let cut_off = Server::with_problem(503, "no-leader").await;
    let delete = async |servers: &[&str]| {
        code(client(servers).delete_cluster("edge", &WriteOptions::NONE).await)
    };
    assert_eq!(delete(&[&cut_off.url, &dead]).await, "no-leader");
    assert_eq!(delete(&[&unsure.url, &cut_off.url, &dead]).await, "unconfirmed");
}

#[tokio::test]
async fn a_secret_is_not_asked_for_twice_where_it_may_have_been_made() {
    let request = TokenRequest {
        name: "ci".to_owned(),
        grant: GrantView::Api { role: berth_model::Access::Viewer },
        endpoint: None,
        lifetime_seconds: None,
    };
    let unsure = Server::with_problem(503, "unconfirmed").await;
    let cut_off = Server::with_problem(503, "no-leader").await;
    let last = Server::with_problem(409, "name-taken").await;
    let create =
        async |first: &Server| code(client(&[&first.url, &last.url]).create_token(&request).await);
    assert_eq!(create(&unsure).await, "unconfirmed");
    assert!(last.heard().is_empty());
    assert_eq!(create(&cut_off).await, "name-taken");
}

const NEWS: &str = "event: revision\nid: r7\ndata: {\"revision\": \"r7\", \"events\": []}\n\n";

#[tokio::test]
async fn events_are_followed_past_schedulers_that_hang_or_have_none() {
    // A listener that completes TCP handshakes but never responds.
    let stuck = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stuck = format!("http://{}", stuck.local_addr().unwrap());
    // A stream that ends immediately, as on a replica that is partitioned from its peers.
    let ending = Server::streaming("").await;
    let well = Server::streaming(NEWS).await;
    for first in [&stuck, &ending.url] {
        let mut client = client(&[first, &well.url]);
        client.patience = Duration::from_millis(200);
        let mut events = pin!(client.follow(Some(OpaqueRevision("r6".to_owned()))));
        let revision = events.next().await.unwrap().unwrap();
        assert_eq!(revision.revision.0, "r7");
    }
}

#[tokio::test]
async fn an_idle_connection_is_closed_by_the_client() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&[&format!("http://{}", listener.local_addr().unwrap())]);
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !is_whole(&request) {
            assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        // Shorter than the 90 s for which reqwest keeps an idle connection by default.
        tokio::time::timeout(Duration::from_secs(60), stream.read_buf(&mut request)).await
    };
    let (deleted, read) = tokio::join!(client.delete_cluster("edge", &WriteOptions::NONE), serve);
    deleted.unwrap();
    assert_eq!(read.unwrap().unwrap(), 0);
}
