//! A VM's network device and its backend. Pure.

use super::{MachineConfig, QemuArguments, UserNetwork, mac_text};
use berth_model::container::NetworkMode;
use berth_model::guest::UNASSIGNED_MAC;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The kind of network backend of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkBackend {
    /// The VM has no network device.
    None,
    /// The hypervisor's user-mode network.
    User,
    /// The host's switch.
    Switch,
}

impl NetworkBackend {
    pub fn of(network: &NetworkMode) -> NetworkBackend {
        match network {
            NetworkMode::None => NetworkBackend::None,
            NetworkMode::Egress => NetworkBackend::User,
            NetworkMode::Attached(_) => NetworkBackend::Switch,
        }
    }
}

/// A [`NetworkBackend`] instantiated for one VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmNetdev {
    None,
    User,
    /// The NIC is connected to the host's switch by Unix datagram sockets: QEMU binds the path
    /// `machine` and sends to the path `switch`.
    Switch {
        machine: String,
        switch: String,
    },
    /// A tap device that QEMU inherits as an open descriptor.
    Tap {
        file: i32,
    },
    /// An inherited tap device, accelerated with vhost-net.
    VhostTap {
        file: i32,
    },
}

impl QemuArguments {
    /// Adds the NIC. All backends use the same device model on the same reserved root port.
    pub(super) fn network(&mut self, machine: &MachineConfig, backend: &VmNetdev, mac: [u8; 6]) {
        let (netdev, mac) = match backend {
            VmNetdev::None => return,
            VmNetdev::User => {
                let restrict = match machine.user_network {
                    UserNetwork::Open => false,
                    UserNetwork::Restricted => true,
                };
                let user =
                    json!({ "type": "user", "id": "nic", "restrict": restrict, "ipv6": false });
                (user, mac)
            }
            VmNetdev::Switch { machine, switch } => {
                let socket = |path: &String| json!({ "type": "unix", "path": path });
                let dgram = json!({
                    "type": "dgram", "id": "nic", "local": socket(machine), "remote": socket(switch),
                });
                // Give the NIC a placeholder MAC address, because the guest sets its own for each
                // network that it joins.
                (dgram, UNASSIGNED_MAC)
            }
            VmNetdev::Tap { file } | VmNetdev::VhostTap { file } => {
                let vhost = matches!(backend, VmNetdev::VhostTap { .. });
                let tap = json!({
                    "type": "tap", "id": "nic", "fd": file.to_string(), "vhost": vhost,
                });
                (tap, UNASSIGNED_MAC)
            }
        };
        self.json("-netdev", netdev);
        self.json(
            "-device",
            json!({
                "driver": "virtio-net-pci", "id": "nic-device", "netdev": "nic", "bus": "rp2",
                "mac": mac_text(mac), "romfile": "",
            }),
        );
    }
}
