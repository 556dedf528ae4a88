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
//! firewall services do when they start. All traffic is then allowed until [`NftFilter::follow`] is
//! called, so poll [`NftFilter::is_there`].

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
    /// By names of their taps.
    pub machines: BTreeMap<String, NicFilterSpec>,
    pub trunks: BTreeSet<String>,
    /// Beside these, interfaces of which no frame is for the host itself: others that are ports of
    /// our bridges, and our ports of the host's.
    pub sealed: BTreeSet<String>,
    /// Its port, and the hosts that may send there.
    pub vxlan: Option<(u16, BTreeSet<IpAddr>)>,
}

/// The filter configuration of one VM's first NIC. The MAC addresses cover all of its NICs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NicFilterSpec {
    /// Of all its NICs: frames of the others pass with tags.
    pub macs: BTreeSet<[u8; 6]>,
    /// `None`: it sends nothing without a tag.
    pub sender: Option<([u8; 6], Ipv4Addr, Option<Ipv6Addr>)>,
    pub trust: Trust,
    /// Published ports of its own address, and the container's behind them.
    pub ports: BTreeMap<(Protocol, u16), u16>,
    /// The subnet of its network, if others there are to it something else than the outside: with
    /// level peers it speaks with them alone, with level outbound, on a network that has a gateway
    /// of ours, never with them. Else `None`.
    pub fellows: Option<Subnet>,
    /// The address is a DHCP lease, and other servers may respond to a renewal.
    pub lent: bool,
    /// What it sends to all goes past the switch, which bounds that of the others.
    pub asks: bool,
    pub rates: Rates,
}

/// The nftables filter in the kernel.
pub struct NftFilter {
    line: NftSocket,
    /// `None`: nobody knows what the kernel has.
    held: Option<Elements>,
}

impl NftFilter {
    /// Makes the tables if they are not there. What an earlier switch put into them counts until
    /// [`NftFilter::follow`].
    pub fn open() -> io::Result<NftFilter> {
        let mut line = NftSocket::open()?;
        line.commit(batch::tables())?;
        Ok(NftFilter { line, held: None })
    }

    /// One transaction of what is new. An error leaves the kernel as it was; the next call begins
    /// anew.
    pub fn follow(&mut self, guards: &FilterSpec) -> io::Result<()> {
        let wanted = sets::elements(guards);
        let is_there = self.is_there();
        match self.held.take().filter(|_| is_there) {
            Some(held) => self.line.commit(changes(&held, &wanted))?,
            None => match self.line.commit(whole(&wanted)) {
                // A set of another release has another shape.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    let anew = batch::tables().into_iter().chain(batch::no_tables());
                    self.line.commit(anew.chain(whole(&wanted)).collect())?;
                }
                done => done?,
            },
        }
        self.held = Some(wanted);
        Ok(())
    }

    /// Whether nobody has removed the tables.
    pub fn is_there(&mut self) -> bool {
        self.line.has_tables().unwrap_or(false)
    }

    /// Frames since this filter first followed, by the comment of the rule that dropped them: one of
    /// [`berth_metrics::node::SWITCH_LOSSES`].
    pub fn dropped(&self) -> io::Result<BTreeMap<String, u64>> {
        Ok(counters::packets(&NftSocket::open()?.rules()?))
    }
}

/// All but what the kernel itself remembers, whatever is there.
fn whole(wanted: &Elements) -> Vec<NftMessage> {
    let chains = rules::chains();
    let mut requests = batch::tables();
    requests.extend(SETS.iter().map(batch::set));
    requests.extend(chains.iter().map(batch::chain));
    requests.extend(batch::no_rules());
    for chain in &chains {
        requests.extend(chain.rules.iter().map(|rule| batch::rule(chain, rule)));
    }
    requests.extend(SETS.iter().filter(|set| set.form != SetShape::Memory).map(batch::no_elements));
    requests.extend(changes(&Elements::new(), wanted));
    requests
}

/// From what the sets hold to what they are to hold.
fn changes(held: &Elements, wanted: &Elements) -> Vec<NftMessage> {
    let none = BTreeMap::new();
    let mut requests = Vec::new();
    for set in SETS {
        let held = held.get(set.name).unwrap_or(&none);
        let wanted = wanted.get(set.name).unwrap_or(&none);
        // An element whose key stays and whose worth does not goes, and comes again.
        requests.extend(batch::remove(set, &missing(held, wanted)));
        requests.extend(batch::put(set, &missing(wanted, held)));
    }
    requests
}

/// What `there` has and `here` has not.
fn missing<'a>(
    there: &'a BTreeMap<Vec<u8>, ElementData>,
    here: &BTreeMap<Vec<u8>, ElementData>,
) -> Vec<(&'a Vec<u8>, &'a ElementData)> {
    there.iter().filter(|(key, worth)| here.get(*key) != Some(*worth)).collect()
}

#[cfg(test)]
mod tests;
