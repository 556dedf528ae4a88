//! Network information that hosts report in the labels of their facts: switch addresses, IP
//! addresses, and the ports that the hosts use themselves.
//!
//! Guarantees: the indexes match the labels (checked by `invariants`). A switch is identified by
//! its key, so a host cannot register with another host's key.
//!
//! Does not: notify switches; `directory` does.

use super::directory_index::remove_from;
use crate::fleet::Fleet;
use crate::fleet::admit::invalid;
use crate::fleet::indexes::Indexes;
use berth_model::network::{
    ADDRESSES_LABEL, HostAddresses, OWN_PORTS_LABEL, SWITCH_LABEL, VXLAN_LABEL,
};
use berth_model::{FeatureLevel, Host, HostFacts, HostId, Rejection, SwitchAddress};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::sync::Arc;

const FIRST: HostId = HostId::from_bytes([0; 16]);

impl Indexes {
    /// Indexes the host's switch address, IP addresses and service ports. Replaces the entries for
    /// `before`, the host's previous record.
    pub fn put_switch(&mut self, host: &Host, before: Option<&Host>) {
        if let Some(before) = before {
            if before.cluster == host.cluster && Arc::ptr_eq(&before.facts, &host.facts) {
                return;
            }
            self.take_switch(before);
        }
        let addresses = addresses_of(&host.facts);
        for address in &addresses.all {
            self.addresses.insert((*address, host.id));
            if let IpAddr::V4(address) = address {
                self.directory.add_address(*address);
            }
        }
        self.directory.put_ipv6(host.id, &addresses);
        let addresses = (addresses != HostAddresses::default()).then(|| Arc::new(addresses));
        self.host_addresses.extend(addresses.clone().map(|addresses| (host.id, addresses)));
        if let Some(switch) = switch_of(&host.facts) {
            self.switches.insert(host.id, (host.cluster, switch));
            self.switch_keys.insert((switch.key, host.id));
            let switches = self.directory.switches.entry(host.cluster).or_default();
            switches.insert(host.id, Arc::new((switch, addresses)));
        }
        for port in own_ports(&host.facts) {
            self.own_ports.insert((port, host.id));
        }
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.get_next(&(address, FIRST)).is_some_and(|(own, _)| *own == address)
    }

    pub fn take_switch(&mut self, host: &Host) {
        if let Some((cluster, switch)) = self.switches.remove(&host.id) {
            remove_from(&mut self.directory.switches, &cluster, &host.id);
            self.switch_keys.remove(&(switch.key, host.id));
        }
        self.directory.ipv6.remove(&host.id);
        let addresses = self.host_addresses.remove(&host.id);
        for address in addresses.iter().flat_map(|addresses| &addresses.all) {
            self.addresses.remove(&(*address, host.id));
            if let IpAddr::V4(unused) = address
                && !self.has_address(*address)
            {
                self.directory.remove_address(*unused);
            }
        }
        for port in own_ports(&host.facts) {
            self.own_ports.remove(&(port, host.id));
            self.port_freed(port);
        }
    }
}

impl Fleet {
    /// Each host's IP addresses and VXLAN address, which other hosts need in addition to its switch
    /// address.
    pub fn host_addresses(&self) -> impl Iterator<Item = (HostId, &HostAddresses)> {
        self.indexes.host_addresses.iter().map(|(host, addresses)| (*host, &**addresses))
    }

    /// Returns each scheduler replica's host, if their addresses show that they share a machine.
    pub fn hosts_of_replicas(&self) -> BTreeMap<u64, Option<HostId>> {
        let owner = |address: IpAddr| {
            let from = self.indexes.addresses.range((address, FIRST)..);
            let mut owners = from.take_while(|(own, _)| *own == address).map(|(_, host)| *host);
            // The hosts of a local cell all report the addresses of the machine.
            owners.next().filter(|_| owners.next().is_none())
        };
        self.replica_infos.iter().map(|(id, info)| (*id, owner(info.nodes.ip()))).collect()
    }

    /// Whether any host uses the port for its own services.
    pub fn is_own_port(&self, port: u16) -> bool {
        let mut from = self.indexes.own_ports.range((port, FIRST)..);
        from.next().is_some_and(|(own, _)| *own == port)
    }

    /// Whether any host has the address. Also true if no host reports its addresses, as with older
    /// nodes.
    pub(in crate::fleet) fn is_host_address(&self, address: Ipv4Addr) -> bool {
        self.indexes.addresses.is_empty() || self.indexes.has_address(address.into())
    }

    /// Rejects a host whose switch reports the same public key as another host's switch, because
    /// other switches would accept tunnel traffic from only one of the two. The host that
    /// registered first keeps the key.
    pub(in crate::fleet) fn check_switch(
        &self,
        id: HostId,
        facts: &HostFacts,
    ) -> Result<(), Rejection> {
        let knows = self.feature_level >= FeatureLevel::NETWORKS;
        let Some(SwitchAddress { key, .. }) = switch_of(facts).filter(|_| knows) else {
            return Ok(());
        };
        if self.indexes.switch_keys.contains(&(key, id)) {
            return Ok(());
        }
        let mut from = self.indexes.switch_keys.range((key, FIRST)..);
        let holder = from.next().filter(|(other, _)| *other == key);
        let Some(holder) = holder.and_then(|(_, holder)| self.host(*holder)) else { return Ok(()) };
        let rule = format!(
            "its switch has the same key as host {}; delete switch.key on one of the two hosts \
             and restart that switch",
            holder.facts.name
        );
        Err(invalid("host", &facts.name, &rule))
    }
}

fn switch_of(facts: &HostFacts) -> Option<SwitchAddress> {
    facts.labels.get(SWITCH_LABEL)?.parse().ok()
}

fn addresses_of(facts: &HostFacts) -> HostAddresses {
    let vxlan = facts.labels.get(VXLAN_LABEL).and_then(|label| label.parse().ok());
    HostAddresses { all: parse_list_label(facts, ADDRESSES_LABEL).collect(), vxlan }
}

fn own_ports(facts: &HostFacts) -> impl Iterator<Item = u16> {
    parse_list_label(facts, OWN_PORTS_LABEL)
}

/// Parses a comma-separated label value, skipping invalid entries.
fn parse_list_label<T: FromStr>(facts: &HostFacts, label: &str) -> impl Iterator<Item = T> {
    let text = facts.labels.get(label).map_or("", String::as_str);
    text.split(',').filter_map(|part| part.trim().parse().ok())
}
