//! An in-memory disk for raft-engine, with the failure modes of a real disk.
//!
//! ```text
//!   write ─► what programs read ── sync ─► what a power cut leaves
//!                    └── not synced: lost, or torn, or there in any order ──┘
//! ```
//!
//! Guarantees: the same seed and the same calls give the same disk. A power cut keeps all synced
//! data. It also keeps an arbitrary set of unsynced sectors, each as it was at some moment.
//! Directory changes persist in order, as in a journal, and are durable after the next sync of any
//! file. That models raft-engine, which syncs its directory right afterwards without going through
//! this trait.
//!
//! Does not: reorder directory changes, or lose synced data except through injected bit flips.
//!
//! raft-engine lists its files in a real directory, so an empty real file exists for each file with
//! an absolute path. Snapshots have other paths and exist only on this disk.

mod files;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use files::{SimulatedFile, SimulatedFiles};

/// Sector size in bytes. A power cut never tears a sector.
const SECTOR: usize = 512;

/// A simulated disk. Clones refer to the same disk.
#[derive(Clone)]
pub struct SimulatedDisk {
    content: Arc<Mutex<SimulatedDiskContent>>,
}

/// The state that all clones of a disk share.
struct SimulatedDiskContent {
    names: BTreeMap<PathBuf, u64>,
    files: BTreeMap<u64, Bytes>,
    last_file_id: u64,
    /// The durable directory entries. A power cut keeps these plus a random prefix of
    /// `unsynced_names`.
    synced_names: BTreeMap<PathBuf, u64>,
    unsynced_names: Vec<DirectoryChange>,
    rng_state: u64,
    /// Counts simulated process crashes. A file handle opened at an earlier count belongs to a
    /// crashed process.
    generation: u32,
    capacity: Option<u64>,
    steps_until_power_cut: Option<u64>,
    failing_sync: bool,
    /// Whether an operation has failed since the last simulated crash.
    failed: bool,
}

#[derive(Default)]
struct Bytes {
    current: Vec<u8>,
    synced: Vec<u8>,
    changes: Vec<UnsyncedChange>,
}

/// A change to a file that is not yet synced.
enum UnsyncedChange {
    Length(usize),
    Write { at: usize, bytes: Vec<u8> },
}

enum DirectoryChange {
    Made { path: PathBuf, file: u64 },
    Renamed { from: PathBuf, to: PathBuf },
    Gone(PathBuf),
}

/// How much unsynced data survives a power cut.
#[derive(Clone, Copy)]
enum PowerCutSurvival {
    Nothing,
    All,
    /// A power cut keeps only the first N unsynced sector writes and file length changes.
    First(u64),
    Any,
}

impl SimulatedDisk {
    pub fn new(seed: u64) -> Self {
        let content = SimulatedDiskContent {
            names: BTreeMap::new(),
            files: BTreeMap::new(),
            last_file_id: 0,
            synced_names: BTreeMap::new(),
            unsynced_names: Vec::new(),
            rng_state: seed,
            generation: 0,
            capacity: None,
            steps_until_power_cut: None,
            failing_sync: false,
            failed: false,
        };
        Self { content: Arc::new(Mutex::new(content)) }
    }

    /// Returns the file system view of a newly started process. The view is valid until the next
    /// simulated crash.
    pub fn files(&self) -> SimulatedFiles {
        SimulatedFiles { disk: self.clone(), generation: self.content().generation }
    }

    /// Simulates a process crash. All written data stays readable, but a later power cut may lose
    /// unsynced data.
    pub fn kill(&self) {
        self.content().kill();
    }

    /// Simulates a power cut and a reboot. A random part of the unsynced data survives.
    pub fn lose_power(&self) {
        self.content().lose_power();
    }

    /// Makes all operations fail after `steps` more steps. Each write, sync and directory change is
    /// one step.
    ///
    /// The failures last until [`Self::lose_power`] treats them as a power cut, or [`Self::kill`]
    /// as a process crash.
    pub fn lose_power_after(&self, steps: u64) {
        self.content().steps_until_power_cut = Some(steps);
    }

    /// Simulates the kernel's periodic writeback, which makes all data durable.
    pub fn write_back(&self) {
        let mut content = self.content();
        content.sync_names();
        content.files.values_mut().for_each(Bytes::sync);
    }

