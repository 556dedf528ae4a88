//! Tests of loading, pulling, tagging and removing images.

use crate::cell::{SMALL, http, node, with_cell};
use berth_model::{DatastoreId, stream};
use serde_json::json;
use std::sync::atomic::Ordering;

#[test]
fn loaded_image_can_be_listed_and_inspected() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let images = cell.get("/images/json").await.json();
        assert_eq!(images[0]["RepoTags"], json!(["busybox:latest"]));
        let by_name = cell.get("/images/busybox/json").await.json();
        let id = by_name["Id"].as_str().unwrap();
        let prefix = &id["sha256:".len()..][..12];
        assert_eq!(cell.get(&format!("/images/{prefix}/json")).await.json()["Id"], id);
        let none = cell.get("/images/nope/json").await;
        assert_eq!((none.status, none.message().as_str()), (404, "No such image: nope:latest"));
        let filtered = cell.get("/images/json?filters=%7B%22reference%22%3A%5B%22x%22%5D%7D").await;
        assert_eq!(filtered.json(), json!([]));
        let refused = cell.get("/images/json?filters=%7B%22frob%22%3A%5B%22x%22%5D%7D").await;
        assert!(refused.message().starts_with("invalid filter 'frob'"), "{refused:?}");
        // Before API 1.41, the `filter` parameter acts as the `reference` filter.
        for (version, name, count) in [(40, "busybox", 1), (40, "x", 0), (41, "x", 1)] {
            let path = format!("/v1.{version}/images/json?filter={name}");
            let found = http::get(cell.docker, &path).await.json();
            assert_eq!(found.as_array().unwrap().len(), count, "{path}");
        }
    });
}

#[test]
fn shared_layer_counts_once_in_disk_usage() {
    with_cell(1, |cell| async move {
        for archive in ["layers:13", "layers:23"] {
            let loaded = http::post(cell.docker, "/v1.50/images/load?quiet=1", archive).await;
            assert!(loaded.text().contains("Loaded image: layers:"), "{loaded:?}");
        }
        let used = cell.get("/system/df?type=image").await.json();
        assert_eq!(used["LayersSize"], 6 << 20);
    });
}

/// Parses a response with one JSON object per line.
fn lines(text: &str) -> Vec<serde_json::Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn pull_streams_progress_and_records_image() {
    with_cell(1, |cell| async move {
        let pull = async |query: &str| cell.post(&format!("/images/create?{query}")).await;
        let output = pull("fromImage=played&tag=1").await;
        assert_eq!(output.status, 200);
        let output: Vec<String> = lines(&output.text())
            .iter()
            .map(|line| line["status"].as_str().unwrap().into())
            .collect();
        assert_eq!(output[..2], ["Pulling from library/played", "Pull complete"]);
        assert!(output[2].starts_with("Digest: sha256:"), "{output:?}");
        assert_eq!(output[3], "Status: Downloaded newer image for played:1");
        let again = pull("fromImage=played&tag=1").await.text();
        assert!(again.contains("Status: Image is up to date for played:1"), "{again}");
        let inspected = cell.get("/images/played:1/json").await.json();
        assert_eq!(inspected["RepoTags"], json!(["played:1"]));
        let digest = inspected["RepoDigests"][0].as_str().unwrap().to_owned();
        assert!(digest.starts_with("played@sha256:"), "{digest}");
        assert_eq!(cell.get(&format!("/images/{digest}/json")).await.json()["Id"], inspected["Id"]);

        let none = pull("fromImage=played&tag=none").await;
        assert_eq!(none.status, 404);
        assert!(none.message().contains("manifest unknown"), "{none:?}");
        let unreachable = pull("fromImage=played&tag=far").await;
        assert_eq!(unreachable.status, 500);
        assert!(
            unreachable.message().contains("cannot reach the registry: connection refused; check")
        );
        for source in ["fromImage=played", "fromSrc=-"] {
            let arm = pull(&format!("{source}&platform=linux/arm64")).await;
            assert_eq!(arm.status, 400);
            assert!(arm.message().contains("linux/arm64"), "{arm:?}");
        }
        // A malformed auth header is treated as no credentials.
        let path = "/v1.50/images/create?fromImage=played&tag=1";
        let headers = [("x-registry-auth", "%")];
        assert_eq!(http::request(cell.docker, "POST", path, &headers, "").await.status, 200);
        let elsewhere = pull("fromImage=localhost:5000/team/app&tag=1").await.text();
        let first_line = json!({"status": "Pulling from team/app", "id": "1"});
        assert_eq!(lines(&elsewhere)[0], first_line);
        // The fake node fails a pull of the tag `large` for lack of space. The pull succeeds once
        // unused images have been deleted.
        let large = pull("fromImage=played&tag=large").await.text();
        assert!(large.contains("Status: Downloaded newer image for played:large"), "{large}");
    });
}

