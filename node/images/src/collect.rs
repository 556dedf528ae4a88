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

/// Marker file in the directory of an unused image or layer. Its mtime is when the entry was first
/// found unused.
const UNUSED_MARKER: &str = "unneeded";
/// Lock file, held by the host that is collecting garbage on the datastore.
const LEASE: &str = "collection";
/// Marker file in the `leases` directory. It records that an image did not fit on the datastore.
const SPACE_REQUEST_MARKER: &str = "room-wanted";
/// Free-space percentage below which a datastore is nearly full. Collection then continues until
/// [`TARGET_FREE_PERCENT`] is free.
const LOW_FREE_PERCENT: u64 = 10;
const TARGET_FREE_PERCENT: u64 = 15;
/// Time for which an unused image is kept on a nearly full datastore. It is not zero, because an
/// image that was just loaded or pulled may not be recorded as needed yet.
const SHORT_GRACE: Duration = Duration::from_secs(120);
/// Interval at which running work removes the unused marker from the images and layers that it
/// uses. Shorter than any grace period.
const KEEP_PERIOD: Duration = Duration::from_secs(30);

/// Numbers of images, layers and bytes that one garbage collection deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    pub images: u64,
    pub layers: u64,
    pub bytes: u64,
}

/// Removes the unused marker from the directory of an image or layer.
pub fn keep(directory: &Path) {
    // Ignore errors: most images and layers have no unused marker, and the collector checks again
    // that one is unused before deleting it.
    let _ = fs::remove_file(directory.join(UNUSED_MARKER));
}

/// Runs `work`, and protects the images and layers in `directories` from collection until it
/// finishes.
pub async fn keeping<T>(directories: Vec<PathBuf>, work: impl Future<Output = T>) -> T {
    let directories = Arc::new(directories);
    let mut interval = tokio::time::interval(KEEP_PERIOD);
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            _ = interval.tick() => {
                let directories = directories.clone();
                let unmark = move || directories.iter().for_each(|directory| keep(directory));
                tokio::task::spawn_blocking(unmark);
            }
        }
    }
}

/// Requests that the datastore's next garbage collection, on any host, free as much space as
/// possible.
pub fn request_space(datastore: &Datastore) {
    // Ignore errors: if there is no space even for the marker file, the collector detects the full
    // datastore by itself.
    let _ = File::create(datastore.path.join("leases").join(SPACE_REQUEST_MARKER));
}

/// Deletes unused images and layers. Blocking. Does nothing while another host is collecting.
pub fn collect(
    datastore: &Datastore,
    needed: &BTreeSet<ImageId>,
    grace: Duration,
) -> Result<Collected, LoadError> {
    let read_space = || {
        let space = rustix::fs::statvfs(&datastore.path).ok()?;
        Some((space.f_bavail, space.f_blocks))
    };
    collect_by(datastore, needed, grace, &read_space)
}

