//! Shared volumes: disks that a file server exports to container VMs on any host.
//!
//! ```text
//!  container VM ─┐                        ┌─ file server: a container VM without an image
//!  container VM ─┴─ storage network, NFS ─┘  that has the volume's disk
//! ```
//!
//! Each shared volume has its own storage network. Only the file server and the container VMs that
//! mount the volume have a NIC on it. That NIC is recorded in the mount, as a [`StorageLink`], and
//! not among the container's networks. The address of a NIC determines its access, and the switch
//! prevents address spoofing, so a file server needs no list of its clients.

use crate::container::ContainerSpec;
use crate::ids::{ImageId, NetworkId, VolumeId};
use crate::network::{Nic, Rates, Subnet};
use crate::volume::{Mount, NfsExport, Volume, VolumePlace};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The volume option that makes a volume shared. The name is case-insensitive.
pub const SHARED_OPTION: &str = "Shared";
/// Label of hosts whose nodes support shared volumes. The value is [`crate::volume::KNOWN`].
pub const SHARED_VOLUMES_LABEL: &str = "berth.shared-volumes";
/// Label of a file server. The value is the volume's name.
pub const FILE_SERVER_LABEL: &str = "berth.file-server";

/// The subnet of every shared volume's storage network. All of them can use the same subnet,
/// because a guest keeps each storage network in its own network namespace.
pub const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(198, 18, 0, 0), prefix: 21 };
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
pub const SERVER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
/// The part of a storage network's subnet whose NFS clients may write to the shared volume.
pub const WRITERS: Subnet = Subnet { address: Ipv4Addr::new(198, 18, 0, 0), prefix: 22 };
/// The part of a storage network's subnet whose NFS clients may only read the shared volume.
pub const READERS: Subnet = Subnet { address: Ipv4Addr::new(198, 18, 4, 0), prefix: 22 };
/// The volume's directory in the file server's export.
pub const DIRECTORY: &str = "volume";

/// The ID of a shared volume's storage network is the volume's ID followed by this suffix. The
/// volume's ID comes first, because switches distinguish networks by the first 16 bytes of their
/// IDs.
const NETWORK_SUFFIX: [u8; 16] = *b" storage network";

/// A container VM's NIC on the storage network of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageLink {
    pub address: Ipv4Addr,
    /// The storage NIC's number within its VM; see [`Nic::slot`]. Never 0, so the NIC is always a
    /// VLAN on the VM's network device.
    pub slot: u8,
}

impl StorageLink {
    pub fn is_client(&self) -> bool {
        self.address != SERVER
    }

    /// Returns the storage NIC's MAC address. The MAC includes part of the volume's ID, because all
    /// storage networks use the same IP addresses, and a host's kernel may see several of them on
    /// one bridge.
    pub fn mac(&self, volume: VolumeId) -> [u8; 6] {
        let ([a, b, c, ..], [.., high, low]) = (*volume.as_bytes(), self.address.octets());
        [0x06, a, b, c, high, low]
    }

    pub fn nic(&self, volume: VolumeId) -> Nic {
        Nic {
            network: NetworkId::of_storage(volume),
            address: self.address,
            fixed: false,
            mac: self.mac(volume),
            slot: self.slot,
            aliases: Vec::new(),
            links: Vec::new(),
            priority: 0,
            found: None,
            rates: Rates::default(),
            trust: None,
        }
    }
}

impl ImageId {
    /// The placeholder image of a file server, which runs only the guest agent. This image has no
    /// record and no files.
    pub const NONE: ImageId = ImageId::from_bytes([0; 32]);
}

impl NetworkId {
    pub fn of_storage(volume: VolumeId) -> NetworkId {
        let mut bytes = [0; 32];
        bytes[..16].copy_from_slice(volume.as_bytes());
        bytes[16..].copy_from_slice(&NETWORK_SUFFIX);
        NetworkId::from_bytes(bytes)
    }

    /// If this is the ID of a shared volume's storage network, returns that volume. `None` for all
    /// other networks.
    pub fn shared_volume(&self) -> Option<VolumeId> {
        let rest = self.as_bytes().strip_suffix(&NETWORK_SUFFIX)?;
        rest.try_into().ok().map(VolumeId::from_bytes)
    }
}

/// Whether volume options contain `Shared=true`.
pub fn has_shared_option(options: &BTreeMap<String, String>) -> bool {
    options.iter().any(|(name, value)| {
        name.eq_ignore_ascii_case(SHARED_OPTION) && value.eq_ignore_ascii_case("true")
    })
}

impl Volume {
    /// Whether containers mount the volume through a file server. An NFS volume needs no file
    /// server.
    pub fn is_shared(&self) -> bool {
        self.datastore().is_some() && has_shared_option(&self.options)
    }
}

/// Returns the NFS location at which clients mount a shared volume from its file server.
pub fn client_place() -> VolumePlace {
    let export = NfsExport { server: SERVER, path: "/".to_owned(), uid: 0, gid: 0, minor: 2 };
    VolumePlace::Nfs { export, directory: DIRECTORY.to_owned() }
}

/// The storage NICs of the mounts in `ContainerSpec::volumes` or `GuestSpec::volumes`.
pub fn storage_links(mounts: &[String]) -> BTreeMap<VolumeId, StorageLink> {
    // Skip mounts without a `link` field by a substring search, which is faster than parsing them.
    // This function runs on every state change of a container VM.
    let linked = mounts.iter().filter(|text| text.contains(r#""link":"#));
    let links = linked.filter_map(|text| match Mount::read(text) {
        Mount::Volume(mount) => Some((mount.volume, mount.link?)),
        Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Device(_)
        | Mount::Copy(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => None,
    });
    links.collect()
}

impl ContainerSpec {
    pub fn is_file_server(&self) -> bool {
        self.image == ImageId::NONE
    }

    pub fn storage_nics(&self) -> impl Iterator<Item = Nic> + use<> {
        storage_links(&self.volumes).into_iter().map(|(volume, link)| link.nic(volume))
    }

    /// Returns the volumes that the container mounts through file servers.
    pub fn shared_volumes(&self) -> impl Iterator<Item = VolumeId> + use<> {
        let links = storage_links(&self.volumes).into_iter();
        links.filter(|(_, link)| link.is_client()).map(|(volume, _)| volume)
    }

    /// Returns all volumes that the container mounts, directly ([`Self::mounted`]) or through file
    /// servers ([`Self::shared_volumes`]).
    pub fn all_volumes(&self) -> impl Iterator<Item = VolumeId> + use<> {
        self.mounted().into_keys().chain(self.shared_volumes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_storage_network_ids_map_to_volumes() {
        let volume = VolumeId::from_bytes([7; 16]);
        assert_eq!(NetworkId::of_storage(volume).shared_volume(), Some(volume));
        assert_eq!(NetworkId::from_bytes([7; 32]).shared_volume(), None);
    }

    #[test]
    fn stored_mount_preserves_storage_link() {
        let text = r#"{"volume":"volume-07070707070707070707070707070707","path":"/data","read_only":false,"copy":true,"link":{"address":"198.18.0.3","slot":15}}"#;
        assert_eq!(Mount::read(text).text(), text);
        let link = StorageLink { address: Ipv4Addr::new(198, 18, 0, 3), slot: 15 };
        let links = storage_links(&[text.to_owned(), r#"/"link":"#.to_owned()]);
        assert_eq!(links, [(VolumeId::from_bytes([7; 16]), link)].into());
    }
}
