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
    max_connections: usize,
    counts: Arc<Mutex<UnauthenticatedCounts>>,
}

/// The current counts of unauthenticated connections.
#[derive(Debug, Default)]
struct UnauthenticatedCounts {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

/// Counts one connection against the limit on unauthenticated connections, until dropped.
#[derive(Debug)]
pub struct UnauthenticatedPermit {
    address: IpAddr,
    counts: Arc<Mutex<UnauthenticatedCounts>>,
}

impl UnauthenticatedLimit {
    /// Creates a limit of `max_connections`, raised to at least 2.
    pub fn new(max_connections: usize) -> Self {
        Self { max_connections: max_connections.max(2), counts: Arc::default() }
    }

    /// Counts a new unauthenticated connection from `address` against the limit. Returns `None` if
    /// the total limit or the limit per address is reached; the caller should then close the
    /// connection.
    pub fn enter(&self, address: IpAddr) -> Option<UnauthenticatedPermit> {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let address_count = counts.by_address.get(&address).copied().unwrap_or(0);
        if counts.total >= self.max_connections || address_count >= self.max_connections / 2 {
            return None;
        }
        counts.total += 1;
        counts.by_address.insert(address, address_count + 1);
        Some(UnauthenticatedPermit { address, counts: Arc::clone(&self.counts) })
    }
}

impl Drop for UnauthenticatedPermit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        counts.total -= 1;
        if let Some(address_count) = counts.by_address.get_mut(&self.address) {
            *address_count -= 1;
            if *address_count == 0 {
                counts.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_gets_at_most_half_the_connection_slots_until_released() {
        let [one, two, three] = [1, 2, 3].map(|n| IpAddr::from([192, 0, 2, n]));
        let limit = UnauthenticatedLimit::new(8);
        let mut permits: Vec<_> = (0..9).filter_map(|_| limit.enter(one)).collect();
        assert_eq!(permits.len(), 4);
        permits.extend((0..9).filter_map(|_| limit.enter(two)));
        assert_eq!(permits.len(), 8);
        assert!(limit.enter(three).is_none());
        permits.remove(0);
        assert!(limit.enter(three).is_some());
        permits.clear();
        assert!(limit.counts.lock().unwrap().by_address.is_empty());
    }
}
