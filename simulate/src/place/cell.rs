//! The benchmark's cell: a certificate authority, one process per replica, and simulated nodes.
//!
//! Guarantees: all files are stored in one directory. No child process outlives the benchmark,
//! because a replica exits when its standard input closes.

use super::node::streams::StreamListener;
use super::node::{Node, NodeTotals};
use super::orders::{Checked, Configuration, ReplicaCommand, ReplicaResponse};
use super::{Options, PlaceError};
use crate::{clock, memory};
use berth_model::CellId;
use berth_wire::pki::Authority;
use berth_wire::tls::{Identity, Role, Tls};
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// Timeout for one command sent to a replica.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1800);
/// Name of the configuration file in a replica's directory.
const CONFIGURATION: &str = "replica.json";
/// Time allowed for a replica to exit before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// `statfs` types of the in-memory file systems: `TMPFS_MAGIC` and `RAMFS_MAGIC`.
const IN_MEMORY: [i64; 2] = [0x0102_1994, 0x8584_58f6];

pub struct Cell {
    replicas: BTreeMap<u64, Replica>,
    pub tally: Rc<NodeTotals>,
    directory: PathBuf,
}

struct Replica {
    id: u64,
    folder: PathBuf,
    program: PathBuf,
    child: Child,
    orders: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
    log: PathBuf,
}

impl Cell {
    pub async fn start(
        options: Options,
        program: &Path,
        directory: &Path,
    ) -> Result<Cell, PlaceError> {
        if options.has_sessions() {
            raise_open_files(u64::from(options.hosts) + 200)?;
        }
        let cell = CellId::random(&mut rand::rng()).to_string();
        let authority = Authority::create(&cell, &directory.join("pki"))?;
        let [raft, nodes] = free_addresses(u64::from(options.replicas))?;
        let mut replicas = BTreeMap::new();
        for (id, nodes_listen) in &nodes {
            let folder = directory.join(format!("scheduler-{id}"));
            std::fs::create_dir_all(&folder).map_err(PlaceError::file_error("make", &folder))?;
            let identity = Identity::new(authority.cell(), Role::Scheduler, id.to_string());
            let files = authority.issue_files(&identity, &["127.0.0.1"], &folder, "scheduler")?;
            let configuration = Configuration {
                options,
                replica: *id,
                peers: raft.clone(),
                nodes_listen: *nodes_listen,
                data: folder.join("data"),
                ca: files.ca,
                certificate: files.certificate,
                key: files.key,
            };
            let file = folder.join(CONFIGURATION);
            let text = serde_json::to_vec(&configuration).map_err(PlaceError::Configuration)?;
            std::fs::write(&file, text).map_err(PlaceError::file_error("write", &file))?;
            replicas.insert(*id, Replica::start(*id, &folder, program)?);
        }
        let tally = Rc::new(NodeTotals::default());
        if options.has_sessions() {
            start_nodes(options.synthetic_cell().hosts(), &authority, directory, &nodes, &tally)?;
        }
        Ok(Cell { replicas, tally, directory: directory.to_owned() })
    }

    pub fn ids(&self) -> Vec<u64> {
        self.replicas.keys().copied().collect()
    }

    pub async fn order(
        &mut self,
        replica: u64,
        order: &ReplicaCommand,
    ) -> Result<ReplicaResponse, PlaceError> {
        let replica = self.replicas.get_mut(&replica).ok_or(PlaceError::NoLeader)?;
        match replica.order(order).await {
            Ok(ReplicaResponse::Failed(failure)) => Err(replica.replica_error(failure)),
            Ok(response) => Ok(response),
            Err(failure) => Err(replica.replica_error(failure)),
        }
    }

    pub async fn check(&mut self, replica: u64, index: u64) -> Result<Checked, PlaceError> {
        let ReplicaResponse::Checked(checked) =
            self.order(replica, &ReplicaCommand::Check { index }).await?
        else {
            return Err(PlaceError::OddAnswer);
        };
        Ok(checked)
    }

    /// Returns the resident memory of a replica's process, in bytes.
    pub fn resident(&self, replica: u64) -> Option<u64> {
        memory::resident(self.replicas.get(&replica)?.child.id()?)
    }

    /// Returns the total CPU time that the replicas have used.
    pub fn cpu(&self) -> Duration {
        let pids = self.replicas.values().filter_map(|replica| replica.child.id());
        pids.filter_map(clock::cpu_of).sum()
    }

    /// Checks that the Raft logs are on a persistent file system, where fsync has a real cost.
    pub fn log_is_on_disk(&self) -> Result<String, String> {
        is_on_disk(&self.directory)
    }

    /// Kills a replica. This resembles a power failure, except that data in the page cache
    /// survives.
    pub async fn kill(&mut self, id: u64) -> Result<(), PlaceError> {
        let replica = self.replicas.get_mut(&id).ok_or(PlaceError::NoLeader)?;
        replica.child.kill().await.map_err(|source| PlaceError::Spawn(id, source))
    }

    /// Restarts a killed replica on its existing directory.
    pub fn restart(&mut self, id: u64) -> Result<(), PlaceError> {
        let replica = self.replicas.get_mut(&id).ok_or(PlaceError::NoLeader)?;
        *replica = Replica::start(id, &replica.folder, &replica.program)?;
        Ok(())
    }

