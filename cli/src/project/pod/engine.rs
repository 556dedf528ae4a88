//! The container of a pod, and the shell scripts that run the Docker Engine in it.

use crate::project::docker;
use anyhow::Result;
use berth_model::builder::{ENGINE_IMAGE, PREPARE_ENGINE, UNPINNED_ENGINE_IMAGE};
use berth_model::pod::{ENGINE_SOCKET, POD_LABEL};
use std::process::Command;

/// The engine's directory, where the pod's volume is mounted.
pub const DATA: &str = "/var/lib/docker";

/// Starts containerd. dockerd would give it only 15 seconds to start, too little on a busy host
/// under TCG. containerd's root directory is the one dockerd would choose, so containerd's data is
/// on the pod's volume.
const CONTAINERD: &str = r#"
printf '%s\n' 'version = 2' 'disabled_plugins = ["io.containerd.grpc.v1.cri"]' >/run/containerd.toml
containerd --config=/run/containerd.toml --root=/var/lib/docker/containerd/daemon &
dockerd="dockerd --host=unix:///var/run/docker.sock --mtu=$mtu"
dockerd="$dockerd --containerd=/run/containerd/containerd.sock"
"#;

const WITH_TLS: &str = r#"
tls=/var/lib/docker/tls
ln -s /var/run/docker.sock $socket
exec $dockerd --host=tcp://0.0.0.0:2376 --tlsverify \
  --tlscacert=$tls/ca.pem --tlscert=$tls/cert.pem --tlskey=$tls/key.pem
"#;

/// Starts the engine, and then the containers that ran when the pod stopped or failed, as HA does
/// for container VMs. The containers of `compose run` are left out. Several rounds let a container follow the container whose namespace it joins.
///
/// After a restore into another directory, those containers mount the former one, so it becomes a link.
/// With `overlay2`, an image has the same ID as on the endpoint.
const FOR_PROJECT: &str = r#"
set +e
directories=/var/lib/docker/berth-directories
if [ -n "$PROJECT_DIRECTORY" ]; then
  grep -qsxF "$PROJECT_DIRECTORY" $directories || echo "$PROJECT_DIRECTORY" >>$directories
  while read -r old; do
    [ -e "$old" ] || { mkdir -p "${old%/*}/" && ln -s "$PROJECT_DIRECTORY" "$old"; }
  done <$directories
fi
list=/var/lib/docker/berth-running
record() {
  for file in $(grep -ls '"State":{"Running":true' /var/lib/docker/containers/*/config.v2.json); do
    grep -q '"com.docker.compose.oneoff":"True"' $file || echo $file | cut -d/ -f6
  done >>$list
  sync $list
}
record
$dockerd --storage-driver=overlay2 &
engine=$!
trap 'record; kill $engine' TERM
(
  if [ -s $list ] && command -v docker >/dev/null; then
    until [ -S /var/run/docker.sock ] && docker version >/dev/null 2>&1; do sleep 1; done
    waiting=$(sort -u $list)
    for round in 1 2 3; do
      [ -z "$waiting" ] || started=$(docker start $waiting)
      waiting=$(for id in $waiting; do echo "$started" | grep -q $id || echo $id; done)
    done
  fi
  kill -0 $engine && rm -f $list
  ln -s /var/run/docker.sock $socket
) &
while kill -0 $engine 2>/dev/null; do wait $engine; done
"#;

pub fn volume_of(pod: &str) -> String {
    format!("{pod}-data")
}

/// Returns the pinned image, unless the endpoint has only the unpinned one. Such an endpoint may
/// reach no registry.
pub fn default_image() -> &'static str {
    let has = |image| docker::run(["image", "inspect", image]).is_ok();
    if !has(ENGINE_IMAGE) && has(UNPINNED_ENGINE_IMAGE) {
        UNPINNED_ENGINE_IMAGE
    } else {
        ENGINE_IMAGE
    }
}

/// Returns the script of a pod whose engine has a TLS port.
pub fn with_tls() -> String {
    format!("{PREPARE_ENGINE}socket={ENGINE_SOCKET}{CONTAINERD}{WITH_TLS}")
}

/// Returns the script of a Compose project's pod. `setup` runs before the engine starts.
pub fn for_project(setup: &str) -> String {
    format!("{PREPARE_ENGINE}{setup}socket={ENGINE_SOCKET}{CONTAINERD}{FOR_PROJECT}")
}

/// Creates the pod's container, with further `options` of `docker create`.
pub fn create(name: &str, image: &str, options: Vec<String>, script: &str) -> Result<()> {
    // The init process reaps the shims of the engine's containers.
    let fixed = "create --privileged --init --restart=unless-stopped --stop-timeout=60 \
                 --entrypoint=sh --tmpfs=/run:exec,dev,suid";
    let own = [
        format!("--name={name}"),
        format!("--label={POD_LABEL}={name}"),
        format!("--volume={}:{DATA}", volume_of(name)),
    ];
    let command = ["--", image, "-c", script].map(str::to_owned);
    docker::run(fixed.split(' ').map(str::to_owned).chain(own).chain(options).chain(command))
        .map(drop)
}

/// Waits until the engine of a running pod answers.
pub fn await_ready(name: &str) -> Result<()> {
    docker::get(Some(name), "/version", &[]).map(drop)
}

/// Prints the engine's last log lines. `dockerd` logs to stderr, so `docker logs` prints them to
/// stderr too.
pub fn show_log(name: &str) {
    // The log only adds to an error that the caller reports.
    drop(Command::new("docker").args(["logs", "--tail=10", name]).status());
}
