//! Production schedulers, one process each, and the simulated nodes of their hosts.
//!
//! Guarantees: all files are stored in one directory. A process that does not exit after SIGTERM is
//! killed.

use super::super::cell::{free_addresses, is_on_disk, raise_open_files, start_nodes};

use super::super::node::NodeTotals;
use super::super::{ENDPOINT, Options, PlaceError};
use super::client::Client;
use crate::clock;
use crate::synthetic::SyntheticCell;
use berth_model::CellId;
use berth_wire::pki::Authority;
use berth_wire::tls::{Identity, Role, TlsFiles};
use rustix::process::{Pid, Signal, kill_process, setpriority_process};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;
use tokio::process::{Child, Command};

/// Timeout for a replica to become ready, and for all nodes to open a session.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between readiness checks. Readiness has no notification, so it must be polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const REPLICA_NICENESS: i32 = 5;

pub struct Servers {
    replicas: Vec<Replica>,
    pub tally: Rc<NodeTotals>,
    authority: Authority,
    nodes: BTreeMap<u64, SocketAddr>,
    directory: PathBuf,
}

struct Replica {
    id: u64,
    child: Child,
    api: SocketAddr,
    docker: SocketAddr,
    program: PathBuf,
    configuration: PathBuf,
    log: PathBuf,
}

/// The addresses of all replicas, by kind of listener.
struct Addresses {
    raft: BTreeMap<u64, SocketAddr>,
    nodes: BTreeMap<u64, SocketAddr>,
    api: BTreeMap<u64, SocketAddr>,
    docker: BTreeMap<u64, SocketAddr>,
}

impl Servers {
    pub async fn start(
        options: Options,
        program: &Path,
        directory: &Path,
    ) -> Result<Servers, PlaceError> {
        Servers::start_with(options, &options.synthetic_cell(), program, directory).await
    }

    /// Starts the replicas with the clusters and hosts of `synthetic`.
    pub async fn start_with(
        options: Options,
        synthetic: &SyntheticCell,
        program: &Path,
        directory: &Path,
    ) -> Result<Servers, PlaceError> {
        let servers = Servers::start_without_hosts(options, synthetic, program, directory).await?;
        servers.add_hosts(synthetic, 0..options.hosts).await?;
        Ok(servers)
    }

    pub async fn start_without_hosts(
        options: Options,
        synthetic: &SyntheticCell,
        program: &Path,
        directory: &Path,
    ) -> Result<Servers, PlaceError> {
        let connections = options.in_flight.max(options.batches());
        raise_open_files(u64::from(options.hosts) + 2 * u64::from(connections) + 200)?;
        let cell = CellId::random(&mut rand::rng()).to_string();
        let authority = Authority::create(&cell, &directory.join("pki"))?;
        let [raft, nodes, api, docker] = free_addresses(u64::from(options.replicas))?;
        let addresses = Addresses { raft, nodes, api, docker };
        let mut replicas = Vec::new();
        for (id, api) in &addresses.api {
            let folder = directory.join(format!("scheduler-{id}"));
            std::fs::create_dir_all(&folder).map_err(PlaceError::file_error("make", &folder))?;
            let identity = Identity::new(authority.cell(), Role::Scheduler, id.to_string());
            let tls = authority.issue_files(&identity, &["127.0.0.1"], &folder, "scheduler")?;
            let text = configuration(options, synthetic, *id, &addresses, &folder, &tls);
            replicas.push(Replica::start(
                *id,
                [*api, addresses.docker[id]],
                &text,
                &folder,
                program,
            )?);
        }
        let directory = directory.to_owned();
        let servers = Servers {
            replicas,
            tally: Rc::default(),
            authority,
            nodes: addresses.nodes,
            directory,
        };
        for replica in &servers.replicas {
            replica.wait_until_ready().await?;
        }
        Ok(servers)
    }

