//! Removes the file servers of unused shared volumes, and starts missing file servers, for example
//! after a restart policy has started a container that mounts a shared volume.

use super::driver::{Controller, Pass, PassError};
use super::{Controllers, submit_own};
use berth_model::VolumeId;
use berth_model::command::CommandBody;
use berth_scheduler_core::fleet::FileServerStep as Step;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(1);
/// An unused file server keeps running for this many multiples of [`PERIOD`], so that the next
/// container finds it running.
const IDLE_PERIODS: u32 = 5;
/// Interval between attempts to start a file server, in multiples of [`PERIOD`].
const RETRY_PERIODS: u32 = 5;

pub(super) struct FileServers {
    controllers: Arc<Controllers>,
    /// The pending start or stop of each volume's file server, and its age in passes.
    pending: BTreeMap<VolumeId, (Step, u32)>,
}

impl From<Arc<Controllers>> for FileServers {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self { controllers, pending: Default::default() }
    }
}

impl Controller for FileServers {
    const NAME: &str = "file_servers";
    const PERIOD: Duration = PERIOD;

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        let (fleet, previous) = (&pass.fleet, std::mem::take(&mut self.pending));
        if fleet.roll_call().is_some() {
            return Ok(());
        }
        for volume in fleet.shared_volumes() {
            let Some(step) = fleet.file_server_step(volume, crate::clock::now()) else { continue };
            let age = previous.get(&volume).filter(|it| it.0 == step).map_or(0, |it| it.1 + 1);
            self.pending.insert(volume, (step, age));
            let is_due = match step {
                Step::Start => age.is_multiple_of(RETRY_PERIODS),
                Step::Stop => age >= IDLE_PERIODS,
                Step::Remove => true,
            };
            let command = CommandBody::ReconcileFileServer { volume };
            if is_due && let Err(error) = submit_own(&self.controllers, command).await {
                tracing::warn!(%error, %volume, "cannot start or stop a file server; will retry");
            }
        }
        Ok(())
    }
}
