//! Tests of loading, pulling, tagging and removing images.

use crate::cell::{SMALL, http, node, with_cell};
use berth_model::{DatastoreId, stream};
use serde_json::json;
use std::sync::atomic::Ordering;

#[test]
fn an_image_is_loaded_recorded_and_shown() {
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
fn a_layer_that_images_share_takes_its_room_once() {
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
fn a_pull_is_told_line_by_line_and_its_image_recorded() {
    with_cell(1, |cell| async move {
        let pull = async |what: &str| cell.post(&format!("/images/create?{what}")).await;
        let told = pull("fromImage=played&tag=1").await;
        assert_eq!(told.status, 200);
        let told: Vec<String> = lines(&told.text())
            .iter()
            .map(|line| line["status"].as_str().unwrap().into())
            .collect();
        assert_eq!(told[..2], ["Pulling from library/played", "Pull complete"]);
        assert!(told[2].starts_with("Digest: sha256:"), "{told:?}");
        assert_eq!(told[3], "Status: Downloaded newer image for played:1");
        let again = pull("fromImage=played&tag=1").await.text();
        assert!(again.contains("Status: Image is up to date for played:1"), "{again}");
        let shown = cell.get("/images/played:1/json").await.json();
        assert_eq!(shown["RepoTags"], json!(["played:1"]));
        let digest = shown["RepoDigests"][0].as_str().unwrap().to_owned();
        assert!(digest.starts_with("played@sha256:"), "{digest}");
        assert_eq!(cell.get(&format!("/images/{digest}/json")).await.json()["Id"], shown["Id"]);

        let none = pull("fromImage=played&tag=none").await;
        assert_eq!(none.status, 404);
        assert!(none.message().contains("manifest unknown"), "{none:?}");
        let far = pull("fromImage=played&tag=far").await;
        assert_eq!(far.status, 500);
        assert!(far.message().contains("cannot reach the registry: connection refused; check"));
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
        let begins = json!({"status": "Pulling from team/app", "id": "1"});
        assert_eq!(lines(&elsewhere)[0], begins);
        // The pull succeeds after the deletion of unused images has freed space.
        let large = pull("fromImage=played&tag=large").await.text();
        assert!(large.contains("Status: Downloaded newer image for played:large"), "{large}");
    });
}

#[test]
fn a_search_goes_to_the_registry_that_its_term_names() {
    with_cell(1, |cell| async move {
        // The header is the base64 encoding of `{"username":"ann"}`.
        let headers = [("x-registry-auth", "eyJ1c2VybmFtZSI6ImFubiJ9")];
        let search = async |what: &str| {
            let path = format!("/v1.50/images/search?{what}");
            http::request(cell.docker, "GET", &path, &headers, "").await
        };
        let found = search("term=a.example:5000/box&limit=7").await.json();
        let shown = json!([{
            "name": "box",
            "description": "a.example:5000, 7 for \"ann\"",
            "star_count": 3,
            "is_official": true,
            "is_automated": false,
        }]);
        assert_eq!(found, shown);
        // The filter is the URL encoding of `{"stars":["4"]}`.
        let few = search("term=box&filters=%7B%22stars%22%3A%5B%224%22%5D%7D").await;
        assert_eq!(few.json(), json!([]));
        cell.nodes[0].played.protocol.store(stream::PROTOCOL_MIN, Ordering::Relaxed);
        let refused = search("term=box").await;
        assert_eq!(refused.status, 503);
        assert!(refused.message().contains("host-1 runs an earlier release"), "{refused:?}");
    });
}

#[test]
fn images_that_no_host_reaches_together_are_saved_together() {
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
        let brought = nodes.iter().map(|node| node.played.brought.lock().unwrap().len());
        assert_eq!(brought.sum::<usize>(), 1);
    });
}

#[test]
fn a_datastore_that_hangs_keeps_no_other_from_being_tidied() {
    with_cell(0, |cell| async move {
        let mut facts = node::facts(1, SMALL);
        let mut hanging = facts.datastores[&node::SHARED].clone();
        hanging.name = "hanging".to_owned();
        facts.datastores.insert(node::HANGING, hanging);
        let host = cell.join(facts).await;
        let mut collected = host.played.collected.subscribe();
        for round in 1..=3 {
            cell.load_busybox().await;
            let removed = http::delete(cell.docker, "/v1.50/images/busybox").await;
            assert_eq!(removed.status, 200, "{removed:?}");
            // The hanging datastore gets only one cleanup request. The shared datastore gets one
            // per round.
            let is_done =
                |all: &Vec<DatastoreId>| all.len() == round + 1 && all.contains(&node::HANGING);
            collected.wait_for(is_done).await.unwrap();
        }
    });
}

#[test]
fn a_push_says_whether_it_is_the_name_or_the_tag_that_is_not_there() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let push = async |name: &str| {
            let told = cell.post(&format!("/images/{name}")).await.text();
            lines(&told).pop().unwrap()["error"].as_str().unwrap_or_default().to_owned()
        };
        let unknown = "An image does not exist locally with the tag: nosuch";
        assert_eq!(push("nosuch/push?tag=latest").await, unknown);
        assert_eq!(push("busybox/push?tag=x").await, "tag does not exist: busybox:x");
    });
}

#[test]
fn images_are_called_and_removed_as_the_engine_does_it() {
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
fn who_still_sends_an_archive_hears_why_it_is_refused() {
    with_cell(1, |cell| async move {
        // The archive is larger than all buffers between client and server.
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
fn a_broken_archive_is_an_error_and_never_an_image() {
    with_cell(1, |cell| async move {
        let load = |body: &'static str| http::post(cell.docker, "/v1.50/images/load", body);
        for (archive, trouble) in [
            ("broken", "the archive is no tar archive"),
            ("empty", "the archive contains no image"),
            ("half", "the second layer is cut short"),
        ] {
            let told = load(archive).await;
            assert_eq!(told.status, 200, "{told:?}");
            assert_eq!(lines(&told.text()).pop().unwrap()["error"], trouble);
        }
        assert_eq!(cell.get("/images/json").await.json(), json!([]));
    });
}
