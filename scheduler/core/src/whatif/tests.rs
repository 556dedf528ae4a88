//! Tests of what-if queries on small cells.

use super::protection::{Outcome, Wait, assess};
use super::{Capacity, Move, MoveSubject, WhatIfQuery, WhatIfResult, answer};
use crate::fleet::testing::*;
use berth_model::availability::{FENCES_LABEL, FENCES_WEAK};
use berth_model::cluster::{Admission, ClusterPolicy};
use berth_model::command::{CommandBody, Planned, Reserve, ReserveItem};
use berth_model::protection::ProtectionCommand;
use berth_model::self_check::SchedulerReport;
use berth_model::{
    Bytes, Demand, FeatureLevel, Filter, HostId, MilliCpus, NumaNodes, Permille, Placement,
    PlacementSpec, ReservationId,
};
use std::sync::Arc;

fn cpus(count: u64) -> Demand {
    Demand { cpu: MilliCpus::whole(count), ..demand() }
}

fn capacity(cell: &Cell, demand: Demand, most: u64) -> Capacity {
    let spec = Arc::new(PlacementSpec { demand, labels: Default::default() });
    let query = WhatIfQuery::Capacity { endpoint: ENDPOINT, wish: spec, most };
    match answer(&Arc::new(cell.fleet.clone()), &query) {
        WhatIfResult::Capacity(capacity) => capacity,
        WhatIfResult::Moves(moves) => panic!("{moves:?}"),
    }
}

fn moves(cell: &Cell, query: &WhatIfQuery) -> Vec<Move> {
    match answer(&Arc::new(cell.fleet.clone()), query) {
        WhatIfResult::Moves(moves) => moves.moves,
        WhatIfResult::Capacity(capacity) => panic!("{capacity:?}"),
    }
}

fn targets(moves: &[Move]) -> Vec<Option<HostId>> {
    moves.iter().map(|one| one.to.as_ref().ok().map(|place| place.host)).collect()
}

/// Like [`Cell::shared`], but the hosts support fencing and migration.
fn cell_with_failover(hosts: u8) -> Cell {
    let mut cell = Cell::shared(hosts);
    cell.raise_level(FeatureLevel::NEWEST);
    for n in 1..=hosts {
        let mut facts = migrating(facts(n, "main", &[100]));
        facts.labels.insert(FENCES_LABEL.to_owned(), FENCES_WEAK.to_owned());
        cell.host(n, facts);
    }
    cell
}

fn run_of(cell: &mut Cell, n: u8, host: u8, demand: Demand) {
    cell.create(n, 100, demand);
    let epoch = cell.start(n, host);
    cell.started(n, host, epoch);
}

#[test]
fn capacity_is_reported_in_total_per_cluster_and_after_worst_host_loss() {
    let mut cell = Cell::shared(2);
    cell.host(3, facts(3, "side", &[100]));
    let mut large = facts(4, "side", &[100]);
    large.capacity.cpu = MilliCpus::whole(6);
    large.capacity.memory = Bytes::gib(16);
    cell.host(4, large);
    run_of(&mut cell, 1, 1, cpus(2));
    let small = Demand { disk: Bytes::mib(1), ..cpus(2) };
    let found = capacity(&cell, small.clone(), 100);
    assert_eq!(found.now, 1 + 2 + 2 + 3);
    assert_eq!(found.clusters, [(CLUSTER, 3), (OTHER_CLUSTER, 5)]);
    let loss = found.after_loss.unwrap();
    assert_eq!((loss.host, loss.fit, loss.homeless), (host_id(4), 5, 0));
    assert_eq!((loss.tried, loss.exact), (4, true));
    assert_eq!(capacity(&cell, small, 3).now, 3);
}

