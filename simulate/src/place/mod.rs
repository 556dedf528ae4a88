//! `berth bench place`: a cell of real scheduler replicas with simulated nodes. Each replica is a
//! separate process with its log on disk, fsync and mutual TLS. The nodes register, apply
//! assignments and report.
//!
//! ```text
//!  this process ── orders, stdin and stdout ──► replica 1..R   (one of them leads and gives load)
//!        └─ simulated nodes ── TLS sessions ──────►  │
//! ```
//!
//! Requests are made inside the leader's process, as its HTTP listeners would make them. With
//! `http`, this process sends them over HTTP/1.1 to `berth scheduler` replicas. A simulated node
//! starts VMs instantly, so the figures exclude the hypervisor, the guest and images.
//!
//! The cases are `batch` (many reserved placements per request), `single-1` and `single-K` (one per
//! request, with 1 or K requests in flight), and the lifecycle of container VMs. For the lifecycle,
//! all but the last few are created with many commands in flight, and then started in the same way.
//! The last few are created and started one at a time, as a single user would.
//!
//! In cells larger than [`SESSIONS_MAX`], and with several cells at once, hosts are registered
//! without a node session and the lifecycle cases are skipped.

mod cell;
mod http;

mod lifecycle;
mod load;
mod multi_cell;
mod node;
mod orders;
mod phases;
mod placing;
mod replica;
mod restart;

pub use http::fleet::FleetOptions;
pub use http::tenants::TenantsOptions;
pub use http::workload::WorkloadOptions;
pub use replica::run as run_replica;

