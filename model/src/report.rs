//! Observations of nodes. Facts are named in the past tense, and the log carries only changes.

use crate::assignment::RunOrder;
use crate::container::Exit;
use crate::container::health::Health;
use crate::ids::{ContainerId, DatastoreId, Epoch, ExecId, NetworkId};
use crate::migration::{MigrationCost, MigrationNumber, Progress};
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;

/// Facts of one node, in order. Sent again until acknowledged, so each must be harmless twice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Number of the last fact in `facts`, counted from 1 for each start of the node process.
    pub last: u64,
    pub facts: Vec<Fact>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// The container's process runs. `started_at` is the host's clock.
    VmStarted { container: ContainerId, epoch: Epoch, started_at: Timestamp },
    /// The run is over, and with it what it held on the host.
    VmExited { container: ContainerId, epoch: Epoch, exit: Exit, finished_at: Timestamp },
    /// The process never ran; nothing of the run is left on the host.
    VmStartFailed { container: ContainerId, epoch: Epoch, exit: Exit, finished_at: Timestamp },
    /// Nothing of the container VM runs here, and its directory is gone from its datastore.
    Discarded { container: ContainerId },
    /// A roll call response: this VM runs on the host, whether or not the fleet has a record of it.
    VmFound(Box<FoundVm>),
    /// The roll call is answered: what was found since it began is all that runs here.
    RollAnswered,
    /// The container's health check says otherwise than before.
    VmChecked { container: ContainerId, epoch: Epoch, health: Health },
    /// A process beside the container's main one has ended. Only told, so once is enough.
    ExecEnded { container: ContainerId, exec: ExecId, code: i32 },
    /// An external DHCP server leased an address to the run's NIC on this network.
    NicLeased { container: ContainerId, epoch: Epoch, network: NetworkId, address: Ipv4Addr },
    /// The run is the target's now. Either node tells it, the target before anything else of that run.
    VmMoved { container: ContainerId, number: MigrationNumber, cost: MigrationCost },
    /// The run is the source's still, and this migration will never change that. Either node tells it, the source
    /// before the run's end.
    VmStayed { container: ContainerId, number: MigrationNumber, reason: String },
    /// The source has come so far. Only told, so once is enough.
    VmMoving { container: ContainerId, number: MigrationNumber, progress: Progress },
}

/// A run that a node has, with all that a cell which forgot it needs to take it back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundVm {
    pub container: ContainerId,
    pub epoch: Epoch,
    /// Holds its directory.
    pub datastore: DatastoreId,
    /// By the host's clock; `None` while its process does not run yet.
    pub started_at: Option<Timestamp>,
    pub run: RunOrder,
}

impl Report {
    /// Facts that go together stay below this many bytes, unless it is one: a command has a bound.
    pub const BYTES_MAX: usize = 256 << 10;
}

impl Fact {
    /// About how many bytes it takes, never much less.
    pub fn bytes(&self) -> usize {
        /// Ids, numbers and flags.
        const SMALL: usize = 256;
        match self {
            Fact::VmStarted { .. }
            | Fact::Discarded { .. }
            | Fact::RollAnswered
            | Fact::VmChecked { .. }
            | Fact::ExecEnded { .. }
            | Fact::NicLeased { .. }
            | Fact::VmMoving { .. }
            | Fact::VmMoved { .. } => SMALL,
            Fact::VmStayed { reason, .. } => SMALL + reason.len(),
            Fact::VmExited { exit, .. } | Fact::VmStartFailed { exit, .. } => {
                SMALL + exit.error.len()
            }
            Fact::VmFound(found) => 4 * SMALL + found.run.name.len() + found.run.spec.text_bytes(),
        }
    }
}
