//! Starts an endpoint's builder on demand.
//!
//! The builder is created and started like a client's container, so quota, placement and the
//! registry allow-list apply. A fixed container name keeps the builder unique across concurrent
//! requests and replicas. An idle builder exits and is then removed, but its cache volume remains.

use super::engine::{Engine, SOCKET, query};
use super::images;
use crate::docker::call::{Call, View};
use crate::docker::containers::{create, logs, run};
use crate::docker::error::DockerError;
use crate::outcome;
use berth_model::builder::{
    BUILDER_LABEL, BUILDER_NAME, BuilderSettings, CACHE_VOLUME, PREPARE_ENGINE,
};
use berth_model::{ContainerId, VmState};
use http_body_util::BodyExt as _;
use hyper::{Method, StatusCode};
use serde_json::json;
use std::time::Duration;

const IDLE_SECONDS: u32 = 120;
const CACHE_CAPACITY: &str = "10GB";
/// Timeout for each step of starting the builder, except the image pull.
const STEP_DEADLINE: Duration = Duration::from_secs(300);
const LOG_DEADLINE: Duration = Duration::from_secs(5);
const LOG_MAX: usize = 16 << 10;
/// Maximum number of iterations of the loop that starts the builder. A start takes two or three
/// iterations, or twice as many if the previous builder is still exiting.
const STEPS_MAX: usize = 12;

/// Shell script that runs Docker Engine in the builder and stops it when idle. Every connection
/// first updates the socket's modification time. The idle watcher renames the socket before its
/// final check, so a client either keeps this builder alive or fails to connect and starts a new
/// builder.
///
/// The script starts containerd itself, because dockerd would allow it only 15 seconds to start,
/// too little on a busy host under TCG. One NAT rule replaces the engine's iptables rules, which
/// take half of its start time. The bridge uses an address range reserved for benchmarks, so it
/// does not overlap a network of the endpoint.
const RUN_ENGINE: &str = r#"
is_idle() { [ $(($(date +%s) - $(stat -c %Y $1))) -ge $idle ]; }
while sleep 5; do
  [ -S $socket ] || continue
  [ $(grep -c $socket /proc/net/unix) -le 1 ] || touch $socket
  is_idle $socket || continue
  mv $socket $socket.idle
  if is_idle $socket.idle; then kill $$; break; fi
  mv $socket.idle $socket
done &
printf '%s\n' 'version = 2' 'disabled_plugins = ["io.containerd.grpc.v1.cri"]' >/run/containerd.toml
containerd --config=/run/containerd.toml --log-level=error &
keep=$(($(stat -f -c '%b * %S' /var/lib/docker) / 2))
echo '{"builder": {"gc": {"enabled": true, "defaultKeepStorage": "'$keep'"}}}' >/run/engine.json
iptables -t nat -A POSTROUTING -s 198.19.255.0/24 -j MASQUERADE &
exec dockerd --host=unix://$socket --config-file=/run/engine.json --storage-driver=overlay2 \
  --containerd=/run/containerd/containerd.sock \
  --bip=198.19.255.1/24 --iptables=false --ip6tables=false --mtu=$mtu --log-level=error
"#;

/// Starts the builder if necessary, and waits until its Docker Engine responds.
pub async fn start(call: &Call) -> Result<Engine, DockerError> {
    let call = call.internal();
    // Start the builder VM in a separate task, so that a client disconnect cannot leave the VM
    // created but never started.
    let started = tokio::spawn(async move { bring_up(&call).await }).await;
    let started = started.map_err(|error| DockerError::internal(error.to_string()))?;
    started.map_err(|error| {
        // Report a 404 from starting the builder as 500, because Docker clients would take a 404 to
        // mean that the build route is unsupported.
        let is_missing = error.status == StatusCode::NOT_FOUND;
        let status = if is_missing { StatusCode::INTERNAL_SERVER_ERROR } else { error.status };
        DockerError::new(status, format!("cannot start the builder: {error}"))
    })
}

async fn bring_up(call: &Call) -> Result<Engine, DockerError> {
    for _ in 0..STEPS_MAX {
        let view = call.view().await?;
        let Some(vm) = view.fleet.container_named(view.endpoint, BUILDER_NAME) else {
            create(call, &view).await?;
            continue;
        };
        if !vm.is_builder() {
            return Err(DockerError::conflict(format!(
                "a container has its name, {BUILDER_NAME}; rename or remove that container"
            )));
        }
        if matches!(vm.state, VmState::Created) {
            return boot(call, vm.id).await;
        }
        if matches!(vm.state, VmState::Running { .. })
            && let Some(engine) = Engine::reserve(call, vm).await?
            && ping(&engine).await.is_ok()
        {
            return Ok(engine);
        }
        await_change(call, vm.id, &vm.state).await?;
    }
    Err(DockerError::unavailable("it keeps stopping; see `berth get events`"))
}

