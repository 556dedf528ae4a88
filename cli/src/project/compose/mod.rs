//! `berth compose`: pushes the files that a project mounts, then runs `docker compose` against the
//! endpoint or against the project's pod.
//!
//! Compose itself parses the project, with `docker compose config`.

mod command_line;
mod former_path;
mod images;
mod in_pod;
mod leftovers;
mod pod_volumes;
mod project;
mod shape;
mod sources;

use super::docker;
use anyhow::{Context as _, Result, ensure};
use command_line::CommandLine;
use project::Project;
use sources::Sources;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

/// Push the files that a Compose project mounts, and run `docker compose`.
///
/// Bind mounts, secrets and configs in the project's directory are pushed before a command that
/// starts containers. In a writable mount, files are only added; use `berth files push` to change or
/// remove them. You are asked before anything outside the project's directory is uploaded.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth compose up -d\n  \
    berth compose --pod up -d\n  \
    berth compose --push-outside -f deploy/compose.yaml up")]
pub struct Arguments {
    /// Upload mounted paths outside the project's directory without asking.
    #[arg(long)]
    push_outside: bool,
    /// Run the whole project in one pod, so that its services share a kernel. Later commands find
    /// the pod without this flag.
    #[arg(long)]
    pod: bool,
    /// Copy the project's volumes out of its pod, and run each service in its own VM again.
    #[arg(long)]
    leave_pod: bool,
    /// Start although the project has newer data under another directory or name.
    #[arg(long)]
    keep_path: bool,
    /// Arguments of `docker compose`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub fn run(
    Arguments { push_outside, pod, leave_pod, keep_path, arguments }: Arguments,
) -> Result<()> {
    let mut line = CommandLine::parse(arguments);
    line.push_outside |= push_outside;
    line.pod |= pod;
    line.leave_pod |= leave_pod;
    line.keep_path |= keep_path;
    ensure!(
        !line.leave_pod || line.starts_containers() && !line.is_dry_run(),
        "--leave-pod needs a command that starts containers, such as up"
    );
    if line.needs_no_containers() {
        return on_endpoint(&line);
    }
    if line.starts_containers() {
        ensure!(
            !line.is_piped(),
            "a Compose file on stdin can be read only once; save it to a file"
        );
        let project = Project::read(&line)?;
        let written = sources::mounted(&project, Some(&line))?
            .into_iter()
            .filter(|(_, used)| used.is_written);
        let (wants_pod, has_pod) =
            (line.pod || project.asks_for_pod()?, in_pod::projects()?.contains(&project.name));
        let starts = line.command != "create" || wants_pod || has_pod;
        former_path::check(&project, &line, &written.map(|(path, _)| path).collect(), starts)?;
        if line.leave_pod {
            ensure!(!wants_pod, "--leave-pod contradicts --pod and x-berth.pod; remove those");
            has_pod.then(|| pod_volumes::leave(&project, &line)).transpose()?;
        } else if wants_pod || has_pod {
            ensure!(
                wants_pod || project.model["x-berth"]["pod"].is_null(),
                "x-berth.pod is false, but the project's data is in its pod. To bring it out, run:\n  \
                 berth compose down && berth compose --leave-pod up -d"
            );
            return in_pod::start(line, &project);
        }
        let sources = Sources::of(&project, &line, sources::is_unpushable)?;
        leftovers::reset_deleted(&project, &sources.writable)?;
        sources.push()?;
        return on_endpoint(&line);
    }
    let pods = in_pod::projects()?;
    if pods.is_empty() && !line.removes_volumes() {
        return on_endpoint(&line);
    }
    // These commands also work with only a project name, and Compose reports an invalid file itself.
    let project = (!line.is_piped()).then(|| Project::read(&line).ok()).flatten();
    let name = project.as_ref().map(|it| it.name.clone()).or_else(|| line.project_name());
    ensure!(
        name.is_some() || !line.is_piped() || pods.is_empty(),
        "cannot tell whether the project on stdin runs in a pod; name it with -p"
    );
    match (name.filter(|name| pods.contains(name)), project) {
        (Some(name), project) => in_pod::run(&line, &name, project.as_ref()),
        (None, Some(project)) if line.removes_volumes() => {
            wait_for(Command::new("docker").args(line.arguments()))?;
            leftovers::report(&project, &line);
            Ok(())
        }
        (None, _) => on_endpoint(&line),
    }
}

fn on_endpoint(line: &CommandLine) -> Result<()> {
    docker::exec(Command::new("docker").args(line.arguments()))
}

/// Runs a `docker` command on the user's terminal. If it fails, it has printed the reason, and this
/// process exits with its code.
fn wait_for(command: &mut Command) -> Result<()> {
    let status = command.status().context(docker::NOT_INSTALLED)?;
    if !status.success() {
        std::process::exit(
            status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1),
        );
    }
    Ok(())
}
