//! The data in a project's bind mounts after `down --volumes`.
//!
//! On Docker Engine, users reset such data by deleting the local directory. Here the data is on the
//! endpoint, so `down --volumes` marks the local directories. If a marked directory is gone at the
//! next start, its data is downloaded and then removed from the endpoint. The download keeps the data
//! of a user who only renamed the directory.

use super::command_line::CommandLine;
use super::project::Project;
use super::sources::{self, is_unpushable};
use crate::project::{docker, files, local, pull, push};
use anyhow::{Context, Result, ensure};
use berth_cli_base::progress;
use berth_model::files::{FileKind, FileState, StoredFile, is_within, overlap};
use berth_model::notation::escape_line;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Names the writable mounts in which containers have left data, and marks their local directories.
pub fn report(project: &Project, line: &CommandLine) {
    // After `down` of single services, the project's other services still use their data.
    if line.services.is_empty()
        && let Err(error) = try_report(project)
    {
        progress::line(&format!(
            "warning: cannot list the data that remains in bind mounts: {error:#}"
        ));
    }
}

fn try_report(project: &Project) -> Result<()> {
    let mounted = sources::mounted(project, None)?.into_iter();
    let written = mounted.filter(|(path, used)| used.is_written && !is_unpushable(path));
    let paths = local::outermost(&written.map(|(path, _)| path).collect());
    if paths.is_empty() {
        return Ok(());
    }
    let stored = files::repeat_if_interrupted(|| files::stored(&paths, false))?;
    let has_data = |top: &String| {
        let is_data = |it: &StoredFile| it.kind != FileKind::Directory || it.path != *top;
        stored
            .values()
            .any(|it| it.state == FileState::Written && is_within(&it.path, top) && is_data(it))
    };
    let remaining: Vec<String> = paths.iter().filter(|path| has_data(path)).cloned().collect();
    if remaining.is_empty() {
        return Ok(());
    }
    progress::line(&format!(
        "the endpoint keeps the data that containers wrote to these bind mounts; download it with \
         `berth files pull PATH`, or delete it with `berth files rm --force PATH`:{}",
        files::format_path_list(&remaining)
    ));
    for path in remaining.iter().filter(|path| Path::new(path).is_dir()) {
        let marker = marker(path)?;
        fs::create_dir_all(markers()?)?;
        let [checkout, directory] = origins(project, path);
        fs::write(&marker, [checkout, directory, digest(&stored, path)].join(" "))
            .with_context(|| format!("cannot write {}", marker.display()))?;
    }
    Ok(())
}

/// Empties the marked `paths` whose local directory was deleted, and drops the marks.
pub fn reset_deleted(project: &Project, paths: &BTreeSet<String>) -> Result<()> {
    let is_marked =
        markers().is_ok_and(|it| it.read_dir().is_ok_and(|mut all| all.next().is_some()));
    for path in paths.iter().filter(|_| is_marked) {
        let marker = marker(path)?;
        let Ok(marked) = fs::read_to_string(&marker) else { continue };
        // Another checkout at the same path says nothing about the data.
        let [checkout, directory] = origins(project, path);
        if let [old_checkout, old_directory, listing] = marked.split(' ').collect::<Vec<_>>()[..]
            && old_checkout == checkout
            && old_directory != directory
        {
            reset(path, listing).with_context(|| {
                format!("{path} was deleted, but its data is still on the endpoint; remove {} to keep it", marker.display())
            })?;
        }
        fs::remove_file(marker)?;
    }
    Ok(())
}

/// Saves and removes the data at `path`, unless it was used after its `listing` was taken.
fn reset(path: &str, listing: &str) -> Result<()> {
    let paths = BTreeSet::from([path.to_owned()]);
    let is_mounted =
        push::bind_mounts(None, &paths)?.iter().any(|(source, _)| overlap(source, path));
    if is_mounted || digest(&files::stored(&paths, false)?, path) != listing {
        return Ok(());
    }
    let names = (1_u32..).map(|number| format!("{path}.removed-{number}"));
    let saved =
        names.into_iter().find(|name| fs::symlink_metadata(name).is_err()).unwrap_or_default();
    // The user may have deleted a parent of the directory too.
    fs::create_dir_all(&saved).with_context(|| format!("cannot create {saved}"))?;
    let conflicts = pull::pull(&paths, Some(Path::new(&saved)), false)?;
    ensure!(conflicts.is_empty(), "cannot save{}", files::format_path_list(&conflicts));
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(fs::File::open(&saved)?)?;
    #[cfg(not(target_os = "linux"))]
    rustix::fs::sync();
    files::remove(&paths, true)?;
    progress::line(&format!(
        "{} was deleted after `down --volumes`, so it starts empty; its old data is in {}",
        escape_line(path),
        escape_line(&saved)
    ));
    Ok(())
}

fn origins(project: &Project, path: &str) -> [String; 2] {
    [&project.directory, path].map(|it| local::origin(Path::new(it)))
}

/// Returns a digest of the names and sizes of the files at and below `top`.
fn digest(stored: &BTreeMap<String, StoredFile>, top: &str) -> String {
    let files = stored.values().filter(|it| is_within(&it.path, top));
    hex::encode(Sha256::digest(
        files.map(|it| format!("{}\0{}\0", it.path, it.size)).collect::<String>(),
    ))
}

fn markers() -> Result<PathBuf> {
    Ok(docker::config_directory()?.join("berth/down"))
}

fn marker(path: &str) -> Result<PathBuf> {
    let endpoint =
        docker::run(["context", "inspect", "-f", "{{.Name}} {{.Endpoints.docker.Host}}"])?;
    Ok(markers()?.join(hex::encode(Sha256::digest(format!("{endpoint} {path}")))))
}
