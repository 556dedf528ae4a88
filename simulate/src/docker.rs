//! Creates and removes the benchmarks' objects at Docker endpoints, through the `docker` CLI.
//!
//! Guarantees: [`with_cleanup`] removes every container, volume and network that was named by a
//! [`Docker`], even if SIGINT or SIGTERM ends the benchmark.

use crate::report::BenchReport;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("cannot run `{0}`")]
    Program(String, #[source] std::io::Error),
    #[error("`{command}` failed: {said}")]
    Failed { command: String, said: String },
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
    #[error("interrupted")]
    Interrupted,
}

/// A Docker endpoint at which a benchmark creates objects.
pub struct Docker {
    /// The value for `DOCKER_HOST`, or `None` for the CLI's default endpoint.
    host: Option<String>,
    /// Name prefix of all objects that this benchmark creates.
    prefix: String,
}

impl Docker {
    pub fn new(host: Option<String>) -> Docker {
        Docker { host, prefix: format!("berth-bench-{}-", std::process::id()) }
    }

    pub fn name(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.prefix)
    }

    pub async fn run(&self, arguments: &[&str]) -> Result<String, DockerError> {
        let mut command = Command::new("docker");
        if let Some(host) = &self.host {
            command.env("DOCKER_HOST", host).env_remove("DOCKER_CONTEXT");
        }
        stdout_of(command.args(arguments)).await
    }

    async fn clean(&self) -> Result<(), DockerError> {
        let containers = ["ps", "-a", "--format", "{{.Names}}"];
        let containers = self.remove(&containers, &["rm", "-f"]).await;
        // Remove the volumes even if removing the containers failed, for example because a
        // container was already removed after an interrupt.
        let volumes = self.remove_volumes().await;
        let networks = ["network", "ls", "--format", "{{.Name}}"];
        let networks = self.remove(&networks, &["network", "rm"]).await;
        containers.and(volumes).and(networks)
    }

    /// Waits about a minute for a snapshot or backup that an interrupt left running.
    async fn remove_volumes(&self) -> Result<(), DockerError> {
        let mut retries = 0..120;
        loop {
            let removed = self.remove(&["volume", "ls", "-q"], &["volume", "rm"]).await;
            let has_job =
                removed.as_ref().is_err_and(|it| it.to_string().contains("volume cancel"));
            if !has_job || retries.next().is_none() {
                return removed;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Runs the Docker command `list`, then runs the command `remove` on every listed object whose
    /// name has this benchmark's prefix.
    async fn remove(&self, list: &[&str], remove: &[&str]) -> Result<(), DockerError> {
        let listed = self.run(list).await?;
        let ours = listed.lines().filter(|name| name.starts_with(&self.prefix));
        let command: Vec<&str> = remove.iter().copied().chain(ours).collect();
        if command.len() > remove.len() {
            self.run(&command).await?;
        }
        Ok(())
    }
}

/// Runs `work` until it finishes or a signal arrives, then removes the benchmark's objects at
/// `endpoints`.
pub async fn with_cleanup<'a, E: From<DockerError>>(
    endpoints: impl Iterator<Item = &'a Docker>,
    work: impl Future<Output = Result<BenchReport, E>>,
) -> Result<BenchReport, E> {
    let listen = |kind| signal(kind).map_err(DockerError::Signals);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let outcome = tokio::select! {
        outcome = work => outcome,
        _ = interrupt.recv() => Err(DockerError::Interrupted.into()),
        _ = terminate.recv() => Err(DockerError::Interrupted.into()),
    };
    for docker in endpoints {
        if let Err(error) = docker.clean().await {
            tracing::warn!(
                %error, names = docker.prefix,
                "cannot remove some of the benchmark's objects"
            );
        }
    }
    outcome
}

/// Runs a command to completion and returns its standard output.
pub async fn stdout_of(command: &mut Command) -> Result<String, DockerError> {
    let line = command.as_std();
    let words = std::iter::once(line.get_program()).chain(line.get_args().take(2));
    let name = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| DockerError::Program(name.clone(), error))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(DockerError::Failed { command: name, said: stderr });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn command_errors_report_stderr_or_missing_program() {
        let failed = stdout_of(Command::new("sh").args(["-c", "echo no room >&2; exit 1"])).await;
        assert!(failed.unwrap_err().to_string().ends_with("failed: no room"));
        let missing = stdout_of(&mut Command::new("no-such-program-of-berth")).await.unwrap_err();
        assert_eq!(missing.to_string(), "cannot run `no-such-program-of-berth`");
    }
}
