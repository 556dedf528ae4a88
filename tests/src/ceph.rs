//! A private Ceph cluster on loopback, run by `tests/suites/ceph.sh`. Only one can run at a time.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use crate::from_environment;

/// The cluster is deleted on drop.
pub struct Ceph {
    directory: tempfile::TempDir,
    packages: String,
}

impl Ceph {
    /// Starts the cluster. Requires root.
    pub fn start() -> Ceph {
        let directory = tempfile::Builder::new().prefix("berth-ceph-").tempdir();
        let directory = directory.expect("a directory for the cluster");
        let ceph = Ceph { directory, packages: from_environment("CEPH_PREFIX") };
        ceph.ok(&["up", "127.0.0.1"]);
        ceph
    }

    /// Mounts the file system with a new client for `host`, in place of its earlier one.
    pub fn mount(&self, host: &str) -> PathBuf {
        self.ok(&["mount", host]);
        self.directory.path().join("mnt").join(host)
    }

    /// Runs a command of the script, and returns its output.
    ///
    /// # Panics
    /// If the command fails.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments).expect("bash is on PATH");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn run(&self, arguments: &[&str]) -> std::io::Result<Output> {
        Command::new("bash")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/suites/ceph.sh"))
            .arg(self.directory.path())
            .args(arguments)
            .env("CEPH_PREFIX", &self.packages)
            .stdin(Stdio::null())
            .output()
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        match self.run(&["down"]) {
            Ok(output) if output.status.success() => {}
            outcome => eprintln!("the Ceph cluster could not be stopped: {outcome:?}"),
        }
    }
}
