//! Tests of the service directory that each switch receives, and of the drain before a stop.

use super::*;
use crate::assignment::assignment_for;
use crate::directory::{
    SentDirectory, SentServices, TableSessions, directory_for, hosts_concerned, services_for,
};
use berth_model::command::NewNetwork;
use berth_model::mobility::{Cause, MigrationMode, MigrationReason, Move};
use berth_model::network::{DEFAULT_NETWORK, Directory};
use berth_model::service::ServiceDirectory;
use berth_model::service::ServiceNetwork;
use berth_model::{ContainerId, EndpointPolicy, HostFacts, HostId, Want};
use std::collections::BTreeMap;

#[derive(Default)]
struct Switch {
    networks: Option<SentDirectory>,
    services: SentServices,
    directory: ServiceDirectory,
}

impl Switch {
    fn sync(&mut self, fleet: &Fleet, host: HostId) {
        directory_for(fleet, host, &mut self.networks);
        let networks = self.networks.as_ref().unwrap();
        if let Some(update) = services_for(fleet, networks, &mut self.services) {
            self.directory.update(update);
        }
        assert_eq!(services_for(fleet, networks, &mut self.services), None);
    }
}

fn full(fleet: &Fleet, host: HostId) -> ServiceDirectory {
    let mut switch = Switch::default();
    switch.sync(fleet, host);
    switch.directory
}

/// Returns the backends on host 1, each with its flag `is_suspect`.
fn backends(driver: &Driver) -> Vec<(ContainerId, bool)> {
    let directory = full(&driver.cell.fleet, host_id(1));
    directory.backends_of(WEB).map(|(id, backend)| (id, backend.is_suspect)).collect()
}

fn is_ordered_to_stop(driver: &Driver, id: ContainerId) -> bool {
    let assignment = assignment_for(&driver.cell.fleet, driver.host_of(id));
    matches!(assignment.vms[&id].want, Want::Stop { .. })
}

#[test]
fn task_is_withdrawn_for_the_drain_time_before_its_node_stops_it() {
    let mut driver = Driver::new(1).deploy(web(2));
    let tasks = driver.active();
    driver.cell.apply(CommandBody::StopContainer { id: tasks[1], order: None }).unwrap();
    let until = Timestamp(driver.cell.time + ServiceSpec::DRAIN_MS);
    assert_eq!(backends(&driver), [(tasks[0], false)]);
    // Neither the retirement nor a new leader changes the time.
    driver.update(web(1));
    driver.run(1_000);
    driver.elect_leader(Fleet::decode(&driver.cell.fleet.encode()).unwrap());
    assert_eq!(driver.cell.fleet.next_expiry(), Some(until));
    assert!(!is_ordered_to_stop(&driver, tasks[1]));
    let index = driver.cell.index;
    driver.cell.time = until.0;
    driver.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
    assert!(is_ordered_to_stop(&driver, tasks[1]));
    assert_eq!(driver.cell.fleet.hosts_changed_since(index).count(), 1);
}

#[test]
fn task_without_traffic_or_drain_time_stops_at_once() {
    for spec in [
        ServiceSpec { drain_ms: 0, ..web(1) },
        service_spec(1, template(1, "fault=hang")),
        service_spec(1, Template { networks: Vec::new(), ..template(1, "") }),
    ] {
        let mut driver = Driver::new(1).deploy(spec);
        let id = driver.active()[0];
        driver.cell.apply(CommandBody::StopContainer { id, order: None }).unwrap();
        assert!(is_ordered_to_stop(&driver, id));
    }
}

#[test]
fn backends_are_healthy_and_connected_and_suspect_on_an_unresponsive_host() {
    let mut driver = Driver::new(3).deploy(ServiceSpec { ports: vec![port(80, 80)], ..web(3) });
    let tasks = driver.active();
    let hanging = start_first(service_spec(3, template(2, "fault=hang")));
    driver.update(ServiceSpec { ports: vec![port(80, 80)], ..hanging });
    driver.settle();
    driver.apply(CommandBody::HostSilent { host: driver.host_of(tasks[1]) }).unwrap();
    let disconnect = CommandBody::DisconnectContainer { id: tasks[2], network: network_id(1) };
    driver.cell.apply(disconnect).unwrap();
    assert_eq!(backends(&driver), [(tasks[0], false), (tasks[1], true)]);
}

