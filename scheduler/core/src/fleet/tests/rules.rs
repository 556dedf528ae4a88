//! Tests of each kind of placement rule on a small cell.

use super::super::testing::*;
use berth_model::command::{CommandBody, Decision};
use berth_model::placement::explanation::PlacementRefusal;
use berth_model::placement::rule::{DatastoreSelector, HostSelector};
use berth_model::rejection::NameKind;
use berth_model::{
    ContainerSpec, Demand, HostFacts, Placement, PlacementSpec, Rejection, RuleId, RuleKind,
    RuleSpec, Scope, Strength,
};
use std::collections::BTreeSet;

/// Four hosts, two racks of two: 1 and 2 in `a`, 3 and 4 in `b`.
fn racks() -> Cell {
    let mut cell = Cell::shared(0);
    for n in 1..=4 {
        cell.host(n, racked(n, if n <= 2 { "a" } else { "b" }));
    }
    cell.apply(new_image(&[], 100)).unwrap();
    cell
}

fn racked(n: u8, rack: &str) -> HostFacts {
    let mut facts = facts(n, "main", &[100, 101]);
    facts.supply.domain =
        vec![("zone".to_owned(), "z".to_owned()), ("rack".to_owned(), rack.to_owned())];
    facts
}

fn rack() -> Scope {
    Scope::Domain("rack".to_owned())
}

/// Returns the hosts, out of 1 to 4, that would accept another reservation with these labels.
fn accepting_hosts(cell: &Cell, labels: &str) -> Vec<u8> {
    let request = placement_spec(labels);
    (1..=4).filter(|n| try_reserve(cell, &request, on(*n)).is_ok()).collect()
}

fn try_reserve(cell: &Cell, request: &PlacementSpec, place: Placement) -> Result<(), Rejection> {
    let (index, time) = (cell.index, cell.time);
    let mut copy = Cell { fleet: cell.fleet.clone(), index, time, log: Vec::new() };
    copy.reserve(200, request.clone(), place).map(drop)
}

fn broken(cell: &Cell) -> Vec<usize> {
    cell.fleet.broken_rules().iter().map(|broken| broken.who.len()).collect()
}

#[test]
fn together_rule_confines_group_to_rack_of_first_member() {
    let mut cell = racks();
    cell.apply(rule(1, "app=web", RuleKind::Together { scope: rack() })).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 2, 3, 4]);
    cell.reserve(1, placement_spec("app=web"), on(3)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [3, 4]);
    assert_eq!(accepting_hosts(&cell, "app=db"), [1, 2, 3, 4]);
    let refused = cell.reserve(2, placement_spec("app=web"), on(1)).unwrap_err();
    let Rejection::HostRefuses { refusal: PlacementRefusal::RuleBroken { name, kind, .. }, .. } =
        refused
    else {
        panic!("{refused:?}")
    };
    assert_eq!((name.as_str(), kind.as_str()), ("rule-1", "together"));
}

#[test]
fn apart_rule_requires_different_hosts_unless_exempting_label_is_equal() {
    let mut cell = racks();
    let apart = |unless_same: Option<&str>| RuleKind::Apart {
        scope: Scope::Host,
        unless_same: unless_same.map(str::to_owned),
    };
    cell.apply(rule(1, "app=web", apart(None))).unwrap();
    cell.reserve(1, placement_spec("app=web,team=x"), on(1)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web,team=x"), [2, 3, 4]);
    let id = RuleId::from_bytes([1; 16]);
    let spec = RuleSpec { kind: apart(Some("team")), ..cell.fleet.rule(id).unwrap().spec.clone() };
    cell.apply(CommandBody::ReplaceRule { id, spec }).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web,team=x"), [1, 2, 3, 4]);
    assert_eq!(accepting_hosts(&cell, "app=web,team=y"), [2, 3, 4]);
    assert_eq!(accepting_hosts(&cell, "app=web"), [2, 3, 4]);
}

#[test]
fn at_most_rule_counts_each_label_value_separately() {
    let mut cell = racks();
    let CommandBody::CreateRule(mut new) =
        rule(1, "", RuleKind::AtMost { scope: rack(), count: 1 })
    else {
        unreachable!("a create")
    };
    new.spec.each = Some("app".to_owned());
    cell.apply(CommandBody::CreateRule(new)).unwrap();
    cell.reserve(1, placement_spec("app=web"), on(1)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [3, 4]);
    assert_eq!(accepting_hosts(&cell, "app=db"), [1, 2, 3, 4]);
    assert_eq!(accepting_hosts(&cell, ""), [1, 2, 3, 4]);
}

#[test]
fn spread_rule_balances_only_across_eligible_racks() {
    let mut cell = racks();
    cell.apply(rule(1, "app=web", RuleKind::Spread { scope: rack(), max_skew: 1 })).unwrap();
    cell.reserve(1, placement_spec("app=web"), on(1)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [3, 4]);
    cell.reserve(2, placement_spec("app=web"), on(3)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 2, 3, 4]);
    cell.reserve(3, placement_spec("app=web"), on(1)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [3, 4]);
    // The `spread` rule ignores a rack whose hosts are all in maintenance when it compares the
    // racks' counts.
    for n in [3, 4] {
        let host = host_id(n);
        cell.apply(CommandBody::SetMaintenance { host, maintenance: true }).unwrap();
    }
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 2]);
    cell.apply(CommandBody::SetMaintenance { host: host_id(4), maintenance: false }).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [4]);
    // The `spread` rule also ignores a rack that the request cannot use because it is pinned to a
    // host in another rack.
    let pinned = Demand { host: Some(host_id(1)), ..placement_spec("").demand };
    let pinned = PlacementSpec { demand: pinned, labels: labels("app=web") };
    assert_eq!(try_reserve(&cell, &pinned, on(1)), Ok(()));
}

