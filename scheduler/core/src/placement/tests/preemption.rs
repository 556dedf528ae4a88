//! Tests of victim selection: fewest victims first, then lowest priority, then smallest size.

use super::super::{PlacementIndex, PlacementQuery};
use super::sized;
use crate::fleet::testing::*;
use berth_model::cluster::ClusterPolicy;
use berth_model::command::{CommandBody, Planned, Reserve, ReserveItem};
use berth_model::placement::reservation::{Placement, PlacementSpec, Victim};
use berth_model::{ContainerId, Demand, HostId, NumaNodes, Permille, ReservationId};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A cell whose hosts have 4 CPUs and 4 GiB each, with preemption enabled.
fn cell(hosts: u8) -> Cell {
    let mut cell = Cell::shared(hosts);
    let policy = ClusterPolicy {
        cpu_overcommit: Permille(1000),
        preemption: true,
        ..ClusterPolicy::default()
    };
    cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    cell
}

/// Starts container VM `n` on `host` with the given priority.
fn run(cell: &mut Cell, n: u8, host: u8, priority: i16, cpus: u64) {
    cell.create(n, 100, Demand { priority, ..sized(cpus, 1) });
    cell.start(n, host);
}

fn hold(cell: &mut Cell, n: u8, host: u8, priority: i16, cpus: u64) {
    let demand = Demand { priority, disk: berth_model::Bytes::ZERO, ..sized(cpus, 1) };
    let spec = PlacementSpec { demand, labels: BTreeMap::new() };
    let place =
        Placement { host: host_id(host), numa: NumaNodes::NONE, delta: None, disks: Vec::new() };
    let item = ReserveItem {
        id: reservation_id(n),
        wish: 0,
        endpoint: ENDPOINT,
        place,
        hold_ms: None,
        victims: Vec::new(),
    };
    let reserve = Reserve {
        planned: Planned::default(),
        wishes: vec![Arc::new(spec)],
        items: vec![item],
        gang: None,
    };
    let answer = cell.apply(CommandBody::Reserve(Box::new(reserve))).unwrap();
    assert!(cell.fleet.reservation(reservation_id(n)).is_some(), "{answer:?}");
}

fn displace(cell: &Cell, demand: &Demand) -> Option<(HostId, Vec<Victim>)> {
    let labels = BTreeMap::new();
    let query = PlacementQuery::start(ENDPOINT, demand, &labels, None, store_id(100));
    let mut index = PlacementIndex::new(Arc::new(cell.fleet.clone()));
    assert_eq!(index.decide(&query), None);
    index.displace(&query).map(|(place, victims)| (place.host, victims))
}

fn vms(ids: &[u8]) -> Vec<Victim> {
    ids.iter().map(|n| Victim::ContainerVm(ContainerId::from_bytes([*n; 32]))).collect()
}

fn urgent(cpus: u64) -> Demand {
    Demand { priority: 100, ..sized(cpus, 1) }
}

#[test]
fn fewest_victims_are_chosen_even_if_higher_priority() {
    let mut cell = cell(2);
    for n in 1..=4 {
        run(&mut cell, n, 1, 0, 1);
    }
    run(&mut cell, 5, 2, 50, 3);
    run(&mut cell, 6, 2, 0, 1);
    assert_eq!(displace(&cell, &urgent(3)), Some((host_id(2), vms(&[5]))));
    assert_eq!(displace(&cell, &urgent(1)), Some((host_id(1), vms(&[1]))));
}

#[test]
fn equal_victim_counts_are_ranked_by_priority_then_size() {
    let mut cell = cell(2);
    run(&mut cell, 1, 1, 10, 2);
    run(&mut cell, 2, 1, 20, 2);
    run(&mut cell, 3, 2, 10, 3);
    run(&mut cell, 4, 2, 30, 1);
    assert_eq!(displace(&cell, &urgent(2)), Some((host_id(1), vms(&[1]))));
    assert_eq!(displace(&cell, &urgent(4)), Some((host_id(1), vms(&[1, 2]))));
}

