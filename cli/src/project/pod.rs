//! `berth pod`: a Docker Engine in a privileged container VM, with a Docker context for it.
//!
//! Each pod has its own certificate authority, whose key is discarded. The pod's TLS keys are
//! copied in with `docker cp`, which keeps them out of the cell's Raft log.

use super::docker;
use crate::setup::context::{DockerContext, parse_name};
use crate::verbs::output;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::{clock, progress};
use berth_model::builder::PREPARE_ENGINE;
use berth_wire::pki::Authority;
use berth_wire::tls::{Identity, Role};
use std::time::Duration;

const LABEL: &str = "berth-pod";
const DATA: &str = "/var/lib/docker";
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const READY_POLL: Duration = Duration::from_millis(500);

/// Shell script that runs Docker Engine in the pod.
///
/// The script starts containerd itself, because dockerd would give containerd only 15 seconds to
/// start, too little on a busy host under TCG. containerd's root directory is the one dockerd would
/// choose, so containerd's data is on the pod's volume.
const START: &str = "tls=/var/lib/docker/tls
printf '%s\\n' 'version = 2' 'disabled_plugins = [\"io.containerd.grpc.v1.cri\"]' \
    >/run/containerd.toml
containerd --config=/run/containerd.toml --root=/var/lib/docker/containerd/daemon &
exec dockerd --host=unix:///var/run/docker.sock --host=tcp://0.0.0.0:2376 --mtu=$mtu --tlsverify \
    --containerd=/run/containerd/containerd.sock \
    --tlscacert=$tls/ca.pem --tlscert=$tls/cert.pem --tlskey=$tls/key.pem";

/// Create and remove pods: Docker hosts that each run in one container VM.
///
/// These commands use the endpoint and the credential of the `docker` client.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Run a Docker Engine in a container VM, and write a Docker context for it.
    ///
    /// The endpoint must allow privileged containers. The container, the context and the volume
    /// NAME-data are named after the pod.
    #[command(after_help = "Examples:\n  \
        berth pod create shop\n  \
        berth pod create shop --memory 4g --cpus 2 --publish 8080:80")]
    Create(Create),
    /// Remove a pod's container and Docker context.
    #[command(after_help = "Examples:\n  berth pod rm shop --volume")]
    Rm {
        /// Name of the pod.
        #[arg(value_parser = parse_name)]
        name: String,
        /// Also remove its volume, with all its images, containers and volumes.
        #[arg(long)]
        volume: bool,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Create {
    /// Name of the pod.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Image that has `dockerd` and `sh`.
    #[arg(long, default_value = "docker:dind")]
    image: String,
    /// Number of CPUs.
    #[arg(long, default_value = "1")]
    cpus: String,
    /// Memory for the engine and all its containers.
    #[arg(long, default_value = "1g")]
    memory: String,
    /// Size of a new volume for images, containers and volumes.
    #[arg(long, value_name = "SIZE", default_value = "8GB")]
    capacity: String,
    /// Host port of the engine's API [default: a free one].
    #[arg(long)]
    port: Option<u16>,
    /// Name or address of any host of the cell [default: that of the Docker endpoint].
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Publish another port of the pod, as `docker run -p` does (repeatable).
    #[arg(long, short, value_name = "PORTS")]
    publish: Vec<String>,
}

pub fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Create(pod) => create(&pod),
        Verb::Rm { name, volume } => {
            remove(&name)?;
            match volume {
                true => drop(docker::run(["volume", "rm", &format!("{name}-data")])?),
                false => progress::line(&format!(
                    "volume {name}-data is kept for the next pod of this name"
                )),
            }
            output::line(name.as_str())
        }
    }
}

fn create(pod: &Create) -> Result<()> {
    let (name, volume) = (pod.name.as_str(), format!("{}-data", pod.name));
    let is_taken = docker::run(["context", "ls", "-q"])?.lines().any(|it| it == name);
    ensure!(!is_taken, "there is a Docker context {name} already; choose another name");
    let is_taken = docker::run(["container", "inspect", name]).is_ok();
    ensure!(!is_taken, "there is a container {name} already; choose another name");
    let (address, free_port) = probe(pod)?;
    let is_new = docker::run(["volume", "inspect", &volume]).is_err();
    if is_new {
        docker::run(["volume", "create", &format!("--opt=Capacity={}", pod.capacity), &volume])?;
    }
    let port = pod.port.unwrap_or(free_port);
    if let Err(error) = start(pod, &volume, &address, port) {
        // Ignore cleanup errors so that the original error is reported. Keep a volume left by an
        // earlier pod.
        let _ = remove(name);
        if is_new {
            let _ = docker::run(["volume", "rm", &volume]);
        }
        return Err(error.context(format!("pod {name} was not created")));
    }
    progress::line(&format!("pod {name} is ready; use it with `docker --context {name} ps`"));
    output::line(name)
}

