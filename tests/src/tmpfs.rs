//! Mounts for tests: a resizable tmpfs, which simulates a full disk without filling a real disk,
//! a file system that can be stalled, and a read-only bind mount.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A tmpfs that is unmounted on drop. Its users must have exited by then.
pub struct Tmpfs {
    directory: tempfile::TempDir,
}

impl Tmpfs {
    /// Mounts a tmpfs of `mib` MiB on a temporary directory.
    ///
    /// # Panics
    /// If this user may not mount. Mounting requires root, or `sudo` without a password.
    pub fn mount(mib: u64) -> Tmpfs {
        let directory = tempfile::Builder::new().prefix("berth-tmpfs-").tempdir();
        let directory = directory.expect("a directory to mount on");
        let options = format!("size={mib}m,mode=0777");
        as_root(&["mount", "-t", "tmpfs", "-o", &options, "tmpfs", text(directory.path())]);
        Tmpfs { directory }
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Resizes the file system so that `mib` MiB are free.
    pub fn shrink_to_free_mib(&self, mib: u64) {
        let used = stdout_of("df", &["--output=used", "--block-size=1K", text(self.path())]);
        let used: u64 = used.lines().nth(1).and_then(|n| n.trim().parse().ok()).expect("a number");
        self.resize(&format!("size={}k", used + mib * 1024));
    }

    pub fn grow_to_mib(&self, mib: u64) {
        self.resize(&format!("size={mib}m"));
    }

    fn resize(&self, size: &str) {
        as_root(&["mount", "-o", &format!("remount,{size}"), text(self.path())]);
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        unmount(self.path());
    }
}

/// An ext4 file system on a loop device, whose writes can be stalled. It is unmounted on drop.
pub struct Stallable {
    directory: tempfile::TempDir,
}

/// Writes block until this is dropped.
pub struct Stall<'a>(&'a Stallable);

impl Stallable {
    /// Mounts a sparse file system of `mib` MiB.
    ///
    /// # Panics
    /// If this user may not mount, or the kernel has no loop devices.
    pub fn mount(mib: u64) -> Stallable {
        let image = tempfile::NamedTempFile::new().expect("a temporary file");
        image.as_file().set_len(mib << 20).expect("a sparse file");
        let directory = tempfile::Builder::new().prefix("berth-ext4-").tempdir();
        let directory = directory.expect("a directory to mount on");
        as_root(&["/sbin/mkfs.ext4", "-q", "-E", "lazy_itable_init=0", text(image.path())]);
        as_root(&["mount", "-o", "loop", text(image.path()), text(directory.path())]);
        as_root(&["chmod", "0777", text(directory.path())]);
        Stallable { directory }
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn stall(&self) -> Stall<'_> {
        as_root(&["/sbin/fsfreeze", "--freeze", text(self.path())]);
        Stall(self)
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        as_root(&["/sbin/fsfreeze", "--unfreeze", text(self.0.path())]);
    }
}

impl Drop for Stallable {
    fn drop(&mut self) {
        unmount(self.path());
    }
}

/// A read-only bind mount of a directory, unmounted on drop.
pub struct ReadOnly {
    directory: tempfile::TempDir,
}

impl ReadOnly {
    /// Bind-mounts `source` read-only on a temporary directory.
    ///
    /// # Panics
    /// If this user may not mount, like [`Tmpfs::mount`].
    pub fn view(source: &Path) -> ReadOnly {
        let directory = tempfile::Builder::new().prefix("berth-read-only-").tempdir();
        let directory = directory.expect("a directory to mount on");
        as_root(&["mount", "--bind", text(source), text(directory.path())]);
        let view = ReadOnly { directory };
        as_root(&["mount", "-o", "remount,bind,ro", text(view.path())]);
        view
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for ReadOnly {
    fn drop(&mut self) {
        unmount(self.path());
    }
}

fn unmount(path: &Path) {
    match run_as_root(&["umount", text(path)]) {
        Ok(output) if output.status.success() => {}
        Ok(output) => eprintln!("umount: {}", String::from_utf8_lossy(&output.stderr)),
        Err(error) => eprintln!("umount: {error}"),
    }
}

/// Links `datastores` in a state directory to `tmpfs`, so that the cell's datastores are stored
/// there.
pub fn put_datastores_on(tmpfs: &Tmpfs, state: &Path) {
    let link: PathBuf = state.join("datastores");
    std::os::unix::fs::symlink(tmpfs.path(), link).expect("a link in the state directory");
}

fn as_root(arguments: &[&str]) {
    let output = run_as_root(arguments).expect("mount or sudo can be started");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{} failed: {stderr}; this test mounts a file system: run it as root",
        arguments.join(" ")
    );
}

fn run_as_root(arguments: &[&str]) -> std::io::Result<Output> {
    if stdout_of("id", &["-u"]).trim() == "0" {
        Command::new(arguments[0]).args(&arguments[1..]).output()
    } else {
        Command::new("sudo").arg("-n").args(arguments).output()
    }
}

fn stdout_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    String::from_utf8_lossy(&output.expect("a program of coreutils").stdout).into_owned()
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a text path")
}