    /// Makes the next sync fail, so that its data never reaches the disk. As with Linux's page
    /// cache, the data stays readable and later syncs succeed.
    pub fn fail_sync(&self) {
        self.content().failing_sync = true;
    }

    /// Cancels a pending injected sync failure.
    pub fn mend(&self) {
        self.content().failing_sync = false;
    }

    /// Limits the total size of all files, in bytes. A write beyond the limit fails. `None` means
    /// unlimited.
    pub fn set_room(&self, capacity: Option<u64>) {
        self.content().capacity = capacity;
    }

    /// Returns the total size of all files, in bytes.
    pub fn used(&self) -> u64 {
        self.content().used()
    }

    /// Returns whether an operation has failed since the last simulated crash.
    pub fn has_failed(&self) -> bool {
        self.content().failed
    }

    /// Flips one random synced bit in a log file and returns the file's path, or `None` if no log
    /// file has data.
    pub fn flip_bit(&self) -> Option<PathBuf> {
        self.content().flip_bit()
    }

    fn content(&self) -> MutexGuard<'_, SimulatedDiskContent> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SimulatedDiskContent {
    fn random_below(&mut self, below: u64) -> u64 {
        // SplitMix64, by Steele, Lea and Flood.
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.rng_state;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)) % below.max(1)
    }

    fn used(&self) -> u64 {
        // Unlinked files do not count towards the used space.
        let named = self.names.values().filter_map(|file| self.files.get(file));
        named.map(|bytes| bytes.current.len() as u64).sum()
    }

    fn fail<T>(&mut self, error: io::Error) -> io::Result<T> {
        self.failed = true;
        Err(error)
    }

    /// Counts one disk operation towards the scheduled power cut. Fails once the simulated power is
    /// off.
    fn step(&mut self) -> io::Result<()> {
        match &mut self.steps_until_power_cut {
            Some(0) => return self.fail(io::Error::other("there is no power")),
            Some(steps) => *steps -= 1,
            None => {}
        }
        Ok(())
    }

    fn change_directory(&mut self, change: DirectoryChange) -> io::Result<()> {
        match &change {
            DirectoryChange::Made { path, .. } if has_placeholder(path) => fs::write(path, [])?,
            DirectoryChange::Renamed { from, to } if has_placeholder(from) => fs::rename(from, to)?,
            DirectoryChange::Gone(path) if has_placeholder(path) => fs::remove_file(path)?,
            DirectoryChange::Made { .. } => {}
            DirectoryChange::Renamed { from: path, .. } | DirectoryChange::Gone(path) => {
                if !self.names.contains_key(path) {
                    return Err(io::ErrorKind::NotFound.into());
                }
            }
        }
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
        Ok(())
    }

    fn sync_names(&mut self) {
        for change in std::mem::take(&mut self.unsynced_names) {
            change.apply(&mut self.synced_names);
        }
        let (names, synced) = (&self.names, &self.synced_names);
        self.files.retain(|file, _| names.values().chain(synced.values()).any(|own| own == file));
    }

    fn kill(&mut self) {
        (self.generation, self.steps_until_power_cut, self.failed) =
            (self.generation + 1, None, false);
    }

    fn lose_power(&mut self) {
        self.kill();
        let mut unsynced_names = std::mem::take(&mut self.unsynced_names);
        let surviving_count = self.random_below(unsynced_names.len() as u64 + 1) as usize;
        unsynced_names.truncate(surviving_count);
        unsynced_names.iter().for_each(|change| change.apply(&mut self.synced_names));
        // Update the placeholder files in the real directory to match the file names that survived
        // the power cut. Errors need no handling here: a failed update makes the next open of the
        // log fail.
        let real = |path: &&PathBuf| has_placeholder(path);
        for path in self.names.keys().filter(real) {
            if !self.synced_names.contains_key(path) {
                let _ = fs::remove_file(path);
            }
        }
        for path in self.synced_names.keys().filter(real) {
            if !self.names.contains_key(path) {
                let _ = fs::write(path, []);
            }
        }
        self.names = self.synced_names.clone();
        let mut files = std::mem::take(&mut self.files);
        for bytes in files.values_mut() {
            let survival = match self.random_below(4) {
                0 => PowerCutSurvival::Nothing,
                1 => PowerCutSurvival::All,
                2 => PowerCutSurvival::First(self.random_below(bytes.pieces())),
                _ => PowerCutSurvival::Any,
            };
            bytes.apply_power_cut(survival, || self.random_below(2) == 0);
        }
        self.files = files;
    }

    fn flip_bit(&mut self) -> Option<PathBuf> {
        let is_log = |path: &PathBuf| {
            path.extension()
                .is_some_and(|extension| extension == "raftlog" || extension == "rewrite")
        };
        let mut logs = Vec::new();
        for (path, file) in self.names.iter().filter(|(path, _)| is_log(path)) {
            // Exclude the preallocated zeros at the end of the file.
            let end = self.files.get(file)?.synced.iter().rposition(|byte| *byte != 0);
            logs.extend(end.map(|end| (path.clone(), *file, end as u64 + 1)));
        }
        let (path, file, length) = logs.get(self.random_below(logs.len() as u64) as usize)?.clone();
        let (at, bit) = (self.random_below(length) as usize, self.random_below(8));
        let bytes = self.files.get_mut(&file)?;
        *bytes.synced.get_mut(at)? ^= 1 << bit;
        if let Some(byte) = bytes.current.get_mut(at) {
            *byte ^= 1 << bit;
        }
        Some(path)
    }
}

