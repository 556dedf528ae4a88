//! Tests of name resolution, with mock upstream name servers.

use super::*;
use berth_model::network::{Directory, LinkTarget, Neighbour};
use berth_model::service::{Backend, BackendNic, Frontend, ServiceDirectory, VirtualAddress};
use berth_model::{
    ContainerId, EndpointId, HostId, Meta, Network, NetworkId, Nic, Rates, ServiceId,
    SwitchAddress, Timestamp, Trust,
};
use hickory_proto::op::Query;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use tokio::net::UdpSocket;

const FRONT: NetworkId = NetworkId::from_bytes([1; 32]);
const BACK: NetworkId = NetworkId::from_bytes([2; 32]);
const DEFAULT: NetworkId = NetworkId::from_bytes([3; 32]);
const HIDDEN: NetworkId = NetworkId::from_bytes([4; 32]);

fn container(number: u8) -> ContainerId {
    ContainerId::from_bytes([number; 32])
}

fn network(id: NetworkId, name: &str, third: u8) -> Network {
    let subnet = format!("172.18.{third}.0/24").parse().unwrap();
    Network {
        id,
        name: name.to_owned(),
        subnet,
        gateway: Ipv4Addr::new(172, 18, third, 1),
        range: subnet,
        reserved: BTreeMap::new(),
        internal: id == BACK,
        mtu: 1400,
        planned: false,
        options: BTreeMap::new(),
        meta: Meta {
            endpoint: EndpointId::SYSTEM,
            created: 0,
            modified: 0,
            created_at: Timestamp(0),
            labels: BTreeMap::new(),
        },
        number: third.into(),
        trust: Trust::Open,
        subnet6: (id == FRONT).then(|| "fd00:1::/64".parse().unwrap()),
        outer: None,
    }
}

fn nic(network: NetworkId, links: Vec<(String, LinkTarget)>) -> Nic {
    Nic {
        network,
        address: Ipv4Addr::new(172, 18, 0, 9),
        fixed: false,
        mac: [2; 6],
        slot: 0,
        aliases: Vec::new(),
        links,
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: None,
    }
}

/// A network state with two `web` containers and `db` on `front`, another `db` on `back`, an
/// unnamed container on the default network, and `secret` alone on `hidden`.
fn state() -> NetworkState {
    let at = SwitchAddress { address: ([127, 0, 0, 1], 7950).into(), key: [0; 32] };
    let neighbour = |number: u8, names: &[&str]| Neighbour {
        container: container(number),
        mac: [number; 6],
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        at,
    };
    let networks = [
        network(FRONT, "Front", 1),
        network(BACK, "back", 2),
        network(DEFAULT, "bridge", 3),
        network(HIDDEN, "hidden", 4),
    ];
    let directory = Directory {
        networks: networks.into_iter().map(|network| (network.id, network)).collect(),
        neighbours: [
            ((FRONT, Ipv4Addr::new(172, 18, 1, 2)), neighbour(1, &["web-1", "web"])),
            ((FRONT, Ipv4Addr::new(172, 18, 1, 3)), neighbour(2, &["web-2", "web"])),
            ((FRONT, Ipv4Addr::new(172, 18, 1, 4)), neighbour(3, &["db"])),
            ((BACK, Ipv4Addr::new(172, 18, 2, 2)), neighbour(4, &["db"])),
            ((DEFAULT, Ipv4Addr::new(172, 18, 3, 2)), neighbour(5, &[])),
            ((HIDDEN, Ipv4Addr::new(172, 18, 4, 2)), neighbour(6, &["secret"])),
        ]
        .into(),
        ..Directory::default()
    };
    let nic_socket =
        |nics| NicSocketSpec { container: container(9), nics, dns: Vec::new(), ports: Vec::new() };
    let linked =
        ["cache", "web"].map(|alias| (alias.to_owned(), LinkTarget::Container(container(5))));
    let nic_sockets = [
        ("front", nic_socket(vec![nic(FRONT, Vec::new())])),
        ("both", nic_socket(vec![nic(FRONT, Vec::new()), nic(BACK, Vec::new())])),
        ("internal", nic_socket(vec![nic(BACK, Vec::new())])),
        ("linked", nic_socket(vec![nic(DEFAULT, linked.into()), nic(FRONT, Vec::new())])),
    ];
    NetworkState {
        cables: nic_sockets
            .map(|(socket_id, nic_socket)| (socket_id.to_owned(), nic_socket))
            .into(),
        directory,
        services: Arc::new(services(at)),
        way_out: true,
        ..NetworkState::default()
    }
}

