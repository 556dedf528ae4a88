//! `berth pod`: a Docker Engine in a privileged container VM, with a Docker context for it.
//!
//! Each pod has its own certificate authority, whose key is discarded. The pod's TLS keys are
//! copied in with `docker cp`, which keeps them out of the cell's Raft log.

pub(super) mod engine;
pub(super) mod relay;

use super::docker;
use crate::contexts::docker::{DockerContext, parse_name};
use crate::verbs::output;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::{clock, progress};
use berth_model::pod::{POD_LABEL, PROJECT_LABEL};
use berth_wire::pki::Authority;
use berth_wire::tls::{Identity, Role};
use engine::DATA;
use std::time::Duration;

const READY_TIMEOUT: Duration = Duration::from_secs(600);
const READY_POLL: Duration = Duration::from_millis(500);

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
    /// Run a `docker` command against the engine of a pod, through the Docker endpoint.
    #[command(after_help = "Examples:\n  \
        berth pod docker shop-pod ps\n  \
        berth pod docker shop-pod run --rm --volumes-from shop-db-1:ro busybox ls /data")]
    Docker {
        /// Name of the pod.
        #[arg(value_parser = parse_name)]
        name: String,
        /// Arguments of `docker`.
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Serve a pod's engine on a local socket, until the parent process exits.
    #[command(hide = true)]
    Relay {
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Remove the containers and Docker contexts of pods.
    #[command(after_help = "Examples:\n  berth pod delete shop --volume")]
    Rm {
        /// Names of the pods.
        #[arg(value_parser = parse_name, required = true)]
        names: Vec<String>,
        /// Also remove each pod's volume, with all its images, containers and volumes.
        #[arg(long)]
        volume: bool,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Create {
    /// Name of the pod.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Image that has `dockerd` and `sh` [default: docker:29-dind].
    #[arg(long)]
    image: Option<String>,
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
        Verb::Docker { name, arguments } => {
            engine::await_ready(&name)?;
            docker::exec(relay::Relay::start(&name)?.docker().args(arguments))
        }
        Verb::Relay { name } => relay::serve(&name),
        Verb::Rm { names, volume } => names.iter().try_for_each(|name| {
            remove(name)?;
            match volume {
                true => drop(docker::run(["volume", "rm", &engine::volume_of(name)])?),
                false => progress::line(&format!(
                    "volume {name}-data is kept for the next pod of this name"
                )),
            }
            output::line(name.as_str())
        }),
    }
}

fn create(pod: &Create) -> Result<()> {
    let (name, volume) = (pod.name.as_str(), engine::volume_of(&pod.name));
    let is_taken = docker::run(["context", "ls", "-q"])?.lines().any(|it| it == name);
    ensure!(!is_taken, "there is a Docker context {name} already; choose another name");
    let is_taken = docker::run(["container", "inspect", name]).is_ok();
    ensure!(!is_taken, "there is a container {name} already; choose another name");
    let image = pod.image.as_deref().unwrap_or_else(|| engine::default_image());
    let (address, free_port) = probe(pod, image)?;
    let is_new = docker::run(["volume", "inspect", &volume]).is_err();
    if is_new {
        let label = format!("--label={}={name}", berth_model::pod::POD_LABEL);
        docker::run([
            "volume",
            "create",
            &label,
            &format!("--opt=Capacity={}", pod.capacity),
            &volume,
        ])?;
    }
    let port = pod.port.unwrap_or(free_port);
    if let Err(error) = start(pod, image, &address, port) {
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
fn probe(pod: &Create, image: &str) -> Result<(String, u16)> {
    progress::line(&format!("checking the image {image}"));
    let options = ["run", "-d", "--rm", "--privileged", "-m=128m", "-p=2376", "--entrypoint=sleep"];
    let id = docker::run(options.into_iter().chain(["--", image, "600"]))?;
    let published = docker::run(["port", &id, "2376"]);
    let has_engine = docker::run(["exec", &id, "sh", "-c", "command -v dockerd"]).is_ok();
    docker::run(["rm", "-fv", &id])?;
    ensure!(has_engine, "the image {image} has no dockerd; choose another --image");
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

fn start(pod: &Create, image: &str, address: &str, port: u16) -> Result<()> {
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
    let mut options = vec![
        format!("--cpus={}", pod.cpus),
        format!("--memory={}", pod.memory),
        format!("--publish={port}:2376"),
    ];
    options.extend(pod.publish.iter().map(|ports| format!("--publish={ports}")));
    engine::create(name, image, options, &engine::with_tls())?;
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
            engine::show_log(name);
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

/// Removes the pod's container, and its network or its context.
pub(super) fn remove(name: &str) -> Result<()> {
    let labels = docker::run(["container", "inspect", "-f", "{{json .Config.Labels}}", name])?;
    let labels: serde_json::Value = serde_json::from_str(&labels)?;
    ensure!(labels[POD_LABEL] == name, "{name} is not a pod");
    docker::run(["stop", name])?;
    docker::run(["rm", name])?;
    if labels[PROJECT_LABEL].is_string() {
        // The removal fails if the user has connected other containers, which keep the network.
        drop(docker::run(["network", "rm", name]));
        return Ok(());
    }
    let context = docker::run(["context", "inspect", name]).unwrap_or_default();
    let context: serde_json::Value = serde_json::from_str(&context).unwrap_or_default();
    if context[0]["Metadata"]["Description"] == "berth pod" {
        docker::run(["context", "rm", "-f", name])?;
    }
    Ok(())
}
