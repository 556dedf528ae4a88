//! Calls to every supported operation, with valid and invalid input. The conformance tests and the
//! example `check_api_document` both send these calls, and each checks the responses in its own
//! way.

use berth_model::FeatureLevel;
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use serde_json::{Value, json};

use crate::cell::{Cell, http, node};

/// A test call: the operation in the API document, the path, the request body and the expected
/// status.
pub type Call = (&'static str, &'static str, &'static str, u16);

const BAD_FILTER: &str = "filters=%7B%22frob%22%3A%5B%22x%22%5D%7D";
/// The Docker CLI's create request for a container without a network.
const CLI_CREATE_BODY: &str =
    include_str!("../../../tests/fixtures/create-requests/cli-run-no-network.json");

const SERVICE: &str = r#"{"Name":"api","EndpointSpec":{"Ports":[{"TargetPort":80}]},"TaskTemplate":
    {"ContainerSpec":{"Image":"busybox","Command":["sleep"]},"Networks":[{"Target":"mesh"}]}}"#;
/// A secret or a config.
const FILE: &str = r#"{"Name":"file","Labels":{"a":"b"},"Data":"eA=="}"#;

/// Test calls to the Docker API. They must run in order, because later calls use the state left by
/// earlier calls. The container named `up` is running, and the container named `down` was never
/// started. `EXEC` in a path is replaced with the id of the latest exec. `TASK` and `VERSION`
/// stand for the task and the first version of the latest service, secret or config.
pub const CALLS: &[Call] = &[
    ("GET /_ping", "/_ping", "", 200),
    ("HEAD /_ping", "/_ping", "", 200),
    ("GET /info", "/info", "", 200),
    ("GET /version", "/version", "", 200),
    ("GET /images/json", "/images/json?all=1", "", 200),
    ("GET /images/{name}/json", "/images/busybox/json", "", 200),
    ("GET /images/json", "/images/json?manifests=1", "", 200),
    ("GET /images/{name}/json", "/images/busybox/json?manifests=1", "", 200),
    ("GET /images/{name}/json", "/images/nope/json", "", 404),
    ("GET /images/{name}/history", "/images/busybox/history", "", 200),
    ("GET /images/{name}/history", "/images/nope/history", "", 404),
    ("GET /images/{name}/get", "/images/busybox/get", "", 200),
    ("GET /images/{name}/get", "/images/nope/get", "", 404),
    ("GET /images/get", "/images/get?names=busybox", "", 200),
    ("POST /images/load", "/images/load", "loaded:1", 200),
    ("POST /images/load", "/images/load", "broken", 200),
    ("POST /images/create", "/images/create?fromImage=played&tag=1", "", 200),
    ("POST /images/create", "/images/create?fromImage=played&tag=none", "", 404),
    ("POST /images/create", "/images/create?fromSrc=-&repo=imported", "x", 200),
    ("POST /images/{name}/tag", "/images/busybox/tag?repo=again&tag=2", "", 201),
    ("POST /images/{name}/tag", "/images/nope/tag?repo=again", "", 404),
    ("POST /images/{name}/push", "/images/again/push?tag=2", "", 200),
    ("POST /images/{name}/push", "/images/Again/push", "", 400),
    ("DELETE /images/{name}", "/images/again:2", "", 200),
    ("DELETE /images/{name}", "/images/nope", "", 404),
    ("GET /images/search", "/images/search?term=busybox", "", 200),
    ("POST /images/prune", "/images/prune", "", 200),
    ("POST /auth", "/auth", r#"{"serveraddress":"registry.test","password":"right"}"#, 200),
    ("POST /auth", "/auth", r#"{"serveraddress":"registry.test","password":"wrong"}"#, 401),
    ("GET /distribution/{name}/json", "/distribution/busybox/json", "", 200),
    ("GET /distribution/{name}/json", "/distribution/Busybox/json", "", 400),
    ("POST /commit", "/commit?container=up&repo=committed", "", 201),
    ("POST /commit", "/commit?container=down", r#"{"Env":["A=1"]}"#, 201),
    ("POST /commit", "/commit?container=nope", "", 404),
    ("GET /networks", "/networks", "", 200),
    ("GET /networks/{id}", "/networks/bridge", "", 200),
    ("GET /networks/{id}", "/networks/nope", "", 404),
    ("POST /networks/create", "/networks/create", r#"{"Name":"web"}"#, 201),
    ("POST /networks/create", "/networks/create", r#"{"Name":"web"}"#, 409),
    ("POST /networks/{id}/connect", "/networks/web/connect", r#"{"Container":"up"}"#, 200),
    ("POST /networks/{id}/connect", "/networks/web/connect", r#"{"Container":"up"}"#, 403),
    ("GET /networks/{id}", "/networks/web", "", 200),
    ("GET /containers/{id}/json", "/containers/up/json", "", 200),
    ("POST /networks/{id}/disconnect", "/networks/web/disconnect", r#"{"Container":"up"}"#, 200),
    ("POST /networks/{id}/disconnect", "/networks/web/disconnect", r#"{"Container":"up"}"#, 403),
    ("DELETE /networks/{id}", "/networks/web", "", 204),
    ("DELETE /networks/{id}", "/networks/web", "", 404),
    ("POST /networks/create", "/networks/create", r#"{"Name":"idle"}"#, 201),
    ("POST /networks/prune", "/networks/prune", "", 200),
    ("GET /volumes", "/volumes", "", 200),
    ("POST /volumes/create", "/volumes/create", r#"{"Name":"data"}"#, 201),
    ("POST /volumes/create", "/volumes/create", r#"{"Driver":"nope"}"#, 404),
    ("GET /volumes/{name}", "/volumes/data", "", 200),
    ("GET /volumes/{name}", "/volumes/nope", "", 404),
    ("DELETE /volumes/{name}", "/volumes/data", "", 204),
    ("DELETE /volumes/{name}", "/volumes/data", "", 404),
    ("POST /volumes/prune", "/volumes/prune", "", 200),
    ("POST /build/prune", "/build/prune?all=1", "", 200),
    ("GET /berth/files", "/berth/files", "", 200),
    ("GET /berth/files/uses", "/berth/files/uses", "", 200),
    ("POST /build/cancel", "/build/cancel?id=a", "", 200),
    ("GET /system/df", "/system/df", "", 200),
    ("POST /containers/create", "/containers/create?name=more", r#"{"Image":"busybox"}"#, 201),
    ("POST /containers/create", "/containers/create?name=more", r#"{"Image":"busybox"}"#, 409),
    ("POST /containers/create", "/containers/create", r#"{"Image":"nope"}"#, 404),
    ("POST /containers/create", "/containers/create?name=stock", CLI_CREATE_BODY, 201),
    ("GET /containers/json", "/containers/json?all=1&size=1", "", 200),
    ("GET /containers/{id}/json", "/containers/up/json?size=1", "", 200),
    ("GET /containers/{id}/json", "/containers/down/json", "", 200),
    ("GET /containers/{id}/json", "/containers/stock/json", "", 200),
    ("GET /containers/{id}/json", "/containers/nope/json", "", 404),
    ("GET /containers/{id}/top", "/containers/up/top", "", 200),
    ("GET /containers/{id}/top", "/containers/nope/top", "", 404),
    ("GET /containers/{id}/changes", "/containers/up/changes", "", 200),
    ("GET /containers/{id}/changes", "/containers/down/changes", "", 200),
    ("GET /containers/{id}/changes", "/containers/nope/changes", "", 404),
    ("GET /containers/{id}/stats", "/containers/up/stats?stream=0", "", 200),
    ("GET /containers/{id}/stats", "/containers/nope/stats", "", 404),
    ("GET /containers/{id}/logs", "/containers/up/logs?stdout=1", "", 200),
    ("GET /containers/{id}/logs", "/containers/nope/logs?stdout=1", "", 404),
    ("HEAD /containers/{id}/archive", "/containers/up/archive?path=/etc", "", 200),
    ("HEAD /containers/{id}/archive", "/containers/nope/archive?path=/etc", "", 404),
    ("GET /containers/{id}/archive", "/containers/up/archive?path=/etc", "", 200),
    ("GET /containers/{id}/export", "/containers/up/export", "", 200),
    ("GET /containers/{id}/export", "/containers/nope/export", "", 404),
    ("PUT /containers/{id}/archive", "/containers/up/archive?path=/etc", "x", 200),
    ("PUT /containers/{id}/archive", "/containers/nope/archive?path=/etc", "x", 404),
    ("POST /containers/{id}/resize", "/containers/up/resize?h=1&w=1", "", 200),
    ("POST /containers/{id}/resize", "/containers/nope/resize?h=1&w=1", "", 404),
    ("POST /containers/{id}/update", "/containers/up/update", r#"{"PidsLimit":9}"#, 200),
    ("POST /containers/{id}/update", "/containers/nope/update", "{}", 404),
    ("POST /containers/{id}/pause", "/containers/up/pause", "", 204),
    ("POST /containers/{id}/pause", "/containers/nope/pause", "", 404),
    ("POST /containers/{id}/unpause", "/containers/up/unpause", "", 204),
    ("POST /containers/{id}/unpause", "/containers/nope/unpause", "", 404),
    ("POST /containers/{id}/kill", "/containers/up/kill?signal=HUP", "", 204),
    ("POST /containers/{id}/kill", "/containers/down/kill", "", 409),
    ("POST /containers/{id}/rename", "/containers/more/rename?name=other", "", 204),
    ("POST /containers/{id}/rename", "/containers/nope/rename?name=x1", "", 404),
    ("POST /containers/{id}/stop", "/containers/up/stop", "", 204),
    ("POST /containers/{id}/stop", "/containers/up/stop", "", 304),
    ("POST /containers/{id}/stop", "/containers/nope/stop", "", 404),
    ("POST /containers/{id}/wait", "/containers/up/wait", "", 200),
    ("POST /containers/{id}/start", "/containers/up/start", "", 204),
    ("POST /containers/{id}/start", "/containers/up/start", "", 304),
    ("POST /containers/{id}/start", "/containers/nope/start", "", 404),
    ("POST /containers/{id}/restart", "/containers/up/restart", "", 204),
    ("POST /containers/{id}/restart", "/containers/nope/restart", "", 404),
    ("POST /containers/prune", "/containers/prune", "", 200),
    ("POST /containers/{id}/attach", "/containers/nope/attach?stream=1", "", 404),
    ("GET /containers/{id}/attach/ws", "/containers/nope/attach/ws?stream=1", "", 404),
    ("POST /containers/{id}/exec", "/containers/up/exec", r#"{"Cmd":["sh","-c","x"]}"#, 201),
    ("POST /containers/{id}/exec", "/containers/nope/exec", r#"{"Cmd":["true"]}"#, 404),
    ("POST /exec/{id}/resize", "/exec/EXEC/resize?h=1&w=1", "", 200),
    ("POST /exec/{id}/resize", "/exec/nope/resize?h=1&w=1", "", 404),
    ("POST /exec/{id}/start", "/exec/EXEC/start", r#"{"Detach":true}"#, 200),
    ("POST /exec/{id}/start", "/exec/nope/start", "{}", 404),
    // Inspect the exec only after it has exited. A running exec has a null exit code, as in Docker
    // Engine, which would violate the number type in Docker's API document.
    ("GET /exec/{id}/json", "/exec/EXEC/json", "", 200),
    ("GET /exec/{id}/json", "/exec/nope/json", "", 404),
    ("DELETE /containers/{id}", "/containers/up", "", 409),
    ("DELETE /containers/{id}", "/containers/up?force=1", "", 204),
    ("DELETE /containers/{id}", "/containers/up", "", 404),
    ("GET /swarm", "/swarm", "", 503),
    ("POST /swarm/leave", "/swarm/leave", "", 503),
    ("POST /swarm/init", "/swarm/init", r#"{"Spec":{"Labels":{"a":"b"}}}"#, 200),
    ("POST /swarm/init", "/swarm/init", "{}", 503),
    ("GET /swarm", "/swarm", "", 200),
    ("GET /info", "/info", "", 200),
    ("GET /nodes", "/nodes", "", 200),
    ("GET /nodes/{id}", "/nodes/host-1", "", 200),
    ("GET /nodes/{id}", "/nodes/nope", "", 404),
    ("POST /networks/create", "/networks/create", r#"{"Name":"mesh","Driver":"overlay"}"#, 201),
    ("POST /services/create", "/services/create", SERVICE, 201),
    ("POST /services/create", "/services/create", SERVICE, 409),
    ("POST /services/{id}/update", "/services/api/update?version=VERSION", SERVICE, 200),
    ("POST /services/{id}/update", "/services/api/update?version=VERSION", SERVICE, 409),
    ("GET /services", "/services?status=true", "", 200),
    ("GET /services/{id}", "/services/api?insertDefaults=true", "", 200),
    ("GET /services/{id}", "/services/nope", "", 404),
    ("GET /services/{id}/logs", "/services/api/logs?stdout=1", "", 200),
    ("GET /tasks", "/tasks", "", 200),
    ("GET /tasks/{id}", "/tasks/TASK", "", 200),
    ("GET /tasks/{id}/logs", "/tasks/TASK/logs?stdout=1", "", 200),
    ("DELETE /services/{id}", "/services/api", "", 200),
    ("DELETE /services/{id}", "/services/api", "", 404),
    ("GET /tasks/{id}", "/tasks/TASK", "", 404),
    ("POST /swarm/leave", "/swarm/leave?force=1", "", 200),
    ("POST /secrets/create", "/secrets/create", FILE, 201),
    ("POST /secrets/create", "/secrets/create", FILE, 409),
    ("GET /secrets", "/secrets", "", 200),
    ("GET /secrets/{id}", "/secrets/file", "", 200),
    ("POST /secrets/{id}/update", "/secrets/file/update?version=VERSION", FILE, 200),
    ("DELETE /secrets/{id}", "/secrets/file", "", 204),
    ("DELETE /secrets/{id}", "/secrets/file", "", 404),
    ("GET /secrets/{id}", "/secrets/file", "", 404),
    ("POST /configs/create", "/configs/create", FILE, 201),
    ("POST /configs/create", "/configs/create", FILE, 409),
    ("GET /configs", "/configs", "", 200),
    ("GET /configs/{id}", "/configs/file", "", 200),
    ("POST /configs/{id}/update", "/configs/file/update?version=VERSION", FILE, 200),
    ("DELETE /configs/{id}", "/configs/file", "", 204),
    ("DELETE /configs/{id}", "/configs/file", "", 404),
    ("GET /configs/{id}", "/configs/file", "", 404),
    // This call comes last, so that its response contains the events of all earlier calls.
    ("GET /events", "/events?since=0&until=NOW", "", 200),
];

const TWO_LIMITS: &str =
    r#"{"Image":"busybox","HostConfig":{"NanoCpus":1000000000,"CpuQuota":50000}}"#;
const RESTART_WITH_AUTO_REMOVE: &str =
    r#"{"Image":"busybox","HostConfig":{"AutoRemove":true,"RestartPolicy":{"Name":"always"}}}"#;

/// Calls on existing objects, with invalid or unsupported values.
pub const INVALID_CALLS: &[Call] = &[
    ("GET /images/json", "/images/json?BAD", "", 400),
    ("GET /images/{name}/json", "/images/busybox/json?platform=linux/arm64", "", 404),
    ("GET /images/{name}/json", "/images/busybox/json?platform=%7B", "", 400),
    ("GET /images/{name}/json", "/images/busybox/json?manifests=1&platform=linux", "", 400),
    ("GET /images/{name}/history", "/images/busybox/history?platform=linux/arm64", "", 404),
    ("GET /images/{name}/get", "/images/busybox/get?platform=linux/arm64", "", 404),
    ("GET /images/get", "/images/get", "", 400),
    ("POST /images/load", "/images/load?platform=linux/arm64", "", 400),
    ("POST /images/create", "/images/create", "", 400),
    ("POST /images/create", "/images/create?fromImage=played&platform=windows", "", 400),
    ("POST /images/{name}/tag", "/images/busybox/tag?repo=Again", "", 400),
    ("POST /images/{name}/push", "/images/busybox/push?platform=linux/arm64", "", 404),
    ("DELETE /images/{name}", "/images/busybox?platforms=linux/arm64", "", 404),
    ("GET /images/search", "/images/search?term=busybox&limit=101", "", 400),
    ("GET /images/search", "/images/search?term=busybox&limit=x", "", 400),
    ("POST /images/prune", "/images/prune?BAD", "", 400),
    ("POST /auth", "/auth", "{", 400),
    ("POST /commit", "/commit?container=up", "{", 400),
    ("POST /commit", "/commit?container=up", "7", 400),
    ("POST /commit", "/commit?container=up", r#"{"Cmd":7}"#, 400),
    ("GET /networks", "/networks?BAD", "", 400),
    ("GET /networks/{id}", "/networks/bridge?scope=frob", "", 404),
    ("POST /networks/prune", "/networks/prune?BAD", "", 400),
    ("POST /networks/create", "/networks/create", "{", 400),
    ("POST /networks/create", "/networks/create", r#"{"Name":"bridge"}"#, 403),
    ("POST /networks/{id}/connect", "/networks/bridge/connect", "{", 400),
    ("POST /networks/{id}/connect", "/networks/bridge/connect", r#"{"Container":"nope"}"#, 404),
    ("POST /networks/{id}/disconnect", "/networks/bridge/disconnect", "{", 400),
    ("DELETE /networks/{id}", "/networks/bridge", "", 403),
    ("GET /volumes", "/volumes?BAD", "", 400),
    ("POST /volumes/create", "/volumes/create", "{", 400),
    ("POST /volumes/prune", "/volumes/prune?BAD", "", 400),
    ("POST /build/prune", "/build/prune?BAD", "", 400),
    ("POST /build/prune", "/build/prune?keep-storage=x", "", 400),
    ("POST /grpc", "/grpc", "", 426),
    ("POST /berth/files", "/berth/files", "", 400),
    ("POST /berth/pods/{id}/engine", "/berth/pods/absent/engine", "", 404),
    ("POST /session", "/session", "", 426),
    ("POST /build", "/build?t=A", "", 400),
    ("GET /berth/files", "/berth/files?path=relative", "", 400),
    ("GET /berth/files/archive", "/berth/files/archive?path=/a/../b", "", 400),
    ("POST /berth/files/move", "/berth/files/move?path=/a", "", 400),
    ("DELETE /berth/files", "/berth/files?path=/", "", 400),
    ("GET /system/df", "/system/df?type=frob", "", 400),
    ("GET /events", "/events?BAD", "", 400),
    ("GET /events", "/events?since=x", "", 400),
    ("GET /events", "/events?since=2&until=1", "", 400),
    ("POST /containers/create", "/containers/create", "{", 400),
    ("POST /containers/create", "/containers/create", r#"{"Image":7}"#, 400),
    ("POST /containers/create", "/containers/create", TWO_LIMITS, 400),
    ("POST /containers/create", "/containers/create", RESTART_WITH_AUTO_REMOVE, 400),
    ("POST /containers/create", "/containers/create?name=a%20b", r#"{"Image":"busybox"}"#, 400),
    ("GET /containers/json", "/containers/json?BAD", "", 400),
    ("GET /containers/json", "/containers/json?limit=x", "", 400),
    ("GET /containers/{id}/top", "/containers/up/top?ps_args=--invalid", "", 500),
    ("GET /containers/{id}/logs", "/containers/up/logs", "", 400),
    ("GET /containers/{id}/logs", "/containers/up/logs?stdout=1&since=x", "", 400),
    ("HEAD /containers/{id}/archive", "/containers/up/archive", "", 400),
    ("GET /containers/{id}/archive", "/containers/up/archive", "", 400),
    ("PUT /containers/{id}/archive", "/containers/up/archive", "x", 400),
    ("POST /containers/{id}/resize", "/containers/up/resize?h=x&w=1", "", 400),
    ("POST /containers/{id}/resize", "/containers/up/resize?h=1", "", 400),
    ("POST /containers/{id}/update", "/containers/up/update", "{", 400),
    ("POST /containers/{id}/update", "/containers/up/update", r#"{"Memory":"x"}"#, 400),
    ("POST /containers/{id}/kill", "/containers/up/kill?signal=FROB", "", 400),
    ("POST /containers/{id}/rename", "/containers/up/rename?name=a%20b", "", 400),
    ("POST /containers/{id}/stop", "/containers/up/stop?t=x", "", 400),
    ("POST /containers/{id}/stop", "/containers/up/stop?signal=FROB", "", 400),
    ("POST /containers/{id}/restart", "/containers/up/restart?t=x", "", 400),
    ("POST /containers/{id}/start", "/containers/down/start", r#"{"Binds":["a:/a"]}"#, 400),
    ("POST /containers/{id}/wait", "/containers/up/wait?condition=frob", "", 400),
    ("POST /containers/prune", "/containers/prune?BAD", "", 400),
    ("POST /containers/{id}/attach", "/containers/up/attach?detachKeys=ctrl-frob", "", 400),
    ("GET /containers/{id}/attach/ws", "/containers/up/attach/ws?detachKeys=ctrl-frob", "", 400),
    ("POST /containers/{id}/exec", "/containers/up/exec", "{", 400),
    ("POST /containers/{id}/exec", "/containers/up/exec", r#"{"Cmd":[]}"#, 400),
    ("POST /containers/{id}/exec", "/containers/up/exec", r#"{"Cmd":["x"],"Tty":"x"}"#, 400),
    ("POST /exec/{id}/start", "/exec/any/start", r#"{"Detach":7}"#, 400),
    ("POST /exec/{id}/resize", "/exec/any/resize?h=x&w=1", "", 400),
    ("POST /swarm/init", "/swarm/init", r#"{"AutoLockManagers":true}"#, 400),
    ("POST /swarm/init", "/swarm/init", r#"{"DefaultAddrPool":["10.0.0.0/8"]}"#, 400),
    ("GET /secrets", "/secrets?BAD", "", 400),
    ("POST /secrets/create", "/secrets/create", r#"{"Name":"file","Data":"?"}"#, 400),
    ("POST /secrets/{id}/update", "/secrets/any/update?version=x", "{}", 400),
    ("GET /configs", "/configs?BAD", "", 400),
    ("POST /configs/create", "/configs/create", r#"{"Name":"file","Data":"?"}"#, 400),
    ("POST /configs/{id}/update", "/configs/any/update?version=x", "{}", 400),
    ("POST /secrets/create", "/secrets/create", r#"{"Data":"eA==","Driver":{"Name":"d"}}"#, 400),
    // The remaining calls need swarm mode.
    ("POST /swarm/init", "/swarm/init", "{}", 200),
    ("GET /nodes", "/nodes?BAD", "", 400),
    ("GET /services", "/services?BAD", "", 400),
    ("POST /services/create", "/services/create", "[]", 400),
    ("POST /services/create", "/services/create", r#"{"Name":7}"#, 400),
    ("POST /services/{id}/update", "/services/any/update?version=x", "{}", 400),
    ("GET /services/{id}/logs", "/services/any/logs?stdout=1", "", 404),
    ("GET /tasks", "/tasks?BAD", "", 400),
    ("GET /tasks/{id}/logs", "/tasks/up/logs?stdout=1", "", 404),
];

/// Returns a create body with many options set, so that inspect returns many fields.
fn many_options() -> Value {
    json!({"HostConfig": {
        "Binds": ["kept:/kept"],
        "CapAdd": ["NET_ADMIN"],
        "CpuShares": 512,
        "CpusetCpus": "0-1",
        "DnsOptions": ["ndots:1"],
        "GroupAdd": ["5"],
        "Init": true,
        "LogConfig": {"Type": "json-file", "Config": {"max-size": "1m"}},
        "Memory": 256 << 20,
        "MemoryReservation": 64 << 20,
        "MemorySwappiness": 10,
        "NanoCpus": 1_500_000_000,
        "OomScoreAdj": 5,
        "PidsLimit": 50,
        "PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]},
        "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3},
        "SecurityOpt": ["no-new-privileges"],
        "ShmSize": 1 << 20,
        "StorageOpt": {"size": "1G"},
        "Sysctls": {"net.core.somaxconn": "10"},
        "Tmpfs": {"/run": "size=1m"},
        "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}],
    }})
}

/// Creates the containers `up` and `down`, then sends `calls` in order. Every response must have
/// the expected status, and every error must have a message. `validate` receives the operation and
/// the response, and returns any other defect.
pub async fn check(
    cell: &Cell,
    calls: &[Call],
    validate: impl Fn(&str, &http::Response) -> Option<String>,
) {
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SERVICES).await;
    cell.load_busybox().await;
    let store = StorePlace::Datastore { datastore: node::SHARED, folder: "main".to_owned() };
    cell.set_store(DEFAULT_STORE, store).await;
    let health = json!({"Healthcheck": {"Test": ["CMD", "true"]}, "ExposedPorts": {"80/tcp": {}}});
    cell.created("up", &["well"], health).await;
    cell.created("down", &["sleep"], many_options()).await;
    cell.post("/containers/up/start").await;
    let (mut failures, mut exec) = (Vec::new(), String::new());
    let (mut task, mut version) = (String::new(), String::new());
    for call in calls {
        let (operation, path, body, status) = *call;
        let now = cell.scheduler.watch().borrow().time().0 / 1000 + 1;
        let path = path.replace("EXEC", &exec).replace("NOW", &now.to_string());
        let path = path.replace("TASK", &task).replace("VERSION", &version);
        let path = format!("/v1.50{}", path.replace("BAD", BAD_FILTER));
        let method = operation.split_once(' ').unwrap().0;
        let headers = [("content-type", "application/json")];
        let answer = http::request(cell.docker, method, &path, &headers, body).await;
        if answer.status != status {
            failures.push(format!("{call:?}: {} {}", answer.status, answer.text()));
        } else if status >= 400 && method != "HEAD" && answer.message().is_empty() {
            failures.push(format!("{call:?}: an error without a message"));
        } else if let Some(validate) = validate(operation, &answer) {
            failures.push(format!("{call:?}: {validate}"));
        } else if operation == "POST /containers/{id}/exec" && status == 201 {
            exec = answer.json()["Id"].as_str().unwrap().to_owned();
        } else if operation == "POST /services/create" && status == 201 {
            let id = answer.json()["ID"].as_str().unwrap().parse().unwrap();
            cell.until(|fleet| fleet.ready_replicas(id) == 1).await;
            let fleet = cell.fleet();
            task = fleet.tasks_of(id).next().unwrap().id.to_string();
            version = fleet.service(id).unwrap().version().to_string();
        } else if body == FILE && status == 201 {
            let id = answer.json()["ID"].as_str().unwrap().parse().unwrap();
            version = cell.fleet().secret(id).unwrap().meta.modified.to_string();
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
