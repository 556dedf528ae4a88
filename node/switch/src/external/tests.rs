//! Tests of DHCP leases on external networks, and of forwarding without an external network.

use super::dhcp::server::{LEASE, answer, read};
use super::*;
use crate::{NetworkState, NicSocketSpec};
use berth_fuzz::Fuzz;
use berth_model::network::mac_of;
use berth_model::{
    ContainerId, EndpointId, Meta, Network, NetworkId, Nic, Rates, Subnet, Timestamp, Trust,
};
use smoltcp::wire::DhcpMessageType;
use std::cell::Cell;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 7, 0, 9);
const LAN: &str = "lan";

/// Obtains a lease from a mock server that sends `refusals` NAKs before its ACK.
async fn lease_after(refusals: u32) -> (Ipv4Addr, GuestLease) {
    let (uplink, left) = (Uplink::new(LAN), Cell::new(refusals));
    let exchange = DhcpExchange::new(mac_of(ADDRESS), 7, None);
    let serve = |request: &[u8]| {
        let (kind, address) = if read(request).0 == DhcpMessageType::Discover {
            (DhcpMessageType::Offer, ADDRESS)
        } else if left.get() > 0 {
            left.set(left.get() - 1);
            (DhcpMessageType::Nak, Ipv4Addr::UNSPECIFIED)
        } else {
            (DhcpMessageType::Ack, ADDRESS)
        };
        uplink.snoop(&answer(request, kind, address));
    };
    run_exchange(exchange, uplink.replies.subscribe(), serve).await
}

#[actix_rt::test]
async fn dhcp_exchange_retries_until_lease_is_granted() {
    tokio::time::pause();
    for refusals in [0, 1, 3] {
        assert_eq!(lease_after(refusals).await, (ADDRESS, LEASE));
    }
}

#[actix_rt::test]
async fn unavailable_uplink_grants_no_lease_and_drops_frames() {
    tokio::time::pause();
    let uplinks = [(LAN.to_owned(), Arc::new(Uplink::new(LAN)))].into();
    let uplinks = Uplinks { uplinks, unconfigured: Mutex::default(), _tasks: Vec::new() };
    for uplink in [LAN, "other"] {
        assert_eq!(uplinks.lease(uplink, mac_of(ADDRESS), None).await, None);
        assert_eq!(uplinks.send(uplink, &[0; 60]), Err(DropReason::Receiver));
    }
}

fn network(id: u8, dhcp: bool) -> Network {
    let subnet = Subnet { address: Ipv4Addr::new(10, 7, 0, 0), prefix: 24 };
    Network {
        id: NetworkId::from_bytes([id; 32]),
        name: LAN.to_owned(),
        subnet,
        gateway: Ipv4Addr::new(10, 7, 0, 1),
        range: subnet,
        reserved: BTreeMap::new(),
        internal: false,
        mtu: berth_model::network::EXTERNAL_MTU,
        planned: true,
        options: BTreeMap::new(),
        meta: Meta {
            endpoint: EndpointId::SYSTEM,
            created: 1,
            modified: 1,
            created_at: Timestamp(1),
            labels: BTreeMap::new(),
        },
        number: id.into(),
        trust: Trust::Published,
        subnet6: None,
        outer: Some(ExternalNetwork { uplink: LAN.to_owned(), dhcp, dns: Vec::new() }),
    }
}

#[test]
fn granted_dhcp_leases_are_counted_and_unconfigured_uplinks_are_recorded() {
    let nic = |slot: u8, address: Ipv4Addr, network: Network| Nic {
        network: network.id,
        address,
        fixed: false,
        mac: mac_of(address),
        slot,
        aliases: Vec::new(),
        links: Vec::new(),
        priority: 0,
        found: Some(Arc::new(network)),
        rates: Rates::default(),
        trust: None,
    };
    let nics = vec![
        nic(0, ADDRESS, network(1, true)),
        nic(1, Ipv4Addr::UNSPECIFIED, network(2, true)),
        nic(2, ADDRESS, network(3, false)),
    ];
    let container = ContainerId::from_bytes([1; 32]);
    let nic_socket = NicSocketSpec { container, nics, dns: Vec::new(), ports: Vec::new() };
    let nic_sockets = [("00000000000000aa".to_owned(), nic_socket)].into();
    let state = NetworkState { cables: nic_sockets, ..NetworkState::default() };
    let fabric = Fabric::new(Arc::new(state), None);
    assert_eq!(leased(&fabric), 1);

    for (known, missed) in [(vec![LAN], vec![]), (vec!["other"], vec![LAN])] {
        let uplinks = known.into_iter().map(|name| (name.to_owned(), Arc::new(Uplink::new(name))));
        let (uplinks, missing) = (uplinks.collect(), Mutex::default());
        let uplinks = Uplinks { uplinks, unconfigured: missing, _tasks: Vec::new() };
        uplinks.follow(&fabric);
        assert_eq!(uplinks.unconfigured.lock().unwrap().iter().collect::<Vec<_>>(), missed);
    }
}

#[test]
fn interface_names_fit_kernel_length_limit() {
    let name = "a network of the building with a long name";
    let (tap, interface) = (tap_name(name), Some("eth1".to_owned()));
    let generated =
        bridge_of(name, &UplinkOptions { interface, ..UplinkOptions::default() }).unwrap();
    assert!(tap.len() < 16 && generated.len() < 16 && tap != generated && tap != tap_name(LAN));
    let bridge = Some("br0".to_owned());
    let options = UplinkOptions { bridge: bridge.clone(), ..UplinkOptions::default() };
    assert_eq!(bridge_of(name, &options), bridge);
    let options = UplinkOptions { tap: Some("berth-lan".to_owned()), ..UplinkOptions::default() };
    assert_eq!(bridge_of(name, &options), None);
}

mod parsers {
    use super::*;

    #[test]
    fn arbitrary_dhcp_server_replies_do_not_panic() {
        let new_exchange = || DhcpExchange::new(mac_of(ADDRESS), 7, None);
        let offer = answer(&new_exchange().request(), DhcpMessageType::Offer, ADDRESS);
        Fuzz::new([offer]).run(|input| {
            let message = dhcp::message(input).ok_or("no answer")?;
            new_exchange().receive(message).ok_or("not for it")
        });
    }
}
