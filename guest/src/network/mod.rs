//! The guest's network: loopback, and interfaces with the addresses that the node assigns.
//!
//! A VM has one network device, `eth0`. Further NICs are VLANs on it, with tags that the host's
//! switch knows. NICs can therefore be added and removed at run time without hot-plug. The
//! container shares the agent's network namespace, so a container with the necessary capability may
//! have changed the configuration.

mod large_segments;
pub mod storage;

use crate::clock;
use crate::devices::{self, Uevents};
use crate::dhcp::{Renewal, RenewalOutcome};
use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use crate::syscalls::interfaces::{self as calls, InterfaceRequest};
use berth_model::guest::{
    Capabilities, GuestNetwork, GuestNic, GuestNics, ProcessSpec, UNASSIGNED_MAC,
};
use berth_model::network::MTU;
use large_segments::LargeSegments;
use rustix::fd::OwnedFd;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame,
    EthernetProtocol,
};
use std::collections::BTreeMap;
use std::ffi::c_ulong;
use std::fs;
use std::net::Ipv4Addr;

const UP: u32 = libc::IFF_UP as u32;
const SIOCSIFNAME: c_ulong = 0x8923;

/// The current configuration of the guest's network interfaces, excluding loopback.
#[derive(Default)]
pub struct Interfaces {
    /// Name of the VM's network device, once it has been looked up.
    device: Option<String>,
    nics: Vec<GuestNic>,
    /// The DHCP renewal state of each NIC that has a leased address, keyed by the NIC's slot
    /// number.
    renewals: BTreeMap<u8, Renewal>,
    /// Whether a VLAN was ever added.
    has_vlans: bool,
    /// Whether a process of the container was started with `CAP_NET_ADMIN`, and so may change the
    /// guest's routes.
    has_net_admin: bool,
    large_segments: LargeSegments,
}

/// Brings the loopback interface up.
pub fn init() -> Result<(), AgentError> {
    set(&socket()?, "lo", libc::SIOCSIFFLAGS as c_ulong, "up", |request| request.number(UP))?;
    set_docker_sysctls();
    Ok(())
}

/// Converts the spec's network to a single-NIC configuration. Used if the node has not sent
/// `SetNics`.
pub fn single_nic(network: &GuestNetwork) -> GuestNics {
    let &GuestNetwork { mac, address, prefix, gateway, mtu, .. } = network;
    let mtu = u16::try_from(mtu).unwrap_or(0);
    GuestNics {
        nics: vec![GuestNic {
            slot: 0,
            mac,
            address,
            prefix,
            mtu,
            gateway,
            address6: None,
            gateway6: None,
            lease: None,
        }],
        dns: network.dns.clone(),
        dns_search: network.dns_search.clone(),
        dns_options: network.dns_options.clone(),
    }
}

