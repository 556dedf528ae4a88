//! The work of a request does not grow with the cell. Each test counts the records that are read,
//! or the bytes that are sent, in a cell and in one with four times as many hosts.

use super::super::testing::*;
use crate::directory::{
    SentDirectory, SentRanges, TableSessions, directory_for, hosts_concerned, ranges_for,
};
use crate::fleet::{Fleet, count_visits};
use crate::mobility::{Leaving, drain_status};
use crate::placement::{Guides, PlacementIndex, PlacementQuery, explain, relocation, scan};
use crate::planner::{PlanOutcome, Planner};
use crate::whatif::{self, Effort, WhatIfQuery, WhatIfResult};
use berth_model::command::{NewRule, Planned};
use berth_model::migration::{MIGRATES_LABEL, MIRRORS_LABEL};
use berth_model::network::{ADDRESS_RANGES_LABEL, ADDRESSES_LABEL, SWITCH_LABEL};
use berth_model::{
    Bytes, Change, ClusterId, ClusterPolicy, CommandBody, Demand, DiskDemand, EndpointId,
    EndpointPolicy, Fact, HostId, MilliCpus, PlacementSpec, Quota, RuleId, RuleKind, RuleSpec,
    Scope, Strength, SwitchAddress, Timestamp,
};
use berth_wire::codec;
use std::cell::Cell as Counter;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

const TENANT: EndpointId = EndpointId::from_bytes([7; 16]);
const CLUSTER_HOSTS: u32 = 40;
const SIZES: [u32; 2] = [16 * CLUSTER_HOSTS, 64 * CLUSTER_HOSTS];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Layout {
    /// Clusters of 40 hosts, two of which the tenant may use.
    Listed,
    /// Clusters of 40 hosts, all of which the tenant may use.
    Unlisted,
    OneCluster,
}

struct Large {
    fleet: Arc<Fleet>,
    planner: Planner,
}

fn large_host_id(number: u32) -> HostId {
    HostId::from_bytes(u128::from(number + 1).to_be_bytes())
}

fn cluster_id(number: u8) -> ClusterId {
    ClusterId::from_bytes([100 + number; 16])
}

impl Large {
    /// Each cluster has one datastore, with the image. Racks have eight hosts.
    fn new(hosts: u32, layout: Layout) -> Large {
        let mut cell = Large { fleet: Arc::default(), planner: Planner::default() };
        cell.apply(EndpointId::SYSTEM, found_cell());
        let cluster_of =
            |host| if layout == Layout::OneCluster { 0 } else { (host / CLUSTER_HOSTS) as u8 };
        let clusters = 0..=cluster_of(hosts - 1);
        for number in clusters.clone() {
            let (id, name) = (cluster_id(number), format!("c{number}"));
            let policy = ClusterPolicy::default();
            cell.apply(EndpointId::SYSTEM, CommandBody::CreateCluster { id, name, policy });
        }
        for number in 0..hosts {
            let cluster = cluster_of(number);
            let mut facts = switched(1, facts(1, &format!("c{cluster}"), &[cluster]));
            facts.name = format!("h{number}");
            facts.supply.domain = vec![("rack".to_owned(), format!("r{}", number / 8))];
            let (address, mut key) = (Ipv4Addr::from_bits((10 << 24) + number), [0; 32]);
            key[..4].copy_from_slice(&number.to_be_bytes());
            let switch = SwitchAddress { address: (address, 7950).into(), key };
            let labels = format!(
                "{SWITCH_LABEL}={switch},{ADDRESSES_LABEL}={address},{ADDRESS_RANGES_LABEL}=1"
            );
            facts.labels.extend(self::labels(&labels));
            facts.labels.extend(self::labels(&format!("{MIGRATES_LABEL}=1,{MIRRORS_LABEL}=1")));
            let (host, facts) = (large_host_id(number), Box::new(facts));
            cell.apply(EndpointId::SYSTEM, CommandBody::HostSeen { host, facts });
        }
        let (name, defaults) = ("tenant".to_owned(), Default::default());
        cell.apply(EndpointId::SYSTEM, CommandBody::CreateEndpoint { id: TENANT, name, defaults });
        if layout == Layout::Listed {
            cell.list_clusters(&[3, 4]);
        }
        clusters.for_each(|datastore| drop(cell.apply(TENANT, new_image(&[], datastore))));
        let mut network = Box::new(new_network(1));
        network.subnet.iter_mut().for_each(|subnet| subnet.prefix = 24);
        cell.apply(TENANT, CommandBody::CreateNetwork(network));
        let apart = RuleKind::Apart { scope: Scope::Host, unless_same: None };
        cell.apply(TENANT, rule(1, "app=web", apart));
        let kind = RuleKind::Spread { scope: Scope::Domain("rack".to_owned()), max_skew: 1 };
        let strength = Strength::Preferred { weight: 10 };
        let spec = RuleSpec { selector: selector("app=web"), each: None, strength, kind };
        let (id, name) = (RuleId::from_bytes([2; 16]), "spread".to_owned());
        let spread = NewRule { id, name, spec, labels: BTreeMap::new() };
        cell.apply(TENANT, CommandBody::CreateRule(Box::new(spread)));
        cell
    }

