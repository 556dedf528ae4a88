//! Tests of the allocation of virtual IPs and published ports.

use super::*;
use berth_model::service::ServiceNetwork;
use berth_model::{Nic, PublishedPort, ServiceId};

fn publishing(ports: Vec<PublishedPort>) -> ServiceSpec {
    ServiceSpec { ports, ..web(0) }
}

fn holder(answer: Result<berth_model::Change, Rejection>) -> String {
    let Err(Rejection::PortTaken { holder, .. }) = answer else { panic!("{answer:?}") };
    holder
}

#[test]
fn update_keeps_the_virtual_ip_and_the_ports() {
    let mut driver = Driver::new(1).deploy(publishing(vec![port(0, 0), port(80, 80)]));
    let before = driver.service().clone();
    let ports = vec![port(0, 0), PublishedPort { port: 81, ..port(80, 80) }, port(0, 0)];
    driver.update(ServiceSpec { ports, ..service_spec(0, template(2, "")) });
    let taken: Vec<u16> = driver.service().ports.iter().map(|port| port.taken).collect();
    assert_eq!(taken, [before.ports[0].taken, 80, before.ports[0].taken + 1]);
    assert_eq!((&driver.service().addresses, before.addresses.len()), (&before.addresses, 1));
    driver.update(ServiceSpec { has_virtual_ip: false, ..web(0) });
    assert!(driver.service().addresses.is_empty() && driver.service().ports.is_empty());
}

#[test]
fn container_cannot_take_the_virtual_ip() {
    let mut driver = Driver::new(1).deploy(web(0));
    let address = driver.service().addresses[&network_id(1)];
    let fixed = attached(vec![Nic { address, fixed: true, ..nic(1) }], Vec::new());
    let refused = driver.cell.apply(new_container(1, fixed.clone())).unwrap_err();
    assert!(refused.to_string().contains("in use: service web"), "{refused}");
    driver.cell.create_spec(2, 100, attached(vec![nic(1)], Vec::new()));
    assert_ne!(driver.cell.attachments(2).nics[0].address, address);
    driver.cell.apply(service_command(ServiceCommand::Remove { id: WEB })).unwrap();
    driver.cell.apply(new_container(1, fixed)).unwrap();
}

#[test]
fn port_has_one_holder_among_services_containers_and_endpoints() {
    let mut cell = Driver::new(1).deploy(publishing(vec![port(80, 80)])).cell;
    for n in [80_u8, 81] {
        cell.create_spec(n, 100, attached(vec![nic(1)], vec![port(n.into(), n.into())]));
    }
    let start = || CommandBody::StartContainer { id: vm_id(80) };
    assert_eq!(holder(cell.apply(start())), "service web");
    cell.run(81, 1);
    let spec = publishing(vec![port(81, 81)]);
    let update = service_command(ServiceCommand::Update { id: WEB, version: None, spec });
    assert_eq!(holder(cell.apply(update)), "container vm-81");
    cell.apply_command(command(OTHER_ENDPOINT, new_image(&[], 100))).unwrap();
    let detached = service_spec(0, Template { networks: Vec::new(), ..template(1, "") });
    let spec = ServiceSpec { ports: vec![port(80, 80)], ..detached };
    let create = ServiceCommand::Create { id: ServiceId::from_bytes([201; 32]), spec };
    let refused = cell.apply_command(command(OTHER_ENDPOINT, service_command(create)));
    assert_eq!(holder(refused), "another endpoint");
    cell.apply(service_command(ServiceCommand::Remove { id: WEB })).unwrap();
    cell.apply(start()).unwrap();
}

#[test]
fn full_network_is_reported_as_the_problem() {
    let mut driver = Driver::new(2);
    driver.cell.create_network(new_network(2)).unwrap();
    let networks = vec![ServiceNetwork { network: network_id(2), aliases: Vec::new() }];
    let driver = driver.deploy(service_spec(5, Template { networks, ..template(1, "") }));
    assert_eq!(driver.status().ready, 4);
    driver.assert_problem("no available IPv4 addresses");
}
