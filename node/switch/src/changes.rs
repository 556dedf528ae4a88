//! Computes the difference between two network states as messages of bounded size. Pure.
//! [`super::link`] sends them.
//!
//! Guarantees:
//! - Applying the changes in order yields the new state, whatever its size.
//! - Removals come first, so no address is ever assigned twice.

use super::state::{Configuration, NetworkState, NetworkStateChange};
use berth_model::Generation;
use berth_model::service::{ServiceDirectory, ServiceDirectoryUpdate};
use berth_wire::codec;
use serde::Serialize;
use std::collections::BTreeMap;

/// Maximum total size of the network state entries in one message to the switch. The message limit
/// is 16 MiB, and a single entry is smaller than a scheduler command, which has at most 4 MiB.
const BATCH_BYTES: usize = 4 << 20;

impl NetworkState {
    /// Returns the changes that turn `held` into this state, apart from the services. The result is
    /// empty if nothing else differs.
    pub fn changes_since(&self, held: &Configuration) -> Vec<NetworkStateChange> {
        self.split_changes(held, BATCH_BYTES)
    }

    /// Returns the updates that turn the service directory `held` into this state's directory.
    pub(crate) fn services_since(&self, held: &ServiceDirectory) -> Vec<ServiceDirectoryUpdate> {
        split_services(held, &self.services, BATCH_BYTES)
    }

    pub fn change(&mut self, change: NetworkStateChange) {
        for (socket_id, nic_socket) in change.cables {
            match nic_socket {
                Some(nic_socket) => self.cables.insert(socket_id, nic_socket),
                None => self.cables.remove(&socket_id),
            };
        }
        self.directory.update(change.directory);
        self.closed = change.closed;
        self.way_out = change.way_out;
        self.own_ports = change.own_ports;
        self.closed_subnets = change.closed_subnets;
    }

    fn split_changes(&self, held: &Configuration, batch_bytes: usize) -> Vec<NetworkStateChange> {
        let before = &*held.state;
        if (&self.cables, &self.directory) == (&before.cables, &before.directory)
            && self.empty_change(held.generation) == before.empty_change(held.generation)
        {
            return Vec::new();
        }
        let mut batches = ChangeBatches {
            state: self,
            done: Vec::new(),
            open: self.empty_change(held.generation),
            bytes: 0,
            batch_bytes,
        };
        let (old, new) = (&before.directory, &self.directory);
        batches.add_removed(&before.cables, &self.cables, |change| &mut change.cables);
        batches.add_removed(&old.networks, &new.networks, |change| &mut change.directory.networks);
        batches.add_removed(&old.neighbours, &new.neighbours, |change| {
            &mut change.directory.neighbours
        });
        batches.add_removed(&old.ports, &new.ports, |change| &mut change.directory.ports);
        batches.add_removed(&old.hosts, &new.hosts, |change| &mut change.directory.hosts);
        batches
            .add_removed(&old.addresses, &new.addresses, |change| &mut change.directory.addresses);
        // Send networks before their member NICs, so that a network's restrictions are in force
        // when a member is added.
        for (id, network) in new_in(&old.networks, &new.networks) {
            let entry = (*id, Some(Box::new(network.clone())));
            batches.add(entry, |change| &mut change.directory.networks);
        }
        batches.add_changed(&before.cables, &self.cables, |change| &mut change.cables);
        batches.add_changed(&old.neighbours, &new.neighbours, |change| {
            &mut change.directory.neighbours
        });
        batches.add_changed(&old.ports, &new.ports, |change| &mut change.directory.ports);
        batches.add_changed(&old.hosts, &new.hosts, |change| &mut change.directory.hosts);
        batches
            .add_changed(&old.addresses, &new.addresses, |change| &mut change.directory.addresses);
        batches.done.push(batches.open);
        batches.done
    }

