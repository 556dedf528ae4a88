//! Extracts an archive into a stopped container. This runs in an offline inspection: a VM that is
//! started only to access the container's files, and that lacks some of the container's mounts.
//!
//! Guarantees: no entry is written where a mount will hide it. An entry for a shared volume is
//! returned to the API server, which forwards it to that volume. An entry for a read-only mount or
//! a tmpfs is refused.

use super::unpack::{UnpackOptions, join_within, unpack_except};
use crate::error::{AgentError, ErrorContext as _};
use berth_model::container::guest_operation::{FORWARDED_MAX, OfflineAccess, OfflineMount};
use berth_tar::{TarEntry, TarKind, TarWriter};
use std::ffi::OsStr;
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const ADVICE: &str = "start the container, and copy again";
/// Estimated bytes of tar overhead per entry, in addition to the entry's content.
const ENTRY_BYTES: u64 = 2048;

/// The container's mount points, with the image's symlinks resolved. Each is paired with how it can
/// be accessed while the container is stopped.
struct Mounts(Vec<(PathBuf, OfflineAccess)>);

/// Extracts the archive and returns the reply to `GuestOperation::UnpackOffline`.
pub fn unpack(
    input: impl Read,
    into: &Path,
    options: &UnpackOptions,
    offline_mounts: &[OfflineMount],
) -> Result<Vec<u8>, AgentError> {
    let mounts = Mounts::resolve(offline_mounts);
    let mut archives: Vec<_> = offline_mounts.iter().map(|_| None).collect();
    let mut total = 0_u64;
    let locate =
        |name: &[u8]| mounts.absent(&join_within(into, Path::new(OsStr::from_bytes(name)))?);
    unpack_except(input, into, options, |entry, data| {
        let Some((mount, rest)) = locate(&entry.path) else { return Ok(false) };
        let (point, access) = &mounts.0[mount];
        let refuse = |reason: &str| {
            let (name, point) = (String::from_utf8_lossy(&entry.path), point.display());
            Err(AgentError::new(format!("cannot copy {name} to the mount at {point}: {reason}")))
        };
        match access {
            _ if rest.is_empty() && entry.kind == TarKind::Directory => return Ok(true),
            OfflineAccess::ReadOnly => return refuse("mounted volume is marked read-only"),
            OfflineAccess::Tmpfs => {
                return refuse(&format!("a tmpfs exists only while its container runs; {ADVICE}"));
            }
            _ if rest.is_empty() => return refuse("a mount point cannot be replaced"),
            OfflineAccess::Forwarded { is_new: true } if would_populate(point) => {
                return refuse(&format!("the image has yet to populate its volume; {ADVICE}"));
            }
            OfflineAccess::Forwarded { .. } | OfflineAccess::Direct => {}
        }
        total = total
            .saturating_add(entry.size)
            .saturating_add(ENTRY_BYTES + entry.metadata_size() as u64);
        if total > FORWARDED_MAX as u64 {
            let limit = FORWARDED_MAX >> 20;
            return refuse(&format!(
                "a stopped container takes at most {limit} MiB there; {ADVICE}"
            ));
        }
        let mut entry = TarEntry { path: rest, ..entry.clone() };
        if let TarKind::Link(first) = &mut entry.kind {
            match locate(first) {
                Some((other, rest)) if other == mount => *first = rest,
                Some(_) | None => return refuse("invalid cross-device link"),
            }
        }
        if let Some((uid, gid)) = options.owner {
            (entry.uid, entry.gid) = (uid.into(), gid.into());
        }
        let archive = archives[mount].get_or_insert_with(|| TarWriter::new(Vec::new()));
        archive.append(&entry, data, entry.size).during(|| "read the archive").map(|()| true)
    })?;
    let mut reply = Vec::new();
    for (mount, archive) in offline_mounts.iter().zip(archives) {
        if matches!(mount.access, OfflineAccess::Forwarded { .. }) {
            let bytes =
                archive.map(TarWriter::finish).transpose().during(|| "finish an archive")?;
            let bytes = bytes.unwrap_or_default();
            reply.extend(u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
            reply.extend(bytes);
        }
    }
    Ok(reply)
}

/// Whether populating an empty volume from the image's `directory` would add any files, or set an
/// owner other than root.
fn would_populate(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
        || fs::metadata(directory).is_ok_and(|found| (found.uid(), found.gid()) != (0, 0))
}

impl Mounts {
    fn resolve(offline_mounts: &[OfflineMount]) -> Mounts {
        let follow = |mount: &OfflineMount| {
            (Mounts(Vec::new()).follow(Path::new(&mount.path)), mount.access)
        };
        Mounts(offline_mounts.iter().map(follow).collect())
    }

    /// Resolves symlinks in the existing part of `path`, except below those of the stopped
    /// container's mounts that are not mounted in this VM.
    fn follow(&self, path: &Path) -> PathBuf {
        let mut real = PathBuf::new();
        for part in path.components() {
            real.push(part);
            if self.covering(&real).is_none() {
                real = real.canonicalize().unwrap_or(real);
            }
        }
        real
    }

    /// Returns the index of the stopped container's innermost mount that contains `path`, if that
    /// mount is not mounted in this VM.
    fn covering(&self, path: &Path) -> Option<usize> {
        let enclosing = self.0.iter().enumerate().filter(|(_, (point, _))| path.starts_with(point));
        let (mount, (_, access)) =
            enclosing.max_by_key(|(_, (point, _))| point.as_os_str().len())?;
        (*access != OfflineAccess::Direct).then_some(mount)
    }

    /// If `target` is in one of the stopped container's mounts that is not mounted in this VM,
    /// returns the mount's index and the path of `target` within the mount.
    fn absent(&self, target: &Path) -> Option<(usize, Vec<u8>)> {
        let real = self.follow(target.parent()?).join(target.file_name()?);
        let mount = self.covering(&real)?;
        Some((mount, real.strip_prefix(&self.0[mount].0).ok()?.as_os_str().as_bytes().to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARED: OfflineAccess = OfflineAccess::Forwarded { is_new: false };

    /// Copies one file into a test root that has the symlink `var/run` and several mounts. Returns
    /// a description of the outcome.
    fn copy(name: &str, size: u64) -> String {
        let root = tempfile::tempdir().unwrap();
        let top = root.path().canonicalize().unwrap();
        for directory in ["var", "run", "new/from-image"] {
            fs::create_dir_all(top.join(directory)).unwrap();
        }
        std::os::unix::fs::symlink("../run", top.join("var/run")).unwrap();
        let mounts = [
            ("var/run/app", SHARED),
            ("run/app/disk", OfflineAccess::Direct),
            ("conf", OfflineAccess::ReadOnly),
            ("tmp", OfflineAccess::Tmpfs),
            ("new", OfflineAccess::Forwarded { is_new: true }),
        ];
        let mounts = mounts.map(|(path, access)| OfflineMount {
            path: format!("{}/{path}", top.display()),
            access,
        });
        let mut archive = TarWriter::new(Vec::new());
        let data = std::io::repeat(b'x').take(size);
        archive.append(&berth_tar::entry(name, TarKind::File), data, size).unwrap();
        let own = top.metadata().map(|it| (it.uid(), it.gid())).ok();
        let options = UnpackOptions { keep_kinds: false, owner: own };
        let reply = match unpack(&archive.finish().unwrap()[..], &top, &options, &mounts) {
            Ok(reply) => reply,
            Err(error) => return error.text().rsplit(": ").next().unwrap().to_owned(),
        };
        if top.join(name).exists() {
            return "written".to_owned();
        }
        let entry = berth_tar::TarStream::new(&reply[4..]).next_entry().unwrap().unwrap();
        format!("forwarded as {}", String::from_utf8_lossy(&entry.path))
    }

    #[test]
    fn archive_entry_is_written_forwarded_or_refused_depending_on_mount() {
        for (name, size, expected) in [
            ("etc/app.ini", 1, "written"),
            ("run/app/a/b", 1, "forwarded as a/b"),
            ("var/run/app/b", 1, "forwarded as b"),
            ("var/run/app/disk/b", 1, "written"),
            ("run/app", 1, "a mount point cannot be replaced"),
            ("conf/a", 1, "mounted volume is marked read-only"),
            ("tmp/a", 1, "a tmpfs exists only"),
            ("new/a", 1, "the image has yet to populate"),
            ("run/app/a", FORWARDED_MAX as u64, "a stopped container takes at most"),
        ] {
            let found = copy(name, size);
            assert!(found.starts_with(expected), "{name}: {found}");
        }
    }
}