/// Returns whether `path` has an empty placeholder file in the real file system.
fn has_placeholder(path: &Path) -> bool {
    path.is_absolute()
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            DirectoryChange::Made { path, file } => drop(names.insert(path.clone(), *file)),
            DirectoryChange::Renamed { from, to } => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            DirectoryChange::Gone(path) => drop(names.remove(path)),
        }
    }
}

impl UnsyncedChange {
    fn apply(&self, to: &mut Vec<u8>) {
        match self {
            UnsyncedChange::Length(length) => to.resize(*length, 0),
            UnsyncedChange::Write { at, bytes } => write(to, *at, bytes),
        }
    }
}

fn write(to: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if to.len() < end {
        to.resize(end, 0);
    }
    to[at..end].copy_from_slice(bytes);
}

impl Bytes {
    fn change(&mut self, change: UnsyncedChange) {
        change.apply(&mut self.current);
        self.changes.push(change);
    }

    fn sync(&mut self) {
        for change in self.changes.drain(..) {
            change.apply(&mut self.synced);
        }
    }

    /// Returns an upper bound on the number of unsynced sectors and length changes.
    fn pieces(&self) -> u64 {
        let pieces = |change: &UnsyncedChange| match change {
            UnsyncedChange::Length(_) => 1,
            UnsyncedChange::Write { bytes, .. } => bytes.len().div_ceil(SECTOR) as u64 + 1,
        };
        self.changes.iter().map(pieces).sum()
    }

    fn apply_power_cut(
        &mut self,
        survival: PowerCutSurvival,
        mut random_bool: impl FnMut() -> bool,
    ) {
        let mut piece = 0;
        let mut survives = || {
            piece += 1;
            match survival {
                PowerCutSurvival::Nothing => false,
                PowerCutSurvival::All => true,
                PowerCutSurvival::First(count) => piece <= count,
                PowerCutSurvival::Any => random_bool(),
            }
        };
        // The file's content as the unsynced changes are replayed in order. The kernel writes whole
        // sectors, so a sector that persists one change also persists all earlier changes to that
        // sector.
        let mut current = self.synced.clone();
        for change in self.changes.drain(..) {
            change.apply(&mut current);
            match change {
                UnsyncedChange::Length(_) if !survives() => {}
                UnsyncedChange::Length(_) => change.apply(&mut self.synced),
                UnsyncedChange::Write { at, bytes } => {
                    let end = at + bytes.len();
                    for sector in (at - at % SECTOR..end).step_by(SECTOR) {
                        if survives() {
                            let until = current.len().min(sector + SECTOR);
                            write(&mut self.synced, sector, &current[sector..until]);
                        }
                    }
                }
            }
        }
        self.current = self.synced.clone();
    }
}

#[cfg(test)]
mod tests;
