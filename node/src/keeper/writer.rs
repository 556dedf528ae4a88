//! The thread that renews the lease on one datastore and then reads its fences. Only this thread
//! blocks on that datastore.
//!
//! Guarantees:
//! - A renewal counts only on the original datastore, never on an empty mount point.
//! - If the datastore is too full for the lease, the lease is withdrawn. That is as safe as a
//!   renewal, because no witness can see it expire.
//!
//! Initialising a datastore is left to the node.

use super::decide::Renewal;
use super::probe_lock::ProbeLock;
use super::{KeeperError, KeeperEvent, Options, fences};
use berth_model::HostId;
use berth_model::availability::witness::Fence;
use berth_node_base::error_chain::with_causes;
use berth_node_base::files::is_full;
use berth_node_datastore::FirstMount;
use berth_node_datastore::lease::{self, APPLIED_FENCES_MAX, LeaseRecord};
use berth_node_datastore::{Datastore, DatastoreOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use tokio::sync::mpsc;

/// The state of one lease writer thread.
struct LeaseWriter {
    options: DatastoreOptions,
    host: HostId,
    boot: String,
    counter: u64,
    /// The first datastore that was found at the configured path. A renewal fails if the path later
    /// holds a different datastore.
    datastore: Option<Datastore>,
    first_mount: FirstMount,
    lock: ProbeLock,
    copies: PathBuf,
    /// The fences last copied to `copies`, the local directory that the node checks before a
    /// launch. `None` if its contents are unknown.
    copied: Option<Vec<Fence>>,
    is_full: bool,
    /// Error of the previous renewal, kept to avoid logging it repeatedly.
    last_error: Option<String>,
}

/// Starts the writer thread, which reports each renewal with a [`KeeperEvent::Renewed`]. The thread
/// exits when the returned sender is dropped.
pub(super) fn start(
    keeper: &Options,
    options: &DatastoreOptions,
    boot: &str,
    events: mpsc::Sender<KeeperEvent>,
) -> Result<SyncSender<Renewal>, KeeperError> {
    let mut writer = LeaseWriter {
        options: options.clone(),
        host: keeper.host_id,
        boot: boot.to_owned(),
        counter: berth_node_base::randomness::number(),
        datastore: None,
        first_mount: FirstMount::default(),
        lock: ProbeLock::start(keeper.host_id)?,
        copies: fences::copies(&keeper.run_directory).join(&options.name),
        copied: None,
        is_full: false,
        last_error: None,
    };
    let (renewals, due) = sync_channel::<Renewal>(1);
    super::thread("lease", move || {
        while let Ok(renewal) = due.recv() {
            let (datastore, outcome) = (renewal.datastore, writer.renew(renewal));
            let failure = outcome.as_ref().err().cloned();
            if failure.is_some() && failure != writer.last_error {
                let datastore = &writer.options.name;
                // Log only at info level while the datastore has never been found, because the node
                // should initialise it shortly. Otherwise the lease is soon reported as lost
                // anyway.
                match writer.datastore {
                    None => {
                        tracing::info!(datastore, error = failure, "waiting for the datastore")
                    }
                    Some(_) => {
                        tracing::error!(datastore, error = failure, "cannot renew the lease")
                    }
                }
            }
            writer.last_error = failure;
            if events
                .blocking_send(KeeperEvent::Renewed { datastore, fences: outcome.ok() })
                .is_err()
            {
                return;
            }
        }
    })?;
    Ok(renewals)
}

impl LeaseWriter {
    fn renew(&mut self, renewal: Renewal) -> Result<Vec<Fence>, String> {
        let datastore = self.datastore.clone().map_or_else(|| self.find(), Ok)?;
        if self.datastore.replace(datastore.clone()).is_none() {
            self.first_mount = FirstMount::of(&self.options);
        }
        let directory = fences::directory(&datastore.path, self.host);
        if !renewal.spent.is_empty()
            && let Err(error) = fences::delete(&directory, &renewal.spent)
        {
            tracing::debug!(datastore = datastore.name, %error, "cannot delete old fences");
        }
        let lease = self.write(&datastore.lease(self.host), renewal);
        self.lock.update(&datastore, lease.map_err(|error| error.to_string())?);
        let fences = read_fences(&directory).map_err(|error| error.to_string())?;
        if self.find()?.id != datastore.id {
            if self.first_mount.is_covered(&self.options) {
                self.datastore = None;
                return Err("the datastore was mounted late; the next renewal uses it".to_owned());
            }
            return Err(
                "the path holds a different datastore than before; restart the keeper if that is \
                 intended"
                    .to_owned(),
            );
        }
        self.copy(&fences);
        Ok(fences)
    }

    fn find(&self) -> Result<Datastore, String> {
        Datastore::find(&self.options).map_err(|error| with_causes(&error))
    }

    /// Returns the new lease, or `None` if it was withdrawn.
    fn write(&mut self, path: &Path, renewal: Renewal) -> io::Result<Option<LeaseRecord>> {
        let Renewal { lease_ms, standing, mut obeyed, .. } = renewal;
        let Some(lease_ms) = lease_ms else { return lease::withdraw(path).map(|()| None) };
        // List fences as applied in the lease only once they are copied to the local run directory.
        // The node checks those copies before each launch, and without them could still launch a
        // fenced run.
        obeyed.truncate(if self.copied.is_some() { APPLIED_FENCES_MAX } else { 0 });
        self.counter = self.counter.wrapping_add(1);
        let (host, boot, counter) = (self.host, self.boot.clone(), self.counter);
        let lease = LeaseRecord { host, boot, counter, lease_ms, standing, obeyed };
        let written = lease::write(path, &lease);
        let was_full = std::mem::replace(&mut self.is_full, written.as_ref().is_err_and(is_full));
        if self.is_full && !was_full {
            let datastore = &self.options.name;
            tracing::warn!(
                datastore,
                "datastore is full; the lease is withdrawn until there is space"
            );
        }
        if self.is_full {
            lease::withdraw(path).map(|()| None)
        } else {
            written.map(|()| Some(lease))
        }
    }

    /// Copies the fences to the local directory that the node checks before each launch. This
    /// happens before the keeper's main loop receives them, so a fenced run that the loop finds
    /// unlaunched can never launch.
    fn copy(&mut self, fences: &[Fence]) {
        if self.copied.as_deref() == Some(fences) {
            return;
        }
        let datastore = &self.options.name;
        let before = self.copied.take().unwrap_or_default();
        for fence in fences.iter().filter(|fence| !before.contains(fence)) {
            let (runs, fence) = (fence.runs.len(), fence.number);
            tracing::warn!(datastore, %fence, runs, "this host is fenced");
        }
        match fences::copy(&self.copies, fences) {
            Ok(()) => self.copied = Some(fences.to_vec()),
            Err(error) => tracing::error!(datastore, %error, "cannot copy fences for the node"),
        }
    }
}

/// Lists the fences in `directory`. If the directory seems missing, tries to create it: that
/// bypasses the cache of a network file system client, which may remember its absence for a long
/// time.
fn read_fences(directory: &Path) -> io::Result<Vec<Fence>> {
    match fences::list(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        listed => return listed,
    }
    match std::fs::create_dir(directory) {
        Err(error) if is_full(&error) => Ok(Vec::new()),
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => fences::list(directory),
    }
}