#[test]
fn image_requests_pass_a_dead_host_that_still_counts_as_connected() {
    with_cell(3, |cell| async move {
        cell.nodes[..2].iter().for_each(node::Node::close_stream_port);
        for name in ["a", "b", "c", "d"] {
            cell.load_busybox().await;
            cell.post(&format!("/images/create?fromImage={name}&tag=1"))
                .await
                .expect_text(200, "Digest");
            cell.post(&format!("/images/create?fromSrc=-&repo={name}&message={name}"))
                .await
                .expect_text(200, "sha256:");
            assert_eq!(cell.get(&format!("/images/get?names={name}:1")).await.status, 200);
        }
        cell.nodes[2].close_stream_port();
        cell.post("/images/create?fromImage=a&tag=1").await.expect_text(503, "cannot be reached");
    });
}

#[test]
fn image_search_uses_registry_named_in_search_term() {
    with_cell(1, |cell| async move {
        // The header is the base64 encoding of `{"username":"ann"}`.
        let headers = [("x-registry-auth", "eyJ1c2VybmFtZSI6ImFubiJ9")];
        let search = async |query: &str| {
            let path = format!("/v1.50/images/search?{query}");
            http::request(cell.docker, "GET", &path, &headers, "").await
        };
        let found = search("term=a.example:5000/box&limit=7").await.json();
        let expected = json!([{
            "name": "box",
            "description": "a.example:5000, 7 for \"ann\"",
            "star_count": 3,
            "is_official": true,
            "is_automated": false,
        }]);
        assert_eq!(found, expected);
        // The filter is the URL encoding of `{"stars":["4"]}`.
        let few = search("term=box&filters=%7B%22stars%22%3A%5B%224%22%5D%7D").await;
        assert_eq!(few.json(), json!([]));
        cell.nodes[0].fake.protocol.store(stream::PROTOCOL_MIN, Ordering::Relaxed);
        let refused = search("term=box").await;
        assert_eq!(refused.status, 503);
        assert!(refused.message().contains("host-1 runs an earlier release"), "{refused:?}");
    });
}

#[test]
fn save_combines_images_from_disjoint_datastores() {
    with_cell(0, |cell| async move {
        let mut nodes = Vec::new();
        // A new image goes to the datastore that most hosts reach. On a tie, it goes to the first
        // datastore.
        for (number, reference) in [(2_u8, "one:1"), (1, "two:1")] {
            let mut facts = node::facts(number.into(), SMALL);
            let mut own = facts.datastores.pop_first().unwrap().1;
            own.name = format!("local-{number}");
            facts.datastores.insert(DatastoreId::from_bytes([number; 16]), own);
            nodes.push(cell.join(facts).await);
            let loaded = http::post(cell.docker, "/v1.50/images/load?quiet=1", reference).await;
            assert_eq!(loaded.status, 200, "{loaded:?}");
        }
        let saved = cell.get("/images/get?names=one:1&names=two:1").await;
        assert_eq!(saved.status, 200, "{saved:?}");
        let transfers = nodes.iter().map(|node| node.fake.image_transfers.lock().unwrap().len());
        assert_eq!(transfers.sum::<usize>(), 1);
    });
}