/// Services on `front`: `api` has a virtual IP and the alias `web-2`, `pool` has only a suspect
/// backend, and `idle` has none.
fn services(at: SwitchAddress) -> ServiceDirectory {
    let (front, address) = (network(FRONT, "Front", 1), |last: u8| Ipv4Addr::new(172, 18, 1, last));
    let mut services = ServiceDirectory::default();
    for (number, names, virtual_ip, backends) in [
        (1, vec!["api", "web-2"], Some(address(100)), vec![(10, false), (11, false), (12, true)]),
        (2, vec!["pool"], None, vec![(20, true)]),
        (3, vec!["idle"], None, vec![]),
    ] {
        let id = ServiceId::from_bytes([number; 32]);
        let names = names.into_iter().map(str::to_owned).collect();
        let addresses = vec![VirtualAddress { network: FRONT, address: virtual_ip, names }];
        services.frontends.insert(id, Frontend { addresses, ..Frontend::default() });
        for (last, is_suspect) in backends {
            let (subnet, gateway, address) = (front.subnet, front.gateway, address(last));
            let nics = vec![BackendNic { network: FRONT, subnet, gateway, address, mac: [2; 6] }];
            services.backends.insert((id, container(last)), Backend { at, nics, is_suspect });
        }
    }
    services
}

fn query(name: &str, kind: RecordType) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message.to_vec().unwrap()
}

/// A DNS server whose forwarded queries always fail.
fn server_without_upstream() -> Arc<DnsServer> {
    DnsServer::with_forwarder(DnsForwarder::new(
        "/no/such/file".into(),
        1,
        Duration::from_millis(1),
    ))
}

async fn ask(
    dns: &DnsServer,
    nic_socket: &str,
    name: &str,
    kind: RecordType,
) -> (ResponseCode, Vec<String>) {
    let query = query(name, kind);
    let answer =
        dns.answer(&Arc::new(state()), nic_socket, &query, false).await.expect("an answer");
    assert_eq!(answer[..2], query[..2]);
    let answer = Message::from_vec(&answer).unwrap();
    let data = answer.answers.iter().map(|record| record.data.to_string()).collect();
    (answer.metadata.response_code, data)
}

#[actix_rt::test]
async fn neighbour_names_resolve_only_on_attached_networks() {
    let dns = server_without_upstream();
    for (nic_socket, name, expected) in [
        ("front", "db.", &["172.18.1.4"][..]),
        ("front", "DB.", &["172.18.1.4"]),
        ("front", "db.front.", &["172.18.1.4"]),
        ("both", "db.", &["172.18.1.4", "172.18.2.2"]),
        ("both", "db.back.", &["172.18.2.2"]),
        ("linked", "cache.", &["172.18.3.2"]),
        ("linked", "web.", &["172.18.3.2"]),
        ("linked", "web-1.", &["172.18.1.2"]),
    ] {
        let (code, mut found) = ask(&dns, nic_socket, name, RecordType::A).await;
        found.sort();
        assert_eq!(code, ResponseCode::NoError, "{nic_socket} {name}");
        assert_eq!(found, expected, "{nic_socket} {name}");
    }
    for (nic_socket, name) in [("front", "secret."), ("front", "db.back."), ("front", "cache.")] {
        let (code, _) = ask(&dns, nic_socket, name, RecordType::A).await;
        assert_eq!(code, ResponseCode::ServFail, "{nic_socket} {name}");
    }
}

#[actix_rt::test]
async fn service_names_resolve_to_virtual_ip_or_backends_on_their_networks() {
    let dns = server_without_upstream();
    for (name, kind, expected) in [
        ("api.", RecordType::A, &["172.18.1.100"][..]),
        ("API.front.", RecordType::A, &["172.18.1.100"]),
        ("api.", RecordType::AAAA, &[]),
        // A container has this name too.
        ("web-2.", RecordType::A, &["172.18.1.100"]),
        ("tasks.api.", RecordType::A, &["172.18.1.10", "172.18.1.11"]),
        ("pool.", RecordType::A, &["172.18.1.20"]),
        ("idle.", RecordType::A, &[]),
        ("tasks.idle.front.", RecordType::A, &[]),
        ("100.1.18.172.in-addr.arpa.", RecordType::PTR, &["api.Front."]),
    ] {
        let (code, mut found) = ask(&dns, "front", name, kind).await;
        found.sort();
        assert_eq!(code, ResponseCode::NoError, "{name} {kind}");
        assert_eq!(found, expected, "{name} {kind}");
        assert_eq!(ask(&dns, "internal", name, kind).await.0, ResponseCode::ServFail, "{name}");
    }
}

