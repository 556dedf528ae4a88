//! A private NFS server that a cell's guests can reach. It is Debian's `nfs-ganesha`, which needs
//! no kernel support.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::cell::Cell;
use crate::outside::Outside;
use crate::{from_environment, wait};

pub struct NfsServer {
    /// The URL of the exported directory, in the form `nfs://address/files`.
    pub url: String,
    directory: tempfile::TempDir,
    process: Child,
    _machine: Outside,
}

impl NfsServer {
    /// Starts an NFS server in a network namespace outside the cell, because guests cannot reach
    /// the hosts of `cell`. The export does not squash root.
    ///
    /// # Panics
    /// If the hosts do not have their own network namespaces.
    pub fn start(cell: &Cell) -> NfsServer {
        let directory = tempfile::tempdir().expect("a directory for the server");
        let path = |name: &str| directory.path().join(name);
        let (files, state) = (path("files"), path("state"));
        for folder in [&files, &state] {
            fs::create_dir(folder).expect("a directory for the server");
        }
        let machine = Outside::create(cell);
        let address = machine.address;

        let packages = from_environment("NFS_GANESHA");
        let packages: Vec<PathBuf> = std::env::split_paths(&packages).collect();
        let libraries = ["usr/lib/ganesha", "usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"];
        let libraries =
            packages.iter().flat_map(|package| libraries.map(|name| package.join(name)));
        let program = packages[0].join("usr/bin/ganesha.nfsd");
        let modules = packages[1].join("usr/lib/x86_64-linux-gnu/ganesha");
        // Enable only NFSv4, or the server would wait for services that only older NFS versions
        // need.
        let config = format!(
            "NFS_CORE_PARAM {{ Protocols = 4; Bind_addr = {address}; Plugins_Dir = {modules:?};\n\
             Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false; }}\n\
             NFSV4 {{ Graceless = true; RecoveryRoot = {state:?}; UseGetpwnam = true; }}\n\
             EXPORT {{ Export_Id = 1; Path = {files:?}; Pseudo = \"/files\"; Access_Type = RW;\n\
             Squash = None; SecType = sys; FSAL {{ Name = VFS; }} }}\n",
        );
        fs::write(path("config"), config).expect("a configuration");
        let process = machine
            .command(program)
            .args(["-F", "-f", "config", "-L", "log", "-p", "pid"])
            .current_dir(directory.path())
            .env("LD_LIBRARY_PATH", std::env::join_paths(libraries).expect("paths without colons"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(path("errors")).expect("a log file"))
            .spawn()
            .expect("`ip` is on PATH");
        let url = format!("nfs://{address}/files");
        let server = NfsServer { url, directory, process, _machine: machine };
        wait::until(Duration::from_secs(60), "the NFS server is ready", || {
            let log = ["log", "errors"].map(|name| server.read(name)).concat();
            if log.contains("NFS SERVER INITIALIZED") { Ok(()) } else { Err(log) }
        });
        server
    }

    /// The local directory that is exported at `url`.
    pub fn files(&self) -> PathBuf {
        self.directory.path().join("files")
    }

    /// Freezes the server with SIGSTOP until `resume` is called.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.process.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a child has a pid"), signal)
            .expect("the child process is running");
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).unwrap_or_default()
    }
}

impl Drop for NfsServer {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("the NFS server could not be ended: {error}");
        }
    }
}