async fn create(call: &Call, view: &View) -> Result<(), DockerError> {
    crate::docker::files::check_level(view)?;
    let endpoint = view.fleet.endpoint(view.endpoint);
    let endpoint = endpoint.ok_or_else(|| DockerError::unavailable("the endpoint was deleted"))?;
    let BuilderSettings { image, cpu, memory } = endpoint.builder();
    if view.image(&image).is_err() {
        images::pull(call, &image, None).await.map_err(|error| {
            DockerError::internal(format!(
                "cannot pull its image {image}: {error}; load that image, or ask an admin to run \
                 `berth endpoint set {} --builder-image IMAGE`",
                endpoint.name
            ))
        })?;
    }
    let mut cache = json!({"Type": "volume", "Source": CACHE_VOLUME, "Target": "/var/lib/docker"});
    if view.fleet.volume_named(view.endpoint, CACHE_VOLUME).is_none() {
        cache["VolumeOptions"] = json!({"DriverConfig": {"Options": {"Capacity": CACHE_CAPACITY}}});
    }
    let script = format!("{PREPARE_ENGINE}socket={SOCKET} idle={IDLE_SECONDS}{RUN_ENGINE}");
    let body = json!({
        "Image": image,
        "User": "0",
        "Entrypoint": ["sh", "-c", script],
        "Labels": {BUILDER_LABEL: "true"},
        "StopTimeout": 30,
        "HostConfig": {
            "AutoRemove": true,
            "Privileged": true,
            "NanoCpus": cpu.0.saturating_mul(1_000_000),
            "Memory": memory.0,
            "Mounts": [cache],
            "Tmpfs": {"/run": "exec,dev,suid"},
        },
    });
    let request =
        call.request_to("POST /containers/create", "", &query([("name", BUILDER_NAME)]))?;
    match create::create(request.with_json(&body)).await {
        // A concurrent request created the builder first.
        Err(_) if call.newest().container_named(view.endpoint, BUILDER_NAME).is_some() => Ok(()),
        created => created.map(drop),
    }
}

async fn boot(call: &Call, id: ContainerId) -> Result<Engine, DockerError> {
    let name = id.to_string();
    run::start(call.request_to("POST /containers/{id}/start", &name, "")?).await?;
    // Open the builder's log before the ping, because a builder that fails is removed together with
    // its log.
    let log = call.request_to("GET /containers/{id}/logs", &name, "follow=1&stderr=1")?;
    let log = logs::logs(log).await;
    let reserved = match call.newest().container(id) {
        Some(vm) => Engine::reserve(call, vm).await?,
        None => None,
    };
    // If the builder has already stopped, the ping fails and the log shows the reason.
    let engine = reserved.unwrap_or_else(|| Engine::of(call, id));
    let Err(error) = ping(&engine).await else {
        images::prune_old(&engine).await;
        return Ok(engine);
    };
    let mut frames = Vec::new();
    if let Ok(mut log) = log {
        while frames.len() < LOG_MAX
            && let Ok(Some(Ok(frame))) = tokio::time::timeout(LOG_DEADLINE, log.frame()).await
        {
            frames.extend(frame.into_data().unwrap_or_default());
        }
    }
    Err(DockerError::internal(format!(
        "its Docker Engine did not start: {}; the builder image needs dockerd and sh",
        last_line(&frames).unwrap_or(error.message)
    )))
}

/// Returns the last line of a log in Docker's multiplexed stream format.
fn last_line(mut frames: &[u8]) -> Option<String> {
    let mut text = Vec::new();
    while let Some((&[_, _, _, _, length @ ..], rest)) = frames.split_first_chunk::<8>() {
        let (data, rest) = rest.split_at((u32::from_be_bytes(length) as usize).min(rest.len()));
        text.extend(data);
        frames = rest;
    }
    String::from_utf8_lossy(&text).trim().lines().next_back().map(str::to_owned)
}

async fn ping(engine: &Engine) -> Result<(), DockerError> {
    let answer = tokio::time::timeout(STEP_DEADLINE, engine.json(Method::HEAD, "/_ping")).await;
    answer.map_err(|_| timed_out())?.map(drop)
}

/// Waits for a state change of a builder that is exiting or is being started by another request.
async fn await_change(call: &Call, id: ContainerId, state: &VmState) -> Result<(), DockerError> {
    let mut fleets = call.docker.scheduler.watch();
    let changed = outcome::settled(&mut fleets, 0, |fleet| {
        fleet.container(id).is_none_or(|vm| vm.state != *state).then_some(())
    });
    Ok(tokio::time::timeout(STEP_DEADLINE, changed).await.map_err(|_| timed_out())??)
}

fn timed_out() -> DockerError {
    DockerError::unavailable(format!(
        "no answer in {} seconds; see `berth describe vm {BUILDER_NAME}`",
        STEP_DEADLINE.as_secs()
    ))
}
