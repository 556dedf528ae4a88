//! Tests of the whole switch, with real sockets and a real disk.

use super::*;
use crate::fabric::services::tests::{backend, directory as service_directory};
use berth_metrics::node::NodeMetrics;
use berth_model::guest::GuestLease;
use berth_model::network::{Nic, Rates, mac_of};
use berth_model::{ContainerId, Generation, NetworkId, Trust};
use berth_wire::envelope::{self, Format};
use berth_wire::hello::Hello;
use futures_util::FutureExt as _;
use std::net::Ipv4Addr;
use tokio::net::UnixDatagram;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

pub fn options(directory: &Path) -> Options {
    Options {
        run_directory: directory.to_owned(),
        state_directory: directory.to_owned(),
        tunnel: None,
        publish_namespace: None,
        container_connections: None,
        container_buffers_mib: None,
        gateway_threads: 0,
        serve_ports_when_drained: false,
        own_ports: own_ports(),
        vxlan: None,
        uplinks: BTreeMap::new(),
    }
}

struct Running {
    stop: oneshot::Sender<()>,
    switch: JoinHandle<Result<(), SwitchError>>,
}

impl Running {
    fn start(directory: &Path) -> Running {
        let (stop, stopped) = oneshot::channel::<()>();
        Running { stop, switch: actix_rt::spawn(run(options(directory), stopped.map(drop))) }
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.switch.await.unwrap().unwrap();
    }
}

async fn with_timeout<T>(waited: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), waited)
        .await
        .expect("the future completes before the timeout")
}

pub async fn connect(directory: &Path) -> ControlLink {
    with_timeout(async {
        loop {
            match ControlLink::connect(&socket(directory), &hello()).await {
                Ok(link) => return link,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    })
    .await
}

/// Sends the change from `before` to `state`, assuming that the switch holds `before` at
/// `generation - 1`.
async fn change(
    link: &mut ControlLink,
    (generation, before): (u64, NetworkState),
    state: NetworkState,
) -> FromSwitch {
    let held = Configuration { generation: Generation(generation - 1), state: before.into() };
    let changes = state.changes_since(&held);
    let [change]: [NetworkStateChange; 1] = changes.try_into().expect("there is one change");
    link.ask(&ToSwitch::Change(Box::new(change))).await.unwrap()
}

async fn configure(link: &mut ControlLink, state: NetworkState) {
    let answer = change(link, (1, NetworkState::default()), state).await;
    assert!(is_kept(&answer, 1), "{answer:?}");
}

fn is_kept(answer: &FromSwitch, expected: u64) -> bool {
    matches!(answer, FromSwitch::Kept { generation, .. } if generation.0 == expected)
}

/// A VM's end of its NIC socket. The socket id is the last byte of the VM's address.
struct Vm {
    socket: UnixDatagram,
    number: u8,
    switch: PathBuf,
}

impl Vm {
    fn plug_in(directory: &Path, number: u8) -> Vm {
        let place = nic_socket_directory(directory);
        std::fs::create_dir_all(&place).unwrap();
        let socket = UnixDatagram::bind(place.join(format!("{number}.vm"))).unwrap();
        Vm { socket, number, switch: place.join(format!("{number}.switch")) }
    }

    fn frame_to(&self, receiver: u8) -> Vec<u8> {
        let (from, to) = (address(self.number), address(receiver));
        let head = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 17, 0, 0];
        let packet = [&head[..], &from.octets(), &to.octets()].concat();
        fabric::framed(&packet, mac_of(from), mac_of(to))
    }

    async fn send_to(&self, receiver: u8) {
        let frame = self.frame_to(receiver);
        with_timeout(self.socket.send_to(&frame, &self.switch)).await.unwrap();
    }

    async fn receive(&self) -> Vec<u8> {
        let mut frame = vec![0; 2000];
        let length = with_timeout(self.socket.recv(&mut frame)).await.unwrap();
        frame.truncate(length);
        frame
    }
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, number)
}

/// A state with one network and one VM for each number.
fn state_with_vms(numbers: &[u8]) -> NetworkState {
    let nic_socket = |number: u8| {
        let nic = Nic {
            network: NetworkId::from_bytes([1; 32]),
            address: address(number),
            fixed: false,
            mac: mac_of(address(number)),
            slot: 0,
            aliases: vec![],
            links: vec![],
            priority: 0,
            found: None,
            rates: Rates::default(),
            trust: None,
        };
        let container = ContainerId::from_bytes([number; 32]);
        (
            number.to_string(),
            NicSocketSpec { container, nics: vec![nic], dns: vec![], ports: vec![] },
        )
    };
    NetworkState { cables: numbers.iter().copied().map(nic_socket).collect(), ..Default::default() }
}