#[test]
fn host_receives_only_the_services_of_its_networks_and_ports() {
    let mut driver = Driver::new(2).deploy(web(1));
    let has_service = |driver: &Driver| {
        [1, 2].map(|n| full(&driver.cell.fleet, host_id(n)).frontends.contains_key(&WEB))
    };
    assert_eq!(has_service(&driver), [true, false]);
    driver.update(ServiceSpec { ports: vec![port(80, 80)], ..web(1) });
    assert_eq!(has_service(&driver), [true, true]);
}

#[test]
fn updates_for_concerned_hosts_add_up_to_the_full_directory() {
    let mut driver = Driver::new(4);
    driver.cell.host(4, HostFacts { cluster: "side".to_owned(), ..Cell::mobile_facts(4) });
    let mut switches = BTreeMap::<HostId, Switch>::new();
    let (mut seen, mut index) = (driver.cell.fleet.network_locations(), 0);
    let mut tables = TableSessions::default();
    let mut check = |fleet: &Fleet| {
        if index == fleet.index() {
            return;
        }
        let changed = fleet.hosts_changed_since(std::mem::replace(&mut index, fleet.index()));
        for host in changed.chain(hosts_concerned(fleet, &mut seen)) {
            switches.entry(host).or_default().sync(fleet, host);
            // Host 3 misses most updates.
            if host != host_id(3) || index.is_multiple_of(5) {
                tables.check(fleet, host).unwrap();
            }
        }
        for host in fleet.hosts() {
            assert_eq!(switches[&host.id].directory, full(fleet, host.id), "at {index}");
        }
    };
    let update = |spec| service_command(ServiceCommand::Update { id: WEB, version: None, spec });
    let published = |spec| ServiceSpec { ports: vec![port(80, 80)], ..spec };
    let only_main = Box::new(EndpointPolicy { clusters: [CLUSTER].into(), ..Default::default() });
    let policy = driver.cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
    driver.cell.apply(create_web(web(2))).unwrap();
    for body in [
        update(published(web(2))),
        CommandBody::SetEndpointPolicy { endpoint: ENDPOINT, policy: only_main, image_store: None },
        update(published(start_first(service_spec(3, template(2, ""))))),
        CommandBody::SetUpCluster { cluster: CLUSTER, policy, ports_where_it_runs: true },
        CommandBody::DrainHost { host: host_id(1) },
        update(ServiceSpec { has_virtual_ip: false, ..service_spec(2, template(2, "")) }),
        update(published(service_spec(2, template(3, "")))),
        update(service_spec(2, Template { networks: Vec::new(), ..template(4, "fault=hang") })),
        CommandBody::HostSilent { host: host_id(2) },
        service_command(ServiceCommand::Remove { id: WEB }),
    ] {
        driver.run_with(30_000, &mut check);
        driver.apply(body).unwrap();
    }
    driver.run_with(30_000, &mut check);
}

