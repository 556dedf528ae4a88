//! Tests of the audit log: the requests that it records, the content of entries, and read access.

use super::{rule, text, token};
use crate::cell::caller::EMPTY;
use crate::cell::http::Response;
use crate::cell::{Cell, with_cell};
use base64::Engine as _;
use berth_model::view::AuditEntry;
use serde_json::json;
use std::time::Duration;

/// Returns the concatenated content of all audit log files.
fn log(cell: &Cell) -> String {
    let files = std::fs::read_dir(cell.audit_directory()).unwrap();
    files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect()
}

/// Returns the audit log entries of the request whose id appears in the response headers `head`.
fn entries(cell: &Cell, head: &str) -> Vec<AuditEntry> {
    let (log, head) = (log(cell), head.to_ascii_lowercase());
    let id = head.lines().find_map(|line| line.strip_prefix("x-request-id: ")).unwrap();
    let all = log.lines().map(|line| serde_json::from_str::<AuditEntry>(line).unwrap());
    all.filter(|entry| entry.request_id == id).collect()
}

/// Polls for the audit entry of a request that streams progress. Such an entry is written only
/// after the operation ends.
async fn late_entry(cell: &Cell, answer: &Response) -> AuditEntry {
    let mut polls = tokio::time::interval(Duration::from_millis(10));
    loop {
        polls.tick().await;
        if let Some(entry) = entries(cell, &answer.head).pop() {
            return entry;
        }
    }
}

#[test]
fn each_change_denial_exec_attach_and_copy_has_one_audit_entry() {
    with_cell(1, |cell| async move {
        let red = cell.tenant("red").await;
        let principal = format!("token/{}", red.list("/tokens", "id").await[0]);
        red.run("web", EMPTY).await;
        let check = |head: &str, action: &str, object: &str, result: &str| {
            let found = entries(&cell, head);
            let [entry] = &found[..] else { panic!("{action}: {found:?}") };
            let status = head.split(' ').nth(1).unwrap().parse().ok();
            assert_eq!((&*entry.action, &*entry.result, entry.status), (action, result, status));
            assert_eq!((&entry.principal, &*entry.endpoint), (&principal, "red"), "{action}");
            assert_eq!(entry.token.as_deref(), Some("admin"), "{action}");
            assert!(entry.object.as_deref().unwrap_or_default().contains(object), "{entry:?}");
        };

        let created = red.create("db", EMPTY).await;
        check(&created.head, "POST /containers/create", &text(&created.json()["Id"]), "ok");
        check(&red.create("db", EMPTY).await.head, "POST /containers/create", "name=db", "failed");
        let created = red.v1("POST /rules", rule("apart")).await;
        check(&created.head, "POST /v1/rules", &text(&created.json()["id"]), "ok");

        check(&red.v1("GET /hosts/host-1", EMPTY).await.head, "GET /v1/hosts/{host}", "", "denied");
        let foreign = red.with("berth-endpoint", "default").docker("GET /info", EMPTY).await;
        check(&foreign.head, "GET /info", "", "denied");

        let created = red.docker("POST /containers/web/exec", json!({"Cmd": ["true"]})).await;
        check(&created.head, "POST /containers/{id}/exec", "web", "ok");
        let exec = text(&created.json()["Id"]);
        let started =
            red.docker(&format!("POST /exec/{exec}/start"), json!({"Detach": true})).await;
        check(&started.head, "POST /exec/{id}/start", &exec, "ok");

        let upgrading = red.with("connection", "Upgrade").with("upgrade", "tcp");
        for caller in [&red, &upgrading] {
            let path = "/v1.50/containers/web/attach?stream=1&stdout=1";
            let attached = caller.open(cell.docker, "POST", path).await;
            check(&attached.head, "POST /containers/{id}/attach", "web", "ok");
        }
        for (method, body) in [("GET", EMPTY), ("PUT", json!("x"))] {
            let copied =
                red.docker(&format!("{method} /containers/web/archive?path=/etc"), body).await;
            check(&copied.head, &format!("{method} /containers/{{id}}/archive"), "path=/etc", "ok");
        }
    });
}

#[test]
fn reads_and_dry_runs_are_not_audited() {
    with_cell(1, |cell| async move {
        let red = cell.tenant("red").await;
        for (answer, status) in [
            (red.docker("GET /containers/json", EMPTY).await, 200),
            (red.v1("GET /container-vms/absent", EMPTY).await, 404),
            (red.v1("POST /container-vms?dry_run", json!({"image": "busybox"})).await, 200),
            (red.v1("POST /placements", json!({"request": {}})).await, 200),
        ] {
            answer.expect(status);
            assert_eq!(entries(&cell, &answer.head), []);
        }
    });
}

