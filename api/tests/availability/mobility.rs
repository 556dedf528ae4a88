//! Tests of migrations, drains and balancing, on fake nodes that complete a migration immediately.

use super::*;
use berth_client::view::{HostPatch, MigrationsView};
use berth_client::view::{LeavingState, MigrationRequest, MigrationView, ShutdownRequest};
use berth_model::availability::ShutdownPolicy;
use berth_model::cluster::host::DatastoreFacts;
use berth_model::mobility::{Cause, MigrationMode};
use berth_model::volume::StorePlace;
use berth_model::{Bytes, DatastoreId, FeatureLevel};

async fn join(cell: &Cell, number: usize) -> node::Node {
    let mut facts = node::facts(number, SMALL);
    facts.labels.extend(node::migration_labels());
    cell.join(facts).await
}

/// Adds `host-1`, loads an image and returns a client.
async fn set_up(cell: &Cell) -> Client {
    join(cell, 1).await;
    cell.load_busybox().await;
    client(cell)
}

fn only(answer: Result<MigrationsView, ClientError>) -> MigrationView {
    let [one] = answer.unwrap().migrations.try_into().unwrap();
    one
}

#[test]
fn live_migration_keeps_epoch_and_cold_migration_raises_it() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        let epoch = run(&cell, "web", json!({})).await.epoch;
        let anywhere = MigrationRequest::default();
        let (code, detail) = refusal(client.migrate("web", &anywhere, &NONE).await);
        assert!(code == "conflict" && detail.contains("no other host"), "{detail}");
        join(&cell, 2).await;

        let key = Some(IdempotencyKey::from_bytes([7; 16]));
        let once = WriteOptions { key, ..WriteOptions::waiting() };
        for _ in 0..2 {
            let live = only(client.migrate("web", &anywhere, &once).await);
            assert_eq!((live.number, &*live.state, &*live.to), (1, "moved", "host-2"));
            assert_eq!(
                (live.manner, live.downtime_ms),
                (MigrationMode::Live, Some(node::DOWNTIME_MS))
            );
        }
        assert_eq!(client.container_vm("web").await.unwrap().epoch, epoch);

        let back = MigrationRequest { to: Some("host-1".to_owned()), cold: true };
        let number = only(client.migrate("web", &back, &NONE).await).number;
        let cold = client.await_migration(number, 20).await.unwrap();
        assert_eq!((&*cold.state, cold.cause, cold.downtime_ms), ("moved", Cause::Operator, None));
        let vm = client.container_vm("web").await.unwrap();
        assert!(vm.host.as_deref() == Some("host-1") && vm.epoch > epoch, "{vm:?}");
        let all = client.migrations(&ListQuery::default()).await.unwrap().items;
        assert_eq!(all.iter().map(|one| one.number).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(refusal(client.migration(3).await).0, "not-found");
    });
}

#[test]
fn container_vm_shows_pending_migration_until_migration_is_cancelled() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        run(&cell, "db", json!({"command": ["sleep", node::NEVER_CONVERGES]})).await;
        join(&cell, 2).await;
        let path = "/v1/container-vms/db";
        let before = http::get(cell.api, path).await;
        assert_eq!(http::post(cell.api, &format!("{path}/migrate"), "").await.status, 202);
        let unless = [("if-none-match", before.header("etag").unwrap())];
        let during = http::request(cell.api, "GET", path, &unless, "").await.json();
        assert_eq!(during["migration"]["state"], "going");
        let open = ListQuery { state: Some("open".to_owned()), ..ListQuery::default() };
        assert_eq!(client.migrations(&open).await.unwrap().items.len(), 1);

        let ended = only(client.cancel_migration("db", &WriteOptions::waiting()).await);
        assert_eq!(ended.state, "cancelled");
        let vm = client.container_vm("db").await.unwrap();
        assert_eq!((vm.host.as_deref(), vm.migration), (Some("host-1"), None));
        assert_eq!(client.migrations(&open).await.unwrap().items, []);
        assert_eq!(refusal(client.cancel_migration("db", &NONE).await).0, "contradiction");
    });
}

#[test]
fn drain_migrates_movable_vms_and_reports_blockers() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        run(&cell, "web", json!({})).await;
        run(&cell, "old", json!({"labels": {"berth.ha.move": "never"}})).await;
        join(&cell, 2).await;
        let before = client.host_drain("host-1").await.unwrap();
        assert_eq!((before.since_ms, before.left[0].to.as_deref()), (None, Some("host-2")));

        let since = client.drain_host("host-1", &NONE).await.unwrap().since_ms;
        let host = client.host("host-1").await.unwrap();
        assert_eq!((&*host.condition, host.condition_since_ms), ("maintenance", since));
        until(&cell, |fleet| fleet.ended_migration_count() == 1).await;
        let [held] = client.host_drain("host-1").await.unwrap().left.try_into().unwrap();
        assert_eq!((&*held.name, held.state), ("old", LeavingState::Held));
        assert!(held.why.unwrap().contains("berth.ha.move=never"));
        client.patch_host("host-1", &HostPatch { maintenance: false }, &NONE).await.unwrap();
        assert_eq!(client.host_drain("host-1").await.unwrap().since_ms, None);
    });
}

