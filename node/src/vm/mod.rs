//! Container VMs of this node: one actor each, over a pure lifecycle.
//!
//! ```text
//!  agent ── start, adopt ──► VmHandle ── wishes ──► actor ◄── events ── hypervisor, guest link, timers
//!                               │                     │
//!                               │                     └─ lifecycle::step ─► actions ─► facts
//!                               └── signals, stdin, samples ──► guest_link ──► agent in the guest
//! ```
//!
//! | file | holds |
//! |---|---|
//! | `lifecycle` | every decision; pure |
//! | `actor` | carries decisions out |
//! | `guest_link` | the resumable channel to the agent, stdin with credit |
//! | `exec` | processes beside the main one |
//! | `halt` | processes and volumes that stand still while they are read |
//! | `entrance` | what hosts tell each other of a disk that both want |
//! | `guest_spec` | what the agent is told, from what was ordered |
//! | `leases` | addresses that servers of the building lend |
//! | `migration` | runs that go on at another host |
//! | `translation` | what others say, in the words of the lifecycle |
//! | `records` | what is kept: settings and start in the run directory, the exit beside the container |
//!
//! Promises: exactly one terminal fact for each run that stays, told after the machine is gone and the end is
//! recorded; what runs goes on without this process and is found again by [`adopt`].
//! Does not: decide what should run, or talk to schedulers.

mod actor;
mod entrance;
mod exec;
mod guest_link;
mod guest_spec;
mod halt;
mod handle;
mod leases;
pub mod lifecycle;
pub mod migration;
mod records;
mod translation;

pub use entrance::{BEAT, Presence};
pub use exec::{Exec, ExecHandle, ExecHeard, ExecStdin};
pub use handle::{Phase, VmError, VmHandle};
pub use records::{RecordedExit, recorded_exit, saved_settings};

use crate::networks::Networks;
use crate::vm_settings::VmSettings;
use actor::Unsettled;
use berth_metrics::vm::VmMetrics;
use berth_model::DatastoreId;
use berth_node_hypervisor::Hypervisor;
use migration::Migration;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// Where facts go, in order. The actor waits where it is full.
pub type VmFacts = tokio::sync::mpsc::Sender<berth_model::Fact>;

/// Starts it. Must be called on a thread with an actix system.
pub fn start(
    settings: VmSettings,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
) -> VmHandle {
    actor::spawn(settings, hypervisor, networks, facts, metrics, lifecycle::Event::Begin, None)
}

/// Takes over whatever an earlier node left of it: running, ended meanwhile, half started, or lost with
/// the host. Ends in the right fact in every case; a start that is known is told again.
pub fn adopt(
    settings: VmSettings,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
) -> VmHandle {
    let begun = records::part(&settings.run_directory).map(Unsettled::Begun);
    actor::spawn(settings, hypervisor, networks, facts, metrics, lifecycle::Event::Adopt, begun)
}

/// Takes it over from another host, and tells first whether it did. `bases` says where its image's base disk would be
/// on each datastore that this host reaches.
pub fn receive(
    settings: VmSettings,
    migration: Migration,
    bases: BTreeMap<DatastoreId, PathBuf>,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
) -> VmHandle {
    let ordered = Some(Unsettled::Ordered(migration, bases));
    actor::spawn(settings, hypervisor, networks, facts, metrics, lifecycle::Event::Adopt, ordered)
}

#[cfg(test)]
mod tests;
