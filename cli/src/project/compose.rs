//! `berth compose`: pushes the files that a project mounts, then execs `docker compose`.
//!
//! Compose itself parses the project, with `docker compose config`.

use super::{docker, files, local, push};
use anyhow::{Context, Result};
use berth_cli_base::progress;
use berth_model::files::TIME_ZONE_FILES;
use berth_model::notation::escape_line;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

/// The options of `docker compose` itself that take a value.
const OPTIONS_WITH_VALUE: [&str; 10] = [
    "-f",
    "--file",
    "-p",
    "--project-name",
    "--project-directory",
    "--profile",
    "--env-file",
    "--ansi",
    "--progress",
    "--parallel",
];
/// The commands that create or start containers.
const START_COMMANDS: [&str; 7] = ["up", "create", "run", "start", "restart", "scale", "watch"];
const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

/// Push the files that a Compose project mounts, and run `docker compose`.
///
/// Bind mounts, secrets and configs in the project's directory are pushed before a command that
/// starts containers. In a writable mount, files are only added; use `berth files push` to change or
/// remove them. You are asked before anything outside the project's directory is uploaded.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth compose up -d\n  \
    berth compose --push-outside -f deploy/compose.yaml up")]
pub struct Arguments {
    /// Upload mounted paths outside the project's directory without asking.
    #[arg(long)]
    push_outside: bool,
    /// Arguments of `docker compose`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub fn run(Arguments { push_outside, arguments }: Arguments) -> Result<()> {
    let (options, command) = split(&arguments);
    let is_dry_run_or_help = arguments.iter().any(|it| it == "--dry-run")
        || command.get(1).is_some_and(|it| it == "--help");
    if command.first().is_some_and(|it| START_COMMANDS.contains(&it.as_str()))
        && !is_dry_run_or_help
    {
        push_project(options, command, push_outside)?;
    }
    let error = std::process::Command::new("docker").arg("compose").args(arguments).exec();
    Err(error).context(docker::NOT_INSTALLED)
}

fn push_project(options: &[String], command: &[String], push_outside: bool) -> Result<()> {
    let is_piped = values(options, &["-f", "--file"]).any(|file| file == "-");
    anyhow::ensure!(!is_piped, "a Compose file on stdin can be read only once; save it to a file");
    let config = |more: &[&str]| {
        let options = options.iter().map(String::as_str);
        docker::run(["compose"].into_iter().chain(options).chain(more.iter().copied()))
    };
    let mut project: Value = serde_json::from_str(&config(&["config", "--format=json"])?)
        .context("cannot read the output of docker compose config")?;
    // `docker compose config` omits the services of inactive profiles, but naming such a service on
    // the command line activates it. In that case, read the project again with the named services.
    if command[1..].iter().any(|word| !word.starts_with('-') && project["services"][word].is_null())
    {
        let all = config(&["--profile=*", "config", "--services"]).unwrap_or_default();
        let named = all.lines().filter(|name| command[1..].iter().any(|word| word == name));
        let named: Vec<&str> = ["config", "--format=json"].into_iter().chain(named).collect();
        if named.len() > 2 {
            project = serde_json::from_str(&config(&named)?)?;
        }
    }
    let directory = project_directory(options)?;
    let (mut roots, mut empty, mut outside) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for (path, is_created) in sources(&project) {
        let path = local::absolute(Path::new(&path))?;
        // Skip system paths and the Docker socket: the endpoint rejects these mounts with its own
        // error.
        if push::is_system(&path) || path.ends_with("/docker.sock") {
            continue;
        }
        match Path::new(&path).canonicalize() {
            Ok(real) if real.starts_with(&directory) => roots.insert(path),
            Ok(_) => outside.insert(path),
            Err(_) if TIME_ZONE_FILES.contains(&path.as_str()) => false,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                is_created && empty.insert(path)
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read {path}")),
        };
    }
    for path in outside {
        if push_outside || confirm(&path)? {
            roots.insert(path);
        }
    }
    if !roots.is_empty() || !empty.is_empty() {
        let writable = writable(&project).map(|path| local::absolute(Path::new(&path)));
        let writable = writable.collect::<Result<_>>()?;
        let conflicts = push::push(&roots, &push::Mode::Implicit { directories: empty, writable })?;
        if !conflicts.is_empty() {
            progress::line(&format!("warning: {}", files::not_overwritten(&conflicts)));
        }
    }
    Ok(())
}

