//! Keeps data out of a bare mount point, where the next mount would hide it.

use super::{Mount, here, holding};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

/// A file with the mount point that last held a directory. It is a regular file, because a tool
/// that copies its parent would follow a symbolic link into `/`.
#[derive(Clone, Debug)]
pub struct MountRecord(pub PathBuf);

impl MountRecord {
    /// Whether the record is about a mount that contained `directory`.
    pub fn covers(&self, directory: &Path) -> io::Result<bool> {
        Ok(self.read()?.is_some_and(|point| resolved(directory).starts_with(point)))
    }

    /// Fails if the mount that held `directory` is gone, whether or not the directory exists.
    pub fn check(&self, directory: &Path) -> io::Result<()> {
        let directory = resolved(directory);
        self.check_in(&here()?, &directory)
    }

    /// Like [`Self::check`], and also fails if /etc/fstab names a mount for `directory` that is missing.
    pub fn check_with_fstab(&self, directory: &Path) -> io::Result<()> {
        self.check(directory)?;
        let (mounts, directory) = (here()?, resolved(directory));
        check_listed(&fs::read_to_string("/etc/fstab").unwrap_or_default(), &mounts, &directory)
    }

    /// Records the mount that holds `directory` now. A directory that has fallen back to an outer
    /// mount keeps its record.
    pub fn update(&self, directory: &Path) -> io::Result<()> {
        let directory = directory.canonicalize()?;
        self.update_in(&here()?, &directory)
    }

    fn check_in(&self, mounts: &[Mount], directory: &Path) -> io::Result<()> {
        let Some(point) = self.lost_mount(mounts, directory)? else { return Ok(()) };
        Err(io::Error::other(format!(
            "{} is not mounted; mount it, or delete {} to use the directory without it",
            point.display(),
            self.0.display()
        )))
    }

    fn lost_mount(&self, mounts: &[Mount], directory: &Path) -> io::Result<Option<PathBuf>> {
        let is_held =
            |point| holding(mounts, directory).is_some_and(|it| it.point.starts_with(point));
        Ok(self.read()?.filter(|point| directory.starts_with(point) && !is_held(point.clone())))
    }

    fn update_in(&self, mounts: &[Mount], directory: &Path) -> io::Result<()> {
        static WRITER: Mutex<()> = Mutex::new(());
        let _only_writer = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(Mount { point, .. }) = holding(mounts, directory) else { return Ok(()) };
        if self.read()?.as_ref() == Some(point) || self.lost_mount(mounts, directory)?.is_some() {
            return Ok(());
        }
        self.0.parent().map_or(Ok(()), fs::create_dir_all)?;
        let partial = self.0.with_file_name(".partial-mount-record");
        fs::write(&partial, point.as_os_str().as_bytes())?;
        fs::File::open(&partial)?.sync_data()?;
        fs::rename(&partial, &self.0)
    }

    fn read(&self) -> io::Result<Option<PathBuf>> {
        let problem = match fs::read(&self.0) {
            Ok(bytes) if bytes.starts_with(b"/") => {
                return Ok(Some(OsString::from_vec(bytes).into()));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Ok(_) => "it contains no path".to_owned(),
            Err(error) => error.to_string(),
        };
        let file = self.0.display();
        Err(io::Error::other(format!(
            "cannot read {file}: {problem}; check the mount, and then delete that file"
        )))
    }
}

fn check_listed(fstab: &str, mounts: &[Mount], directory: &Path) -> io::Result<()> {
    let missing =
        holding(mounts, directory).and_then(|it| super::missing_in(fstab, directory, &it.point));
    missing.map_or(Ok(()), |point| {
        Err(io::Error::other(format!(
            "{} is not mounted; mount it, or remove it from /etc/fstab",
            point.display()
        )))
    })
}

/// Makes the existing part of a path canonical. The access triggers an automount.
fn resolved(directory: &Path) -> PathBuf {
    let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    let resolve = |ancestor: &Path| {
        let _opened = fs::read_dir(ancestor);
        Some(ancestor.canonicalize().ok()?.join(directory.strip_prefix(ancestor).ok()?))
    };
    directory.ancestors().find_map(resolve).unwrap_or_else(|| directory.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_refused_only_while_its_recorded_mount_is_gone() {
        let state = tempfile::tempdir().unwrap();
        let record = MountRecord(state.path().join("mounts/vault"));
        let check = |point: &str, directory: &str| {
            let mounts = [Mount { point: point.into(), kind: String::new(), options: Vec::new() }];
            record.update_in(&mounts, Path::new(directory)).unwrap();
            record.check_in(&mounts, Path::new(directory)).map_err(|error| error.to_string())
        };
        check("/", "/nas/backups").unwrap();
        check("/nas", "/nas/backups").unwrap();
        assert!(check("/", "/nas/backups").unwrap_err().starts_with("/nas is not mounted"));
        check("/nas", "/nas/backups").unwrap();
        check("/", "/srv/backups").unwrap();
    }

    #[test]
    fn missing_directory_and_damaged_record_do_not_skip_the_check() {
        let state = tempfile::tempdir().unwrap();
        let (record, nas) = (
            MountRecord(state.path().join("record")),
            state.path().canonicalize().unwrap().join("nas"),
        );
        for (content, error) in
            [(nas.to_str().unwrap(), "is not mounted"), ("", "contains no path")]
        {
            fs::write(&record.0, content).unwrap();
            assert!(record.check(&nas.join("backups")).unwrap_err().to_string().contains(error));
        }
    }

    #[test]
    fn directory_below_a_listed_mount_point_is_refused_until_that_is_mounted() {
        let mount = |point: &str| Mount {
            point: point.into(),
            kind: String::new(),
            options: Default::default(),
        };
        let check = |points: &[&str], directory: &str| {
            let mounts = Vec::from_iter(points.iter().copied().map(mount));
            check_listed("/dev/a / ext4\nnas:/b /mnt/b nfs\n", &mounts, Path::new(directory))
                .is_ok()
        };
        assert!(
            !check(&["/"], "/mnt/b/new")
                && check(&["/", "/mnt/b"], "/mnt/b/new")
                && check(&["/"], "/mnt/c")
        );
    }
}
