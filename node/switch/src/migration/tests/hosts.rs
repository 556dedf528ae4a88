//! Whole switches, connected by tunnels on loopback. The test acts as their nodes and VMs.

use crate::kernel::tests::{address, network, next, nic};
use crate::*;
use berth_model::network::{Neighbour, SwitchAddress, mac_of};
use berth_model::{ContainerId, HostId};
use berth_node_base::tap::Trunk;
use berth_node_base::testing::DEADLINE;
use tokio::net::UnixDatagram;

pub const NETWORK: u8 = 7;
/// Offset of the byte that numbers a test frame.
const NUMBER: usize = 14 + 20;

pub struct Host {
    pub id: HostId,
    pub at: SwitchAddress,
    /// The state that [`Host::apply`] sends.
    pub state: NetworkState,
    uses_taps: bool,
    applied: Configuration,
    link: ControlLink,
    directory: tempfile::TempDir,
    _switch: Task,
}

/// The hypervisor's end of the NIC of the VM with the address 10.0.0.`number`.
pub struct Vm {
    pub socket_id: String,
    number: u8,
    end: VmEnd,
}

enum VmEnd {
    Socket(UnixDatagram, PathBuf),
    Tap(Trunk),
}

impl Host {
    /// Only one host in a network namespace can use taps.
    pub async fn start(number: u8, uses_taps: bool) -> Host {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(nic_socket_directory(directory.path())).unwrap();
        let tunnel = Some(([127, 0, 0, 1], 0).into());
        let options = Options { tunnel, ..tests::options(directory.path()) };
        let switch = Task::spawn(async { run(options, std::future::pending()).await.unwrap() });
        let mut link = tests::connect(directory.path()).await;
        let FromSwitch::Reached(info) = link.ask(&ToSwitch::Introduce).await.unwrap() else {
            panic!("expected the switch's address");
        };
        let (id, at) = (HostId::from_bytes([number; 16]), info.switch.unwrap());
        let (state, applied) = Default::default();
        Host { id, at, state, uses_taps, applied, link, directory, _switch: switch }
    }

    pub fn run_directory(&self) -> &Path {
        self.directory.path()
    }

    /// Creates a VM without plugging it in.
    pub fn launch(&self, number: u8) -> Vm {
        let socket_id = berth_node_base::randomness::word();
        let path =
            |end| nic_socket_directory(self.run_directory()).join(format!("{socket_id}.{end}"));
        let end = if self.uses_taps {
            VmEnd::Tap(Trunk::open(&tap_name(&socket_id)).unwrap())
        } else {
            VmEnd::Socket(UnixDatagram::bind(path("vm")).unwrap(), path("switch"))
        };
        Vm { socket_id, number, end }
    }

    pub fn plug(&mut self, vm: &Vm) {
        self.state.cables.insert(vm.socket_id.clone(), vm.spec());
    }

    /// Places the VM with this number, and its published ports, in the directory.
    pub fn place(&mut self, number: u8, at: SwitchAddress) {
        let (network, directory) = (network(NETWORK, None), &mut self.state.directory);
        let (container, mac) = (ContainerId::from_bytes([!number; 32]), mac_of(address(number)));
        let neighbour = Neighbour { container, mac, names: vec![], at };
        directory.neighbours.insert((network.id, address(number)), neighbour);
        directory.networks.insert(network.id, network);
        directory.ports.values_mut().filter(|port| port.mac == mac).for_each(|port| port.at = at);
    }

    pub async fn apply(&mut self) {
        for change in self.state.changes_since(&self.applied) {
            self.applied.generation = change.generation;
            let response = self.link.ask(&ToSwitch::Change(Box::new(change))).await.unwrap();
            assert!(matches!(response, FromSwitch::Kept { .. }), "{response:?}");
        }
        self.applied.state = Arc::new(self.state.clone());
    }

    pub async fn dropped(&mut self, reason: &str) -> u64 {
        let FromSwitch::Kept { counts, .. } = self.link.ask(&ToSwitch::Count).await.unwrap() else {
            panic!("expected a response with counters");
        };
        counts.dropped[reason]
    }

    /// Repeats `send` until the switch drops one more frame for `reason`.
    pub async fn until_dropped(&mut self, reason: &str, send: impl AsyncFn()) {
        let before = self.dropped(reason).await;
        let mut clock = tokio::time::interval(Duration::from_millis(20));
        let repeat = async {
            while self.dropped(reason).await == before {
                send().await;
                clock.tick().await;
            }
        };
        tokio::time::timeout(DEADLINE, repeat).await.expect("the switch drops a frame");
    }
}

impl Vm {
    pub fn spec(&self) -> NicSocketSpec {
        let container = ContainerId::from_bytes([!self.number; 32]);
        let nics = vec![nic(NETWORK, self.number, 0)];
        NicSocketSpec { container, nics, dns: vec![], ports: vec![] }
    }

    pub async fn write(&self, frame: &[u8]) {
        match &self.end {
            VmEnd::Socket(socket, switch) => drop(socket.send_to(frame, switch).await.unwrap()),
            VmEnd::Tap(tap) => tap.write(frame).unwrap(),
        }
    }

    pub async fn read(&self) -> Vec<u8> {
        match &self.end {
            VmEnd::Socket(socket, _) => {
                let mut frame = vec![0; 2000];
                let received = tokio::time::timeout(DEADLINE, socket.recv(&mut frame)).await;
                frame.truncate(received.expect("a frame arrives").unwrap());
                frame
            }
            VmEnd::Tap(tap) => next(tap).await,
        }
    }

    /// Sends numbered frames to the VM at 10.0.0.`to`.
    pub async fn send(&self, to: u8, numbers: impl IntoIterator<Item = u8>) {
        for number in numbers {
            self.write(&kernel::tests::frame(self.number, mac_of(address(to)), number)).await;
        }
    }

    /// Asserts that exactly these numbered frames arrive next.
    pub async fn expect(&self, numbers: impl IntoIterator<Item = u8>) {
        for number in numbers {
            assert_eq!(self.read().await[NUMBER], number);
        }
    }
}
