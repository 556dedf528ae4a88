//! A cell set up as in docs/certificates.md: its own CA, three schedulers that serve TLS, and hosts
//! without guests.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::docker::{Outcome, finish};
use crate::{from_environment, wait};

pub const REPLICAS: std::ops::RangeInclusive<u16> = 1..=3;
/// Name prefix of the directory that holds a process's certificate and key.
const OWN: &str = "own";

/// A cell with all of its files in one temporary directory. Its processes are killed on drop.
pub struct Install {
    dir: tempfile::TempDir,
    /// The base port. Listeners use this port and up to 60 above it.
    ports: u16,
    running: Vec<(String, Child)>,
}

impl Install {
    /// Creates the CA, the schedulers' certificates and configuration, and the client certificate
    /// `alice`.
    pub fn new(ports: u16) -> Install {
        let dir = tempfile::Builder::new().prefix("berth-").tempdir().expect("a directory");
        let cell = Install { dir, ports, running: Vec::new() };
        berth(&["ca", "init", "--directory", text(&cell.path("pki"))]).expect_success("ca init");
        for replica in REPLICAS {
            cell.certify("scheduler", &replica.to_string());
            let config = cell.path(&format!("{replica}.toml"));
            fs::write(config, cell.scheduler(replica)).expect("a configuration file");
        }
        cell.issue("alice", "pki");
        cell
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn log(&self, replica: u16) -> PathBuf {
        self.path(&format!("scheduler-{replica}.log"))
    }

    pub fn api(&self, replica: u16) -> SocketAddr {
        self.listener(0, replica)
    }

    pub fn raft(&self, replica: u16) -> SocketAddr {
        self.listener(20, replica)
    }

    /// The address at which a scheduler accepts node sessions.
    pub fn nodes(&self, replica: u16) -> SocketAddr {
        self.listener(30, replica)
    }

    /// The address at which a host's node serves streams.
    pub fn streams(&self, host: u16) -> SocketAddr {
        self.listener(40, host)
    }

    fn listener(&self, kind: u16, number: u16) -> SocketAddr {
        ([127, 0, 0, 1], self.ports + kind + number).into()
    }

    /// Issues a new certificate for the process with this `role` and `id`, which reads it at its
    /// next start. Returns the path without `.pem`.
    pub fn certify(&self, role: &str, id: &str) -> PathBuf {
        let out = self.path(&format!("{OWN}-{role}-{id}"));
        self.issue_to(role, id, &out);
        out.join(format!("{role}-{id}"))
    }

    /// Issues a client certificate. Returns the path without `.pem`.
    pub fn issue(&self, id: &str, out: &str) -> PathBuf {
        let out = self.path(out);
        self.issue_to("client", id, &out);
        out.join(format!("client-{id}"))
    }

    fn issue_to(&self, role: &str, id: &str, out: &Path) {
        let pki = self.path("pki");
        let subject = ["ca", "issue", "--role", role, "--id", id];
        let paths = ["--directory", text(&pki), "--out", text(out)];
        berth(&[&subject[..], &paths[..]].concat()).expect_success("ca issue");
    }

    fn tls(&self, role: &str, id: &str) -> String {
        let own = self.path(&format!("{OWN}-{role}-{id}")).join(format!("{role}-{id}"));
        format!(
            "[tls]\nca = {:?}\ncertificate = {:?}\nkey = {:?}\n",
            self.path("pki/ca.pem"),
            own.with_extension("pem"),
            own.with_extension("key")
        )
    }

    fn scheduler(&self, replica: u16) -> String {
        let peers: Vec<String> =
            REPLICAS.map(|peer| format!("{peer} = \"{}\"", self.raft(peer))).collect();
        format!(
            "replica = {replica}\ndata = {:?}\n{}\
             [raft]\nlisten = \"{}\"\npeers = {{ {} }}\n\
             [nodes]\nlisten = \"{}\"\n\
             [api]\nlisten = \"{}\"\ntls = true\n\
             [docker]\nlisten = \"{}\"\ntls = true\n\
             [join]\nauthority = {:?}\n\
             [[clusters]]\nname = \"default\"\n",
            self.path(&format!("data-{replica}")),
            self.tls("scheduler", &replica.to_string()),
            self.raft(replica),
            peers.join(", "),
            self.nodes(replica),
            self.api(replica),
            self.listener(10, replica),
            self.path("pki"),
        )
    }

    /// Starts the three schedulers and waits until each is listening. Waiting for a quorum is not
    /// enough, because two can form one before the third has started.
    pub fn start(&mut self) {
        REPLICAS.for_each(|replica| self.start_scheduler(replica));
        for replica in REPLICAS {
            wait::until(Duration::from_secs(60), &format!("replica {replica} listens"), || {
                TcpStream::connect(self.api(replica)).map(drop).map_err(|error| {
                    let log = fs::read_to_string(self.log(replica)).unwrap_or_default();
                    format!("{error}; its log ends: {}", log.lines().last().unwrap_or_default())
                })
            });
        }
    }

    pub fn start_scheduler(&mut self, replica: u16) {
        let config = self.path(&format!("{replica}.toml"));
        self.spawn("scheduler", &replica.to_string(), &config);
    }

    /// Configures and starts a host's node. A certificate for `id` must already exist.
    pub fn start_node(&mut self, host: u16, id: &str) {
        let folder = self.path(&format!("host-{host}"));
        fs::create_dir_all(folder.join("store")).expect("a directory for a node");
        let schedulers: Vec<String> =
            REPLICAS.map(|replica| format!("{replica} = \"{}\"", self.nodes(replica))).collect();
        let config = format!(
            "host_id = \"{id}\"\nhost_name = \"h{host}\"\ncluster = \"default\"\n\
             hypervisor = \"simulated\"\nstream_listen = \"{}\"\nmetrics_listen = \"{}\"\n\
             run_directory = {:?}\nstate_directory = {:?}\nassets_directory = {folder:?}\n\
             schedulers = {{ {} }}\n{}[[datastores]]\nname = \"h{host}\"\npath = {:?}\n",
            self.streams(host),
            self.listener(50, host),
            folder.join("run"),
            folder.join("state"),
            schedulers.join(", "),
            self.tls("node", id),
            folder.join("store"),
        );
        let file = folder.join("node.toml");
        fs::write(&file, config).expect("a configuration file");
        self.spawn("node", id, &file);
    }

    fn spawn(&mut self, kind: &str, id: &str, config: &Path) {
        let name = format!("{kind}-{id}");
        let path = self.path(&format!("{name}.log"));
        let log = File::options().create(true).append(true).open(path).expect("a log file");
        let child = Command::new(from_environment("BERTH_BIN"))
            .args([kind, "--config", text(config)])
            .env("BERTH_LOG", "trace")
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("BERTH_BIN names the berth binary");
        self.running.push((name, child));
    }

    /// Stops a process gracefully with SIGTERM.
    pub fn stop(&mut self, kind: &str, id: &str) {
        let name = format!("{kind}-{id}");
        let position = self.running.iter().position(|(running, _)| *running == name);
        let (_, mut child) = self.running.remove(position.expect("the process is running"));
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).expect("a pid");
        kill_process(pid, Signal::TERM).expect("the child process is running");
        child.wait().expect("the child process exits");
    }

