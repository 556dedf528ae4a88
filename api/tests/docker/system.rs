//! Tests of the Docker API's system routes, such as ping, info and events, and of connection
//! handling and authentication.

use crate::cell::{http, with_cell};
use serde_json::json;

#[test]
fn ping_returns_headers_that_clients_expect() {
    with_cell(0, |cell| async move {
        let answer = http::get(cell.docker, "/_ping").await;
        assert_eq!((answer.status, answer.text().as_str()), (200, "OK"));
        for (name, value) in [
            ("api-version", "1.50"),
            ("ostype", "linux"),
            ("docker-experimental", "false"),
            ("builder-version", "2"),
            ("swarm", "inactive"),
        ] {
            assert_eq!(answer.header(name), Some(value), "{name}");
        }
        for name in ["Api-Version", "Content-Type", "Content-Length", "Ostype", "Server"] {
            assert!(answer.head.contains(&format!("\n{name}: ")), "{}", answer.head);
        }
        let head = http::request(cell.docker, "HEAD", "/_ping", &[], "").await;
        assert_eq!((head.status, head.body.len()), (200, 0));
    });
}

#[test]
fn unsupported_versions_and_routes_get_specific_errors() {
    with_cell(0, |cell| async move {
        let get = |path: &'static str| http::get(cell.docker, path);
        let answer = get("/v1.99/info").await;
        assert_eq!(answer.status, 400);
        assert_eq!(
            answer.message(),
            "client version 1.99 is too new. Maximum supported API version is 1.50"
        );
        let old = get("/v1.10/info").await;
        assert!(old.text().starts_with("client version 1.10 is too old."), "{old:?}");
        assert_eq!(
            (get("/frob").await.status, get("/frob").await.message().as_str()),
            (404, "page not found")
        );
        get("/v1.50/swarm").await.expect_text(503, "docker swarm init");
        get("/v1.50/nodes").await.expect_text(501, "docker swarm init");
        cell.post("/swarm/join").await.expect_text(501, "berth join");
        let left = cell.post("/swarm/leave?force=True").await;
        let text = "This node is not part of a swarm";
        assert_eq!((left.status, left.message().as_str()), (503, text));
    });
}

#[test]
fn events_report_container_lifecycle_and_abort_on_shutdown() {
    with_cell(1, |mut cell| async move {
        cell.load_busybox().await;
        let filters = "%7B%22type%22%3A%7B%22container%22%3Atrue%7D%7D";
        let path = format!("/v1.50/events?filters={filters}");
        let mut events = http::OpenResponse::send(cell.docker, "GET", &path, &[], "").await;
        assert_eq!(events.status, 200);
        let id = cell.created("told", &["say-and-sleep"], json!({})).await;
        cell.post(&format!("/containers/{id}/start")).await;
        cell.post(&format!("/containers/{id}/kill")).await;
        http::delete(cell.docker, &format!("/v1.50/containers/{id}")).await;
        let mut actions = Vec::new();
        while actions.last().is_none_or(|last| last != "destroy") {
            let chunk = events.chunk().await.unwrap().unwrap();
            let event: serde_json::Value = serde_json::from_slice(&chunk).unwrap();
            assert_eq!(event["Actor"]["Attributes"]["name"], "told");
            actions.push(event["Action"].as_str().unwrap().to_owned());
        }
        assert_eq!(actions, ["create", "start", "kill", "die", "destroy"]);
        cell.stop_serving().await;
        assert!(
            events.body().await.is_err(),
            "the event stream must be aborted, not ended cleanly"
        );
    });
}

#[test]
fn info_and_version_report_capacity_and_versions() {
    with_cell(2, |cell| async move {
        let info = cell.get("/info").await.json();
        assert_eq!((&info["NCPU"], &info["OSType"]), (&json!(8), &json!("linux")));
        assert_eq!(info["Swarm"]["LocalNodeState"], "inactive");
        let version = cell.get("/version").await.json();
        for response in [&info, &version] {
            assert_eq!(response["KernelVersion"], "6.1", "{response}");
        }
        assert_eq!(
            (&version["ApiVersion"], &version["MinAPIVersion"]),
            (&json!("1.50"), &json!("1.24"))
        );
        // The reported server version must be at least 1.6.0, or Testcontainers refuses the server.
        assert_eq!([&version["Version"], &info["ServerVersion"]], ["28.2.0"; 2]);
        let own = &version["Components"][1];
        assert_eq!([&own["Name"], &own["Version"]], ["berth", env!("CARGO_PKG_VERSION")]);
    });
}

