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
    started_at: Instant,
    orders_receiver: watch::Receiver<RunOrders>,
    /// Becomes `true` when the run must stop.
    must_stop: watch::Receiver<bool>,
}

impl AbortConditions {
    /// Creates the abort conditions of a migration, and starts its timeout.
    pub fn new(
        order: MigrationOrder,
        orders_receiver: watch::Receiver<RunOrders>,
        must_stop: watch::Receiver<bool>,
    ) -> AbortConditions {
        AbortConditions { order, started_at: Instant::now(), orders_receiver, must_stop }
    }

    /// Runs `work`, or returns the reason for aborting if the migration is aborted first.
    pub async fn during<T>(
        &mut self,
        work: impl Future<Output = Result<T, MigrationError>>,
    ) -> Result<T, MigrationError> {
        let MigrationOrder { number, seconds, .. } = self.order;
        let abort_reason = |orders: &RunOrders| {
            let order = orders.migration.as_ref().map(|migration| &migration.part.order);
            match order.filter(|order| order.number == number && !orders.kill) {
                None => Some(MigrationError::Withdrawn),
                Some(order) => order.cancelled.then_some(MigrationError::Cancelled),
            }
        };
        let orders_receiver = &mut self.orders_receiver;
        let aborted = async {
            let orders =
                orders_receiver.wait_for(|orders| abort_reason(orders).is_some()).await.ok()?;
            abort_reason(&orders)
        };
        let must_stop = &mut self.must_stop;
        let ended = async { must_stop.wait_for(|must_stop| *must_stop).await.is_ok() };
        let deadline = self.started_at + Duration::from_secs(seconds.into());
        tokio::select! {
            biased;
            Some(reason) = aborted => Err(reason),
            true = ended => Err(MigrationError::ContainerStopped),
            () = tokio::time::sleep_until(deadline) => Err(MigrationError::TimedOut { seconds }),
            done = work => done,
        }
    }
}
