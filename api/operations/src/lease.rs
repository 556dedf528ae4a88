//! Keeps a file server or builder marked as in use; see [`berth_model::system_vm`].

use crate::OperationError;
use crate::image_prefetch::ImagePrefetcher;
use crate::outcome;
use berth_model::command::CommandBody;
use berth_model::system_vm::LEASE_MS;
use berth_model::{ContainerVm, FeatureLevel, Rejection};
use berth_scheduler::SubmitError;
use std::time::Duration;
use tokio::task::JoinSet;

const RENEWAL: Duration = Duration::from_millis(LEASE_MS / 3);

/// A lease on a system VM, renewed until this value is dropped. The default value renews nothing.
#[derive(Default)]
pub struct Lease(JoinSet<()>);

impl Lease {
    /// Takes a lease on `vm`, then waits for any migration to end, because a migration would break
    /// the caller's streams. Returns `None` if the VM has stopped or is stopping.
    pub async fn take(
        cell: &ImagePrefetcher<'_>,
        vm: &ContainerVm,
    ) -> Result<Option<Lease>, OperationError> {
        let (id, endpoint, mut fleets) = (vm.id, vm.endpoint(), cell.scheduler.watch());
        let mut lease = Lease::default();
        if fleets.borrow().feature_level() < FeatureLevel::SYSTEM_VMS {
            return Ok(Some(lease));
        }
        let renewal = move |cell: &ImagePrefetcher<'_>| {
            cell.request(endpoint, None, CommandBody::KeepInUse { id })
        };
        let index = match cell.scheduler.submit(renewal(cell)).await {
            Err(SubmitError::Rejected(
                Rejection::NotRunning(_) | Rejection::NoSuchContainer(_),
            )) => {
                return Ok(None);
            }
            accepted => accepted?.revision.index,
        };
        let (scheduler, streams) = (cell.scheduler.clone(), cell.streams.clone());
        let principal = cell.principal.clone();
        lease.run(async move {
            let cell =
                ImagePrefetcher { scheduler: &scheduler, streams: &streams, principal: &principal };
            loop {
                tokio::time::sleep(RENEWAL).await;
                if let Err(error) = scheduler.submit(renewal(&cell)).await {
                    tracing::debug!(%error, container = %id.short(), "cannot renew a lease");
                }
            }
        });
        outcome::settled(&mut fleets, index, |it| it.migration_of(id).is_none().then_some(()))
            .await?;
        Ok(Some(lease))
    }

    /// Runs a task for as long as the lease is held.
    pub fn run(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(task);
    }
}