    fn list_clusters(&mut self, numbers: &[u8]) {
        let clusters = numbers.iter().copied().map(cluster_id).collect();
        let policy = Box::new(EndpointPolicy { clusters, ..EndpointPolicy::default() });
        let body = CommandBody::SetEndpointPolicy { endpoint: TENANT, policy, image_store: None };
        self.apply(EndpointId::SYSTEM, body);
    }

    fn apply(&mut self, endpoint: EndpointId, body: CommandBody) -> Change {
        let (index, command) = (self.fleet.index() + 1, command(endpoint, body));
        Arc::make_mut(&mut self.fleet).apply(index, Timestamp(index), command).unwrap()
    }

    fn plan(&mut self) {
        let plan = self.planner.plan(&self.fleet, 0);
        let planned = Planned { at: plan.planned_at, by: 0 };
        let place = CommandBody::Place { planned, items: plan.items };
        let Change::Placed { items } = self.apply(EndpointId::SYSTEM, place) else { panic!() };
        self.planner.settle(plan.number, &PlanOutcome::Applied(&items), &self.fleet, 0);
    }

    /// Creates and starts a container VM on the network, as the APIs do. Returns its host.
    fn run(&mut self, n: u8, has_port: bool) -> HostId {
        self.run_as("app=web", None, n, has_port)
    }

    fn run_as(&mut self, label: &str, host: Option<HostId>, n: u8, has_port: bool) -> HostId {
        let mut spec = attached(vec![nic(1)], Vec::from_iter(has_port.then(|| port(0, 0))));
        spec.demand.host = host;
        spec.labels = labels(label);
        self.apply(TENANT, new_container(n, spec));
        self.plan();
        let vm = self.fleet.container(vm_id(n)).unwrap();
        assert_eq!(relocation::for_start(&self.fleet, vm, false), None);
        self.apply(TENANT, CommandBody::StartContainer { id: vm_id(n) });
        self.plan();
        self.fleet.container(vm_id(n)).unwrap().state.charged().expect("a host").0
    }

    fn report_started(&mut self, n: u8, host: HostId) {
        let (container, started_at) = (vm_id(n), self.fleet.time());
        let epoch = self.fleet.container(container).unwrap().epoch;
        let facts = vec![Fact::VmStarted { container, epoch, started_at }];
        self.apply(EndpointId::SYSTEM, CommandBody::Observe { host, facts });
    }

    fn serving(&self) -> usize {
        let serves =
            |host: &HostId| !directory_for(&self.fleet, *host, &mut None).unwrap().ports.is_empty();
        self.fleet.hosts().map(|host| host.id).filter(serves).count()
    }
}

#[track_caller]
fn assert_constant(layout: Layout, measure: impl Fn(Large) -> u64) {
    let [small, large] = SIZES.map(|hosts| measure(Large::new(hosts, layout)));
    assert!(small > 0 && large <= small + small / 4, "{layout:?}: {small}, then {large}");
}