use crate::report::BenchReport;
use crate::synthetic::SyntheticCell;
use rustix::process::{WaitOptions, wait};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Maximum number of placements that a replica accepts concurrently. It refuses any more.
pub const ITEMS_MAX: u64 = 1 << 16;
/// Maximum number of hosts with a node session. Each session takes one socket in this process and
/// one in the leader.
pub const SESSIONS_MAX: u32 = 10_000;
/// Maximum number of container VMs in the benchmark cases that create and start VMs (the lifecycle
/// cases).
const LIFECYCLE_VMS_MAX: u32 = 5_000;
/// The benchmark cases that create and start VMs are skipped in a cell with more hosts than this.
const LIFECYCLE_HOSTS_MAX: u32 = 2_000;
/// Maximum number of concurrent container VM creates or starts. It stays well below a replica's
/// limit of 4,096 pending proposals, which node reports also count against.
const LIFECYCLE_IN_FLIGHT_MAX: usize = 1000;
/// Number of placements in flight in the batch cases.
const BATCH_ITEMS: u32 = 16_384;
/// Number of placements in the benchmark case that sends one request at a time.
const ONE_BY_ONE: u32 = 2_000;
/// Maximum number of placements in the case with many concurrent single-placement requests.
const SINGLES_MAX: u32 = 100_000;
/// Timeout for one client command.
const COMMAND_DEADLINE: Duration = Duration::from_secs(30);
/// A benchmark step ends if it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const ENDPOINT: &str = "bench";

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Options {
    pub hosts: u32,
    /// Number of placements, at least 2.
    pub vms: u32,
    /// Number of replicas, which must be odd.
    pub replicas: u32,
    /// Number of placements per request in the batch case.
    pub batch: u32,
    /// Number of single-placement requests in flight at once.
    pub in_flight: u32,
    /// Number of placement threads per replica.
    pub planners: u32,
    /// Whether to send requests through the HTTP API.
    pub http: bool,
    /// Number of cells among which the hosts and placements are divided.
    pub cells: u32,
    pub seed: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum PlaceError {
    #[error("{0} replicas: the number must be odd and between 1 and 7")]
    Replicas(u32),
    #[error("{0} container VMs: at least 2 are required")]
    Vms(u32),
    #[error(
        "{items} placements in flight exceed a replica's limit of {ITEMS_MAX}; lower --in-flight \
         or --batch"
    )]
    TooMany { items: u64 },
    #[error("{0} cells: --http supports only one cell; omit one of the two options")]
    HttpCells(u32),
    #[error("{0} hosts: --http needs one session per host and supports at most {SESSIONS_MAX}")]
    HttpHosts(u32),
    #[error("unexpected HTTP response: {0}")]
    Http(String),
    #[error("cannot {verb} {path}")]
    File {
        verb: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the open file limit is {limit}, but {needed} are needed; raise it with `ulimit -n`")]
    OpenFiles { limit: u64, needed: u64 },
    #[error("no free port on loopback")]
    Port(#[source] std::io::Error),
    #[error(transparent)]
    Pki(#[from] berth_wire::pki::PkiError),
    #[error(transparent)]
    Tls(#[from] berth_wire::tls::TlsError),
    #[error("cannot start replica {0}")]
    Spawn(u64, #[source] std::io::Error),
    #[error("replica {replica} {trouble}; its log ends with: {log}")]
    Replica { replica: u64, trouble: String, log: String },
    #[error("cannot read the replica's configuration")]
    Configuration(#[source] serde_json::Error),
    #[error("cannot decode a replica command or response")]
    Order(#[source] serde_json::Error),
    #[error("a replica's response does not match the command")]
    OddAnswer,
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
    #[error("interrupted")]
    Interrupted,
    #[error("no replica knows a leader")]
    NoLeader,
    #[error("the replica stopped: {0}")]
    Stopped(String),
    #[error("timed out: {0}")]
    TimedOut(String),
    #[error("cannot start a scheduler")]
    Scheduler(#[from] berth_scheduler::StartError),
    #[error("{hosts} hosts cannot fill {clusters} clusters; raise --hosts or lower --clusters")]
    EmptyClusters { hosts: u32, clusters: u32 },
    #[error("tenants need at least {0} hosts per cluster; raise --hosts or lower --clusters")]
    SmallClusters(u32),
}

impl PlaceError {
    fn file_error(
        verb: &'static str,
        path: &Path,
    ) -> impl FnOnce(std::io::Error) -> PlaceError + use<> {
        let path = path.to_owned();
        move |source| PlaceError::File { verb, path, source }
    }
}

impl Options {
    pub fn validate(&self) -> Result<(), PlaceError> {
        if !(1..=7).contains(&self.replicas) || self.replicas.is_multiple_of(2) {
            return Err(PlaceError::Replicas(self.replicas));
        }
        if self.vms < 2 {
            return Err(PlaceError::Vms(self.vms));
        }
        if self.http && self.cells > 1 {
            return Err(PlaceError::HttpCells(self.cells));
        }
        let items = u64::from(self.in_flight.max(self.batch));
        if items > ITEMS_MAX {
            return Err(PlaceError::TooMany { items });
        }
        Ok(())
    }

    /// Returns whether each host has a simulated node with a session.
    fn has_sessions(&self) -> bool {
        self.cells == 1 && self.hosts <= SESSIONS_MAX
    }

    /// Returns the total number of container VMs that the benchmark creates and starts, both
    /// concurrently and one at a time.
    fn lifecycle_vms(&self) -> u32 {
        if self.has_sessions() && self.hosts <= LIFECYCLE_HOSTS_MAX {
            self.vms.min(LIFECYCLE_VMS_MAX)
        } else {
            0
        }
    }

    /// Returns the number of container VMs that are created and started sequentially at the end.
    fn sequential_vms(&self) -> u32 {
        (self.lifecycle_vms() / 10).clamp(1, 200)
    }

    /// Returns the number of batches in flight at once.
    fn batches(&self) -> u32 {
        (BATCH_ITEMS / self.batch.max(1)).clamp(1, 64)
    }

    fn synthetic_cell(&self) -> SyntheticCell {
        SyntheticCell::new(self.hosts, self.vms, berth_model::Permille(500), self.seed)
    }
}

/// Runs the benchmark. `program` is the `berth` binary, whose `bench replica FILE` must call
/// [`run_replica`] with that path. All files are created under `directory` and removed at the end.
pub async fn run(
    options: Options,
    program: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    options.validate()?;
    in_temp_dir(directory, async |work_dir| {
        if options.cells > 1 {
            multi_cell::run_bench(options, program, work_dir).await
        } else if options.http {
            http::run_bench(options, program, work_dir).await
        } else {
            let cell = cell::Cell::start(options, program, work_dir).await?;
            phases::run_bench(options, cell).await
        }
    })
    .await
}

/// Measures the size of a full cell and its recovery time, by killing the leader `rounds` times.
/// `options` are the same as for [`run`], but every container VM is created and started.
pub async fn run_restart(
    options: Options,
    rounds: u32,
    program: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    options.validate()?;
    in_temp_dir(directory, async |work_dir| {
        let cell = cell::Cell::start(options, program, work_dir).await?;
        restart::run_bench(options, rounds, cell).await
    })
    .await
}

/// Sends the same writes to berth and to the `etcd` binary for comparison. `writes` is the number
/// of writes in each of the high-volume benchmark cases.
pub async fn run_beside_etcd(
    writes: u32,
    program: &Path,
    etcd: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    in_temp_dir(directory, async |work_dir| {
        http::comparison::run_bench(writes, program, etcd, work_dir).await
    })
    .await
}

/// Compares a tenant's latencies in a cell of many endpoints and clusters with those in a cell of
/// one endpoint and one cluster.
pub async fn run_tenants(
    options: TenantsOptions,
    program: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    in_temp_dir(directory, async |work_dir| {
        http::tenants::run_bench(options, program, work_dir).await
    })
    .await
}

/// Measures a large cell through its public APIs: its workload, an operator's questions, and faults.
pub async fn run_workload(
    options: WorkloadOptions,
    program: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    in_temp_dir(directory, async |work_dir| {
        http::workload::run_bench(options, program, work_dir).await
    })
    .await
}

/// Runs `work` in a new temporary directory under `directory`. The directory and all child
/// processes are gone afterwards, however the work ends, even after SIGINT or SIGTERM.
async fn in_temp_dir(
    directory: &Path,
    work: impl AsyncFnOnce(&Path) -> Result<BenchReport, PlaceError>,
) -> Result<BenchReport, PlaceError> {
    let listen = |kind| signal(kind).map_err(PlaceError::Signals);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let work_dir = tempfile::Builder::new()
        .prefix("berth-bench-")
        .tempdir_in(directory)
        .map_err(PlaceError::file_error("create a directory in", directory))?;
    let outcome = tokio::select! {
        outcome = work(work_dir.path()) => outcome,
        _ = interrupt.recv() => Err(PlaceError::Interrupted),
        _ = terminate.recv() => Err(PlaceError::Interrupted),
    };
    // Dropping the `work` future killed its child processes. Reap them before removing the
    // temporary directory, because they may write to the directory until they exit.
    while rustix::io::retry_on_intr(|| wait(WaitOptions::empty())).is_ok() {}
    outcome
}

/// Runs a cell of simulated hosts until SIGINT or SIGTERM. Calls `ready` with the address of `/v1`
/// once the container VMs are running.
pub async fn run_fleet(
    options: impl Into<WorkloadOptions>,
    program: &Path,
    directory: &Path,
    ready: impl FnOnce(std::net::SocketAddr),
) -> Result<(), PlaceError> {
    match in_temp_dir(directory, async |work_dir| {
        Err(http::fleet::run(options.into(), program, work_dir, ready).await)
    })
    .await
    {
        Ok(_) | Err(PlaceError::Interrupted) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: Options = Options {
        hosts: 1,
        vms: 2,
        replicas: 3,
        batch: 1000,
        in_flight: 1000,
        planners: 1,
        http: false,
        cells: 1,
        seed: 1,
    };

    #[test]
    fn invalid_options_are_rejected() {
        GOOD.validate().unwrap();
        let refused = |options: Options| options.validate().unwrap_err();
        assert!(matches!(refused(Options { replicas: 2, ..GOOD }), PlaceError::Replicas(2)));
        assert!(matches!(refused(Options { vms: 1, ..GOOD }), PlaceError::Vms(1)));
        let flood = Options { in_flight: 65_537, ..GOOD };
        assert!(matches!(refused(flood), PlaceError::TooMany { items: 65_537 }));
        let both = Options { http: true, cells: 2, ..GOOD };
        assert!(matches!(refused(both), PlaceError::HttpCells(2)));
    }

    #[test]
    fn large_or_multi_cell_benchmark_skips_node_sessions_and_vm_lifecycle() {
        let small = Options { hosts: 100, vms: 1000, ..GOOD };
        assert!(small.has_sessions() && small.lifecycle_vms() == 1000);
        let large = Options { hosts: 20_000, ..small };
        assert!(!large.has_sessions() && large.lifecycle_vms() == 0);
        assert!(!Options { cells: 10, ..small }.has_sessions());
        assert_eq!(Options { hosts: 10_000, ..small }.lifecycle_vms(), 0);
    }
}
