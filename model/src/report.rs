//! The facts that nodes report to the leader about their VMs. Facts are named in the past tense,
//! and only facts that change the fleet's state enter the replicated log.

use crate::assignment::RunOrder;
use crate::container::Exit;
use crate::container::health::Health;
use crate::ids::{ContainerId, DatastoreId, Epoch, ExecId, NetworkId};
use crate::migration::{MigrationCost, MigrationNumber, Progress};
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;

/// An ordered batch of one node's facts. Reports are resent until acknowledged, so each fact must
/// be idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Sequence number of the last fact in `facts`. Numbering restarts at 1 with each start of the
    /// node process.
    pub last: u64,
    pub facts: Vec<Fact>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// The container's process is running. `started_at` is by the host's clock.
    VmStarted { container: ContainerId, epoch: Epoch, started_at: Timestamp },
    /// The run has ended, and has released its resources on the host.
    VmExited { container: ContainerId, epoch: Epoch, exit: Exit, finished_at: Timestamp },
    /// The process failed to start, and the run has been cleaned up on the host.
    VmStartFailed { container: ContainerId, epoch: Epoch, exit: Exit, finished_at: Timestamp },
    /// The container VM is not running on this host, and its directory has been deleted from its
    /// datastore.
    Discarded { container: ContainerId },
    /// This VM runs on the host, whether or not the fleet has a record of it. Nodes report their
    /// VMs in this way after the cell's state is restored or recovered (the roll call).
    VmFound(Box<FoundVm>),
    /// The node's roll call response is complete: the preceding `VmFound` facts list all VMs on the
    /// host.
    RollAnswered,
    /// The container's health status has changed.
    VmChecked { container: ContainerId, epoch: Epoch, health: Health },
    /// An exec process has exited. The fact is only informational, so it is sent once and not
    /// resent if it is lost.
    ExecEnded { container: ContainerId, exec: ExecId, code: i32 },
    /// An external DHCP server leased an address to the run's NIC on this network.
    NicLeased { container: ContainerId, epoch: Epoch, network: NetworkId, address: Ipv4Addr },
    /// The migration has completed, and the VM runs on the target host. Either node may report
    /// this. The target node reports it before any other fact about the run.
    VmMoved { container: ContainerId, number: MigrationNumber, cost: MigrationCost },
    /// The migration was aborted for good, and the VM stays on the source host. Either node may
    /// report this. The source node reports it before it reports the run's exit.
    VmStayed { container: ContainerId, number: MigrationNumber, reason: String },
    /// The progress of a migration, reported by its source node. The fact is only informational, so
    /// it is sent once and not resent if it is lost.
    VmMoving { container: ContainerId, number: MigrationNumber, progress: Progress },
}

/// A run on a node, with everything that a restored cell needs to adopt it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundVm {
    pub container: ContainerId,
    pub epoch: Epoch,
    /// The datastore that holds the VM's directory.
    pub datastore: DatastoreId,
    /// The start time by the host's clock. `None` if the process has not started yet.
    pub started_at: Option<Timestamp>,
    pub run: RunOrder,
}

impl Report {
    /// Maximum total size of the facts in one report, because a report becomes a command in the
    /// replicated log and commands have a size limit. A report with only one fact may be larger.
    pub const BYTES_MAX: usize = 256 << 10;
}

impl Fact {
    /// Estimates the encoded size of the fact, in bytes, without significantly underestimating it.
    pub fn bytes(&self) -> usize {
        /// Allowance for IDs, numbers and flags.
        const FIXED_BYTES: usize = 256;
        match self {
            Fact::VmStarted { .. }
            | Fact::Discarded { .. }
            | Fact::RollAnswered
            | Fact::VmChecked { .. }
            | Fact::ExecEnded { .. }
            | Fact::NicLeased { .. }
            | Fact::VmMoving { .. }
            | Fact::VmMoved { .. } => FIXED_BYTES,
            Fact::VmStayed { reason, .. } => FIXED_BYTES + reason.len(),
            Fact::VmExited { exit, .. } | Fact::VmStartFailed { exit, .. } => {
                FIXED_BYTES + exit.error.len()
            }
            Fact::VmFound(found) => {
                4 * FIXED_BYTES + found.run.name.len() + found.run.spec.text_bytes()
            }
        }
    }
}
