//! The fabric's view of migrating VMs. [`crate::migration`] decides their roles.

use super::{Fabric, FrameRoute};
use berth_model::NetworkId;
use berth_model::network::SwitchAddress;

/// The part that a NIC socket plays in a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationRole {
    /// The VM waits on the target, or has just resumed there. It may send, and receives frames from
    /// other hosts. Local senders still use the directory's location.
    Standby,
    /// The VM has just been plugged in on the target, and is routed like any other.
    Arrived,
    /// The VM has left this host. It may still send and receive, through the target. The gateway
    /// uses the directory's location.
    Departed,
}

impl Fabric {
    pub fn migration_role(&self, socket_id: &str) -> Option<MigrationRole> {
        self.roles.get(socket_id).copied()
    }

    /// Returns the route to a NIC whose VM has the role `Standby` or `Departed`, and that role.
    pub fn migrating_nic(
        &self,
        network: NetworkId,
        mac: [u8; 6],
    ) -> Option<&(FrameRoute, MigrationRole)> {
        self.migrating_nics.get(&(network, mac))
    }

    /// Returns the network, the MAC, and the old and new host of each NIC that has moved between
    /// remote hosts since `before`.
    pub fn moves_since<'a>(
        &'a self,
        before: &'a Fabric,
    ) -> impl Iterator<Item = (NetworkId, [u8; 6], [SwitchAddress; 2])> + 'a {
        self.ports.iter().filter_map(move |(key, now)| {
            let old = before.ports.get(key).filter(|old| old.mac == now.mac)?;
            let (FrameRoute::Host(from), FrameRoute::Host(to)) = (&old.route, &now.route) else {
                return None;
            };
            let [was, is] = [before, self].map(|fabric| {
                fabric.state.directory.neighbours.get(key).map(|neighbour| neighbour.container)
            });
            (from != to && was == is).then_some((key.0, now.mac, [*from, *to]))
        })
    }
}