/// A state with one VM, and a service without published ports.
fn state_with_service(backends: &[u8]) -> Arc<NetworkState> {
    let mut services = service_directory(backends.iter().map(|last| backend(*last, 2)));
    services.frontends.values_mut().for_each(|frontend| frontend.ports.clear());
    Arc::new(NetworkState { services: Arc::new(services), ..state_with_vms(&[2]) })
}

#[actix_rt::test]
async fn services_reach_the_switch_and_survive_a_restart_of_switch_and_node() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(nic_socket_directory(directory.path())).unwrap();
    let states = [Arc::default(), state_with_service(&[6, 7]), state_with_service(&[7, 8])];
    for (round, stored) in states.iter().enumerate() {
        let running = Running::start(directory.path());
        drop(connect(directory.path()).await);
        let metrics = NodeMetrics::register(&berth_metrics::Registry::new()).unwrap();
        let (want, wanted) = watch::channel(None);
        let (seen, mut status) = watch::channel(SwitchStatus::default());
        let (_, leases) = mpsc::unbounded_channel();
        let client = run_switch_client(directory.path().to_owned(), wanted, seen, leases, metrics);
        let client = actix_rt::spawn(client);
        let seen = with_timeout(status.wait_for(|seen| seen.uses.is_some())).await.unwrap().clone();
        assert_eq!(seen.uses.as_ref(), Some(stored));
        assert!(seen.introduction.unwrap().has_services);
        if let Some(next) = states.get(round + 1) {
            want.send_replace(Some(Arc::clone(next)));
            with_timeout(status.wait_for(|seen| seen.uses.as_ref() == Some(next))).await.unwrap();
        }
        drop(want);
        with_timeout(client).await.unwrap();
        running.stop().await;
    }
}

#[actix_rt::test]
async fn acknowledged_state_survives_restart_and_skipped_generations_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let states = [state_with_vms(&[]), state_with_vms(&[2]), state_with_vms(&[2, 3])];
    for (generation, pair) in (1..).zip(states.windows(2)) {
        let [before, now] = pair else { panic!("expected a pair of states") };
        let running = Running::start(directory.path());
        let mut link = connect(directory.path()).await;
        let first_response: FromSwitch = link.ask(&ToSwitch::Tell).await.unwrap();
        if *before == NetworkState::default() {
            assert_eq!(first_response, FromSwitch::Holds(Generation(0)));
        } else {
            let FromSwitch::Told(part) = first_response else {
                panic!("the switch must report its stored state")
            };
            let mut held = NetworkState::default();
            held.change(*part);
            assert_eq!(held, *before);
            let end: Option<FromSwitch> = link.receive().await.unwrap();
            assert_eq!(end, Some(FromSwitch::Holds(Generation(generation - 1))));
        }
        for skipped in [1, 2] {
            let step = (generation + skipped, before.clone());
            let other = change(&mut link, step, now.clone()).await;
            assert!(matches!(other, FromSwitch::Refused { .. }), "{other:?}");
        }
        let response = change(&mut link, (generation, before.clone()), now.clone()).await;
        assert!(is_kept(&response, generation), "{response:?}");
        running.stop().await;
    }
}

#[actix_rt::test]
async fn switch_client_sends_desired_network_state_and_reports_applied_state() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(nic_socket_directory(directory.path())).unwrap();
    let metrics = NodeMetrics::register(&berth_metrics::Registry::new()).unwrap();
    let (want, wanted) = watch::channel(None);
    let (seen, mut status) = watch::channel(SwitchStatus::default());
    let (_, lease_requests) = mpsc::unbounded_channel();
    let client = run_switch_client(
        directory.path().to_owned(),
        wanted,
        seen,
        lease_requests,
        metrics.clone(),
    );
    let client = actix_rt::spawn(client);
    let running = Running::start(directory.path());
    with_timeout(status.wait_for(|seen| seen.uses.is_some())).await.unwrap();
    assert_eq!(metrics.switch_generation.get(), 0, "no state has been requested yet");
    for (generation, numbers) in [(1, vec![2]), (2, vec![2, 3])] {
        let state = Arc::new(state_with_vms(&numbers));
        want.send_replace(Some(Arc::clone(&state)));
        with_timeout(status.wait_for(|seen| seen.uses.as_ref() == Some(&state))).await.unwrap();
        assert_eq!(metrics.switch_generation.get(), generation);
    }
    drop(want);
    with_timeout(client).await.unwrap();
    running.stop().await;
}

