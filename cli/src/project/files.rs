//! `berth files`: the files that containers can bind-mount.

use super::{docker, local, pull, push};
use crate::verbs::output::{self, Format};
use anyhow::{Context, Result, bail};
use berth_cli_base::{progress, units};
use berth_model::files::{FileKind, INTERRUPTED, StoredFile};
use berth_model::volume_data::Contents;
use hyper::Method;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

pub const ROUTE: &str = "/berth/files";
/// Maximum number of paths per request, because the paths are sent in the URL.
const PATHS_PER_REQUEST: usize = 16;
/// Maximum number of paths listed in a message.
const LISTED_PATHS_MAX: usize = 10;

/// Upload, list, download and remove the sources of bind mounts.
///
/// These commands use the endpoint and the credential of the `docker` client.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Upload files and directories under their absolute paths, with owners, modes and times.
    ///
    /// A second push sends only changes, and removes the files that you have deleted.
    #[command(after_help = "Examples:\n  \
        berth files push nginx.conf html\n  \
        berth files push --force data")]
    Push {
        /// Local files and directories.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Overwrite files that containers have changed.
        #[arg(long)]
        force: bool,
    },
    /// List the pushed paths, or all files below the given paths.
    #[command(after_help = "Examples:\n  berth files ls\n  berth files ls data -o json")]
    Ls {
        /// Paths to list recursively.
        paths: Vec<PathBuf>,
        /// Output format.
        #[arg(long, short, value_enum, default_value = "table")]
        output: Format,
    },
    /// Download files and directories, including changes made by containers. No local file is
    /// deleted.
    #[command(
        after_help = "Examples:\n  berth files pull data\n  berth files pull data --to backup"
    )]
    Pull {
        /// Pushed files and directories.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Directory to write them into [default: their own paths].
        #[arg(long, value_name = "DIRECTORY")]
        to: Option<PathBuf>,
        /// Overwrite local files that you have changed.
        #[arg(long)]
        force: bool,
    },
    /// Give a file or directory on the endpoint another path. No container may mount it.
    #[command(after_help = "Examples:\n  berth files mv ../old-name .")]
    Mv {
        /// Current path, which need not exist locally.
        from: PathBuf,
        /// New path.
        to: PathBuf,
    },
    /// Remove files and directories from the endpoint. No container may mount them.
    #[command(after_help = "Examples:\n  berth files rm nginx.conf html")]
    Rm {
        /// Pushed files and directories.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Also remove files that containers have written.
        #[arg(long)]
        force: bool,
    },
}

pub fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Push { paths, force } => {
            let conflicts = push::push(&absolute(&paths)?, &push::Mode::Explicit { force })?;
            if conflicts.is_empty() { Ok(()) } else { bail!(not_overwritten(&conflicts)) }
        }
        Verb::Ls { paths, output } => list(&absolute(&paths)?, output),
        Verb::Pull { paths, to, force } => {
            let paths = absolute(&paths)?;
            let conflicts = repeat_if_interrupted(|| pull::pull(&paths, to.as_deref(), force))?;
            if !conflicts.is_empty() {
                bail!(
                    "these have local changes or lie behind a local link, and were kept; use --to or \
                     --force:{}",
                    format_path_list(&conflicts)
                );
            }
            Ok(())
        }
        Verb::Mv { from, to } => {
            let [from, to] = [local::absolute(&from)?, local::absolute(&to)?];
            docker::request(Method::POST, (&format!("{ROUTE}/move"), &query([&from, &to])), None)?;
            progress::line(&format!("moved {from} to {to}"));
            Ok(())
        }
        Verb::Rm { paths, force } => {
            let paths = local::outermost(&absolute(&paths)?);
            remove(&paths, force)?;
            paths.iter().for_each(|path| progress::line(&format!("removed {path}")));
            Ok(())
        }
    }
}

pub fn remove(paths: &BTreeSet<String>, force: bool) -> Result<()> {
    let mut query = query(paths);
    query.extend(force.then_some(("force", "1")));
    docker::request(Method::DELETE, (ROUTE, &query), None).map(drop)
}

