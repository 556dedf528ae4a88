//! Deletes replaced disks after their retention time, and before they fill their datastore.
//!
//! Every host of a datastore does this, also without a scheduler.

use crate::volumes::blocking;
use berth_model::replaced_disk::{ReplacedDisk, ReplacedDiskId};
use berth_model::{Bytes, Timestamp};
use berth_node_base::clock;
use berth_node_datastore::{Datastore, ReachedReader};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

const PERIOD: Duration = Duration::from_secs(15);
const ROOM_POLL: Duration = Duration::from_secs(1);
/// A disk expires by the earliest clock reading of this many periods, one hour. So a clock that is
/// ahead for a shorter time deletes nothing.
const READINGS: usize = 240;
/// Replaced disks count against no quota, so their number is limited.
const PER_OWNER_MAX: usize = 8;

#[derive(Clone, Copy)]
pub(super) struct Space {
    pub capacity: u64,
    pub free: u64,
}

pub(crate) async fn run(datastores: ReachedReader) {
    let (mut sweeps, mut readings) = (BTreeMap::new(), VecDeque::from([Timestamp(0); READINGS]));
    loop {
        tokio::time::sleep(PERIOD).await;
        readings.pop_front();
        readings.push_back(clock::now().min(clock::cell_time()));
        let now = readings.iter().copied().min().unwrap_or_default();
        // A datastore that hangs blocks only one thread.
        sweeps.retain(|_, sweep: &mut JoinHandle<()>| !sweep.is_finished());
        for datastore in datastores.borrow().values().cloned() {
            let id = datastore.id;
            let sweep = async move {
                if let Err(error) = sweep_if_due(datastore, now).await {
                    tracing::warn!(datastore = %id, %error, "cannot expire replaced disks");
                }
            };
            sweeps.entry(id).or_insert_with(|| tokio::spawn(sweep));
        }
    }
}

/// Looks twice, because a volume's restore gives way if its temporary files cause the lack of space.
async fn sweep_if_due(datastore: Arc<Datastore>, now: Timestamp) -> io::Result<()> {
    let first = Arc::clone(&datastore);
    if blocking(move || Ok(due(&super::list(&first)?, Space::of(&first)?, now))).await?.is_empty() {
        return Ok(());
    }
    tokio::time::sleep(10 * ROOM_POLL).await;
    blocking(move || sweep(&datastore, now)).await
}

/// Completes once the lack of space would delete a replaced disk.
pub(crate) async fn out_of_room(datastore: Arc<Datastore>) -> io::Error {
    loop {
        tokio::time::sleep(ROOM_POLL).await;
        let datastore = Arc::clone(&datastore);
        if let Err(error) = blocking(move || check_room(&datastore, 0, None)).await {
            return error;
        }
    }
}

/// Fails if another replaced disk of this size, in place of `leaving`, would cause an early deletion.
pub(crate) fn check_room(
    datastore: &Datastore,
    size: u64,
    leaving: Option<ReplacedDiskId>,
) -> io::Result<()> {
    let staying = super::list(datastore)?.into_iter().filter(|disk| Some(disk.id) != leaving);
    let kept: u64 = staying.map(|disk| disk.size.0).sum();
    if !Space::of(datastore)?.is_short(kept + size) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "datastore {} is too full to keep replaced disks; free some space, see `berth replaced-disk ls`, \
         or restore a backup into a new volume on another datastore",
        datastore.name
    )))
}

pub(super) fn sweep(datastore: &Datastore, now: Timestamp) -> io::Result<()> {
    for (id, reason) in due(&super::list(datastore)?, Space::of(datastore)?, now) {
        super::delete(datastore, id)?;
        tracing::warn!(datastore = datastore.name, disk = %id, reason, "deleted a replaced disk");
    }
    Ok(())
}

/// Chooses the disks to delete. `disks` is ordered by age.
pub(super) fn due(
    disks: &[ReplacedDisk],
    mut space: Space,
    now: Timestamp,
) -> Vec<(ReplacedDiskId, &'static str)> {
    let mut kept: u64 = disks.iter().map(|disk| disk.size.0).sum();
    let mut due = Vec::new();
    for (position, disk) in disks.iter().enumerate() {
        let count =
            |all: &[ReplacedDisk]| all.iter().filter(|it| it.id.owner == disk.id.owner).count();
        // The oldest stays, because it is from before a whole series of restores.
        let is_surplus =
            count(&disks[..position]) > 0 && count(&disks[position..]) >= PER_OWNER_MAX;
        let reasons = [
            (disk.id.expires_at() <= now, "it has expired"),
            (is_surplus, "its owner has too many"),
            (space.is_short(kept), "the datastore is nearly full"),
        ];
        if let Some((_, reason)) = reasons.into_iter().find(|(holds, _)| *holds) {
            due.push((disk.id, reason));
            (kept, space.free) = (kept - disk.size.0, space.free + disk.size.0);
        }
    }
    due
}

impl Space {
    fn of(datastore: &Datastore) -> io::Result<Space> {
        let space = rustix::fs::statvfs(&datastore.path)?;
        let [capacity, free] =
            [space.f_blocks, space.f_bavail].map(|it| it.saturating_mul(space.f_frsize));
        Ok(Space { capacity, free })
    }

    /// Whether space is low, and `kept` bytes are enough to matter.
    fn is_short(self, kept: u64) -> bool {
        let reserve = (self.capacity / 20).min(Bytes::gib(20).0);
        self.free < reserve && kept > reserve / 10
    }
}
