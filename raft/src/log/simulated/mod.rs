//! An in-memory disk for raft-engine, with the failure modes of a real disk.
//!
//! ```text
//!   write ─► what programs read ── sync ─► what a power cut leaves
//!                    └── not synced: lost, or torn, or there in any order ──┘
//! ```
//!
//! Guarantees: the same seed and the same calls give the same disk. A power cut keeps all synced
//! data. Of the rest it keeps an arbitrary set of sectors, each as it was at some moment. Directory
//! changes persist in order, as in a journal, and are durable after the next sync of any file. That
//! models raft-engine, which syncs its directory right afterwards without going through this trait.
//!
//! Does not: reorder directory changes, or lose synced data unless it is told to flip bits.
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

/// A power cut leaves these whole, old or new.
const SECTOR: usize = 512;

/// Clones are the same disk.
#[derive(Clone)]
pub struct SimulatedDisk {
    content: Arc<Mutex<SimulatedDiskContent>>,
}

/// The state that all clones of a disk share.
struct SimulatedDiskContent {
    names: BTreeMap<PathBuf, u64>,
    files: BTreeMap<u64, Bytes>,
    made: u64,
    /// Names as a power cut leaves them if it undoes the first `n` of `renamed`.
    synced_names: BTreeMap<PathBuf, u64>,
    renamed: Vec<Naming>,
    dice: u64,
    /// Files that were opened before the last crash belong to a process that is gone.
    life: u32,
    room: Option<u64>,
    power_for: Option<u64>,
    failing_sync: bool,
    /// Something failed since a process ended last.
    failed: bool,
}

#[derive(Default)]
struct Bytes {
    now: Vec<u8>,
    synced: Vec<u8>,
    changes: Vec<UnsyncedChange>,
}

/// A change of a file that is not synced yet.
enum UnsyncedChange {
    Length(usize),
    Write { at: usize, bytes: Vec<u8> },
}

enum Naming {
    Made { path: PathBuf, file: u64 },
    Renamed { from: PathBuf, to: PathBuf },
    Gone(PathBuf),
}

/// How much unsynced data survives a power cut.
#[derive(Clone, Copy)]
enum PowerCutSurvival {
    Nothing,
    All,
    /// The first so many pieces.
    First(u64),
    Any,
}

impl SimulatedDisk {
    pub fn new(seed: u64) -> Self {
        let content = SimulatedDiskContent {
            names: BTreeMap::new(),
            files: BTreeMap::new(),
            made: 0,
            synced_names: BTreeMap::new(),
            renamed: Vec::new(),
            dice: seed,
            life: 0,
            room: None,
            power_for: None,
            failing_sync: false,
            failed: false,
        };
        Self { content: Arc::new(Mutex::new(content)) }
    }

    /// What a process sees of it that starts now.
    pub fn files(&self) -> SimulatedFiles {
        SimulatedFiles { disk: self.clone(), life: self.content().life }
    }

    /// The process that uses it is gone; the system still has all that was written. What was not synced
    /// a later power cut may take.
    pub fn kill(&self) {
        self.content().kill();
    }

    /// Power is lost and back. Of what was not synced, chance decides what is left.
    pub fn lose_power(&self) {
        self.content().lose_power();
    }

    /// Power is lost in the middle of so many more steps: each write, sync and naming is one. All
    /// later ones fail, until [`Self::lose_power`] gives it back, or [`Self::kill`] says that it was the
    /// process that ended there.
    pub fn lose_power_after(&self, steps: u64) {
        self.content().power_for = Some(steps);
    }

    /// The system writes back what it holds, as it does after a while by itself.
    pub fn write_back(&self) {
        let mut content = self.content();
        content.sync_names();
        content.files.values_mut().for_each(Bytes::sync);
    }

    /// The next sync fails, and the disk never gets the bytes that it was to write. Programs read them
    /// still, and later syncs say that all is well.
    pub fn fail_sync(&self) {
        self.content().failing_sync = true;
    }

    /// No sync is to fail any more.
    pub fn mend(&self) {
        self.content().failing_sync = false;
    }

    /// Files may hold so many bytes together; a write that needs more fails. `None` is no bound.
    pub fn set_room(&self, room: Option<u64>) {
        self.content().room = room;
    }

    /// How many bytes its files hold together.
    pub fn used(&self) -> u64 {
        self.content().used()
    }

    /// Whether it failed to do something since a process ended last.
    pub fn has_failed(&self) -> bool {
        self.content().failed
    }

