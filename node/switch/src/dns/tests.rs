//! Tests of name resolution, with mock upstream name servers.

use super::*;
use berth_model::network::{Directory, LinkTarget, Neighbour};
use berth_model::{
    ContainerId, EndpointId, HostId, Meta, Network, NetworkId, Nic, Rates, SwitchAddress,
    Timestamp, Trust,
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
    let cable =
        |nics| NicSocketSpec { container: container(9), nics, dns: Vec::new(), ports: Vec::new() };
    let linked =
        ["cache", "web"].map(|alias| (alias.to_owned(), LinkTarget::Container(container(5))));
    let cables = [
        ("front", cable(vec![nic(FRONT, Vec::new())])),
        ("both", cable(vec![nic(FRONT, Vec::new()), nic(BACK, Vec::new())])),
        ("internal", cable(vec![nic(BACK, Vec::new())])),
        ("linked", cable(vec![nic(DEFAULT, linked.into()), nic(FRONT, Vec::new())])),
    ];
    NetworkState {
        cables: cables.map(|(word, cable)| (word.to_owned(), cable)).into(),
        directory,
        way_out: true,
        ..NetworkState::default()
    }
}

fn query(name: &str, kind: RecordType) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message.to_vec().unwrap()
}

/// A DNS server whose forwarded queries always fail.
fn alone() -> Arc<DnsServer> {
    DnsServer::asking(DnsForwarder::new("/no/such/file".into(), 1, Duration::from_millis(1)))
}

async fn ask(
    names: &DnsServer,
    cable: &str,
    name: &str,
    kind: RecordType,
) -> (ResponseCode, Vec<String>) {
    let query = query(name, kind);
    let answer = names.answer(&Arc::new(state()), cable, &query, false).await.expect("an answer");
    assert_eq!(answer[..2], query[..2]);
    let answer = Message::from_vec(&answer).unwrap();
    let data = answer.answers.iter().map(|record| record.data.to_string()).collect();
    (answer.metadata.response_code, data)
}

#[actix_rt::test]
async fn neighbours_are_found_by_name_on_each_network_that_the_container_is_on() {
    let names = alone();
    for (cable, name, expected) in [
        ("front", "db.", &["172.18.1.4"][..]),
        ("front", "DB.", &["172.18.1.4"]),
        ("front", "db.front.", &["172.18.1.4"]),
        ("both", "db.", &["172.18.1.4", "172.18.2.2"]),
        ("both", "db.back.", &["172.18.2.2"]),
        ("linked", "cache.", &["172.18.3.2"]),
        ("linked", "web.", &["172.18.3.2"]),
        ("linked", "web-1.", &["172.18.1.2"]),
    ] {
        let (code, mut found) = ask(&names, cable, name, RecordType::A).await;
        found.sort();
        assert_eq!(code, ResponseCode::NoError, "{cable} {name}");
        assert_eq!(found, expected, "{cable} {name}");
    }
    for (cable, name) in [("front", "secret."), ("front", "db.back."), ("front", "cache.")] {
        let (code, _) = ask(&names, cable, name, RecordType::A).await;
        assert_eq!(code, ResponseCode::ServFail, "{cable} {name}");
    }
}

#[actix_rt::test]
async fn another_address_comes_first_each_time() {
    let names = alone();
    let (_, first) = ask(&names, "front", "web.", RecordType::A).await;
    let (_, second) = ask(&names, "front", "web.", RecordType::A).await;
    assert_eq!(first.len(), 2);
    assert_eq!(first, second.into_iter().rev().collect::<Vec<_>>());
}

#[actix_rt::test]
async fn a_known_name_has_nothing_but_addresses_and_an_address_has_a_name() {
    let names = alone();
    for (name, kind, expected) in [
        ("db.", RecordType::AAAA, &["fd00:1::ac12:104"][..]),
        // The network `back` has no IPv6.
        ("db.back.", RecordType::AAAA, &[]),
        ("db.", RecordType::MX, &[]),
        ("db.front.", RecordType::ANY, &["172.18.1.4", "fd00:1::ac12:104"]),
        ("4.1.18.172.in-addr.arpa.", RecordType::PTR, &["db.Front."]),
    ] {
        let (code, found) = ask(&names, "both", name, kind).await;
        assert_eq!(code, ResponseCode::NoError, "{name} {kind}");
        assert_eq!(found, expected, "{name} {kind}");
    }
    let address: IpAddr = "fd00:1::ac12:104".parse().unwrap();
    let name = Name::from(address).to_string();
    assert_eq!(ask(&names, "front", &name, RecordType::PTR).await.1, ["db.Front."]);
}

