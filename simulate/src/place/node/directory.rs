//! The directory of a simulated host, reduced to the addresses of its networks' members.
//!
//! Real hosts each decode a large network on their own CPUs. Simulated hosts share one core, so all
//! of them receive such a network, and only a sample decodes it.

use berth_model::NetworkId;
use berth_model::network::DirectoryUpdate;
use berth_model::session::FromScheduler;
use berth_model::tables::{ReceivedTables, Rows, Table, TableChange, TableCommit};
use berth_wire::codec;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

/// Number of hosts that decode every row.
const SAMPLE: usize = 8;
/// Any other host decodes only the members, and only until it has this many.
const MEMBERS_MAX: usize = 256;

/// The first bytes of a message with members. The first of them starts every message with rows.
static MEMBER_ROWS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let rows = Rows::empty(Table::Members(NetworkId::from_bytes([0; 32])));
    codec::encode(&FromScheduler::Rows(Box::new(rows)))[..2].to_vec()
});

#[derive(Default)]
pub(super) struct SimulatedDirectory {
    pub tables: ReceivedTables,
    is_sampled: bool,
    has_given_up: bool,
    members: BTreeSet<(NetworkId, Ipv4Addr)>,
}

impl SimulatedDirectory {
    pub fn new(host_number: usize) -> SimulatedDirectory {
        SimulatedDirectory { is_sampled: host_number < SAMPLE, ..SimulatedDirectory::default() }
    }

    /// `None` once the host has stopped decoding them.
    pub fn members(&self) -> Option<&BTreeSet<(NetworkId, Ipv4Addr)>> {
        (!self.has_given_up).then_some(&self.members)
    }

    /// Whether this host does not decode the message.
    pub fn skips(&self, message: &[u8]) -> bool {
        !self.is_sampled
            && message.starts_with(&MEMBER_ROWS[..1])
            && (self.has_given_up || !message.starts_with(&MEMBER_ROWS))
    }

    pub fn update(&mut self, update: DirectoryUpdate) {
        self.tables = ReceivedTables::default();
        if update.whole {
            self.members.clear();
        }
        self.apply(update.neighbours.into_iter().map(|(key, member)| (key, member.is_some())));
    }

    pub fn commit(&mut self, commit: TableCommit) {
        let committed = self.tables.commit(commit);
        if committed.is_first {
            self.members.clear();
        }
        for (table, change) in committed.commit {
            if let (Table::Members(id), TableChange::Replaced(_) | TableChange::Removed) =
                (table, change)
            {
                self.members.retain(|(network, _)| *network != id);
            }
        }
        for rows in committed.rows {
            if let Rows::Members(id, rows) = rows {
                self.apply(rows.into_iter().map(|(address, it)| ((id, address), it.is_some())));
            }
        }
    }

    fn apply(&mut self, changes: impl Iterator<Item = ((NetworkId, Ipv4Addr), bool)>) {
        if self.has_given_up {
            return;
        }
        for (key, is_member) in changes {
            if is_member {
                self.members.insert(key)
            } else {
                self.members.remove(&key)
            };
        }
        if !self.is_sampled && self.members.len() > MEMBERS_MAX {
            (self.has_given_up, self.members) = (true, BTreeSet::new());
        }
    }
}
