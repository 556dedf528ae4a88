//! NICs on the storage networks of shared volumes.
//!
//! A client keeps each storage NIC in its own network namespace, which only the NFS mount refers
//! to. The container therefore does not see the NIC, and cannot affect it with routes or firewall
//! rules.

use super::{Interfaces, LargeSegments, configure as configure_nic, disable_ipv6, set_mtu, socket};
use crate::error::{AgentError, ErrorContext as _};
use crate::syscalls::interfaces as calls;
use berth_model::guest::GuestNic;
use berth_model::ids::VolumeId;
use berth_model::network::MTU;
use berth_model::shared_volume::{SUBNET, StorageLink};
use rustix::fd::AsFd as _;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;

const NAMESPACE: &str = "/proc/self/ns/net";

impl Interfaces {
    /// Creates a storage NIC, without an address.
    pub fn add_storage(&mut self, link: StorageLink) -> Result<(), AgentError> {
        self.has_vlans = true;
        let device =
            self.device().ok_or_else(|| AgentError::new("the VM has no network device"))?;
        let socket = socket()?;
        calls::add_vlan(&socket, device, link.slot).during(|| "create a storage NIC")?;
        // Setting the storage NIC's MTU fails if the underlying network device has a smaller MTU.
        // The NIC then keeps the device's MTU.
        let _ = set_mtu(&socket, &name(link), MTU);
        self.bypass_vlan_filter(&socket, device)
    }
}

/// Assigns the NIC's addresses and brings it up.
pub fn configure(volume: VolumeId, link: StorageLink) -> Result<(), AgentError> {
    let nic = GuestNic {
        slot: link.slot,
        mac: link.mac(volume),
        address: link.address,
        prefix: SUBNET.prefix,
        mtu: MTU,
        gateway: None,
        address6: None,
        gateway6: None,
        lease: None,
    };
    disable_ipv6(&name(link));
    configure_nic(&socket()?, &name(link), &nic)?;
    LargeSegments::default().add([(name(link), nic)]);
    Ok(())
}

/// Runs `mount` in a new network namespace that has only the storage NIC `link`.
pub fn in_namespace(
    volume: VolumeId,
    link: StorageLink,
    mount: impl FnOnce() -> Result<(), AgentError>,
) -> Result<(), AgentError> {
    let moving = || "move a storage NIC to its own network namespace";
    let (original, netlink) =
        (File::open(NAMESPACE).during(moving)?, calls::netlink().during(moving)?);
    calls::unshare_network().during(moving)?;
    let own = File::open(NAMESPACE).during(moving)?;
    calls::move_interface(&netlink, &name(link), &own).during(moving)?;
    super::large_segments::enable_fallback();
    configure(volume, link)?;
    mount()?;
    move_into_link_name_space(original.as_fd(), Some(LinkNameSpaceType::Network))
        .during(|| "return to the container's network namespace")
}

fn name(link: StorageLink) -> String {
    format!("vlan{}", link.slot)
}
