//! Tests of the NIC configuration that guests receive.

use super::dhcp_leases::NicLeases;
use super::*;
use berth_model::guest::{GuestLease, GuestNic};
use berth_model::network::ExternalNetwork;
use berth_model::{
    Attachments, Confinement, Meta, Network, NetworkId, Nic, Rates, Subnet, Timestamp, Trust,
};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

fn network(number: u8, internal: bool) -> Network {
    let address = Ipv4Addr::new(172, number, 0, 0);
    let subnet = Subnet { address, prefix: 16 };
    Network {
        id: NetworkId::from_bytes([number; 32]),
        name: format!("network-{number}"),
        subnet,
        gateway: Ipv4Addr::new(172, number, 0, 1),
        range: subnet,
        reserved: Default::default(),
        internal,
        mtu: 1400,
        planned: false,
        options: Default::default(),
        meta: Meta {
            endpoint: EndpointId::SYSTEM,
            created: 1,
            modified: 1,
            created_at: Timestamp(1),
            labels: Default::default(),
        },
        number: number.into(),
        trust: Trust::Open,
        subnet6: None,
        outer: None,
    }
}

/// Builds attachments with one NIC on each network, with slots in the given order.
fn attached(networks: &[Network]) -> Attachments {
    let nics = (0..).zip(networks).map(|(slot, network)| {
        let address = Ipv4Addr::from_bits(network.gateway.to_bits() + 1);
        Nic {
            network: network.id,
            address,
            fixed: false,
            mac: berth_model::network::mac_of(address),
            slot,
            aliases: vec![],
            links: vec![],
            priority: 0,
            found: Some(Arc::new(network.clone())),
            rates: Rates::default(),
            trust: None,
        }
    });
    Attachments { nics: nics.collect(), ..Attachments::default() }
}

#[test]
fn guest_uses_default_gateway_as_name_server() {
    let (inner, outer) = (network(18, true), network(19, false));
    let spec = scripted("true");
    for (networks, default_route, name_servers) in [
        (vec![inner.clone(), outer.clone()], Some(&outer), Some(&outer)),
        (vec![inner.clone()], None, Some(&inner)),
        (vec![], None, None),
    ] {
        let nics = guest_spec::guest_nics(&spec, &attached(&networks), &NicLeases::default());
        assert_eq!(nics.nics.len(), networks.len());
        let gateways: Vec<Ipv4Addr> = nics.nics.iter().filter_map(|nic| nic.gateway).collect();
        assert_eq!(
            gateways,
            default_route.map(|network| network.gateway).into_iter().collect::<Vec<_>>()
        );
        let dns: Vec<IpAddr> =
            name_servers.map(|network| network.gateway.into()).into_iter().collect();
        assert_eq!(nics.dns, dns);
    }
}

#[test]
fn directly_reachable_name_servers_are_listed_after_gateway() {
    let attachments = attached(&[network(18, false)]);
    let mut spec = scripted("true");
    for (configured, name_servers) in [
        ("192.0.2.53", "172.18.0.1"),
        ("172.18.0.1", "172.18.0.1"),
        ("127.0.0.1", "172.18.0.1 127.0.0.1"),
        ("192.0.2.53 172.18.0.9 192.0.2.54", "172.18.0.1 172.18.0.9 192.0.2.54"),
    ] {
        spec.dns = configured.split(' ').map(str::to_owned).collect();
        let actual = guest_spec::guest_nics(&spec, &attachments, &NicLeases::default()).dns;
        let actual: Vec<String> = actual.iter().map(IpAddr::to_string).collect();
        assert_eq!(actual.join(" "), name_servers, "{configured}");
    }
}

/// An external network whose name server is `resolver(number)`.
fn container_network(number: u8, dhcp: bool) -> Network {
    let outer = ExternalNetwork { uplink: "lan".to_owned(), dhcp, dns: vec![resolver(number)] };
    Network { outer: Some(outer), ..network(number, false) }
}

fn resolver(number: u8) -> IpAddr {
    Ipv4Addr::new(172, number, 0, 53).into()
}

#[test]
fn guest_with_only_external_networks_uses_external_name_servers() {
    let (ours, lan, other) =
        (network(18, true), container_network(19, false), container_network(20, false));
    let mut spec = scripted("true");
    let name_servers = |spec: &ContainerSpec, networks: &[&Network]| {
        let networks: Vec<Network> = networks.iter().copied().cloned().collect();
        guest_spec::guest_nics(spec, &attached(&networks), &NicLeases::default()).dns
    };
    assert_eq!(name_servers(&spec, &[&lan, &other]), [resolver(19), resolver(20)]);
    assert_eq!(name_servers(&spec, &[&lan, &ours]), [IpAddr::from(ours.gateway)]);
    spec.dns = vec!["192.0.2.53".to_owned()];
    assert_eq!(name_servers(&spec, &[&lan]), [IpAddr::from([192, 0, 2, 53])]);
}