/// Like [`collect`]. `space` returns the datastore's free and total block counts.
fn collect_by(
    datastore: &Datastore,
    needed: &BTreeSet<ImageId>,
    grace: Duration,
    space: &dyn Fn() -> Option<(u64, u64)>,
) -> Result<Collected, LoadError> {
    let failed = |error| spool_error(datastore, error);
    let Some(lease) = CollectorLease::take(datastore, grace, space).map_err(failed)? else {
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
    let Unneeded { images, mut reference_counts, layers } = survey(datastore, needed)?;
    let mut collected = Collected::default();
    let mut discard_layer = |id: LayerId, since: SystemTime| {
        if lease.grace_has_expired(since)
            && let Some(bytes) = discard(datastore, &datastore.layer(id)).map_err(failed)?
        {
            collected.layers += 1;
            collected.bytes += bytes;
        }
        Ok::<(), LoadError>(())
    };
    let unreferenced = layers.iter().filter(|(id, _)| !reference_counts.contains_key(id));
    let mut unreferenced: Vec<(SystemTime, LayerId)> =
        unreferenced.map(|(id, since)| (*since, *id)).collect();
    unreferenced.sort_unstable();
    for (since, id) in unreferenced {
        discard_layer(id, since)?;
    }
    let (mut deleted_images, mut freed) = (0, 0);
    for (since, id, image_layers) in images {
        if !lease.grace_has_expired(since) {
            continue;
        }
        let Some(bytes) = discard(datastore, &datastore.image(id)).map_err(failed)? else {
            continue;
        };
        deleted_images += 1;
        freed += bytes;
        for layer in image_layers {
            let left = reference_counts.entry(layer).or_default();
            *left = left.saturating_sub(1);
            if let (0, Some(since)) = (*left, layers.get(&layer)) {
                discard_layer(layer, *since)?;
            }
        }
    }
    collected.images = deleted_images;
    collected.bytes += freed;
    Ok(collected)
}

/// Unused images and layers, with the time since which each has been unused.
struct Unneeded {
    /// Unused images with their layers, oldest first.
    images: Vec<(SystemTime, ImageId, BTreeSet<LayerId>)>,
    /// Number of unused images that reference each layer.
    reference_counts: BTreeMap<LayerId, usize>,
    layers: BTreeMap<LayerId, SystemTime>,
}

/// Marks unused images and layers, and unmarks the needed ones.
fn survey(datastore: &Datastore, needed: &BTreeSet<ImageId>) -> Result<Unneeded, LoadError> {
    let failed = |error| spool_error(datastore, error);
    let mut needed_layers = BTreeSet::new();
    let mut images = Vec::new();
    let mut reference_counts: BTreeMap<LayerId, usize> = BTreeMap::new();
    for id in list_ids::<ImageId>(datastore, "images").map_err(failed)? {
        if needed.contains(&id) {
            keep(&datastore.image(id));
            needed_layers.extend(layers_of(datastore, id)?);
            continue;
        }
        let since = mark(&datastore.image(id)).map_err(failed)?;
        // An image with an unreadable config is unusable, so treat it as having no layers.
        let image_layers: BTreeSet<LayerId> =
            layers_of(datastore, id).unwrap_or_default().into_iter().collect();
        image_layers.iter().for_each(|layer| *reference_counts.entry(*layer).or_default() += 1);
        images.push((since, id, image_layers));
    }
    images.sort_unstable();
    let mut layers = BTreeMap::new();
    for id in list_ids::<LayerId>(datastore, "layers").map_err(failed)? {
        if needed_layers.contains(&id) {
            keep(&datastore.layer(id));
        } else {
            layers.insert(id, mark(&datastore.layer(id)).map_err(failed)?);
        }
    }
    Ok(Unneeded { images, reference_counts, layers })
}

/// Lists the image or layer ids that name the entries of `directory` on the datastore.
fn list_ids<T: FromStr>(datastore: &Datastore, directory: &str) -> io::Result<Vec<T>> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(datastore.path.join(directory))? {
        ids.extend(entry?.file_name().to_str().and_then(|name| name.parse().ok()));
    }
    Ok(ids)
}

/// Returns an image's layers, or an empty list if the image does not exist.
fn layers_of(datastore: &Datastore, id: ImageId) -> Result<Vec<LayerId>, LoadError> {
    match base_disk::document(datastore, id) {
        Ok(document) => Ok(config::describe(document)?.layers),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(spool_error(datastore, error)),
    }
}

/// Marks an image or layer as unused, and returns the time at which it was first marked.
fn mark(directory: &Path) -> io::Result<SystemTime> {
    let path = directory.join(UNUSED_MARKER);
    match File::create_new(&path) {
        Ok(file) => file.metadata()?.modified(),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::metadata(&path)?.modified()
        }
        // The directory to mark does not exist, so the image is incomplete. Treat the image as
        // infinitely old.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SystemTime::UNIX_EPOCH),
        Err(error) => Err(error),
    }
}

/// Deletes an unused image or layer. Returns the number of bytes freed, or `None` if it is missing
/// or needed again.
fn discard(datastore: &Datastore, directory: &Path) -> io::Result<Option<u64>> {
    let trash_path =
        datastore.trash().join(format!("unneeded-{}", berth_node_base::randomness::word()));
    match fs::rename(directory, &trash_path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // `directory` does not exist, so only its parent is left to remove.
            remove_if_empty(directory);
            return Ok(None);
        }
        Err(error) => return Err(error),
    }
    if !trash_path.join(UNUSED_MARKER).exists() {
        // The image or layer is in use again, so move it back from the trash. If it has been
        // recreated meanwhile, the rename fails harmlessly: the new copy has the same content.
        if fs::rename(&trash_path, directory).is_ok() {
            return Ok(None);
        }
    }
    let bytes = bytes_in(&trash_path)?;
    fs::remove_dir_all(&trash_path)?;
    remove_if_empty(directory);
    Ok(Some(bytes))
}

