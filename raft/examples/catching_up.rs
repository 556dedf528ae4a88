//! Measures the leader's throughput while a restarted follower catches up from a 64 MiB snapshot.
//! Uses three replicas in one process, with mutual TLS on loopback and every write synced. This is
//! not a test: it prints figures and asserts nothing about them.
//!
//! `cargo run --release -p berth-raft --example catching_up -- [directory]`

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a benchmark prints results and reads the clock"
)]

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_metrics::Registry;
use berth_metrics::raft::RaftMetrics;
use berth_raft::{Options, Replica, ReplicaHandle, Role, StateMachine, Status};
use berth_wire::pki::Authority;
use berth_wire::tls::{Identity, Role as Peer, Tls};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const STATE_BYTES: usize = 64 << 20;
const COMMAND_BYTES: usize = 200;
const IN_FLIGHT: usize = 64;

/// A state machine that counts commands, with a snapshot as large as a full cell's.
struct LargeCounter(u64);

impl StateMachine for LargeCounter {
    fn apply(&mut self, _index: u64, _time_ms: u64, _command: &[u8]) -> Vec<u8> {
        self.0 += 1;
        Vec::new()
    }

    fn applied(&mut self, _index: u64) {}

    fn role_changed(&mut self, _status: &Status) {}

    fn snapshot(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send> {
        let count = self.0;
        Box::new(move || {
            let mut bytes = vec![7; STATE_BYTES];
            bytes[..8].copy_from_slice(&count.to_le_bytes());
            bytes
        })
    }

    fn restore(&mut self, _index: u64, bytes: &[u8]) -> Result<(), String> {
        let count = bytes.first_chunk().ok_or("shorter than a number")?;
        self.0 = u64::from_le_bytes(*count);
        Ok(())
    }

    fn state_hash(&self) -> u64 {
        self.0
    }
}

struct Group<'a> {
    authority: Authority,
    directory: &'a Path,
    peers: BTreeMap<u64, SocketAddr>,
}

impl Group<'_> {
    async fn start(&self, id: u64) -> Result<(ReplicaHandle, RaftMetrics), Box<dyn Error>> {
        let identity = Identity::new("catching-up", Peer::Scheduler, id.to_string());
        let files = self.authority.issue_files(&identity, &[], self.directory, &id.to_string())?;
        let home = self.directory.join(format!("replica-{id}"));
        let options = Options::new(id, self.peers.clone(), self.peers[&id], home);
        let metrics = RaftMetrics::register(&Registry::new())?;
        let tls = Tls::load(&files)?;
        Ok((Replica::start(options, tls, LargeCounter(0), metrics.clone()).await?, metrics))
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let directory = match std::env::args().nth(1) {
        Some(directory) => PathBuf::from(directory),
        None => std::env::temp_dir().join(format!("raft-catching-up-{}", std::process::id())),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(measure(&directory))?;
    std::fs::remove_dir_all(&directory)?;
    Ok(())
}

async fn measure(directory: &Path) -> Result<(), Box<dyn Error>> {
    let authority = Authority::create("catching-up", directory)?;
    let peers = (1..=3).map(|id| (id, SocketAddr::from(([127, 9, 9, id as u8], 7002)))).collect();
    let group = Group { authority, directory, peers };
    let mut replicas = BTreeMap::new();
    for id in 1..=3 {
        replicas.insert(id, group.start(id).await?);
    }
    let (first, _) = &replicas[&1];
    let leader = first.status().wait_for(|status| status.leader.is_some()).await?.leader;
    let leader = leader.ok_or("no leader")?;
    let lagging = if leader == 1 { 2 } else { 1 };
    let (stopped, _) = replicas.remove(&lagging).ok_or("no such replica")?;
    stopped.shutdown().await;

    let (handle, metrics) = &replicas[&leader];
    let load = Load::start(handle);
    let (started_at, snapshots_before) = (Instant::now(), metrics.snapshots_made.get());
    while metrics.snapshots_made.get() < snapshots_before + 2 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    load.print_rate("with a follower away", 0, started_at);

    let (accepted, started_at) = (load.accepted(), Instant::now());
    let behind = handle.status().borrow().applied;
    let (restarted, _) = group.start(lagging).await?;
    restarted.status().wait_for(|status| status.applied >= behind).await?;
    load.print_rate("until it had what was there when it came back", accepted, started_at);
    let (accepted, started_at) = (load.accepted(), Instant::now());
    let now = handle.status().borrow().applied;
    restarted.status().wait_for(|status| status.applied >= now).await?;
    load.print_rate("until it had what came meanwhile", accepted, started_at);
    assert_eq!(handle.status().borrow().role, Role::Leader, "the leader changed");
    load.end().await?;
    replicas.insert(lagging, (restarted, metrics.clone()));
    for (handle, _) in replicas.into_values() {
        handle.shutdown().await;
    }
    Ok(())
}

struct Load {
    accepted: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    tasks: tokio::task::JoinSet<Result<(), berth_raft::ProposeError>>,
}

impl Load {
    fn start(handle: &ReplicaHandle) -> Load {
        let (accepted, stop) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..IN_FLIGHT {
            let (handle, accepted, stop) = (handle.clone(), accepted.clone(), stop.clone());
            tasks.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    handle.propose(vec![7; COMMAND_BYTES], WAIT_TIMEOUT).await?;
                    accepted.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            });
        }
        Load { accepted, stop, tasks }
    }

    fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    fn print_rate(&self, when: &str, before: u64, started_at: Instant) {
        let (count, seconds) = (self.accepted() - before, started_at.elapsed().as_secs_f64());
        println!("{when}: {seconds:.1} s, {:.0} commands/s", count as f64 / seconds);
    }

    async fn end(mut self) -> Result<(), Box<dyn Error>> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }
}