impl Interfaces {
    /// Returns the name of the network device, which carries the frames of all NICs.
    pub fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }

    /// Call this before a container process starts. If the process has `CAP_NET_ADMIN`, disables
    /// large TCP segments: they use a copy of the routing table, which would become stale if the
    /// process changed a route.
    pub fn before_process_start(&mut self, process: &ProcessSpec) {
        if Capabilities::named("NET_ADMIN").is_some_and(|it| process.capabilities.contains(it)) {
            self.has_net_admin = true;
            self.large_segments.clear();
        }
    }

    pub fn slots(&self) -> Vec<u8> {
        self.nics.iter().map(|nic| nic.slot).collect()
    }

    /// Reconciles the interfaces with `wanted`. Unchanged NICs are not disturbed.
    pub fn reconcile(
        &mut self,
        wanted: &[GuestNic],
        uevents: &mut Uevents,
    ) -> Result<(), AgentError> {
        let socket = socket()?;
        let device = match &self.device {
            Some(device) => device.clone(),
            None => self.device.insert(find(&socket, wanted, uevents)?).clone(),
        };
        self.large_segments.clear();
        let (before, after) = (default_route_nic(&self.nics), default_route_nic(wanted));
        if before != after {
            if let Some(nic) = before {
                // The route may already have been removed.
                let _ = remove_routes(&socket, &device, &nic);
            }
            self.nics.iter_mut().for_each(|nic| *nic = without_route(nic));
        }
        let is_wanted = |nic: &GuestNic| wanted.iter().any(|other| is_same(nic, other));
        for removed in self.nics.extract_if(.., |nic| !is_wanted(nic)) {
            if let Err(error) = remove(&socket, &device, removed.slot) {
                log_to_console(&error.text());
            }
        }
        let mtu = device_mtu(wanted);
        if mtu != 0 {
            set_mtu(&socket, &device, mtu)?;
        }
        for nic in wanted {
            if !self.nics.iter().any(|known| is_same(known, nic)) {
                add(&socket, &device, &GuestNic { mtu: nic.mtu.min(mtu), ..*nic })?;
                self.nics.push(without_route(nic));
            }
        }
        if let Some(nic) = after.filter(|_| before != after) {
            add_routes(&socket, &device, &nic)?;
        }
        self.nics = wanted.to_vec();
        // Use large TCP segments only if the container cannot change routes and no NIC is on an
        // external network. Such a NIC is recognized by its larger MTU.
        if !self.has_net_admin && wanted.iter().all(|nic| (1..=MTU).contains(&nic.mtu)) {
            let named = |nic: &GuestNic| {
                (name(&device, nic.slot), GuestNic { mtu: nic.mtu.min(mtu), ..*nic })
            };
            self.large_segments.add(wanted.iter().map(named));
        }
        self.reconcile_leases(&device);
        self.has_vlans |= wanted.iter().any(|nic| nic.slot != 0);
        self.bypass_vlan_filter(&socket, &device)
    }

    /// Makes the device promiscuous if it carries VLANs. QEMU clears the device's VLAN filter in a
    /// live migration, and would otherwise drop all tagged frames. The host's switch still delivers
    /// only this VM's frames.
    fn bypass_vlan_filter(&self, socket: &OwnedFd, device: &str) -> Result<(), AgentError> {
        if !self.has_vlans {
            return Ok(());
        }
        let flags = UP | libc::IFF_PROMISC as u32;
        set(socket, device, libc::SIOCSIFFLAGS as c_ulong, "promiscuous mode", |it| {
            it.number(flags)
        })
    }

    fn reconcile_leases(&mut self, device: &str) {
        let nics = &self.nics;
        let is_wanted = |slot: u8, renewal: &Renewal| {
            nics.iter().any(|nic| nic.slot == slot && renewal.matches(nic))
        };
        self.renewals.retain(|slot, renewal| is_wanted(*slot, renewal));
        for nic in nics {
            if !self.renewals.contains_key(&nic.slot)
                && let Some(renewal) =
                    Renewal::new(nic, &name(device, nic.slot), clock::uptime_ns())
            {
                self.renewals.insert(nic.slot, renewal);
            }
        }
    }

    /// Returns the time of the next lease renewal step.
    pub fn deadline(&self) -> Option<u64> {
        self.renewals.values().filter_map(Renewal::due).min()
    }

    /// Advances the renewal of each DHCP lease that is due, and returns whether any was due. An
    /// address whose lease has ended is removed from its interface.
    pub fn renew(&mut self) -> bool {
        let now = clock::uptime_ns();
        let is_due = |renewal: &Renewal| renewal.due().is_some_and(|due| now >= due);
        let mut has_renewed = false;
        for (slot, renewal) in self.renewals.iter_mut().filter(|(_, renewal)| is_due(renewal)) {
            has_renewed = true;
            let outcome = renewal.advance(now).and_then(|status| match status {
                RenewalOutcome::Held => Ok(()),
                RenewalOutcome::Lost => {
                    let interface = name(self.device.as_deref().unwrap_or_default(), *slot);
                    log_to_console(&format!("the DHCP lease of {interface} was lost"));
                    remove_address(&socket()?, &interface)
                }
            });
            if let Err(error) = outcome {
                log_to_console(&error.text());
            }
        }
        has_renewed
    }

    /// Brings the device down and removes its address, ready for the next setup.
    pub fn take_down(&mut self) -> Result<(), AgentError> {
        self.large_segments.clear();
        let Some(device) = std::mem::take(self).device else { return Ok(()) };
        let socket = socket()?;
        remove(&socket, &device, 0)?;
        set(&socket, &device, libc::SIOCSIFFLAGS as c_ulong, "down", |request| request.number(0))
    }
}

