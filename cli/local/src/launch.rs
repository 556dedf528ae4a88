//! Starts one process of the cell so that it outlives its parent.
//!
//! The child starts its own session (`--own-session`), so Ctrl-C at the terminal reaches only
//! `berth up`. Its output goes to a log file, never to a pipe that could break.

use super::cell_file::Process;
use super::process_id::ProcessIdentity;
use anyhow::{Context, Result};
use berth_cli_base::config::ENVIRONMENT_PREFIX;
use berth_cli_base::logging::LogFormat;
use berth_cli_base::tools;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Starts `process` and writes its pid file.
pub fn launch(process: &Process, log_format: LogFormat) -> Result<(Child, ProcessIdentity)> {
    let label = process.label();
    let log = File::options()
        .create(true)
        .append(true)
        .open(&process.log)
        .with_context(|| format!("cannot open {}", process.log.display()))?;
    let mut command = match &process.resolv_conf {
        None => Command::new(own_program()?),
        Some(resolv_conf) => with_resolv_conf(resolv_conf, &own_program()?),
    };
    command
        .args(["--log-format", log_format.name()])
        .args([process.kind.name(), "--own-session", "--config"])
        .arg(&process.config)
        .stdin(Stdio::null())
        .stdout(log.try_clone().context("cannot duplicate a log file")?)
        .stderr(log);
    // Do not pass `BERTH__*` configuration variables to the child process: a key meant for one
    // role, such as the scheduler, would be rejected as unknown by the other roles.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with(ENVIRONMENT_PREFIX) {
            command.env_remove(name);
        }
    }
    command.env("PATH", tools::search_path());
    let mut child = match &process.namespace {
        None => command.spawn().with_context(|| format!("cannot start {label}"))?,
        Some(namespace) => spawn_inside(&mut command, namespace)
            .with_context(|| format!("cannot start {label} in namespace {namespace}"))?,
    };
    let Some(identity) = ProcessIdentity::of(child.id())? else {
        let status = child.wait().with_context(|| format!("cannot wait for {label}"))?;
        anyhow::bail!("{label} exited immediately with {status}; see {}", process.log.display());
    };
    identity.write(&process.pid_file)?;
    Ok((child, identity))
}

/// Builds a command that bind-mounts `resolv_conf` over `/etc/resolv.conf` in a new mount
/// namespace, and then execs `program` under the same pid. File systems that are mounted on the
/// machine later still appear in that namespace, because they may be datastores.
fn with_resolv_conf(resolv_conf: &Path, program: &Path) -> Command {
    const SCRIPT: &str = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "slave", "--", "sh", "-c", SCRIPT]);
    command.arg(resolv_conf).arg(program);
    command
}

/// Returns the path of this executable, or `/proc/self/exe` if the file has been replaced or
/// deleted.
pub fn own_program() -> Result<PathBuf> {
    let path = std::env::current_exe().context("cannot find the berth executable")?;
    Ok(if path.exists() { path } else { PathBuf::from("/proc/self/exe") })
}

/// Spawns `command` in a network namespace. A child inherits the namespaces of the spawning thread,
/// so a helper thread enters the namespace first. The child keeps the machine's mount and cgroup
/// namespaces.
fn spawn_inside(command: &mut Command, namespace: &str) -> Result<Child> {
    let path = format!("/run/netns/{namespace}");
    let file = File::open(&path).with_context(|| format!("cannot open {path}"))?;
    let spawned = std::thread::scope(|scope| {
        scope
            .spawn(|| {
                rustix::thread::move_into_link_name_space(
                    file.as_fd(),
                    Some(rustix::thread::LinkNameSpaceType::Network),
                )?;
                command.spawn()
            })
            .join()
    });
    match spawned {
        Ok(child) => Ok(child?),
        Err(_) => anyhow::bail!("the thread that starts it panicked"),
    }
}

/// Returns the last lines of a process's log, for an error message.
pub fn log_tail(process: &Process) -> String {
    let bytes = std::fs::read(&process.log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(8192)..]).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}
