//! The Docker socket in a container.

use crate::cell::caller::{Caller, EMPTY};
use crate::cell::{Cell, SMALL, http, node, with_networks};
use berth_api::docker::routes::{ROUTES, Served};
use berth_client::{Client, WriteOptions};
use berth_model::FeatureLevel;
use berth_model::self_check::{SchedulerProblem, SchedulerReport};
use serde_json::{Value, json};
use std::net::SocketAddr;
use tokio::net::TcpListener;

const ADVICE: &str = "berth endpoint set shop --docker-socket true";

fn mounting(mode: &str) -> Value {
    json!({"HostConfig": {"Binds": [format!("/var/run/docker.sock:/tmp/docker.sock:{mode}")]}})
}

async fn allow(caller: &Caller, is_allowed: bool) -> http::Response {
    caller.v1("PATCH /endpoints/shop/docker", json!({"docker_socket": is_allowed})).await
}

/// Returns an admin, the tenant `shop`, and the socket of its container `proxy`.
async fn prepare(cell: &Cell) -> (Caller, Caller, SocketAddr) {
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SAFEGUARDS).await;
    let (admin, shop) = (cell.admin().await, cell.tenant("shop").await);
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    cell.nodes[0].fake.docker_socket.set(socket).unwrap();
    shop.create("proxy", mounting("ro")).await.expect_text(400, ADVICE);
    allow(&shop, true).await.expect(403);
    assert_eq!(allow(&admin, true).await.expect(200)["docker_socket"], true);
    shop.run("proxy", mounting("ro")).await;
    (admin, shop, address)
}

#[test]
fn socket_serves_only_lists_inspect_and_events_of_its_own_endpoint_whatever_the_credential() {
    with_networks(1, |cell| async move {
        let (admin, _, socket) = prepare(&cell).await;
        let foreign = cell.tenant("other").await.run("db", json!({})).await;
        let listed = http::get(socket, "/containers/json").await.expect(200);
        assert_eq!((&listed[0]["Names"][0], &listed[1]), (&json!("/proxy"), &Value::Null));
        assert!(
            listed[0]["Mounts"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["Source"] == "/var/run/docker.sock")
        );
        http::get(socket, &format!("/containers/{foreign}/json")).await.expect(404);
        admin
            .with("berth-endpoint", "other")
            .send(socket, "", "GET /containers/json", &EMPTY)
            .await
            .expect(403);
        let mut open = Vec::new();
        for (method, template, _) in ROUTES.iter().filter(|it| matches!(it.2, Served::By(_))) {
            let path = template.replace("{id}", "proxy").replace("{name}", "busybox");
            if admin.open(socket, method, &path).await.status != 403 {
                assert!(["GET", "HEAD"].contains(method), "{method} {path}");
                open.push(*template);
            }
        }
        assert_eq!(
            open.join(" "),
            "/containers/json /containers/{id}/json /images/json /images/{name}/json /info /version \
             /_ping /_ping /events /volumes /volumes/{name} /networks /networks/{id} /nodes \
             /nodes/{id} /services /services/{id} /tasks /tasks/{id}"
        );
    });
}

#[test]
fn withdrawn_permission_ends_event_streams_and_refuses_requests_and_mounts() {
    with_networks(1, |cell| async move {
        let (admin, shop, socket) = prepare(&cell).await;
        let mut events = shop.open(socket, "GET", "/events").await;
        shop.create("writer", mounting("rw")).await.expect_text(201, "read-only view");
        assert!(events.chunk().await.unwrap().is_some());
        allow(&admin, false).await.expect(200);
        assert!(events.body().await.is_err());
        http::get(socket, "/containers/json").await.expect_text(403, ADVICE);
        shop.create("heir", json!({"HostConfig": {"VolumesFrom": ["proxy"]}}))
            .await
            .expect_text(400, ADVICE);
    });
}

#[test]
fn unreachable_socket_shows_in_the_status_and_is_served_again_after_a_failover() {
    with_networks(1, |cell| async move {
        let (admin, _, _) = prepare(&cell).await;
        let mut facts = node::facts(2, SMALL);
        facts.labels.extend(node::network_labels(2));
        let (spare, socket) = (cell.join(facts).await, TcpListener::bind("127.0.0.1:0").await);
        let address = spare.fake.docker_socket.get_or_init(|| socket.unwrap()).local_addr();

        cell.nodes[0].close_stream_port();
        cell.until(|fleet| fleet.scheduler_reports().values().any(is_unserved)).await;
        let status = admin.get("/overview").await["attention"].to_string();
        assert!(status.contains(r#""host-1","summary":"cannot be reached"#), "{status}");

        cell.nodes[0].kill();
        cell.until(|fleet| fleet.incident_of(cell.nodes[0].host).is_some()).await;
        let client = Client::new(&[format!("http://{}", cell.api)], None).unwrap();
        client.fence_host("host-1", &WriteOptions::NONE).await.unwrap();
        http::get(address.unwrap(), "/containers/json").await.expect_text(200, "/proxy");
        cell.until(|fleet| !fleet.scheduler_reports().values().any(is_unserved)).await;
    });
}

fn is_unserved(report: &SchedulerReport) -> bool {
    report.problems.iter().any(|it| matches!(it, SchedulerProblem::SocketsUnserved(_)))
}