#[test]
fn image_load_failing_after_status_200_is_audited_as_failed() {
    with_cell(1, |cell| async move {
        let red = cell.tenant("red").await;
        for (archive, result) in [("whole:1", "ok"), ("half", "failed")] {
            let entry =
                late_entry(&cell, &red.docker("POST /images/load", json!(archive)).await).await;
            assert_eq!((&*entry.result, entry.status), (result, Some(200)));
        }
    });
}

#[test]
fn audit_log_omits_tokens_environment_values_and_registry_passwords() {
    with_cell(1, |cell| async move {
        let red = cell.tenant("red").await;
        let revoked =
            red.with_token(&red.v1("POST /tokens", token("ci", "viewer")).await.expect(201));
        red.v1("DELETE /tokens/ci", EMPTY).await.expect(204);
        revoked.docker("GET /info", EMPTY).await.expect(401);

        let environment = json!(["KEY=hidden-value"]);
        red.run("web", json!({"Env": environment})).await;
        let exec = json!({"Cmd": ["echo", "hidden-argument"], "Env": environment});
        red.docker("POST /containers/web/exec", exec).await.expect(201);
        let vm = json!({"image": "busybox", "environment": environment});
        red.v1("POST /container-vms", vm).await.expect(201);
        let commit = "POST /commit?container=web&repo=copy&changes=ENV+KEY%3Dhidden-value";
        red.docker(commit, EMPTY).await.expect(201);

        let login = json!({"serveraddress": "registry.test", "username": "me", "password": "hidden-password"});
        let header = base64::engine::general_purpose::URL_SAFE.encode(login.to_string());
        red.docker("POST /auth", login).await.expect(200);
        let pull = "POST /images/create?tag=1&fromImage=";
        let puller = red.with("x-registry-auth", &header);
        let pulled = puller.docker(&format!("{pull}registry.test/app"), EMPTY).await;
        assert_eq!(late_entry(&cell, &pulled).await.result, "ok");
        red.docker(&format!("{pull}me:hidden-password@registry.test/app"), EMPTY).await.expect(400);

        let log = log(&cell);
        for action in ["GET /info", "/exec", "POST /v1/container-vms", "POST /commit", "POST /auth"]
        {
            assert!(log.contains(action), "{action}: {log}");
        }
        let [own, revoked] = [&red, &revoked].map(|it| it.secret.rsplit('-').next().unwrap());
        for secret in ["hidden", &header, own, revoked] {
            assert!(!log.contains(secret), "{secret}: {log}");
        }
    });
}

#[test]
fn tenant_admin_reads_only_own_endpoint_audit_entries() {
    with_cell(1, |cell| async move {
        let admin = cell.admin().await;
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        let request_id = |answer: Response| answer.header("x-request-id").unwrap().to_owned();
        let own = request_id(red.create("web", EMPTY).await);
        let by_admin = request_id(admin.with("berth-endpoint", "red").start("web").await);
        let foreign = request_id(blue.v1("DELETE /endpoints/red", EMPTY).await);

        let visible = red.list("/audit", "request_id").await;
        assert!(visible.contains(&own) && visible.contains(&by_admin), "{visible:?}");
        assert!(red.list("/audit", "endpoint").await.iter().all(|endpoint| endpoint == "red"));
        let by_id = format!("/audit?request_id={foreign}");
        assert_eq!(red.list(&by_id, "endpoint").await, [""; 0]);
        assert_eq!(admin.list(&by_id, "endpoint").await, ["blue"]);
        let of_red = admin.list("/audit?endpoint=red", "request_id").await;
        assert!(visible.iter().all(|id| of_red.contains(id)) && !of_red.contains(&foreign));
        red.v1("GET /audit?endpoint=blue", EMPTY).await.expect(403);
        let operator = red.v1("POST /tokens", token("ci", "operator")).await.expect(201);
        red.with_token(&operator).v1("GET /audit", EMPTY).await.expect(403);

        admin.v1("DELETE /endpoints/red?force", EMPTY).await.expect(204);
        let successor = cell.tenant("red").await;
        assert!(!successor.list("/audit", "request_id").await.contains(&own));
        assert!(admin.list("/audit?endpoint=red", "request_id").await.contains(&own));
    });
}
