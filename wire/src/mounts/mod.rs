//! The mounts of this process, as `/proc/self/mountinfo` lists them.

mod record;

pub use record::MountRecord;

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    pub point: PathBuf,
    /// The file system type, such as `nfs4`.
    pub kind: String,
    /// The options of the mount and of its file system.
    pub options: Vec<String>,
}

impl Mount {
    pub fn has(&self, option: &str) -> bool {
        self.options.iter().any(|own| own == option)
    }
}

pub fn here() -> io::Result<Vec<Mount>> {
    Ok(parse(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo")?)))
}

/// Returns the mount that contains `path`, which must be canonical.
pub fn holding<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    // `max_by_key` returns the last maximum, which is correct: a later mount hides an earlier mount
    // at the same point.
    let ancestors = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    ancestors.max_by_key(|mount| mount.point.as_os_str().len())
}

/// Returns the point of the mount that contains `path` now.
pub fn point_of(path: &Path) -> Option<PathBuf> {
    Some(holding(&here().ok()?, &path.canonicalize().ok()?)?.point.clone())
}

/// Returns the mount point from /etc/fstab that should contain `path`, if it is not mounted.
pub fn missing_for(path: &Path) -> Option<PathBuf> {
    missing_in(
        &std::fs::read_to_string("/etc/fstab").ok()?,
        &path.canonicalize().ok()?,
        &point_of(path)?,
    )
}

fn missing_in(fstab: &str, path: &Path, current: &Path) -> Option<PathBuf> {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut points = entries.filter_map(|line| line.split_whitespace().nth(1)).map(unescaped);
    points.find(|point| path.starts_with(point) && !current.starts_with(point))
}

pub fn parse(mountinfo: &str) -> Vec<Mount> {
    let mount = |line: &str| {
        let (mount, file_system) = line.split_once(" - ")?;
        let (mut mount, mut file_system) = (mount.split(' '), file_system.split(' '));
        let (point, kind) = (unescaped(mount.nth(4)?), file_system.next()?.to_owned());
        let options = [mount.next(), file_system.nth(1)].into_iter().flatten();
        let options = options.flat_map(|list| list.split(',')).map(str::to_owned).collect();
        Some(Mount { point, kind, options })
    };
    mountinfo.lines().filter_map(mount).collect()
}

/// Decodes the octal escapes that `mountinfo` uses for spaces and other special characters.
fn unescaped(text: &str) -> PathBuf {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        let digits = tail.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) if *first == b'\\' => {
                bytes.push(byte);
                rest = &tail[3..];
            }
            Some(_) | None => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
    PathBuf::from(OsString::from_vec(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_resolves_to_deepest_and_most_recent_mount_point() {
        let mounts = parse(
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
             2 1 0:3 / /mnt/a\\040b rw shared:2 - autofs systemd-1 rw,fd=5\n\
             3 2 0:4 / /mnt/a\\040b rw,noatime - nfs4 filer:/x rw,vers=4.2,hard\n",
        );
        let mount_of = |path: &str| holding(&mounts, Path::new(path)).unwrap();
        assert_eq!([&mount_of("/mnt/a b/c").kind, &mount_of("/mnt/a bc").kind], ["nfs4", "ext4"]);
        assert!(mount_of("/mnt/a b").has("hard") && mount_of("/mnt/a b").has("noatime"));
    }

    #[test]
    fn directory_below_an_unmounted_entry_of_fstab_is_missing() {
        let fstab = "a / ext4\n#b /mnt nfs\nb /mnt/n\\040s nfs\nc none swap\n";
        let missing = |path, current| missing_in(fstab, Path::new(path), Path::new(current));
        assert_eq!(missing("/mnt/n s/berth", "/"), Some("/mnt/n s".into()));
        assert_eq!(
            [missing("/mnt/n s/berth", "/mnt/n s"), missing("/mnt/other", "/")],
            [None, None]
        );
    }
}
