//! The container VMs of this node. Each has one actor, which drives a pure lifecycle state machine.
//!
//! ```text
//!  agent ── start, adopt ──► VmHandle ── orders ──► actor ◄── events ── hypervisor, guest link, timers
//!                               │                     │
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
//! | `entrance` | disk claims between hosts |
//! | `guest_spec` | builds the guest agent's spec from the order |
//! | `leases` | DHCP leases on external networks |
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
pub use records::{RecordedExit, exit_path, recorded_exit, saved_settings};
pub(crate) use records::{read_settings, settings_path};

use crate::hypervisor::{Hypervisor, LaunchPlan, VolumeDisk};
use crate::networks::Networks;
use actor::Unsettled;
use berth_metrics::vm::VmMetrics;
use berth_model::{ContainerId, DatastoreId, Epoch, RunOrder};
use migration::Migration;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// Where facts go, in order. The actor waits where it is full.
pub type VmFacts = tokio::sync::mpsc::Sender<berth_model::Fact>;

/// One run of a container VM on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSettings {
    pub container: ContainerId,
    pub epoch: Epoch,
    pub order: RunOrder,
    /// `<datastore>/containers/<id>`.
    pub directory: PathBuf,
    /// That of a container VM whose disk is served and whose process is not run; then `directory` is
    /// this run's own.
    #[serde(default)]
    pub visits: Option<PathBuf>,
    /// The image's base disk, on any datastore that the host reaches.
    pub base: PathBuf,
    /// `<run>/<id>/<epoch>`.
    pub run_directory: PathBuf,
    #[serde(default)]
    pub volumes: Vec<VolumeDisk>,
}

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

impl VmSettings {
    /// What the hypervisor is told.
    pub fn plan(&self) -> LaunchPlan {
        let spec = &self.order.spec;
        // `<datastore>/containers/<id>`: two levels up.
        let home = self.visits.as_ref().unwrap_or(&self.directory);
        let datastore = home.parent().and_then(|path| path.parent());
        LaunchPlan {
            container: self.container,
            epoch: self.epoch,
            vcpus: spec.demand.vcpus(),
            memory: spec.demand.memory_class(),
            cpu_model: self.order.cpu_model.clone(),
            datastore: datastore.unwrap_or(home).to_owned(),
            base: self.base.clone(),
            delta: home.join("delta.qcow2"),
            delta_size: spec.demand.disk,
            log: crate::output::log_path(&self.directory, self.epoch),
            run_directory: self.run_directory.clone(),
            network: spec.network.kind(),
            numa: self.order.numa.clone(),
            spec: spec.clone(),
            volumes: self.volumes.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use records::save_settings;
#[cfg(test)]
pub(crate) use tests::scripted;
