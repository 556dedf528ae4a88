//! Downloads pushed files, including changes made by containers.
//!
//! Guarantees: nothing is written outside the target. Symlinks are followed only up to the `--to`
//! directory or an outermost pushed path, because any other symlink may have come from a container.
//! Unless `force` is set, a local file is replaced only if it is unchanged since the last push or
//! pull.

use super::files::{ROUTE, format_path_list, query, stored};
use super::{docker, local, push};
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::progress;
use berth_model::files::{
    FILES_MAX, FileKind, FileState, FileTime, FileVersion, INTERRUPTED, PushPlan, StoredFile,
    is_within,
};
use hyper::Method;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use tar::EntryType;

#[derive(Default)]
struct Pull {
    /// Maps each requested remote path to its local destination, as a base path and a path relative
    /// to the base. Symlinks are followed only in the base.
    targets: BTreeMap<PathBuf, (PathBuf, PathBuf)>,
    pushed: BTreeMap<String, StoredFile>,
    force: bool,
    /// Local versions of the files whose content matches the endpoint's after the pull, keyed by
    /// remote path.
    pulled: BTreeMap<String, FileVersion>,
    /// Paths in `pulled` whose local content already matched before the pull.
    unchanged: BTreeSet<String>,
    /// Paths in `unchanged` whose local modification time the pull set.
    touched: BTreeSet<String>,
    /// The modification times that local directories get once their entries are written, each with
    /// the remote path if the directory itself is pulled.
    directories: Vec<(PathBuf, FileTime, Option<String>)>,
    conflicts: Vec<String>,
    /// Device nodes, which are never pulled.
    skipped: Vec<String>,
}

/// Downloads each path to the same local path, or into the directory `to`. Returns the local paths
/// that were not overwritten.
pub fn pull(paths: &BTreeSet<String>, to: Option<&Path>, force: bool) -> Result<Vec<String>> {
    let paths = local::outermost(paths);
    let mut pull = Pull { pushed: stored(&paths, true)?, force, ..Pull::default() };
    let roots = local::outermost(&stored(&BTreeSet::new(), true)?.into_keys().collect());
    for path in &paths {
        let (path, root) = (Path::new(path), roots.iter().find(|root| is_within(path, root)));
        let (top, rest) = match (to, root) {
            (Some(to), _) => (to, Path::new(path.file_name().unwrap_or_default())),
            (None, Some(root)) => (Path::new(root), path.strip_prefix(root)?),
            (None, None) => (path, Path::new("")),
        };
        let top = top.canonicalize().unwrap_or_else(|_| top.to_owned());
        if to.is_none() {
            pull.keep_parent_times(&top, rest);
        }
        pull.targets.insert(path.to_owned(), (top, rest.to_owned()));
    }
    let route = format!("{ROUTE}/archive");
    let missing = pull.unpack(docker::request(Method::GET, (&route, &query(&paths)), None)?);
    pull.set_directory_times();
    let is_new = |(path, it): &(&String, &FileVersion)| {
        it.kind != FileKind::Directory && !pull.unchanged.contains(*path)
    };
    let count = pull.pulled.iter().filter(is_new).count() as u64;
    // Report the pulled versions to the endpoint even after an error. Otherwise the next push would
    // treat the files already downloaded as local edits.
    if to.is_none()
        && let Err(error) = pull.record(&paths)
    {
        progress::line(&format!(
            "warning: the pull was not recorded, so repeat it before you edit these files: {error:#}"
        ));
    }
    let missing = missing?;
    if !pull.skipped.is_empty() {
        let paths = format_path_list(&pull.skipped);
        progress::line(&format!(
            "warning: devices cannot be pulled, so these were skipped:{paths}"
        ));
    }
    progress::line(&format!("pulled {}", super::files::count(count)));
    match missing.first() {
        Some(path) => bail!("{} has not been pushed; see `berth files ls`", path.display()),
        None => Ok(pull.conflicts),
    }
}

impl Pull {
    /// Records the times of the pushed directories from `top` to the parent of `rest`. The pull
    /// restores them, because the next push would treat a new time as an edit.
    fn keep_parent_times(&mut self, top: &Path, rest: &Path) {
        let mut parent = top.to_owned();
        for part in rest.components() {
            let Some(found) = fs::symlink_metadata(&parent).ok().filter(fs::Metadata::is_dir)
            else {
                return;
            };
            self.directories.push((parent.clone(), local::modified(&found), None));
            parent.push(part);
        }
    }