/// Runs the image once to check that it has `dockerd` and that the endpoint allows privileged
/// containers. Returns the host address and a free port. The pod needs a fixed port, because a
/// dynamic port would change at each start.
fn probe(pod: &Create) -> Result<(String, u16)> {
    progress::line(&format!("checking the image {}", pod.image));
    let options = ["run", "-d", "--rm", "--privileged", "-m=128m", "-p=2376", "--entrypoint=sleep"];
    let id = docker::run(options.into_iter().chain(["--", &pod.image, "600"]))?;
    let published = docker::run(["port", &id, "2376"]);
    let has_engine = docker::run(["exec", &id, "sh", "-c", "command -v dockerd"]).is_ok();
    docker::run(["rm", "-fv", &id])?;
    ensure!(has_engine, "the image {} has no dockerd; choose another --image", pod.image);
    let published = published?;
    let port = published.rsplit(':').next().and_then(|port| port.parse().ok());
    let port = port.with_context(|| format!("cannot read the published port {published}"))?;
    if let Some(address) = &pod.address {
        return Ok((address.clone(), port));
    }
    let url = docker::run(["context", "inspect", "-f", "{{.Endpoints.docker.Host}}"])?;
    let url = reqwest::Url::parse(&url).ok();
    let host = url.as_ref().and_then(|url| url.host_str()).unwrap_or("127.0.0.1");
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}

fn start(pod: &Create, volume: &str, address: &str, port: u16) -> Result<()> {
    let name = pod.name.as_str();
    let directory = tempfile::tempdir()?;
    let authority = Authority::create("pod", &directory.path().join("ca"))?;
    let issue = |role, names: &[&str]| {
        let (certificate, key) = authority.issue(&Identity::new("pod", role, "docker"), names)?;
        let ca = authority.certificate_pem().to_owned();
        anyhow::Ok(vec![("ca.pem", ca), ("cert.pem", certificate), ("key.pem", key)])
    };
    let mut keys = tar::Builder::new(Vec::new());
    for (file, text) in issue(Role::Node, &[address])? {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        keys.append_data(&mut header, format!("tls/{file}"), text.as_bytes())?;
    }
    let fixed = "create --privileged --restart=unless-stopped --stop-timeout=30 --entrypoint=sh \
                 --tmpfs=/run:exec,dev,suid";
    let mut arguments: Vec<String> = fixed.split(' ').map(str::to_owned).collect();
    arguments.extend([
        format!("--name={name}"),
        format!("--label={LABEL}={name}"),
        format!("--cpus={}", pod.cpus),
        format!("--memory={}", pod.memory),
        format!("--volume={volume}:{DATA}"),
        format!("--publish={port}:2376"),
    ]);
    arguments.extend(pod.publish.iter().map(|ports| format!("--publish={ports}")));
    let script = format!("{PREPARE_ENGINE}{START}");
    arguments.extend(["--", &pod.image, "-c", &script].map(str::to_owned));
    docker::run(arguments)?;
    docker::run_with_input(["cp", "-", &format!("{name}:{DATA}")], &keys.into_inner()?)?;
    progress::line("starting the engine");
    docker::run(["start", name])?;
    let host = if address.contains(':') {
        format!("[{address}]:{port}")
    } else {
        format!("{address}:{port}")
    };
    let context = DockerContext::new(name.to_owned(), "pod", &host, issue(Role::Client, &[])?);
    context.store_in(&docker::config_directory()?)?;
    await_engine(name, &host)
}

fn await_engine(name: &str, host: &str) -> Result<()> {
    let deadline = clock::now() + READY_TIMEOUT;
    let timer = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    while let Err(error) = docker::run(["--context", name, "version"]) {
        if docker::run(["inspect", "-f", "{{.State.Status}} {{.RestartCount}}", name])?
            != "running 0"
        {
            // Show the engine's last log lines. `dockerd` logs to stderr, so `docker logs` prints
            // them to stderr too.
            let _ = std::process::Command::new("docker").args(["logs", "--tail=10", name]).status();
            bail!("dockerd exited");
        }
        if clock::now() >= deadline {
            return Err(
                error.context(format!("no engine answers at {host}; name a host with --address"))
            );
        }
        timer.block_on(async { tokio::time::sleep(READY_POLL).await });
    }
    Ok(())
}

fn remove(name: &str) -> Result<()> {
    let format = format!("{{{{index .Config.Labels \"{LABEL}\"}}}}");
    ensure!(
        docker::run(["container", "inspect", "-f", &format, name])? == name,
        "{name} is not a pod"
    );
    docker::run(["stop", name])?;
    docker::run(["rm", name])?;
    let context = docker::run(["context", "inspect", name]).unwrap_or_default();
    let context: serde_json::Value = serde_json::from_str(&context).unwrap_or_default();
    if context[0]["Metadata"]["Description"] == "berth pod" {
        docker::run(["context", "rm", "-f", name])?;
    }
    Ok(())
}
