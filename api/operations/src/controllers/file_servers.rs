//! Removes the file servers of unused shared volumes, and starts missing file servers, for example
//! after a restart policy has started a container that mounts a shared volume.

use super::{Controllers, is_leader, submit_own};
use crate::listener::stopped;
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

/// Runs until the controllers are stopped.
pub async fn run(controllers: Arc<Controllers>) {
    // For each volume, the pending start or stop of its file server, and for how many loop
    // iterations it has been pending.
    let mut pending: BTreeMap<VolumeId, (Step, u32)> = BTreeMap::new();
    loop {
        tokio::select! {
            () = stopped(controllers.stop.clone()) => return,
            () = tokio::time::sleep(PERIOD) => {}
        }
        let previous = std::mem::take(&mut pending);
        let fleet = controllers.scheduler.watch().borrow().clone();
        if !is_leader(&controllers) || fleet.roll_call().is_some() {
            continue;
        }
        for volume in fleet.shared_volumes() {
            let Some(step) = fleet.file_server_step(volume, crate::clock::now()) else { continue };
            let age = previous.get(&volume).filter(|it| it.0 == step).map_or(0, |it| it.1 + 1);
            pending.insert(volume, (step, age));
            let is_due = match step {
                Step::Start => age.is_multiple_of(RETRY_PERIODS),
                Step::Stop => age >= IDLE_PERIODS,
                Step::Remove => true,
            };
            let command = CommandBody::ReconcileFileServer { volume };
            if is_due && let Err(error) = submit_own(&controllers, command).await {
                tracing::warn!(%error, %volume, "cannot start or stop a file server; will retry");
            }
        }
    }
}