/// Returns the size of the messages that bring a host's directory up to date.
fn bytes_for(fleet: &Fleet, host: HostId, sent: &mut (Option<SentDirectory>, SentRanges)) -> u64 {
    let update = directory_for(fleet, host, &mut sent.0).map(|it| codec::encode(&it).len());
    let ranges =
        ranges_for(sent.0.as_ref().unwrap(), &mut sent.1).map(|it| codec::encode(&it).len());
    (update.unwrap_or(0) + ranges.unwrap_or(0)) as u64
}

#[test]
fn creating_and_starting_a_vm_reads_the_same_number_of_records() {
    for layout in [Layout::Listed, Layout::Unlisted, Layout::OneCluster] {
        assert_constant(layout, |mut cell| {
            // The first request builds the placement index.
            cell.run_as("app=other", None, 1, true);
            // A start also reads the occupied racks that precede the first free one. The rules'
            // other VM is pinned, so that both cells have the same number of them.
            cell.run_as("app=web", Some(large_host_id(4 * CLUSTER_HOSTS - 1)), 2, true);
            count_visits(|| cell.run(3, true)).1
        });
    }
}

#[test]
fn start_after_a_new_rule_loads_only_one_cluster_for_admission_control() {
    assert_constant(Layout::Listed, |mut cell| {
        let admission = berth_model::Admission::DomainFailure { level: "rack".to_owned() };
        for cluster in Vec::from_iter(cell.fleet.clusters().map(|it| it.id)) {
            let policy = ClusterPolicy { admission: admission.clone(), ..ClusterPolicy::default() };
            cell.apply(EndpointId::SYSTEM, CommandBody::SetPolicy { cluster, policy });
        }
        let mut index = PlacementIndex::new(Arc::clone(&cell.fleet));
        let (demand, labels) = (demand(), BTreeMap::new());
        let query = PlacementQuery::run(TENANT, &demand, &labels, None);
        index.decide(&query).unwrap();
        let apart = RuleKind::Apart { scope: Scope::Host, unless_same: None };
        cell.apply(TENANT, rule(9, "app=db", apart));
        index.sync(&cell.fleet);
        count_visits(|| index.decide(&query).unwrap()).1
    });
}

#[test]
fn placing_a_volume_or_a_vm_with_a_volume_reads_the_same_number_of_records() {
    for layout in [Layout::Listed, Layout::Unlisted, Layout::OneCluster] {
        assert_constant(layout, |cell| {
            let mut index = PlacementIndex::new(Arc::clone(&cell.fleet));
            let mut ask = |name: &str| {
                let labels = BTreeMap::new();
                let disk = DiskDemand {
                    name: name.to_owned(),
                    size: Bytes::gib(1),
                    ..DiskDemand::default()
                };
                let new = Demand { disks: vec![disk.clone()], ..demand() };
                let place = index.decide(&PlacementQuery::create(TENANT, &new, &labels, None));
                let datastore = Some(place.unwrap().disks[0]);
                let mounting = Demand {
                    disks: vec![DiskDemand { size: Bytes::ZERO, datastore, ..disk }],
                    ..new
                };
                let query = PlacementQuery::create(TENANT, &mounting, &labels, None);
                assert_eq!(index.decide_datastore(&query), datastore);
            };
            ask("first");
            count_visits(|| ask("second")).1
        });
    }
}

#[test]
fn scan_reads_only_the_hosts_of_the_endpoints_clusters() {
    assert_constant(Layout::Listed, |cell| {
        let (demand, labels) = (demand(), labels("app=web"));
        let query = PlacementQuery::run(TENANT, &demand, &labels, None);
        let decide = || {
            scan::decide(&cell.fleet, &Guides::default(), &query)
                .zip(scan::decide_datastore(&cell.fleet, &query))
        };
        count_visits(|| decide().unwrap()).1
    });
}

#[test]
fn explaining_a_refusal_reads_only_the_hosts_of_the_endpoints_clusters() {
    assert_constant(Layout::Listed, |cell| {
        let (demand, labels) = (Demand { cpu: MilliCpus(1 << 30), ..demand() }, BTreeMap::new());
        let query = PlacementQuery::run(TENANT, &demand, &labels, None);
        let (explanation, visits) = count_visits(|| explain(&cell.fleet, &query, 8));
        assert_eq!(explanation.considered, 2 * CLUSTER_HOSTS);
        assert!(explanation.relaxation.is_some());
        visits
    });
}