#[test]
fn ndots_zero_is_set_on_networks_with_container_names() {
    let mut spec = scripted("true");
    let options = |spec: &ContainerSpec, network: Network| {
        guest_spec::guest_nics(spec, &attached(&[network]), &NicLeases::default()).dns_options
    };
    let bridge = Network { name: "bridge".to_owned(), ..network(17, false) };
    let nothing: [&str; 0] = [];
    assert_eq!(options(&spec, bridge), nothing);
    assert_eq!(options(&spec, container_network(19, false)), nothing);
    assert_eq!(options(&spec, network(18, true)), ["ndots:0"]);
    let own = Confinement { dns_options: vec!["ndots:2".to_owned()], ..Confinement::default() };
    spec.confinement = Some(Box::new(own));
    assert_eq!(options(&spec, network(18, true)), ["ndots:2"]);
}

#[test]
fn ipv6_address_is_derived_from_ipv4_address() {
    let subnet6 = Some("fd00:1::/64".parse().unwrap());
    let networks = [Network { subnet6, ..network(18, false) }, network(19, true)];
    let config =
        guest_spec::guest_nics(&scripted("true"), &attached(&networks), &NicLeases::default());
    let [first, second] = config.nics.try_into().unwrap();
    assert_eq!(first.address6, Some(("fd00:1::ac12:2".parse().unwrap(), 64)));
    assert_eq!(first.gateway6, Some("fd00:1::ac12:1".parse().unwrap()));
    assert_eq!((second.address6, second.gateway6), (None, None));
}

#[test]
fn dhcp_nic_is_configured_only_after_valid_lease() {
    let mut attachments = attached(&[network(18, false), container_network(19, true)]);
    attachments.nics[1].address = Ipv4Addr::UNSPECIFIED;
    let (mut leases, spec) = (NicLeases::default(), scripted("true"));
    let guest_nics = |leases: &NicLeases, attachments: &Attachments| -> Vec<GuestNic> {
        guest_spec::guest_nics(&spec, attachments, leases).nics
    };
    let slots = |nics: &[GuestNic]| nics.iter().map(|nic| nic.slot).collect::<Vec<u8>>();
    assert_eq!(slots(&guest_nics(&leases, &attachments)), [0]);

    let nic = attachments.nics[1].clone();
    assert_eq!(leases.missing(&attachments), [&nic]);
    let lease = GuestLease { server: Ipv4Addr::new(172, 19, 0, 1), seconds: 600 };
    for (address, is_accepted) in
        [([10, 0, 0, 7], false), ([172, 19, 0, 1], false), ([172, 19, 0, 7], true)]
    {
        assert_eq!(leases.add(&nic, address.into(), lease), is_accepted, "{address:?}");
    }
    let nics = guest_nics(&leases, &attachments);
    assert_eq!(slots(&nics), [0, 1]);
    assert_eq!((nics[1].address, nics[1].lease), ([172, 19, 0, 7].into(), Some(lease)));
    assert_eq!(leases.fill(&attachments).nics[1].address, nics[1].address);

    // After a node restart, the new node process learns the NIC's DHCP address from the cell, but
    // not the lease's duration, which only the guest knows.
    let attachments = leases.fill(&attachments);
    let next = guest_nics(&NicLeases::of_running(&attachments), &attachments);
    let unknown = GuestLease { server: Ipv4Addr::UNSPECIFIED, seconds: 0 };
    assert_eq!(next[1], GuestNic { lease: Some(unknown), ..nics[1] });

    leases.keep(&attached(&[network(18, false)]));
    assert_eq!(leases, NicLeases::default());
}

#[actix_rt::test]
async fn networks_can_be_changed_while_running_and_after_adoption() {
    let mut fixture = Fixture::new("forever");
    let [first, second] = [18, 19].map(|number| network(number, false));
    let ids = |networks: &[&Network]| networks.iter().map(|it| it.id).collect::<BTreeSet<_>>();
    let mut settings = fixture.settings();
    let network = NetworkMode::Attached(Box::new(attached(std::slice::from_ref(&first))));
    settings.order.spec = ContainerSpec { network, ..scripted("forever") }.into();
    let (hypervisor, fact_sender, metrics) =
        (fixture.hypervisor.clone(), fixture.fact_sender.clone(), fixture.metrics.clone());
    let handle = start(
        settings.clone(),
        hypervisor.clone(),
        networks(),
        fact_sender.clone(),
        metrics.clone(),
    );
    fixture.started().await;
    handle.await_nics(&ids(&[&first])).await.unwrap();
    handle.attach(&attached(&[first.clone(), second.clone()]));
    handle.await_nics(&ids(&[&first, &second])).await.unwrap();
    drop(handle);

    let handle = adopt(settings, hypervisor, networks(), fact_sender, metrics);
    fixture.started().await;
    handle.attach(&attached(&[]));
    handle.await_nics(&ids(&[])).await.unwrap();
    assert_eq!(handle.await_nics(&ids(&[&first])).await, Err(VmError::Silent));
    handle.kill();
    fixture.exited().await;
    fixture.wait_for_end(&handle).await;
}
