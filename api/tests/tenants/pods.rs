//! The list of pods, as two tenants and an admin of the cell see it.

use crate::cell::caller::{Caller, EMPTY};
use serde_json::json;

/// Creates pods and similar containers as `red`, and checks each caller's list. Both tenants
/// already run an ordinary container.
pub async fn check_list(admin: &Caller, red: &Caller, blue: &Caller) {
    admin.v1("PATCH /endpoints/red/docker", json!({"privileged": true})).await.expect(200);
    let host = json!({"Privileged": true, "NanoCpus": 500_000_000, "Memory": 128 << 20,
        "PortBindings": {"80/tcp": [{"HostPort": "8080"}]}});
    let labels = json!({"berth-pod": "shop", "berth-pod.project": "store"});
    let body = json!({"Labels": labels, "ExposedPorts": {"80/tcp": {}}, "HostConfig": host});
    let id = red.run("shop", body).await;
    for name in ["bare-data", "copy-data"] {
        red.docker("POST /volumes/create", json!({"Name": name})).await.expect(201);
    }
    for (name, label, privileged) in
        [("bare", "bare", true), ("copy", "shop", true), ("unprivileged", "unprivileged", false)]
    {
        let body =
            json!({"Labels": {"berth-pod": label}, "HostConfig": {"Privileged": privileged}});
        red.create(name, body).await.expect(201);
    }

    // An earlier release's client does not label the volume of its pod.
    assert_eq!(red.list("/volumes?label=berth-pod%3Dbare", "name").await, ["bare-data"]);

    for caller in [red, admin] {
        assert_eq!(caller.list("/pods", "name").await, ["bare", "shop"]);
    }
    assert_eq!(blue.list("/pods", "name").await, [""; 0]);
    assert_eq!(admin.list("/pods?endpoint=blue", "name").await, [""; 0]);
    blue.v1("GET /pods?endpoint=red", EMPTY).await.expect(403);
    assert_eq!(red.list("/pods?state=running", "name").await, ["shop"]);

    let query = "/pods?sort=name&limit=1&fields=name,project";
    let first = red.get(query).await;
    assert_eq!(first["items"], json!([{"name": "bare"}]));
    let last = red.get(&format!("{query}&page={}", first["next"].as_str().unwrap())).await;
    assert_eq!(last["items"], json!([{"name": "shop", "project": "store"}]));
    assert!(last["next"].is_null(), "{last}");

    let fields = "id,endpoint,state.phase,host,cluster,cpu_millis,memory_bytes,ports";
    let shown = red.get(&format!("/pods?label=berth-pod%3Dshop&fields={fields}")).await;
    let expected = json!([{"id": id, "endpoint": "red", "state": {"phase": "running"},
        "host": "host-1", "cluster": "main", "cpu_millis": 500, "memory_bytes": 128 << 20,
        "ports": ["0.0.0.0:8080->80/tcp"]}]);
    assert_eq!(shown["items"], expected);
}
