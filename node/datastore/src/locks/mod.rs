//! Probes a datastore's file locks: whether they work across hosts, and how long the locks of a
//! lost host are retained.
//!
//! ```text
//! <datastore>/leases/<host>.lock       a copy of the lease, which the host's keeper locks
//!                                      in the way QEMU locks a disk
//! <datastore>/leases/lock-retention    the longest retention any host has measured, in seconds
//! ```
//!
//! Every second, a node tests the locks of the hosts that follow it in id order, up to the first
//! live host.
//!
//! Guarantees:
//! - Each datastore has its own thread, and only that thread blocks on it.
//! - Measurements survive a node restart.
//! - No lease is read while its copy is current. On CephFS, a dead reader would block the next renewal.
//!
//! The results are never used as proof for a fence.

mod lock_check;

use super::{Datastore, DatastoreOptions};
use crate::lease::{self, LeaseRecord};
use berth_metrics::fencing::FencingMetrics;
use berth_model::HostId;
use berth_model::availability::Locks;
use berth_node_base::clock::since_boot_ms;
use berth_node_base::files::read_bounded;
use lock_check::{LockCheck, LockSample, LockVerdict, RENEWALS_MAX};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

const PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of other hosts whose locks are tested in one round. A round ends earlier at the
/// first live host.
const HOSTS_MAX: usize = 8;
/// Interval between listings of the hosts that have a lock file, in milliseconds.
const LISTING_MS: u64 = 10_000;
const RETENTION: &str = "lock-retention";
/// QEMU locks byte 100 + n while it uses permission n, and 200 + n while it denies that permission to others.
pub const WRITES: u16 = 101;
const DENIES_WRITES: u16 = 201;

/// The findings about each datastore's file locks, by datastore name.
pub type LockProbeResults = BTreeMap<String, Locks>;

/// The keeper's lock on its own host's lock file on a datastore.
#[derive(Debug, Default)]
pub struct OwnLock(Option<File>);

struct Prober {
    options: DatastoreOptions,
    host: HostId,
    /// The other hosts whose locks this host tests (the next hosts after it in id order), and the
    /// time at which the list was read from the datastore.
    others: (Vec<HostId>, u64),
    checks: BTreeMap<HostId, LockCheck>,
    /// The counter in the copy of each host's lease, and when it was first read.
    copies: BTreeMap<HostId, (u64, u64)>,
    results: Locks,
    metrics: FencingMetrics,
}