#[test]
fn task_on_the_default_network_is_local_to_its_host_until_it_migrates() {
    let mut driver = Driver::new(2);
    let bridge = NewNetwork { name: DEFAULT_NETWORK.to_owned(), ..new_network(2) };
    driver.cell.create_network(bridge).unwrap();
    let networks = vec![ServiceNetwork { network: network_id(2), aliases: Vec::new() }];
    let mut driver = driver.deploy(service_spec(2, Template { networks, ..template(1, "") }));
    let mut switches = [1, 2].map(|host| (host_id(host), None, Directory::default()));
    let mut tables = TableSessions::default();
    let mut members = |fleet: &Fleet| {
        switches.each_mut().map(|(host, sent, directory)| {
            tables.check(fleet, *host).unwrap();
            directory.update(directory_for(fleet, *host, sent).unwrap_or_default());
            let mut full = Directory::default();
            full.update(directory_for(fleet, *host, &mut None).unwrap());
            assert_eq!(*directory, full);
            directory.neighbours.len()
        })
    };
    assert_eq!(members(&driver.cell.fleet), [1, 1]);
    let task = driver.active().into_iter().find(|id| driver.host_of(*id) == host_id(1)).unwrap();
    let moves = vec![Move { container: task, to: host_id(2), manner: MigrationMode::Live }];
    let reason = MigrationReason::new(Cause::Operator, "");
    driver.apply(CommandBody::Migrate { moves, reason }).unwrap();
    assert_eq!(members(&driver.cell.fleet), [1, 2]);
    driver.apply(service_command(ServiceCommand::Remove { id: WEB })).unwrap();
    driver.settle();
    assert_eq!(members(&driver.cell.fleet), [0, 0]);
}

#[test]
fn old_tasks_keep_their_ports_and_names_until_the_last_has_stopped() {
    let mut driver = Driver::new(1).deploy(ServiceSpec { ports: vec![port(80, 80)], ..web(1) });
    driver.cell.create_network(new_network(2)).unwrap();
    let (task, before) = (driver.active()[0], full(&driver.cell.fleet, host_id(1)));
    let moved = |id, labels| {
        let networks = vec![ServiceNetwork { network: network_id(2), aliases: Vec::new() }];
        let ports = vec![berth_model::PublishedPort { port: 9, ..port(81, 81) }];
        ServiceSpec {
            ports,
            ..start_first(service_spec(1, Template { networks, ..template(id, labels) }))
        }
    };
    driver.update(moved(2, "fault=crash"));
    driver.settle();
    let paused = full(&Fleet::decode(&driver.cell.fleet.encode()).unwrap(), host_id(1));
    assert_eq!(paused.frontends[&WEB.of_template(1)].ports, before.frontends[&WEB].ports);
    assert!(paused.backends.contains_key(&(WEB.of_template(1), task)));
    assert!(paused.frontends[&WEB].addresses.contains(&before.frontends[&WEB].addresses[0]));
    driver.update(moved(3, ""));
    driver.settle();
    let after = full(&driver.cell.fleet, host_id(1));
    assert_eq!(
        [
            after.frontends.len(),
            after.backends.len(),
            driver.service().ports.len(),
            driver.service().addresses.len()
        ],
        [1; 4]
    );
}

#[test]
fn local_task_stays_in_the_tables_of_a_host_that_missed_its_failed_migration() {
    let mut driver = Driver::new(2);
    let bridge = NewNetwork { name: DEFAULT_NETWORK.to_owned(), ..new_network(2) };
    driver.cell.create_network(bridge).unwrap();
    let networks = vec![ServiceNetwork { network: network_id(2), aliases: Vec::new() }];
    let mut driver = driver.deploy(service_spec(2, Template { networks, ..template(1, "") }));
    let mut tables = TableSessions::default();
    (1..=2).for_each(|host| tables.check(&driver.cell.fleet, host_id(host)).unwrap());
    let task = driver.active().into_iter().find(|id| driver.host_of(*id) == host_id(1)).unwrap();
    let moves = vec![Move { container: task, to: host_id(2), manner: MigrationMode::Live }];
    let reason = MigrationReason::new(Cause::Operator, "");
    driver.apply(CommandBody::Migrate { moves, reason }).unwrap();
    tables.check(&driver.cell.fleet, host_id(2)).unwrap();
    let number = driver.cell.fleet.migration_of(task).unwrap().number;
    let reason = "the link broke".to_owned();
    driver.cell.observe(1, berth_model::Fact::VmStayed { container: task, number, reason });
    assert!(driver.cell.fleet.migration_of(task).is_none());
    tables.check(&driver.cell.fleet, host_id(1)).unwrap();
}
