//! Garbage collection of unused images and layers.
//!
//! ```text
//!  needed ──► unused: marked ── grace period passes ──► moved aside, still marked? ──► deleted
//!     ▲              │                                              │ no
//!     └── used by a load, pull or save: unmarked ◄──────────────────┘ moved back
//! ```
//!
//! Guarantees:
//! - Images that the fleet needs, or that running work has declared in use, are kept.
//! - An unused image is kept for a grace period.
//! - On a nearly full datastore the grace period is short, and images are deleted oldest first
//!   until there is enough space.
//! - After an image did not fit, everything past the short grace period is deleted.
//! - Only one host collects on a shared datastore at a time. It also deletes the unfinished work of
//!   lost hosts.
//!
//! All times come from the datastore's clock. The caller supplies the list of needed images.

use super::{LoadError, base_disk, config, spool::spool_error, staging};
use berth_model::{ImageId, LayerId};
use berth_node_datastore::Datastore;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// In the directory of what is not needed; its time is when that was first seen.
const MARK: &str = "unneeded";
/// Held while one host collects.
const LEASE: &str = "collection";
/// A marker file beside the lease. It records that an image did not fit.
const ROOM: &str = "room-wanted";
/// Per cent of a datastore below which it is nearly full, and which is then to be reached.
const LOW: u64 = 10;
const ENOUGH: u64 = 15;
/// The grace of a datastore that is nearly full: who was just told of an image may record it yet.
const SHORT_GRACE: Duration = Duration::from_secs(120);
/// Running work says so often what it uses: no grace ends between two times.
const KEEP_PERIOD: Duration = Duration::from_secs(30);

/// What was deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    pub images: u64,
    pub layers: u64,
    pub bytes: u64,
}

/// It is needed again.
pub fn keep(directory: &Path) {
    // Most have none, and one that cannot be taken away is looked at again before anything goes.
    let _ = fs::remove_file(directory.join(MARK));
}

/// Does `work`, and keeps meanwhile what lies in these directories.
pub async fn keeping<T>(directories: Vec<PathBuf>, work: impl Future<Output = T>) -> T {
    let directories = Arc::new(directories);
    let mut again = tokio::time::interval(KEEP_PERIOD);
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            _ = again.tick() => {
                let directories = directories.clone();
                let kept = move || directories.iter().for_each(|directory| keep(directory));
                tokio::task::spawn_blocking(kept);
            }
        }
    }
}

/// The next collection makes as much room as it can, on whichever host.
pub fn want_room(datastore: &Datastore) {
    // If there is not even room for this, the datastore is full enough to be seen.
    let _ = File::create(datastore.path.join("leases").join(ROOM));
}

/// Blocks. Does nothing while another host collects.
pub fn collect(
    datastore: &Datastore,
    needed: &BTreeSet<ImageId>,
    grace: Duration,
) -> Result<Collected, LoadError> {
    let room = || {
        let space = rustix::fs::statvfs(&datastore.path).ok()?;
        Some((space.f_bavail, space.f_blocks))
    };
    collect_by(datastore, needed, grace, &room)
}

/// `room` tells free and all blocks of the datastore.
fn collect_by(
    datastore: &Datastore,
    needed: &BTreeSet<ImageId>,
    grace: Duration,
    room: &dyn Fn() -> Option<(u64, u64)>,
) -> Result<Collected, LoadError> {
    let failed = |error| spool_error(datastore, error);
    let Some(lease) = CollectorLease::take(datastore, grace, room).map_err(failed)? else {
        return Ok(Collected::default());
    };
    let name = &datastore.name;
    match staging::sweep_lost(datastore, lease.now) {
        Ok(0) => {}
        Ok(drafts) => tracing::info!(
            datastore = name,
            drafts,
            "deleted the staging directories of lost hosts"
        ),
        Err(error) => tracing::warn!(datastore = name, %error,
            "cannot delete the staging directories of lost hosts"),
    }
    let Unneeded { images, mut standing, layers } = survey(datastore, needed)?;
    let mut collected = Collected::default();
    let mut discard_layer = |id: LayerId, since: SystemTime| {
        if lease.is_over(since)
            && let Some(bytes) = discard(datastore, &datastore.layer(id)).map_err(failed)?
        {
            collected.layers += 1;
            collected.bytes += bytes;
        }
        Ok::<(), LoadError>(())
    };
    let alone = layers.iter().filter(|(id, _)| !standing.contains_key(id));
    let mut alone: Vec<(SystemTime, LayerId)> = alone.map(|(id, since)| (*since, *id)).collect();
    alone.sort_unstable();
    for (since, id) in alone {
        discard_layer(id, since)?;
    }
    let (mut gone, mut freed) = (0, 0);
    for (since, id, below) in images {
        if !lease.is_over(since) {
            continue;
        }
        let Some(bytes) = discard(datastore, &datastore.image(id)).map_err(failed)? else {
            continue;
        };
        gone += 1;
        freed += bytes;
        for layer in below {
            let left = standing.entry(layer).or_default();
            *left = left.saturating_sub(1);
            if let (0, Some(since)) = (*left, layers.get(&layer)) {
                discard_layer(layer, *since)?;
            }
        }
    }
    collected.images = gone;
    collected.bytes += freed;
    Ok(collected)
}