#[test]
fn host_reboot_suspends_running_vms() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        run(&cell, "web", json!({})).await;
        let reboot = ShutdownRequest { reboot: true, policy: None };
        let drain = client.shut_down_host("host-1", &reboot, &NONE).await.unwrap();
        assert_eq!(drain.shutdown, Some(ShutdownPolicy::Freeze));
        assert!(drain.left.iter().all(|one| one.state == LeavingState::Waiting), "{drain:?}");
        until(&cell, |fleet| fleet.containers().all(|vm| vm.state.charged().is_none())).await;
        let empty = client.host_drain("host-1").await.unwrap();
        assert_eq!((empty.left, empty.frozen), (Vec::new(), vec!["web".to_owned()]));
    });
}

#[test]
fn balancing_advice_migrates_nothing_until_applied() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        for number in 1..=6 {
            run(&cell, &format!("web-{number}"), json!({})).await;
        }
        join(&cell, 2).await;
        // Load balancing does not move VMs to a host that has only just joined, so poll until the
        // advice contains a move.
        let mut poll = tokio::time::interval(std::time::Duration::from_millis(250));
        let advice = loop {
            poll.tick().await;
            let advice = client.advice("main").await.unwrap();
            if !advice.proposals.is_empty() {
                break advice;
            }
        };
        assert!(advice.after.memory_millionths < advice.before.memory_millionths, "{advice:?}");
        assert_eq!(client.migrations(&ListQuery::default()).await.unwrap().items, []);
        let applied = client.balance("main", &NONE).await.unwrap();
        let [number] = applied.proposals[0].begun[..] else { panic!("{applied:?}") };
        let moved = client.await_migration(number, 20).await.unwrap();
        assert_eq!((&*moved.state, &*moved.to, moved.cause), ("moved", "host-2", Cause::Balance));
    });
}

#[test]
fn cell_plan_moves_a_volume_off_a_full_datastore_once_it_is_applied() {
    with_cell(0, |cell| async move {
        let (mut facts, client) = (node::facts(1, SMALL), client(&cell));
        let spare =
            DatastoreFacts { name: "spare".to_owned(), ..facts.datastores[&node::SHARED].clone() };
        facts.datastores.entry(node::SHARED).and_modify(|it| it.free = Bytes::gib(150));
        facts.datastores.insert(DatastoreId::from_bytes([9; 16]), spare);
        let _node = cell.join(facts).await;
        cell.until(|fleet| fleet.feature_level() == FeatureLevel::NEWEST).await;
        cell.load_busybox().await;
        let (class, folder) = ("ssd".to_owned(), "default".to_owned());
        cell.set_store("default", StorePlace::Class { class, folder }).await;
        let admin = cell.admin().await;
        admin.v1("POST /datastores/spare/drain", json!({})).await.expect(200);
        admin.docker("POST /volumes/create", json!({ "Name": "data" })).await.expect(201);
        run(&cell, "db", json!({ "mounts": [{ "path": "/data", "source": "data" }] })).await;
        admin.v1("PATCH /datastores/spare", json!({ "maintenance": false })).await.expect(200);

        let plan = client.cell_plan().await.unwrap();
        let [one] = &plan.moves[..] else { panic!("{plan:?}") };
        assert_eq!([&one.name, &one.from, &one.to], ["default/data", "shared", "spare"]);
        assert_eq!((&*one.reason, one.started), ("shared is above 80 % of its space", false));
        assert_eq!(cell.fleet().busy_volumes().count(), 0);
        assert!(client.balance_cell(&NONE).await.unwrap().moves[0].started);
        cell.until(|fleet| fleet.volumes().all(|it| it.datastore() != Some(node::SHARED))).await;
    });
}

#[test]
fn exec_is_retried_on_target_host_after_vm_migrates_away() {
    with_cell(0, |cell| async move {
        let source = join(&cell, 1).await;
        cell.load_busybox().await;
        run(&cell, "web", json!({})).await;
        join(&cell, 2).await;
        let departure = std::sync::Arc::new(tokio::sync::Barrier::new(2));
        *source.fake.execs.departure.lock().unwrap() = Some(departure.clone());
        let create = http::post(cell.docker, "/containers/web/exec", r#"{"Cmd": ["true"]}"#);
        let migrate = async {
            departure.wait().await;
            let (anywhere, waiting) = (MigrationRequest::default(), WriteOptions::waiting());
            assert_eq!(only(client(&cell).migrate("web", &anywhere, &waiting).await).to, "host-2");
            departure.wait().await;
        };
        let (created, ()) = tokio::join!(create, migrate);
        assert_eq!(created.status, 201, "{created:?}");
        let inspect = format!("/exec/{}/json", created.json()["Id"].as_str().unwrap());
        assert_eq!(http::get(cell.docker, &inspect).await.status, 200);
    });
}
