//! Certificates that were revoked before their expiry.
//!
//! Guarantees: a revoked certificate fails the handshake in both directions. An open link ends at its
//! next read.
//!
//! Does not: discover revocations. They are in the cell's state and are sent to each process.

use crate::identity::Peer;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// Revocations, keyed by subject (`role/id`). Certificates issued at or before the value, in Unix
/// milliseconds, are revoked.
pub type Revoked = BTreeMap<String, u64>;

pub(super) fn is_revoked(revoked: &Revoked, peer: &Peer) -> bool {
    // Most cells have no revocations, so check for that before formatting the map key.
    !revoked.is_empty()
        && revoked
            .get(&format!("{}/{}", peer.identity.role, peer.identity.id))
            .is_some_and(|until| peer.issued_at_ms <= *until)
}

/// Lets a link check whether its peer's certificate has been revoked.
#[derive(Debug)]
pub(crate) struct RevocationCheck {
    pub peer: Peer,
    pub revoked: watch::Receiver<Arc<Revoked>>,
}

impl RevocationCheck {
    pub fn is_revoked(&self) -> bool {
        is_revoked(&self.revoked.borrow(), &self.peer)
    }

    /// Returns whether a revocation since the last check covers the peer. Very cheap if the
    /// revocations have not changed.
    pub fn is_newly_revoked(&mut self) -> bool {
        self.revoked.has_changed().unwrap_or(false)
            && is_revoked(&self.revoked.borrow_and_update(), &self.peer)
    }

    /// Resolves once the peer's certificate is revoked. Cancel-safe.
    pub async fn wait_until_revoked(&mut self) {
        while self.revoked.changed().await.is_ok() {
            if is_revoked(&self.revoked.borrow_and_update(), &self.peer) {
                return;
            }
        }
        // The sender was dropped, so no revocation can arrive.
        std::future::pending().await
    }
}