    /// Shuts the replicas down one by one, and kills any replica that does not exit in time.
    pub async fn stop(self) {
        for (id, replica) in self.replicas {
            let Replica { mut child, orders, answers, .. } = replica;
            drop((orders, answers));
            if tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
                tracing::warn!(replica = id, "the replica did not exit in time");
                // Ignore a kill error, which means that the replica's process has already exited.
                let _ = child.kill().await;
            }
        }
    }
}

impl Replica {
    fn start(id: u64, folder: &Path, program: &Path) -> Result<Replica, PlaceError> {
        let log = folder.join("log");
        let stderr = std::fs::File::create(&log).map_err(PlaceError::file_error("make", &log))?;
        let mut child = Command::new(program)
            .args(["bench", "replica"])
            .arg(folder.join(CONFIGURATION))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .kill_on_drop(true)
            .spawn()
            .map_err(|source| PlaceError::Spawn(id, source))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (orders, answers) = pipes.ok_or_else(|| {
            PlaceError::Spawn(id, std::io::Error::other("its pipes were not created"))
        })?;
        let (folder, program) = (folder.to_owned(), program.to_owned());
        let answers = BufReader::new(answers).lines();
        Ok(Replica { id, folder, program, child, orders, answers, log })
    }

    async fn order(&mut self, order: &ReplicaCommand) -> Result<ReplicaResponse, String> {
        let exchange = async {
            let mut line = serde_json::to_string(order).map_err(|error| error.to_string())?;
            line.push('\n');
            let response = |error: std::io::Error| format!("does not accept commands: {error}");
            self.orders.write_all(line.as_bytes()).await.map_err(response)?;
            self.orders.flush().await.map_err(response)?;
            match self.answers.next_line().await {
                Ok(Some(line)) => serde_json::from_str(&line).map_err(|error| error.to_string()),
                Ok(None) => Err("ended".to_owned()),
                Err(error) => Err(error.to_string()),
            }
        };
        match tokio::time::timeout(COMMAND_TIMEOUT, exchange).await {
            Ok(outcome) => outcome,
            Err(_) => Err(format!("timed out on the command {order:?}")),
        }
    }

    fn replica_error(&self, failure: String) -> PlaceError {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let log = lines[lines.len().saturating_sub(5)..].join("\n");
        PlaceError::Replica { replica: self.id, trouble: failure, log }
    }
}

/// Starts simulated nodes, each with its own certificate and session.
pub fn start_nodes(
    hosts: impl Iterator<Item = (berth_model::HostId, berth_model::HostFacts)>,

    authority: &Authority,
    directory: &Path,
    schedulers: &BTreeMap<u64, SocketAddr>,
    tally: &Rc<NodeTotals>,
) -> Result<(), PlaceError> {
    let folder = directory.join("nodes");
    let streams = StreamListener::start()?;
    for (id, mut facts) in hosts {
        let identity = Identity::new(authority.cell(), Role::Node, id.to_string());
        let files = authority.issue_files(&identity, &[], &folder, &id.to_string())?;
        let tls = Tls::load(&files)?;
        facts.stream_address = streams.add(tls.clone()).to_string();
        let node = Node::new(id, tls, facts, schedulers.clone(), Rc::clone(tally));
        actix_rt::spawn(node.run());
    }
    Ok(())
}

pub fn is_on_disk(path: &Path) -> Result<String, String> {
    let stat = rustix::fs::statfs(path).map_err(|error| error.to_string())?;
    let kind = stat.f_type;
    if IN_MEMORY.contains(&kind) {
        return Err(format!(
            "{} is on an in-memory file system; choose another --directory",
            path.display()
        ));
    }
    Ok(format!("{} (file system type {kind:#x}), fsync on", path.display()))
}

/// Returns `KINDS` currently free loopback addresses for each of `count` replicas. All ports stay
/// bound until the last is chosen, so that no port is returned twice.
pub fn free_addresses<const KINDS: usize>(
    count: u64,
) -> Result<[BTreeMap<u64, SocketAddr>; KINDS], PlaceError> {
    let mut listeners = Vec::new();
    let mut kinds: [BTreeMap<u64, SocketAddr>; KINDS] = std::array::from_fn(|_| BTreeMap::new());
    for addresses in &mut kinds {
        for id in 1..=count {
            let listener = TcpListener::bind("127.0.0.1:0").map_err(PlaceError::Port)?;
            addresses.insert(id, listener.local_addr().map_err(PlaceError::Port)?);
            listeners.push(listener);
        }
    }
    Ok(kinds)
}

/// Raises the open file limit to at least `needed`. Each host needs one socket in this process and
/// one in the leader, which inherits the limit.
pub fn raise_open_files(needed: u64) -> Result<(), PlaceError> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= needed) {
        return Ok(());
    }
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let hard_limit = limit.maximum.unwrap_or(u64::MAX);
    if hard_limit < needed || setrlimit(Resource::Nofile, raised).is_err() {
        return Err(PlaceError::OpenFiles { limit: hard_limit, needed });
    }
    Ok(())
}
