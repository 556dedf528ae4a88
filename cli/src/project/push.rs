//! Compares local files with the endpoint's, and uploads the difference.

use super::docker;
use super::files::{ROUTE, stored};
use super::local::{self, LocalFile};
use anyhow::{Context, Result, ensure};
use berth_cli_base::{progress, units};
use berth_model::files::{
    FileKind, FileState, FileVersion, PLAN_MAX, PushPlan, PushReport, StoredFile, is_within,
};
use hyper::Method;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _, Write};

/// Pushes `roots`, and creates the `directories` that the endpoint lacks. Returns the paths that
/// were not overwritten.
pub fn push(
    roots: &BTreeSet<String>,
    directories: &BTreeSet<String>,
    force: bool,
) -> Result<Vec<String>> {
    let roots = local::outermost(roots);
    if let Some(root) = roots.iter().find(|root| is_system(root)) {
        anyhow::bail!(
            "{root} cannot be pushed: a container VM has its own /, /dev, /proc and /sys"
        );
    }
    let local = local::scan(&roots)?;
    let remote = stored(&(&roots | directories), true)?;
    let plan = plan(roots, &local, &remote, directories, force);
    if plan.files.is_empty() && plan.removed.is_empty() {
        progress::line("the pushed files are up to date");
        return Ok(Vec::new());
    }
    let bytes = units::bytes(plan.bytes);
    let report = send(plan)?;
    progress::line(&format!(
        "pushed {} ({bytes}), removed {}",
        super::files::count(report.written),
        report.removed
    ));
    report.warnings.iter().for_each(|warning| progress::line(&format!("warning: {warning}")));
    Ok(report.kept)
}

pub fn is_system(path: &str) -> bool {
    path == "/" || ["/dev", "/proc", "/sys"].iter().any(|top| is_within(path, top))
}

fn plan(
    roots: BTreeSet<String>,
    local: &BTreeMap<String, LocalFile>,
    remote: &BTreeMap<String, StoredFile>,
    directories: &BTreeSet<String>,
    force: bool,
) -> PushPlan {
    let mut plan = PushPlan { force, ..PushPlan::default() };
    for (path, file) in local {
        let FileVersion { mode, uid, gid, .. } = file.version;
        let is_current = remote.get(path).is_some_and(|stored| {
            let is_intact = stored.state == FileState::Pushed
                && (stored.mode, stored.uid, stored.gid) == (mode, uid, gid);
            stored.pushed.as_ref() == Some(&file.version) && (is_intact || !force)
        });
        if !is_current {
            plan.files.insert(path.clone(), file.version.clone());
            plan.bytes += file.size;
        }
    }
    let is_gone = |path: &&String| {
        !local.contains_key(*path)
            && !directories.contains(*path)
            && roots.iter().any(|root| is_within(path, root))
    };
    plan.removed = remote.keys().filter(is_gone).cloned().collect();
    plan.roots = roots;
    for path in directories.iter().filter(|path| !remote.contains_key(*path)) {
        // As Docker Engine creates it.
        let (kind, digest) = (FileKind::Directory, String::new());
        plan.files.insert(path.clone(), FileVersion { kind, digest, mode: 0o755, uid: 0, gid: 0 });
        plan.roots.insert(path.clone());
    }
    plan
}

pub fn send(plan: PushPlan) -> Result<PushReport> {
    let line = serde_json::to_string(&plan)?;
    ensure!((line.len() as u64) < PLAN_MAX, "too many changes for one push; name fewer paths");
    let write = move |out: &mut dyn Write| {
        writeln!(out, "{line}")?;
        let mut archive = tar::Builder::new(out);
        for (path, version) in &plan.files {
            append(&mut archive, path, version.kind)
                .map_err(|error| io::Error::other(format!("cannot read {path}: {error}")))?;
        }
        archive.finish()
    };
    let response = docker::request(Method::POST, (ROUTE, &[]), Some(Box::new(write)))?;
    serde_json::from_reader(response).context("invalid response from the endpoint")
}

/// The owners and modes are in the plan.
fn append(archive: &mut tar::Builder<impl Write>, path: &str, kind: FileKind) -> io::Result<()> {
    let (mut header, name) = (tar::Header::new_gnu(), &path[1..]);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    match kind {
        FileKind::File => {
            let file = File::open(path)?;
            let metadata = file.metadata()?;
            let modified = metadata.modified()?.duration_since(std::time::UNIX_EPOCH);
            header.set_mtime(modified.map_or(0, |since| since.as_secs()));
            header.set_size(metadata.len());
            let mut content = file.take(metadata.len());
            archive.append_data(&mut header, name, &mut content)?;
            match content.limit() {
                0 => Ok(()),
                _ => Err(io::Error::other("it changed during the push; push again")),
            }
        }
        FileKind::Link => {
            header.set_entry_type(tar::EntryType::Symlink);
            let target = fs::read_link(path)?;
            // `append_link` would normalize a short target.
            match header.set_link_name_literal(target.as_os_str().as_encoded_bytes()) {
                Ok(()) => archive.append_data(&mut header, name, io::empty()),
                Err(_) => archive.append_link(&mut header, name, target),
            }
        }
        FileKind::Directory | FileKind::Other => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(digest: &str) -> FileVersion {
        FileVersion { kind: FileKind::File, digest: digest.to_owned(), mode: 0o644, uid: 1, gid: 1 }
    }

    /// The paths to send and to remove.
    fn check(force: bool) -> (Vec<String>, Vec<String>) {
        let local = ["same", "edited", "new", "written", "deleted"]
            .map(|name| (format!("/p/{name}"), LocalFile { version: version(name), size: 1 }));
        let remote = [
            ("/p/same", "same", FileState::Pushed),
            ("/p/edited", "old", FileState::Pushed),
            ("/p/written", "written", FileState::Written),
            ("/p/deleted", "deleted", FileState::Deleted),
            ("/p/gone", "gone", FileState::Pushed),
            ("/data", "", FileState::Pushed),
            ("/data/seed", "seed", FileState::Pushed),
        ];
        let remote = remote.map(|(path, digest, state)| {
            let (path, kind, pushed) = (path.to_owned(), FileKind::File, Some(version(digest)));
            let (size, mode, uid, gid) = (1, 0o644, 1, 1);
            (path.clone(), StoredFile { path, kind, state, size, mode, uid, gid, pushed })
        });
        let directories = ["/data", "/logs"].map(str::to_owned).into();
        let plan =
            plan(["/p".to_owned()].into(), &local.into(), &remote.into(), &directories, force);
        (plan.files.into_keys().collect(), plan.removed.into_iter().collect())
    }

    #[test]
    fn only_local_changes_are_sent_and_force_adds_what_containers_changed() {
        let (sent, removed) = check(false);
        assert_eq!(sent, ["/logs", "/p/edited", "/p/new"]);
        assert_eq!(removed, ["/p/gone"]);
        assert_eq!(check(true).0, ["/logs", "/p/deleted", "/p/edited", "/p/new", "/p/written"]);
    }
}
