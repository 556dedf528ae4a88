//! Passes the data of secrets and configs from the agent to a run that is being set up.
//!
//! The data is part of the run's orders, and not of its settings, which are saved and reported. A
//! run that a restarted node adopts before its setup therefore waits for the leader.

use super::handle::{RunOrders, VmHandle};
use berth_model::SecretId;
use berth_model::secret::{Deliveries, Plaintext, SecretMount};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

const NOT_RECEIVED: &str = "its secrets and configs did not arrive from the leader; start it again";

impl VmHandle {
    /// Gives the run its own part of the host's secrets and configs.
    pub(crate) fn provide_secrets(&self, held: &Deliveries) {
        let mounts = SecretMount::among(&self.settings.order.spec.volumes);
        let own = mounts.filter_map(|it| Some((it.secret, held.get(&it.secret)?.clone())));
        let own: Deliveries = own.collect();
        if !own.is_empty() {
            self.orders.send_if_modified(|orders| orders.secrets.replace(own).is_none());
        }
    }
}

/// Waits for the data of `needed`. Fails with the reason if any of it is unavailable.
pub(super) async fn receive(
    needed: BTreeSet<SecretId>,
    mut orders: watch::Receiver<RunOrders>,
    timeout: Duration,
) -> Result<Vec<(SecretId, Plaintext)>, String> {
    if needed.is_empty() {
        return Ok(Vec::new());
    }
    let provided = async {
        let current = orders.wait_for(|orders| orders.secrets.is_some()).await.ok()?;
        current.secrets.clone()
    };
    let mut held = tokio::time::timeout(timeout, provided).await.ok().flatten().unwrap_or_default();
    let take = |id: SecretId| match held.remove(&id) {
        Some(delivery) => delivery.map(|data| (id, data)),
        None => Err(NOT_RECEIVED.to_owned()),
    };
    needed.into_iter().map(take).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: SecretId = SecretId::from_bytes([1; 32]);

    async fn check(secrets: Option<Deliveries>) -> Result<Vec<(SecretId, Plaintext)>, String> {
        let (_sender, orders) = watch::channel(RunOrders { secrets, ..RunOrders::default() });
        receive([ID].into(), orders, Duration::ZERO).await
    }

    #[tokio::test]
    async fn setup_gets_all_data_or_a_reason() {
        let data = Plaintext::new(b"hunter2");
        assert_eq!(check(Some([(ID, Ok(data.clone()))].into())).await, Ok(vec![(ID, data)]));
        let reason = "no key".to_owned();
        assert_eq!(check(Some([(ID, Err(reason.clone()))].into())).await, Err(reason));
        for secrets in [None, Some(Deliveries::new())] {
            assert_eq!(check(secrets).await, Err(NOT_RECEIVED.to_owned()));
        }
    }
}
