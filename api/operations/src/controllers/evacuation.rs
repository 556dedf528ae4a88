//! Moves the stopped container VMs, unused volumes and images out of drained clusters.
//!
//! Does not: decide anything; [`plan_evacuation`] does.

use super::{Controllers, is_leader, submit_own};
use crate::image_prefetch::ImagePrefetcher;
use crate::listener::stopped;
use berth_model::command::Principal;
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{EvacuationStep, StoredObject, plan_evacuation};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_secs(1);
/// The pause after a plan is at least this multiple of the time that it took, because a plan reads every
/// container VM.
const PAUSE_FACTOR: u32 = 10;
/// Time between attempts to copy the images that remain.
const IMAGE_PERIOD: Duration = Duration::from_secs(5);

pub async fn run(controllers: Arc<Controllers>) {
    tokio::select! {
        () = stopped(controllers.stop.clone()) => {}
        _ = async { tokio::join!(move_disks(&controllers), copy_images(&controllers)) } => {}
    }
}

async fn move_disks(controllers: &Controllers) {
    loop {
        for (_, step) in next_plan(controllers, PERIOD).await.1 {
            if let EvacuationStep::Start(command) = step
                && let Err(error) = submit_own(controllers, *command).await
            {
                tracing::debug!(%error, "cannot start a move out of a drained cluster");
            }
        }
    }
}

async fn copy_images(controllers: &Controllers) {
    let (scheduler, streams) = (&controllers.scheduler, &controllers.streams);
    loop {
        let (fleet, steps) = next_plan(controllers, IMAGE_PERIOD).await;
        let principal = &Principal::Scheduler(scheduler.replica().id);
        for step in steps {
            if let (StoredObject::Image(endpoint, id), EvacuationStep::CopyImage(to)) = step
                && let Some(image) = fleet.image(endpoint, id)
            {
                ImagePrefetcher { scheduler, streams, principal }.copy_to(&fleet, image, to).await;
            }
        }
    }
}

/// Waits for at least `period`, and until this replica leads and a drain has stored objects left.
async fn next_plan(
    controllers: &Controllers,
    period: Duration,
) -> (Arc<Fleet>, Vec<(StoredObject, EvacuationStep)>) {
    let mut pause = period;
    loop {
        tokio::time::sleep(pause).await;
        let fleet = controllers.scheduler.watch().borrow().clone();
        if !is_leader(controllers) || fleet.clusters().all(|cluster| cluster.drain.is_none()) {
            continue;
        }
        let (snapshot, now, start) = (Arc::clone(&fleet), crate::clock::now(), Instant::now());
        let plan = move || {
            snapshot.clusters().flat_map(|it| plan_evacuation(&snapshot, it.id, now)).collect()
        };
        let steps: Vec<_> = tokio::task::spawn_blocking(plan).await.unwrap_or_default();
        let is_action = |step: &EvacuationStep| {
            matches!(step, EvacuationStep::Start(_) | EvacuationStep::CopyImage(_))
        };
        if steps.iter().any(|(_, step)| is_action(step)) {
            return (fleet, steps);
        }
        pause = period.max(start.elapsed() * PAUSE_FACTOR);
    }
}
