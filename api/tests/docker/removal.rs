//! Tests that removals and prunes delete no more than Docker Engine does.

use crate::cell::{Cell, http, node, with_cell, with_networks};
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use serde_json::json;

/// Creates and removes a container, and returns the name of the anonymous volume left behind.
async fn orphaned_volume(cell: &Cell) -> String {
    cell.load_busybox().await;
    let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
    cell.set_store(DEFAULT_STORE, place).await;
    // Removal without `v=1` keeps the volumes, even for a container with `AutoRemove`.
    cell.created("first", &["true"], json!({"HostConfig": {"AutoRemove": true}})).await;
    let inspected = cell.get("/containers/first/json").await.json();
    assert_eq!(http::delete(cell.docker, "/v1.50/containers/first").await.status, 204);
    inspected["Mounts"][0]["Name"].as_str().unwrap().to_owned()
}

async fn volume_names(cell: &Cell) -> Vec<String> {
    let listed = cell.get("/volumes").await.json();
    let names = listed["Volumes"].as_array().unwrap().iter().map(|it| it["Name"].as_str());
    names.map(|name| name.unwrap().to_owned()).collect()
}

#[test]
fn anonymous_volume_mounted_by_name_outlives_container() {
    with_cell(1, |cell| async move {
        let name = orphaned_volume(&cell).await;
        let by_bind = json!({"Binds": [format!("{name}:/old:ro")]});
        let by_mount = json!({"Mounts": [{"Type": "volume", "Source": name, "Target": "/old"}]});
        let inherited = json!({"VolumesFrom": ["source"]});
        for mounts in [&by_bind, &by_mount, &inherited] {
            for auto_remove in [true, false] {
                cell.created("source", &["true"], json!({"HostConfig": by_bind})).await;
                let mut host = mounts.clone();
                host["AutoRemove"] = json!(auto_remove);
                cell.created("user", &["sleep"], json!({"HostConfig": host})).await;
                http::delete(cell.docker, "/v1.50/containers/source?v=1").await;
                assert_eq!(cell.post("/containers/user/start").await.status, 204);
                assert_eq!(cell.post("/containers/user/stop").await.status, 204);
                let removed = http::delete(cell.docker, "/v1.50/containers/user?v=1").await;
                assert_eq!(removed.status, if auto_remove { 404 } else { 204 });
                // Only the volume `name` remains. The anonymous volumes created for the image's
                // `VOLUME` instruction were deleted with their containers.
                assert_eq!(volume_names(&cell).await, [name.as_str()], "{host}");
            }
        }
    });
}

#[test]
fn prune_with_until_filter_of_zero_removes_nothing_and_empty_filter_is_refused() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        assert_eq!(cell.send("/networks/create", json!({"Name": "idle"})).await.status, 201);
        let prune = async |kind: &str, until: &str| {
            let mut filters = json!({"until": {until: true}});
            if kind == "images" {
                filters["dangling"] = json!({"false": true});
            }
            let filters: String =
                form_urlencoded::byte_serialize(filters.to_string().as_bytes()).collect();
            cell.post(&format!("/{kind}/prune?filters={filters}")).await.status
        };
        for (kind, object) in [
            ("images", "/images/busybox/json"),
            ("networks", "/networks/idle"),
            ("containers", "/containers/idle/json"),
        ] {
            if kind == "containers" {
                cell.created("idle", &["true"], json!({})).await;
            }
            assert_eq!((prune(kind, "0").await, prune(kind, "").await), (200, 400), "{kind}");
            assert_eq!(cell.get(object).await.status, 200, "{kind}");
        }
    });
}