#[test]
fn capacity_after_a_loss_is_counted_again_only_in_the_affected_cluster() {
    let mut cell = cell_with_failover(4);
    (5..=8).for_each(|n| cell.host(n, facts(n, "side", &[100])));
    run_of(&mut cell, 1, 1, cpus(2));
    for cluster in [CLUSTER, OTHER_CLUSTER] {
        let admission = Admission::HostFailures { count: 1 };
        let policy = ClusterPolicy { admission, ..ClusterPolicy::default() };
        cell.apply(CommandBody::SetPolicy { cluster, policy }).unwrap();
    }
    let count = |cell: &Cell| {
        let small = Demand { disk: Bytes::mib(1), ..cpus(1) };
        let (found, visits) = crate::fleet::count_visits(|| capacity(cell, small, 1000));
        ((found.now, found.clusters, found.after_loss), visits)
    };
    let (separate, fewer) = count(&cell);
    // A quota links the clusters, although it is never reached.
    let quota = berth_model::Quota { containers: Some(5000), ..Default::default() };
    let defaults = cell.fleet.endpoint(ENDPOINT).unwrap().defaults.clone();
    cell.apply_as_system(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    let (together, more) = count(&cell);
    assert_eq!(separate, together);
    assert!(5 * fewer < 4 * more, "{fewer} and {more} visits");
}

#[test]
fn capacity_after_a_loss_that_moves_a_reservation_equals_that_of_linked_clusters() {
    let mut cell = cell_with_failover(4);
    (5..=8).for_each(|n| cell.host(n, facts(n, "side", &[100])));
    (1..=8).for_each(|n| assert!(cell.reserve(n, placement_spec(""), on(n)).is_ok()));
    for cluster in [CLUSTER, OTHER_CLUSTER] {
        let admission = Admission::HostFailures { count: 1 };
        let policy = ClusterPolicy { admission, ..ClusterPolicy::default() };
        cell.apply(CommandBody::SetPolicy { cluster, policy }).unwrap();
    }
    let count = |cell: &Cell| capacity(cell, Demand { disk: Bytes::ZERO, ..cpus(1) }, 1000);
    let separate = count(&cell);
    let quota = berth_model::Quota { containers: Some(5000), ..Default::default() };
    let defaults = cell.fleet.endpoint(ENDPOINT).unwrap().defaults.clone();
    cell.apply_as_system(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    let together = count(&cell);
    assert!(
        separate.after_loss.is_some_and(|it| (1..separate.now).contains(&it.fit)),
        "{separate:?}"
    );
    assert_eq!((separate.now, separate.after_loss), (together.now, together.after_loss));
}

#[test]
fn empty_cell_has_no_capacity_and_no_host_loss_estimate() {
    let found = capacity(&Cell::new(), demand(), 10);
    assert_eq!((found.now, found.after_loss), (0, None));
}

#[test]
fn host_loss_places_higher_priority_first_and_explains_refusals() {
    let mut cell = cell_with_failover(2);
    run_of(&mut cell, 1, 1, cpus(2));
    run_of(&mut cell, 2, 1, Demand { priority: 3, ..cpus(2) });
    run_of(&mut cell, 3, 2, cpus(2));
    let found = moves(&cell, &WhatIfQuery::LoseHosts { hosts: vec![host_id(1)] });
    assert_eq!(found[0].subject, MoveSubject::ContainerVm(vm_id(2)));
    assert_eq!(targets(&found), [Some(host_id(2)), None]);
    let why = found[1].to.as_ref().unwrap_err();
    assert_eq!(why.refused.get(&Filter::Capacity), Some(&1));
    assert_eq!(why.refused.get(&Filter::Availability), Some(&1));
    // The query did not change the fleet.
    assert_eq!(cell.fleet.load_of_host(cell.fleet.host(host_id(1)).unwrap()).placed, 2);
    let both = WhatIfQuery::LoseHosts { hosts: vec![host_id(1), host_id(2)] };
    assert_eq!(targets(&moves(&cell, &both)), [None, None, None]);
}

#[test]
fn dedicated_failover_host_is_used_after_host_loss_and_for_a_drain_that_needs_it() {
    let mut cell = cell_with_failover(3);
    run_of(&mut cell, 1, 1, cpus(3));
    let policy = ClusterPolicy {
        admission: Admission::FailoverHosts { hosts: [host_id(3)].into() },
        cpu_overcommit: Permille(1000),
        disk_overcommit: Permille(1000),
        ..ClusterPolicy::default()
    };
    run_of(&mut cell, 2, 2, cpus(3));
    cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    let lost = moves(&cell, &WhatIfQuery::LoseHosts { hosts: vec![host_id(1)] });
    assert_eq!(targets(&lost), [Some(host_id(3))]);
    let drained = moves(&cell, &WhatIfQuery::Drain { host: host_id(1) });
    assert_eq!(targets(&drained), [Some(host_id(3))]);
}

#[test]
fn drain_also_finds_placements_for_reservations() {
    let mut cell = cell_with_failover(2);
    let spec = PlacementSpec {
        demand: Demand { disk: Bytes::ZERO, ..cpus(4) },
        labels: Default::default(),
    };
    let id = ReservationId::from_bytes([5; 16]);
    let place =
        Placement { host: host_id(1), numa: NumaNodes::NONE, delta: None, disks: Vec::new() };
    let item =
        ReserveItem { id, wish: 0, endpoint: ENDPOINT, place, hold_ms: None, victims: Vec::new() };
    let reserve = Reserve {
        planned: Planned::default(),
        wishes: vec![Arc::new(spec)],
        items: vec![item],
        gang: None,
    };
    cell.apply(CommandBody::Reserve(Box::new(reserve))).unwrap();
    let found = moves(&cell, &WhatIfQuery::Drain { host: host_id(1) });
    assert_eq!(found[0].subject, MoveSubject::Reservation(id));
    assert_eq!(targets(&found), [Some(host_id(2))]);
}

#[test]
fn reservation_on_lost_host_may_use_failover_capacity() {
    let mut cell = cell_with_failover(2);
    cell.reserve(1, placement_spec(""), on(1)).unwrap();
    let most = Permille(900);
    let admission = Admission::Percentage { cpu: most, memory: most };
    let policy = ClusterPolicy { admission, ..ClusterPolicy::default() };
    cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    let lost = moves(&cell, &WhatIfQuery::LoseHosts { hosts: vec![host_id(1)] });
    assert_eq!(targets(&lost), [Some(host_id(2))]);
}

#[test]
fn vm_without_shared_lease_waits_unless_the_schedulers_have_a_fence_command() {
    let mut cell = Cell::guarded(2);
    cell.raise_level(FeatureLevel::NEWEST);
    cell.run_labelled(1, 1, 101, "berth.ha=exactly-one,berth.ha.delta=expendable");
    let outcome = |cell: &Cell| {
        assess(&Arc::new(cell.fleet.clone()), |_| true, &|| false).vms[&vm_id(1)][0].1
    };
    assert_eq!(outcome(&cell), Outcome::Waits(Wait::Proof));
    let fenced_hosts = [cell.fleet.host(host_id(1)).unwrap().facts.name.clone()].into();
    let report = SchedulerReport { fenced_hosts, ..SchedulerReport::default() };
    cell.apply_as_system(CommandBody::Protection(Box::new(ProtectionCommand::ReportScheduler {
        replica: 1,
        report,
    })))
    .unwrap();
    assert_eq!(outcome(&cell), Outcome::Restarts);
}
