//! Downloads pushed files, with what containers wrote.
//!
//! Guarantees: nothing is written outside the named paths, or through a link below them. A local
//! file is replaced only if it is as it was last pushed or pulled, unless `force` is set.

use super::files::{ROUTE, query, stored};
use super::{docker, local, push};
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::progress;
use berth_model::files::{FILES_MAX, FileVersion, PushPlan, StoredFile};
use hyper::Method;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tar::EntryType;

#[derive(Default)]
struct Pull {
    /// Where each named path goes.
    targets: BTreeMap<PathBuf, PathBuf>,
    pushed: BTreeMap<String, StoredFile>,
    force: bool,
    /// The local versions of the files that were written, by their paths in the endpoint.
    pulled: BTreeMap<String, FileVersion>,
    kept: Vec<String>,
}

/// Writes each path to its own place, or into the directory `to`. Returns the local paths that were
/// not overwritten.
pub fn pull(paths: &BTreeSet<String>, to: Option<&Path>, force: bool) -> Result<Vec<String>> {
    let paths = local::outermost(paths);
    let mut pull = Pull { pushed: stored(&paths, true)?, force, ..Pull::default() };
    for path in paths.iter().map(Path::new) {
        let target = to.map_or(path.to_owned(), |to| to.join(path.file_name().unwrap_or_default()));
        // A push follows a link here too.
        pull.targets.insert(path.to_owned(), target.canonicalize().unwrap_or(target));
    }
    let route = format!("{ROUTE}/archive");
    let missing = pull.unpack(docker::request(Method::GET, (&route, &query(&paths)), None)?)?;
    progress::line(&format!("pulled {}", super::files::count(pull.pulled.len() as u64)));
    if to.is_none() && !pull.pulled.is_empty() {
        let pulled = pull.pulled.into_iter().take(FILES_MAX).collect();
        push::send(PushPlan { pulled, ..PushPlan::default() })?;
    }
    match missing.first() {
        Some(path) => bail!("{} has not been pushed; see `berth files ls`", path.display()),
        None => Ok(pull.kept),
    }
}

impl Pull {
    /// Returns the named paths that the archive lacks.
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
                None => self.kept.push(path.display().to_string()),
            }
        }
        // An interrupted download is an error, even if it ends between two entries.
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        Ok(missing)
    }

    /// `None` if a link or a file is in the way.
    fn locate(&self, path: &Path) -> Result<Option<PathBuf>> {
        let mut targets = self.targets.iter();
        let found = targets.find_map(|(top, target)| Some((target, path.strip_prefix(top).ok()?)));
        let (target, rest) = found.context("the endpoint sent a file that was not requested")?;
        let mut file = target.clone();
        for part in rest.components() {
            ensure!(matches!(part, Component::Normal(_)), "the endpoint sent an invalid path");
            if !fs::symlink_metadata(&file).is_ok_and(|parent| parent.is_dir()) {
                return Ok(None);
            }
            file.push(part);
        }
        Ok(Some(file))
    }

    fn write(&mut self, entry: &mut tar::Entry<impl Read>, path: &Path, file: &Path) -> Result<()> {
        let (header, parent) = (entry.header().clone(), file.parent().unwrap_or(file));
        let old = fs::symlink_metadata(file).ok();
        fs::create_dir_all(parent)?;
        if header.entry_type().is_dir() {
            match old {
                Some(old) if old.is_dir() => return Ok(()),
                Some(_) if !self.force => {
                    self.kept.push(file.display().to_string());
                    return Ok(());
                }
                Some(_) => fs::remove_file(file)?,
                None => {}
            }
            fs::create_dir(file)?;
            return Ok(set_access(file, &header, 0o700)?);
        }
        // Only its owner can enter it.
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
                ensure!(io::copy(entry, &mut out)? == entry.size(), "the download was interrupted");
            } else {
                let first = self.locate(&Path::new("/").join(link))?;
                let first = first.filter(|first| first.is_file() && !first.is_symlink());
                io::copy(
                    &mut fs::File::open(first.context("its first name was not pulled")?)?,
                    &mut out,
                )?;
            }
            out.set_modified(UNIX_EPOCH + Duration::from_secs(header.mtime()?.min(1 << 40)))?;
        } else {
            // Pipes and devices.
            return Ok(());
        }
        set_access(&new, &header, 0o400)?;
        let version = local::version(&new, &fs::symlink_metadata(&new)?)?;
        let name = path.to_string_lossy().into_owned();
        if let Some(old) = old {
            let (old, is_directory) = (local::version(file, &old)?, old.is_dir());
            let is_like =
                |other: &FileVersion| (old.kind, &old.digest) == (other.kind, &other.digest);
            if is_like(&version) {
                return Ok(());
            }
            let pushed = self.pushed.get(&name).and_then(|stored| stored.pushed.as_ref());
            if is_directory || !self.force && !pushed.is_some_and(is_like) {
                self.kept.push(file.display().to_string());
                return Ok(());
            }
        }
        fs::rename(new, file)?;
        self.pulled.insert(name, version);
        Ok(())
    }
}

/// Only root can keep the owner. A container must not create a set-user-ID program here.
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
    use berth_model::files::{FileKind, FileState};

    /// An entry with `->` is a link.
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
        Pull { targets: [("/p".into(), directory.to_owned())].into(), ..Pull::default() }
    }

    #[test]
    fn nothing_is_written_outside_the_named_path() {
        let top = tempfile::tempdir().unwrap();
        let mut pull = pull_into(&top.path().join("p"));
        pull.unpack(&archive(&[("p/up", "->.."), ("p/up/x", "x"), ("p/suid", "")])[..]).unwrap();
        assert_eq!(pull.kept, ["/p/up/x"]);
        for name in ["p/../x", "x"] {
            assert!(pull.unpack(&archive(&[(name, "x")])[..]).is_err(), "{name}");
        }
        assert!(!top.path().join("x").exists());
        assert_eq!(pull.pulled["/p/suid"].mode, 0o755);
    }

    #[test]
    fn a_local_edit_is_kept_unless_forced() {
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
                StoredFile { path, kind, state, size, mode, uid, gid, pushed },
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
