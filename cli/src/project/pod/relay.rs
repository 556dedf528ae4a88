//! Gives the `docker` client a local socket that leads to a pod's engine.
//!
//! ```text
//!  docker ── Unix socket ──► relay ── docker system dial-stdio ──► endpoint ──► node ──► engine
//! ```
//!
//! The relay is a child process, so that its parent can replace itself with `docker`. It has its own
//! process group, so Ctrl-C reaches only that client, which can still stop its containers.

use crate::project::docker::{self, Connection};
use anyhow::{Context, Result, ensure};
use berth_cli_base::progress;
use rustix::process::getppid;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

const PARENT_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);
/// Variables that would select another endpoint or TLS, or send the endpoint's token to the pod.
const ENDPOINT_VARIABLES: [&str; 5] = [
    "DOCKER_CONTEXT",
    "DOCKER_TLS",
    "DOCKER_TLS_VERIFY",
    "DOCKER_CERT_PATH",
    "DOCKER_CUSTOM_HEADERS",
];

/// A running relay. It ends when this process exits.
pub struct Relay {
    host: String,
}

impl Relay {
    pub fn start(pod: &str) -> Result<Relay> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["pod", "relay", pod]).process_group(0);
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let output = child.context("cannot start the relay to the pod")?.stdout;
        let mut socket = String::new();
        BufReader::new(output.context("the relay has no output")?).read_line(&mut socket)?;
        ensure!(!socket.is_empty(), "the relay to the pod did not start");
        Ok(Relay { host: format!("unix://{}", socket.trim_end()) })
    }

    /// Returns a `docker` command that uses the pod's engine.
    pub fn docker(&self) -> Command {
        let mut command = Command::new("docker");
        command.env("DOCKER_HOST", &self.host);
        for name in ENDPOINT_VARIABLES {
            command.env_remove(name);
        }
        command
    }

    /// Runs `docker` against the pod's engine, and returns its trimmed output.
    pub fn run<S: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = S>) -> Result<String> {
        docker::output(self.docker().args(arguments), &[])
    }
}

/// Prints the path of a socket that only this user can reach, and serves it until the parent exits.
pub fn serve(pod: &str) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (parent, mut terminated) = (getppid(), signal(SignalKind::terminate())?);
        let mut checks = tokio::time::interval(PARENT_CHECK_INTERVAL);
        let private = std::fs::Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix("berth").permissions(private).tempdir()?;
        let socket = directory.path().join("socket");
        let listener = UnixListener::bind(&socket)
            .with_context(|| format!("cannot listen on {}", socket.display()))?;
        // Unlike `output::line`, this fails if the parent has already exited.
        writeln!(std::io::stdout(), "{}", socket.display())?;
        loop {
            tokio::select! {
                accepted = listener.accept() => drop(tokio::spawn(forward(accepted?.0, pod.to_owned()))),
                _ = checks.tick() => if getppid() != parent { return Ok(()) },
                _ = terminated.recv() => return Ok(()),
            }
        }
    })
}

async fn forward(client: UnixStream, pod: String) {
    let Connection { child: _child, mut reader, mut writer } = match Connection::to_pod(&pod).await
    {
        Ok(connection) => connection,
        Err(error) => return progress::line(&format!("berth: cannot reach pod {pod}: {error:#}")),
    };
    let (mut from_client, mut to_client) = client.into_split();
    // Either side sees a failed copy as a closed connection, and reports that itself.
    let up = async move {
        drop(tokio::io::copy(&mut from_client, &mut writer).await);
        drop(writer);
        std::future::pending().await
    };
    tokio::select! {
        () = up => {}
        _ = tokio::io::copy_buf(&mut reader, &mut to_client) => {}
    }
}