    fn set_directory_times(&mut self) {
        for (directory, time, name) in std::mem::take(&mut self.directories) {
            // Setting the time fails for a directory of another user, which then keeps its time.
            let set = set_modified(&directory, time).and_then(|()| directory.symlink_metadata());
            if let (Ok(found), Some(name)) = (set, name)
                && let Some(version) = self.pulled.get_mut(&name)
            {
                version.modified = Some(local::modified(&found));
                self.touched.insert(name);
            }
        }
    }

    /// Reports the pulled versions to the endpoint, as the baseline for the next push from this
    /// directory.
    fn record(&mut self, paths: &BTreeSet<String>) -> Result<()> {
        let origins: Vec<_> = paths.iter().map(|it| (it, local::origin(Path::new(it)))).collect();
        let local_origins = local::origins(paths, &BTreeMap::new());
        let mut pulled = BTreeMap::new();
        for (path, mut version) in std::mem::take(&mut self.pulled) {
            let origin = origins.iter().find(|(top, _)| is_within(&path, top));
            version.origin = origin.map(|(_, origin)| origin.clone()).unwrap_or_default();
            let stored = self.pushed.get(&path).filter(|_| self.unchanged.contains(&path));
            if let Some((stored, last)) = stored.and_then(|it| Some((it, it.pushed.as_ref()?))) {
                let is_here = local_origins.contains(&last.origin);
                let has_new_time =
                    self.touched.contains(&path) && version.modified != last.modified;
                let is_recorded =
                    if is_here { !has_new_time } else { stored.state == FileState::Pushed };
                if last.has_content_of(&version) && is_recorded {
                    continue;
                }
                // Keep the owner and mode recorded by the last push or pull, so that the next push
                // still detects a local `chown` or `chmod` as an edit.
                if is_here && last.kind == version.kind {
                    version = FileVersion {
                        digest: version.digest,
                        modified: version.modified,
                        ..last.clone()
                    };
                }
            }
            if pulled.len() < FILES_MAX {
                pulled.insert(path, version);
            }
        }
        if pulled.is_empty() {
            return Ok(());
        }
        push::send(PushPlan { pulled, ..PushPlan::default() }).map(drop)
    }

    /// Extracts the archive. Returns the requested paths that it does not contain.
    fn unpack(&mut self, archive: impl Read) -> Result<BTreeSet<PathBuf>> {
        let mut missing: BTreeSet<PathBuf> = self.targets.keys().cloned().collect();
        let mut archive = tar::Archive::new(archive);
        for entry in archive.entries()? {
            let mut entry = entry?;
            let path = Path::new("/").join(entry.path()?).components().collect::<PathBuf>();
            missing.remove(&path);
            match self.locate(&path)? {
                Some(file) => self
                    .write(&mut entry, &path, &file)
                    .with_context(|| format!("cannot write {}", file.display()))?,
                None => self.conflicts.push(path.display().to_string()),
            }
        }
        // Read the rest of the response, to detect a download that was interrupted between two tar
        // entries.
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        Ok(missing)
    }

    /// Maps a remote path to its local path. Returns `None` if a parent component is a symlink or a
    /// file.
    fn locate(&self, path: &Path) -> Result<Option<PathBuf>> {
        let mut targets = self.targets.iter();
        let found = targets.find_map(|(top, target)| Some((target, path.strip_prefix(top).ok()?)));
        let ((top, named), rest) =
            found.context("the endpoint sent a file that was not requested")?;
        let mut file = top.clone();
        for part in named.components().chain(rest.components()) {
            ensure!(matches!(part, Component::Normal(_)), "the endpoint sent an invalid path");
            if fs::symlink_metadata(&file).is_ok_and(|parent| !parent.is_dir()) {
                return Ok(None);
            }
            file.push(part);
        }
        Ok(Some(file))
    }