#[actix_rt::test]
async fn order_of_returned_addresses_rotates_between_queries() {
    let dns = server_without_upstream();
    let (_, first) = ask(&dns, "front", "web.", RecordType::A).await;
    let (_, second) = ask(&dns, "front", "web.", RecordType::A).await;
    assert_eq!(first.len(), 2);
    assert_eq!(first, second.into_iter().rev().collect::<Vec<_>>());
}

#[actix_rt::test]
async fn neighbours_have_only_address_and_ptr_records() {
    let dns = server_without_upstream();
    for (name, kind, expected) in [
        ("db.", RecordType::AAAA, &["fd00:1::ac12:104"][..]),
        // The network `back` has no IPv6.
        ("db.back.", RecordType::AAAA, &[]),
        ("db.", RecordType::MX, &[]),
        ("db.front.", RecordType::ANY, &["172.18.1.4", "fd00:1::ac12:104"]),
        ("4.1.18.172.in-addr.arpa.", RecordType::PTR, &["db.Front."]),
    ] {
        let (code, found) = ask(&dns, "both", name, kind).await;
        assert_eq!(code, ResponseCode::NoError, "{name} {kind}");
        assert_eq!(found, expected, "{name} {kind}");
    }
    let address: IpAddr = "fd00:1::ac12:104".parse().unwrap();
    let name = Name::from(address).to_string();
    assert_eq!(ask(&dns, "front", &name, RecordType::PTR).await.1, ["db.Front."]);
}

#[actix_rt::test]
async fn addresses_rotate_with_paired_a_and_aaaa_queries() {
    let dns = server_without_upstream();
    let mut first = Vec::new();
    for _ in 0..2 {
        let (_, found) = ask(&dns, "front", "web.", RecordType::A).await;
        ask(&dns, "front", "web.", RecordType::AAAA).await;
        first.push(found[0].clone());
    }
    assert_ne!(first[0], first[1]);
}

#[test]
fn name_index_scales_and_is_rebuilt_for_new_state() {
    let dns = server_without_upstream();
    let mut state = state();
    let web = state.directory.neighbours[&(FRONT, Ipv4Addr::new(172, 18, 1, 2))].clone();
    for number in 0..50_000_u32 {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(172, 20, 0, 0).to_bits() + number);
        let neighbour = Neighbour { names: vec![format!("n{number}")], ..web.clone() };
        state.directory.neighbours.insert((FRONT, address), neighbour);
    }
    let before = Arc::new(state.clone());
    state.directory.neighbours.clear();
    let after = Arc::new(state);
    // With a linear search per query, this loop would take minutes.
    for number in 0..50_000_u32 {
        let found = dns.index(&before).find(FRONT, &format!("n{number}"));
        assert_eq!(found, [Ipv4Addr::from_bits(Ipv4Addr::new(172, 20, 0, 0).to_bits() + number)]);
    }
    assert!(dns.index(&after).find(FRONT, "n7").is_empty());
}

#[actix_rt::test]
async fn queries_from_internal_networks_are_not_forwarded() {
    let (server, dns, _resolv_conf) =
        server_with_upstream("127.0.0.1", berth_node_base::testing::DEADLINE).await;
    let (code, _) = ask(&dns, "internal", "example.com.", RecordType::A).await;
    assert_eq!(code, ResponseCode::ServFail);
    let received = server.into_std().unwrap().recv(&mut [0; 512]);
    assert_eq!(
        received.unwrap_err().kind(),
        std::io::ErrorKind::WouldBlock,
        "no query was sent upstream"
    );
}

