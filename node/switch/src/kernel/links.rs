//! Reconciles the kernel's bridges, ports and neighbour entries with the plan, including any left
//! by a killed switch.
//!
//! Guarantees:
//! - Only interfaces with berth's names, or named by the caller, are modified.
//! - Correct settings are left untouched.
//! - A failure on one bridge does not affect the others.
//!
//! The `ip` program is not used. Taps are created elsewhere and exist while a process has them
//! open.

use super::observed::{self, ObservedLink, ObservedLinks};
use super::plan::{Bridge, KernelPlan, Port, PortBacking, far_name};
use crate::datapath::Task;
use futures_util::TryStreamExt as _;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, BridgeStpState, In6AddrGenMode, InetDevConf,
    InfoBridgePort, InfoVxlan, LinkAttribute,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::{
    Error, Handle, LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::pin::pin;

/// The `arp_ignore` value that disables all ARP replies.
const ARP_IGNORE_ALL: i32 = 8;
/// Leaves the operator room to raise the MTU of a NIC later.
const JUMBO_MTU: u32 = 9216;

pub struct Links {
    handle: Handle,
    /// The task that drives the netlink connection.
    _netlink_task: Task,
}

/// A failed operation on a network interface.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} interface {interface}")]
pub struct LinkSetupError {
    pub what: &'static str,
    pub interface: String,
    #[source]
    pub source: Box<Error>,
}

impl Links {
    /// Opens a netlink connection. Must be called inside a runtime, because it spawns the
    /// connection's task.
    pub fn open() -> io::Result<Links> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        Ok(Links { handle, _netlink_task: Task::spawn(connection) })
    }

    /// Reconciles the kernel's links with `plan`. Missing taps are skipped.
    pub async fn reconcile(&self, plan: &KernelPlan) -> Result<(), LinkSetupError> {
        let mut observed =
            ObservedLinks::read(&self.handle).await.map_err(cannot("read", "list"))?;
        let ports: BTreeSet<&String> =
            plan.bridges.values().flat_map(|bridge| bridge.ports.keys()).collect();
        self.remove(&mut observed, |name, _| {
            ports.contains(name) || plan.bridges.contains_key(name)
        })
        .await?;
        let mut first = Ok(());
        for (name, bridge) in &plan.bridges {
            let created = self.reconcile_bridge(name, bridge, &observed).await;
            first = first.and(created);
        }
        first
    }

    /// Attaches an interface to a bridge and brings both up. Creates the bridge if it is missing.
    pub async fn enslave(&self, interface: &str, bridge: &str) -> Result<(), LinkSetupError> {
        let index = match self.find(bridge).await {
            Ok(found) => {
                self.bring_up(bridge, found.index).await?;
                found.index
            }
            Err(_) => self.ensure_bridge(bridge).await?,
        };
        let port = self.find(interface).await.map_err(cannot("find", interface))?;
        self.join(interface, &port, index, &[]).await
    }

    /// Prepares an interface of berth for the operator's bridge, which takes the lowest MAC address and MTU of its ports.
    pub(crate) async fn defer_to_bridge(
        &self,
        name: &str,
        bridge: &str,
    ) -> Result<(), LinkSetupError> {
        let port = self.find(name).await.map_err(cannot("find", name))?;
        let Some(bridge) = self.find(bridge).await.ok().filter(|it| port.bridge != Some(it.index))
        else {
            return Ok(());
        };
        let all = ObservedLinks::read(&self.handle).await.map_err(cannot("read", "list"))?;
        let has_ports = all.links.values().any(|it| it.bridge == Some(bridge.index));
        let mtu = if has_ports { bridge.mtu.max(JUMBO_MTU) } else { bridge.mtu };
        let address = [[0xfe, 0xff, 0xff], rand::random()].concat();
        let link = LinkUnspec::new_with_index(port.index).address(address).mtu(mtu).build();
        self.handle.link().change(link).execute().await.map_err(cannot("set up", name))
    }

    /// Removes the bridges that a previous switch process left behind, unless a VM is attached to
    /// them.
    pub async fn sweep(&self) -> Result<(), LinkSetupError> {
        let mut observed =
            ObservedLinks::read(&self.handle).await.map_err(cannot("read", "list"))?;
        let taps = observed.links.iter().filter(|(name, _)| is_vm_tap(name));
        let used: BTreeSet<u32> = taps.filter_map(|(_, tap)| tap.bridge).collect();
        let is_used = |link: &ObservedLink| {
            used.contains(&link.index) || link.bridge.is_some_and(|bridge| used.contains(&bridge))
        };
        self.remove(&mut observed, |_, link| is_used(link)).await
    }

    /// Deletes berth's interfaces and detaches VM taps from their bridges. Skips each interface for
    /// which `stays` returns true.
    async fn remove(
        &self,
        observed: &mut ObservedLinks,
        stays: impl Fn(&String, &ObservedLink) -> bool,
    ) -> Result<(), LinkSetupError> {
        let obsolete: Vec<String> = observed
            .links
            .iter()
            .filter(|(name, link)| {
                let is_attached_tap = is_vm_tap(name) && link.bridge.is_some();
                (is_attached_tap || is_managed(name)) && !stays(name, link)
            })
            .map(|(name, _)| name.clone())
            .collect();
        for name in obsolete {
            let Some(link) = observed.links.get(&name) else { continue };
            let done = if is_managed(&name) {
                self.handle.link().del(link.index).execute().await
            } else {
                let detached = LinkUnspec::new_with_index(link.index).nocontroller().down().build();
                self.handle.link().change(detached).execute().await
            };
            // Ignore ENODEV: the interface may already have been removed together with its veth
            // peer or its VM.
            done.or_else(ignore_errno(libc::ENODEV)).map_err(cannot("remove", &name))?;
            observed.links.remove(&name);
        }
        Ok(())
    }

    async fn reconcile_bridge(
        &self,
        name: &str,
        bridge: &Bridge,
        observed: &ObservedLinks,
    ) -> Result<(), LinkSetupError> {
        let index = match observed.links.get(name) {
            Some(link) if link.is_up => link.index,
            Some(_) | None => self.ensure_bridge(name).await?,
        };
        let (mut ports, mut first) = (BTreeMap::new(), Ok(()));
        for (name, port) in &bridge.ports {
            if let Some(link) = self.ensure_port(name, port, bridge, observed).await? {
                // A bridge holds 1,023 ports. One more must not stop the updates for the others.
                let joined = self.join(name, &link, index, &options(port)).await;
                ports.extend(joined.is_ok().then_some((name.as_str(), (link.index, port))));
                first = first.and(joined);
            }
        }
        self.set_macs(name, index, bridge, &ports, observed).await?;
        self.set_neighbours(name, index, bridge, observed).await.and(first)
    }

    /// Creates a bridge if it is missing, brings it up and returns its index.
    async fn ensure_bridge(&self, name: &str) -> Result<u32, LinkSetupError> {
        let bridge = LinkMessageBuilder::<LinkBridge>::new(name)
            .stp_state(BridgeStpState::Disabled)
            .forward_delay(0)
            .mcast_snooping(false);
        let created = self.handle.link().add(bridge.build()).execute().await;
        created.or_else(ignore_errno(libc::EEXIST)).map_err(cannot("make", name))?;
        let index = self.find(name).await.map_err(cannot("find", name))?.index;
        self.disable_host_addressing(index).await;
        self.bring_up(name, index).await?;
        Ok(index)
    }

    /// Finds or creates the interface of a bridge port. Returns `None` for a tap that does not
    /// exist.
    async fn ensure_port(
        &self,
        name: &str,
        port: &Port,
        bridge: &Bridge,
        observed: &ObservedLinks,
    ) -> Result<Option<ObservedLink>, LinkSetupError> {
        let existing = observed.links.get(name);
        match port {
            Port::Vm { .. } | Port::Trunk => return Ok(existing.cloned()),
            Port::Vxlan { id, port, from } => {
                if let Some(link) = existing {
                    let has = |option| link.vxlan.contains(&option);
                    if has(InfoVxlan::Port(*port)) && from.map(InfoVxlan::Local).is_none_or(has) {
                        return Ok(Some(link.clone()));
                    }
                    let removed = self.handle.link().del(link.index).execute().await;
                    removed.map_err(cannot("remove", name))?;
                }
                let vxlan = LinkVxlan::new(name, *id).port(*port).learning(false);
                let vxlan = vxlan.local(from.unwrap_or(Ipv4Addr::UNSPECIFIED));
                let created = self.handle.link().add(vxlan.build()).execute().await;
                created.map_err(cannot("make", name))?;
            }
            Port::Uplink { bridge: host } => {
                let far = far_name(bridge.number);
                if existing.is_none() {
                    let pair = LinkVeth::new(name, &far).build();
                    let created = self.handle.link().add(pair).execute().await;
                    created.map_err(cannot("make", name))?;
                }
                self.defer_to_bridge(&far, host).await?;
                let host = self.find(host).await.map_err(cannot("find", host))?;
                let end = self.find(&far).await.map_err(cannot("find", &far))?;
                self.join(&far, &end, host.index, &[]).await?;
            }
        }
        self.find(name).await.map(Some).map_err(cannot("find", name))
    }

    /// Attaches a link to a bridge and brings it up. The port options are set before any frame
    /// passes.
    async fn join(
        &self,
        name: &str,
        link: &ObservedLink,
        bridge: u32,
        options: &[InfoBridgePort],
    ) -> Result<(), LinkSetupError> {
        let is_port = link.bridge == Some(bridge);
        if !is_port {
            let port = LinkUnspec::new_with_index(link.index).controller(bridge).build();
            let joined = self.handle.link().change(port).execute().await;
            joined.map_err(cannot("connect", name))?;
        }
        if options.iter().any(|option| !is_port || !link.options.contains(option)) {
            let port = LinkBridgePort::new(link.index);
            let add = LinkMessageBuilder::<LinkBridgePort>::append_info_data;
            let port = options.iter().cloned().fold(port, add);
            let set = self.handle.link().set_port(port.build()).execute().await;
            set.map_err(cannot("set up", name))?;
        }
        if link.is_up {
            return Ok(());
        }
        self.disable_host_addressing(link.index).await;
        self.bring_up(name, link.index).await
    }

    /// Disables ARP replies and IPv6 address generation on an interface, because the host is not a
    /// member of these networks.
    async fn disable_host_addressing(&self, index: u32) {
        let mut quiet = InetDevConf::default();
        quiet.arp_ignore = ARP_IGNORE_ALL;
        let quiet = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(quiet)]);
        let none = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
        for part in [quiet, AfSpecUnspec::Inet6(vec![none])] {
            let part = LinkAttribute::AfSpecUnspec(vec![part]);
            let silent = LinkUnspec::new_with_index(index).append_extra_attribute(part).build();
            // Ignore errors. A kernel without IPv6 rejects the IPv6 setting, but then generates no
            // IPv6 address anyway.
            let _ = self.handle.link().change(silent).execute().await;
        }
    }

    async fn bring_up(&self, name: &str, index: u32) -> Result<(), LinkSetupError> {
        let up = LinkUnspec::new_with_index(index).up().build();
        self.handle.link().change(up).execute().await.map_err(cannot("bring up", name))
    }

    /// Reconciles the forwarding database: the bridge port of each MAC and, for VXLAN, the remote
    /// host.
    async fn set_macs(
        &self,
        name: &str,
        index: u32,
        bridge: &Bridge,
        ports: &BTreeMap<&str, (u32, &Port)>,
        observed: &ObservedLinks,
    ) -> Result<(), LinkSetupError> {
        let vxlan = ports.values().find_map(|(index, port)| match port {
            Port::Vxlan { port, .. } => Some((*index, *port)),
            Port::Vm { .. } | Port::Trunk | Port::Uplink { .. } => None,
        });
        let installed = observed.fdb.iter().filter(|((on, _), _)| *on == index);
        for ((_, mac), port) in installed.filter(|((_, mac), _)| !bridge.fdb.contains_key(mac)) {
            self.delete_fdb_entry(*port, *mac, NeighbourFlags::Controller)
                .await
                .map_err(neighbour_error(name))?;
        }
        let is_remote = |mac: &[u8; 6]| matches!(bridge.fdb.get(mac), Some(PortBacking::Vxlan(_)));
        for (on, mac) in observed.vxlan_fdb.keys().filter(|(_, mac)| !is_remote(mac)) {
            if vxlan.is_some_and(|(vxlan, _)| vxlan == *on) {
                self.delete_fdb_entry(*on, *mac, NeighbourFlags::Own)
                    .await
                    .map_err(neighbour_error(name))?;
            }
        }
        for (mac, backing) in &bridge.fdb {
            let port = match backing {
                PortBacking::Port(port) => ports.get(port.as_str()).map(|(port, _)| *port),
                PortBacking::Vxlan(at) => {
                    let Some((vxlan, own_port)) = vxlan else { continue };
                    if !observed.has_vxlan_entry(vxlan, *mac, *at, own_port) {
                        self.set_host_entry(vxlan, *mac, *at)
                            .await
                            .map_err(neighbour_error(name))?;
                    }
                    Some(vxlan)
                }
            };
            if let Some(port) = port.filter(|port| observed.fdb.get(&(index, *mac)) != Some(port)) {
                let entry = self.handle.neighbours().add_bridge(port, mac);
                let entry = entry.state(NeighbourState::Noarp).flags(NeighbourFlags::Controller);
                entry.replace().execute().await.map_err(neighbour_error(name))?;
            }
        }
        Ok(())
    }

    /// Makes the VXLAN device send frames for `mac` to the host `at`.
    async fn set_host_entry(
        &self,
        vxlan: u32,
        mac: [u8; 6],
        at: SocketAddrV4,
    ) -> Result<(), Error> {
        let entry = self.handle.neighbours().add_bridge(vxlan, &mac);
        let mut entry = entry.flags(NeighbourFlags::Own).destination(IpAddr::V4(*at.ip()));
        entry.message_mut().attributes.push(NeighbourAttribute::Port(at.port()));
        entry.replace().execute().await
    }

    async fn delete_fdb_entry(
        &self,
        at: u32,
        mac: [u8; 6],
        flags: NeighbourFlags,
    ) -> Result<(), Error> {
        let mut entry = NeighbourMessage::default();
        entry.header.family = AddressFamily::Bridge;
        entry.header.ifindex = at;
        entry.header.flags = flags;
        entry.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
        self.handle.neighbours().del(entry).execute().await.or_else(ignore_errno(libc::ENOENT))
    }

    /// Reconciles the neighbour entries from which the bridge answers ARP requests.
    async fn set_neighbours(
        &self,
        name: &str,
        index: u32,
        bridge: &Bridge,
        observed: &ObservedLinks,
    ) -> Result<(), LinkSetupError> {
        let known = observed.neighbours.keys().filter(|(on, _)| *on == index);
        for (_, address) in known.filter(|(_, address)| !bridge.neighbours.contains_key(address)) {
            let mut entry = NeighbourMessage::default();
            entry.header.family = AddressFamily::Inet;
            entry.header.ifindex = index;
            let address = NeighbourAddress::Inet(*address);
            entry.attributes.push(NeighbourAttribute::Destination(address));
            let deleted = self.handle.neighbours().del(entry).execute().await;
            deleted.or_else(ignore_errno(libc::ENOENT)).map_err(neighbour_error(name))?;
        }
        for (address, mac) in &bridge.neighbours {
            if observed.neighbours.get(&(index, *address)) != Some(mac) {
                let entry = self.handle.neighbours().add(index, IpAddr::V4(*address));
                let entry = entry.link_layer_address(mac).replace();
                entry.execute().await.map_err(neighbour_error(name))?;
            }
        }
        Ok(())
    }

    async fn find(&self, name: &str) -> Result<ObservedLink, Error> {
        let mut found = pin!(self.handle.link().get().match_name(name).execute());
        let message = found.try_next().await?.ok_or(Error::RequestFailed)?;
        observed::link(message).map(|(_, link)| link).ok_or(Error::RequestFailed)
    }
}