#[test]
fn reservations_of_one_endpoint_or_host_are_found_without_reading_the_others() {
    let mut cell = Cell::shared(3);
    for n in 1..=6 {
        cell.reserve(n, placement_spec(""), on(1 + n % 2)).unwrap();
    }
    let fleet = &cell.fleet;
    assert_eq!(count_visits(|| fleet.reservations_of(OTHER_ENDPOINT).count()), (0, 0));
    assert_eq!(count_visits(|| fleet.reservations_of(ENDPOINT).count()), (6, 6));
    assert_eq!(count_visits(|| fleet.reservations_on(host_id(2)).count()), (3, 3));
}

#[test]
fn creating_a_rule_reads_only_the_vms_of_its_endpoint() {
    let mut cell = Large::new(CLUSTER_HOSTS, Layout::Unlisted);
    let mut visits = Vec::new();
    for n in 1..=2 {
        cell.run(n, false);
        let apart =
            || rule(10 + n, "app=web", RuleKind::Apart { scope: Scope::Host, unless_same: None });
        visits.push(count_visits(|| cell.apply(ENDPOINT, apart())).1);
        cell.fleet.check_invariants().unwrap();
    }
    assert_eq!(visits[0], visits[1]);
}

#[test]
fn draining_a_cluster_reads_the_same_number_of_records_and_prefers_an_empty_cluster() {
    for layout in [Layout::Listed, Layout::Unlisted] {
        assert_constant(layout, |mut cell| {
            let host = cell.run(1, false);
            let other = cell.run_as("app=other", Some(large_host_id(4 * CLUSTER_HOSTS)), 2, false);
            cell.report_started(1, host);
            let cluster_of = |fleet: &Fleet, host| fleet.host(host).unwrap().cluster;
            let cluster = cluster_of(&cell.fleet, host);
            let drain = CommandBody::DrainCluster { cluster, to: None, move_pinned: false };
            cell.apply(EndpointId::SYSTEM, drain);
            let fleet = &cell.fleet;
            let (status, visits) =
                count_visits(|| drain_status(fleet, host, fleet.time()).unwrap());
            let (_, Leaving::Next(next)) = &status.left[0] else { panic!("{status:?}") };
            assert_ne!(cluster_of(fleet, next.to), cluster);
            assert!(
                layout == Layout::Listed || cluster_of(fleet, next.to) != cluster_of(fleet, other)
            );
            visits
        });
    }
}

#[test]
fn cluster_drain_moves_a_rack_group_however_many_racks_its_endpoint_may_not_use() {
    let mut cell = Large::new(SIZES[0], Layout::Unlisted);
    cell.list_clusters(&[12]);
    let together = RuleKind::Together { scope: Scope::Domain("rack".to_owned()) };
    cell.apply(TENANT, rule(3, "app=db", together));
    let [host, _] = [1, 2].map(|n| {
        let host = cell.run_as("app=db", None, n, false);
        cell.report_started(n, host);
        host
    });
    cell.list_clusters(&[12, 13]);
    let cluster = cell.fleet.host(host).unwrap().cluster;
    let drain = CommandBody::DrainCluster { cluster, to: None, move_pinned: false };
    cell.apply(EndpointId::SYSTEM, drain);
    let status = drain_status(&cell.fleet, host, cell.fleet.time()).unwrap();
    assert!(matches!(status.left[0], (_, Leaving::Next(_))), "{status:?}");
}

#[test]
fn rare_sizes_are_placed_like_the_scan_once_the_cache_of_shapes_is_full() {
    let cell = Large::new(2 * CLUSTER_HOSTS, Layout::Unlisted);
    let (mut index, labels) = (PlacementIndex::new(Arc::clone(&cell.fleet)), BTreeMap::new());
    for cpu in (1..=300).chain([299, 299, 1]) {
        let demand = Demand { cpu: MilliCpus(cpu), disk: Bytes::ZERO, ..demand() };
        let query = PlacementQuery::run(TENANT, &demand, &labels, None);
        let place = index.decide(&query).unwrap_or_else(|| panic!("no host for {cpu}"));
        if cpu > 250 || cpu == 1 {
            assert_eq!(index.decide_among(&query, |_| true).as_ref(), Some(&place), "{cpu}");
        }
        if cpu % 4 == 0 {
            // The ticket is never settled, so the hosts' loads come to differ.
            let _ticket = index.take(&query, &place);
        }
    }
}

