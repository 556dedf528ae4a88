//! A host's network and service directories, sent as tables. Pure.
//!
//! Many hosts receive the same table, so the leader encodes its rows once. It sends any number of
//! [`Rows`], and then a [`TableCommit`] that applies them together. The commit gives the digest of
//! each changed table. The node returns the digests in its next session, and receives only the
//! tables that differ.

use crate::ids::{ContainerId, HostId, NetworkId, ServiceId};
use crate::network::{
    AddressRanges, AddressRangesUpdate, Directory, HostAddresses, HostPort, Neighbour, Network,
    PortTarget, SwitchAddress, apply_changes,
};
use crate::service::{Backend, Frontend, ServiceDirectory};
use crate::set_digest::SetDigest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Table {
    Ranges,
    Frontends,
    Backends(ServiceId),
    Networks,
    Members(NetworkId),
    Ports,
    Switches,
    Addresses,
}

/// Changes to one [`Table`], in order. A `None` value removes the row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rows {
    Ranges(Vec<(Ipv4Addr, Option<Ipv4Addr>)>),
    Frontends(Vec<(ServiceId, Option<Frontend>)>),
    Backends(ServiceId, Vec<(ContainerId, Option<Backend>)>),
    Networks(Vec<(NetworkId, Option<Network>)>),
    Members(NetworkId, Vec<(Ipv4Addr, Option<Neighbour>)>),
    Ports(Vec<(HostPort, Option<PortTarget>)>),
    Switches(Vec<(HostId, Option<SwitchAddress>)>),
    Addresses(Vec<(HostId, Option<HostAddresses>)>),
}

/// The effect of the rows since the previous commit, for each table that has changed.
pub type TableCommit = Vec<(Table, TableChange)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TableChange {
    /// The rows change the table, which then has this digest.
    Changed(SetDigest),
    /// The rows are the whole table.
    Replaced(SetDigest),
    Removed,
}

/// A node's record of its tables.
#[derive(Debug, Default)]
pub struct ReceivedTables {
    digests: BTreeMap<Table, SetDigest>,
    uncommitted: Vec<Rows>,
}

/// The changes of one commit.
#[derive(Debug)]
pub struct CommittedRows {
    /// Whether the directory has content that no table accounts for, and must be emptied first.
    pub is_first: bool,
    /// Likewise for the service directory.
    has_first_services: bool,
    pub commit: TableCommit,
    pub rows: Vec<Rows>,
}

impl Rows {
    pub fn empty(table: Table) -> Rows {
        match table {
            Table::Ranges => Rows::Ranges(Vec::new()),
            Table::Frontends => Rows::Frontends(Vec::new()),
            Table::Backends(service) => Rows::Backends(service, Vec::new()),
            Table::Networks => Rows::Networks(Vec::new()),
            Table::Members(network) => Rows::Members(network, Vec::new()),
            Table::Ports => Rows::Ports(Vec::new()),
            Table::Switches => Rows::Switches(Vec::new()),
            Table::Addresses => Rows::Addresses(Vec::new()),
        }
    }
}

impl ReceivedTables {
    /// Drops the uncommitted rows of the previous session, and returns the digests for the next.
    pub fn resume(&mut self) -> BTreeMap<Table, SetDigest> {
        self.uncommitted = Vec::new();
        self.digests.clone()
    }

    pub fn push(&mut self, rows: Rows) {
        self.uncommitted.push(rows);
    }

    pub fn commit(&mut self, commit: TableCommit) -> CommittedRows {
        let is_first = self.digests.is_empty();
        let had_services = self.digests.contains_key(&Table::Frontends);
        for (table, change) in &commit {
            match change {
                TableChange::Changed(digest) | TableChange::Replaced(digest) => {
                    self.digests.insert(*table, *digest)
                }
                TableChange::Removed => self.digests.remove(table),
            };
        }
        let has_first_services = !had_services && self.digests.contains_key(&Table::Frontends);
        let rows = std::mem::take(&mut self.uncommitted);
        CommittedRows { is_first, has_first_services, commit, rows }
    }
}

impl CommittedRows {
    pub fn changes(&self, table: Table) -> bool {
        self.commit.iter().any(|(changed, _)| *changed == table)
    }

    /// `services` stays shared unless it changes.
    pub fn apply(
        self,
        directory: &mut Directory,
        services: &mut Arc<ServiceDirectory>,
        ranges: &mut Option<AddressRanges>,
    ) {
        if self.is_first {
            *directory = Directory::default();
        }
        if self.has_first_services {
            *services = Arc::default();
        }
        for (table, change) in self.commit {
            match (table, change) {
                // A VM that has just left may still send through this host's gateway, so the
                // hosts' addresses stay blocked.
                (_, TableChange::Changed(_)) | (Table::Ranges, TableChange::Removed) => {}
                (Table::Ranges, _) => *ranges = Some(AddressRanges::default()),
                (Table::Frontends, _) => Arc::make_mut(services).frontends.clear(),
                (Table::Backends(id), _) => {
                    let all = [0, u8::MAX].map(|byte| (id, ContainerId::from_bytes([byte; 32])));
                    remove_range(&mut Arc::make_mut(services).backends, all);
                }
                (Table::Networks, _) => directory.networks.clear(),
                (Table::Members(id), _) => {
                    let all = [(id, Ipv4Addr::UNSPECIFIED), (id, Ipv4Addr::BROADCAST)];
                    remove_range(&mut directory.neighbours, all);
                }
                (Table::Ports, _) => directory.ports.clear(),
                (Table::Switches, _) => directory.hosts.clear(),
                (Table::Addresses, _) => directory.addresses.clear(),
            }
        }
        for rows in self.rows {
            match rows {
                Rows::Ranges(rows) => ranges
                    .get_or_insert_default()
                    .update(AddressRangesUpdate { whole: false, ranges: rows }),
                Rows::Frontends(rows) => {
                    apply_changes(&mut Arc::make_mut(services).frontends, rows);
                }
                Rows::Backends(id, rows) => {
                    let rows = rows.into_iter().map(|(task, it)| ((id, task), it));
                    apply_changes(&mut Arc::make_mut(services).backends, rows);
                }
                Rows::Networks(rows) => apply_changes(&mut directory.networks, rows),
                Rows::Members(id, rows) => {
                    let rows = rows.into_iter().map(|(address, it)| ((id, address), it));
                    apply_changes(&mut directory.neighbours, rows);
                }
                Rows::Ports(rows) => apply_changes(&mut directory.ports, rows),
                Rows::Switches(rows) => apply_changes(&mut directory.hosts, rows),
                Rows::Addresses(rows) => apply_changes(&mut directory.addresses, rows),
            }
        }
    }
}

fn remove_range<K: Ord, V>(map: &mut BTreeMap<K, V>, [first, last]: [K; 2]) {
    map.extract_if(first..=last, |_, _| true).for_each(drop);
}
