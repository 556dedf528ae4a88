//! Reports the steps of a migration to the host's switch, which forwards the VM's frames meanwhile.
//!
//! A migration does not depend on the switch. Without one, or with one of an earlier release,
//! frames are lost during the switch-over and their senders must repeat them.

use super::MigrationSide;
use berth_model::{HostId, Timestamp};
use berth_node_base::control::ControlError;
use berth_node_base::error_chain::with_causes;
use berth_node_hypervisor::RunningVm;
use berth_node_switch::{MigrationLink, NicSocketSpec};
use std::path::PathBuf;
use std::time::Duration;

/// One migration's connection to the switch. Dropping it before the last step aborts the switch's
/// part.
pub(in crate::vm) struct SwitchOver {
    /// The host's run directory, which holds the switch's sockets.
    run_directory: PathBuf,
    link: Option<MigrationLink>,
}

impl SwitchOver {
    pub fn new(run_directory: PathBuf) -> SwitchOver {
        SwitchOver { run_directory, link: None }
    }

    /// On the target: connects the waiting VM. Call this before reporting that it is ready.
    pub(super) async fn expect(
        &mut self,
        machine: &dyn RunningVm,
        vm: NicSocketSpec,
        from: HostId,
    ) {
        if let Some(socket_id) = machine.cable() {
            self.link =
                logged(MigrationLink::expect(&self.run_directory, socket_id, vm, from).await);
        }
    }

    /// On the source: starts recording the VM's frames. Call this before its memory is sent.
    pub(super) async fn depart(&mut self, machine: &dyn RunningVm, to: HostId) {
        if let Some(socket_id) = machine.cable() {
            self.link = logged(MigrationLink::depart(&self.run_directory, socket_id, to).await);
        }
    }

    /// On the source: reports that the VM has paused for the last time.
    pub(super) async fn paused(&mut self, at: Timestamp) {
        if let Some(link) = &mut self.link {
            let since = berth_node_base::clock::now().0.saturating_sub(at.0);
            logged(link.paused(Duration::from_millis(since)).await);
        }
    }

    /// Reports that the VM runs on this host. On the source, that aborts the switch's part.
    pub(super) async fn resumed(&mut self, side: MigrationSide) {
        if let Some(link) = self.link.take().filter(|_| side == MigrationSide::Target) {
            logged(link.resumed().await);
        }
    }

    /// Reports that the other host owns the VM. On the target, that aborts the switch's part.
    pub(super) async fn released(&mut self, side: MigrationSide) {
        if let Some(link) = self.link.take().filter(|_| side == MigrationSide::Source) {
            logged(link.left().await);
        }
    }
}

fn logged<T>(result: Result<T, ControlError>) -> Option<T> {
    let log = |error: &ControlError| {
        tracing::warn!(
            error = with_causes(error),
            "the switch does not forward the frames of a migrating container VM"
        );
    };
    result.inspect_err(log).ok()
}
