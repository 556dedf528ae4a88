//! Limits the number of open connections that have not authenticated yet.
//!
//! Guarantees: one address can hold at most half of the slots, so other clients can still connect.
//!
//! Does not: stop an attacker with many addresses; that needs a firewall.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// The limit on unauthenticated connections. Cheap to clone; clones share their counts.
#[derive(Clone, Debug)]
pub struct UnauthenticatedLimit {
    most: usize,
    present: Arc<Mutex<UnauthenticatedCounts>>,
}

/// The current counts of unauthenticated connections.
#[derive(Debug, Default)]
struct UnauthenticatedCounts {
    all: usize,
    from: HashMap<IpAddr, usize>,
}

/// One connection's slot, released on drop.
#[derive(Debug)]
pub struct UnauthenticatedPermit {
    address: IpAddr,
    present: Arc<Mutex<UnauthenticatedCounts>>,
}

impl UnauthenticatedLimit {
    /// Creates a limit of `max_connections`, raised to at least 2.
    pub fn new(most: usize) -> Self {
        Self { most: most.max(2), present: Arc::default() }
    }

    /// Acquires a slot for a connection from `address`. Returns `None` if no slot is available, and
    /// the caller should then close the connection.
    pub fn enter(&self, address: IpAddr) -> Option<UnauthenticatedPermit> {
        let mut present = self.present.lock().unwrap_or_else(PoisonError::into_inner);
        let here = present.from.get(&address).copied().unwrap_or(0);
        if present.all >= self.most || here >= self.most / 2 {
            return None;
        }
        present.all += 1;
        present.from.insert(address, here + 1);
        Some(UnauthenticatedPermit { address, present: Arc::clone(&self.present) })
    }
}

impl Drop for UnauthenticatedPermit {
    fn drop(&mut self) {
        let mut present = self.present.lock().unwrap_or_else(PoisonError::into_inner);
        present.all -= 1;
        if let Some(here) = present.from.get_mut(&self.address) {
            *here -= 1;
            if *here == 0 {
                present.from.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_places_and_gives_them_back() {
        let [one, two, three] = [1, 2, 3].map(|n| IpAddr::from([192, 0, 2, n]));
        let strangers = UnauthenticatedLimit::new(8);
        let mut inside: Vec<_> = (0..9).filter_map(|_| strangers.enter(one)).collect();
        assert_eq!(inside.len(), 4);
        inside.extend((0..9).filter_map(|_| strangers.enter(two)));
        assert_eq!(inside.len(), 8);
        assert!(strangers.enter(three).is_none());
        inside.remove(0);
        assert!(strangers.enter(three).is_some());
        inside.clear();
        assert!(strangers.present.lock().unwrap().from.is_empty());
    }
}
