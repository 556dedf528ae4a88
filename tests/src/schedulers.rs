//! Three schedulers, each in its own network namespace, with fault injection: kill, pause, one-way
//! partitions, and restart as another release. Optionally, there is one host without guests.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use berth_model::{CellId, HostId};
use berth_wire::pki::Authority;
use berth_wire::tls::{Identity, Role, TlsFiles};
use rustix::process::{Pid, Signal, kill_process};

use crate::namespaces::{BridgedNamespaces, NamespaceHandle};
use crate::{from_environment, wait};

pub const REPLICAS: usize = 3;

/// The URL at which each scheduler serves `/v1`, inside its own namespace.
pub const API: &str = "http://127.0.0.1:7101";

/// The name of the optional host.
pub const HOST: &str = "h1";

/// The node's metrics URL, inside the namespace of the first scheduler.
pub const NODE_METRICS: &str = "http://127.0.0.1:7161/metrics";

pub struct Schedulers {
    replicas: Vec<Process>,
    node: Option<Process>,
    namespaces: BridgedNamespaces,
    state: tempfile::TempDir,
}

struct Process {
    child: Child,
    kind: &'static str,
    /// The index of the network namespace in which the process runs.
    at: usize,
    config: PathBuf,
}

impl Process {
    fn start(
        namespaces: &BridgedNamespaces,
        program: &str,
        kind: &'static str,
        at: usize,
        config: PathBuf,
    ) -> Process {
        let folder = config.parent().expect("the file has a parent directory");
        let log = File::options().create(true).append(true).open(folder.join("log"));
        let child = namespaces
            .command(at, program)
            .args([kind, "--config"])
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("a log file"))
            // Disable backtraces, so that the last log lines show the error message and not stack
            // frames.
            .env("RUST_BACKTRACE", "0")
            .spawn()
            .expect("`ip` is on PATH");
        Process { child, kind, at, config }
    }

    fn kill(&mut self) {
        self.child.kill().expect("the child process can be killed");
        self.child.wait().expect("the killed child process exits");
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a child has a pid"), signal)
            .expect("the child process is running");
    }

    fn await_exit(&mut self) -> ExitStatus {
        let (kind, at) = (self.kind, self.at + 1);
        wait::until(READY_TIMEOUT, &format!("{kind} {at} ends"), || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            other => Err(format!("{other:?}")),
        })
    }
}

impl Schedulers {
    /// Starts the schedulers. Does not wait for a leader election.
    pub fn start(name: &str, subnet: u8) -> Schedulers {
        Schedulers::start_with(&from_environment("BERTH_BIN"), name, subnet)
    }

    /// Like `start`, with another `berth` binary.
    pub fn start_with(program: &str, name: &str, subnet: u8) -> Schedulers {
        let state = tempfile::Builder::new().prefix("berth-").tempdir().expect("a state directory");
        let namespaces = BridgedNamespaces::create(name, subnet, REPLICAS);
        let cell = CellId::random(&mut rand::rng()).to_string();
        let authority = Authority::create(&cell, &state.path().join("pki")).expect("an authority");
        let mut replicas = Vec::new();
        for at in 0..REPLICAS {
            let folder = state.path().join(format!("scheduler-{}", at + 1));
            std::fs::create_dir(&folder).expect("a directory for a scheduler");
            let identity = Identity::new(authority.cell(), Role::Scheduler, (at + 1).to_string());
            let address = namespaces.address(at).to_string();
            let names = ["127.0.0.1", &address];
            let tls = authority.issue_files(&identity, &names, &folder, "scheduler");
            let config = folder.join("scheduler.toml");
            let text = configuration(&namespaces, at, &folder, &tls.expect("a certificate"));
            std::fs::write(&config, text).expect("a configuration file");
            replicas.push(Process::start(&namespaces, program, "scheduler", at, config));
        }
        Schedulers { replicas, node: None, namespaces, state }
    }

    pub fn namespace_handles(&self) -> Vec<NamespaceHandle> {
        self.namespaces.handles()
    }

    /// Kills a scheduler with SIGKILL.
    pub fn kill(&mut self, at: usize) {
        self.replicas[at].kill();
    }

    pub fn restart(&mut self, at: usize) {
        self.restart_with(&from_environment("BERTH_BIN"), at);
    }

    pub fn restart_with(&mut self, program: &str, at: usize) {
        let config = self.replicas[at].config.clone();
        self.replicas[at] = Process::start(&self.namespaces, program, "scheduler", at, config);
    }

    /// Stops a scheduler with SIGTERM, and asserts that it exits successfully.
    pub fn stop(&mut self, at: usize) {
        self.replicas[at].signal(Signal::TERM);
        let status = self.replicas[at].await_exit();
        assert!(status.success(), "scheduler {}: {status}\n{}", at + 1, self.log_tails());
    }