/// Finds the network device and brings it up, which its VLANs require.
fn find(
    socket: &OwnedFd,
    wanted: &[GuestNic],
    uevents: &mut Uevents,
) -> Result<String, AgentError> {
    let own = wanted.iter().find(|nic| nic.slot == 0).map(|nic| nic.mac);
    let macs: Vec<[u8; 6]> = own.into_iter().chain([UNASSIGNED_MAC]).collect();
    let device = devices::interface(&macs, uevents)?;
    large_segments::detect(&device);
    disable_ipv6(&device);
    set(socket, &device, libc::SIOCSIFFLAGS as c_ulong, "up", |request| request.number(UP))?;
    Ok(device)
}

/// Returns the NIC that has the default routes.
fn default_route_nic(nics: &[GuestNic]) -> Option<GuestNic> {
    let found = nics.iter().find(|nic| nic.gateway.is_some() || nic.gateway6.is_some());
    found.map(|nic| GuestNic { lease: None, ..*nic })
}

fn without_route(nic: &GuestNic) -> GuestNic {
    GuestNic { gateway: None, gateway6: None, ..*nic }
}

/// Compares two NICs, ignoring their gateways and leases, which do not affect the interface.
fn is_same(one: &GuestNic, other: &GuestNic) -> bool {
    let [one, other] = [one, other].map(|nic| GuestNic { lease: None, ..without_route(nic) });
    one == other
}

/// Returns the MTU for the VM's network device: that of the NIC in slot 0, or else the largest MTU
/// of any NIC. The other NICs are VLANs on the device, so their MTUs cannot exceed this value. 0
/// keeps the driver's default.
fn device_mtu(nics: &[GuestNic]) -> u16 {
    let first = nics.iter().find(|nic| nic.slot == 0);
    first.or_else(|| nics.iter().max_by_key(|nic| nic.mtu)).map_or(0, |nic| nic.mtu)
}

/// Returns the interface name that the container sees.
fn name(device: &str, slot: u8) -> String {
    if slot == 0 { device.to_owned() } else { format!("eth{slot}") }
}

fn add_routes(socket: &OwnedFd, device: &str, nic: &GuestNic) -> Result<(), AgentError> {
    if let Some(gateway) = nic.gateway {
        calls::add_default_route(socket, gateway)
            .during(|| format!("add the route via {gateway}"))?;
    }
    if let Some(gateway) = nic.gateway6 {
        let interface = number(socket, &name(device, nic.slot))?;
        calls::add_default_route6(&socket6()?, interface, gateway)
            .during(|| format!("add the route via {gateway}"))?;
    }
    Ok(())
}

fn remove_routes(socket: &OwnedFd, device: &str, nic: &GuestNic) -> Result<(), AgentError> {
    let removed = nic.gateway.map(|gateway| calls::remove_default_route(socket, gateway));
    if let Some(gateway) = nic.gateway6 {
        let interface = number(socket, &name(device, nic.slot))?;
        calls::remove_default_route6(&socket6()?, interface, gateway)
            .during(|| format!("remove the route via {gateway}"))?;
    }
    removed.unwrap_or(Ok(())).during(|| "remove a route")
}

fn add(socket: &OwnedFd, device: &str, nic: &GuestNic) -> Result<(), AgentError> {
    if nic.slot == 0 {
        return configure(socket, device, nic);
    }
    let name = name(device, nic.slot);
    calls::add_vlan(socket, device, nic.slot).during(|| format!("create interface {name}"))?;
    let vlan_name = format!("vlan{}", nic.slot);
    let added = set(socket, &vlan_name, SIOCSIFNAME, "name", |request| request.name(&name))
        .and_then(|()| {
            disable_ipv6(&name);
            if nic.mtu != 0 {
                set_mtu(socket, &name, nic.mtu)?;
            }
            configure(socket, &name, nic)
        });
    if added.is_err() {
        // Setup failed either before or after the VLAN interface was renamed. Remove the interface
        // under both names, so that a retry starts clean.
        let _ = [vlan_name, name].map(|name| calls::remove_vlan(socket, &name));
    }
    added
}