    /// Creates a network state change without entries. It has only the small fields that every
    /// change message carries in full.
    fn empty_change(&self, since: Generation) -> NetworkStateChange {
        NetworkStateChange {
            since,
            generation: Generation(since.0 + 1),
            closed: self.closed.clone(),
            way_out: self.way_out,
            own_ports: self.own_ports.clone(),
            closed_subnets: self.closed_subnets.clone(),
            ..NetworkStateChange::default()
        }
    }
}

/// Splits changes into messages of bounded size.
struct ChangeBatches<'a> {
    state: &'a NetworkState,
    done: Vec<NetworkStateChange>,
    open: NetworkStateChange,
    /// Encoded size of the entries in the message that is being filled (`open`).
    bytes: usize,
    batch_bytes: usize,
}

impl ChangeBatches<'_> {
    fn add_removed<K: Clone + Ord + Serialize, V, T: Serialize>(
        &mut self,
        before: &BTreeMap<K, V>,
        now: &BTreeMap<K, V>,
        field: impl Fn(&mut NetworkStateChange) -> &mut Vec<(K, Option<T>)>,
    ) {
        for key in before.keys().filter(|key| !now.contains_key(key)) {
            self.add((key.clone(), None), &field);
        }
    }

    fn add_changed<K: Clone + Ord + Serialize, V: Clone + PartialEq + Serialize>(
        &mut self,
        before: &BTreeMap<K, V>,
        now: &BTreeMap<K, V>,
        field: impl Fn(&mut NetworkStateChange) -> &mut Vec<(K, Option<V>)>,
    ) {
        for (key, value) in new_in(before, now) {
            self.add((key.clone(), Some(value.clone())), &field);
        }
    }

    fn add<T: Serialize>(
        &mut self,
        entry: T,
        field: impl Fn(&mut NetworkStateChange) -> &mut Vec<T>,
    ) {
        let bytes = codec::encode(&entry).len();
        if self.bytes > 0 && self.bytes + bytes > self.batch_bytes {
            let next = self.state.empty_change(self.open.generation);
            self.done.push(std::mem::replace(&mut self.open, next));
            self.bytes = 0;
        }
        self.bytes += bytes;
        field(&mut self.open).push(entry);
    }
}

fn split_services(
    before: &ServiceDirectory,
    now: &ServiceDirectory,
    batch_bytes: usize,
) -> Vec<ServiceDirectoryUpdate> {
    let mut batches = ServiceBatches { updates: Vec::new(), bytes: 0, batch_bytes };
    // Send the backends first, so that a new port does not open without them.
    batches.add(&before.backends, &now.backends, |update| &mut update.backends);
    batches.add(&before.frontends, &now.frontends, |update| &mut update.frontends);
    batches.updates
}

/// Splits the changes of a service directory into messages of bounded size.
struct ServiceBatches {
    updates: Vec<ServiceDirectoryUpdate>,
    /// Encoded size of the entries in the last update.
    bytes: usize,
    batch_bytes: usize,
}

impl ServiceBatches {
    /// Adds the differences of two maps. Removals come last, so that a service keeps its old
    /// backends until it has the new ones.
    fn add<K: Copy + Ord + Serialize, V: Clone + PartialEq + Serialize>(
        &mut self,
        before: &BTreeMap<K, V>,
        now: &BTreeMap<K, V>,
        field: impl Fn(&mut ServiceDirectoryUpdate) -> &mut Vec<(K, Option<V>)>,
    ) {
        let changed = new_in(before, now).map(|(key, value)| (*key, Some(value.clone())));
        let removed = before.keys().filter(|key| !now.contains_key(key)).map(|key| (*key, None));
        for entry in changed.chain(removed) {
            let bytes = codec::encode(&entry).len();
            if self.updates.is_empty() || self.bytes + bytes > self.batch_bytes {
                self.updates.push(ServiceDirectoryUpdate::default());
                self.bytes = 0;
            }
            self.bytes += bytes;
            field(self.updates.last_mut().expect("there is an open update")).push(entry);
        }
    }
}

