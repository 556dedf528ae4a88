//! Uploads local edits, and reports the remaining differences from the endpoint's files.

use super::docker;
use super::files::{ROUTE, count, format_path_list, repeat_if_interrupted, stored};
use super::local;
use super::plan::{self, Differences, Request};
use anyhow::{Context, Result, ensure};
use berth_cli_base::{progress, units};
use berth_model::file_disk::{DIRECTORY_OPTION, NAME_PREFIX};
use berth_model::files::{
    FileKind, FileVersion, PLAN_MAX, PushPlan, PushReport, is_within, overlap,
};
use berth_model::pod::{POD_LABEL, PROJECT_LABEL};
use hyper::Method;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};

pub enum Mode {
    /// `berth files push`.
    Explicit { force: bool },
    /// The automatic push before a Compose command that starts containers. Creates the
    /// `directories` that the endpoint lacks. Below a path that the project or an existing
    /// container mounts writable, this push only adds files.
    Implicit { directories: BTreeSet<String>, writable: BTreeSet<String> },
}

/// Pushes `roots`. Returns the paths that were not overwritten because containers changed them.
pub fn push(roots: &BTreeSet<String>, mode: &Mode) -> Result<Vec<String>> {
    let roots = local::outermost(roots);
    if let Some(root) = roots.iter().find(|root| is_system(root)) {
        anyhow::bail!(
            "{root} cannot be pushed: a container VM has its own /, /dev, /proc and /sys"
        );
    }
    let (local, skipped) = local::scan(&roots)?;
    let origins = local::origins(&roots, &local);
    let mut request = Request { roots, origins, ..Request::default() };
    match mode {
        Mode::Explicit { force } => request.force = *force,
        Mode::Implicit { directories, .. } => request.directories.clone_from(directories),
    }
    repeat_if_interrupted(|| {
        let remote = stored(&local::outermost(&(&request.roots | &request.directories)), false)?;
        let (mounts, aliases) = (bind_mounts(None, &request.roots)?, |path: &String| {
            local::aliases(path, &request.roots)
        });
        if let Mode::Implicit { writable, .. } = mode {
            let written = mounts.iter().filter(|(_, writes)| *writes).map(|(source, _)| source);
            request.protected = written.chain(writable).flat_map(aliases).collect();
            if !request.protected.is_empty() {
                let restored = super::files::contents()?.restored;
                let pairs = request
                    .protected
                    .iter()
                    .flat_map(|mount| restored.iter().map(move |it| (mount, it)));
                request.restored = pairs
                    .filter(|(a, (b, _))| overlap(a, b))
                    .map(|(a, (b, start))| (a.max(b).clone(), *start))
                    .collect();
            }
        }
        let (mut plan, mut differences) = plan::plan(&request, &local, &remote);
        plan.mounted = Some(mounts.iter().flat_map(|(source, _)| aliases(source)).collect());
        differences.skipped.clone_from(&skipped);
        let bytes = plan.bytes;
        // Send the plan even if it changes no file: the request also makes the endpoint finish
        // updating the copies of pushed files that containers keep on their own disks.
        let report = send(plan)?;
        for path in &report.withheld {
            let list = if local.contains_key(path) {
                &mut differences.withheld
            } else {
                &mut differences.extra
            };
            list.push(path.clone());
        }
        print_report(&report, bytes, &differences);
        Ok(report.kept)
    })
}

/// Returns the bind mount sources of the endpoint's containers, each with whether the mount is
/// writable. A project's pod mounts the whole project, so the containers in it count instead.
pub fn bind_mounts(
    pod: Option<&str>,
    roots: &BTreeSet<String>,
) -> Result<BTreeSet<(String, bool)>> {
    let list = docker::get(pod, "/containers/json", &[("all", "1")]);
    let list = list.context("cannot list the containers")?;
    let mut all = BTreeSet::new();
    for container in list.as_array().into_iter().flatten() {
        let mounts = container["Mounts"].as_array().into_iter().flatten();
        // The source of a volume is a pushed path if the volume has the option `o=bind`.
        let source = |it: &Value| Some((it["Source"].as_str()?.to_owned(), it["RW"] == true));
        let own: Vec<_> = mounts.filter_map(source).filter(|it| it.0.starts_with('/')).collect();
        let labels = &container["Labels"];
        let name = labels[POD_LABEL].as_str().filter(|_| labels[PROJECT_LABEL].is_string());
        let is_pushed = |path: &str| roots.iter().any(|root| overlap(root, path));
        match name.filter(|name| pod.is_none() && container["Names"][0] == format!("/{name}")) {
            None => all.extend(own),
            Some(name)
                if container["State"] == "running" && own.iter().any(|it| is_pushed(&it.0)) =>
            {
                let is_mounted = |path: &str| own.iter().any(|it| is_within(path, &it.0));
                all.extend(
                    bind_mounts(Some(name), roots)?.into_iter().filter(|it| is_mounted(&it.0)),
                );
            }
            Some(_) => {}
        }
    }
    Ok(all)
}

