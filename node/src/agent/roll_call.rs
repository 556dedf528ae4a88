//! Answers the roll call: reports the runs of this host to a restored cell.
//!
//! Guarantees:
//! - The answer is complete only when it includes every run. The cell waits while a run is being
//!   checked or migrated, or its datastore is unreachable.
//! - No run is started or stopped until the cell sends an assignment.

use super::Agent;
use crate::assignment_diff::LocalVm;
use crate::vm::migration::RunOwner;
use crate::vm::{VmHandle, VmPhase};
use berth_model::{DatastoreId, Fact, FoundVm, Health};

impl Agent {
    /// If a restored cell's roll call is pending, queues the report of all runs on this host.
    /// Queues nothing until every run can be reported.
    pub(super) fn answer_roll_call(&mut self) {
        if !self.roll_call_pending {
            return;
        }
        let has_pending_check = self.local.iter().any(|(container, local)| {
            matches!(local, LocalVm::Run { .. }) && !self.runs.contains_key(container)
        });
        let is_migrating = self.runs.values().any(|run| run.owner() != RunOwner::Here);
        if has_pending_check || is_migrating {
            return;
        }
        let found: Option<Vec<Fact>> = self.runs.values().map(|run| self.found(run)).collect();
        let Some(mut facts) = found else { return };
        self.unsent.append(&mut facts);
        // A run reports only changes of its health, and the restored cell may have missed the last.
        for run in self.runs.values().filter(|run| run.health().health != Health::Starting) {
            let (container, epoch) = (run.settings().container, run.settings().epoch);
            self.unsent.push(Fact::VmChecked { container, epoch, health: run.health().health });
        }
        self.unsent.push(Fact::RollAnswered);
        self.roll_call_pending = false;
    }

    fn found(&self, run: &VmHandle) -> Option<Fact> {
        let settings = run.settings();
        let container = settings.container;
        let Some(datastore) = self.datastore_of(run) else {
            let (container, directory) = (container.short(), settings.directory.display());
            tracing::error!(container, %directory,
                "cannot answer the roll call: a run's datastore is unreachable");
            return None;
        };
        let started_at = match *run.phase().borrow() {
            VmPhase::Running { started_at } => Some(started_at),
            VmPhase::Adopting
            | VmPhase::Preparing
            | VmPhase::Launching
            | VmPhase::Booting
            | VmPhase::SettingUp
            | VmPhase::Ending
            | VmPhase::Ended => None,
        };
        let (epoch, run) = (settings.epoch, settings.order.clone());
        Some(Fact::VmFound(Box::new(FoundVm { container, epoch, datastore, started_at, run })))
    }

    fn datastore_of(&self, run: &VmHandle) -> Option<DatastoreId> {
        let settings = run.settings();
        let reached = self.services.datastores.borrow();
        let entry = reached
            .iter()
            .find(|(_, datastore)| datastore.container(settings.container) == settings.directory);
        entry.map(|(id, _)| *id)
    }
}
