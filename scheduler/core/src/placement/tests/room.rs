//! Tests of counting thousands of placements under admission control.

use super::super::{PlacementIndex, PlacementQuery};
use crate::fleet::testing::*;
use berth_model::cluster::{Admission, ClusterPolicy, Strategy};
use berth_model::{Bytes, CommandBody, Demand, FeatureLevel, MilliCpus, PlacementSpec, Resources};
use std::sync::Arc;

/// Twelve hosts of two sizes in racks of three, with a VM on every second one. `scale` multiplies their sizes.
fn index(admission: Admission, strategy: Strategy, scale: u64) -> PlacementIndex {
    let mut cell = Cell::shared(0);
    cell.raise_level(FeatureLevel::NEWEST);
    for n in 1..=12 {
        let mut facts = facts(n, "main", &[100, 101]);
        let size = scale * if n % 5 == 0 { 48 } else { 32 };
        facts.capacity = Resources { cpu: MilliCpus::whole(size), memory: Bytes::gib(4 * size) };
        facts.supply.domain = vec![("rack".to_owned(), format!("r{}", (n - 1) / 3))];
        cell.host(n, facts);
        if n == 1 {
            cell.apply(new_image(&[], 100)).unwrap();
        }
        if n % 2 == 0 {
            cell.run(n, n);
        }
    }
    let policy = ClusterPolicy { admission, strategy, ..ClusterPolicy::default() };
    cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    PlacementIndex::new(Arc::new(cell.fleet))
}

fn rack() -> Admission {
    Admission::DomainFailure { level: "rack".to_owned() }
}

fn small(disk: Bytes) -> PlacementSpec {
    let demand = Demand { cpu: MilliCpus(500), disk, ..demand() };
    PlacementSpec { demand, labels: Default::default() }
}

#[test]
fn large_count_equals_the_number_placed_one_by_one_under_each_policy() {
    let policies = [
        rack(),
        Admission::HostFailures { count: 1 },
        Admission::HostFailures { count: 2 },
        Admission::FailoverHosts { hosts: [host_id(5)].into() },
        Admission::Slots { cpu: MilliCpus(1000), memory: Bytes::gib(1), failures: 1 },
    ];
    for admission in policies {
        for (strategy, disk) in [(Strategy::Spread, Bytes::ZERO), (Strategy::Pack, Bytes::mib(1))] {
            let (spec, mut index) = (small(disk), index(admission.clone(), strategy, 1));
            let query = PlacementQuery::hold(ENDPOINT, &spec);
            let room = index.room_for(&query, u64::MAX);
            assert_eq!(index.room_for(&query, room - 1), room - 1);
            let mut place = || index.decide(&query).map(|it| index.take(&query, &it));
            let placed = std::iter::from_fn(&mut place).count() as u64;
            assert!(room > 300, "{room}");
            assert_eq!(room, placed, "{admission:?}, {strategy:?}");
        }
    }
}

#[test]
fn count_checks_the_restart_plans_hardly_more_often_for_eight_times_as_many_placements() {
    let [(few, some), (many, more)] = [1, 8].map(|scale| {
        let (spec, mut index) = (small(Bytes::ZERO), index(rack(), Strategy::Spread, scale));
        (index.room_for(&PlacementQuery::hold(ENDPOINT, &spec), u64::MAX), index.failover_checks())
    });
    assert!(many > 7 * few && more < some + 32, "{few} in {some} checks, {many} in {more}");
}