#[actix_rt::test]
async fn client_gets_dhcp_lease_from_older_switch_and_sends_it_no_services() {
    let directory = tempfile::tempdir().unwrap();
    let listener = control::bind(&socket(directory.path())).await.unwrap();
    let metrics = NodeMetrics::register(&berth_metrics::Registry::new()).unwrap();
    let (_want, wanted) = watch::channel(Some(state_with_service(&[6])));
    let (lease_sender, lease_requests) = mpsc::unbounded_channel();
    let seen = watch::Sender::new(SwitchStatus::default());
    let client =
        run_switch_client(directory.path().to_owned(), wanted, seen, lease_requests, metrics);
    let (answer, leased) = oneshot::channel();
    lease_sender.send(LeaseRequest { word: "2".to_owned(), slot: 1, answer }).ok().unwrap();
    let lease = GuestLease { server: address(1), seconds: 60 };
    let switch = async {
        let older = Hello { protocol_max: 2, ..hello() };
        let mut link = loop {
            let (stream, _) = listener.accept().await.unwrap();
            if let Ok(link) = ControlLink::open(stream, &older).await {
                break link;
            }
        };
        let mut polls = 0;
        while let Some(message) = link.receive::<ToSwitch>().await.unwrap() {
            let answer = match message {
                ToSwitch::Tell => FromSwitch::Holds(Generation(0)),
                ToSwitch::Introduce => FromSwitch::Reached(SwitchInfo::default()),
                ToSwitch::Count | ToSwitch::Change(_) => {
                    FromSwitch::Kept { generation: Generation(0), counts: Counts::default() }
                }
                ToSwitch::ListServices
                | ToSwitch::ChangeServices(_)
                | ToSwitch::Release
                | ToSwitch::Resume => {
                    panic!("protocol version 2 has no {message:?}")
                }
                ToSwitch::Lease { word, slot } => {
                    assert_eq!((word.as_str(), slot), ("2", 1));
                    polls += 1;
                    match polls {
                        3 => FromSwitch::Leased { address: address(2), lease },
                        _ => FromSwitch::Refused { reason: "not yet".to_owned() },
                    }
                }
            };
            link.send(&answer).await.unwrap();
        }
    };
    tokio::select! {
        () = client => panic!("the switch client exited"),
        () = switch => panic!("the node closed its link to the switch"),
        leased = with_timeout(leased) => assert_eq!(leased, Ok((address(2), lease))),
    }
}

#[actix_rt::test]
async fn restarted_switch_serves_existing_nic_sockets() {
    let directory = tempfile::tempdir().unwrap();
    let [one, other] = [2, 3].map(|number| Vm::plug_in(directory.path(), number));
    for round in 0..2 {
        let running = Running::start(directory.path());
        let mut link = connect(directory.path()).await;
        if round == 0 {
            configure(&mut link, state_with_vms(&[2, 3])).await;
        }
        one.send_to(3).await;
        assert_eq!(other.receive().await, one.frame_to(3));
        running.stop().await;
    }
}

#[actix_rt::test]
async fn nic_socket_accepts_frames_only_from_its_own_vm() {
    let directory = tempfile::tempdir().unwrap();
    let running = Running::start(directory.path());
    let [one, mut other, third] = [2, 3, 4].map(|number| Vm::plug_in(directory.path(), number));
    let mut link = connect(directory.path()).await;
    configure(&mut link, state_with_vms(&[2, 3, 4])).await;
    // Make the second VM spoof the first VM's address and send to the first VM's NIC socket.
    (other.number, other.switch) = (one.number, one.switch.clone());
    other.send_to(4).await;
    one.send_to(4).await;
    assert_eq!(third.receive().await, one.frame_to(4));
    let FromSwitch::Kept { counts, .. } = link.ask(&ToSwitch::Count).await.unwrap() else {
        panic!("expected a response with counters");
    };
    assert_eq!((counts.frames["cable"], counts.dropped["unplugged"]), (1, 1));
    running.stop().await;
}

#[actix_rt::test]
async fn stalled_vm_loses_only_its_own_frames() {
    let directory = tempfile::tempdir().unwrap();
    let running = Running::start(directory.path());
    let [one, _stuck, third] = [2, 3, 4].map(|number| Vm::plug_in(directory.path(), number));
    let mut link = connect(directory.path()).await;
    configure(&mut link, state_with_vms(&[2, 3, 4])).await;
    for _ in 0..3000 {
        one.send_to(3).await;
    }
    one.send_to(4).await;
    assert_eq!(third.receive().await, one.frame_to(4));
    let FromSwitch::Kept { counts, .. } = link.ask(&ToSwitch::Count).await.unwrap() else {
        panic!("expected a response with counters");
    };
    assert!(counts.dropped["full"] > 0, "{counts:?}");
    running.stop().await;
}