fn print_report(report: &PushReport, bytes: u64, differences: &Differences) {
    let PushReport { written, removed, touched, kept, warnings, .. } = report;
    progress::line(&if written + removed > 0 {
        format!("pushed {} ({}), removed {removed}", count(*written), units::bytes(bytes))
    } else if *touched > 0 {
        format!("pushed the modification time of {}", count(*touched))
    } else if kept.is_empty() && warnings.is_empty() && *differences == Differences::default() {
        "the pushed files are up to date".to_owned()
    } else {
        "no file was changed".to_owned()
    });
    for (paths, text) in [
        (
            &differences.withheld,
            "warning: your changes to these were not pushed, because they are in a writable mount; \
             run `berth files push`, or mount them read-only",
        ),
        (
            &differences.not_in_restored,
            "warning: these local files were not added to the restored data; if they belong there, run \
             `berth files push`",
        ),
        (
            &differences.extra,
            "warning: the endpoint has data that the local directory lacks; download it with `berth \
             files pull`, or delete it with `berth files rm`",
        ),
        (
            &differences.changed,
            "containers have changed or deleted these; download them with `berth files pull`, or \
             restore yours with `berth files push --force`",
        ),
        (
            &differences.foreign,
            "these keep the owners and modes of another checkout; apply yours with `berth files \
             push --force`",
        ),
        (
            &differences.skipped,
            "warning: sockets and devices cannot be pushed, so these were skipped",
        ),
    ] {
        if !paths.is_empty() {
            progress::line(&format!("{text}:{}", format_path_list(paths)));
        }
    }
    warnings.iter().for_each(|warning| progress::line(&format!("warning: {warning}")));
}

pub fn is_system(path: &str) -> bool {
    path == "/" || ["/dev", "/proc", "/sys"].iter().any(|top| is_within(path, top))
}

/// Sends a plan with its files. An upload goes to one volume, so a plan may take several requests.
pub fn send(plan: PushPlan) -> Result<PushReport> {
    if plan.files.len() < 2 {
        return send_part(plan);
    }
    let filters = serde_json::json!({"name": [NAME_PREFIX]}).to_string();
    let volumes = docker::get(None, "/volumes", &[("filters", &filters)])?;
    let volumes = volumes["Volumes"].as_array().into_iter().flatten();
    let disks: Vec<&str> =
        volumes.filter_map(|it| it["Options"][DIRECTORY_OPTION].as_str()).collect();
    let (mut total, parts) = (PushReport::default(), plan.split(&disks));
    let is_split = parts.len() > 1;
    for mut part in parts.into_values() {
        if is_split {
            let files = part.files.iter().filter(|(_, version)| version.kind == FileKind::File);
            part.bytes =
                files.filter_map(|(path, _)| fs::metadata(path).ok()).map(|it| it.len()).sum();
        }
        total.add(send_part(part)?);
    }
    Ok(total)
}

fn send_part(plan: PushPlan) -> Result<PushReport> {
    let line = serde_json::to_string(&plan)?;
    ensure!((line.len() as u64) < PLAN_MAX, "too many changes for one push; name fewer paths");
    let write = move |out: &mut dyn Write| {
        writeln!(out, "{line}")?;
        let mut archive = tar::Builder::new(out);
        for (path, version) in &plan.files {
            append(&mut archive, path, version)
                .map_err(|error| io::Error::other(format!("cannot read {path}: {error}")))?;
        }
        archive.finish()
    };
    let response = docker::request(Method::POST, (ROUTE, &[]), Some(Box::new(write)))?;
    serde_json::from_reader(response).context("invalid response from the endpoint")
}

/// Appends a file, symlink or named pipe to the tar archive. The real owner, mode and time are sent
/// in the `PushPlan`. Only guest agents of earlier releases use the time in the tar header.
fn append(
    archive: &mut tar::Builder<impl Write>,
    path: &str,
    version: &FileVersion,
) -> io::Result<()> {
    let (mut header, name) = (tar::Header::new_gnu(), &path[1..]);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    match version.kind {
        FileKind::File => {
            let file = File::open(path)?;
            let metadata = file.metadata()?;
            let modified = metadata.modified()?.duration_since(std::time::UNIX_EPOCH);
            header.set_mtime(modified.map_or(0, |since| since.as_secs()));
            header.set_size(metadata.len());
            let mut content = Hashing(file.take(metadata.len()), Sha256::new());
            archive.append_data(&mut header, name, &mut content)?;
            match content.0.limit() == 0 && hex::encode(content.1.finalize()) == version.digest {
                true => Ok(()),
                false => Err(io::Error::other("it changed during the push; push again")),
            }
        }
        FileKind::Link => {
            header.set_entry_type(tar::EntryType::Symlink);
            let target = fs::read_link(path)?;
            // Store the symlink target verbatim if it fits in the tar header, because `append_link`
            // would normalize the path.
            match header.set_link_name_literal(target.as_os_str().as_encoded_bytes()) {
                Ok(()) => archive.append_data(&mut header, name, io::empty()),
                Err(_) => archive.append_link(&mut header, name, target),
            }
        }
        FileKind::Other => {
            header.set_entry_type(tar::EntryType::Fifo);
            archive.append_data(&mut header, name, io::empty())
        }
        FileKind::Directory => Ok(()),
    }
}

struct Hashing<R>(R, Sha256);

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.update(&buffer[..count]);
        Ok(count)
    }
}
