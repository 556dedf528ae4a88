//! The packet filter for kernel forwarding, as two nftables tables.
//!
//! | module | purpose |
//! |---|---|
//! | `rules` | the fixed chains; `rules.nft` has them in `nft` syntax |
//! | `expressions` | the building blocks of rules |
//! | `sets` | interface names, addresses and ports of VMs |
//! | `batch` | netlink messages and their socket |
//! | `counters` | counts of dropped packets |
//!
//! Guarantees:
//! - Updates change only the sets, never the chains, so the record of UDP peers is preserved.
//! - The filter stays in force while no berth process is running.
//!
//! The `nft` program is not used. Nothing prevents another program from flushing all tables, as
//! firewall services do when they start. All traffic is then allowed until [`NftFilter::apply`] is
//! called, so poll [`NftFilter::is_installed`].

mod batch;
mod counters;
mod expressions;
mod rules;
mod sets;

use batch::{NftMessage, NftSocket};
use berth_model::{Protocol, Rates, Subnet, Trust};
use sets::{ElementData, Elements, SETS, SetShape};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The desired filter configuration for all VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterSpec {
    /// The filter configuration of each VM, by tap name.
    pub vms: BTreeMap<String, NicFilterSpec>,
    pub trunks: BTreeSet<String>,
    /// Interfaces other than VM taps whose frames must not reach the host's network stack: the
    /// remaining ports of berth's bridges, and berth's ports on the host's bridges.
    pub sealed: BTreeSet<String>,
    /// The VXLAN port, and the hosts that may send to it.
    pub vxlan: Option<(u16, BTreeSet<IpAddr>)>,
}

/// The filter configuration of one VM's first NIC. The MAC addresses cover all of its NICs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NicFilterSpec {
    /// The MACs of all the VM's NICs. Frames of additional NICs pass with VLAN tags.
    pub macs: BTreeSet<[u8; 6]>,
    /// The permitted source MAC and addresses. `None` if the VM may send no untagged frames.
    pub sender: Option<([u8; 6], Ipv4Addr, Option<Ipv6Addr>)>,
    pub trust: Trust,
    /// Maps each published port on the NIC's address to its container port.
    pub ports: BTreeMap<(Protocol, u16), u16>,
    /// The network's subnet, if the trust level treats peers differently from the outside. Level
    /// `peers` allows only this subnet. Level `outbound` blocks it on a network with a berth
    /// gateway.
    pub peer_subnet: Option<Subnet>,
    /// Whether the NIC's address is a DHCP lease. If so, DHCP replies pass from any sender, because
    /// a different server may answer a renewal.
    pub uses_dhcp: bool,
    /// The VM's broadcasts bypass the switch and its rate limit, so nftables must limit them.
    pub floods: bool,
    pub rates: Rates,
}

/// The nftables filter in the kernel.
pub struct NftFilter {
    socket: NftSocket,
    /// The elements of the nftables sets that are installed in the kernel, or `None` if they are
    /// unknown.
    installed: Option<Elements>,
}

impl NftFilter {
    /// Creates the tables if they are missing. The rules of a previous switch stay in force until
    /// [`NftFilter::apply`].
    pub fn open() -> io::Result<NftFilter> {
        let mut socket = NftSocket::open()?;
        socket.commit(batch::tables())?;
        Ok(NftFilter { socket, installed: None })
    }

    /// Applies the changes in one transaction. After an error, the kernel is unchanged and the next
    /// call rewrites the whole configuration.
    pub fn apply(&mut self, spec: &FilterSpec) -> io::Result<()> {
        let desired = sets::elements(spec);
        let is_installed = self.is_installed();
        match self.installed.take().filter(|_| is_installed) {
            Some(installed) => self.socket.commit(changes(&installed, &desired))?,
            None => match self.socket.commit(full_batch(&desired)) {
                // Another berth release defined an nftables set with the same name but a different
                // type, so delete and recreate the tables.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    let reset = batch::tables().into_iter().chain(batch::delete_tables());
                    self.socket.commit(reset.chain(full_batch(&desired)).collect())?;
                }
                done => done?,
            },
        }
        self.installed = Some(desired);
        Ok(())
    }

    /// Whether both tables still exist in the kernel.
    pub fn is_installed(&mut self) -> bool {
        self.socket.has_tables().unwrap_or(false)
    }

    /// Returns the frames dropped since the rules were installed, keyed by the rule's comment: a
    /// reason from [`berth_metrics::node::SWITCH_LOSSES`].
    pub fn dropped(&self) -> io::Result<BTreeMap<String, u64>> {
        Ok(counters::packets(&NftSocket::open()?.rules()?))
    }
}

/// Builds an nftables batch that replaces the whole filter, but keeps the kernel's record of the
/// UDP peers that guests have sent to.
fn full_batch(desired: &Elements) -> Vec<NftMessage> {
    let chains = rules::chains();
    let mut requests = batch::tables();
    requests.extend(SETS.iter().map(batch::set));
    requests.extend(chains.iter().map(batch::chain));
    requests.extend(batch::flush_rules());
    for chain in &chains {
        requests.extend(chain.rules.iter().map(|rule| batch::rule(chain, rule)));
    }
    requests.extend(SETS.iter().filter(|set| set.form != SetShape::Dynamic).map(batch::flush_set));
    requests.extend(changes(&Elements::new(), desired));
    requests
}

/// Builds the messages that change the set elements from `installed` to `desired`.
fn changes(installed: &Elements, desired: &Elements) -> Vec<NftMessage> {
    let none = BTreeMap::new();
    let mut requests = Vec::new();
    for set in SETS {
        let installed = installed.get(set.name).unwrap_or(&none);
        let desired = desired.get(set.name).unwrap_or(&none);
        // An element whose value changed is removed and added again.
        requests.extend(batch::remove(set, &missing(installed, desired)));
        requests.extend(batch::put(set, &missing(desired, installed)));
    }
    requests
}

/// Returns the elements of `left` that are missing or different in `right`.
fn missing<'a>(
    left: &'a BTreeMap<Vec<u8>, ElementData>,
    right: &BTreeMap<Vec<u8>, ElementData>,
) -> Vec<(&'a Vec<u8>, &'a ElementData)> {
    left.iter().filter(|(key, value)| right.get(*key) != Some(*value)).collect()
}

#[cfg(test)]
mod tests;
