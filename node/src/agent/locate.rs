//! Locates a container VM's latest run for streams, including for a while after the run has ended.

use super::Agent;
use crate::assignment_diff::LocalVm;
use crate::mailbox::Posted;
use crate::output::Readers;
use crate::vm::migration::RunOwner;
use crate::vm::{VmHandle, VmPhase};
use actix::{Handler, Message};
use berth_model::{ContainerId, Epoch};
use std::path::PathBuf;

/// Maximum number of ended runs that stay locatable for streams after they have left the
/// assignment.
const REMEMBERED_MAX: usize = 4096;

/// Requests the location of a container VM's latest run.
#[derive(Message)]
#[rtype(result = "Option<Located>")]
pub struct Locate(pub ContainerId);

/// A container VM's latest run on this host.
#[derive(Clone)]
pub struct Located {
    pub epoch: Epoch,
    /// The container VM's directory on its datastore.
    pub directory: PathBuf,
    /// `None` once the run has ended. For a run that migrated away, the handle reports the new
    /// host.
    pub run: Option<VmHandle>,
}

impl Located {
    /// Returns the clients that are attached to the run's output.
    pub fn readers(&self) -> Readers {
        self.run.as_ref().map_or_else(Readers::of_ended_run, |run| run.readers().clone())
    }
}

impl Handler<Posted<Locate>> for Agent {
    type Result = Option<Located>;

    fn handle(&mut self, posted: Posted<Locate>, _: &mut Self::Context) -> Self::Result {
        let container = posted.take().0;
        if matches!(self.local.get(&container), Some(LocalVm::Discarding)) {
            // The container's files are being moved to the trash.
            return None;
        }
        let (epoch, directory) = self.locations.get(&container)?.clone();
        let run = self.runs.get(&container).or_else(|| self.departed.get(&container)).cloned();
        let is_awaited = |run: &VmHandle| {
            run.owner() == RunOwner::Open && *run.phase().borrow() == VmPhase::Adopting
        };
        (!run.as_ref().is_some_and(is_awaited)).then_some(Located { epoch, directory, run })
    }
}

impl Agent {
    /// Drops a container's local state, except its entry in `locations`. That entry is kept for a
    /// while, because streams may still request the container's output.
    pub(super) fn forget(&mut self, container: ContainerId) {
        self.local.remove(&container);
        self.exit_facts.remove(&container);
        if self.locations.contains_key(&container) {
            self.forgotten.push_back(container);
        }
        while self.forgotten.len() > REMEMBERED_MAX {
            if let Some(oldest) = self.forgotten.pop_front()
                && !self.local.contains_key(&oldest)
            {
                self.locations.remove(&oldest);
                self.departed.remove(&oldest);
            }
        }
    }
}