fn configure(socket: &OwnedFd, interface: &str, nic: &GuestNic) -> Result<(), AgentError> {
    let call = libc::SIOCSIFHWADDR as c_ulong;
    set(socket, interface, call, "MAC", |request| request.hardware_address(nic.mac))?;
    let call = libc::SIOCSIFADDR as c_ulong;
    set(socket, interface, call, "address", |request| request.address(nic.address))?;
    let call = libc::SIOCSIFNETMASK as c_ulong;
    set(socket, interface, call, "netmask", |request| request.address(mask(nic.prefix)))?;
    let call = libc::SIOCSIFFLAGS as c_ulong;
    set(socket, interface, call, "up", |request| request.number(UP))?;
    let number = number(socket, interface)?;
    if let Some(address) = nic.address6 {
        enable_ipv6(interface);
        calls::add_address6(&socket6()?, number, address)
            .during(|| format!("set IPv6 address of interface {interface}"))?;
    }
    // A failure to send this ARP announcement is only logged: it affects only the switches and
    // neighbours on an external network.
    if let Err(error) = calls::send_frame(number, &announcement(nic)) {
        log_to_console(&format!("announce {}: {error}", nic.address));
    }
    Ok(())
}

/// Builds an ARP request for the gateway, or for the subnet's first address. Switches on an
/// external network learn the MAC's new location from it. Without it, they would send frames to the
/// VM's previous host for minutes.
fn announcement(nic: &GuestNic) -> Vec<u8> {
    let first = Ipv4Addr::from_bits((nic.address & mask(nic.prefix)).to_bits() | 1);
    let request = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Request,
        source_hardware_addr: EthernetAddress(nic.mac),
        source_protocol_addr: nic.address,
        target_hardware_addr: EthernetAddress([0; 6]),
        target_protocol_addr: nic.gateway.unwrap_or(first),
    };
    let mut bytes = vec![0; ETHERNET_HEADER_LEN + request.buffer_len()];
    let mut frame = EthernetFrame::new_unchecked(bytes.as_mut_slice());
    frame.set_src_addr(EthernetAddress(nic.mac));
    frame.set_dst_addr(EthernetAddress::BROADCAST);
    frame.set_ethertype(EthernetProtocol::Arp);
    request.emit(&mut ArpPacket::new_unchecked(frame.payload_mut()));
    bytes
}

/// Removes the NIC in `slot`. Slot 0 is the device itself, which may carry VLANs, so it only loses
/// its addresses.
fn remove(socket: &OwnedFd, device: &str, slot: u8) -> Result<(), AgentError> {
    if slot == 0 {
        disable_ipv6(device);
        return remove_address(socket, device);
    }
    let name = name(device, slot);
    calls::remove_vlan(socket, &name).during(|| format!("remove interface {name}"))
}

fn remove_address(socket: &OwnedFd, interface: &str) -> Result<(), AgentError> {
    let (call, none) = (libc::SIOCSIFADDR as c_ulong, Ipv4Addr::UNSPECIFIED);
    set(socket, interface, call, "no address", |request| request.address(none))
}

/// Returns the kernel's index of the interface.
fn number(socket: &OwnedFd, interface: &str) -> Result<u32, AgentError> {
    netdevice::name_to_index(socket, interface).during(|| format!("find interface {interface}"))
}

fn set_mtu(socket: &OwnedFd, interface: &str, mtu: u16) -> Result<(), AgentError> {
    let call = libc::SIOCSIFMTU as c_ulong;
    set(socket, interface, call, "MTU", |request| request.number(mtu.into()))
}

fn socket() -> Result<OwnedFd, AgentError> {
    socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)
        .during(|| "open a socket to set up the network")
}

fn socket6() -> Result<OwnedFd, AgentError> {
    socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None)
        .during(|| "open a socket to set up IPv6")
}

fn set(
    socket: &OwnedFd,
    interface: &str,
    call: c_ulong,
    what: &str,
    fill: impl FnOnce(InterfaceRequest) -> InterfaceRequest,
) -> Result<(), AgentError> {
    let request = InterfaceRequest::new(interface)
        .ok_or_else(|| AgentError::new(format!("interface name {interface} is too long")))?;
    calls::set_interface(socket, call, &fill(request))
        .during(|| format!("set {what} of interface {interface}"))
}