#[test]
fn custom_name_servers_must_pass_egress_policy() {
    let mut state = state();
    state.closed = ["10.0.0.1".parse().unwrap()].into();
    let host = SwitchAddress { address: ([192, 0, 2, 1], 7950).into(), key: [0; 32] };
    state.directory.hosts = [(HostId::from_bytes([1; 16]), host)].into();
    let servers = |state: &NetworkState, nic_socket: &NicSocketSpec| {
        visible_names::servers(&NameIndex::new(Arc::new(state.clone())), nic_socket)
    };
    let mut nic_socket = state.cables["front"].clone();
    assert_eq!(servers(&state, &nic_socket), Some(Vec::new()));
    nic_socket.dns = ["169.254.169.254", "10.0.0.1", "192.0.2.1", "::ffff:127.0.0.1"]
        .map(|server| server.parse::<IpAddr>().unwrap())
        .into();
    assert_eq!(servers(&state, &nic_socket), None);
    nic_socket.dns.push("192.0.2.53".parse().unwrap());
    assert_eq!(servers(&state, &nic_socket), Some(vec!["192.0.2.53".parse().unwrap()]));
    state.way_out = false;
    assert_eq!(servers(&state, &nic_socket), None);
}

#[test]
fn host_skips_name_servers_reachable_only_by_guest() {
    let index = NameIndex::new(Arc::new(state()));
    let mut nic_socket = index.state.cables["both"].clone();
    let read = |text: &str| -> Vec<IpAddr> {
        text.split_whitespace().map(|server| server.parse().unwrap()).collect()
    };
    for (named, expected) in [
        ("172.18.1.4", None),
        ("172.18.2.2", None),
        ("fd00:1::ac12:104", None),
        ("127.0.0.1", None),
        ("172.18.1.4 192.0.2.53", None),
        ("192.0.2.53 172.18.1.4 192.0.2.54", Some("192.0.2.53")),
        // Both addresses belong to the gateway.
        ("172.18.1.1 fd00:1::ac12:101", Some("")),
        ("127.0.0.11 192.0.2.53", Some("192.0.2.53")),
    ] {
        nic_socket.dns = read(named);
        assert_eq!(visible_names::servers(&index, &nic_socket), expected.map(read), "{named}");
    }
}

#[test]
fn trust_levels_without_egress_disable_dns_forwarding() {
    let index = NameIndex::new(Arc::new(state()));
    let mut nic_socket = index.state.cables["both"].clone();
    for (trust, forwards) in Trust::ALL.into_iter().zip([false, true, false, true, true]) {
        nic_socket.nics[0].trust = Some(trust);
        assert_eq!(visible_names::servers(&index, &nic_socket).is_some(), forwards, "{trust:?}");
    }
}

#[test]
fn link_alias_resolves_to_container_that_currently_has_target_name() {
    let mut state = state();
    let links = vec![("store".to_owned(), LinkTarget::Named("DB".to_owned()))];
    let nics = vec![nic(FRONT, links), nic(BACK, Vec::new())];
    let nic_socket = NicSocketSpec { nics, ..state.cables["both"].clone() };
    let found = |state: &NetworkState| -> Vec<Ipv4Addr> {
        let index = NameIndex::new(Arc::new(state.clone()));
        let known = VisibleNames { index: &index, nic_socket: &nic_socket };
        known.addresses("store").iter().map(|addresses| addresses.ipv4).collect()
    };
    let [first, second] = [4, 7].map(|last| Ipv4Addr::new(172, 18, 1, last));
    assert_eq!(found(&state), [first]);
    let gone = state.directory.neighbours.remove(&(FRONT, first)).unwrap();
    assert!(found(&state).is_empty());
    let successor = Neighbour { container: container(7), ..gone };
    state.directory.neighbours.insert((FRONT, second), successor);
    assert_eq!(found(&state), [second]);
}

/// Binds a mock upstream socket on 127.0.0.1, and creates a DNS server that forwards to `servers`
/// on that socket's port.
async fn server_with_upstream(
    servers: &str,
    timeout: Duration,
) -> (UdpSocket, Arc<DnsServer>, tempfile::NamedTempFile) {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines: String = servers.split(' ').map(|server| format!("nameserver {server}\n")).collect();
    std::fs::write(file.path(), lines).unwrap();
    let dns = DnsServer::with_forwarder(DnsForwarder::new(file.path().into(), port, timeout));
    (server, dns, file)
}

/// Receives one query. Returns its sender and a response of `192.0.2.80` with a TTL of 60 s.
async fn receive_query(server: &UdpSocket) -> (std::net::SocketAddr, Message) {
    let mut buffer = [0; 512];
    let (length, from) = server.recv_from(&mut buffer).await.unwrap();
    let query = Message::from_vec(&buffer[..length]).unwrap();
    let data = RData::A(A(Ipv4Addr::new(192, 0, 2, 80)));
    let record = Record::from_rdata(query.queries[0].name.clone(), 60, data);
    (from, reply(&query, ResponseCode::NoError, vec![record]))
}

