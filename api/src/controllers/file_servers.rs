//! Removes the file server of a shared volume that is no longer in use, and starts one that is
//! missing, for example after a restart policy started a client.

use super::{Controllers, leads, submit_own};
use crate::listener::stopped;
use berth_model::command::CommandBody;
use berth_model::{VmState, VolumeId};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(1);
/// An unused file server runs for this many periods, so that the next container finds it running.
const IDLE_PERIODS: u32 = 5;
/// The periods between attempts to start a file server.
const RETRY_PERIODS: u32 = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Start,
    Stop,
    Remove,
}

/// Runs until the controllers are stopped.
pub async fn run(controllers: Arc<Controllers>) {
    // Each pending step, and the number of periods for which it has been pending.
    let mut pending: BTreeMap<VolumeId, (Step, u32)> = BTreeMap::new();
    loop {
        tokio::select! {
            () = stopped(controllers.stop.clone()) => return,
            () = tokio::time::sleep(PERIOD) => {}
        }
        let before = std::mem::take(&mut pending);
        let fleet = controllers.scheduler.watch().borrow().clone();
        if !leads(&controllers) || fleet.roll_call().is_some() {
            continue;
        }
        for volume in fleet.shared_volumes() {
            let Some(step) = next_step(&fleet, volume) else { continue };
            let age = before.get(&volume).filter(|it| it.0 == step).map_or(0, |it| it.1 + 1);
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

fn next_step(fleet: &Fleet, volume: VolumeId) -> Option<Step> {
    let is_needed = fleet.needs_file_server(volume);
    let Some(server) = fleet.file_server(volume) else {
        return (is_needed && fleet.volume(volume).is_some()).then_some(Step::Start);
    };
    match server.state {
        VmState::Removing { .. } => None,
        VmState::Starting { stop: Some(_), .. } | VmState::Running { stop: Some(_), .. } => None,
        VmState::Pending { .. }
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Running { .. } => {
            (!is_needed && !server.is_in_use(crate::clock::now())).then_some(Step::Stop)
        }
        VmState::Created | VmState::Exited { .. } if !is_needed => Some(Step::Remove),
        // A restart policy or HA may be about to start it.
        VmState::Created | VmState::Exited { .. } => {
            (!server.is_restarting() && !fleet.is_recovering(server.id)).then_some(Step::Start)
        }
    }
}