/// What nobody needs, and since when.
struct Unneeded {
    /// With their layers, oldest first.
    images: Vec<(SystemTime, ImageId, BTreeSet<LayerId>)>,
    /// How many of these images stand on a layer.
    standing: BTreeMap<LayerId, usize>,
    layers: BTreeMap<LayerId, SystemTime>,
}

/// Marks what is not needed and takes the marks from what is.
fn survey(datastore: &Datastore, needed: &BTreeSet<ImageId>) -> Result<Unneeded, LoadError> {
    let failed = |error| spool_error(datastore, error);
    let mut kept = BTreeSet::new();
    let mut images = Vec::new();
    let mut standing: BTreeMap<LayerId, usize> = BTreeMap::new();
    for id in listed::<ImageId>(datastore, "images").map_err(failed)? {
        if needed.contains(&id) {
            keep(&datastore.image(id));
            kept.extend(layers_of(datastore, id)?);
            continue;
        }
        let since = mark(&datastore.image(id)).map_err(failed)?;
        // An image with an unreadable config is unusable.
        let below: BTreeSet<LayerId> =
            layers_of(datastore, id).unwrap_or_default().into_iter().collect();
        below.iter().for_each(|layer| *standing.entry(*layer).or_default() += 1);
        images.push((since, id, below));
    }
    images.sort_unstable();
    let mut layers = BTreeMap::new();
    for id in listed::<LayerId>(datastore, "layers").map_err(failed)? {
        if kept.contains(&id) {
            keep(&datastore.layer(id));
        } else {
            layers.insert(id, mark(&datastore.layer(id)).map_err(failed)?);
        }
    }
    Ok(Unneeded { images, standing, layers })
}

/// What lies in one of the datastore's directories under its id.
fn listed<T: FromStr>(datastore: &Datastore, directory: &str) -> io::Result<Vec<T>> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(datastore.path.join(directory))? {
        ids.extend(entry?.file_name().to_str().and_then(|name| name.parse().ok()));
    }
    Ok(ids)
}

/// None of an image that is not there.
fn layers_of(datastore: &Datastore, id: ImageId) -> Result<Vec<LayerId>, LoadError> {
    match base_disk::document(datastore, id) {
        Ok(document) => Ok(config::describe(document)?.layers),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(spool_error(datastore, error)),
    }
}

/// Since when it is not needed, which is now unless it was marked before.
fn mark(directory: &Path) -> io::Result<SystemTime> {
    let path = directory.join(MARK);
    match File::create_new(&path) {
        Ok(file) => file.metadata()?.modified(),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::metadata(&path)?.modified()
        }
        // An image without its directory was made half; it is as old as can be.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SystemTime::UNIX_EPOCH),
        Err(error) => Err(error),
    }
}

/// Returns the number of bytes freed, or `None` if the entry is needed again.
fn discard(datastore: &Datastore, place: &Path) -> io::Result<Option<u64>> {
    let grave = datastore.trash().join(format!("unneeded-{}", berth_node_base::randomness::word()));
    match fs::rename(place, &grave) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // Only what is around it is there.
            remove_if_empty(place);
            return Ok(None);
        }
        Err(error) => return Err(error),
    }
    if !grave.join(MARK).exists() {
        // Should it be there anew by now, that one is as good.
        if fs::rename(&grave, place).is_ok() {
            return Ok(None);
        }
    }
    let bytes = bytes_in(&grave)?;
    fs::remove_dir_all(&grave)?;
    remove_if_empty(place);
    Ok(Some(bytes))
}

/// The directory above: an image's, of which this was the only format.
fn remove_if_empty(place: &Path) {
    let above: Option<PathBuf> = place.parent().map(Path::to_owned);
    if let Some(above) = above.filter(|above| !above.ends_with("layers")) {
        // It fails where there is another format, which is right.
        let _ = fs::remove_dir(above);
    }
}

