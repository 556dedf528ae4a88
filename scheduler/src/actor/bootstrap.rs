//! Bootstraps a new cell: the first leader proposes the configured clusters and endpoints.

use super::machine::PublishedState;
use super::proposer::Proposer;
use crate::options::BootstrapOptions;
use berth_model::command::{Bootstrap, CommandBody, Principal};
use berth_model::{CellId, ClusterId, EndpointId, FeatureLevel};
use berth_raft::ReplicaId;
use std::time::Duration;

const RETRY: Duration = Duration::from_millis(200);

/// Runs until the cell is set up, by this replica or another.
pub(super) async fn run(
    cell: CellId,
    id: ReplicaId,
    options: BootstrapOptions,
    mut published: PublishedState,
    proposer: Proposer,
) {
    // A new cell starts at this replica's level. `docs/replicas.md` has the requirement for the
    // others.
    let level = FeatureLevel::NEWEST;
    let command = CommandBody::FoundCell { bootstrap: bootstrap_command(cell, options), level };
    loop {
        // In this order: a leader shows its fleet first. An older replica cannot read this command, so a
        // cell that exists must never get it.
        let leads = published.reign.borrow_and_update().is_ours();
        if published.fleet.borrow_and_update().cell().is_some() {
            return;
        }
        if leads {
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

/// Every replica draws its own ids; those of the first to be applied count.
fn bootstrap_command(cell: CellId, options: BootstrapOptions) -> Bootstrap {
    let mut source = rand::rng();
    Bootstrap {
        cell,
        clusters: options
            .clusters
            .into_iter()
            .map(|(name, policy)| (ClusterId::random(&mut source), name, policy))
            .collect(),
        endpoints: options
            .endpoints
            .into_iter()
            .map(|(name, defaults)| (EndpointId::random(&mut source), name, defaults))
            .collect(),
    }
}