fn new_in<'a, K: Ord, V: PartialEq>(
    before: &'a BTreeMap<K, V>,
    now: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    now.iter().filter(|(key, value)| before.get(*key) != Some(*value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fabric::services::tests::{backend, directory};
    use crate::state::NicSocketSpec;
    use berth_model::network::{HostAddresses, Neighbour, SwitchAddress};
    use berth_model::{ContainerId, HostId, NetworkId};
    use proptest::prelude::*;
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    /// Random contents for one map of the network state. Each key maps to one of two values.
    type Entries = BTreeMap<u8, u8>;

    fn entries() -> impl Strategy<Value = Entries> {
        proptest::collection::btree_map(0_u8..12, 0_u8..2, 0..12)
    }

    fn state(
        nic_sockets: &Entries,
        neighbours: &Entries,
        hosts: &Entries,
        way_out: bool,
    ) -> NetworkState {
        let container = |value: u8| ContainerId::from_bytes([value; 32]);
        let at =
            |value: u8| SwitchAddress { address: ([192, 0, 2, value], 1).into(), key: [1; 32] };
        let mut state = NetworkState { way_out, ..NetworkState::default() };
        for (key, value) in nic_sockets {
            let nic_socket = NicSocketSpec {
                container: container(*value),
                nics: vec![],
                dns: vec![],
                ports: vec![],
            };
            state.cables.insert(key.to_string(), nic_socket);
        }
        for (key, value) in neighbours {
            let place = (NetworkId::from_bytes([1; 32]), Ipv4Addr::new(10, 0, 0, *key));
            let (mac, names) = ([2; 6], vec!["web".to_owned()]);
            let neighbour = Neighbour { container: container(*value), mac, names, at: at(1) };
            state.directory.neighbours.insert(place, neighbour);
        }
        for (key, value) in hosts {
            let host = HostId::from_bytes([*key; 16]);
            state.directory.hosts.insert(host, at(*value));
            let all = [at(*value).address.ip()].into();
            state.directory.addresses.insert(host, HostAddresses { all, vxlan: None });
        }
        state
    }

    proptest! {
        #[test]
        fn changes_applied_in_order_yield_new_state(
            before in (entries(), entries(), entries(), any::<bool>()),
            now in (entries(), entries(), entries(), any::<bool>()),
            batch_bytes in 1_usize..300,
        ) {
            let [before, now] = [before, now].map(|(cables, neighbours, hosts, way_out)| {
                state(&cables, &neighbours, &hosts, way_out)
            });
            let held = Configuration { generation: Generation(7), state: Arc::new(before.clone()) };
            let changes = now.split_changes(&held, batch_bytes);
            prop_assert_eq!(changes.is_empty(), before == now);
            let mut state = before;
            for (since, change) in (7..).zip(changes) {
                prop_assert_eq!((change.since.0, change.generation.0), (since, since + 1));
                state.change(change);
            }
            prop_assert_eq!(state, now);
        }

        #[test]
        fn service_updates_applied_in_order_yield_new_directory(
            before in entries(),
            now in entries(),
            batch_bytes in 1_usize..600,
        ) {
            let [mut held, now] = [before, now].map(|tasks| match tasks.is_empty() {
                true => ServiceDirectory::default(),
                false => directory(tasks.iter().map(|(last, host)| backend(*last, *host))),
            });
            let updates = split_services(&held, &now, batch_bytes);
            prop_assert_eq!(updates.is_empty(), held == now);
            for update in updates {
                prop_assert!(codec::encode(&update).len() < batch_bytes + 200);
                held.update(update);
            }
            prop_assert_eq!(held, now);
        }
    }

    #[test]
    fn messages_stay_within_size_bound() {
        let many: Entries = (0..200).map(|key| (key, 1)).collect();
        let state = state(&many, &many, &many, true);
        let changes = state.split_changes(&Configuration::default(), 500);
        assert!(changes.len() > 10, "{}", changes.len());
        for change in changes {
            // The bound exceeds the 500-byte limit on entries, to allow for the list lengths and
            // the fields that every message carries.
            assert!(codec::encode(&change).len() < 600);
        }
    }
}
