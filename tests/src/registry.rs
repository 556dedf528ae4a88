//! A private image registry that a cell's hosts can reach. It is Debian's `docker-registry`.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::cell::Cell;
use crate::{from_environment, wait};

/// The htpasswd file: user `ann` with the password `secret`, as written by `htpasswd -B`.
const USERS: &str = "ann:$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n";

pub struct Registry {
    /// The `address:port` prefix of image names in this registry.
    pub address: String,
    /// Holds the registry's storage and log.
    pub directory: tempfile::TempDir,
    process: Child,
}

impl Registry {
    /// Starts a registry with one user account on the first host of `cell`.
    pub fn start(cell: &Cell, port: u16) -> Registry {
        let directory = tempfile::tempdir().expect("a directory for the registry");
        let description = cell.description();
        let host = &description["hosts"][0];
        let ip = host["address"].as_str().expect("the address of a host");
        let address = format!("{ip}:{port}");
        let path = |name: &str| directory.path().join(name).display().to_string();
        let config = format!(
            "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: {address}\n\
             auth:\n  htpasswd:\n    realm: test\n    path: {}\n",
            path("data"),
            path("users"),
        );
        std::fs::write(directory.path().join("users"), USERS).expect("a file of users");
        std::fs::write(directory.path().join("config.yml"), config).expect("a configuration");
        let program = from_environment("DOCKER_REGISTRY");
        let serve = [program.clone(), "serve".to_owned(), path("config.yml")];
        // Hosts in namespaces can reach each other but not the test machine, so run the registry in
        // a host's namespace.
        let mut command = match description["isolation"].as_str() {
            Some("namespaces") => {
                let name = description["name"].as_str().expect("the cell's name");
                let mut command = Command::new("ip");
                command.args(["netns", "exec", &format!("{name}-h1")]).args(serve);
                command
            }
            _ => {
                let mut command = Command::new(program);
                command.args(&serve[1..]);
                command
            }
        };
        let log = std::fs::File::create(directory.path().join("log")).expect("a log file");
        let process = command
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("DOCKER_REGISTRY names the registry");
        let registry = Registry { address, directory, process };
        wait::until(Duration::from_secs(30), "the registry listens", || {
            let log = registry.log();
            if log.contains("listening on") { Ok(()) } else { Err(log) }
        });
        registry
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// The full image name, `address:port/name`.
    pub fn name(&self, name: &str) -> String {
        format!("{}/{name}", self.address)
    }

    /// The directory in which the registry stores its blobs.
    pub fn blobs(&self) -> PathBuf {
        self.directory.path().join("data/docker/registry/v2/blobs/sha256")
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("the registry could not be ended: {error}");
        }
    }
}