/// Docker lets any user of a container bind low ports and send echo requests.
fn set_docker_sysctls() {
    write_sysctl("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    write_sysctl("/proc/sys/net/ipv4/ping_group_range", "0 2147483647");
}

/// Disables IPv6 on the interface and removes its IPv6 addresses. As in Docker, an interface
/// without an assigned address does not autoconfigure from router advertisements.
fn disable_ipv6(interface: &str) {
    write_sysctl(&format!("/proc/sys/net/ipv6/conf/{interface}/disable_ipv6"), "1");
}

/// Enables IPv6 with only the assigned address, and ignores router advertisements. The address is
/// unique, so duplicate address detection is skipped.
fn enable_ipv6(interface: &str) {
    for (setting, value) in
        [("accept_ra", "0"), ("autoconf", "0"), ("accept_dad", "0"), ("disable_ipv6", "0")]
    {
        write_sysctl(&format!("/proc/sys/net/ipv6/conf/{interface}/{setting}"), value);
    }
}

/// Writes a sysctl. A failure is only logged, because the kernel may lack the setting.
fn write_sysctl(path: &str, value: &str) {
    if let Err(error) = fs::write(path, value) {
        log_to_console(&format!("write {value} to {path}: {error}"));
    }
}

fn mask(prefix: u8) -> Ipv4Addr {
    let host_bits = 32 - u32::from(prefix.min(32));
    Ipv4Addr::from(u32::MAX.checked_shl(host_bits).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::guest::GuestLease;

    #[test]
    fn netmask_matches_prefix_length() {
        assert_eq!(mask(24), Ipv4Addr::new(255, 255, 255, 0));
        assert_eq!(mask(0), Ipv4Addr::UNSPECIFIED);
        assert_eq!(mask(32), Ipv4Addr::BROADCAST);
        assert_eq!(mask(12), Ipv4Addr::new(255, 240, 0, 0));
    }

    fn nic(slot: u8, mtu: u16) -> GuestNic {
        let (mac, address) = ([2, 0x42, 10, 7, 0, slot], Ipv4Addr::new(10, 7, 0, 10 + slot));
        let (gateway, address6, gateway6, lease) = (None, None, None, None);
        GuestNic { slot, mac, address, prefix: 24, mtu, gateway, address6, gateway6, lease }
    }

    #[test]
    fn device_mtu_is_first_nic_mtu_or_else_largest_vlan_mtu() {
        for (nics, expected) in [
            (vec![], 0),
            (vec![nic(1, 1500), nic(0, 1400)], 1400),
            (vec![nic(0, 1500), nic(1, 1400)], 1500),
            (vec![nic(1, 1400), nic(2, 1500)], 1500),
        ] {
            assert_eq!(device_mtu(&nics), expected, "{nics:?}");
        }
    }

    #[test]
    fn lease_and_gateway_changes_do_not_recreate_nic() {
        let (one, gateway) = (nic(0, 1500), Some(Ipv4Addr::new(10, 7, 0, 1)));
        let lease = Some(GuestLease { server: Ipv4Addr::new(10, 7, 0, 1), seconds: 600 });
        assert!(is_same(&one, &GuestNic { gateway, lease, ..one }));
        assert!(!is_same(&one, &GuestNic { prefix: 16, ..one }));
        assert_eq!(default_route_nic(&[one]), None);
        let out = GuestNic { gateway, ..one };
        assert_eq!(
            default_route_nic(&[GuestNic { lease, ..out }]),
            Some(out),
            "a lease change keeps the default route"
        );
    }

    #[test]
    fn nic_is_announced_by_broadcast_arp_request() {
        let frame = announcement(&nic(1, 1500));
        assert_eq!(frame[..12], [[0xff; 6], nic(1, 0).mac].concat());
        assert_eq!(frame[12..14], [8, 6]);
        assert_eq!(frame[28..32], [10, 7, 0, 11]);
        assert_eq!(frame[38..42], [10, 7, 0, 1]);
    }
}