#[test]
fn near_rule_needs_placed_peer_unless_request_is_its_own_peer() {
    let mut cell = racks();
    let near = |with: &str| RuleKind::Near { scope: rack(), with: selector(with) };
    cell.apply(rule(1, "app=web", near("app=db"))).unwrap();
    cell.apply(rule(2, "app=peer", near("app=peer"))).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [0_u8; 0]);
    cell.reserve(1, placement_spec("app=db"), on(3)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [3, 4]);
    cell.reserve(2, placement_spec("app=peer"), on(1)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=peer"), [1, 2]);
}

#[test]
fn away_rule_is_symmetric() {
    let mut cell = racks();
    let away = RuleKind::Away { scope: Scope::Host, from: selector("app=noisy") };
    cell.apply(rule(1, "app=web", away)).unwrap();
    cell.reserve(1, placement_spec("app=web"), on(1)).unwrap();
    cell.reserve(2, placement_spec("app=noisy"), on(2)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=noisy"), [2, 3, 4]);
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 3, 4]);
}

#[test]
fn hosts_rule_selects_by_name_and_cluster() {
    let mut cell = racks();
    cell.host(5, facts(5, "side", &[100]));
    let within = |names: &[&str]| HostSelector {
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        ..HostSelector::default()
    };
    let hosts = |within, not| RuleKind::Hosts { within, not };
    cell.apply(rule(1, "app=web", hosts(within(&["host-1", "host-2"]), false))).unwrap();
    cell.apply(rule(2, "app=db", hosts(within(&["host-1"]), true))).unwrap();
    let side = HostSelector { clusters: BTreeSet::from(["side".to_owned()]), ..within(&[]) };
    cell.apply(rule(3, "app=far", hosts(side, false))).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 2]);
    assert_eq!(accepting_hosts(&cell, "app=db"), [2, 3, 4]);
    assert_eq!(accepting_hosts(&cell, "app=far"), [0_u8; 0]);
    assert!(try_reserve(&cell, &placement_spec("app=far"), on(5)).is_ok());
}

#[test]
fn required_rack_rule_refuses_host_without_rack() {
    let mut cell = racks();
    cell.host(4, facts(4, "main", &[100]));
    cell.apply(rule(1, "app=web", RuleKind::AtMost { scope: rack(), count: 9 })).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 2, 3]);
    let refused = cell.reserve(1, placement_spec("app=web"), on(4)).unwrap_err().to_string();
    assert!(refused.contains("rule-1 (at-most, and the host is in no rack)"), "{refused}");
}

fn disk(store: u8) -> (PlacementSpec, Placement) {
    let request = PlacementSpec { demand: demand(), labels: labels("app=web") };
    (request, Placement { delta: Some(store_id(store)), ..on(1) })
}

#[test]
fn datastore_rules_separate_disks_and_restrict_datastores() {
    let mut cell = racks();
    let apart = RuleKind::Apart { scope: Scope::Datastore, unless_same: None };
    cell.apply(rule(1, "app=web", apart)).unwrap();
    let (request, place) = disk(100);
    cell.reserve(1, request.clone(), place.clone()).unwrap();
    assert!(try_reserve(&cell, &request, place.clone()).is_err());
    assert!(try_reserve(&cell, &request, disk(101).1).is_ok());
    let within = DatastoreSelector { ids: BTreeSet::from([store_id(101)]), ..Default::default() };
    cell.apply(rule(2, "app=web", RuleKind::Datastores { within, not: true })).unwrap();
    assert!(try_reserve(&cell, &request, disk(101).1).is_err());
    // The delta disk of a stopped container VM still counts against the per-datastore rule.
    cell.apply(CommandBody::RemoveRule { id: RuleId::from_bytes([2; 16]) }).unwrap();
    cell.apply(CommandBody::Release { ids: vec![reservation_id(1)] }).unwrap();
    let mut spec = spec(demand());
    spec.labels = labels("app=web");
    cell.create_spec(1, 100, spec);
    assert!(try_reserve(&cell, &request, place).is_err());
}