    /// Flips one bit that was synced, in a log file. `None` if there is nothing.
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
        self.dice = self.dice.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.dice;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)) % below.max(1)
    }

    fn used(&self) -> u64 {
        // What has no name any more takes no room.
        let named = self.names.values().filter_map(|file| self.files.get(file));
        named.map(|bytes| bytes.now.len() as u64).sum()
    }

    fn fail<T>(&mut self, error: io::Error) -> io::Result<T> {
        self.failed = true;
        Err(error)
    }

    /// Takes a step, if there is power for it.
    fn step(&mut self) -> io::Result<()> {
        match &mut self.power_for {
            Some(0) => return self.fail(io::Error::other("there is no power")),
            Some(steps) => *steps -= 1,
            None => {}
        }
        Ok(())
    }

    fn name(&mut self, naming: Naming) -> io::Result<()> {
        match &naming {
            Naming::Made { path, .. } if is_real(path) => fs::write(path, [])?,
            Naming::Renamed { from, to } if is_real(from) => fs::rename(from, to)?,
            Naming::Gone(path) if is_real(path) => fs::remove_file(path)?,
            Naming::Made { .. } => {}
            Naming::Renamed { from: path, .. } | Naming::Gone(path) => {
                if !self.names.contains_key(path) {
                    return Err(io::ErrorKind::NotFound.into());
                }
            }
        }
        naming.apply(&mut self.names);
        self.renamed.push(naming);
        Ok(())
    }

    fn sync_names(&mut self) {
        for naming in std::mem::take(&mut self.renamed) {
            naming.apply(&mut self.synced_names);
        }
        let (names, synced) = (&self.names, &self.synced_names);
        self.files.retain(|file, _| names.values().chain(synced.values()).any(|own| own == file));
    }

    fn kill(&mut self) {
        (self.life, self.power_for, self.failed) = (self.life + 1, None, false);
    }

    fn lose_power(&mut self) {
        self.kill();
        let mut renamed = std::mem::take(&mut self.renamed);
        let kept = self.random_below(renamed.len() as u64 + 1) as usize;
        renamed.truncate(kept);
        renamed.iter().for_each(|naming| naming.apply(&mut self.synced_names));
        // If a file name cannot be repaired, the next log fails to open.
        let real = |path: &&PathBuf| is_real(path);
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
            let leaves = match self.random_below(4) {
                0 => PowerCutSurvival::Nothing,
                1 => PowerCutSurvival::All,
                2 => PowerCutSurvival::First(self.random_below(bytes.pieces())),
                _ => PowerCutSurvival::Any,
            };
            bytes.lose(leaves, || self.random_below(2) == 0);
        }
        self.files = files;
    }

    fn flip_bit(&mut self) -> Option<PathBuf> {
        let is_log = |path: &PathBuf| {
            path.extension().is_some_and(|own| own == "raftlog" || own == "rewrite")
        };
        let mut logs = Vec::new();
        for (path, file) in self.names.iter().filter(|(path, _)| is_log(path)) {
            // Behind its last byte a file holds only zeros that were set aside.
            let end = self.files.get(file)?.synced.iter().rposition(|byte| *byte != 0);
            logs.extend(end.map(|end| (path.clone(), *file, end as u64 + 1)));
        }
        let (path, file, length) = logs.get(self.random_below(logs.len() as u64) as usize)?.clone();
        let (at, bit) = (self.random_below(length) as usize, self.random_below(8));
        let bytes = self.files.get_mut(&file)?;
        *bytes.synced.get_mut(at)? ^= 1 << bit;
        if let Some(byte) = bytes.now.get_mut(at) {
            *byte ^= 1 << bit;
        }
        Some(path)
    }
}

/// Whether there is an empty file of that name.
fn is_real(path: &Path) -> bool {
    path.is_absolute()
}

impl Naming {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Naming::Made { path, file } => drop(names.insert(path.clone(), *file)),
            Naming::Renamed { from, to } => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Naming::Gone(path) => drop(names.remove(path)),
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
        change.apply(&mut self.now);
        self.changes.push(change);
    }

    fn sync(&mut self) {
        for change in self.changes.drain(..) {
            change.apply(&mut self.synced);
        }
    }

    /// Lengths and sectors that are not synced.
    fn pieces(&self) -> u64 {
        let pieces = |change: &UnsyncedChange| match change {
            UnsyncedChange::Length(_) => 1,
            UnsyncedChange::Write { bytes, .. } => bytes.len().div_ceil(SECTOR) as u64 + 1,
        };
        self.changes.iter().map(pieces).sum()
    }

    fn lose(&mut self, leaves: PowerCutSurvival, mut toss: impl FnMut() -> bool) {
        let mut piece = 0;
        let mut stays = || {
            piece += 1;
            match leaves {
                PowerCutSurvival::Nothing => false,
                PowerCutSurvival::All => true,
                PowerCutSurvival::First(count) => piece <= count,
                PowerCutSurvival::Any => toss(),
            }
        };
        // The file after each change. The system writes whole sectors of it, so that none has a later
        // change without the earlier ones.
        let mut whole = self.synced.clone();
        for change in self.changes.drain(..) {
            change.apply(&mut whole);
            match change {
                UnsyncedChange::Length(_) if !stays() => {}
                UnsyncedChange::Length(_) => change.apply(&mut self.synced),
                UnsyncedChange::Write { at, bytes } => {
                    let end = at + bytes.len();
                    for sector in (at - at % SECTOR..end).step_by(SECTOR) {
                        if stays() {
                            let until = whole.len().min(sector + SECTOR);
                            write(&mut self.synced, sector, &whole[sector..until]);
                        }
                    }
                }
            }
        }
        self.now = self.synced.clone();
    }
}

#[cfg(test)]
mod tests;