fn bytes_in(directory: &Path) -> io::Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        bytes += entry?.metadata()?.blocks() * 512;
    }
    Ok(bytes)
}

/// The exclusive right to collect on a datastore.
struct CollectorLease<'a> {
    _file: File,
    /// By the clock of the datastore.
    now: SystemTime,
    grace: Duration,
    room: &'a dyn Fn() -> Option<(u64, u64)>,
    /// Whether room is being made.
    pressed: Cell<bool>,
    /// Whether as much is to be made as can be.
    wanted: bool,
}

impl<'a> CollectorLease<'a> {
    fn take(
        datastore: &Datastore,
        grace: Duration,
        room: &'a dyn Fn() -> Option<(u64, u64)>,
    ) -> io::Result<Option<CollectorLease<'a>>> {
        let path = datastore.path.join("leases").join(LEASE);
        let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        // Written, so that the datastore says what time it is there.
        file.write_all(b"held\n")?;
        file.sync_all()?;
        let now = file.metadata()?.modified()?;
        let wanted = fs::remove_file(datastore.path.join("leases").join(ROOM)).is_ok();
        Ok(Some(CollectorLease {
            _file: file,
            now,
            grace,
            room,
            pressed: Cell::new(false),
            wanted,
        }))
    }

    fn is_over(&self, since: SystemTime) -> bool {
        let age = self.now.duration_since(since).unwrap_or_default();
        age >= self.grace || age >= SHORT_GRACE && (self.wanted || self.is_pressed())
    }

    /// Asked anew before each deletion: from nearly full until there is enough room.
    fn is_pressed(&self) -> bool {
        let pressed =
            (self.room)().is_some_and(|(free, all)| presses(free, all, self.pressed.get()));
        self.pressed.set(pressed);
        pressed
    }
}

/// Free and all blocks, and whether room is being made already.
fn presses(free: u64, all: u64, pressed: bool) -> bool {
    let bound = if pressed { ENOUGH } else { LOW };
    free.saturating_mul(100) < all.saturating_mul(bound)
}

#[cfg(test)]
mod tests {
    use super::super::tests::store;
    use super::*;
    use crate::testing::{docker, file, tar_of};

    #[test]
    fn room_is_made_from_a_tenth_free_until_there_is_enough() {
        assert!(!presses(11, 100, false));
        assert!(presses(9, 100, false));
        assert!(presses(14, 100, true));
        assert!(!presses(15, 100, true));
    }

    #[actix_rt::test]
    async fn of_a_full_datastore_goes_what_was_not_needed_for_longest_and_no_more() {
        let store = store();
        let datastore = &*store.datastore;
        let mut images = Vec::new();
        for name in ["older", "newer", "needed"] {
            images.push(store.load(&docker(&[tar_of(&[file(name, b"")])])).await.unwrap());
        }
        let needed = BTreeSet::from([images[2].id]);
        let day = Duration::from_secs(86_400);
        let roomy = || Some((50, 100));
        assert_eq!(collect_by(datastore, &needed, day, &roomy).unwrap(), Collected::default());
        for (image, hours) in images.iter().zip([2, 1]) {
            for place in [datastore.image(image.id), datastore.layer(image.layers[0].id)] {
                let mark = File::options().write(true).open(place.join(MARK)).unwrap();
                let now = mark.metadata().unwrap().modified().unwrap();
                mark.set_modified(now - Duration::from_secs(hours * 3600)).unwrap();
            }
        }
        let oldest = datastore.layer(images[0].layers[0].id);
        let full = || Some((if oldest.exists() { 9 } else { 15 }, 100));
        let newest = datastore.layer(images[1].layers[0].id);
        let collected = collect_by(datastore, &needed, day, &full).unwrap();
        assert_eq!((collected.images, collected.layers), (1, 1));
        assert!(newest.exists() && images[1..].iter().all(|image| store.base(image.id).exists()));
        // An image needs more space than that.
        want_room(datastore);
        let collected = collect_by(datastore, &needed, day, &roomy).unwrap();
        assert_eq!((collected.images, collected.layers), (1, 1));
        assert!(!newest.exists() && store.base(images[2].id).exists());
    }

    #[tokio::test(start_paused = true)]
    async fn what_running_work_uses_is_kept_again_and_again() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().to_owned();
        let work = async {
            for _ in 0..3 {
                mark(&place).unwrap();
                while place.join(MARK).exists() {
                    tokio::time::sleep(KEEP_PERIOD / 10).await;
                }
            }
        };
        let kept = tokio::time::timeout(KEEP_PERIOD * 9, keeping(vec![place.clone()], work)).await;
        assert!(kept.is_ok());
    }
}
