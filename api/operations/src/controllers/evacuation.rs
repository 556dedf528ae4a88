//! Moves the stopped container VMs, unused volumes and images out of drained clusters.
//!
//! Does not: decide anything; [`plan_evacuation`] does.

use super::driver::{Controller, Job, Pass, PassError};
use super::{Controllers, submit_own};
use crate::image_prefetch::ImagePrefetcher;
use berth_model::command::{CommandBody, Principal};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{EvacuationStep, StoredObject, plan_evacuation};
use std::sync::Arc;
use std::time::Duration;

/// Time between attempts to copy the images that remain.
const IMAGE_PERIOD: Duration = Duration::from_secs(5);

pub(super) struct Evacuation {
    controllers: Arc<Controllers>,
    moves: Option<Job>,
    images: Option<Job>,
}

impl From<Arc<Controllers>> for Evacuation {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self { controllers, moves: Default::default(), images: Default::default() }
    }
}

impl Controller for Evacuation {
    const NAME: &str = "evacuation";
    const PERIOD: Duration = Duration::from_secs(1);
    /// A plan reads every container VM.
    const IDLE_RATIO: u32 = 10;

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        for job in [&mut self.moves, &mut self.images] {
            job.take_if(|it| !it.is_running());
        }
        let (mut moves, mut images) = (Vec::new(), Vec::new());
        let drained =
            Vec::from_iter(pass.fleet.clusters().filter(|it| it.drain.is_some()).map(|it| it.id));
        for id in drained {
            let plan = pass.compute(move |fleet| plan_evacuation(fleet, id, crate::clock::now()));
            for (object, step) in plan.await.into_iter().flatten() {
                if let EvacuationStep::Start(command) = step {
                    moves.push(*command);
                } else if matches!(step, EvacuationStep::CopyImage(_)) {
                    images.push((object, step));
                }
            }
        }
        if self.moves.is_none() && !moves.is_empty() {
            self.moves = Some(pass.spawn(start_moves(self.controllers.clone(), moves)));
        }
        if self.images.is_none() && !images.is_empty() {
            self.images =
                Some(pass.spawn(copy_images(self.controllers.clone(), pass.fleet.clone(), images)));
        }
        Ok(())
    }
}

async fn start_moves(controllers: Arc<Controllers>, commands: Vec<CommandBody>) {
    for command in commands {
        if let Err(error) = submit_own(&controllers, command).await {
            tracing::debug!(%error, "cannot start a move out of a drained cluster");
        }
    }
}

async fn copy_images(
    controllers: Arc<Controllers>,
    fleet: Arc<Fleet>,
    steps: Vec<(StoredObject, EvacuationStep)>,
) {
    let (scheduler, streams) = (&controllers.scheduler, &controllers.streams);
    let principal = &Principal::Scheduler(scheduler.replica().id);
    for step in steps {
        if let (StoredObject::Image(endpoint, id), EvacuationStep::CopyImage(to)) = step
            && let Some(image) = fleet.image(endpoint, id)
        {
            ImagePrefetcher { scheduler, streams, principal }.copy_to(&fleet, image, to).await;
        }
    }
    tokio::time::sleep(IMAGE_PERIOD).await;
}
