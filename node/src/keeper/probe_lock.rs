//! The thread that holds this host's lock file on one datastore, and copies each lease into it.
//!
//! Other hosts read that copy to test the datastore's locks. On CephFS a write waits until a dead
//! reader of the file is evicted, so the thread that renews the lease must not touch the file.

use super::KeeperError;
use berth_model::HostId;
use berth_node_datastore::Datastore;
use berth_node_datastore::lease::LeaseRecord;
use berth_node_datastore::locks::{self, OwnLock};
use std::sync::mpsc::{SyncSender, sync_channel};

/// The handle of the thread. Dropping it ends the thread and releases the lock.
pub(super) struct ProbeLock(SyncSender<(Datastore, Option<LeaseRecord>)>);

impl ProbeLock {
    pub fn start(host: HostId) -> Result<ProbeLock, KeeperError> {
        let (sender, leases) = sync_channel::<(Datastore, Option<LeaseRecord>)>(1);
        super::thread("probe-lock", move || {
            let mut lock = OwnLock::default();
            for (datastore, lease) in leases {
                // The lease is copied without the lock too, so that other hosts see that it is missing.
                let held = lock.hold(&datastore, host);
                if let Err(error) = held.and(locks::copy_lease(&datastore, host, lease.as_ref())) {
                    tracing::debug!(datastore = datastore.name, %error,
                        "cannot update the lock file that other hosts probe");
                }
            }
        })?;
        Ok(ProbeLock(sender))
    }

    /// Passes on a renewed lease, or `None` for a withdrawn one. Skips it if the thread is blocked.
    pub fn update(&self, datastore: &Datastore, lease: Option<LeaseRecord>) {
        let _ = self.0.try_send((datastore.clone(), lease));
    }
}
