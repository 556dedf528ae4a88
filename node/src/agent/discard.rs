//! Deletes a container VM's files from its datastore. Blocks on the datastore.
//!
//! Guarantees:
//! - The directory is renamed before its contents are deleted, so no reader sees a partial
//!   directory.
//! - Deletion is idempotent. A deletion that a crash interrupted is finished at the next start.
//! - The output is kept briefly, because a client may attach to a run only after it has ended and
//!   been removed.

use super::Agent;
use crate::assignment_diff::LocalVm;
use crate::output;
use crate::vm::copy_markers::is_spared;
use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};
use berth_model::replaced_disk::KEEP_EPOCH;
use berth_model::{ContainerId, DatastoreId, Epoch, Fact, Want};
use berth_node_datastore::Datastore;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long the output of a removed container is kept.
const OUTPUT_RETENTION: Duration = Duration::from_secs(20);

/// Moves the container's directory to the trash and deletes everything but its output. Returns the
/// new path, or `None` if there was no directory.
pub fn discard(datastore: &Datastore, container: ContainerId) -> io::Result<Option<PathBuf>> {
    let trash_path = datastore.move_to_trash(&datastore.container(container))?;
    trash_path.as_deref().map_or(Ok(()), remove_all_but_output)?;
    Ok(trash_path)
}

