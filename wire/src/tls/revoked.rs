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

/// Maps a certificate subject (`role/id`) to a cutoff time in Unix milliseconds. The subject's
/// certificates issued at or before the cutoff are revoked.
pub type Revoked = BTreeMap<String, u64>;

pub(super) fn is_revoked(revoked: &Revoked, peer: &Peer) -> bool {
    // Most cells have no revocations, so test for an empty map first and avoid formatting the
    // lookup key.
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

    /// Returns whether the set of revocations has changed since the last call and includes the
    /// peer's certificate. Very cheap if the set has not changed.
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
        // The sender of the revocation updates was dropped, so the peer's certificate can never
        // become revoked.
        std::future::pending().await
    }
}
