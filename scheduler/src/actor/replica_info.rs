//! Publishes this replica's info in the cell: the commands that it can decode, and its address for
//! nodes. The leader also removes the info of replicas that left the group, and raises the cell's
//! feature level once every replica supports a higher one.

use super::machine::PublishedState;
use super::proposer::Proposer;
use berth_model::command::{CommandBody, Principal};
use berth_model::monitoring::ListenAddress;
use berth_raft::{Members, ReplicaId};
use berth_scheduler_core::fleet::{Fleet, ReplicaInfo};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Delay before retrying a failed command.
const RETRY: Duration = Duration::from_secs(1);

/// Keeps the fleet's record of this replica (its supported feature level and addresses) up to date
/// until the replica stops.
pub(super) async fn run(
    id: ReplicaId,
    info: ReplicaInfo,
    api: Option<ListenAddress>,
    mut members: watch::Receiver<Members>,
    mut published: PublishedState,
    proposer: Proposer,
) {
    loop {
        let fleet = Arc::clone(&published.fleet.borrow_and_update());
        let replicas: Vec<ReplicaId> =
            members.borrow_and_update().addresses.keys().copied().collect();
        let is_leader = published.reign.borrow_and_update().is_ours();
        let body = next_command(id, info, &fleet, replicas, is_leader);
        if let Some(body) = body.or_else(|| advertise(id, api?, &fleet)) {
            let what = body.name();
            if let Err(error) = proposer.propose(Principal::Scheduler(id), body).await {
                tracing::debug!(%error, what, "cannot commit replica info; retrying");
                tokio::time::sleep(RETRY).await;
                continue;
            }
        }
        let changed = async {
            tokio::select! {
                fleet = published.fleet.changed() => fleet,
                reign = published.reign.changed() => reign,
                members = members.changed() => members,
            }
        };
        if changed.await.is_err() {
            return;
        }
    }
}

/// Returns the next command needed to update the replicas' records or raise the cell's feature
/// level, if any. `replicas` lists all members of the Raft group.
fn next_command(
    id: ReplicaId,
    info: ReplicaInfo,
    fleet: &Fleet,
    replicas: Vec<ReplicaId>,
    is_leader: bool,
) -> Option<CommandBody> {
    fleet.cell()?;
    if fleet.replica_info(id) != Some(info) {
        let ReplicaInfo { newest, nodes, certified_at } = info;
        return Some(CommandBody::ReplicaSpeaks { replica: id, newest, nodes, certified_at });
    }
    if !is_leader {
        return None;
    }
    if let Some(replica) = fleet.published_replicas().find(|info| !replicas.contains(info)) {
        return Some(CommandBody::ReplicaLeft { replica });
    }
    let to = fleet.next_level(&replicas)?;
    Some(CommandBody::RaiseLevel { to, replicas })
}

/// Returns the command that advertises this replica's API address, if the cell's feature level
/// allows it and the address is not recorded yet.
fn advertise(replica: ReplicaId, address: ListenAddress, fleet: &Fleet) -> Option<CommandBody> {
    let body = CommandBody::AdvertiseApi { replica, address };
    fleet.check_level(body.level()).ok()?;
    (fleet.api_address(replica) != Some(address)).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{FeatureLevel, Timestamp};
    use berth_scheduler_core::fleet::testing::*;

    #[test]
    fn api_address_is_published_only_at_required_feature_level_and_by_group_members() {
        let mut cell = Cell::new();
        let address = ListenAddress { address: nodes_of(7), tls: true };
        cell.apply(speaks(1, FeatureLevel::NEWEST)).unwrap();
        assert_eq!(
            advertise(1, address, &cell.fleet),
            None,
            "an older replica could not decode the command"
        );
        cell.raise_level(FeatureLevel::API_ADDRESSES);
        let body = advertise(1, address, &cell.fleet).unwrap();
        cell.apply(body.clone()).unwrap();
        assert_eq!(advertise(1, address, &cell.fleet), None);
        cell.apply(CommandBody::ReplicaLeft { replica: 1 }).unwrap();
        cell.apply(body).unwrap();
        assert_eq!(cell.fleet.api_address(1), None);
    }

    #[test]
    fn replicas_publish_own_info_and_leader_removes_departed_replicas() {
        let mut cell = Cell::new();
        let newest = FeatureLevel::NEWEST;
        let certified_at = Timestamp(1);
        let one = ReplicaInfo { newest, nodes: nodes_of(1), certified_at };
        assert_eq!(
            next_command(1, one, &Fleet::default(), vec![1, 2], true),
            None,
            "there is no cell yet"
        );
        let command = next_command(1, one, &cell.fleet, vec![1, 2], false);
        assert_eq!(command, Some(speaks(1, newest)));
        cell.apply(speaks(1, newest)).unwrap();
        cell.apply(speaks(2, newest)).unwrap();
        let raise = CommandBody::RaiseLevel { to: newest, replicas: vec![1, 2] };
        assert_eq!(next_command(1, one, &cell.fleet, vec![1, 2], true), Some(raise.clone()));
        cell.apply(raise).unwrap();
        assert_eq!(next_command(1, one, &cell.fleet, vec![1, 2], true), None);
        let moved = ReplicaInfo { newest, nodes: nodes_of(9), certified_at };
        assert!(
            next_command(1, moved, &cell.fleet, vec![1, 2], false).is_some(),
            "the replica's address changed"
        );
        let removal = CommandBody::ReplicaLeft { replica: 2 };
        assert_eq!(next_command(1, one, &cell.fleet, vec![1, 3], false), None);
        assert_eq!(next_command(1, one, &cell.fleet, vec![1, 3], true), Some(removal));
    }
}