fn remove_all_but_output(trash_path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(trash_path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else if !output::is_log(&entry.file_name()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Completes deletions that a crash interrupted. Other hosts may safely do so concurrently on a
/// shared datastore.
pub fn sweep(datastore: &Datastore) -> io::Result<usize> {
    let mut swept = 0;
    for entry in fs::read_dir(datastore.trash())? {
        match fs::remove_dir_all(entry?.path()) {
            Ok(()) => swept += 1,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(swept)
}

impl Agent {
    /// Makes the agent discard a container again if it has a new order to do so. That happens when a container
    /// is removed or moved right after its disk has moved.
    pub(super) fn forget_other_discards(&mut self) {
        let (local, assignment) = (&mut self.local, self.assignment.as_deref());
        self.discard_orders.retain(|container, done| match local.get(container) {
            Some(LocalVm::Discarding) => true,
            Some(LocalVm::Discarded { .. }) => {
                let order = assignment.and_then(|it| it.vms.get(container));
                let is_other = order.is_some_and(|it| it.want == Want::Discard && it != done);
                if is_other {
                    local.remove(container);
                }
                !is_other
            }
            Some(LocalVm::Run { .. } | LocalVm::Ended { .. }) | None => false,
        });
    }

    /// Repeats the deletions that have failed. Gives up on a container whose order is now for its disk on
    /// another datastore. The cell orders the deletion again later.
    pub(super) fn retry_discards(&mut self, context: &mut Context<Self>) {
        for (container, datastore) in std::mem::take(&mut self.failed_discards) {
            let order = self.assignment.as_ref().and_then(|it| it.vms.get(&container));
            if order.is_some_and(|order| order.datastore != datastore) {
                self.local.remove(&container);
                self.settle(context);
            } else {
                self.discard(container, datastore, context);
            }
        }
    }

    pub(super) fn discard(
        &mut self,
        container: ContainerId,
        datastore: DatastoreId,
        context: &mut Context<Self>,
    ) {
        let reached: Option<Arc<Datastore>> =
            self.services.datastores.borrow().get(&datastore).cloned();
        let Some(reached) = reached else {
            self.failed_discards.insert(container, datastore);
            let container = container.short();
            tracing::warn!(container, %datastore,
                "cannot delete the container's files: datastore is unreachable");
            return;
        };
        let inspection = self.inspections.get(&container).cloned();
        let epoch = self.discard_orders.get(&container).map_or(Epoch(0), |order| order.epoch);
        let discarding = async move {
            if let Some(inspection) = inspection {
                inspection.close().await;
            }
            let work = move || match is_spared(&reached.container(container), epoch)? {
                true => Ok(None),
                false if epoch == KEEP_EPOCH => {
                    crate::replaced_disks::keep_delta(&reached.container(container), container)
                        .map(|()| None)
                }
                false => discard(&reached, container),
            };
            tokio::task::spawn_blocking(work).await.unwrap_or_else(|p| Err(io::Error::other(p)))
        };
        context.spawn(discarding.into_actor(self).map(
            move |outcome, actor, context| match outcome {
                Ok(trash_path) => actor.discarded(container, trash_path, context),
                Err(error) => {
                    tracing::warn!(container = container.short(), %error,
                        "cannot delete the container's files; will retry");
                    actor.failed_discards.insert(container, datastore);
                }
            },
        ));
    }

    fn discarded(
        &mut self,
        container: ContainerId,
        trash_path: Option<PathBuf>,
        context: &mut Context<Self>,
    ) {
        match trash_path {
            None => drop(self.locations.remove(&container)),
            Some(trash_path) => {
                self.services.metrics.discarded.inc();
                if let Some((_, directory)) = self.locations.get_mut(&container) {
                    directory.clone_from(&trash_path);
                }
                context.run_later(OUTPUT_RETENTION, move |actor, context| {
                    actor.delete_retained_output(container, trash_path, context);
                });
            }
        }
        self.local.insert(container, LocalVm::Discarded { told: true });
        self.exit_facts.remove(&container);
        self.changes.send_modify(|count| *count += 1);
        self.unsent.push(Fact::Discarded { container });
        self.settle(context);
    }

    /// Deletes a removed container's output, which was kept briefly for clients that attach late.
    fn delete_retained_output(
        &mut self,
        container: ContainerId,
        trash_path: PathBuf,
        context: &mut Context<Self>,
    ) {
        if self.locations.get(&container).is_some_and(|(_, directory)| *directory == trash_path) {
            self.locations.remove(&container);
            self.forgotten.retain(|forgotten| *forgotten != container);
            self.changes.send_modify(|count| *count += 1);
        }
        let removal = tokio::task::spawn_blocking(move || fs::remove_dir_all(trash_path));
        context.spawn(removal.into_actor(self).map(move |result, _, _| match result {
            // `NotFound` is harmless: another node's cleanup of the trash may have deleted the
            // directory already.
            Ok(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                let container = container.short();
                tracing::warn!(container, %error,
                    "cannot delete the output of a removed container");
            }
            Ok(_) | Err(_) => {}
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use berth_node_datastore::DatastoreOptions;

    const CONTAINER: ContainerId = ContainerId::from_bytes([5; 32]);

    fn datastore(path: &Path) -> Datastore {
        let (name, path) = ("local".into(), path.to_owned());
        Datastore::register(&DatastoreOptions { name, path, ..DatastoreOptions::default() })
            .unwrap()
    }

    #[test]
    fn discard_keeps_only_output_and_is_idempotent() {
        let directory = tempfile::tempdir().unwrap();
        let datastore = datastore(directory.path());
        fs::create_dir_all(datastore.container(CONTAINER).join("deep")).unwrap();
        fs::write(datastore.container(CONTAINER).join("deep/delta"), b"x").unwrap();
        let log = output::log_path(&datastore.container(CONTAINER), Epoch(1));
        fs::write(log, b"said").unwrap();
        let trash_path = discard(&datastore, CONTAINER).unwrap().expect("the directory existed");
        assert_eq!(discard(&datastore, CONTAINER).unwrap(), None);
        assert_eq!(fs::read(output::log_path(&trash_path, Epoch(1))).unwrap(), b"said");
        assert_eq!(fs::read_dir(trash_path).unwrap().count(), 1, "only the log remains");
    }

    #[test]
    fn sweep_empties_trash_left_by_crash() {
        let directory = tempfile::tempdir().unwrap();
        let datastore = datastore(directory.path());
        fs::create_dir(datastore.trash().join("left")).unwrap();
        assert_eq!(sweep(&datastore).unwrap(), 1);
    }

    #[test]
    fn discard_fails_if_datastore_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        fs::create_dir(&path).unwrap();
        let datastore = datastore(&path);
        fs::remove_dir_all(&path).unwrap();
        assert!(discard(&datastore, CONTAINER).is_err());
    }
}
