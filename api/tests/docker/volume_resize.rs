//! Tests of growing volumes with the label `berth.capacity`, and of refused resizes.

use crate::cell::volumes::NFS_SERVER;
use crate::cell::{Cell, http, node, with_cell};
use berth_model::Bytes;
use berth_model::volume::{DEFAULT_STORE, NfsExport, StorePlace};
use serde_json::{Value, json};

/// Sets the default volume store, with a quota of 4 GiB.
async fn set_store(cell: &Cell) {
    let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
    cell.set_store_with_quota(DEFAULT_STORE, place, Some(Bytes::gib(4))).await;
}

async fn create_volume(cell: &Cell, name: &str, size: &str, options: Value) -> http::Response {
    let body = json!({"Name": name, "Labels": {"berth.capacity": size}, "DriverOpts": options});
    http::post(cell.docker, "/v1.50/volumes/create", &body.to_string()).await
}

async fn size_of(cell: &Cell, name: &str) -> Option<Bytes> {
    let inspected = cell.get(&format!("/volumes/{name}")).await.json();
    inspected["Status"]["berth"]["capacity"].as_u64().map(Bytes)
}

#[test]
fn capacity_label_grows_existing_volume_and_keeps_other_fields() {
    with_cell(1, |cell| async move {
        set_store(&cell).await;
        let body = json!({"Name": "data", "Labels": {"app": "db"}}).to_string();
        let created = http::post(cell.docker, "/v1.50/volumes/create", &body).await.json();
        for (size, options, gib) in
            [("2GB", json!({}), 2), ("2048", json!({}), 2), ("3GB", json!({"Capacity": "3GB"}), 3)]
        {
            let grown = create_volume(&cell, "data", size, options).await;
            assert_eq!((grown.status, grown.json()), (201, created.clone()), "{size}");
            assert_eq!(size_of(&cell, "data").await, Some(Bytes::gib(gib)));
        }
    });
}

#[test]
fn capacity_label_in_mount_sizes_new_and_grows_existing_volume() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        set_store(&cell).await;
        for (container, mib) in [("first", 32), ("second", 64)] {
            let options = json!({"Labels": {"berth.capacity": mib.to_string()}});
            let mount = json!({"Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": options});
            cell.created(container, &["sleep"], json!({"HostConfig": {"Mounts": [mount]}})).await;
            assert_eq!(size_of(&cell, "data").await, Some(Bytes::mib(mib)));
        }
        assert_eq!(
            cell.get("/volumes/data").await.json()["Labels"],
            json!({"berth.capacity": "32"})
        );
    });
}

#[test]
fn invalid_or_unsatisfiable_capacity_label_is_refused() {
    with_cell(1, |cell| async move {
        set_store(&cell).await;
        let export =
            NfsExport { server: NFS_SERVER, path: "/srv".to_owned(), uid: 0, gid: 0, minor: 2 };
        cell.set_store("nfs", StorePlace::Nfs(export)).await;
        let body = json!({"Name": "files", "DriverOpts": {"VolumeStore": "nfs"}}).to_string();
        assert_eq!(http::post(cell.docker, "/v1.50/volumes/create", &body).await.status, 201);
        for size in ["1GB", "2GB"] {
            assert_eq!(create_volume(&cell, "data", size, json!({})).await.status, 201);
        }
        for (name, size, options, status, text) in [
            ("data", "1GB", json!({}), 400, "volumes can only grow"),
            ("data", "5GB", json!({}), 409, "quota"),
            ("data", "large", json!({}), 400, "invalid berth.capacity \"large\""),
            ("data", "3GB", json!({"Capacity": "2GB"}), 400, "different sizes"),
            ("data", "3GB", json!({"VolumeStore": "nfs"}), 409, "different options"),
            ("files", "1GB", json!({}), 400, "NFS"),
            ("new", "1GB", json!({"VolumeStore": "nfs"}), 400, "NFS"),
        ] {
            let refused = create_volume(&cell, name, size, options).await;
            assert!(
                refused.status == status && refused.message().contains(text),
                "{text}: {refused:?}"
            );
        }
        let (json, labels) =
            ([("content-type", "application/json")], json!({"labels": {"berth.capacity": "3GB"}}));
        let patched =
            http::request(cell.api, "PATCH", "/v1/volumes/data", &json, &labels.to_string()).await;
        assert!(patched.status == 409 && patched.text().contains("volume resize"), "{patched:?}");
        assert_eq!(size_of(&cell, "data").await, Some(Bytes::gib(2)));
    });
}
