//! Bootstraps a new cell: the first leader proposes the configured clusters and endpoints.

use super::machine::PublishedState;
use super::proposer::Proposer;
use crate::options::BootstrapOptions;
use berth_model::command::{Bootstrap, CommandBody, Principal};
use berth_model::{CellId, ClusterId, EndpointId, FeatureLevel};
use berth_raft::ReplicaId;
use std::time::Duration;

const RETRY: Duration = Duration::from_millis(200);

/// Runs until this or another replica has bootstrapped the cell.
pub(super) async fn run(
    cell: CellId,
    id: ReplicaId,
    options: BootstrapOptions,
    mut published: PublishedState,
    proposer: Proposer,
) {
    // A new cell starts at the newest feature level that this binary supports. `docs/replicas.md`
    // states what that requires of the other replicas.
    let level = FeatureLevel::NEWEST;
    let command = CommandBody::FoundCell { bootstrap: bootstrap_command(cell, options), level };
    loop {
        // Read the leadership state before the fleet. A new leader publishes its fleet before its
        // leadership, so in this order a leader always sees whether the cell already exists. The
        // bootstrap command must never be proposed in an existing cell, because older replicas
        // cannot decode it.
        let is_leader = published.reign.borrow_and_update().is_ours();
        if published.fleet.borrow_and_update().cell().is_some() {
            return;
        }
        if is_leader {
            match proposer.propose(Principal::Scheduler(id), command.clone()).await {
                Ok(_) => return,
                Err(error) => tracing::warn!(%error, "cannot bootstrap the cell; retrying"),
            }
            tokio::time::sleep(RETRY).await;
            continue;
        }
        let changed = async {
            tokio::select! {
                fleet = published.fleet.changed() => fleet,
                reign = published.reign.changed() => reign,
            }
        };
        if changed.await.is_err() {
            return;
        }
    }
}

/// Builds the command that creates the cell. Each replica generates different random ids for it,
/// and only the first such command in the Raft log takes effect.
fn bootstrap_command(cell: CellId, options: BootstrapOptions) -> Bootstrap {
    let mut rng = rand::rng();
    Bootstrap {
        cell,
        clusters: options
            .clusters
            .into_iter()
            .map(|(name, policy)| (ClusterId::random(&mut rng), name, policy))
            .collect(),
        endpoints: options
            .endpoints
            .into_iter()
            .map(|(name, defaults)| (EndpointId::random(&mut rng), name, defaults))
            .collect(),
    }
}
