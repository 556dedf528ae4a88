//! Computes the difference between two network states as messages of bounded size. Pure.
//! [`super::link`] sends them.
//!
//! Guarantees:
//! - Applying the changes in order yields the new state, whatever its size.
//! - Removals come first, so no address is ever assigned twice.

use super::state::{Configuration, NetworkState, NetworkStateChange};
use berth_model::Generation;
use berth_wire::codec;
use serde::Serialize;
use std::collections::BTreeMap;

/// Size limit of the entries in one message. A message may have 16 MiB, and a single entry is
/// smaller than one command, which is 1 MiB.
const PIECE_BYTES: usize = 4 << 20;

impl NetworkState {
    /// Returns the changes that turn `held` into this state. The result is empty if they are equal.
    pub fn changes_since(&self, held: &Configuration) -> Vec<NetworkStateChange> {
        self.cut(held, PIECE_BYTES)
    }

    pub fn change(&mut self, change: NetworkStateChange) {
        for (word, cable) in change.cables {
            match cable {
                Some(cable) => self.cables.insert(word, cable),
                None => self.cables.remove(&word),
            };
        }
        self.directory.update(change.directory);
        self.closed = change.closed;
        self.way_out = change.way_out;
        self.own_ports = change.own_ports;
        self.closed_subnets = change.closed_subnets;
    }

    fn cut(&self, held: &Configuration, piece_bytes: usize) -> Vec<NetworkStateChange> {
        let before = &*held.state;
        if self == before {
            return Vec::new();
        }
        let mut pieces = ChangeBatches {
            state: self,
            done: Vec::new(),
            open: self.nothing_new(held.generation),
            bytes: 0,
            piece_bytes,
        };
        let (old, new) = (&before.directory, &self.directory);
        pieces.gone(&before.cables, &self.cables, |change| &mut change.cables);
        pieces.gone(&old.networks, &new.networks, |change| &mut change.directory.networks);
        pieces.gone(&old.neighbours, &new.neighbours, |change| &mut change.directory.neighbours);
        pieces.gone(&old.ports, &new.ports, |change| &mut change.directory.ports);
        pieces.gone(&old.hosts, &new.hosts, |change| &mut change.directory.hosts);
        pieces.gone(&old.addresses, &new.addresses, |change| &mut change.directory.addresses);
        // Networks go before their members, because they define the restrictions that apply to the
        // members.
        for (id, network) in new_in(&old.networks, &new.networks) {
            let entry = (*id, Some(Box::new(network.clone())));
            pieces.add(entry, |change| &mut change.directory.networks);
        }
        pieces.fresh(&before.cables, &self.cables, |change| &mut change.cables);
        pieces.fresh(&old.neighbours, &new.neighbours, |change| &mut change.directory.neighbours);
        pieces.fresh(&old.ports, &new.ports, |change| &mut change.directory.ports);
        pieces.fresh(&old.hosts, &new.hosts, |change| &mut change.directory.hosts);
        pieces.fresh(&old.addresses, &new.addresses, |change| &mut change.directory.addresses);
        pieces.done.push(pieces.open);
        pieces.done
    }

    /// Creates a change without entries. It has only the small fields that every message carries in
    /// full.
    fn nothing_new(&self, since: Generation) -> NetworkStateChange {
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
    /// Encoded size of the entries in `open`.
    bytes: usize,
    piece_bytes: usize,
}

impl ChangeBatches<'_> {
    fn gone<K: Clone + Ord + Serialize, V, T: Serialize>(
        &mut self,
        before: &BTreeMap<K, V>,
        now: &BTreeMap<K, V>,
        place: impl Fn(&mut NetworkStateChange) -> &mut Vec<(K, Option<T>)>,
    ) {
        for key in before.keys().filter(|key| !now.contains_key(key)) {
            self.add((key.clone(), None), &place);
        }
    }

    fn fresh<K: Clone + Ord + Serialize, V: Clone + PartialEq + Serialize>(
        &mut self,
        before: &BTreeMap<K, V>,
        now: &BTreeMap<K, V>,
        place: impl Fn(&mut NetworkStateChange) -> &mut Vec<(K, Option<V>)>,
    ) {
        for (key, value) in new_in(before, now) {
            self.add((key.clone(), Some(value.clone())), &place);
        }
    }

    fn add<T: Serialize>(
        &mut self,
        entry: T,
        place: impl Fn(&mut NetworkStateChange) -> &mut Vec<T>,
    ) {
        let bytes = codec::encode(&entry).len();
        if self.bytes > 0 && self.bytes + bytes > self.piece_bytes {
            let next = self.state.nothing_new(self.open.generation);
            self.done.push(std::mem::replace(&mut self.open, next));
            self.bytes = 0;
        }
        self.bytes += bytes;
        place(&mut self.open).push(entry);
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
    use crate::state::NicSocketSpec;
    use berth_model::network::{HostAddresses, Neighbour, SwitchAddress};
    use berth_model::{ContainerId, HostId, NetworkId};
    use proptest::prelude::*;
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    /// Random entries of one kind: each key maps to one of two values.
    type Drawn = BTreeMap<u8, u8>;

    fn drawn() -> impl Strategy<Value = Drawn> {
        proptest::collection::btree_map(0_u8..12, 0_u8..2, 0..12)
    }

    fn state(cables: &Drawn, neighbours: &Drawn, hosts: &Drawn, way_out: bool) -> NetworkState {
        let container = |value: u8| ContainerId::from_bytes([value; 32]);
        let at =
            |value: u8| SwitchAddress { address: ([192, 0, 2, value], 1).into(), key: [1; 32] };
        let mut state = NetworkState { way_out, ..NetworkState::default() };
        for (key, value) in cables {
            let cable = NicSocketSpec {
                container: container(*value),
                nics: vec![],
                dns: vec![],
                ports: vec![],
            };
            state.cables.insert(key.to_string(), cable);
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
        fn changes_applied_in_order_give_the_state(
            before in (drawn(), drawn(), drawn(), any::<bool>()),
            now in (drawn(), drawn(), drawn(), any::<bool>()),
            piece_bytes in 1_usize..300,
        ) {
            let [before, now] = [before, now].map(|(cables, neighbours, hosts, way_out)| {
                state(&cables, &neighbours, &hosts, way_out)
            });
            let held = Configuration { generation: Generation(7), state: Arc::new(before.clone()) };
            let changes = now.cut(&held, piece_bytes);
            prop_assert_eq!(changes.is_empty(), before == now);
            let mut state = before;
            for (since, change) in (7..).zip(changes) {
                prop_assert_eq!((change.since.0, change.generation.0), (since, since + 1));
                state.change(change);
            }
            prop_assert_eq!(state, now);
        }
    }

    #[test]
    fn no_message_is_longer_than_its_bound() {
        let many: Drawn = (0..200).map(|key| (key, 1)).collect();
        let state = state(&many, &many, &many, true);
        let changes = state.cut(&Configuration::default(), 500);
        assert!(changes.len() > 10, "{}", changes.len());
        for change in changes {
            // Allow for the fields that every message carries, and for the list lengths.
            assert!(codec::encode(&change).len() < 600);
        }
    }
}