#[test]
fn directory_update_does_not_read_the_unchanged_vms_of_a_host() {
    let mut cell = Large::new(CLUSTER_HOSTS, Layout::Unlisted);
    let (host, mut sent) = (cell.run(1, false), None);
    directory_for(&cell.fleet, host, &mut sent);
    for n in 2..=3 {
        cell.run_as("app=other", Some(host), n, false);
    }
    cell.run(4, false);
    let mut update = |fleet: &Fleet| count_visits(|| directory_for(fleet, host, &mut sent));
    let (first, visits) = update(&cell.fleet);
    assert_eq!(first.unwrap().neighbours.len(), 3);
    cell.run(5, false);
    let (second, fewer) = update(&cell.fleet);
    assert_eq!(second.unwrap().neighbours.len(), 1);
    // The first update also read two more members, and the host's three VMs.
    assert!(fewer + 2 + 3 <= visits, "{visits}, then {fewer}");
}

#[test]
fn full_directory_of_a_host_has_the_same_size() {
    for (layout, has_port) in
        [(Layout::Listed, true), (Layout::Unlisted, true), (Layout::OneCluster, false)]
    {
        assert_constant(layout, |mut cell| {
            let host = cell.run(1, has_port);
            let (bytes, visits) =
                count_visits(|| bytes_for(&cell.fleet, host, &mut Default::default()));
            bytes + visits
        });
    }
}

#[test]
fn new_port_sends_the_same_number_of_bytes_to_all_hosts_together() {
    for layout in [Layout::Listed, Layout::Unlisted] {
        assert_constant(layout, |mut cell| {
            let mut sent: BTreeMap<HostId, _> =
                cell.fleet.hosts().map(|it| (it.id, Default::default())).collect();
            let mut seen = cell.fleet.network_locations();
            let mut send = |fleet: &Fleet| {
                let concerned = hosts_concerned(fleet, &mut seen);
                let bytes =
                    sent.iter_mut().map(|(host, sent)| (*host, bytes_for(fleet, *host, sent)));
                (concerned, bytes.filter(|(_, bytes)| *bytes > 0).collect::<BTreeMap<_, _>>())
            };
            send(&cell.fleet);
            cell.run(1, true);
            let (concerned, bytes) = send(&cell.fleet);
            assert!(concerned.iter().eq(bytes.keys()));
            bytes.values().sum()
        });
    }
}

#[test]
fn change_that_concerns_every_host_reads_no_member_of_the_network() {
    let [few, many] = [4, 16].map(|members| {
        let mut cell = Large::new(CLUSTER_HOSTS, Layout::OneCluster);
        (1..members).for_each(|n| _ = cell.run_as("app=other", None, n, true));
        let mut seen = cell.fleet.network_locations();
        cell.run_as("app=other", None, members, true);
        let (concerned, visits) = count_visits(|| hosts_concerned(&cell.fleet, &mut seen));
        assert_eq!(concerned.len(), CLUSTER_HOSTS as usize);
        visits
    });
    assert_eq!(few, many);
}

#[test]
fn new_members_are_encoded_once_however_many_hosts_receive_them() {
    let [few, many] = [4, 16].map(|hosts: u8| {
        let (mut cell, mut tables) =
            (Large::new(SIZES[0], Layout::Unlisted), TableSessions::default());
        let all = Vec::from_iter((0..hosts.into()).map(large_host_id));
        for (n, host) in (1..).zip(&all) {
            cell.run_as("app=other", Some(*host), n, false);
        }
        all.iter().for_each(|host| drop(tables.send(&cell.fleet, *host)));
        for n in 100..200 {
            cell.run_as("app=other", Some(large_host_id(6 * u32::from(n) - 560)), n, false);
        }
        let send = |host: &HostId| assert!(tables.send(&cell.fleet, *host)[0] > 100 * 80);
        let visits = count_visits(|| all.iter().for_each(send)).1;
        all.iter().for_each(|host| tables.check(&cell.fleet, *host).unwrap());
        visits
    });
    assert!(few >= 100 && many <= few + few / 4, "{few}, then {many}");
}

