//! Two clusters in one cell: the choice of a cluster, spillover, migration and drains. The clusters
//! `main` and `west` have one host each, and each host has a datastore with its cluster's name.

use crate::cell::caller::{Caller, EMPTY};
use crate::cell::{Cell, SMALL, node, with_cell};
use berth_model::DatastoreId;
use berth_model::cluster::host::DatastoreFacts;
use berth_model::migration::MIRRORS_LABEL;
use futures_util::future::join_all;
use serde_json::{Value, json};

const CLUSTERS: [&str; 2] = ["main", "west"];

/// How a container VM's disks can get to the other cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Storage {
    /// Both hosts use one shared datastore instead of a datastore each.
    Shared,
    /// Each host has its own datastore, and a live migration copies the disks between them.
    Mirrored,
    Separate,
}

async fn join(cell: &Cell, number: u8, storage: Storage) -> node::Node {
    let mut facts = node::facts(number.into(), SMALL);
    facts.cluster = CLUSTERS[usize::from(number) - 1].to_owned();
    facts.labels.extend(node::migration_labels());
    if storage != Storage::Shared {
        let shared = facts.datastores.remove(&node::SHARED).unwrap();
        let own = DatastoreFacts { name: facts.cluster.clone(), ..shared };
        facts.datastores.insert(DatastoreId::from_bytes([number; 16]), own);
    }
    if storage == Storage::Mirrored {
        facts.labels.insert(MIRRORS_LABEL.to_owned(), "1".to_owned());
    }
    cell.join(facts).await
}

/// Creates the cluster `west`, without a host, and adds a host to `main`. Returns the admin and the
/// tenant `red`, whose image is in `main`.
async fn one_host(cell: &Cell, storage: Storage) -> (Caller, Caller) {
    let admin = cell.admin().await;
    let west = json!({"name": "west", "policy": {"cpu_model": "Nehalem"}});
    admin.v1("POST /clusters", west).await.expect(201);
    join(cell, 1, storage).await;
    (admin, cell.tenant("red").await)
}

async fn two_hosts(cell: &Cell, storage: Storage) -> (Caller, Caller) {
    let callers = one_host(cell, storage).await;
    join(cell, 2, storage).await;
    callers
}

fn pinned(cluster: &str) -> Value {
    json!({"Labels": {"berth.cluster": cluster}})
}

/// Returns a create body with a memory limit. A host fits one container of 2500 MiB, or three of
/// 900 MiB.
fn with_memory(mib: u64) -> Value {
    json!({"HostConfig": {"Memory": mib << 20}})
}

async fn cluster_of(caller: &Caller, container: &str) -> Value {
    caller.get(&format!("/container-vms/{container}")).await["cluster"].clone()
}

async fn datastore_of(caller: &Caller, volume: &str) -> Value {
    caller.get(&format!("/volumes/{volume}")).await["datastore"].clone()
}

/// Asserts that `/v1` and the Docker API give the same reason why the container's cluster was
/// chosen, and that the reason contains `text`.
async fn expect_reason(caller: &Caller, container: &str, text: &str) {
    let choice = caller.get(&format!("/container-vms/{container}/clusters")).await;
    assert!(choice["reason"].as_str().unwrap().contains(text), "{choice}");
    let inspected = caller.docker(&format!("GET /containers/{container}/json"), EMPTY).await;
    assert_eq!(inspected.expect(200)["Berth"]["ClusterReason"], choice["reason"]);
}

#[test]
fn cluster_label_selects_cluster_of_containers_and_volumes() {
    with_cell(0, |cell| async move {
        let (admin, red) = two_hosts(&cell, Storage::Separate).await;
        for cluster in CLUSTERS {
            red.run(cluster, pinned(cluster)).await;
            assert_eq!(cluster_of(&red, cluster).await, cluster);
            expect_reason(&red, cluster, "the label berth.cluster").await;
            let labels = json!({"berth.cluster": cluster});
            let volume = json!({"Name": cluster, "Labels": labels});
            red.docker("POST /volumes/create", volume).await.expect(201);
            assert_eq!(datastore_of(&red, cluster).await, cluster);

            let user = format!("{cluster}-user");
            red.run(&user, json!({"HostConfig": {"Binds": [format!("{cluster}:/db")]}})).await;
            let vm = json!({"image": "busybox", "name": format!("{cluster}-vm"), "labels": labels});
            red.v1("POST /container-vms", vm).await.expect(201);
        }
        for (caller, cluster) in [(&admin, "main"), (&red, "west")] {
            let listed = caller.list(&format!("/container-vms?cluster={cluster}"), "name").await;
            assert_eq!(listed, ["", "-user", "-vm"].map(|suffix| format!("{cluster}{suffix}")));
        }
    });
}

