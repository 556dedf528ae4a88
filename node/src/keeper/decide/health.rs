//! The health of the leases and the node, as logged and as reported to the node.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseState {
    /// The keeper started recently and has not renewed the lease yet.
    Starting,
    /// The lease is being renewed on time.
    Kept,
    /// Renewals are late, but the lease is still valid.
    Slow,
    /// The lease has expired or is about to.
    Gone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    Alive,
    /// The node has sent no heartbeat within the timeout.
    Silent,
}

/// The current health of this host's datastore leases and of its node process, as the keeper sees
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperHealth {
    pub leases: BTreeMap<String, LeaseState>,
    pub node: Option<NodeState>,
}

/// A health change to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthChange {
    Lease { datastore: String, state: LeaseState },
    Node(NodeState),
}

/// Returns the changes from `before` to `after`.
pub fn health_changes(before: &KeeperHealth, after: &KeeperHealth) -> Vec<HealthChange> {
    let leases = after
        .leases
        .iter()
        .filter(|(name, state)| before.leases.get(*name) != Some(state))
        .map(|(name, state)| HealthChange::Lease { datastore: name.clone(), state: *state });
    let node = after.node.filter(|state| before.node != Some(*state)).map(HealthChange::Node);
    leases.chain(node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_health_change_is_reported_once() {
        let health = |lease, node| KeeperHealth {
            leases: BTreeMap::from([("local".to_owned(), lease)]),
            node: Some(node),
        };
        let kept = health(LeaseState::Kept, NodeState::Alive);
        let slow = health(LeaseState::Slow, NodeState::Alive);
        let alone = health(LeaseState::Slow, NodeState::Silent);
        let change = HealthChange::Lease { datastore: "local".into(), state: LeaseState::Slow };
        assert_eq!(health_changes(&kept, &slow), [change]);
        assert_eq!(health_changes(&slow, &slow), []);
        assert_eq!(health_changes(&slow, &alone), [HealthChange::Node(NodeState::Silent)]);
    }
}