#[actix_rt::test]
async fn resolvers_that_ask_for_both_kinds_see_another_address_first_each_time() {
    let names = alone();
    let mut first = Vec::new();
    for _ in 0..2 {
        let (_, found) = ask(&names, "front", "web.", RecordType::A).await;
        ask(&names, "front", "web.", RecordType::AAAA).await;
        first.push(found[0].clone());
    }
    assert_ne!(first[0], first[1]);
}

#[test]
fn a_name_is_found_among_many_and_a_new_state_is_heard_of() {
    let names = alone();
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
        let found = names.index(&before).find(FRONT, &format!("n{number}"));
        assert_eq!(found, [Ipv4Addr::from_bits(Ipv4Addr::new(172, 20, 0, 0).to_bits() + number)]);
    }
    assert!(names.index(&after).find(FRONT, "n7").is_empty());
}

#[actix_rt::test]
async fn whoever_is_only_on_internal_networks_asks_nobody_outside() {
    let (server, names, _resolv_conf) =
        outside("127.0.0.1", berth_node_base::testing::DEADLINE).await;
    let (code, _) = ask(&names, "internal", "example.com.", RecordType::A).await;
    assert_eq!(code, ResponseCode::ServFail);
    let heard = server.into_std().unwrap().recv(&mut [0; 512]);
    assert_eq!(heard.unwrap_err().kind(), std::io::ErrorKind::WouldBlock, "nobody was asked");
}

#[test]
fn servers_that_a_client_names_are_such_as_guests_reach() {
    let mut state = state();
    state.closed = ["10.0.0.1".parse().unwrap()].into();
    let host = SwitchAddress { address: ([192, 0, 2, 1], 7950).into(), key: [0; 32] };
    state.directory.hosts = [(HostId::from_bytes([1; 16]), host)].into();
    let servers = |state: &NetworkState, cable: &NicSocketSpec| {
        visible_names::servers(&NameIndex::new(Arc::new(state.clone())), cable)
    };
    let mut cable = state.cables["front"].clone();
    assert_eq!(servers(&state, &cable), Some(Vec::new()));
    cable.dns = ["169.254.169.254", "10.0.0.1", "192.0.2.1", "::ffff:127.0.0.1"]
        .map(|server| server.parse::<IpAddr>().unwrap())
        .into();
    assert_eq!(servers(&state, &cable), None);
    cable.dns.push("192.0.2.53".parse().unwrap());
    assert_eq!(servers(&state, &cable), Some(vec!["192.0.2.53".parse().unwrap()]));
    state.way_out = false;
    assert_eq!(servers(&state, &cable), None);
}

#[test]
fn servers_that_only_the_guest_reaches_are_not_asked_by_its_host() {
    let index = NameIndex::new(Arc::new(state()));
    let mut cable = index.state.cables["both"].clone();
    let read = |text: &str| -> Vec<IpAddr> {
        text.split_whitespace().map(|server| server.parse().unwrap()).collect()
    };
    for (named, asked) in [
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
        cable.dns = read(named);
        assert_eq!(visible_names::servers(&index, &cable), asked.map(read), "{named}");
    }
}

#[test]
fn whose_trust_level_keeps_it_in_asks_nobody_outside() {
    let index = NameIndex::new(Arc::new(state()));
    let mut cable = index.state.cables["both"].clone();
    for (trust, asks) in Trust::ALL.into_iter().zip([false, true, false, true, true]) {
        cable.nics[0].trust = Some(trust);
        assert_eq!(visible_names::servers(&index, &cable).is_some(), asks, "{trust:?}");
    }
}