    fn write(&mut self, entry: &mut tar::Entry<impl Read>, path: &Path, file: &Path) -> Result<()> {
        let (header, parent) = (entry.header().clone(), file.parent().unwrap_or(file));
        let (old, time) = (fs::symlink_metadata(file).ok(), archived_time(entry)?);
        let name = path.to_string_lossy().into_owned();
        fs::create_dir_all(parent)?;
        if header.entry_type().is_dir() {
            match old {
                // The mount point of a file disk precedes the disk's own entry.
                Some(old)
                    if old.is_dir()
                        && self.pulled.contains_key(&name)
                        && !self.unchanged.contains(&name) => {}
                Some(old) if old.is_dir() => {
                    self.pulled.insert(name.clone(), local::version(file, &old)?);
                    self.directories.push((file.to_owned(), time, Some(name.clone())));
                    self.unchanged.insert(name);
                    return Ok(());
                }
                Some(_) if !self.force => {
                    self.conflicts.push(file.display().to_string());
                    return Ok(());
                }
                Some(_) => fs::remove_file(file)?,
                None => {}
            }
            fs::create_dir_all(file)?;
            set_access(file, &header, 0o700)?;
            self.directories.push((file.to_owned(), time, Some(name.clone())));
            self.pulled.insert(name, local::version(file, &file.metadata()?)?);
            return Ok(());
        }
        // Stage the new file in a directory that other users cannot access.
        let scratch = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let new = scratch.path().join("new");
        let link = entry.link_name()?.unwrap_or_default().into_owned();
        let kind = header.entry_type();
        if kind == EntryType::Symlink {
            symlink(link, &new)?;
        } else if kind == EntryType::Link || kind == EntryType::Regular {
            let mut out = fs::File::create(&new)?;
            if kind == EntryType::Regular {
                ensure!(io::copy(entry, &mut out)? == entry.size(), INTERRUPTED);
            } else {
                let first = Path::new("/").join(link);
                let version = self.pulled.get(&*first.to_string_lossy());
                let is_pulled = version.is_some_and(|it| it.kind == FileKind::File);
                let Some(first) = self.locate(&first)?.filter(|_| is_pulled) else {
                    // A hard link in the archive is extracted as a copy of its local target file.
                    // The pull did not overwrite that file, so a copy would not have the endpoint's
                    // content.
                    self.conflicts.push(file.display().to_string());
                    return Ok(());
                };
                io::copy(&mut fs::File::open(first)?, &mut out)?;
            }
        } else if kind == EntryType::Fifo {
            nix::unistd::mkfifo(&new, nix::sys::stat::Mode::S_IRUSR)?;
        } else {
            self.skipped.push(name);
            return Ok(());
        }
        set_access(&new, &header, 0o400)?;
        set_modified(&new, time)?;
        let version = local::version(&new, &fs::symlink_metadata(&new)?)?;
        if let Some(old) = old {
            let (mut old, is_directory) = (local::version(file, &old)?, old.is_dir());
            let pushed = self.pushed.get(&name).and_then(|stored| stored.pushed.as_ref());
            if old.has_content_of(&version) {
                // A time that changed locally is an edit, which only a forced pull overwrites.
                let may_touch = self.force || pushed.is_some_and(|it| it.modified == old.modified);
                if may_touch && old.modified != version.modified && set_modified(file, time).is_ok()
                {
                    old.modified = version.modified;
                    self.touched.insert(name.clone());
                }
                self.pulled.insert(name.clone(), old);
                self.unchanged.insert(name);
                return Ok(());
            }
            if is_directory || !self.force && !pushed.is_some_and(|it| old.has_content_of(it)) {
                self.conflicts.push(file.display().to_string());
                return Ok(());
            }
        }
        fs::rename(new, file)?;
        self.pulled.insert(name, version);
        Ok(())
    }
}

/// Returns an entry's modification time. Its PAX record, if any, has nine decimal places.
fn archived_time(entry: &mut tar::Entry<impl Read>) -> io::Result<FileTime> {
    let seconds = entry.header().mtime()?.min(1 << 40) as i64;
    let mut records = entry.pax_extensions()?.into_iter().flatten().flatten();
    let record = records.find(|record| record.key_bytes() == b"mtime");
    let nanos = record.and_then(|it| it.value().ok()?.split_once('.')?.1.parse::<u32>().ok());
    Ok((seconds, nanos.filter(|nanos| *nanos < 1_000_000_000).unwrap_or(0)))
}