/// Removes `images/<id>`, the parent of `directory`, if it holds no base disk of another format
/// version.
fn remove_if_empty(directory: &Path) {
    let parent: Option<PathBuf> = directory.parent().map(Path::to_owned);
    if let Some(parent) = parent.filter(|parent| !parent.ends_with("layers")) {
        // This fails, as intended, if `parent` still holds the image in another base disk format.
        let _ = fs::remove_dir(parent);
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

/// The exclusive right to collect garbage on a datastore.
struct CollectorLease<'a> {
    _file: File,
    /// Current time by the datastore's clock.
    now: SystemTime,
    grace: Duration,
    space: &'a dyn Fn() -> Option<(u64, u64)>,
    /// Whether the datastore was short of space at the last check.
    under_pressure: Cell<bool>,
    /// Whether [`request_space`] asked this collection to free as much space as possible.
    space_requested: bool,
}

impl<'a> CollectorLease<'a> {
    fn take(
        datastore: &Datastore,
        grace: Duration,
        space: &'a dyn Fn() -> Option<(u64, u64)>,
    ) -> io::Result<Option<CollectorLease<'a>>> {
        let path = datastore.path.join("leases").join(LEASE);
        let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        // Write to the lock file, so that its mtime gives the current time by the datastore's
        // clock.
        file.write_all(b"held\n")?;
        file.sync_all()?;
        let now = file.metadata()?.modified()?;
        let space_requested =
            fs::remove_file(datastore.path.join("leases").join(SPACE_REQUEST_MARKER)).is_ok();
        Ok(Some(CollectorLease {
            _file: file,
            now,
            grace,
            space,
            under_pressure: Cell::new(false),
            space_requested,
        }))
    }

    fn grace_has_expired(&self, since: SystemTime) -> bool {
        let age = self.now.duration_since(since).unwrap_or_default();
        age >= self.grace || age >= SHORT_GRACE && (self.space_requested || self.check_pressure())
    }

    /// Whether the datastore is short of space. Checked before each deletion. Once true, it stays
    /// true until enough space is free.
    fn check_pressure(&self) -> bool {
        let under_pressure = (self.space)()
            .is_some_and(|(free, all)| is_short_of_space(free, all, self.under_pressure.get()));
        self.under_pressure.set(under_pressure);
        under_pressure
    }
}

/// Whether the free space is below [`LOW_FREE_PERCENT`], or below the higher
/// [`TARGET_FREE_PERCENT`] if `under_pressure` is already set.
fn is_short_of_space(free: u64, all: u64, under_pressure: bool) -> bool {
    let bound = if under_pressure { TARGET_FREE_PERCENT } else { LOW_FREE_PERCENT };
    free.saturating_mul(100) < all.saturating_mul(bound)
}

#[cfg(test)]
mod tests {
    use super::super::tests::store;
    use super::*;
    use crate::testing::{docker, file, tar_of};

    #[test]
    fn space_pressure_starts_below_10_percent_and_ends_at_15() {
        assert!(!is_short_of_space(11, 100, false));
        assert!(is_short_of_space(9, 100, false));
        assert!(is_short_of_space(14, 100, true));
        assert!(!is_short_of_space(15, 100, true));
    }

    #[actix_rt::test]
    async fn full_datastore_deletes_oldest_unused_images_until_enough_is_free() {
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
            for directory in [datastore.image(image.id), datastore.layer(image.layers[0].id)] {
                let mark = File::options().write(true).open(directory.join(UNUSED_MARKER)).unwrap();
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
        // Simulate an image that did not fit, although the datastore is not nearly full.
        request_space(datastore);
        let collected = collect_by(datastore, &needed, day, &roomy).unwrap();
        assert_eq!((collected.images, collected.layers), (1, 1));
        assert!(!newest.exists() && store.base(images[2].id).exists());
    }

    #[tokio::test(start_paused = true)]
    async fn directories_in_use_are_repeatedly_protected_from_collection() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().to_owned();
        let work = async {
            for _ in 0..3 {
                mark(&place).unwrap();
                while place.join(UNUSED_MARKER).exists() {
                    tokio::time::sleep(KEEP_PERIOD / 10).await;
                }
            }
        };
        let kept = tokio::time::timeout(KEEP_PERIOD * 9, keeping(vec![place.clone()], work)).await;
        assert!(kept.is_ok());
    }
}