#[test]
fn a_link_by_name_leads_to_whoever_has_the_name_on_that_network_now() {
    let mut state = state();
    let links = vec![("store".to_owned(), LinkTarget::Named("DB".to_owned()))];
    let nics = vec![nic(FRONT, links), nic(BACK, Vec::new())];
    let cable = NicSocketSpec { nics, ..state.cables["both"].clone() };
    let found = |state: &NetworkState| -> Vec<Ipv4Addr> {
        let index = NameIndex::new(Arc::new(state.clone()));
        let known = VisibleNames { index: &index, cable: &cable };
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
async fn outside(
    servers: &str,
    patience: Duration,
) -> (UdpSocket, Arc<DnsServer>, tempfile::NamedTempFile) {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines: String = servers.split(' ').map(|server| format!("nameserver {server}\n")).collect();
    std::fs::write(file.path(), lines).unwrap();
    let names = DnsServer::asking(DnsForwarder::new(file.path().into(), port, patience));
    (server, names, file)
}

/// Receives one query. Returns its sender and a response of `192.0.2.80` with a TTL of 60 s.
async fn asked(server: &UdpSocket) -> (std::net::SocketAddr, Message) {
    let mut room = [0; 512];
    let (length, from) = server.recv_from(&mut room).await.unwrap();
    let asked = Message::from_vec(&room[..length]).unwrap();
    let data = RData::A(A(Ipv4Addr::new(192, 0, 2, 80)));
    let record = Record::from_rdata(asked.queries[0].name.clone(), 60, data);
    (from, reply(&asked, ResponseCode::NoError, vec![record]))
}

#[actix_rt::test]
async fn answers_to_other_questions_are_passed_over_and_the_right_one_is_kept() {
    let (server, names, _resolv_conf) =
        outside("127.0.0.1", berth_node_base::testing::DEADLINE).await;
    let lying = actix_rt::spawn(async move {
        let (from, right) = asked(&server).await;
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
        let answer = names.answer(&Arc::new(state()), "front", &query, false).await.unwrap();
        assert_eq!(answer[..2], [number; 2]);
        let answer = Message::from_vec(&answer).unwrap();
        let data = answer.answers.iter().map(|record| record.data.to_string()).collect();
        assert_eq!((answer.metadata.response_code, data), expected);
    }
    lying.await.unwrap();
}

#[actix_rt::test]
async fn a_silent_server_is_passed_over() {
    let (server, names, _resolv_conf) =
        outside("127.0.0.2 127.0.0.1", Duration::from_secs(2)).await;
    let port = server.local_addr().unwrap().port();
    let _silent = UdpSocket::bind(("127.0.0.2", port)).await.unwrap();
    let answering = actix_rt::spawn(async move {
        loop {
            let (from, answer) = asked(&server).await;
            server.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
        }
    });
    let (code, found) = ask(&names, "front", "example.com.", RecordType::A).await;
    assert_eq!((code, &found[..]), (ResponseCode::NoError, &["192.0.2.80".to_owned()][..]));
    answering.abort();
}

#[actix_rt::test]
async fn a_cut_answer_is_asked_for_again_by_tcp() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (server, names, _resolv_conf, listener) = loop {
        // Another test may be using the same port number for TCP.
        let (server, names, file) = outside("127.0.0.1", berth_node_base::testing::DEADLINE).await;
        if let Ok(listener) = tokio::net::TcpListener::bind(server.local_addr().unwrap()).await {
            break (server, names, file, listener);
        }
    };
    let answering = actix_rt::spawn(async move {
        let (from, answer) = asked(&server).await;
        server.send_to(&answer.truncate().to_vec().unwrap(), from).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut question = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut question).await.unwrap();
        let whole = answer.to_vec().unwrap();
        stream.write_u16(whole.len().try_into().unwrap()).await.unwrap();
        stream.write_all(&whole).await.unwrap();
    });
    let (_, found) = ask(&names, "front", "example.com.", RecordType::A).await;
    assert_eq!(found, ["192.0.2.80"]);
    answering.await.unwrap();
}

#[actix_rt::test]
async fn what_is_no_question_gets_no_answer_and_a_damaged_one_is_refused() {
    let (names, state) = (alone(), Arc::new(state()));
    let good = query("db.", RecordType::A);
    let mut answer = good.clone();
    answer[2] |= 0x80;
    for silent in [&[][..], &good[..11], &answer[..]] {
        assert_eq!(names.answer(&state, "front", silent, false).await, None);
    }
    assert_eq!(names.answer(&state, "nobody", &good, false).await, None);
    let refused = names.answer(&state, "front", &good[..good.len() - 1], false).await.unwrap();
    let refused = Message::from_vec(&refused).unwrap();
    assert_eq!(refused.metadata.response_code, ResponseCode::FormErr);
}

#[test]
fn questions_of_any_form_are_read_or_refused() {
    berth_fuzz::Fuzz::new([query("web.front.", RecordType::A)]).run(|input| match read(input) {
        Some(Ok(message)) => Ok(message),
        Some(Err(refusal)) => Err(format!("{:?}", refusal.metadata.response_code)),
        None => Err("silence".to_owned()),
    });
}