/// Returns the projects' writable mounts and the restored paths. An earlier release knows none.
pub fn contents() -> Result<Contents> {
    match docker::get(None, &format!("{ROUTE}/uses"), &[]) {
        Err(error) if error.to_string().starts_with(docker::UNKNOWN_ROUTE) => {
            Ok(Contents::default())
        }
        found => Ok(serde_json::from_value(found?)?),
    }
}

pub fn not_overwritten(paths: &[String]) -> String {
    format!(
        "containers have changed these, so they were not overwritten; save them with `berth files \
         pull --to DIRECTORY`, or overwrite them with `berth files push --force`:{}",
        format_path_list(paths)
    )
}

/// Retries an interrupted file transfer once. The endpoint aborts a slow transfer when a container
/// needs the volume that stores the pushed files. The retry goes through the file server VM that
/// then exports the volume, so it is not aborted.
pub fn repeat_if_interrupted<T>(mut transfer: impl FnMut() -> Result<T>) -> Result<T> {
    match transfer() {
        Err(error) if format!("{error:#}").contains(INTERRUPTED) => {
            progress::line(&format!("{INTERRUPTED}; trying again"));
            transfer()
        }
        done => done,
    }
}

pub fn format_path_list(paths: &[String]) -> String {
    let named =
        paths.iter().take(LISTED_PATHS_MAX).map(|path| berth_model::notation::escape_line(path));
    let more = paths.len().checked_sub(LISTED_PATHS_MAX).filter(|more| *more > 0);
    let lines = named.map(|path| format!("\n  {path}"));
    lines.chain(more.map(|more| format!("\n  and {more} more"))).collect()
}

fn absolute(paths: &[PathBuf]) -> Result<BTreeSet<String>> {
    paths.iter().map(|path| local::absolute(path)).collect()
}

pub fn query<'a>(paths: impl IntoIterator<Item = &'a String>) -> Vec<(&'static str, &'a str)> {
    paths.into_iter().map(|path| ("path", path.as_str())).collect()
}

/// Lists the endpoint's files at and below `paths`. If `paths` is empty, lists the top-level paths
/// that were pushed.
pub fn stored(paths: &BTreeSet<String>, pushed_only: bool) -> Result<BTreeMap<String, StoredFile>> {
    let (paths, mut files) = (query(paths), BTreeMap::new());
    for chunk in paths.chunks(PATHS_PER_REQUEST).chain(paths.is_empty().then_some(&[][..])) {
        let query = [chunk, &[("pushed", if pushed_only { "1" } else { "0" })]].concat();
        let lines = docker::request(Method::GET, (ROUTE, &query), None)?;
        for file in serde_json::Deserializer::from_reader(lines).into_iter::<StoredFile>() {
            let file = file.context("cannot list the pushed files")?;
            files.insert(file.path.clone(), file);
        }
    }
    Ok(files)
}

fn list(paths: &BTreeSet<String>, format: Format) -> Result<()> {
    let files = repeat_if_interrupted(|| stored(paths, false))?;
    let is_listed = |top: &&String| files.keys().any(|it| berth_model::files::is_within(it, top));
    if let Some(path) = paths.iter().find(|path| !is_listed(path)) {
        bail!("{path} has not been pushed");
    }
    // Omit `pushed`, which holds the digest of the file's content: a short secret could be guessed
    // from its digest.
    let files = files.into_values().map(|file| StoredFile { pushed: None, ..file });
    if format != Format::Table {
        return output::structured(format, &files.collect::<Vec<_>>());
    }
    let rows = files.map(|file| {
        let size = if file.kind == FileKind::File { units::bytes(file.size) } else { "-".into() };
        let (mode, owner) = (format!("{:04o}", file.mode), format!("{}:{}", file.uid, file.gid));
        vec![file.path, units::word(&file.kind), mode, owner, size, units::word(&file.state)]
    });
    output::table(&["path", "type", "mode", "owner", "size", "state"], rows.collect())
}

pub fn count(files: u64) -> String {
    format!("{files} {}", if files == 1 { "file" } else { "files" })
}
