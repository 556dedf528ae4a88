//! The conditions under which a host aborts a migration: it is cancelled or withdrawn, it times
//! out, or its run must stop.

use super::MigrationError;
use crate::vm::handle::RunOrders;
use berth_model::migration::MigrationOrder;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Watches for a reason to abort a migration.
pub(in crate::vm) struct AbortConditions {
    order: MigrationOrder,
    began: Instant,
    wished: watch::Receiver<RunOrders>,
    /// Becomes `true` when the run must stop.
    ends: watch::Receiver<bool>,
}

impl AbortConditions {
    /// The migration's timeout starts with this call.
    pub fn new(
        order: MigrationOrder,
        wished: watch::Receiver<RunOrders>,
        ends: watch::Receiver<bool>,
    ) -> AbortConditions {
        AbortConditions { order, began: Instant::now(), wished, ends }
    }

    /// Runs `work`, or returns the reason for aborting if the migration is aborted first.
    pub async fn during<T>(
        &mut self,
        work: impl Future<Output = Result<T, MigrationError>>,
    ) -> Result<T, MigrationError> {
        let MigrationOrder { number, seconds, .. } = self.order;
        let objection = |wishes: &RunOrders| {
            let order = wishes.migration.as_ref().map(|migration| &migration.part.order);
            match order.filter(|order| order.number == number && !wishes.kill) {
                None => Some(MigrationError::Withdrawn),
                Some(order) => order.cancelled.then_some(MigrationError::Cancelled),
            }
        };
        let wished = &mut self.wished;
        let objected = async {
            let wishes = wished.wait_for(|wishes| objection(wishes).is_some()).await.ok()?;
            objection(&wishes)
        };
        let ends = &mut self.ends;
        let ended = async { ends.wait_for(|ends| *ends).await.is_ok() };
        let until = self.began + Duration::from_secs(seconds.into());
        tokio::select! {
            biased;
            Some(reason) = objected => Err(reason),
            true = ended => Err(MigrationError::ContainerStopped),
            () = tokio::time::sleep_until(until) => Err(MigrationError::TimedOut { seconds }),
            done = work => done,
        }
    }
}
