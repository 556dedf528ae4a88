//! Rack moves, the last resort of a drain: container VMs that rules keep in one fault domain leave
//! it together.
//!
//! Guarantees: each one goes to the emptiest host of the other domain that admits it.
//!
//! Does not: backtrack. A domain that could hold them only in another order is skipped.

use super::move_group::{MoveInitiator, MoveTarget, manner_of};
use crate::fleet::{Fleet, MigrationCandidate};
use berth_model::mobility::{Manner, Move};
use berth_model::{ContainerId, Host};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Domains that are tried in one search.
const DOMAINS_MAX: usize = 32;

/// One for each domain that takes them all; none where no rule keeps more with it than its companions.
pub(super) fn targets(fleet: &Fleet, id: ContainerId) -> Vec<MoveTarget> {
    let ids = fleet.rack_move_members(id);
    let members: Vec<MigrationCandidate> =
        ids.iter().filter_map(|id| fleet.migration_candidate(*id)).collect();
    let Some(first) = members.first().filter(|_| ids != fleet.companions(id)) else {
        return Vec::new();
    };
    let mut domains: BTreeMap<_, Vec<&Host>> = BTreeMap::new();
    for host in fleet.hosts_of(first.cluster) {
        domains.entry(&host.facts.supply.domain).or_default().push(host);
    }
    let lifted = fleet.lifted(&members);
    let found = domains.into_values().take(DOMAINS_MAX).filter_map(|hosts| {
        let moves = assign_hosts(lifted.clone(), &members, hosts)?;
        Some(MoveTarget::of_convoy(moves.first()?.to, moves))
    });
    let mut found: Vec<MoveTarget> = found.collect();
    found.sort_by_key(MoveTarget::class);
    found
}

fn assign_hosts(
    mut lifted: Fleet,
    members: &[MigrationCandidate],
    mut hosts: Vec<&Host>,
) -> Option<Vec<Move>> {
    let mut moves = Vec::new();
    for one in members {
        let manner = manner_of(&lifted, &one.vm, MoveInitiator::Drain).ok()?;
        hosts.sort_by_key(|host| Reverse(lifted.free_on_host(host).memory));
        let found = hosts.iter().filter(|host| host.id != one.from).find_map(|host| {
            let manner =
                if lifted.are_alike(one.from, host).is_ok() { manner } else { Manner::Cold };
            let is_taken = lifted.project_capacity(one, (host.id, manner), moves.len());
            is_taken.then_some(Move { container: one.vm.id, to: host.id, manner })
        });
        moves.push(found?);
    }
    Some(moves)
}