    /// Starts simulated nodes for the given range of host numbers in `synthetic`, and waits for
    /// their sessions. All hosts with lower numbers must already be running.
    pub async fn add_hosts(
        &self,
        synthetic: &SyntheticCell,
        numbers: std::ops::Range<u32>,
    ) -> Result<(), PlaceError> {
        let hosts = synthetic.hosts().skip(numbers.start as usize).take(numbers.len());
        start_nodes(hosts, &self.authority, &self.directory, &self.nodes, &self.tally)?;
        let all = async || self.tally.sessions.get() >= u64::from(numbers.end);
        wait_until(all, "not all hosts have a session").await
    }

    /// Returns the directory that holds all files of the cell.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.replicas.iter().map(|replica| replica.api)
    }

    /// The addresses of `/v1` and of the Docker API on the first replica.
    pub fn first(&self) -> Result<[SocketAddr; 2], PlaceError> {
        let replica = self.replicas.first().ok_or(PlaceError::NoLeader)?;
        Ok([replica.api, replica.docker])
    }

    /// Returns the leader's API address.
    pub async fn leader(&self) -> Result<SocketAddr, PlaceError> {
        let first = self.addresses().next().ok_or(PlaceError::NoLeader)?;
        let leader = Client::new(first)?.cell().await?.replica.leader;
        let replica = self.replicas.iter().find(|replica| Some(replica.id) == leader);
        replica.map(|replica| replica.api).ok_or(PlaceError::NoLeader)
    }

    /// Returns the position of the leader in [`Self::addresses`].
    pub async fn leader_position(&self) -> Result<usize, PlaceError> {
        let leader = self.leader().await?;
        self.addresses().position(|address| address == leader).ok_or(PlaceError::NoLeader)
    }

    /// The addresses of `/v1` and of the Docker API on the replica at `position`.
    pub fn apis(&self, position: usize) -> [SocketAddr; 2] {
        [self.replicas[position].api, self.replicas[position].docker]
    }

    /// The resident memory in bytes of the replica at `position`.
    pub fn memory(&self, position: usize) -> u64 {
        self.replicas[position].child.id().and_then(crate::memory::resident).unwrap_or(0)
    }

    /// Lowers the replicas' CPU priority. One thread runs all simulated nodes, and would otherwise get
    /// no more CPU than each thread of a replica. Its heartbeats would then be late, as those of real
    /// hosts with their own CPUs are not.
    pub fn yield_to_nodes(&self) {
        for pid in self.replicas.iter().filter_map(|replica| replica.child.id()) {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten();
            let ids = threads.flatten().filter_map(|it| it.file_name().to_str()?.parse().ok());
            for thread in ids.filter_map(Pid::from_raw) {
                // The thread may have exited.
                let _ = setpriority_process(Some(thread), REPLICA_NICENESS);
            }
        }
    }

    pub async fn kill(&mut self, position: usize) -> Result<(), PlaceError> {
        let Replica { id, child, .. } = &mut self.replicas[position];
        child.kill().await.map_err(|source| PlaceError::Spawn(*id, source))
    }

    /// Starts a killed replica again, and waits until it is ready.
    pub async fn restart(&mut self, position: usize) -> Result<(), PlaceError> {
        let replica = &mut self.replicas[position];
        replica.child = spawn(replica.id, &replica.program, &replica.configuration, &replica.log)?;
        replica.wait_until_ready().await
    }

    /// Returns the total CPU time that the replicas have used.
    pub fn cpu(&self) -> Duration {
        let pids = self.replicas.iter().filter_map(|replica| replica.child.id());
        pids.filter_map(clock::cpu_of).sum()
    }

    pub fn log_is_on_disk(&self) -> Result<String, String> {
        is_on_disk(&self.directory)
    }

    pub async fn stop(self) {
        for replica in self.replicas {
            terminate(replica.child).await;
        }
    }
}

