//! Container operations through `/v1`, and their agreement with the Docker API.

mod labels;
mod lifecycle;
mod options;
mod streams;

use crate::cell::Cell;
use crate::cell::caller::Caller;
use crate::cell::http::Response;
use serde_json::{Value, json};

/// Creates the tenant `acme` with the volume `data` and the network `back`.
async fn tenant(cell: &Cell) -> Caller {
    let tenant = cell.tenant("acme").await;
    tenant.v1("POST /endpoints/acme/volumes", json!({"name": "data"})).await.expect(201);
    tenant.v1("POST /endpoints/acme/networks", json!({"name": "back"})).await.expect(201);
    tenant
}

/// Creates a container VM that runs until it is stopped, with the members of `extra` added.
async fn create(caller: &Caller, name: &str, extra: Value) -> Response {
    let mut body = json!({"image": "busybox", "name": name, "command": ["sleep"]});
    for (member, value) in extra.as_object().into_iter().flatten() {
        body[member] = value.clone();
    }
    caller.v1("POST /container-vms?wait=true", body).await
}

async fn inspect(caller: &Caller, name: &str) -> Value {
    caller.docker(&format!("GET /containers/{name}/json"), Value::Null).await.expect(200)
}
