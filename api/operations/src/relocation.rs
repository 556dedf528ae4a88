//! Before a container VM's first start, moves the VM to a cluster that can run it, and copies its
//! image there. `placement::relocation` chooses the cluster.
//!
//! ```text
//!  start ─► is another cluster necessary or better? ─► copy the image ─► Relocate ─► planner
//!                 ▲                                                                    │
//!                 └─────────────── refused: concurrent starts took the capacity ◄──────┘
//! ```
//!
//! A failure is only logged. The planner then explains why the container VM cannot start.

use crate::SharedState;
use crate::image_prefetch::ImagePrefetcher;
use crate::outcome::{self, StartOutcome};
use berth_model::command::Relocation;
use berth_model::{CommandBody, ContainerId, ContainerVm, EndpointId, Scope, VmState};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::placement::relocation;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// Maximum number of times that one container start relocates the VM to another cluster after a
/// refused placement.
const RETRIES_MAX: usize = 8;
/// Maximum time for which a container start holds the endpoint's [`StartTurn`] lock while the
/// planner chooses a host.
const TURN_MAX: Duration = Duration::from_secs(10);

/// A per-endpoint lock that serializes the starts of container VMs with a cluster-scoped placement
/// rule. Held until the VM is placed, so that the next start sees the placement.
#[derive(Default)]
pub struct StartTurn(Option<OwnedMutexGuard<()>>);

impl ImagePrefetcher<'_> {
    /// Prepares a container start: relocates the VM to another cluster if that is necessary or
    /// gives a better placement, and copies the image to the VM's datastore.
    pub async fn prepare_start(
        &self,
        shared: &SharedState,
        fleet: &Fleet,
        vm: &ContainerVm,
        may_relocate: bool,
    ) -> StartTurn {
        let is_counted = || {
            let matched = fleet.matched(vm.endpoint(), vm.labels());
            matched.iter().any(|rule| rule.scope() == Some(&Scope::Cluster))
        };
        let turn = match fleet.is_relocatable(vm) && is_counted() {
            true => Some(shared.start_turn(vm.endpoint()).await),
            false => None,
        };
        if may_relocate {
            self.relocate(vm.id, false).await;
        }
        let fleet = self.newest();
        if let Some(vm) = fleet.container(vm.id)
            && let Some((image, delta)) =
                fleet.image(vm.endpoint(), vm.spec.image).zip(vm.datastore)
        {
            self.before_start(&fleet, image, delta).await;
        }
        StartTurn(turn)
    }

    /// Waits for the outcome of the container start command at Raft log index `index`. If the
    /// placement is refused, relocates the VM to another cluster and waits again.
    pub async fn await_start(
        &self,
        id: ContainerId,
        mut index: u64,
        turn: StartTurn,
        mut check: impl FnMut(&Fleet) -> Option<StartOutcome>,
    ) -> Result<StartOutcome, outcome::SchedulerStopping> {
        let mut fleets = self.scheduler.watch();
        if let StartTurn(Some(_turn)) = turn {
            let is_undecided =
                |vm: &ContainerVm| matches!(vm.state, VmState::Waiting { refused: None, .. });
            let decided =
                |fleet: &Fleet| (!fleet.container(id).is_some_and(is_undecided)).then_some(());
            let decided = outcome::settled(&mut fleets, index, decided);
            tokio::time::timeout(TURN_MAX, decided).await.unwrap_or(Ok(()))?;
        }
        for _ in 0..RETRIES_MAX {
            let outcome = outcome::settled(&mut fleets, index, &mut check).await?;
            if !matches!(outcome, StartOutcome::Refused(_)) {
                return Ok(outcome);
            }
            match self.relocate(id, true).await {
                Some(relocated) => index = relocated,
                // The VM was not relocated to another cluster. Check the outcome once more, because
                // the planner may have found capacity meanwhile.
                None => break,
            }
        }
        outcome::settled(&mut fleets, index, check).await
    }

    /// Relocates the container VM to another cluster if that is necessary or gives a better
    /// placement. Returns the Raft log index of the relocation command, if any.
    pub(crate) async fn relocate(&self, id: ContainerId, was_refused: bool) -> Option<u64> {
        let fleet = self.newest();
        let vm = fleet.container(id)?;
        let relocation = relocation::for_start(&fleet, vm, was_refused)?;
        if let Some((_, datastore)) = relocation.container {
            self.before_start(&fleet, fleet.image(vm.endpoint(), vm.spec.image)?, datastore).await;
        }
        self.commit_relocation(vm.endpoint(), relocation).await
    }

    pub async fn commit_relocation(
        &self,
        endpoint: EndpointId,
        relocation: Relocation,
    ) -> Option<u64> {
        let command = CommandBody::Relocate(Box::new(relocation));
        let accepted = self.scheduler.submit(self.request(endpoint, None, command)).await;
        let accepted = accepted.inspect_err(|error| tracing::info!(%error, "relocation failed"));
        accepted.ok().map(|accepted| accepted.revision.index)
    }

    fn newest(&self) -> Arc<Fleet> {
        self.scheduler.watch().borrow().clone()
    }
}