#[test]
fn new_leader_sends_only_the_tables_that_have_changed() {
    for hosts in SIZES {
        let (mut cell, mut tables) =
            (Large::new(hosts, Layout::OneCluster), TableSessions::default());
        let host = cell.run(1, true);
        let whole = tables.send(&cell.fleet, host);
        assert!(whole.iter().sum::<usize>() > 50 * hosts as usize);
        assert!(whole.iter().all(|size| *size < 33 << 10), "{whole:?}");
        tables.change_leader();
        assert_eq!(tables.send(&cell.fleet, host), [0; 0]);
        cell.run(2, false);
        tables.change_leader();
        let members = tables.send(&cell.fleet, host);
        assert!((1..500).contains(&members.iter().sum::<usize>()), "{members:?}");
        tables.check(&cell.fleet, host).unwrap();
    }
}

#[test]
fn host_that_is_behind_the_log_of_a_table_receives_the_whole_table() {
    let (mut cell, mut tables) = (Large::new(SIZES[0], Layout::Unlisted), TableSessions::default());
    let [current, behind] = [1, 2].map(|n| cell.run(n, false));
    tables.check(&cell.fleet, behind).unwrap();
    for n in 3..200 {
        let host = cell.run(n, false);
        tables.send(&cell.fleet, current);
        cell.report_started(n, host);
        let (container, finished_at) = (vm_id(n), cell.fleet.time());
        let epoch = cell.fleet.container(container).unwrap().epoch;
        let exit =
            berth_model::container::Exit { code: 0, oom_killed: false, error: String::new() };
        let facts = vec![Fact::VmExited { container, epoch, exit, finished_at }];
        cell.apply(EndpointId::SYSTEM, CommandBody::Observe { host, facts });
    }
    cell.run(200, false);
    assert!((1..1000).contains(&tables.send(&cell.fleet, behind).iter().sum::<usize>()));
    [current, behind].into_iter().for_each(|host| tables.check(&cell.fleet, host).unwrap());
}

#[test]
fn ranges_cover_every_host_address_and_follow_removals() {
    let mut cell = Large::new(SIZES[0], Layout::Listed);
    let host = cell.run(1, false);
    let (mut sent, mut sent_ranges) = (None, SentRanges::default());
    let mut ranges = |fleet: &Fleet| {
        directory_for(fleet, host, &mut sent);
        ranges_for(sent.as_ref().unwrap(), &mut sent_ranges).map(|update| update.ranges)
    };
    let address = |number| Ipv4Addr::from_bits((10 << 24) + number);
    assert_eq!(ranges(&cell.fleet), Some(vec![(address(0), Some(address(SIZES[0] - 1)))]));
    assert_eq!(ranges(&cell.fleet), None);

    let mut facts = Box::new((*cell.fleet.host(large_host_id(0)).unwrap().facts).clone());
    facts.labels.insert(ADDRESSES_LABEL.to_owned(), "2001:db8::1".to_owned());
    cell.apply(EndpointId::SYSTEM, CommandBody::HostSeen { host: large_host_id(0), facts });
    cell.fleet.check_invariants().unwrap();
    let expected = vec![(address(0), None), (address(1), Some(address(SIZES[0] - 1)))];
    assert_eq!(ranges(&cell.fleet), Some(expected));
    let addresses = directory_for(&cell.fleet, host, &mut None).unwrap().addresses;
    assert_eq!(addresses.len(), CLUSTER_HOSTS as usize + 1, "its own cluster, and the IPv6 host");
}