#[actix_rt::test]
async fn rate_limited_nic_delays_frames_without_loss() {
    let directory = tempfile::tempdir().unwrap();
    let running = Running::start(directory.path());
    let [one, other] = [2, 3].map(|number| Vm::plug_in(directory.path(), number));
    let mut link = connect(directory.path()).await;
    let mut state = state_with_vms(&[2, 3]);
    for (word, rates) in
        [("2", Rates { out: 40_000, into: 0 }), ("3", Rates { out: 0, into: 40_000 })]
    {
        state.cables.get_mut(word).unwrap().nics[0].rates = rates;
    }
    configure(&mut link, state).await;
    let sending = async {
        for _ in 0..100 {
            one.send_to(3).await;
        }
    };
    let receiving = async {
        for _ in 0..100 {
            assert_eq!(other.receive().await, one.frame_to(3));
        }
    };
    tokio::join!(sending, receiving);
    running.stop().await;
}

#[actix_rt::test]
async fn trust_levels_are_enforced_at_sender_and_receiver() {
    let directory = tempfile::tempdir().unwrap();
    let running = Running::start(directory.path());
    let [one, closed, third] = [2, 3, 4].map(|number| Vm::plug_in(directory.path(), number));
    let mut link = connect(directory.path()).await;
    let mut state = state_with_vms(&[2, 3, 4]);
    state.cables.get_mut("3").unwrap().nics[0].trust = Some(Trust::Closed);
    configure(&mut link, state).await;
    one.send_to(3).await;
    closed.send_to(4).await;
    one.send_to(4).await;
    assert_eq!(third.receive().await, one.frame_to(4));
    let counts = with_timeout(async {
        loop {
            let answer = link.ask(&ToSwitch::Count).await.unwrap();
            let FromSwitch::Kept { counts, .. } = answer else {
                panic!("expected a response with counters")
            };
            if counts.dropped["trust"] == 2 {
                return counts;
            }
        }
    });
    assert_eq!(counts.await.frames["cable"], 1);
    running.stop().await;
}

#[test]
fn tunnel_must_have_reachable_address_and_vxlan_requires_tunnel() {
    let check = |tunnel: &str| {
        let tunnel = Some(tunnel.parse().unwrap());
        let options = Options { tunnel, ..options(Path::new("/run")) };
        options.validate().map_err(|error| error.to_string())
    };
    assert_eq!(check("192.0.2.1:7150"), Ok(()));
    assert!(check("0.0.0.0:7150").unwrap_err().contains("`tunnel`"));
    let alone = Options { vxlan: Some(7151), ..options(Path::new("/run")) };
    assert!(alone.validate().unwrap_err().to_string().contains("`vxlan`"));
}

#[test]
fn uplink_needs_exactly_one_valid_bridge_or_tap() {
    let check = |bridge: Option<&str>, tap: Option<&str>| {
        let named = |name: Option<&str>| name.map(str::to_owned);
        let uplink = UplinkOptions { bridge: named(bridge), interface: None, tap: named(tap) };
        let uplinks = [("lan".to_owned(), uplink)].into();
        Options { uplinks, ..options(Path::new("/run")) }.validate().is_ok()
    };
    assert!(check(Some("br0"), None));
    assert!(check(None, Some("berth-lan")));
    for (bridge, tap) in
        [(None, None), (Some("br0"), Some("berth-lan")), (Some("a/b"), None), (Some(""), None)]
    {
        assert!(!check(bridge, tap), "{bridge:?} {tap:?}");
    }
    assert!(!check(Some("sixteen-letters-"), None));
}

#[test]
fn version_1_state_file_loads_as_empty_state() {
    let directory = tempfile::tempdir().unwrap();
    // The payload of a version 1 file is only the generation (3), because that version's network
    // state has no fields.
    let sealed = envelope::seal(Format(0x4e03), 1, &[3]);
    std::fs::write(directory.path().join("network"), sealed).unwrap();
    let state_file = SwitchStateFile::load(directory.path()).unwrap();
    assert_eq!(state_file.current(), Configuration::default());
}

#[test]
fn version_2_state_file_loads_without_services() {
    let directory = tempfile::tempdir().unwrap();
    // Generation 3, no NIC sockets, an empty directory, no closed addresses, egress allowed, the
    // node's port 22, and no closed subnets.
    let sealed = envelope::seal(Format(0x4e03), 2, &[3, 0, 0, 0, 0, 0, 0, 0, 1, 1, 22, 0]);
    std::fs::write(directory.path().join("network"), sealed).unwrap();
    let state = NetworkState { way_out: true, own_ports: [22].into(), ..NetworkState::default() };
    let expected = Configuration { generation: Generation(3), state: Arc::new(state) };
    assert_eq!(SwitchStateFile::load(directory.path()).unwrap().current(), expected);
}

#[test]
fn damaged_state_file_fails_to_load_and_error_names_path() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("network"), b"damaged").unwrap();
    let (path, _) = SwitchStateFile::load(directory.path()).err().unwrap();
    assert!(path.ends_with("network"));
}
