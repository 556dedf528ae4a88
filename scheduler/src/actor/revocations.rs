//! Copies the cell's certificate revocations to this process's listeners and links.

use berth_model::auth::certificate::{Revocations, by_name};
use berth_wire::tls::Tls;
use std::sync::Arc;
use tokio::sync::watch;

/// Applies each change of the cell's certificate revocations to `tls` until the replica stops.
pub(super) async fn run(tls: Tls, mut revoked: watch::Receiver<Arc<Revocations>>) {
    loop {
        tls.revoke(by_name(&revoked.borrow_and_update()));
        if revoked.changed().await.is_err() {
            return;
        }
    }
}
