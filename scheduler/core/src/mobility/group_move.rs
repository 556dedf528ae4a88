//! The last resort of a drain: a container VM moves to another fault domain or cluster together
//! with all VMs that `together` and `near` rules bind to it.
//!
//! Guarantees: the VMs are spread over the emptiest hosts of the new domain, or else all go to one
//! host.
//!
//! Does not: backtrack. A domain that could hold the VMs only in another arrangement is skipped.

use super::move_group::{MoveInitiator, MoveTarget, migration_mode};
use crate::fleet::rules::RuleMatch;
use crate::fleet::{Fleet, MigrationCandidate};
use berth_model::cluster::ClusterDrain;
use berth_model::mobility::{MigrationMode, Move};
use berth_model::{ContainerId, Host};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum number of fault domains that one search tries as the destination for a group of VMs.
/// Also limits how many hosts per domain are tried as the single target of the whole group.
const DOMAINS_MAX: usize = 32;
const SINGLE_HOSTS_MAX: usize = 8;

/// Returns one target for each fault domain that admits the whole group. `drain` is the active
/// drain of the source cluster, if any.
pub(super) fn targets(
    fleet: &Fleet,
    id: ContainerId,
    drain: Option<&ClusterDrain>,
) -> Vec<MoveTarget> {
    let first = fleet.migration_candidate(id);
    let Some(first) = first.filter(|it| it.matched.required.iter().any(RuleMatch::attracts)) else {
        return Vec::new();
    };
    let is_wanted = |cluster: &_| match drain {
        Some(drain) => drain.to.map_or(*cluster != first.cluster, |to| to == *cluster),
        None => *cluster == first.cluster,
    };
    // A VM may stay in its cluster even if its endpoint no longer lists that cluster.
    let is_allowed =
        |id: &_| *id == first.cluster || fleet.allows_cluster(first.vm.endpoint(), *id);
    let clusters = fleet.clusters().map(|cluster| cluster.id).filter(is_wanted).filter(is_allowed);
    let hosts = clusters.flat_map(|cluster| fleet.hosts_of(cluster));
    let mut domains: BTreeMap<_, Vec<&Host>> = BTreeMap::new();
    for host in hosts.filter(|host| fleet.host_position(host.id).is_some_and(|it| it.open)) {
        domains.entry((host.cluster, &host.facts.supply.domain)).or_default().push(host);
    }
    let found = domains.into_values().take(DOMAINS_MAX).filter_map(|mut hosts| {
        let members = members(fleet, id, hosts[0], drain.is_some_and(|it| it.move_pinned));
        let without_members = fleet.without_candidates(&members);
        hosts.sort_by_key(|host| Reverse(fleet.free_on_host(host).memory));
        let singles = hosts.iter().take(SINGLE_HOSTS_MAX).map(|host| vec![*host]);
        let moves = [hosts.clone()].into_iter().chain(singles).find_map(|hosts| {
            assign_hosts(without_members.clone(), &members, hosts)
                .filter(|it| fleet.after_moves(it).is_ok())
        })?;
        Some(MoveTarget::spread_over_hosts(moves.first()?.to, moves))
    });
    let mut found: Vec<MoveTarget> = found.collect();
    found.sort_by_key(MoveTarget::class);
    found
}

fn members(
    fleet: &Fleet,
    id: ContainerId,
    to: &Host,
    move_pinned: bool,
) -> Vec<MigrationCandidate> {
    let ids = fleet.bound_to(id, Some(to));
    let candidates = ids.iter().filter_map(|id| fleet.migration_candidate(*id));
    let member = |mut one: MigrationCandidate| {
        one.demand.cluster = one.demand.cluster.filter(|_| !move_pinned);
        one
    };
    candidates.map(member).collect()
}

fn assign_hosts(
    mut without_members: Fleet,
    members: &[MigrationCandidate],
    mut hosts: Vec<&Host>,
) -> Option<Vec<Move>> {
    let has_one_target = members.len() == 1 || hosts.len() == 1;
    let (mut moves, mut waiting) = (Vec::new(), members.to_vec());
    MigrationCandidate::link(&mut Vec::from_iter(&mut waiting), has_one_target);
    while !waiting.is_empty() {
        hosts.sort_by_key(|host| Reverse(without_members.free_on_host(host).memory));
        // A VM with a `near` rule is admitted only after the VM that it must be near, so take the
        // first remaining VM of the group that some host admits.
        let (position, next) = waiting.iter().enumerate().find_map(|(position, one)| {
            Some((position, assign_host(&mut without_members, one, &hosts, moves.len())?))
        })?;
        waiting.remove(position);
        moves.push(next);
    }
    Some(moves)
}

/// Reserves capacity in `fleet` on the first host that admits the candidate, and returns the move
/// to that host.
fn assign_host(
    fleet: &mut Fleet,
    one: &MigrationCandidate,
    hosts: &[&Host],
    others: usize,
) -> Option<Move> {
    let mode = migration_mode(fleet, &one.vm, MoveInitiator::Drain).ok()?;
    hosts.iter().filter(|host| host.id != one.from).find_map(|host| {
        let mode = if fleet.check_migration_compatible(one.from, host).is_ok() {
            mode
        } else {
            MigrationMode::Cold
        };
        let is_admitted = fleet.project_capacity(one, (host.id, mode), others);
        is_admitted.then_some(Move { container: one.vm.id, to: host.id, manner: mode })
    })
}