#[test]
fn endpoint_default_cluster_applies_unless_label_overrides() {
    with_cell(0, |cell| async move {
        let (admin, red) = two_hosts(&cell, Storage::Separate).await;
        admin.set_policy("red", json!({"default_cluster": "west"})).await.expect(200);
        for name in ["first", "second"] {
            red.run(name, EMPTY).await;
            assert_eq!(cluster_of(&red, name).await, "west");
        }
        expect_reason(&red, "first", "default cluster").await;
        red.docker("POST /volumes/create", json!({"Name": "db"})).await.expect(201);
        assert_eq!(datastore_of(&red, "db").await, "west");
        red.run("labelled", pinned("main")).await;
        assert_eq!(cluster_of(&red, "labelled").await, "main");
    });
}

#[test]
fn unknown_and_forbidden_clusters_get_identical_errors() {
    with_cell(0, |cell| async move {
        let (admin, red) = two_hosts(&cell, Storage::Separate).await;
        admin.set_policy("red", json!({"clusters": ["main"]})).await.expect(200);
        for (address, line, body) in [
            (cell.docker, "POST /containers/create", r#"{"Image": "busybox", "Labels": LABELS}"#),
            (cell.docker, "POST /volumes/create", r#"{"Labels": LABELS}"#),
            (cell.api, "POST /v1/container-vms", r#"{"image": "busybox", "labels": LABELS}"#),
            (cell.api, "POST /v1/placements", r#"{"request": {"demand": {"cluster": "NAME"}}}"#),
        ] {
            let mut refusals = Vec::new();
            for name in ["west", "absent"] {
                let body = body.replace("LABELS", r#"{"berth.cluster": "NAME"}"#);
                let answer = red.send(address, "", line, &json!(body.replace("NAME", name))).await;
                let error = answer.json();
                let text = error["message"].as_str().or(error["detail"].as_str());
                refusals.push((answer.status, text.unwrap_or_default().replace(name, "NAME")));
            }
            assert_eq!(refusals[0], refusals[1], "{line}");
            assert!(refusals[0].1.ends_with("use one of: main"), "{line}: {refusals:?}");
        }
        for (kind, name) in [("host", "host-2"), ("datastore", "west")] {
            let pinned =
                red.v1("POST /placements", json!({"request": {"demand": {kind: name}}})).await;
            pinned.expect_text(404, &format!("no {kind} `{name}`"));
        }
        red.run("first", with_memory(2500)).await;
        red.create("second", with_memory(2500)).await.expect(201);
        assert!(
            red.start("second").await.status >= 400,
            "the container must not spill over into a forbidden cluster"
        );
        let choice = red.get("/container-vms/second/clusters").await;
        assert_eq!(choice["clusters"].as_array().unwrap().len(), 1, "{choice}");
    });
}

#[test]
fn each_cluster_can_have_own_default_volume_store() {
    with_cell(0, |cell| async move {
        let (admin, red) = two_hosts(&cell, Storage::Separate).await;
        let stores = "/endpoints/red/volume-stores";
        admin.v1(&format!("PUT {stores}/default"), json!({"datastore": "main"})).await.expect(200);
        let mounting = |cluster: &str| {
            json!({"Labels": {"berth.cluster": cluster},
                "HostConfig": {"Binds": [format!("{cluster}:/db")]}})
        };
        let refused = red.create("west", mounting("west")).await;
        refused.expect_text(400, "not available in cluster west");

        let store = json!({"datastore": "west"});
        admin.v1(&format!("PUT {stores}/default.west"), store).await.expect(200);
        for (cluster, store) in [("main", "default"), ("west", "default.west")] {
            red.run(cluster, mounting(cluster)).await;
            let volume = red.get(&format!("/volumes/{cluster}")).await;
            assert_eq!((&volume["store"], &volume["datastore"]), (&json!(store), &json!(cluster)));
        }
    });
}

#[test]
fn unused_volume_moves_to_cluster_of_first_container_only() {
    with_cell(0, |cell| async move {
        let (_, red) = one_host(&cell, Storage::Separate).await;
        red.docker("POST /volumes/create", json!({"Name": "db"})).await.expect(201);
        assert_eq!(datastore_of(&red, "db").await, "main");
        join(&cell, 2, Storage::Separate).await;
        let mounting = |cluster: &str| json!({"Labels": {"berth.cluster": cluster}, "HostConfig": {"Binds": ["db:/db"]}});
        red.run("first", mounting("west")).await;
        assert_eq!(datastore_of(&red, "db").await, "west");

        red.docker("DELETE /containers/first?force=1", EMPTY).await.expect(204);
        let refused = red.create("second", mounting("main")).await;
        assert!(refused.status >= 400, "{}", refused.text());
        assert_eq!(datastore_of(&red, "db").await, "west");
    });
}

#[test]
fn only_never_started_container_moves_from_full_cluster_to_another() {
    with_cell(0, |cell| async move {
        let (_, red) = one_host(&cell, Storage::Separate).await;
        red.run("stopped", with_memory(2500)).await;
        red.docker("POST /containers/stopped/stop", EMPTY).await.expect(204);
        let mut late = with_memory(2500);
        late["HostConfig"]["Binds"] = json!(["db:/db"]);
        red.create("late", late).await.expect(201);
        red.run("filler", with_memory(2500)).await;
        let west = join(&cell, 2, Storage::Separate).await;

        let choice = red.get("/container-vms/late/clusters").await;
        assert_eq!(choice["cluster"], "main");
        let [full, free] = [&choice["clusters"][0], &choice["clusters"][1]];
        assert!(
            full["fits"] == false && full["why"].as_str().unwrap().contains("memory"),
            "{full}"
        );
        assert_eq!(*free, json!({"name": "west", "fits": true}));
        assert!(
            red.start("stopped").await.status >= 400,
            "the stopped container's disk is in cluster main"
        );

        red.start("late").await.expect(204);
        assert_eq!(cluster_of(&red, "late").await, "west");
        assert_eq!(datastore_of(&red, "db").await, "west");
        assert!(!west.fake.image_transfers.lock().unwrap().is_empty(), "the image was not copied");
        expect_reason(&red, "late", "main had no room").await;
    });
}

#[test]
fn concurrent_starts_fill_both_clusters() {
    with_cell(0, |cell| async move {
        let (_, red) = one_host(&cell, Storage::Separate).await;
        let names: Vec<String> = (0..6).map(|number| format!("web-{number}")).collect();
        for name in &names {
            red.create(name, with_memory(900)).await.expect(201);
        }
        join(&cell, 2, Storage::Separate).await;
        for started in join_all(names.iter().map(|name| red.start(name))).await {
            started.expect(204);
        }
        assert_eq!(
            red.list("/container-vms", "cluster").await,
            [["main"; 3], ["west"; 3]].concat()
        );
    });
}

#[test]
fn spread_rule_distributes_concurrent_starts_over_clusters() {
    with_cell(0, |cell| async move {
        let (_, red) = one_host(&cell, Storage::Separate).await;
        let rule = json!({"name": "spread", "select": [{"op": "exists", "label": "app"}],
            "rule": {"kind": "spread", "scope": "cluster", "max_skew": 1}});
        red.v1("POST /rules", rule).await.expect(201);
        let names = ["web-1", "web-2", "web-3", "web-4"];
        for name in names {
            red.create(name, json!({"Labels": {"app": "web"}})).await.expect(201);
        }
        join(&cell, 2, Storage::Separate).await;
        for started in join_all(names.map(|name| red.start(name))).await {
            started.expect(204);
        }
        assert_eq!(red.list("/container-vms", "cluster").await, ["main", "main", "west", "west"]);
    });
}

#[test]
fn running_container_migrates_across_clusters_with_disks() {
    with_cell(0, |cell| async move {
        let (admin, red) = two_hosts(&cell, Storage::Mirrored).await;
        let mut body = pinned("main");
        body["HostConfig"] = json!({"Binds": ["db:/db"]});
        red.run("web", body).await;
        let epoch = red.get("/container-vms/web").await["epoch"].clone();
        let migrate = async |body| admin.v1("POST /container-vms/web/migrate?wait", body).await;
        migrate(json!({"to_cluster": "absent"})).await.expect_text(404, "absent");
        let mismatch = migrate(json!({"to_cluster": "west", "to": "host-1"})).await;
        mismatch.expect_text(409, "not in cluster west");
        admin.set_policy("red", json!({"clusters": ["main"]})).await.expect(200);
        migrate(json!({"to_cluster": "west"})).await.expect_text(409, "west");
        admin.set_policy("red", json!({"clusters": []})).await.expect(200);

        let moved = migrate(json!({"to_cluster": "west"})).await.expect(200);
        let moved = &moved["migrations"][0];
        assert_eq!((&moved["state"], &moved["manner"]), (&json!("moved"), &json!("live")));
        let vm = red.get("/container-vms/web").await;
        assert!(
            vm["cluster"] == "west" && vm["datastore"] == "west" && vm["epoch"] == epoch,
            "{vm}"
        );
        assert_eq!(datastore_of(&red, "db").await, "west");
        expect_reason(&red, "web", "migrated from main").await;

        red.docker("POST /containers/web/restart", EMPTY).await.expect(204);
        assert_eq!(cluster_of(&red, "web").await, "west");
    });
}

#[test]
fn cold_migration_without_shared_datastore_is_refused_with_reason() {
    with_cell(0, |cell| async move {
        let (admin, red) = two_hosts(&cell, Storage::Separate).await;
        red.run("web", pinned("main")).await;
        let body = json!({"to_cluster": "west", "cold": true});
        let refused = admin.v1("POST /container-vms/web/migrate", body).await;
        refused.expect_text(409, "share a datastore");
        assert_eq!(cluster_of(&red, "web").await, "main");
    });
}

#[test]
fn cluster_drain_moves_pinned_containers_only_on_request() {
    with_cell(0, |cell| async move {
        let (admin, red) = one_host(&cell, Storage::Shared).await;
        red.run("free", EMPTY).await;
        red.run("pinned", pinned("main")).await;
        join(&cell, 2, Storage::Shared).await;

        let drain = admin.v1("POST /clusters/main/drain", EMPTY).await.expect(200);
        assert_eq!(drain["draining"], true);
        cell.until(|fleet| fleet.ended_migration_count() == 1).await;
        assert_eq!(cluster_of(&red, "free").await, "west");
        let left = admin.get("/clusters/main/drain").await["left"].clone();
        let [held] = &left.as_array().unwrap()[..] else { panic!("{left}") };
        assert!(
            held["name"] == "pinned" && held["why"].as_str().unwrap().contains("pinned"),
            "{held}"
        );
        red.run("new", EMPTY).await;

        let body = json!({"to_cluster": "west", "move_pinned": true});
        admin.v1("POST /clusters/main/drain", body).await.expect(200);
        cell.until(|fleet| fleet.ended_migration_count() == 2).await;
        assert_eq!(red.list("/container-vms", "cluster").await, ["west"; 3]);
        assert_eq!(admin.get("/clusters/main/drain").await["left"], json!([]));

        let ended = admin.v1("POST /clusters/main/undrain", EMPTY).await.expect(200);
        assert_eq!(ended["draining"], false);
        red.run("back", pinned("main")).await;
    });
}

#[test]
fn what_if_cluster_loss_follows_failover_policy() {
    with_cell(0, |cell| async move {
        let (admin, red) = one_host(&cell, Storage::Shared).await;
        red.run("free", EMPTY).await;
        red.run("pinned", pinned("main")).await;
        join(&cell, 2, Storage::Shared).await;
        let lose =
            async |cluster| admin.v1("POST /what-if", json!({"lose_cluster": cluster})).await;
        lose("absent").await.expect(404);

        let outcome = lose("main").await.expect(200);
        assert_eq!((&outcome["placed"], &outcome["refused"]), (&json!(1), &json!(1)), "{outcome}");
        let moves = outcome["moves"].as_array().unwrap();
        let free = moves.iter().find(|one| one["name"] == "free").unwrap();
        assert_eq!(free["to"]["cluster"], "west");

        admin.v1("PUT /clusters/main/failover", json!({"clusters": []})).await.expect(200);
        assert_eq!(lose("main").await.expect(200)["refused"], 2);
        assert_eq!(red.list("/container-vms", "cluster").await, ["main"; 2]);
    });
}

#[test]
fn data_reachable_from_only_one_cluster_or_host_is_listed_as_stranded() {
    for (storage, expected) in
        [(Storage::Separate, &["berth-files", "idle"][..]), (Storage::Shared, &[])]
    {
        with_cell(0, |cell| async move {
            let (admin, red) = two_hosts(&cell, storage).await;
            let labels = json!({"berth.cluster": "west"});
            let volume = json!({"Name": "berth-files", "Labels": labels});
            red.docker("POST /volumes/create", volume).await.expect(201);
            red.run("idle", pinned("west")).await;
            red.docker("POST /containers/idle/stop", EMPTY).await.expect(204);
            red.run("running", pinned("west")).await;
            for place in ["clusters/west", "hosts/host-2"] {
                let mut names = admin.list(&format!("/{place}/stranded"), "name").await;
                // Ignore the image's anonymous volumes, whose names have 64 characters.
                names.retain(|name| name.len() < 64);
                assert_eq!(names, expected);
            }
        });
    }
}
