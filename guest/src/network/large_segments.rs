//! Lets TCP send large segments on a device without segmentation offload.
//!
//! A policy rule routes IPv4 TCP through a copy of the routing table that has a large MTU. A
//! connection sends large segments only if the host's switch raises the maximum segment size (MSS)
//! that the peer advertises, and the switch then splits those segments. Other protocols, and the
//! MSS that this guest advertises, still follow the interface's MTU.

use super::{mask, write_sysctl};
use crate::syscalls::interfaces::{attribute, netlink, request};
use berth_model::guest::GuestNic;
use std::io::{ErrorKind, Result};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const TABLE: u8 = 200;
const ROUTE_MTU: u32 = 16_000;
const CREATE: i32 = libc::NLM_F_CREATE | libc::NLM_F_EXCL;
/// This constant and the next three are the kernel's `FRA_PRIORITY`, `FRA_IP_PROTO`, `RTAX_MTU` and
/// `RTAX_ADVMSS`.
const RULE_PRIORITY: u16 = 6;
const RULE_PROTOCOL: u16 = 22;
const METRIC_MTU: u16 = 2;
const METRIC_ADVERTISED_MSS: u16 = 8;

/// Whether the VM's network device lacks TCP segmentation offload. A static, so that the
/// container's init process, which configures storage NICs, inherits the value across the fork.
static LACKS_OFFLOAD: AtomicBool = AtomicBool::new(false);

/// The large-MTU routes that were added, as netlink messages.
#[derive(Default)]
pub struct LargeSegments(Vec<Vec<u8>>);

/// Detects whether the VM's network device lacks TCP segmentation offload.
pub fn detect(device: &str) {
    const VIRTIO_NET_F_HOST_TSO4: usize = 11;
    let features = std::fs::read(format!("/sys/class/net/{device}/device/features"));
    let lacks = features.is_ok_and(|bits| bits.get(VIRTIO_NET_F_HOST_TSO4) == Some(&b'0'));
    LACKS_OFFLOAD.store(lacks, Relaxed);
    enable_fallback();
}

/// Enables TCP MTU probing in this network namespace, so that connections fall back to small
/// segments if large ones are dropped. They are dropped after a migration to a host that runs an
/// earlier berth release.
pub fn enable_fallback() {
    if LACKS_OFFLOAD.load(Relaxed) {
        write_sysctl("/proc/sys/net/ipv4/tcp_mtu_probing", "1");
        write_sysctl("/proc/sys/net/ipv4/tcp_mtu_probe_floor", "1024");
    }
}

impl LargeSegments {
    /// Adds large-MTU routes for the configured NICs, each given with its interface name. After an
    /// error, TCP uses the main routing table.
    pub fn add(&mut self, nics: impl IntoIterator<Item = (String, GuestNic)>) {
        if LACKS_OFFLOAD.load(Relaxed)
            && let Err(error) =
                nics.into_iter().try_for_each(|(name, nic)| self.try_add(&name, &nic))
        {
            crate::power::log_to_console(&format!("enable large TCP segments: {error}"));
            self.clear();
        }
    }

    fn try_add(&mut self, interface: &str, nic: &GuestNic) -> Result<()> {
        let netlink = netlink()?;
        let index = rustix::net::netdevice::name_to_index(&netlink, interface)?;
        let mss = u32::from(nic.mtu.saturating_sub(40));
        let metrics = [(METRIC_MTU, ROUTE_MTU), (METRIC_ADVERTISED_MSS, mss)];
        let metrics = metrics.map(|(kind, value)| attribute(kind, &value.to_ne_bytes())).concat();
        let subnet =
            (nic.prefix, libc::RT_SCOPE_LINK, libc::RTA_DST, nic.address & mask(nic.prefix));
        let default = nic.gateway.map(|it| (0, libc::RT_SCOPE_UNIVERSE, libc::RTA_GATEWAY, it));
        for (prefix, scope, kind, address) in [subnet].into_iter().chain(default) {
            let route = [
                header(prefix, libc::RTPROT_BOOT, scope),
                attribute(kind, &address.octets()),
                attribute(libc::RTA_OIF, &index.to_ne_bytes()),
                attribute(libc::RTA_METRICS, &metrics),
            ]
            .concat();
            request(&netlink, libc::RTM_NEWROUTE, libc::NLM_F_CREATE | libc::NLM_F_APPEND, &route)?;
            self.0.push(route);
        }
        match request(&netlink, libc::RTM_NEWRULE, CREATE, &rule()) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            added => added,
        }
    }

    /// Removes the policy rule and any remaining large-MTU routes.
    pub fn clear(&mut self) {
        if !self.0.is_empty()
            && let Ok(netlink) = netlink()
        {
            let _best_effort = request(&netlink, libc::RTM_DELRULE, 0, &rule());
            for route in self.0.drain(..) {
                let _best_effort = request(&netlink, libc::RTM_DELROUTE, 0, &route);
            }
        }
    }
}

/// Builds the policy routing rule that sends TCP to the large-MTU table. The rule's priority places
/// it just before the main table's rule.
fn rule() -> Vec<u8> {
    let priority = attribute(RULE_PRIORITY, &32_765_u32.to_ne_bytes());
    [header(0, 0, 0), priority, attribute(RULE_PROTOCOL, &[libc::IPPROTO_TCP as u8])].concat()
}

/// A `struct rtmsg` of a unicast route, which is also a `struct fib_rule_hdr` of a table lookup.
fn header(prefix: u8, protocol: u8, scope: u8) -> Vec<u8> {
    vec![libc::AF_INET as u8, prefix, 0, 0, TABLE, protocol, scope, libc::RTN_UNICAST, 0, 0, 0, 0]
}
