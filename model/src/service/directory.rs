//! The services that a host's switch balances: their names, virtual IPs, ports and backends.

use crate::ids::{ContainerId, NetworkId, ServiceId};
use crate::network::{HostPort, Subnet, SwitchAddress};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Label of hosts whose nodes and switches accept a [`ServiceDirectoryUpdate`]. The value is
/// [`crate::volume::KNOWN`].
pub const SERVICES_LABEL: &str = "berth.services";

/// The services on the networks of a host's container VMs, and the services whose ports it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDirectory {
    pub frontends: BTreeMap<ServiceId, Frontend>,
    /// The tasks that are running and healthy, and have not been withdrawn.
    pub backends: BTreeMap<(ServiceId, ContainerId), Backend>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontend {
    pub addresses: Vec<VirtualAddress>,
    /// The published ports that this host serves, each with the port of the backends.
    pub ports: Vec<(HostPort, u16)>,
    /// Whether the host accepts outside connections only while it runs one of the backends.
    pub alone: bool,
}

/// A service's presence on one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualAddress {
    pub network: NetworkId,
    /// The virtual IP. Without one, the names resolve to the backends.
    pub address: Option<Ipv4Addr>,
    /// The service's name and its aliases, in lower case. `tasks.NAME` resolves to the backends.
    pub names: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    pub at: SwitchAddress,
    /// The task's NICs on berth's own networks. Published ports lead to the first NIC.
    pub nics: Vec<BackendNic>,
    /// Whether the task's host is unresponsive. The task may still be running, so it is the last
    /// resort.
    pub is_suspect: bool,
}

/// A task's NIC, with enough detail to reach it from a host that has no other state for the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendNic {
    pub network: NetworkId,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    pub address: Ipv4Addr,
    pub mac: [u8; 6],
}

/// Changes to a [`ServiceDirectory`]. A `None` value removes the entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDirectoryUpdate {
    /// Whether this is a full update, which replaces the entire directory.
    pub whole: bool,
    pub frontends: Vec<(ServiceId, Option<Frontend>)>,
    pub backends: Vec<((ServiceId, ContainerId), Option<Backend>)>,
}

/// Sorts before the service's own ID. An older switch gives a port to the last entry that has it.
const VERSION_MARK: &[u8; 8] = b"\0\0\0\0tmpl";

impl ServiceId {
    /// Returns the ID under which a directory lists the published ports and the backends of an
    /// earlier template. The service's own entry has these backends too.
    #[must_use]
    pub fn of_template(self, template: u64) -> ServiceId {
        let mut bytes = *self.as_bytes();
        bytes[16..24].copy_from_slice(VERSION_MARK);
        bytes[24..].copy_from_slice(&template.to_be_bytes());
        ServiceId::from_bytes(bytes)
    }

    /// The range of all results of [`Self::of_template`].
    pub fn of_templates(self) -> std::ops::RangeInclusive<ServiceId> {
        self.of_template(0)..=self.of_template(u64::MAX)
    }

    pub fn is_of_template(self) -> bool {
        self.as_bytes()[16..24] == *VERSION_MARK
    }
}

impl ServiceDirectory {
    pub fn update(&mut self, update: ServiceDirectoryUpdate) {
        if update.whole {
            *self = ServiceDirectory::default();
        }
        crate::network::apply_changes(&mut self.frontends, update.frontends);
        crate::network::apply_changes(&mut self.backends, update.backends);
    }

    pub fn backends_of(&self, service: ServiceId) -> impl Iterator<Item = (ContainerId, &Backend)> {
        let [first, last] = [0, u8::MAX].map(|byte| (service, ContainerId::from_bytes([byte; 32])));
        self.backends.range(first..=last).map(|((_, task), backend)| (*task, backend))
    }
}
