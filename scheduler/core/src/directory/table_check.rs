//! Checks the tables that hosts receive against their full directories, for tests and the simulator.

use super::{SentRanges, SentServices, SentTables, SharedTables};
use super::{directory_for, ranges_for, services_for};
use crate::fleet::Fleet;
use berth_model::HostId;
use berth_model::network::{AddressRanges, Directory};
use berth_model::service::ServiceDirectory;
use berth_model::session::{FromScheduler, MESSAGE_MAX};
use berth_model::tables::ReceivedTables;
use berth_wire::codec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A leader's sessions, and the nodes at their other ends.
#[derive(Default)]
pub struct TableSessions {
    shared: SharedTables,
    nodes: BTreeMap<HostId, Node>,
}

#[derive(Default)]
struct Node {
    sent: SentTables,
    received: ReceivedTables,
    directory: Directory,
    services: Arc<ServiceDirectory>,
    ranges: Option<AddressRanges>,
}

impl TableSessions {
    /// Sends a host its changes. Returns the size of each message.
    pub fn send(&mut self, fleet: &Fleet, host: HostId) -> Vec<usize> {
        let (node, mut sizes) = (self.nodes.entry(host).or_default(), Vec::new());
        let mut update = self.shared.update_for(fleet, (host, true), &mut node.sent);
        while let Some(update) = update.as_mut().filter(|update| !update.is_empty()) {
            let mut bytes = Vec::new();
            update.write_next(&mut bytes);
            sizes.push(bytes.len());
            let message = codec::decode(&bytes, MESSAGE_MAX).expect("a valid message");
            if let FromScheduler::Rows(rows) = message {
                node.received.push(*rows);
            } else if let FromScheduler::Tables(commit) = message {
                let rows = node.received.commit(commit);
                rows.apply(&mut node.directory, &mut node.services, &mut node.ranges);
            }
        }
        sizes
    }

    /// Sends a host its changes. Fails unless it then has the full directories, and a new leader
    /// would send it nothing.
    pub fn check(&mut self, fleet: &Fleet, host: HostId) -> Result<(), String> {
        self.send(fleet, host);
        let (mut sent, mut directory) = (None, Directory::default());
        directory.update(directory_for(fleet, host, &mut sent).unwrap_or_default());
        let (Some(sent), Some(node)) = (sent, self.nodes.get_mut(&host)) else { return Ok(()) };
        let mut services = ServiceDirectory::default();
        services
            .update(services_for(fleet, &sent, &mut SentServices::default()).unwrap_or_default());
        let ranges = ranges_for(&sent, &mut SentRanges::default()).map(|update| {
            let mut ranges = AddressRanges::default();
            ranges.update(update);
            ranges
        });
        let full = (&directory, &services, ranges.as_ref().or(node.ranges.as_ref()));
        let received = (&node.directory, &*node.services, node.ranges.as_ref());
        if received != full {
            return Err(format!("{host} was sent {received:?}, but its tables are {full:?}"));
        }
        let mut resumed = SentTables::resumed(node.received.resume());
        match SharedTables::default().update_for(fleet, (host, true), &mut resumed) {
            Some(update) => Err(format!("{host} has the wrong digests: {:?}", update.commit)),
            None => Ok(()),
        }
    }

    pub fn change_leader(&mut self) {
        self.shared = SharedTables::default();
        for node in self.nodes.values_mut() {
            node.sent = SentTables::resumed(node.received.resume());
        }
    }
}
