//! Tests of `/v1/events`: pagination and streaming.

use super::*;

#[test]
fn client_that_follows_event_stream_receives_every_event_in_order() {
    with_cell(1, |cell| async move {
        let client = client(&cell);
        let from = client.newest().await.unwrap();
        let mut follow = pin!(client.follow(Some(from.clone())));
        let mut ids = Vec::new();
        for _ in 0..5 {
            let held = client.reserve(item(100, "x"), None, &NONE).await.unwrap();
            ids.push(held.items[0].id.clone().unwrap());
        }
        let mut seen = Vec::new();
        let mut last = from.clone();
        while seen.len() < 5 {
            let revision = follow.next().await.unwrap().unwrap();
            assert_ne!(revision.revision, last);
            last = revision.revision;
            let held = revision.events.into_iter().filter(|event| event.kind == "placement");
            seen.extend(held.map(|event| event.id));
        }
        assert_eq!(seen, ids);
        // Paged requests return the same placement events as the stream did, and the `kind` filter
        // omits all other events.
        let query = EventsQuery {
            after: Some(from),
            kind: Some("placement".to_owned()),
            limit: Some(2),
            ..EventsQuery::default()
        };
        let page = client.events_of(&query).await.unwrap();
        assert_eq!(page.items.len(), 2);
        assert!(page.more);
        let rest = EventsQuery { after: Some(page.after), limit: None, ..query };
        assert_eq!(client.events_of(&rest).await.unwrap().items.len(), 3);
        for path in ["/v1/events?consistency=stale", "/v1/backup?consistency=stale"] {
            let stale = http::get(cell.api, path).await;
            assert!(stale.header("berth-age-ms").is_some(), "{path}: {}", stale.head);
        }
        let unknown = EventsQuery {
            after: Some(berth_model::revision::OpaqueRevision("0".repeat(44))),
            ..EventsQuery::default()
        };
        assert_eq!(code(client.events_of(&unknown).await), "unknown-token");
    });
}

#[test]
fn event_stream_resumes_from_last_event_id() {
    with_cell(1, |cell| async move {
        let client = client(&cell);
        let stream = async |last: &str| {
            let headers = [("accept", "text/event-stream"), ("last-event-id", last)];
            http::OpenResponse::send(cell.api, "GET", "/v1/events", &headers, "").await
        };
        let from = client.newest().await.unwrap().0;
        let mut open = stream(&from).await;
        assert!(open.head.contains("text/event-stream"), "{}", open.head);
        client.reserve(item(100, "x"), None, &NONE).await.unwrap();
        let mut text = String::new();
        while !text.contains("event: revision") {
            text.push_str(&String::from_utf8(open.chunk().await.unwrap().unwrap()).unwrap());
        }
        let id = text.lines().find_map(|line| line.strip_prefix("id: ")).unwrap().to_owned();
        drop(open);
        client.reserve(item(100, "y"), None, &NONE).await.unwrap();
        let mut open = stream(&id).await;
        let mut text = String::new();
        while !text.contains("event: revision") {
            text.push_str(&String::from_utf8(open.chunk().await.unwrap().unwrap()).unwrap());
        }
        assert!(!text.contains(&format!("id: {id}\n")), "{text}");
    });
}

/// If its filter matches no events, a stream must still send heartbeats with the current revision.
/// Otherwise the client would time out, and resume from a revision whose events the server has
/// already discarded.
#[test]
fn filtered_stream_sends_heartbeats_with_current_revision() {
    actix_rt::System::new().block_on(async {
        let limits = Limits { heartbeat: Duration::from_millis(50), ..Limits::default() };
        // The test creates one-second reservations in a tight loop. Make the host large enough that
        // they never fill it.
        let size = Size { cpus: 4000, memory: Bytes::gib(4000) };
        let cell = Cell::start_with(1, size, limits, "127.0.0.1:0").await;
        let client = client(&cell);
        let headers = [("accept", "text/event-stream")];
        let mut open =
            http::OpenResponse::send(cell.api, "GET", "/v1/events?kind=rule", &headers, "").await;
        let from = client.newest().await.unwrap().0;
        let (mut text, mut revisions) = (String::new(), BTreeSet::new());
        while revisions.len() < 3 {
            // Change the fleet more often than the heartbeat interval. These changes do not match
            // the stream's filter, and must not suppress the heartbeats.
            client.reserve(item(1, "x"), Some(1), &NONE).await.unwrap();
            let chunk = tokio::time::timeout(Duration::from_millis(1), open.chunk()).await;
            let Ok(chunk) = chunk else { continue };
            text.push_str(&String::from_utf8(chunk.unwrap().unwrap()).unwrap());
            assert!(!text.contains("event: revision"), "{text}");
            let ids = text.lines().filter_map(|line| line.strip_prefix("id: "));
            revisions = ids.filter(|id| **id > *from).map(str::to_owned).collect();
        }
        assert!(text.contains("event: heartbeat"), "{text}");
    });
}

#[test]
fn event_stream_limit_is_enforced_and_closing_a_stream_frees_a_slot() {
    actix_rt::System::new().block_on(async {
        let limits = Limits { streams: 1, ..Limits::default() };
        let size = Size { cpus: 4, memory: Bytes::gib(4) };
        let cell = Cell::start_with(1, size, limits, "127.0.0.1:0").await;
        let headers = [("accept", "text/event-stream")];
        let open = http::OpenResponse::send(cell.api, "GET", "/v1/events", &headers, "").await;
        assert_eq!(open.status, 200);
        let second = http::request(cell.api, "GET", "/v1/events", &headers, "").await;
        assert_eq!((second.status, second.header("retry-after")), (429, Some("1")));
        drop(open);
        let client = client(&cell);
        loop {
            // Cause an event, because the server notices that the first stream's connection is
            // closed only when it tries to send on it.
            client.reserve(item(1, "x"), Some(1), &NONE).await.unwrap();
            let again = http::OpenResponse::send(cell.api, "GET", "/v1/events", &headers, "").await;
            if again.status == 200 {
                break;
            }
        }
    });
}
