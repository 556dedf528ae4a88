//! Tests of host labels, of changes to several hosts, and of admission control for a fault domain.

use super::super::testing::*;
use crate::placement::failover_capacity;
use crate::placement::{PlacementIndex, PlacementQuery};
use crate::whatif::{self, CapacityScope, WhatIfQuery, WhatIfResult};
use berth_model::change::Answer;
use berth_model::{
    Admission, Change, ClusterPolicy, CommandBody, FeatureLevel, HostFacts, Rejection,
};
use std::sync::Arc;

fn label(cell: &mut Cell, hosts: &[u8], name: &str, value: Option<&str>) -> Answer {
    let labels = [(name.to_owned(), value.map(str::to_owned))].into();
    let hosts = hosts.iter().copied().map(host_id).collect();
    cell.apply_as_system(CommandBody::ChangeHosts { hosts, maintenance: None, labels })
}

fn tier(cell: &Cell, host: u8) -> Option<&str> {
    cell.fleet.host(host_id(host)).unwrap().facts.labels.get("tier").map(String::as_str)
}

/// Returns a cell of `racks` racks with `size` hosts each. A host has room for four container VMs.
fn racked(racks: u8, size: u8) -> Cell {
    let mut cell = Cell::mobile(racks * size);
    for n in 1..=racks * size {
        let mut facts = Cell::mobile_facts(n);
        facts.supply.domain = vec![("rack".to_owned(), format!("r{}", n.div_ceil(size)))];
        cell.host(n, facts);
    }
    cell
}

fn tolerate_rack(cell: &mut Cell) -> Answer {
    let admission = Admission::DomainFailure { level: "rack".to_owned() };
    let policy = ClusterPolicy { admission, ..cell.fleet.cluster(CLUSTER).unwrap().policy.clone() };
    cell.apply_as_system(CommandBody::SetPolicy { cluster: CLUSTER, policy })
}

#[test]
fn label_outlasts_the_nodes_reports_until_the_node_sets_it() {
    let mut cell = Cell::mobile(2);
    label(&mut cell, &[1, 2], "tier", Some("gold")).unwrap();
    let again = CommandBody::HostSeen { host: host_id(1), facts: Box::new(Cell::mobile_facts(1)) };
    assert_eq!(cell.apply(again), Ok(Change::Nothing));
    cell.silence(1);
    cell.host(1, HostFacts { boot_id: "new".to_owned(), ..Cell::mobile_facts(1) });
    let mut configured = Cell::mobile_facts(2);
    configured.labels.extend(labels("tier=own"));
    cell.host(2, configured);
    assert_eq!([tier(&cell, 1), tier(&cell, 2)], [Some("gold"), Some("own")]);

    let refusal = label(&mut cell, &[1, 2], "tier", None).unwrap_err().to_string();
    assert!(refusal.contains("configuration of host host-2"), "{refusal}");
    assert_eq!(tier(&cell, 1), Some("gold"), "a refusal changes no host");
    label(&mut cell, &[1], "berth.migrates", None).unwrap_err();
    label(&mut cell, &[1], "tier", None).unwrap();
    cell.host(2, Cell::mobile_facts(2));
    assert_eq!([tier(&cell, 1), tier(&cell, 2)], [None, None]);
}

#[test]
fn placement_index_follows_a_new_label() {
    let mut cell = Cell::mobile(2);
    let mut spec = placement_spec("");
    spec.demand.host_labels = labels("tier=gold");
    let (mut index, query) =
        (PlacementIndex::new(Arc::new(cell.fleet.clone())), PlacementQuery::hold(ENDPOINT, &spec));
    assert_eq!(index.decide(&query), None);
    label(&mut cell, &[2], "tier", Some("gold")).unwrap();
    index.sync(&Arc::new(cell.fleet.clone()));
    assert_eq!(index.decide(&query).map(|place| place.host), Some(host_id(2)));
}

#[test]
fn new_commands_wait_for_the_feature_level() {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::EXTENSIONS);
    let drain = cell.apply(CommandBody::DrainHosts { hosts: [].into() });
    for answer in [tolerate_rack(&mut cell), label(&mut cell, &[], "a", None), drain] {
        assert!(matches!(answer, Err(Rejection::LevelTooLow { .. })), "{answer:?}");
    }
}

#[test]
fn cluster_that_tolerates_a_rack_fills_exactly_the_other_racks_and_restarts_everything() {
    let mut cell = racked(3, 2);
    tolerate_rack(&mut cell).unwrap();
    let spec = placement_spec("");
    for n in 1.. {
        let mut index = PlacementIndex::new(Arc::new(cell.fleet.clone()));
        let query = PlacementQuery::hold(ENDPOINT, &spec).with_id(vm_id(n).as_bytes());
        let Some(place) = index.decide(&query) else { break };
        cell.run_under(n, place.host.as_bytes()[0], "");
    }
    assert_eq!(cell.fleet.containers().len(), 16);
    let fleet = Arc::new(cell.fleet.clone());
    for rack in [[1, 2], [3, 4], [5, 6]] {
        let query = WhatIfQuery::LoseHosts { hosts: rack.map(host_id).into() };
        let WhatIfResult::Moves(found) = whatif::answer(&fleet, &query) else { panic!() };
        assert!(!found.moves.is_empty() && found.moves.iter().all(|it| it.to.is_ok()), "{found:?}");
    }
    let check =
        |cell: &Cell| failover_capacity::check(&cell.fleet, cell.fleet.cluster(CLUSTER).unwrap());
    assert_eq!(check(&cell), Ok(()));
    let free = (1..=6).find(|n| cell.fleet.placed_on(host_id(*n)).count() < 4).unwrap();
    cell.run_under(17, free, "");
    assert!(check(&cell).unwrap_err().to_string().contains("the loss of the rack of host-"));
}

#[test]
fn brake_ignores_one_tolerated_rack_but_not_a_host_more() {
    for is_tolerated in [false, true] {
        let mut cell = racked(3, 6);
        if is_tolerated {
            tolerate_rack(&mut cell).unwrap();
        }
        (1..=6).for_each(|n| _ = cell.silence(n));
        assert_eq!(cell.fleet.is_braked(CLUSTER), !is_tolerated);
        cell.silence(7);
        assert!(cell.fleet.is_braked(CLUSTER));
        cell.host(7, Cell::mobile_facts(7));
        assert_eq!(cell.fleet.is_braked(CLUSTER), !is_tolerated);
    }
}

#[test]
fn capacity_is_counted_on_some_hosts_and_after_the_loss_of_several() {
    let mut cell = racked(3, 2);
    cell.run_under(1, 1, "");
    let count = |on: &[u8], lose: &[u8]| {
        let [on, lose] = [on, lose].map(|hosts| hosts.iter().copied().map(host_id).collect());
        let (spec, scope) = (Arc::new(placement_spec("")), CapacityScope { on, lose });
        let query = WhatIfQuery::CapacityOf { endpoint: ENDPOINT, spec, max: 100, scope };
        let WhatIfResult::Capacity(found) = whatif::answer(&Arc::new(cell.fleet.clone()), &query)
        else {
            panic!()
        };
        (found.now, found.after_loss.unwrap().fit)
    };
    assert_eq!(
        [count(&[], &[1, 2]), count(&[1, 2], &[]), count(&[3, 4], &[3, 4])],
        [(23, 15), (7, 3), (8, 0)]
    );
}