    /// Waits for a scheduler to exit with an error, and returns the last log lines of all
    /// schedulers.
    pub fn await_failure(&mut self, at: usize) -> String {
        let status = self.replicas[at].await_exit();
        assert!(
            !status.success(),
            "scheduler {} exited successfully, but a failure was expected",
            at + 1
        );
        self.log_tails()
    }

    /// Starts a node in the first scheduler's namespace, or restarts the node if it is running.
    pub fn start_node(&mut self, program: &str) {
        let config = match self.node.take() {
            None => self.configure_node(),
            Some(mut running) => {
                running.signal(Signal::TERM);
                running.await_exit();
                running.config
            }
        };
        self.node = Some(Process::start(&self.namespaces, program, "node", 0, config));
    }

    fn configure_node(&self) -> PathBuf {
        let folder = self.state.path().join("node");
        std::fs::create_dir_all(folder.join("store")).expect("a directory for a node");
        let authority = Authority::load(&self.state.path().join("pki")).expect("the authority");
        let host = HostId::random(&mut rand::rng()).to_string();
        let identity = Identity::new(authority.cell(), Role::Node, host.as_str());
        let address = self.namespaces.address(0);
        let names = [address.to_string()];
        let tls = authority.issue_files(&identity, &[&names[0]], &folder, "node");
        let tls = tls.expect("a certificate");
        let text = format!(
            "host_id = \"{host}\"\nhost_name = \"{HOST}\"\ncluster = \"default\"\n\
             hypervisor = \"simulated\"\nstream_listen = \"{address}:7150\"\n\
             metrics_listen = \"127.0.0.1:7161\"\nrun_directory = {:?}\nstate_directory = {:?}\n\
             assets_directory = {folder:?}\nschedulers = {{ 1 = \"{address}:7131\" }}\n\
             [tls]\nca = {:?}\ncertificate = {:?}\nkey = {:?}\n\
             [[datastores]]\nname = \"{HOST}\"\npath = {:?}\n",
            folder.join("run"),
            folder.join("state"),
            tls.ca,
            tls.certificate,
            tls.key,
            folder.join("store"),
        );
        let config = folder.join("node.toml");
        std::fs::write(&config, text).expect("a configuration file");
        config
    }

    pub fn pause(&self, at: usize) {
        self.replicas[at].signal(Signal::STOP);
    }

    pub fn resume(&self, at: usize) {
        self.replicas[at].signal(Signal::CONT);
    }

    /// Drops all packets from this scheduler to the other schedulers.
    pub fn mute(&self, at: usize) {
        self.others(at).for_each(|other| self.namespaces.cut(at, other));
    }

    pub fn unmute(&self, at: usize) {
        self.others(at).for_each(|other| self.namespaces.restore(at, other));
    }

    /// Drops all packets from the other schedulers to this scheduler.
    pub fn deafen(&self, at: usize) {
        self.others(at).for_each(|other| self.namespaces.cut(other, at));
    }

    pub fn undeafen(&self, at: usize) {
        self.others(at).for_each(|other| self.namespaces.restore(other, at));
    }

    /// The last log lines of each scheduler.
    fn log_tails(&self) -> String {
        let mut tails = String::new();
        for at in 1..=REPLICAS {
            let log = self.state.path().join(format!("scheduler-{at}")).join("log");
            let text = std::fs::read_to_string(log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            tails += &format!("scheduler {at}:\n");
            tails += &lines[lines.len().saturating_sub(15)..].join("\n");
            tails += "\n";
        }
        tails
    }

    fn others(&self, at: usize) -> impl Iterator<Item = usize> {
        (0..REPLICAS).filter(move |other| *other != at)
    }
}

impl Drop for Schedulers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tails());
        }
        for process in self.replicas.iter_mut().chain(&mut self.node) {
            // Ignore errors, which mean that the process has already exited. SIGKILL works even on
            // a process that the test paused with SIGSTOP.
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }
}

fn configuration(
    namespaces: &BridgedNamespaces,
    at: usize,
    folder: &std::path::Path,
    tls: &TlsFiles,
) -> String {
    let peer = |at: usize| format!("{} = \"{}:7121\"", at + 1, namespaces.address(at));
    let peers: Vec<String> = (0..REPLICAS).map(peer).collect();
    let (address, api) = (namespaces.address(at), API.trim_start_matches("http://"));
    format!(
        "replica = {}\ndata = {:?}\n\
         [tls]\nca = {:?}\ncertificate = {:?}\nkey = {:?}\n\
         [raft]\nlisten = \"{address}:7121\"\npeers = {{ {} }}\n\
         [nodes]\nlisten = \"{address}:7131\"\n[api]\nlisten = \"{api}\"\n\
         [docker]\nlisten = \"127.0.0.1:7111\"\nendpoint = \"default\"\n\
         [[clusters]]\nname = \"default\"\n",
        at + 1,
        folder.join("data"),
        tls.ca,
        tls.certificate,
        tls.key,
        peers.join(", "),
    )
}

/// Timeout for all replicas of a Raft group to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