/// Returns the bridge port options for a [`Port`]. The proxy ARP options keep flooded frames from a
/// VM's port, and keep ARP requests that the bridge has answered from the trunk tap to the switch.
fn options(port: &Port) -> Vec<InfoBridgePort> {
    use InfoBridgePort::{
        BroadcastFlood, Learning, MulticastFlood, ProxyARP, ProxyARPWifi, UnicastFlood,
    };
    match port {
        Port::Vm { floods } => vec![Learning(false), UnicastFlood(false), ProxyARP(!floods)],
        Port::Trunk => vec![Learning(false), UnicastFlood(true), ProxyARPWifi(true)],
        Port::Vxlan { .. } => {
            vec![Learning(false), UnicastFlood(false), BroadcastFlood(false), MulticastFlood(false)]
        }
        Port::Uplink { .. } => vec![Learning(true), UnicastFlood(true)],
    }
}

/// Whether `name` is a bridge, VXLAN device or veth pair that only [`Links`] creates.
fn is_managed(name: &str) -> bool {
    let mut numbers = ["bn", "bx", "bp"].into_iter().filter_map(|kind| name.strip_prefix(kind));
    numbers.any(|number| number.parse::<u32>().is_ok())
}

/// Whether `name` is a VM's tap.
fn is_vm_tap(name: &str) -> bool {
    let digits = name.strip_prefix("b0").filter(|digits| digits.len() == 12);
    digits.is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn cannot(what: &'static str, interface: &str) -> impl FnOnce(Error) -> LinkSetupError + use<> {
    let interface = interface.to_owned();
    move |source| LinkSetupError { what, interface, source: Box::new(source) }
}

fn neighbour_error(bridge: &str) -> impl FnOnce(Error) -> LinkSetupError + use<> {
    cannot("set neighbour entries on", bridge)
}

/// Returns an error handler that treats the errno `code` as success.
fn ignore_errno(code: i32) -> impl FnOnce(Error) -> Result<(), Error> {
    move |error| {
        let is_match =
            matches!(&error, Error::NetlinkError(message) if message.raw_code() == -code);
        if is_match { Ok(()) } else { Err(error) }
    }
}

#[cfg(test)]
mod tests;