fn confirm(path: &str) -> Result<bool> {
    let escaped_path = escape_line(path);
    if !std::io::stdin().is_terminal() {
        progress::line(&format!(
            "warning: {escaped_path} is outside the project and is not uploaded; use `berth compose \
             --push-outside` or `berth files push`"
        ));
        return Ok(false);
    }
    progress::line(&format!(
        "{escaped_path} is outside the project. Upload it to the endpoint? [y/N]"
    ));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Splits the arguments into the global options and the subcommand with its arguments.
fn split(arguments: &[String]) -> (&[String], &[String]) {
    let mut at = 0;
    while let Some(option) = arguments.get(at).filter(|it| it.starts_with('-')) {
        at += if OPTIONS_WITH_VALUE.contains(&option.as_str()) { 2 } else { 1 };
    }
    arguments.split_at(at.min(arguments.len()))
}

/// The values of an option, written as `-f x`, `-fx` or `--file=x`.
fn values<'a>(options: &'a [String], names: &'a [&str]) -> impl Iterator<Item = &'a str> {
    options.iter().enumerate().filter_map(move |(at, option)| {
        match names.iter().find_map(|name| option.strip_prefix(name))? {
            "" => options.get(at + 1).map(String::as_str),
            value => Some(value.strip_prefix('=').unwrap_or(value)),
        }
    })
}

/// Finds the project directory by Compose's rules, and resolves symlinks.
fn project_directory(options: &[String]) -> Result<PathBuf> {
    let here = std::env::current_dir()?;
    let listed = std::env::var("COMPOSE_FILE").unwrap_or_default();
    let file =
        values(options, &["-f", "--file"]).chain(listed.split(':')).find(|it| !it.is_empty());
    let has_file = |it: &&Path| DEFAULT_FILES.iter().any(|name| it.join(name).exists());
    let directory = match (values(options, &["--project-directory"]).last(), file) {
        (Some(directory), _) => here.join(directory),
        (None, Some(file)) => here.join(file).parent().unwrap_or(&here).to_owned(),
        (None, None) => here.ancestors().find(has_file).unwrap_or(&here).to_owned(),
    };
    Ok(directory.canonicalize().unwrap_or(here))
}

/// Maps each local path that a service mounts to whether Compose creates it as a directory if
/// missing.
fn sources(project: &Value) -> BTreeMap<String, bool> {
    let mut found = BTreeMap::new();
    let mut add = |path: &Value, is_created: bool| {
        // `docker compose config` escapes `$` in a path as `$$`.
        found.extend(path.as_str().map(|path| (path.replace("$$", "$"), is_created)));
    };
    for service in project["services"].as_object().into_iter().flat_map(|all| all.values()) {
        let list = |name: &str| service[name].as_array().into_iter().flatten();
        for mount in list("volumes").filter(|mount| mount["type"] == "bind") {
            // In the output of `docker compose config`, newer releases omit `create_host_path` when
            // it is true, and older releases omit it when it is false.
            let options = mount["bind"].as_object();
            add(
                &mount["source"],
                options.is_some_and(|it| it.get("create_host_path").is_none_or(|it| it == true)),
            );
        }
        for kind in ["secrets", "configs"] {
            for name in list(kind).filter_map(|used| used["source"].as_str()) {
                add(&project[kind][name]["file"], false);
            }
        }
    }
    found
}

/// The sources of the services' writable bind mounts.
fn writable(project: &Value) -> impl Iterator<Item = String> {
    let services = project["services"].as_object().into_iter().flat_map(|all| all.values());
    let mounts = services.filter_map(|service| service["volumes"].as_array()).flatten();
    let written = mounts.filter(|mount| mount["type"] == "bind" && mount["read_only"] != true);
    written.filter_map(|mount| Some(mount["source"].as_str()?.replace("$$", "$")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn compose_subcommand_is_found_after_global_options_and_their_values() {
        let words = "-f up --dry-run --file=b.yaml -fc.yaml -p run up -f web".split(' ');
        let words: Vec<String> = words.map(str::to_owned).collect();
        let (options, command) = split(&words);
        assert_eq!(command, ["up", "-f", "web"]);
        assert_eq!(
            values(options, &["-f", "--file"]).collect::<Vec<_>>(),
            ["up", "b.yaml", "c.yaml"]
        );
        assert!(split(&words[..1]).1.is_empty());
    }

    #[test]
    fn pushed_sources_include_only_files_used_by_services() {
        let project = json!({
            "services": {"web": {
                "volumes": [
                    {"type": "bind", "source": "/p/a$$b", "bind": {"create_host_path": true}},
                    {"type": "bind", "source": "/p/new", "bind": {}},
                    {"type": "bind", "source": "/p/long"},
                    {"type": "volume", "source": "data"},
                ],
                "secrets": [{"source": "used"}, {"source": "variable"}],
                "configs": [{"source": "used"}],
            }},
            "secrets": {
                "used": {"file": "/p/secret"}, "unused": {"file": "/p/unused"},
                "variable": {"environment": "X"},
            },
            "configs": {"used": {"file": "/p/config"}},
        });
        let expected =
            [("a$b", true), ("config", false), ("long", false), ("new", true), ("secret", false)];
        assert_eq!(sources(&project), expected.map(|(name, it)| (format!("/p/{name}"), it)).into());
    }
}