#[test]
fn non_loopback_listener_requires_tls_client_certificate() {
    use berth_api::{Listener, ServeError, docker};
    use berth_wire::tls::Role;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    with_cell(0, |cell| async move {
        let metrics =
            berth_metrics::api::ApiMetrics::register(&berth_metrics::Registry::new()).unwrap();
        let scheduler_tls = cell.identity(Role::Scheduler, "1");
        let serve = |address: &str, tls| {
            let listener = Listener { address: address.parse().unwrap(), tls };
            let options = docker::Options {
                listener,
                endpoint: "default".to_owned(),
                registries: Vec::new(),
            };
            docker::serve(options, cell.scheduler.clone(), scheduler_tls.clone(), metrics.clone())
        };
        let plain = serve("0.0.0.0:0", false).await;
        assert!(matches!(plain, Err(ServeError::PlainBeyondLoopback(_))), "{plain:?}");
        let serving = serve("127.0.0.1:0", true).await.unwrap();
        let ping_as = async |role| {
            let tls = cell.identity(role, "someone");
            let tcp = tokio::net::TcpStream::connect(serving.address()).await?;
            let connector =
                tokio_rustls::TlsConnector::from(tls.client_config_for(Role::Scheduler));
            let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
            let mut stream = connector.connect(name, tcp).await?;
            let request = b"GET /_ping HTTP/1.1\r\nhost: d\r\nconnection: close\r\n\r\n";
            stream.write_all(request).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            Ok::<_, std::io::Error>(answer)
        };
        assert!(ping_as(Role::Client).await.unwrap().starts_with("HTTP/1.1 200 OK"));
        assert!(
            ping_as(Role::Node).await.is_err(),
            "a node certificate must not be accepted as a client certificate"
        );
        let bare = http_without_tls(serving.address()).await;
        assert!(!bare.contains("200 OK"), "{bare}");
        serving.shutdown().await;
    });
}

/// Sends plain HTTP to a TLS listener and returns the response.
async fn http_without_tls(address: std::net::SocketAddr) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /_ping HTTP/1.1\r\nhost: d\r\n\r\n").await.unwrap();
    let mut answer = Vec::new();
    // Ignore read errors: the TLS listener may close the connection early, and the test checks only
    // the bytes received.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

#[test]
fn unauthenticated_request_closes_connection() {
    with_cell(0, |cell| async move {
        for (path, status) in [("/nowhere", 404), ("/_ping", 401)] {
            let headers = [("origin", "http://evil.example")];
            let answer = http::request(cell.docker, "GET", path, &headers, "").await;
            assert_eq!((answer.status, answer.header("connection")), (status, Some("close")));
        }
        assert_eq!(http::get(cell.docker, "/_ping").await.header("connection"), None);
    });
}

#[test]
fn half_closed_client_still_gets_response() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    with_cell(0, |cell| async move {
        let mut stream = tokio::net::TcpStream::connect(cell.docker).await.unwrap();
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: d\r\n\r\n").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    });
}

#[test]
fn query_may_contain_unencoded_quotes() {
    with_cell(0, |cell| async move {
        let list = r#"/v1.50/containers/json?filters={"status":["running"]}"#;
        let create = ("POST", "/v1.50/containers/create", r#"{"Image":"absent"}"#, 404);
        let mut open = http::OpenResponse::send(cell.docker, "GET", list, &[], "").await;
        assert_eq!((open.status, open.body().await.unwrap().as_slice()), (200, &b"[]\n"[..]));
        // Unencoded quotes also work in later requests on the same connection.
        for (method, path, body, status) in [create, ("GET", list, "", 200)] {
            let headers = [("content-type", "application/json")];
            open = http::OpenResponse::send_on(open.stream, method, path, &headers, body).await;
            let answer = open.body().await.unwrap();
            assert_eq!(open.status, status, "{}", String::from_utf8_lossy(&answer));
        }
        let invalid = r#"/v1.50/containers/json?filters={"frob":["x"]}"#;
        let refused = http::get(cell.docker, invalid).await;
        assert!(refused.message().starts_with("invalid filter 'frob'"), "{refused:?}");
    });
}

#[test]
fn events_request_with_past_until_time_returns_all_events() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let tag = |number| format!("/images/busybox/tag?repo=many&tag={number}");
        for first in (0..600).step_by(50) {
            let paths: Vec<String> = (first..first + 50).map(tag).collect();
            futures_util::future::join_all(paths.iter().map(|path| cell.post(path))).await;
        }
        let tags = |fleet: &berth_scheduler::Fleet| {
            fleet
                .all_docker_events()
                .filter(|it| it.told.deed == berth_model::DockerAction::Tagged)
                .count()
        };
        let fleet = cell.scheduler.watch().wait_for(|it| tags(it) == 600).await.unwrap().clone();
        let last = fleet.all_docker_events().last().unwrap().at.0;
        let path = format!("/events?since=0&until={}.{:03}999999", last / 1000, last % 1000);
        assert_eq!(cell.get(&path).await.text().matches(r#""Action":"tag""#).count(), 600);
    });
}