/// Starts a lock probe thread for each datastore. The threads exit when the last receiver is
/// dropped.
pub fn probe(
    datastores: &[DatastoreOptions],
    host: HostId,
    metrics: &FencingMetrics,
) -> watch::Receiver<LockProbeResults> {
    let (publisher, found) = watch::channel(LockProbeResults::new());
    for options in datastores {
        let (mut prober, publisher) = (Prober::new(options, host, metrics), publisher.clone());
        let work = move || {
            while !publisher.is_closed() {
                prober.round(since_boot_ms);
                let (name, found) = (prober.options.name.clone(), prober.results);
                publisher
                    .send_if_modified(|all| all.insert(name, found).unwrap_or_default() != found);
                std::thread::park_timeout(PERIOD);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("locks".to_owned()).spawn(work) {
            tracing::warn!(datastore = options.name, %error, "cannot start the lock probe");
        }
    }
    found
}

/// Takes a shared lock on one byte until the file is closed. QEMU uses the same kind of lock.
pub fn lock_byte(file: &File, byte: u16) -> io::Result<()> {
    fcntl_lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, byte).map(drop)
}

/// Keeps QEMU from opening a disk for writing until `disk` is closed. Returns false if a process already
/// has it open for writing.
pub fn exclude_writers(disk: &File) -> io::Result<bool> {
    lock_byte(disk, DENIES_WRITES)?;
    Ok(fcntl_lock(disk, libc::F_OFD_GETLK, libc::F_WRLCK, WRITES)? == libc::F_UNLCK)
}

/// Writes the copy of a host's lease that other hosts probe, or withdraws it.
pub fn copy_lease(
    datastore: &Datastore,
    host: HostId,
    lease: Option<&LeaseRecord>,
) -> io::Result<()> {
    let path = lock_path(datastore, host);
    lease.map_or_else(|| lease::withdraw(&path), |lease| lease::write(&path, lease))
}

impl OwnLock {
    /// Acquires or reacquires the keeper's lock on this host's lock file. Reacquiring is needed if
    /// an NFS server dropped the lock, or if the lock file was replaced.
    pub fn hold(&mut self, datastore: &Datastore, host: HostId) -> io::Result<()> {
        let path = lock_path(datastore, host);
        let identity = |file: io::Result<fs::Metadata>| file.ok().map(|it| (it.dev(), it.ino()));
        let path_identity = match fs::metadata(&path) {
            // Keep the locked file open while the datastore is unreachable. Other hosts measure how
            // long the datastore retains the lock of a lost host, and would mistake a voluntary
            // release for the end of that period.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            path_identity => identity(path_identity),
        };
        let is_still_locked =
            |file: &File| identity(file.metadata()) == path_identity && lock_byte(file, 0).is_ok();
        if !self.0.as_ref().is_some_and(is_still_locked) {
            let file = File::options().read(true).append(true).create(true).open(path)?;
            lock_byte(&file, 0)?;
            self.0 = Some(file);
        }
        Ok(())
    }
}

impl Prober {
    fn new(options: &DatastoreOptions, host: HostId, metrics: &FencingMetrics) -> Prober {
        let (options, metrics, checks) = (options.clone(), metrics.clone(), BTreeMap::new());
        Prober {
            options,
            host,
            others: (Vec::new(), 0),
            checks,
            copies: BTreeMap::new(),
            results: Locks::default(),
            metrics,
        }
    }

    fn round(&mut self, clock: impl Fn() -> u64) {
        // Any access can block on a dead host, so each sample counts from the start of the round.
        let started = clock();
        let tested = Datastore::find(&self.options).map_err(io::Error::other);
        if let Err(error) = tested.and_then(|datastore| self.test(&datastore, started, clock)) {
            // Log at debug level only, because `Registrar`, which probes the datastores, already
            // logs their errors.
            tracing::debug!(datastore = self.options.name, %error, "cannot test file locks");
            self.checks.clear();
        }
    }

    fn test(
        &mut self,
        datastore: &Datastore,
        started: u64,
        clock: impl Fn() -> u64,
    ) -> io::Result<()> {
        if self.others.0.is_empty() || clock() >= self.others.1 + LISTING_MS {
            self.others = (following(datastore, self.host)?, clock());
            self.copies.retain(|host, _| self.others.0.contains(host));
            self.results.retention_seconds = retention(datastore);
        }
        let mut before = std::mem::take(&mut self.checks);
        for other in self.others.0.clone() {
            let Some(lease) = self.read_lease(datastore, other, clock())? else { continue };
            let is_locked = is_locked(&lock_path(datastore, other))?;
            self.metrics.locks_tested.inc();
            let (counter, lease_ms) = (lease.counter, lease.lease_ms);
            let sample = LockSample { started, ended: clock(), counter, lease_ms, is_locked };
            let mut check = before.remove(&other).unwrap_or_default();
            if let Some(verdict) = check.add_sample(sample) {
                self.apply_verdict(datastore, other, verdict)?;
            }
            let is_alive = check.is_alive();
            self.checks.insert(other, check);
            if is_alive {
                break;
            }
        }
        Ok(())
    }

    /// Reads the copy of a host's lease. An earlier release of the keeper does not copy its lease, so
    /// the lease itself is read if there is no copy, or if a later keeper process has outlived it.
    fn read_lease(
        &mut self,
        datastore: &Datastore,
        host: HostId,
        now: u64,
    ) -> io::Result<Option<LeaseRecord>> {
        let original = || lease::read(&datastore.lease(host));
        let Some(copy) = lease::read(&lock_path(datastore, host))? else { return original() };
        let seen = self.copies.entry(host).or_insert((copy.counter, now));
        if seen.0 != copy.counter {
            *seen = (copy.counter, now);
        }
        if now.saturating_sub(seen.1) < copy.lease_ms {
            return Ok(Some(copy));
        }
        let is_same_keeper =
            |it: &LeaseRecord| it.counter.wrapping_sub(copy.counter) <= RENEWALS_MAX;
        Ok(original()?.map(|it| if is_same_keeper(&it) { copy.clone() } else { it }))
    }

    fn apply_verdict(
        &mut self,
        store: &Datastore,
        host: HostId,
        verdict: LockVerdict,
    ) -> io::Result<()> {
        let datastore = &self.options.name;
        match verdict {
            LockVerdict::Hold if self.results.hold.replace(true) != Some(true) => {
                tracing::info!(datastore, %host, "file locks work across hosts");
            }
            LockVerdict::Broken if self.results.hold.replace(false) != Some(false) => {
                tracing::error!(datastore, %host,
                    "a file lock of another host is not enforced on this host");
            }
            LockVerdict::Hold | LockVerdict::Broken => {}
            LockVerdict::Retained { seconds } => {
                tracing::warn!(datastore, %host, seconds,
                    "measured how long the datastore retains a lost host's lock");
                let longest = retention(store);
                self.results.retention_seconds = longest.max(Some(seconds));
                if longest < Some(seconds) {
                    fs::write(leases(store).join(RETENTION), format!("{seconds}\n"))?;
                }
            }
        }
        Ok(())
    }
}

fn leases(datastore: &Datastore) -> PathBuf {
    datastore.path.join("leases")
}

fn lock_path(datastore: &Datastore, host: HostId) -> PathBuf {
    leases(datastore).join(format!("{host}.lock"))
}

fn retention(datastore: &Datastore) -> Option<u32> {
    let text = read_bounded(&leases(datastore).join(RETENTION)).ok()?;
    str::from_utf8(&text).ok()?.trim().parse().ok()
}

/// Lists the hosts that have a lock file, in id order, starting after `own` and wrapping around.
fn following(datastore: &Datastore, own: HostId) -> io::Result<Vec<HostId>> {
    let mut hosts: Vec<HostId> = Vec::new();
    for entry in fs::read_dir(leases(datastore))? {
        let name = entry?.file_name();
        let host = name.to_str().and_then(|name| name.strip_suffix(".lock")?.parse().ok());
        hosts.extend(host.filter(|host: &HostId| *host != own));
    }
    hosts.sort_by_key(|host| (*host < own, *host));
    hosts.truncate(HOSTS_MAX);
    Ok(hosts)
}

fn is_locked(path: &Path) -> io::Result<bool> {
    let tested =
        File::open(path).and_then(|file| fcntl_lock(&file, libc::F_OFD_GETLK, libc::F_WRLCK, 0));
    match tested {
        Ok(found) => Ok(found != libc::F_UNLCK),
        // On a file system without lock support, the file counts as unlocked.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOLCK | libc::EOPNOTSUPP)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Runs an `fcntl` lock command on one byte. Returns the `l_type` that the kernel leaves in the
/// `flock` struct.
fn fcntl_lock(file: &File, command: i32, kind: i32, byte: u16) -> io::Result<i32> {
    let mut lock = libc::flock {
        l_type: i16::try_from(kind).map_err(io::Error::other)?,
        // 0 is `SEEK_SET`, so `l_start` counts from the start of the file.
        l_whence: 0,
        l_start: byte.into(),
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: the file is open, and both commands take a pointer to a `flock`, which outlives the call.
    #[expect(unsafe_code, reason = "rustix does not support open file description locks")]
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(lock.l_type.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::availability::witness::HostConnectivity;

    const OTHER: HostId = HostId::from_bytes([1; 16]);

    fn set_up(path: &Path) -> (Datastore, Prober) {
        let (name, path) = ("shared".to_owned(), path.to_owned());
        let options = DatastoreOptions { name, path, ..DatastoreOptions::default() };
        let metrics = FencingMetrics::register(&berth_metrics::Registry::new()).unwrap();
        let prober = Prober::new(&options, HostId::from_bytes([2; 16]), &metrics);
        (Datastore::register(&options).unwrap(), prober)
    }

    fn lease_of(host: HostId, counter: u64) -> LeaseRecord {
        let (boot, standing, obeyed) = (String::new(), HostConnectivity::Connected, Vec::new());
        LeaseRecord { host, boot, counter, lease_ms: 10_000, standing, obeyed }
    }

    #[test]
    fn lock_probe_judges_locks_by_the_copy_of_the_lease() {
        check_probe(|datastore, lease| {
            // This lease is never renewed, and is ahead of its copy.
            lease::write(
                &datastore.lease(lease.host),
                &LeaseRecord { counter: 99, ..lease.clone() },
            )
            .unwrap();
            copy_lease(datastore, lease.host, Some(lease)).unwrap();
        });
    }

    #[test]
    fn lease_is_read_only_after_its_copy_has_not_changed_for_a_lease_period() {
        let directory = tempfile::tempdir().unwrap();
        let (datastore, mut prober) = set_up(directory.path());
        copy_lease(&datastore, OTHER, Some(&lease_of(OTHER, 1))).unwrap();
        lease::write(&datastore.lease(OTHER), &lease_of(OTHER, 5_000)).unwrap();
        let counter = |now| prober.read_lease(&datastore, OTHER, now).unwrap().unwrap().counter;
        assert_eq!([0, 9_999, 10_000].map(counter), [1, 1, 5_000]);
    }

    #[test]
    fn lock_probe_judges_locks_of_a_keeper_that_does_not_copy_its_lease() {
        check_probe(|datastore, lease| lease::write(&datastore.lease(lease.host), lease).unwrap());
    }

    /// Checks that the probe detects working locks, broken locks and the retention time.
    fn check_probe(renew: impl Fn(&Datastore, &LeaseRecord)) {
        let directory = tempfile::tempdir().unwrap();
        let (datastore, mut prober) = set_up(directory.path());
        let (host, mut second, mut counter) = (OTHER, 0, 0);
        let mut check = |seconds, renews| {
            for _ in 0..seconds {
                (second, counter) = (second + 1, counter + u64::from(renews));
                renew(&datastore, &lease_of(host, counter));
                prober.round(|| second * 1000);
            }
            (prober.results.hold, prober.results.retention_seconds)
        };
        let mut lock = OwnLock::default();
        lock.hold(&datastore, host).unwrap();
        lock.hold(&datastore, host).unwrap();
        assert_eq!(check(3, true), (Some(true), None));
        assert_eq!(check(19, false), (Some(true), None));
        // Unlock explicitly, as an NFS server would. Closing is not enough, because a process
        // forked by another test may briefly share the descriptor.
        fcntl_lock(lock.0.as_ref().unwrap(), libc::F_OFD_SETLK, libc::F_UNLCK, 0).unwrap();
        assert_eq!(check(1, false), (Some(true), Some(20)));
        assert_eq!(check(6, true), (Some(false), Some(20)));
        lock.hold(&datastore, host).unwrap();
        assert_eq!((check(2, true), retention(&datastore)), ((Some(true), Some(20)), Some(20)));
    }
}