#[test]
fn hanging_datastore_does_not_block_image_cleanup_elsewhere() {
    with_cell(0, |cell| async move {
        let mut facts = node::facts(1, SMALL);
        let mut hanging = facts.datastores[&node::SHARED].clone();
        hanging.name = "hanging".to_owned();
        facts.datastores.insert(node::HANGING, hanging);
        let host = cell.join(facts).await;
        let mut collected = host.fake.collected.subscribe();
        for round in 1..=3 {
            cell.load_busybox().await;
            let removed = http::delete(cell.docker, "/v1.50/images/busybox").await;
            assert_eq!(removed.status, 200, "{removed:?}");
            // Each image removal triggers a request to delete unused images on every datastore. The
            // datastore `HANGING` never finishes its first request and so gets no more, while the
            // shared datastore gets one per round.
            let is_done =
                |all: &Vec<DatastoreId>| all.len() == round + 1 && all.contains(&node::HANGING);
            collected.wait_for(is_done).await.unwrap();
        }
    });
}

#[test]
fn push_error_distinguishes_missing_repository_from_missing_tag() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let push = async |name: &str| {
            let output = cell.post(&format!("/images/{name}")).await.text();
            lines(&output).pop().unwrap()["error"].as_str().unwrap_or_default().to_owned()
        };
        let unknown = "An image does not exist locally with the tag: nosuch";
        assert_eq!(push("nosuch/push?tag=latest").await, unknown);
        assert_eq!(push("busybox/push?tag=x").await, "tag does not exist: busybox:x");
    });
}

#[test]
fn image_tag_and_remove_match_docker_engine() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let tag = async |to: &str| cell.post(&format!("/images/busybox/tag?{to}")).await;
        assert_eq!(tag("repo=mine/box&tag=2").await.status, 201);
        assert_eq!(tag("repo=A&tag=2").await.status, 400);
        let id =
            cell.get("/images/mine/box:2/json").await.json()["Id"].as_str().unwrap().to_owned();
        let delete =
            async |name: &str| http::delete(cell.docker, &format!("/v1.50/images/{name}")).await;
        assert_eq!(delete("%20").await.message(), "image name cannot be blank");
        let refused = delete(&id).await;
        assert_eq!(refused.status, 409);
        assert!(refused.message().contains("referenced in multiple repositories"), "{refused:?}");
        assert_eq!(delete("mine/box:2").await.json(), json!([{"Untagged": "mine/box:2"}]));

        cell.created("one", &["sleep"], json!({})).await;
        let used = delete("busybox").await;
        assert_eq!(used.status, 409);
        assert!(used.message().starts_with("conflict: unable to remove repository reference"));
        let forced = delete("busybox?force=1").await.json();
        assert_eq!(forced[0], json!({"Untagged": "busybox:latest"}));
        assert_eq!(forced[1], json!({"Deleted": id}));
        assert_eq!(cell.get("/images/json").await.json(), json!([]));
        assert_eq!(cell.get("/images/busybox/json").await.status, 404);
        // A container created from the removed image can still start.
        assert_eq!(cell.post("/containers/one/start").await.status, 204);
        let pruned = cell.post("/images/prune").await.json();
        assert_eq!(pruned, json!({"ImagesDeleted": null, "SpaceReclaimed": 0}));
    });
}

#[test]
fn client_still_uploading_archive_receives_the_error() {
    with_cell(1, |cell| async move {
        // Make the archive larger than all buffers between client and server, so that the client is
        // still uploading when the server refuses the request.
        let archive = "x".repeat(32 << 20);
        for (method, path, status) in [
            ("PUT", "/containers/nope/archive?path=/", 404),
            ("POST", "/images/create?fromSrc=-&changes=RUN%20true", 400),
        ] {
            let path = format!("/v1.50{path}");
            let refused = http::request(cell.docker, method, &path, &[], &archive).await;
            assert_eq!(refused.status, status, "{refused:?}");
        }
    });
}

#[test]
fn broken_archive_reports_error_and_creates_no_image() {
    with_cell(1, |cell| async move {
        let load = |body: &'static str| http::post(cell.docker, "/v1.50/images/load", body);
        for (archive, error) in [
            ("broken", "the archive is no tar archive"),
            ("empty", "the archive contains no image"),
            ("half", "the second layer is cut short"),
        ] {
            let output = load(archive).await;
            assert_eq!(output.status, 200, "{output:?}");
            assert_eq!(lines(&output.text()).pop().unwrap()["error"], error);
        }
        assert_eq!(cell.get("/images/json").await.json(), json!([]));
    });
}
