//! The container VMs of this node. Each has one actor, which drives a pure lifecycle state machine.
//!
//! ```text
//!  agent ── start, adopt ──► VmHandle ── orders ──► actor ◄── events ── hypervisor, guest link,
//!                               │                     │                 timers
//!                               │                     └─ lifecycle::step ─► actions ─► facts
//!                               └── signals, stdin, samples ──► guest_link ──► agent in the guest
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `lifecycle` | all decisions; pure |
//! | `actor` | executes the decisions |
//! | `guest_link` | the resumable channel to the guest agent, with flow control for stdin |
//! | `exec` | additional processes in the container |
//! | `halt` | freezes processes and volumes while they are read |
//! | `host_shutdown` | flushes the VMs that are left after their node has stopped |
//! | `disk_claim` | disk claims between hosts |
//! | `guest_spec` | builds the guest agent's spec from the order |
//! | `secrets` | the data of the run's secrets and configs, in memory only |
//! | `dhcp_leases` | DHCP leases on external networks |
//! | `migration` | live migration to another host |
//! | `translation` | converts external input into lifecycle events |
//! | `records` | the settings, start time and exit status on disk |
//!
//! Guarantees:
//! - Each run that stays on this host produces exactly one terminal fact, after its VM has stopped
//!   and its exit is recorded.
//! - VMs keep running without the node, and [`adopt`] finds them again.
//!
//! This module neither decides what to run nor talks to schedulers.

mod actor;
pub(crate) mod copy_markers;
mod dhcp_leases;
mod disk_claim;
mod exec;
mod guest_link;
mod guest_spec;
mod halt;
mod handle;
mod host_shutdown;
pub mod lifecycle;
pub mod migration;
mod records;
mod secrets;
mod translation;

pub use disk_claim::{InspectionMarker, REFRESH_INTERVAL};
pub use exec::{Exec, ExecEvents, ExecHandle, ExecStdin};
pub use handle::{VmError, VmHandle, VmPhase};
pub use host_shutdown::flush_and_power_off;
pub use records::{RecordedExit, recorded_exit, saved_settings};
pub(crate) use records::{base as mounted_base, remove_incomplete_runs};

use crate::networks::Networks;
pub use crate::vm_settings::VmSettings;
use actor::PendingMigration;
use berth_metrics::vm::VmMetrics;
use berth_model::DatastoreId;
use berth_node_hypervisor::Hypervisor;
use migration::MigrationDirective;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::in_vm::*;

/// The ordered channel on which a run's actor reports facts (events such as its start and exit) to
/// the agent. The actor waits while the channel is full.
pub type VmFacts = tokio::sync::mpsc::Sender<berth_model::Fact>;

/// Starts a run. Must be called on a thread with an actix system.
pub fn start(
    settings: VmSettings,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
) -> VmHandle {
    actor::spawn(
        settings,
        hypervisor,
        networks,
        facts,
        metrics,
        lifecycle::LifecycleEvent::Begin,
        None,
    )
}

/// Adopts a run that a previous node process left behind: running, exited in the meantime, half
/// started, or lost in a host restart. Reports the run's state in every case, and repeats the start
/// report of a run that is known to have started.
pub fn adopt(
    settings: VmSettings,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
) -> VmHandle {
    let pending = records::role(&settings.run_directory).map(PendingMigration::Inherited);
    actor::spawn(
        settings,
        hypervisor,
        networks,
        facts,
        metrics,
        lifecycle::LifecycleEvent::Adopt,
        pending,
    )
}

/// Receives a run that migrates from another host. The run's first reported fact is the migration's
/// outcome. `_bases` is unused.
pub fn receive(
    settings: VmSettings,
    migration: MigrationDirective,
    _bases: BTreeMap<DatastoreId, PathBuf>,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
) -> VmHandle {
    let ordered = Some(PendingMigration::Ordered(migration));
    actor::spawn(
        settings,
        hypervisor,
        networks,
        facts,
        metrics,
        lifecycle::LifecycleEvent::Adopt,
        ordered,
    )
}

#[cfg(test)]
mod tests;
