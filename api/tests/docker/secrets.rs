//! Tests of secrets and configs, from their creation to their delivery to a node.

use crate::cell::caller::{Caller, EMPTY};
use crate::cell::{Cell, with_cell};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_model::secret::{Content, Plaintext};
use berth_model::{FeatureLevel, SecretId};
use berth_scheduler::secret_keys;
use serde_json::{Value, json};

const DATA: &str = "correct horse battery staple";

async fn admin(cell: &Cell) -> Caller {
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SERVICES).await;
    cell.load_busybox().await;
    cell.admin().await
}

fn spec(name: &str, data: impl AsRef<[u8]>) -> Value {
    json!({"Name": name, "Data": STANDARD.encode(data)})
}

/// Creates an object below `/secrets` or `/configs`.
async fn create(caller: &Caller, kind: &str, name: &str, data: impl AsRef<[u8]>) -> SecretId {
    let created = caller.docker(&format!("POST /{kind}/create"), spec(name, data)).await;
    created.expect(201)["ID"].as_str().unwrap().parse().unwrap()
}

fn mounting(secrets: &str) -> Value {
    json!({"Labels": {"berth.secrets": secrets}})
}

async fn delivery(cell: &Cell, id: SecretId) -> Result<Plaintext, String> {
    let mut held = cell.nodes[0].fake.secrets.subscribe();
    let held = held.wait_for(|held| held.contains_key(&id)).await.unwrap();
    held.get(&id).cloned().unwrap()
}

fn has_data(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    text.contains(DATA) || text.contains(&STANDARD.encode(DATA))
}

#[test]
fn secret_reaches_only_the_node_of_its_container() {
    with_cell(1, |cell| async move {
        let admin = admin(&cell).await;
        let id = create(&admin, "secrets", "password", DATA).await;
        let unused = create(&admin, "secrets", "unused", DATA).await;
        admin.run("web", mounting("password::7:8:0400")).await;
        assert_eq!(delivery(&cell, id).await.unwrap().as_bytes(), DATA.as_bytes());
        assert!(!cell.nodes[0].fake.secrets.borrow().contains_key(&unused));

        for path in ["/secrets", "/secrets/password", "/containers/web/json"] {
            let answer = admin.docker(&format!("GET {path}"), EMPTY).await;
            assert!(answer.status == 200 && !has_data(&answer.body), "{path}");
        }
        assert!(!has_data(&cell.fleet().encode()));
        for directory in [cell.replica_directory(), cell.audit_directory()] {
            for entry in std::fs::read_dir(directory).unwrap().flatten() {
                assert!(!has_data(&std::fs::read(entry.path()).unwrap_or_default()), "{entry:?}");
            }
        }

        let inspected = admin.docker("GET /containers/web/json", EMPTY).await.expect(200);
        admin.create("copy", json!({"Labels": inspected["Config"]["Labels"]})).await.expect(201);
        admin.docker("DELETE /containers/web?force=1", EMPTY).await.expect(204);
        admin.docker("DELETE /secrets/password", EMPTY).await.expect_text(409, "container copy");
        admin.docker("DELETE /containers/copy", EMPTY).await.expect(204);
        admin.docker("DELETE /secrets/password", EMPTY).await.expect(204);
        let mut held = cell.nodes[0].fake.secrets.subscribe();
        held.wait_for(|held| held.is_empty()).await.unwrap();

        let tenant = cell.tenant("acme").await;
        assert_eq!(tenant.docker("GET /secrets", EMPTY).await.expect(200), json!([]));
        for method in ["GET", "DELETE"] {
            tenant.docker(&format!("{method} /secrets/{unused}"), EMPTY).await.expect(404);
        }
        let refused = tenant.create("probe", mounting("unused")).await;
        assert!(refused.message().contains("secret unused not found"), "{refused:?}");
    });
}

#[test]
fn only_labels_change_and_sizes_are_limited() {
    with_cell(1, |cell| async move {
        let admin = admin(&cell).await;
        for (kind, limit) in [("secrets", 500_usize << 10), ("configs", 1000 << 10)] {
            let id = create(&admin, kind, "app", DATA).await;
            let inspect = format!("GET /{kind}/app");
            let before = admin.docker(&inspect, EMPTY).await;
            assert_eq!(has_data(&before.body), kind == "configs");
            let version = before.json()["Version"]["Index"].as_u64().unwrap();
            let update = format!("POST /{kind}/{id}/update?version={version}");
            assert_eq!(admin.docker(&update, spec("app", DATA)).await.status, 200);
            for changed in [spec("app", "other"), spec("other", DATA)] {
                admin.docker(&update, changed).await.expect_text(400, "only updates to Labels");
            }
            let labelled = json!({"Name": "app", "Labels": {"a": "b"}});
            assert_eq!(admin.docker(&update, labelled).await.status, 200);
            admin.docker(&update, spec("app", DATA)).await.expect(409);
            assert_eq!(admin.docker(&inspect, EMPTY).await.json()["Spec"]["Labels"]["a"], "b");

            let line = format!("POST /{kind}/create");
            for size in [0, limit] {
                let refused = admin.docker(&line, spec("large", vec![0_u8; size])).await;
                refused.expect_text(400, "larger than 0 and less than");
            }
            create(&admin, kind, "large", vec![0xff_u8; limit - 1]).await;
            let templated = json!({"Name": "t", "Data": "eA==", "Templating": {"Name": "golang"}});
            admin.docker(&line, templated).await.expect_text(400, "Templating is refused");
        }
        let five = json!({"Labels": {"berth.configs": "large:a,large:b,large:c,large:d,large:e"}});
        admin.create("full", five).await.expect_text(400, "total size");
        admin.create("twice", mounting("app:a,large:a")).await.expect_text(400, "another mount");
    });
}

#[test]
fn rotation_frees_the_old_key_and_a_missing_key_is_reported() {
    with_cell(1, |cell| async move {
        let admin = admin(&cell).await;
        let first = create(&admin, "secrets", "first", DATA).await;
        let second = create(&admin, "secrets", "second", DATA).await;
        let path = cell.key_file();
        let old = std::fs::read_to_string(&path).unwrap();
        secret_keys::prepend_key(&path).unwrap();
        for count in [2, 0] {
            let rotated = admin.v1("POST /secret-key/rotate", EMPTY).await.expect(200);
            assert_eq!(rotated["reencrypted"], count);
        }
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace(&old, "")).unwrap();
        let current = cell.scheduler.key_file().read().unwrap().current();
        for secret in cell.fleet().secrets() {
            assert!(matches!(&secret.content, Content::Secret(sealed) if sealed.key == current));
        }
        admin.run("one", mounting("first")).await;
        assert_eq!(delivery(&cell, first).await.unwrap().as_bytes(), DATA.as_bytes());

        let is_reported =
            async || admin.get("/overview").await.to_string().contains("cannot decrypt secrets");
        assert!(!is_reported().await);
        std::fs::remove_file(&path).unwrap();
        assert!(is_reported().await);
        let refused = admin.docker("POST /secrets/create", spec("third", DATA)).await;
        refused.expect_text(409, "berth secret-key new");
        create(&admin, "configs", "third", DATA).await;
        // A real node fails the start with this reason.
        admin.run("two", mounting("second")).await;
        assert!(
            delivery(&cell, second).await.unwrap_err().contains("cannot decrypt secret second")
        );
    });
}
