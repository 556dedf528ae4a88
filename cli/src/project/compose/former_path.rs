//! Stops a project whose newest data is under another path, as after its directory was renamed.
//!
//! The endpoint knows the directories from which a project of this name has run. A renamed directory
//! usually renames the project too, so this machine also remembers the paths of each checkout.

use super::command_line::CommandLine;
use super::in_pod;
use super::project::Project;
use crate::project::{docker, files, local};
use anyhow::{Result, ensure};
use berth_model::files::{FileKind, FileState, overlap};
use berth_model::notation::escape_line;
use berth_model::volume_data::{COMPOSE_PROJECT_LABEL, Contents, DataUse, moved_path};
use std::collections::BTreeSet;
use std::fs;

/// If no container `starts`, data under another path is only a warning, because a restore into the new
/// directories may follow.
pub fn check(
    project: &Project,
    line: &CommandLine,
    writable: &BTreeSet<String>,
    starts: bool,
) -> Result<()> {
    let here = &project.directory;
    let former = remember(here);
    let Contents { uses, restored } =
        if writable.is_empty() { Contents::default() } else { files::contents()? };
    let uses = Vec::from_iter(uses.into_iter().map(|(used, _)| used));
    let restored_here = uses.iter().filter(|it| {
        it.checkout.as_ref() == Some(here)
            && restored.iter().any(|(path, start)| start.is_none() && it.is_within(path))
    });
    let names = former
        .iter()
        .map(|it| default_name(it))
        .chain(restored_here.filter_map(|it| it.project.clone()));
    for name in names
        .filter(|it| *it != project.name && project.name == default_name(here) && !line.keep_path)
    {
        ensure!(
            !has_volumes(&name)? || has_volumes(&project.name)?,
            "the project's volumes have its earlier name. To use them, add `name: {0}` to the Compose file, or run:\n  \
             berth compose -p {0} up -d\nTo start without them, run `berth compose --keep-path up`",
            quoted(&name)
        );
    }
    for (name, old) in
        newer_checkouts(project, &former, &uses).into_iter().filter(|_| !line.keep_path)
    {
        let paths =
            writable.iter().map(|it| moved_path(it, here, old)).filter(|it| !writable.contains(it));
        let paths = local::outermost(&paths.collect());
        if paths.is_empty() {
            continue;
        }
        let stored = files::repeat_if_interrupted(|| files::stored(&paths, false))?;
        let data = stored
            .values()
            .find(|it| it.state == FileState::Written && it.kind != FileKind::Directory);
        if let Some(path) = data.and_then(|data| paths.iter().find(|it| overlap(it, &data.path))) {
            let pairs = if overlap(old, here) {
                Vec::from_iter(paths.iter().map(String::as_str))
            } else {
                vec![old]
            };
            let moves = pairs.iter().map(|it| {
                format!("berth files mv {} {}", quoted(it), quoted(&moved_path(it, old, here)))
            });
            let text = format!(
                "the project's newest data is at {}. To bring it here, run:\n  berth compose -p {} down && {}\n\
                 To start without it, run `berth compose --keep-path up`",
                escape_line(path),
                quoted(name),
                Vec::from_iter(moves).join(" && ")
            );
            ensure!(!starts, text);
            berth_cli_base::progress::line(&format!("warning: {text}"));
        }
    }
    Ok(())
}

/// Returns the name that Compose derives from a project's directory.
fn default_name(directory: &str) -> String {
    let mut name = directory.rsplit('/').next().unwrap_or_default().to_lowercase();
    name.retain(|it| it.is_ascii_alphanumeric() || "-_".contains(it));
    name.trim_start_matches(['-', '_']).to_owned()
}

/// Whether a project has volumes that are named after it, and that have been used. A failed `up` can leave unused ones.
fn has_volumes(project: &str) -> Result<bool> {
    let own = in_pod::labelled("/volumes", &format!("{COMPOSE_PROJECT_LABEL}={project}"))?;
    let names = own.iter().filter_map(|it| it["Name"].as_str());
    for name in names.filter(|it| it.starts_with(&format!("{project}_"))) {
        let volume = docker::get(None, &format!("/volumes/{name}"), &[])?;
        if volume["Status"]["berth"]["state"] == "ready" || volume["UsageData"].is_object() {
            return Ok(true);
        }
    }
    Ok(in_pod::projects()?.contains(project))
}

/// Returns the names and directories under which the project has run since it last ran here.
fn newer_checkouts<'a>(
    project: &Project,
    former: &BTreeSet<String>,
    uses: &'a [DataUse],
) -> Vec<(&'a str, &'a str)> {
    let all = uses.iter().rev().filter_map(|it| it.project.as_deref().zip(it.checkout.as_deref()));
    let newer = all.take_while(|(_, checkout)| *checkout != project.directory);
    let mut seen = BTreeSet::new();
    newer
        .filter(|(name, checkout)| {
            (*name == project.name || former.contains(*checkout)) && seen.insert(*checkout)
        })
        .collect()
}

/// Returns all paths that this directory has had. Without a writable home, that is only `path`.
fn remember(path: &str) -> BTreeSet<String> {
    let Ok(directory) = docker::config_directory().map(|it| it.join("berth/checkouts")) else {
        return BTreeSet::new();
    };
    let file = directory.join(local::origin(path.as_ref()));
    let mut all: BTreeSet<String> =
        fs::read(&file).ok().and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
    if all.insert(path.to_owned()) {
        drop(
            fs::create_dir_all(directory).and_then(|()| fs::write(file, serde_json::to_vec(&all)?)),
        );
    }
    all
}

fn quoted(word: &str) -> String {
    match word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-+".contains(it)) {
        true => word.to_owned(),
        false => format!("'{}'", escape_line(word).replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_later_runs_of_the_same_project_or_checkout_count() {
        let uses = [
            ("shop", "/older"),
            ("shop", "/p"),
            ("blog", "/blog"),
            ("store", "/renamed"),
            ("shop", "/b"),
            ("shop", "/b"),
        ];
        let uses = uses.map(|(name, at)| DataUse {
            project: Some(name.into()),
            checkout: Some(at.into()),
            path: None,
        });
        let found = newer_checkouts(
            &Project::of(serde_json::Value::Null),
            &["/renamed".to_owned()].into(),
            &uses,
        );
        assert_eq!(found, [("shop", "/b"), ("store", "/renamed")]);
    }
}
