//! Changes of a container VM's labels.

use crate::cell::caller::EMPTY;
use crate::cell::with_networks;
use serde_json::{Value, json};

#[test]
fn labels_change_unless_they_are_fixed_or_violate_a_required_rule() {
    with_networks(1, |cell| async move {
        let admin = cell.admin().await;
        cell.load_busybox().await;
        cell.created("one", &["sleep"], json!({"Labels": {"app": "db"}})).await;
        cell.post("/containers/one/start").await.expect(204);
        let vm = json!({
            "name": "two", "endpoint": "default", "image": "busybox", "command": ["sleep"],
            "labels": {"old": "1"}, "start": true,
        });
        admin.v1("POST /container-vms?wait", vm).await.expect(201);
        let rule = json!({
            "name": "apart", "rule": {"kind": "apart", "scope": "host"},
            "select": [{"op": "in", "label": "app", "values": ["db"]}],
        });
        admin.v1("POST /rules", rule).await.expect(201);
        let label = async |name: &str, labels: Value| {
            admin.v1(&format!("PATCH /container-vms/{name}"), json!({"labels": labels})).await
        };
        label("two", json!({"app": "db"})).await.expect_text(409, "required rule");
        label("two", json!({"berth.ha": "off"})).await.expect_text(409, "fixed");
        label("one", json!({"app": null})).await.expect_text(409, "fixed");
        assert_eq!(label("two", json!({"old": null})).await.expect(200)["labels"], json!({}));

        let config = async || cell.get("/containers/one/json").await.json()["Config"].take();
        let before = config().await;
        let labelled = label("one", json!({"app": "db", "team": "a"})).await.expect(200);
        assert_eq!(labelled["spec"]["labels"], json!({"app": "db", "team": "a"}));
        assert_eq!(config().await, before);

        admin.v1("POST /container-vms/one/stop?wait", EMPTY).await.expect(200);
        label("two", json!({"app": "db"})).await.expect(200);
        assert!(cell.post("/containers/one/start").await.text().contains("apart"));
    });
}