/// Sends SIGTERM to a process, and kills it if it does not exit in time.
pub async fn terminate(mut child: Child) {
    let pid = child.id();
    // Ignore a failure to send SIGTERM, which means that the process has already exited.
    let _ = pid
        .and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?))
        .map(|pid| kill_process(pid, Signal::TERM));
    if tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
        tracing::warn!(pid, "a server did not exit in time");
        let _ = child.kill().await;
    }
}

fn spawn(id: u64, program: &Path, configuration: &Path, log: &Path) -> Result<Child, PlaceError> {
    let stderr = std::fs::File::options().create(true).append(true).open(log);
    Command::new(program)
        .args(["scheduler", "--config"])
        .arg(configuration)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr.map_err(PlaceError::file_error("make", log))?)
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| PlaceError::Spawn(id, source))
}

impl Replica {
    fn start(
        id: u64,
        [api, docker]: [SocketAddr; 2],
        configuration: &str,
        folder: &Path,
        program: &Path,
    ) -> Result<Replica, PlaceError> {
        let file = folder.join("scheduler.toml");
        std::fs::write(&file, configuration).map_err(PlaceError::file_error("write", &file))?;
        let log = folder.join("log");
        let child = spawn(id, program, &file, &log)?;
        Ok(Replica {
            id,
            child,
            api,
            docker,
            program: program.to_owned(),
            configuration: file,
            log,
        })
    }

    async fn wait_until_ready(&self) -> Result<(), PlaceError> {
        let client = Client::new(self.api)?;
        let started = clock::now();
        while !client.is_ready().await {
            if started.elapsed() > READY_TIMEOUT {
                let text = std::fs::read_to_string(&self.log).unwrap_or_default();
                let lines: Vec<&str> = text.lines().collect();
                let log = lines[lines.len().saturating_sub(5)..].join("\n");
                let failure = "is not serving requests".to_owned();
                return Err(PlaceError::Replica { replica: self.id, trouble: failure, log });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

pub async fn wait_until(
    condition: impl AsyncFn() -> bool,
    timeout_message: &str,
) -> Result<(), PlaceError> {
    let started = clock::now();
    while !condition().await {
        if started.elapsed() > READY_TIMEOUT {
            return Err(PlaceError::TimedOut(timeout_message.to_owned()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the TOML configuration for `berth scheduler`.
fn configuration(
    options: Options,
    synthetic: &SyntheticCell,
    id: u64,
    addresses: &Addresses,
    folder: &Path,
    tls: &TlsFiles,
) -> String {
    let at = |of: &BTreeMap<u64, SocketAddr>| of.get(&id).map(ToString::to_string);
    let peers: Vec<String> =
        addresses.raft.iter().map(|(id, at)| format!("{id} = \"{at}\"")).collect();
    let mut text = format!(
        "replica = {id}\ndata = {:?}\n\
         [tls]\nca = {:?}\ncertificate = {:?}\nkey = {:?}\n\
         [raft]\nlisten = {:?}\npeers = {{ {} }}\n\
         [nodes]\nlisten = {:?}\n[api]\nlisten = {:?}\n\
         [docker]\nlisten = {:?}\nendpoint = \"{ENDPOINT}\"\n\
         [planning]\nplanners = {}\n",
        folder.join("data"),
        tls.ca,
        tls.certificate,
        tls.key,
        at(&addresses.raft).unwrap_or_default(),
        peers.join(", "),
        at(&addresses.nodes).unwrap_or_default(),
        at(&addresses.api).unwrap_or_default(),
        at(&addresses.docker).unwrap_or_default(),
        options.planners,
    );
    for (name, policy) in synthetic.clusters() {
        // Writing to a `String` cannot fail.
        let _ = write!(
            text,
            "[[clusters]]\nname = {name:?}\nstrategy = \"spread\"\ncpu_overcommit_permille = {}\n\
             memory_overcommit_permille = {}\ndisk_overcommit_permille = {}\n",
            policy.cpu_overcommit.0, policy.memory_overcommit.0, policy.disk_overcommit.0
        );
    }
    text
}