#[test]
fn new_rule_counts_existing_placements_and_reports_violations() {
    let mut cell = racks();
    cell.reserve(1, placement_spec("app=web"), on(1)).unwrap();
    cell.reserve(2, placement_spec("app=web"), on(1)).unwrap();
    cell.reserve(3, placement_spec("app=web"), on(2)).unwrap();
    cell.apply(rule(1, "app=web", RuleKind::AtMost { scope: rack(), count: 2 })).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [3, 4]);
    assert_eq!(broken(&cell), [3]);
    // When a host changes racks, its placements count in the new rack.
    cell.host(2, racked(2, "b"));
    assert_eq!(broken(&cell), [0_usize; 0]);
    assert_eq!(accepting_hosts(&cell, "app=web"), [2, 3, 4]);
    cell.apply(CommandBody::RemoveRule { id: RuleId::from_bytes([1; 16]) }).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 2, 3, 4]);
}

#[test]
fn endpoint_rule_applies_to_own_placements_and_system_rule_to_all() {
    let mut cell = racks();
    let apart = RuleKind::Apart { scope: Scope::Host, unless_same: None };
    let body = rule(1, "app=web", apart);
    cell.apply_command(command(OTHER_ENDPOINT, body.clone())).unwrap();
    cell.reserve(1, placement_spec("app=web"), on(1)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [1, 2, 3, 4]);
    let id = RuleId::from_bytes([1; 16]);
    assert_eq!(cell.apply(CommandBody::RemoveRule { id }), Err(Rejection::NoSuchRule(id)));
    cell.apply_command(command(OTHER_ENDPOINT, CommandBody::RemoveRule { id })).unwrap();
    cell.apply_command(command(berth_model::EndpointId::SYSTEM, body)).unwrap();
    assert_eq!(accepting_hosts(&cell, "app=web"), [2, 3, 4]);
}

#[test]
fn invalid_rule_is_refused() {
    let mut cell = racks();
    let apart = || RuleKind::Apart { scope: Scope::Host, unless_same: None };
    cell.apply(rule(1, "app=web", apart())).unwrap();
    let mut refused = |n: u8, change: fn(&mut berth_model::command::NewRule)| {
        let CommandBody::CreateRule(mut new) = rule(n, "app=web", apart()) else {
            unreachable!("a create")
        };
        change(&mut new);
        cell.apply(CommandBody::CreateRule(new)).unwrap_err()
    };
    let name = |new: &mut berth_model::command::NewRule| new.name = "rule-1".to_owned();
    assert!(matches!(refused(2, name), Rejection::NameTaken { kind: NameKind::Rule, .. }));
    assert!(matches!(refused(1, |new| new.name = "x".to_owned()), Rejection::Invalid { .. }));
    for change in [
        (|new| new.spec.strength = Strength::Preferred { weight: 0 })
            as fn(&mut berth_model::command::NewRule),
        |new| new.spec.strength = Strength::Preferred { weight: 1001 },
        |new| new.spec.kind = RuleKind::AtMost { scope: Scope::Host, count: 0 },
        |new| new.spec.kind = RuleKind::Spread { scope: Scope::Host, max_skew: 0 },
        |new| new.spec.kind = RuleKind::Together { scope: Scope::Domain(String::new()) },
        |new| {
            let term = new.spec.selector.terms[0].clone();
            new.spec.selector.terms = vec![term; 17];
        },
    ] {
        assert!(matches!(refused(3, change), Rejection::Invalid { .. }));
    }
}

/// A per-datastore `apart` rule must count volumes: keeping database containers apart is useless
/// unless their data is on different datastores too.
#[test]
fn datastore_apart_rule_counts_only_volumes_of_other_containers() {
    let mut cell = Cell::with_volumes(3);
    let apart = RuleKind::Apart { scope: Scope::Datastore, unless_same: None };
    cell.apply(rule(1, "app=db", apart)).unwrap();
    for (n, datastore) in [(1, 103), (2, 103), (3, 102)] {
        cell.create_volume(new_volume(n, datastore)).unwrap();
        let spec = ContainerSpec { labels: labels("app=db"), ..mounting(&[(n, true)]) };
        cell.apply(new_container(n, spec)).unwrap();
    }
    cell.place(1, Decision::Datastore(store_id(103))).unwrap();
    cell.run(1, 3);
    let refused = cell.place(2, Decision::Datastore(store_id(100))).unwrap_err();
    let by_rule =
        matches!(&refused, Rejection::DatastoreRefuses(PlacementRefusal::RuleBroken { .. }));
    assert!(by_rule, "the first container's volume is on that datastore: {refused}");
    cell.place(3, Decision::Datastore(store_id(100))).unwrap();
    cell.run(3, 2);
    assert!(broken(&cell).is_empty());
}