#[test]
fn no_preemption_of_equal_priority_or_if_policy_forbids() {
    let mut cell = cell(1);
    run(&mut cell, 1, 1, 100, 4);
    assert_eq!(displace(&cell, &urgent(1)), None);
    let mut cell = Cell::shared(1);
    run(&mut cell, 1, 1, 0, 4);
    assert_eq!(displace(&cell, &urgent(1)), None);
}

#[test]
fn reservation_preempts_only_other_reservations() {
    let mut cell = cell(2);
    run(&mut cell, 1, 1, 0, 4);
    hold(&mut cell, 2, 2, 0, 2);
    hold(&mut cell, 3, 2, 0, 2);
    let spec = PlacementSpec {
        demand: Demand { disk: berth_model::Bytes::ZERO, ..urgent(3) },
        labels: BTreeMap::new(),
    };
    let mut index = PlacementIndex::new(Arc::new(cell.fleet.clone()));
    let (place, victims) = index.displace(&PlacementQuery::hold(ENDPOINT, &spec)).unwrap();
    assert_eq!(place.host, host_id(2));
    let both = [2, 3].map(|n| Victim::Reservation(ReservationId::from_bytes([n; 16])));
    assert_eq!(victims, both);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Compares the chosen victims with a brute-force search over all subsets of each host's
    /// container VMs.
    #[test]
    fn chosen_victim_set_is_minimal(
        running in prop::collection::vec((1..3_u8, 0..3_i16, 1..4_u64, 1..3_u64), 1..7),
        cpus in 1..5_u64,
        gib in 1..5_u64,
    ) {
        let mut cell = cell(2);
        let mut runs = Vec::new();
        for (n, (host, priority, cpus, gib)) in (1_u8..).zip(running) {
            cell.create(n, 100, Demand { priority, ..sized(cpus, gib) });
            let target = cell.fleet.host(host_id(host)).unwrap();
            let free = cell.fleet.free_on_host(target);
            let charge = sized(cpus, gib).charge(berth_model::Bytes::ZERO);
            if charge.cpu <= free.cpu && charge.memory <= free.memory {
                cell.start(n, host);
                runs.push((n, host, priority));
            }
        }
        let demand = Demand { priority: 100, ..sized(cpus, gib) };
        let labels = BTreeMap::new();
        let query = PlacementQuery::start(ENDPOINT, &demand, &labels, None, store_id(100));
        let mut index = PlacementIndex::new(Arc::new(cell.fleet.clone()));
        if index.decide(&query).is_some() {
            return Ok(());
        }
        let mut best: Option<(usize, i16)> = None;
        for set in 0..1_u32 << runs.len() {
            let chosen: Vec<_> = runs
                .iter()
                .enumerate()
                .filter(|(position, _)| set >> position & 1 == 1)
                .map(|(_, run)| *run)
                .collect();
            let one_host = chosen.windows(2).all(|pair| pair[0].1 == pair[1].1);
            let Some((_, host, _)) = chosen.first().copied().filter(|_| one_host) else { continue };
            let ids: Vec<u8> = chosen.iter().map(|(n, ..)| *n).collect();
            let freed = cell.fleet.without(&vms(&ids));
            let matched = query.matched(&freed);
            if freed.admit(freed.host(host_id(host)).unwrap(), &query.admission_request(&matched)).is_ok() {
                let highest = chosen.iter().map(|(.., priority)| *priority).max().unwrap();
                let harm = (chosen.len(), highest);
                best = Some(best.map_or(harm, |best| best.min(harm)));
            }
        }
        let found = index.displace(&query).map(|(_, victims)| {
            let priority = |victim: &Victim| match victim {
                Victim::ContainerVm(id) => {
                    cell.fleet.container(*id).unwrap().spec.demand.priority
                }
                Victim::Reservation(_) => i16::MAX,
            };
            (victims.len(), victims.iter().map(priority).max().unwrap())
        });
        prop_assert_eq!(found, best);
    }
}
