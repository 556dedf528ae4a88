//! A replicated log of opaque bytes: raft-rs for consensus, raft-engine for storage, and mutual TLS
//! between replicas.
//!
//! Guarantees: an acknowledged command is on the disks of a quorum and is applied in the same order
//! everywhere. A read index is linearizable on every replica. A replica stops if its disk fails or
//! its state diverges.
//!
//! Does not: interpret the bytes or deduplicate commands. A caller that retries after `Unknown`
//! needs an idempotency key in its state machine.
//!
//! A replica has these threads: `raft` runs consensus and the state machine (`core`), `raft-log`
//! writes and syncs (`log::writer`), `raft-net` runs the links (`net`), and one more runs while a
//! snapshot is written. `stepped` is the same replica without threads, for simulation.
//!
//! A replica's directory holds its vote and the entries that it acknowledged. A replica that lost
//! its directory must not return under the same id, because it may have acknowledged entries that
//! it has lost.

mod background;
mod batch;
pub mod bootstrap;
mod clock;
mod compat;
mod core;
mod files;
mod group;
mod handle;
pub mod log;
mod machine;
mod members;
mod message;
mod net;
mod options;
mod outbox;
mod replica;
mod slog_bridge;
mod snapshots;
mod status;
pub mod stepped;

pub use clock::{Moment, group_time_ms};
pub use group::{Group, GroupError, PeerProgress};
pub use handle::{Applied, ProposeError, ReadError, ReplicaHandle, Urgency};
pub use machine::StateMachine;
pub use members::{FormerRole, Joining, Members, MembershipChange, MembershipRefusal};
pub use options::{Options, OptionsError, ReplicaId};
pub use replica::{Replica, StartError};
pub use snapshots::SnapshotError;
pub use status::{Role, Status, StopReason};

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use crate::compat::in_root::*;
