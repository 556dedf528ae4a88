//! Tests of placement decisions, explanations of refusals, and suggested relaxations.

mod equivalence;
mod preemption;
mod relaxing;
mod room;

use super::{Guides, PlacementIndex, PlacementQuery, explain, scan};
use crate::fleet::Fleet;
use crate::fleet::testing::*;
use berth_model::cluster::{ClusterPolicy, Strategy};
use berth_model::command::CommandBody;
use berth_model::placement::explanation::{Filter, Relaxation};
use berth_model::placement::reservation::{Placement, PlacementSpec};
use berth_model::{
    Bytes, ClusterId, DatastoreId, Demand, Explanation, HostId, MilliCpus, Permille,
    PlacementRefusal, Resources,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

fn image() -> BTreeSet<DatastoreId> {
    BTreeSet::from([store_id(100)])
}

/// Places `query` with both the full scan and the placement index, and asserts that they agree. If
/// the query is refused, returns the explanation of the refusal.
fn decide(fleet: &Fleet, query: &PlacementQuery<'_>) -> Result<Placement, Explanation> {
    let guides = Guides::learn(fleet);
    let found = scan::decide(fleet, &guides, query);
    let mut index = PlacementIndex::new(Arc::new(fleet.clone()));
    assert_eq!(index.decide(query), found);
    found.ok_or_else(|| explain(fleet, query, Explanation::HOSTS_MAX))
}

/// Chooses the host for a container VM whose delta disk is on the shared datastore.
fn start(cell: &Cell, demand: &Demand) -> Result<HostId, Explanation> {
    let (labels, image) = (BTreeMap::new(), image());
    let query = PlacementQuery::start(ENDPOINT, demand, &labels, Some(&image), store_id(100));
    decide(&cell.fleet, &query).map(|place| place.host)
}

fn create(cell: &Cell, demand: &Demand) -> Result<DatastoreId, Explanation> {
    let (labels, image) = (BTreeMap::new(), image());
    let query = PlacementQuery::create(ENDPOINT, demand, &labels, Some(&image));
    let found = scan::decide_datastore(&cell.fleet, &query);
    let mut index = PlacementIndex::new(Arc::new(cell.fleet.clone()));
    assert_eq!(index.decide_datastore(&query), found);
    found.ok_or_else(|| explain(&cell.fleet, &query, Explanation::HOSTS_MAX))
}

/// Chooses a datastore and a host in one decision.
fn run(cell: &Cell, demand: &Demand) -> Result<(DatastoreId, HostId), Explanation> {
    let (labels, image) = (BTreeMap::new(), image());
    let query = PlacementQuery::run(ENDPOINT, demand, &labels, Some(&image));
    decide(&cell.fleet, &query).map(|place| (place.delta.unwrap(), place.host))
}

/// A cell with hosts 1 and 2 on the shared datastore, in a separate cluster that uses `strategy`.
fn with_strategy(strategy: Strategy) -> Cell {
    let mut cell = Cell::shared(0);
    let policy = ClusterPolicy { strategy, ..ClusterPolicy::default() };
    let id = ClusterId::from_bytes([3; 16]);
    let name = "third".to_owned();
    cell.apply(CommandBody::CreateCluster { id, name, policy }).unwrap();
    for n in [1, 2] {
        cell.host(n, facts(n, "third", &[100]));
    }
    cell
}

fn sized(cpus: u64, gib: u64) -> Demand {
    // Subtract the guest's overhead, so that the memory class is exactly `gib` GiB.
    let limit = Bytes::gib(gib).0 - Bytes::mib(40).0 - (Bytes::gib(gib).0 >> 6);
    Demand { cpu: MilliCpus::whole(cpus), memory: Bytes(limit), ..demand() }
}

#[test]
fn spread_picks_emptiest_host_and_pack_picks_fullest() {
    for (strategy, expected) in [(Strategy::Spread, 2), (Strategy::Pack, 1)] {
        let mut cell = with_strategy(strategy);
        cell.run(1, 1);
        assert_eq!(start(&cell, &demand()), Ok(host_id(expected)), "{strategy:?}");
    }
}

#[test]
fn balance_picks_host_with_least_cpu_memory_skew() {
    let mut cell = with_strategy(Strategy::Balance);
    cell.create(1, 100, sized(8, 1));
    cell.start(1, 1);
    assert_eq!(start(&cell, &sized(1, 2)), Ok(host_id(1)));
    assert_eq!(start(&cell, &sized(4, 1)), Ok(host_id(2)));
}

#[test]
fn ties_are_broken_by_lowest_host_id() {
    let cell = Cell::shared(3);
    assert_eq!(start(&cell, &demand()), Ok(host_id(1)));
}

#[test]
fn datastore_reached_by_more_hosts_beats_emptier_datastore() {
    let mut cell = Cell::shared(0);
    cell.host(1, facts(1, "main", &[100, 101]));
    cell.host(2, facts(2, "main", &[100, 102]));
    cell.create(1, 100, demand());
    assert_eq!(create(&cell, &demand()), Ok(store_id(100)));
    let large = Demand { disk: Bytes::gib(95), ..demand() };
    assert_eq!(create(&cell, &large), Ok(store_id(101)));
    cell.create(2, 101, demand());
    assert_eq!(create(&cell, &large), Ok(store_id(102)));
}

#[test]
fn datastore_with_only_full_hosts_ranks_last() {
    let mut cell = Cell::shared(0);
    cell.host(1, facts(1, "main", &[100, 101]));
    cell.host(2, facts(2, "main", &[100, 102]));
    cell.create(1, 100, sized(4, 1));
    cell.start(1, 1);
    let local = Demand { disk: Bytes::gib(95), ..demand() };
    assert_eq!(create(&cell, &local), Ok(store_id(102)));
}

#[test]
fn container_creation_accepts_full_host_but_not_undersized_host() {
    let mut cell = Cell::shared(1);
    cell.create(1, 100, sized(4, 1));
    cell.start(1, 1);
    assert_eq!(create(&cell, &demand()), Ok(store_id(100)));
    assert!(start(&cell, &demand()).is_err());
    let too_much = create(&cell, &sized(5, 1)).unwrap_err();
    let short =
        PlacementRefusal::CpuShort { needed: MilliCpus::whole(5), free: MilliCpus::whole(4) };
    assert_eq!(too_much.hosts, [(host_id(1), short)]);
}

#[test]
fn overcommit_ratios_apply_per_cluster() {
    let mut cell = Cell::shared(0);
    let policy = ClusterPolicy {
        cpu_overcommit: Permille(2000),
        disk_overcommit: Permille(3000),
        ..ClusterPolicy::default()
    };
    let id = ClusterId::from_bytes([3; 16]);
    cell.apply(CommandBody::CreateCluster { id, name: "dense".to_owned(), policy }).unwrap();
    cell.host(1, facts(1, "main", &[101]));
    cell.host(2, facts(2, "dense", &[100]));
    assert_eq!(start(&cell, &sized(8, 1)), Ok(host_id(2)));
    let large = Demand { disk: Bytes::gib(300), ..demand() };
    assert_eq!(create(&cell, &large), Ok(store_id(100)));
    // A datastore that several clusters share gets the lowest of their disk overcommit ratios.
    cell.host(1, facts(1, "main", &[100]));
    assert!(create(&cell, &large).is_err());
}

#[test]
fn cluster_host_and_datastore_pins_are_respected() {
    let mut cell = Cell::shared(2);
    cell.host(3, facts(3, "side", &[100, 103]));
    let side = Demand { cluster: Some(OTHER_CLUSTER), ..demand() };
    assert_eq!(start(&cell, &side), Ok(host_id(3)));
    let second = Demand { host: Some(host_id(2)), ..demand() };
    assert_eq!(start(&cell, &second), Ok(host_id(2)));
    let local = Demand { datastore: Some(store_id(103)), ..demand() };
    assert_eq!(run(&cell, &local), Ok((store_id(103), host_id(3))));
    let conflicting = Demand { cluster: Some(CLUSTER), ..local };
    assert!(run(&cell, &conflicting).is_err());
}

#[test]
fn explanation_counts_each_host_under_first_refusing_filter() {
    let mut cell = Cell::shared(2);
    cell.host(3, facts(3, "side", &[100]));
    cell.host(4, facts(4, "main", &[104]));
    cell.host(5, facts(5, "main", &[]));
    cell.apply(CommandBody::HostSilent { host: host_id(1) }).unwrap();
    cell.create(1, 100, sized(4, 1));
    cell.start(1, 2);
    let wanted = Demand { cluster: Some(CLUSTER), ..demand() };
    let explanation = start(&cell, &wanted).unwrap_err();
    assert_eq!(explanation.considered, 5);
    let count = |filter| explanation.refused.get(&filter).copied().unwrap_or(0);
    assert_eq!(Filter::ALL.map(count), [1, 1, 1, 2, 0, 0, 0]);
    assert_eq!(explanation.relaxation, Some(Relaxation::AnyCluster));
    assert_eq!(
        explanation.to_string(),
        "0 of 5 hosts fit: 1 refused by availability, 1 refused by rules, 1 refused by capacity, \
         2 refused by datastores; it would fit with any cluster allowed"
    );
}

#[test]
fn cell_without_hosts_gives_empty_explanation() {
    let explanation = create(&Cell::new(), &demand()).unwrap_err();
    assert_eq!(explanation, Explanation::default());
}

#[test]
fn smallest_reduction_of_scarce_resource_is_suggested() {
    let cell = Cell::shared(1);
    let relaxation = |demand: &Demand| start(&cell, demand).unwrap_err().relaxation;
    assert_eq!(relaxation(&sized(5, 1)), Some(Relaxation::LessCpu(MilliCpus::whole(1))));
    let disk = Demand { disk: Bytes::gib(101), ..demand() };
    let refused = create(&cell, &disk).unwrap_err();
    assert_eq!(refused.relaxation, Some(Relaxation::LessDisk(Bytes::gib(1))));
    // The host lacks both CPU and memory for this request, so reducing only one of them does not
    // help.
    assert_eq!(relaxation(&sized(5, 8)), None);
    let Some(Relaxation::LessMemory(cut)) = relaxation(&sized(1, 5)) else { panic!("memory") };
    let less = |cut: Bytes| Demand { memory: sized(1, 5).memory.saturating_sub(cut), ..demand() };
    assert!(start(&cell, &less(cut)).is_ok());
    assert!(start(&cell, &less(cut.saturating_sub(Bytes::mib(1)))).is_err());
}

#[test]
fn small_cpu_reduction_is_preferred_to_dropping_host_pin() {
    let mut cell = Cell::shared(2);
    let mut small = facts(1, "main", &[100]);
    small.capacity = Resources { cpu: MilliCpus(950), memory: Bytes::gib(4) };
    cell.host(1, small.clone());
    let wanted = Demand { host: Some(host_id(1)), ..demand() };
    let relaxation = |cell: &Cell| start(cell, &wanted).unwrap_err().relaxation;
    assert_eq!(relaxation(&cell), Some(Relaxation::LessCpu(MilliCpus(50))));
    small.capacity.cpu = MilliCpus(500);
    cell.host(1, small);
    assert_eq!(relaxation(&cell), Some(Relaxation::AnyHost));
}

#[test]
fn vm_using_reservation_gets_reserved_host_even_if_full() {
    let mut cell = Cell::shared(2);
    let spec = PlacementSpec { demand: sized(4, 4), labels: BTreeMap::new() };
    let hold = PlacementQuery::hold(ENDPOINT, &spec);
    for n in [1, 2] {
        let place = decide(&cell.fleet, &hold).unwrap();
        cell.apply(equivalence::reserve(n, &spec, place)).unwrap();
    }
    let (labels, image) = (BTreeMap::new(), image());
    let start = PlacementQuery::start(ENDPOINT, &spec.demand, &labels, Some(&image), store_id(100));
    assert!(decide(&cell.fleet, &start).is_err());
    let second = PlacementQuery { instead_of: Some(reservation_id(2)), ..start };
    assert_eq!(decide(&cell.fleet, &second).map(|place| place.host), Ok(host_id(2)));
    let missing = PlacementQuery { instead_of: Some(reservation_id(3)), ..start };
    assert!(decide(&cell.fleet, &missing).is_err());
}

#[test]
fn pending_decision_uses_capacity_until_settled_and_index_synced() {
    let cell = Cell::shared(1);
    let fleet = Arc::new(cell.fleet.clone());
    let spec = PlacementSpec { demand: sized(4, 1), labels: BTreeMap::new() };
    let query = PlacementQuery::hold(ENDPOINT, &spec);
    let mut index = PlacementIndex::new(Arc::clone(&fleet));
    let place = index.decide(&query).unwrap();
    let ticket = index.take(&query, &place);
    assert_eq!(index.decide(&query), None);
    index.sync(&fleet);
    assert_eq!(index.decide(&query), None);
    index.settle(ticket);
    assert_eq!(index.decide(&query), None);
    index.sync(&fleet);
    assert_eq!(index.decide(&query), Some(place));
}

#[test]
fn index_matches_full_scan_after_cached_request_classes_are_evicted() {
    let cell = Cell::shared(3);
    let fleet = Arc::new(cell.fleet.clone());
    let mut index = PlacementIndex::new(Arc::clone(&fleet));
    for round in 0..2 {
        for cpu in 1..400 {
            let demand = Demand { cpu: MilliCpus(cpu * 11), ..sized(1, 1) };
            let spec = PlacementSpec { demand, labels: BTreeMap::new() };
            let query = PlacementQuery::hold(ENDPOINT, &spec);
            let expected = scan::decide(&fleet, &Guides::default(), &query);
            assert_eq!(index.decide(&query), expected, "round {round}, {cpu}");
        }
    }
}

#[test]
fn host_needs_each_capability_and_other_label_of_the_demand() {
    let mut cell = Cell::shared(0);
    let hosts = ["berth.networks=0,a=x", "berth.networks=1", "berth.volumes=1,a=x"];
    for (n, own) in (1..).zip(hosts) {
        cell.host(n, berth_model::HostFacts { labels: labels(own), ..facts(n, "main", &[100]) });
    }
    let host_for = |text| start(&cell, &Demand { host_labels: labels(text), ..demand() }).ok();
    assert_eq!(host_for("berth.networks=1"), Some(host_id(2)));
    assert_eq!(host_for("berth.networks=0"), Some(host_id(1)));
    assert_eq!(host_for("berth.volumes=1,a=x"), Some(host_id(3)));
    assert_eq!(host_for("berth.networks=1,a=x"), None);
    assert_eq!(host_for("berth.networks=1,berth.volumes=1"), None);
}