#[test]
fn endpoint_keeps_cell_wide_ports_only_if_created_among_at_most_eight_clusters() {
    // With `main` and `side`, which have no hosts, these cells have eight and nine clusters.
    let mut small = Large::new(6 * CLUSTER_HOSTS, Layout::Unlisted);
    small.run(1, true);
    let (id, name, policy) = (cluster_id(99), "ninth".to_owned(), ClusterPolicy::default());
    small.apply(EndpointId::SYSTEM, CommandBody::CreateCluster { id, name, policy });
    small.fleet.check_invariants().unwrap();
    assert_eq!(small.serving(), 240);

    let mut large = Large::new(7 * CLUSTER_HOSTS, Layout::Unlisted);
    large.run(1, true);
    assert_eq!(large.serving(), 40);
    large.list_clusters(&[0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(large.serving(), 280);
    large.list_clusters(&[]);
    large.apply(EndpointId::SYSTEM, CommandBody::RemoveCluster { cluster: OTHER_CLUSTER });
    large.fleet.check_invariants().unwrap();
    assert_eq!(large.serving(), 280);
}

fn capacity_of(cpu: u64) -> WhatIfQuery {
    let demand =
        Demand { cpu: MilliCpus(cpu), memory: Bytes::mib(1), disk: Bytes::ZERO, ..demand() };
    let wish = Arc::new(PlacementSpec { demand, labels: BTreeMap::new() });
    WhatIfQuery::Capacity { endpoint: TENANT, wish, most: 100_000 }
}

#[test]
fn capacity_reads_the_same_number_of_records_however_many_vms_fit() {
    let mut cell = Large::new(SIZES[0], Layout::Unlisted);
    let quota = Quota { cpu: Some(MilliCpus(400_000)), ..Quota::default() };
    let limit = CommandBody::ConfigureEndpoint { id: TENANT, defaults: Default::default(), quota };
    let unlimited = Large::new(SIZES[0], Layout::Unlisted);
    cell.apply(EndpointId::SYSTEM, limit);
    assert_eq!(capacities_with_equal_visits(&cell), [100, 800]);
    let [few, many] = capacities_with_equal_visits(&unlimited);
    assert!(few > 100 && many >= 2 * few, "{few} {many}");
}

/// Returns how many large and how many small VMs fit.
fn capacities_with_equal_visits(cell: &Large) -> [u64; 2] {
    let [few, many] =
        [4000, 500].map(|cpu| count_visits(|| whatif::answer(&cell.fleet, &capacity_of(cpu))));
    let now = |result: &WhatIfResult| match result {
        WhatIfResult::Capacity(capacity) => capacity.now,
        WhatIfResult::Moves(moves) => panic!("{moves:?}"),
    };
    assert_eq!(many.1, few.1);
    [now(&few.0), now(&many.0)]
}

#[test]
fn exhaustive_capacity_loses_every_host_unless_it_is_cancelled() {
    let cell = Large::new(7 * CLUSTER_HOSTS, Layout::Unlisted);
    let ask = |is_exhaustive, polls_max| {
        let polls = Counter::new(0);
        let is_cancelled = &|| polls.replace(polls.get() + 1) >= polls_max;
        let effort = Effort { is_exhaustive, is_cancelled };
        let (result, visits) =
            count_visits(|| whatif::answer_with(&cell.fleet, &capacity_of(1000), effort));
        let loss = result.map(|result| match result {
            WhatIfResult::Capacity(capacity) => capacity.after_loss.unwrap(),
            WhatIfResult::Moves(moves) => panic!("{moves:?}"),
        });
        (loss.map(|loss| (loss.tried, loss.exact)), visits)
    };
    assert_eq!(ask(false, u32::MAX).0, Some((16, false)));
    let ((complete, all), (cancelled, some)) = (ask(true, u32::MAX), ask(true, 5));
    assert_eq!((complete, cancelled), (Some((280, true)), None));
    assert!(some < all / 10, "{some} of {all}");
}

#[test]
fn neighbours_are_the_next_connected_hosts_of_the_cluster_however_far_their_ids_are() {
    let mut cell = Large::new(SIZES[0], Layout::Listed);
    cell.apply(EndpointId::SYSTEM, CommandBody::HostSilent { host: large_host_id(1) });
    let neighbours = |number| -> Vec<HostId> {
        let host = cell.fleet.host(large_host_id(number)).unwrap();
        cell.fleet.neighbours_of(host).iter().map(|other| other.id).collect()
    };
    assert_eq!(neighbours(0), [2, 3, 4].map(large_host_id));
    assert_eq!(neighbours(CLUSTER_HOSTS - 1), [0, 2, 3].map(large_host_id));
}