#[actix_rt::test]
async fn mismatched_responses_are_ignored_and_matching_response_is_cached() {
    let (server, dns, _resolv_conf) =
        server_with_upstream("127.0.0.1", berth_node_base::testing::DEADLINE).await;
    let upstream = actix_rt::spawn(async move {
        let (from, right) = receive_query(&server).await;
        let mut other_number = right.clone();
        other_number.metadata.id ^= 1;
        other_number.answers.clear();
        let mut other_name = right.clone();
        other_name.queries[0].name = Name::from_ascii("example.org.").unwrap();
        other_name.answers.clear();
        for message in [other_number, other_name, right] {
            server.send_to(&message.to_vec().unwrap(), from).await.unwrap();
        }
    });
    let expected = (ResponseCode::NoError, vec!["192.0.2.80".to_owned()]);
    let query = query("example.com.", RecordType::A);
    for number in [1, 2] {
        // The upstream server responds only once, so the second answer must come from the cache.
        let mut query = query.clone();
        query[..2].copy_from_slice(&[number; 2]);
        let answer = dns.answer(&Arc::new(state()), "front", &query, false).await.unwrap();
        assert_eq!(answer[..2], [number; 2]);
        let answer = Message::from_vec(&answer).unwrap();
        let data = answer.answers.iter().map(|record| record.data.to_string()).collect();
        assert_eq!((answer.metadata.response_code, data), expected);
    }
    upstream.await.unwrap();
}

#[actix_rt::test]
async fn unresponsive_name_server_is_skipped() {
    let (server, dns, _resolv_conf) =
        server_with_upstream("127.0.0.2 127.0.0.1", Duration::from_secs(2)).await;
    let port = server.local_addr().unwrap().port();
    let _silent = UdpSocket::bind(("127.0.0.2", port)).await.unwrap();
    let answering = actix_rt::spawn(async move {
        loop {
            let (from, answer) = receive_query(&server).await;
            server.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
        }
    });
    let (code, found) = ask(&dns, "front", "example.com.", RecordType::A).await;
    assert_eq!((code, &found[..]), (ResponseCode::NoError, &["192.0.2.80".to_owned()][..]));
    answering.abort();
}

#[actix_rt::test]
async fn truncated_response_is_retried_over_tcp() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (server, dns, _resolv_conf, listener) = loop {
        // Retry until the mock server's UDP port number is also free for TCP, where another test
        // may be using it.
        let (server, dns, file) =
            server_with_upstream("127.0.0.1", berth_node_base::testing::DEADLINE).await;
        if let Ok(listener) = tokio::net::TcpListener::bind(server.local_addr().unwrap()).await {
            break (server, dns, file, listener);
        }
    };
    let answering = actix_rt::spawn(async move {
        let (from, answer) = receive_query(&server).await;
        server.send_to(&answer.truncate().to_vec().unwrap(), from).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut question = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut question).await.unwrap();
        let complete = answer.to_vec().unwrap();
        stream.write_u16(complete.len().try_into().unwrap()).await.unwrap();
        stream.write_all(&complete).await.unwrap();
    });
    let (_, found) = ask(&dns, "front", "example.com.", RecordType::A).await;
    assert_eq!(found, ["192.0.2.80"]);
    answering.await.unwrap();
}

#[actix_rt::test]
async fn non_queries_are_ignored_and_malformed_queries_get_formerr() {
    let (dns, state) = (server_without_upstream(), Arc::new(state()));
    let good = query("db.", RecordType::A);
    let mut answer = good.clone();
    answer[2] |= 0x80;
    for silent in [&[][..], &good[..11], &answer[..]] {
        assert_eq!(dns.answer(&state, "front", silent, false).await, None);
    }
    assert_eq!(dns.answer(&state, "nobody", &good, false).await, None);
    let refused = dns.answer(&state, "front", &good[..good.len() - 1], false).await.unwrap();
    let refused = Message::from_vec(&refused).unwrap();
    assert_eq!(refused.metadata.response_code, ResponseCode::FormErr);
}

#[test]
fn arbitrary_queries_are_parsed_or_rejected() {
    berth_fuzz::Fuzz::new([query("web.front.", RecordType::A)]).run(|input| {
        match parse_query(input) {
            Some(Ok(message)) => Ok(message),
            Some(Err(refusal)) => Err(format!("{:?}", refusal.metadata.response_code)),
            None => Err("silence".to_owned()),
        }
    });
}