    /// Runs a command against one replica, with no credentials other than those in `arguments`.
    pub fn ask(&self, replica: u16, arguments: &[&str]) -> Outcome {
        let api = format!("https://{}", self.api(replica));
        let ca = self.path("pki/ca.pem");
        berth(&[arguments, &["--api", &api, "--ca", text(&ca)]].concat())
    }

    pub fn certified(&self, replica: u16, files: &Path, arguments: &[&str]) -> Outcome {
        let (certificate, key) = (files.with_extension("pem"), files.with_extension("key"));
        let credentials = ["--certificate", text(&certificate), "--key", text(&key)];
        self.ask(replica, &[arguments, &credentials].concat())
    }

    /// Runs a command with the certificate of the administrator `alice`.
    pub fn admin(&self, replica: u16, arguments: &[&str]) -> Outcome {
        self.certified(replica, &self.path("pki/client-alice"), arguments)
    }

    pub fn viewer(&self, replica: u16, token: &Path, arguments: &[&str]) -> Outcome {
        self.ask(replica, &[arguments, &["--token-file", text(token)]].concat())
    }
}

impl Drop for Install {
    fn drop(&mut self) {
        for (name, child) in &mut self.running {
            if let Err(error) = child.kill().and_then(|()| child.wait().map(|_| ())) {
                eprintln!("{name} could not be ended: {error}");
            }
        }
    }
}

pub fn berth(arguments: &[&str]) -> Outcome {
    let child = Command::new(from_environment("BERTH_BIN"))
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("BERTH_BIN names the berth binary");
    finish(child, &format!("berth {}", arguments[0]))
}

/// Asserts that a command failed with an error that contains `word`.
///
/// # Panics
/// If the command succeeded, or its error output does not contain `word`.
pub fn refused(outcome: &Outcome, word: &str) {
    assert_ne!(outcome.code, Some(0), "{outcome:?}");
    assert!(outcome.stderr.contains(word), "`{word}` is not in: {outcome:?}");
}

pub fn text(path: &Path) -> &str {
    path.to_str().expect("a text path")
}
