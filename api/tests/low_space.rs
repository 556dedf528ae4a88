//! HTTP test of a scheduler whose disk is nearly full. It refuses to create objects, and still
//! serves other requests.

use berth_api::v1::Limits;
use berth_scheduler::SpaceOptions;
use serde_json::{Value, json};
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::cell::{Cell, SMALL, WAIT_TIMEOUT, http};

/// Fake free-space probe. Reads the number of bytes from the file `free` in the replica's
/// directory.
fn fake_free_bytes(directory: &Path) -> io::Result<u64> {
    match std::fs::read_to_string(directory.join("free")) {
        Ok(text) => text.parse().map_err(io::Error::other),
        Err(_) => Ok(1 << 40),
    }
}

/// Sets the fake free disk space to `bytes`, and waits until the scheduler's metrics show that
/// value and a low-space flag equal to `low`.
async fn set_free_bytes(cell: &Cell, bytes: u64, low: bool) {
    // Write a temporary file and rename it, so that the fake free-space probe never reads a partly
    // written number.
    let directory = cell.replica_directory();
    std::fs::write(directory.join("new"), bytes.to_string()).unwrap();
    std::fs::rename(directory.join("new"), directory.join("free")).unwrap();
    let lines = [
        format!("\nberth_data_free_bytes {bytes}\n"),
        format!("\nberth_data_low {}\n", u8::from(low)),
    ];
    let mut poll = tokio::time::interval(Duration::from_millis(50));
    let seen = async {
        loop {
            poll.tick().await;
            let text = http::get(cell.api, "/metrics").await.text();
            if lines.iter().all(|line| text.contains(line)) {
                return;
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, seen).await.unwrap();
}

async fn send(cell: &Cell, path: &str, body: Value) -> http::Response {
    http::post(cell.api, path, &body.to_string()).await
}

#[test]
fn nearly_full_disk_refuses_creation_but_serves_other_requests() {
    let test = async {
        let space = SpaceOptions { low_water: 1000, probe: fake_free_bytes };
        let cell = Cell::start_on(2, SMALL, Limits::default(), "127.0.0.1:0", space).await;
        cell.load_busybox().await;
        let running = cell.created("before", &["sleep"], json!({})).await;
        assert_eq!(cell.post(&format!("/containers/{running}/start")).await.status, 204);
        let place = json!({"request": {"demand": {"cpu_millis": 100}}, "reserve": true});
        let held = send(&cell, "/v1/placements", place.clone()).await;
        assert_eq!(held.status, 201, "{held:?}");
        let held = held.json()["items"][0]["id"].as_str().unwrap().to_owned();

        set_free_bytes(&cell, 999, true).await;
        assert!(http::get(cell.api, "/v1/overview").await.text().contains("disk is nearly full"));
        let vm = json!({"image": "busybox", "name": "after", "command": ["sleep"]});
        for (path, body) in [
            ("/v1/clusters", json!({"name": "new"})),
            ("/v1/container-vms", vm.clone()),
            ("/v1/placements", place.clone()),
        ] {
            let refused = send(&cell, path, body).await;
            assert_eq!(refused.status, 507, "{path}: {refused:?}");
            assert_eq!(refused.header("content-type"), Some("application/problem+json"));
            assert_eq!(refused.json()["code"], "low-space", "{path}");
        }
        let refused = cell.create("?name=after", json!({"Image": "busybox"})).await;
        assert_eq!(refused.status, 507, "{refused:?}");
        let message = refused.json()["message"].as_str().unwrap().to_owned();
        assert!(message.contains("disk is nearly full"), "{message}");

        // While disk space is low, dry-run placements, reads, deletions, stops and reports from
        // nodes must still work.
        let decide = json!({"request": {"demand": {"cpu_millis": 100}}});
        assert_eq!(send(&cell, "/v1/placements", decide).await.status, 200);
        assert_eq!(http::get(cell.api, "/v1/container-vms").await.status, 200);
        assert_eq!(http::delete(cell.api, &format!("/v1/placements/{held}")).await.status, 204);
        assert_eq!(cell.post(&format!("/containers/{running}/stop?t=1")).await.status, 204);
        let removed = http::delete(cell.docker, &format!("/v1.50/containers/{running}")).await;
        assert_eq!(removed.status, 204, "{removed:?}");

        // Hysteresis: free space slightly above the low-water mark does not end the low-space
        // state.
        set_free_bytes(&cell, 1001, true).await;
        assert_eq!(send(&cell, "/v1/placements", place.clone()).await.status, 507);
        set_free_bytes(&cell, 2000, false).await;
        assert_eq!(send(&cell, "/v1/placements", place).await.status, 201);
        assert_eq!(send(&cell, "/v1/container-vms", vm).await.status, 201);
    };
    actix_rt::System::new().block_on(async {
        tokio::time::timeout(WAIT_TIMEOUT, test).await.expect("the test finishes in time");
    });
}
