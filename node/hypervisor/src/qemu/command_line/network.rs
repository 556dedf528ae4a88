//! A VM's network device and its backend. Pure.

use super::{Machine, UserNetwork, Words, mac_text};
use berth_model::container::NetworkMode;
use berth_model::guest::NOBODYS_MAC;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The kind of network backend of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Uplink {
    /// It has no network device.
    None,
    /// The hypervisor's user-mode network.
    User,
    /// The host's switch.
    Switch,
}

impl Uplink {
    pub fn of(network: &NetworkMode) -> Uplink {
        match network {
            NetworkMode::None => Uplink::None,
            NetworkMode::Egress => Uplink::User,
            NetworkMode::Attached(_) => Uplink::Switch,
        }
    }
}

/// An [`Uplink`] instantiated for one VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wire {
    None,
    User,
    /// Names of the sockets that it binds and sends to.
    Switch {
        machine: String,
        switch: String,
    },
    /// A tap that it inherits open.
    Tap {
        file: i32,
    },
}

impl Words {
    /// The device is the same for all, behind the port that is kept for it.
    pub(super) fn network(&mut self, machine: &Machine, wire: &Wire, mac: [u8; 6]) {
        let (netdev, mac) = match wire {
            Wire::None => return,
            Wire::User => {
                let restrict = match machine.user_network {
                    UserNetwork::Open => false,
                    UserNetwork::Restricted => true,
                };
                let user =
                    json!({ "type": "user", "id": "nic", "restrict": restrict, "ipv6": false });
                (user, mac)
            }
            Wire::Switch { machine, switch } => {
                let socket = |path: &String| json!({ "type": "unix", "path": path });
                let cable = json!({
                    "type": "dgram", "id": "nic", "local": socket(machine), "remote": socket(switch),
                });
                // Its guest gives it one for each network that it is on.
                (cable, NOBODYS_MAC)
            }
            // The hypervisor copies frames itself: `vhost` would want another right.
            Wire::Tap { file } => {
                let tap = json!({
                    "type": "tap", "id": "nic", "fd": file.to_string(), "vhost": false,
                });
                (tap, NOBODYS_MAC)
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
