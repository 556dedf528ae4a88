//! The protocol between the benchmark and a replica process: one JSON object per line, and one
//! response per command. The replica exits when the command stream ends.

use super::Options;
use super::load::{LoadResult, SingleVmTimes};
use super::placing::{Wave, WaveResults};
use berth_wire::tls::TlsFiles;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The configuration file of a replica process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Configuration {
    pub options: Options,
    pub replica: u64,
    pub peers: BTreeMap<u64, SocketAddr>,
    pub nodes_listen: SocketAddr,
    pub data: PathBuf,
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Configuration {
    pub fn tls_files(&self) -> TlsFiles {
        TlsFiles {
            ca: self.ca.clone(),
            certificate: self.certificate.clone(),
            key: self.key.clone(),
        }
    }
}

/// A command from the benchmark to a replica process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReplicaCommand {
    /// Wait until the cell is set up and this replica knows its leader.
    Ready,
    /// Wait until this number of hosts is connected.
    AwaitHosts(u64),
    /// Record the benchmark's container image as present on every cluster.
    RecordImages,
    /// Register all hosts without opening sessions.
    RegisterHosts,
    /// Request the given range of placements.
    Place(Wave),
    /// Release the reservations of the given range of placements.
    Release(Wave),
    /// Create the container VMs with these numbers, and wait until they have datastores.
    Create { from: u32, to: u32 },
    /// Start the container VMs with these numbers, and wait until they run.
    Start { from: u32, to: u32 },
    /// Create and start the container VMs with these numbers sequentially.
    OneAtATime { from: u32, to: u32 },
    /// Wait until this log index is applied, then report the fleet's state.
    Check { index: u64 },
    /// Wait until this log index is applied.
    Applied { index: u64 },
    /// Create this container VM, retrying until the cell accepts it.
    Insist { number: u32 },
    /// Encode the state as a snapshot, and decode it again.
    Snapshot,
}

/// A replica process's response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReplicaResponse {
    Done,
    Ready { leader: u64, term: u64 },
    Stepped(LoadResult),
    Placed(WaveResults),
    WentAlone(SingleVmTimes),
    Checked(Checked),
    Snapshot { bytes: u64, encode_ms: f64, decode_ms: f64 },
    Failed(String),
}

/// A summary of one replica's fleet, with the results of its checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checked {
    pub index: u64,
    pub term: u64,
    pub state_hash: u64,
    /// Description of the fleet invariant that is violated, or `None` if all invariants hold.
    pub broken: Option<String>,
    pub over_capacity: Vec<String>,
    pub silent_hosts: u64,
    pub running: u64,
    pub reservations: u64,
}