/// Sets the modification time of a file, or of a symlink itself.
fn set_modified(file: &Path, (seconds, nanos): FileTime) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: seconds, tv_nsec: nanos.into() },
    };
    Ok(utimensat(CWD, file, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Applies the archived mode, and the owner if running as root. Drops the setuid, setgid and sticky
/// bits, so that a container cannot create a local setuid program.
fn set_access(file: &Path, header: &tar::Header, at_least: u32) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        lchown(file, header.uid()?.try_into().ok(), header.gid()?.try_into().ok())?;
    }
    match file.is_symlink() {
        true => Ok(()),
        false => {
            fs::set_permissions(file, Permissions::from_mode(header.mode()? & 0o777 | at_least))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a tar archive. An entry whose content starts with `->` becomes a symlink.
    fn archive(entries: &[(&str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o4755);
            header.set_uid(0);
            header.set_gid(0);
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            let link = text.strip_prefix("->");
            if let Some(target) = link {
                header.set_entry_type(EntryType::Symlink);
                header.set_link_name_literal(target).unwrap();
            }
            let text = if link.is_some() { "" } else { text };
            header.set_size(text.len() as u64);
            header.set_cksum();
            builder.append(&header, text.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn pull_into(directory: &Path) -> Pull {
        fs::create_dir_all(directory).unwrap();
        let targets = [("/p".into(), (directory.to_owned(), PathBuf::new()))].into();
        Pull { targets, ..Pull::default() }
    }

    #[test]
    fn symlink_from_earlier_pull_is_not_followed() {
        for (named, force) in [("out", false), ("out", true), ("out/sub", false), ("out/sub", true)]
        {
            let (top, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            symlink(outside.path(), top.path().join("out")).unwrap();
            let targets = [(Path::new("/p").join(named), (top.path().to_owned(), named.into()))];
            let mut pull = Pull { targets: targets.into(), force, ..Pull::default() };
            pull.unpack(&archive(&[(&format!("p/{named}/file"), "x")])[..]).unwrap();
            assert_eq!(outside.path().read_dir().unwrap().count(), 0, "{named}");
            assert_eq!(pull.conflicts.len(), 1);
        }
    }

    #[test]
    fn pull_writes_nothing_outside_requested_path() {
        let top = tempfile::tempdir().unwrap();
        let mut pull = pull_into(&top.path().join("p"));
        pull.unpack(&archive(&[("p/up", "->.."), ("p/up/x", "x"), ("p/suid", "")])[..]).unwrap();
        assert_eq!(pull.conflicts, ["/p/up/x"]);
        for name in ["p/../x", "x"] {
            assert!(pull.unpack(&archive(&[(name, "x")])[..]).is_err(), "{name}");
        }
        assert!(!top.path().join("x").exists());
        assert_eq!(pull.pulled["/p/suid"].mode, 0o755);
    }

    #[test]
    fn pull_keeps_times_and_pipes_and_skips_devices() {
        let top = tempfile::tempdir().unwrap();
        let (mut pull, mut builder) = (pull_into(top.path()), tar::Builder::new(Vec::new()));
        for (name, kind) in [
            ("p/d", EntryType::Directory),
            ("p/d/file", EntryType::Regular),
            ("p/d/link", EntryType::Symlink),
            ("p/d/pipe", EntryType::Fifo),
            ("p/d/device", EntryType::Char),
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(0o755);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(0);
            header.set_mtime(1_000);
            header.set_link_name("nowhere").unwrap();
            builder.append_pax_extensions([("mtime", &b"1000.000000005"[..])]).unwrap();
            builder.append_data(&mut header, name, io::empty()).unwrap();
        }
        pull.unpack(&builder.into_inner().unwrap()[..]).unwrap();
        pull.set_directory_times();
        assert_eq!(pull.skipped, ["/p/d/device"]);
        assert!(pull.pulled["/p/d/pipe"].is_pipe());
        assert!(pull.pulled.values().all(|it| it.modified == Some((1_000, 5))));
    }

    #[test]
    fn pull_keeps_local_edit_unless_forced() {
        let top = tempfile::tempdir().unwrap();
        let mut pull = pull_into(top.path());
        for name in ["edited", "untouched"] {
            let (file, path) = (top.path().join(name), format!("/p/{name}"));
            fs::write(&file, "pushed").unwrap();
            let pushed = local::version(&file, &file.metadata().unwrap()).ok();
            let (kind, state, size, mode, uid, gid) =
                (FileKind::File, FileState::Written, 0, 0, 0, 0);
            pull.pushed.insert(
                path.clone(),
                StoredFile { path, kind, state, size, mode, uid, gid, pushed, is_pulled: false },
            );
        }
        fs::write(top.path().join("edited"), "local").unwrap();
        let read = |name| fs::read_to_string(top.path().join(name)).unwrap();
        let bytes = archive(&[("p/edited", "container"), ("p/untouched", "container")]);
        pull.unpack(&bytes[..]).unwrap();
        assert_eq!([read("edited"), read("untouched")], ["local", "container"]);
        pull.force = true;
        pull.unpack(&bytes[..]).unwrap();
        assert_eq!(read("edited"), "container");
    }
}
