//! What a scheduler keeps: its snapshots lie on a simulated disk, and in half of all runs its log does
//! too, on raft-engine; else that is in plain memory.
//!
//! Guarantees: what was synced is there after a crash, whole. A crash may come in the middle of a write. Half
//! of them end the process alone: the next one reads all that was written, and a later power cut may take
//! what was not synced. The others are power cuts, which leave any part of that. The disk may be full for
//! a while.
//! Does not: damage what was synced. A replica refuses to start then, which the raft crate's own tests
//! show.

use crate::simulation::rng::SimRng;
use berth_raft::Options;
use berth_raft::log::{EngineLog, Failing, MemoryLog, SimulatedDisk};
use berth_raft::stepped::SteppedDisk;
use std::error::Error;
use tempfile::TempDir;

/// One in so many seeds runs on raft-engine, which takes a little longer.
const SHARE: u64 = 2;
/// Steps of the disk in which a write is done, about.
const WRITE_STEPS: u64 = 8;
/// With less room than this a scheduler refuses what can wait.
const LOW_WATER: u64 = 256 << 10;

pub struct Drive {
    disk: SimulatedDisk,
    log: Log,
    /// What files may hold together, while that is less than ever needed.
    room: Option<u64>,
}

enum Log {
    Memory(MemoryLog),
    Files {
        /// Made at the first start.
        names: Option<TempDir>,
    },
}

impl Drive {
    /// `seed` is that of the whole run.
    pub fn new(seed: u64, replica: u64) -> Self {
        let log = if seed.is_multiple_of(SHARE) {
            Log::Files { names: None }
        } else {
            Log::Memory(MemoryLog::default())
        };
        Self { disk: SimulatedDisk::new(seed ^ replica << 32), log, room: None }
    }

    /// For a process that starts. None may run on it.
    pub fn open(&mut self, options: &Options) -> Result<SteppedDisk, Box<dyn Error>> {
        let names = match &mut self.log {
            Log::Memory(log) => return Ok(SteppedDisk::new(log.clone(), self.disk.clone())),
            Log::Files { names } => names,
        };
        let directory = match names {
            Some(names) => names,
            // raft-engine syncs it, which costs nothing in memory.
            None => {
                names.insert(tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?)
            }
        };
        let mut options = options.clone();
        (options.log_file_bytes, options.log_purge_bytes) = (64 << 10, 256 << 10);
        options.log_prefill_bytes = 0;
        let log = EngineLog::open_on(self.disk.files().into(), directory.path(), &options)?;
        Ok(SteppedDisk::new(log, self.disk.clone()))
    }

    /// The next write fails; on plain memory it may be there `whole` all the same.
    pub fn fail_write(&self, whole: bool) {
        match &self.log {
            Log::Memory(log) if whole => log.fail_once(Failing::Everything),
            Log::Memory(log) => log.fail_once(Failing::Nothing),
            Log::Files { .. } => self.disk.fail_sync(),
        }
    }

    /// There is room for so many more bytes, or enough.
    pub fn leave_room(&mut self, bytes: Option<u64>) {
        self.room = bytes.map(|bytes| self.disk.used() + bytes);
        self.disk.set_room(self.room);
    }

    /// What a scheduler finds that looks how much room there is.
    pub fn is_low(&self) -> bool {
        self.room.is_some_and(|room| room < self.disk.used() + LOW_WATER)
    }

    /// Whether it failed to do something for the process that is there, which may end of that.
    pub fn has_failed(&self) -> bool {
        let log_has = match &self.log {
            Log::Memory(log) => log.has_failed(),
            Log::Files { .. } => false,
        };
        log_has || self.disk.has_failed()
    }

    /// No write is to fail any more.
    pub fn mend(&mut self) {
        if let Log::Memory(log) = &self.log {
            log.mend();
        }
        self.disk.mend();
        self.leave_room(None);
    }

    /// The process ends, perhaps in the middle of what `work` does, and perhaps because power goes.
    pub fn end(&self, dice: &mut SimRng, work: impl FnOnce()) {
        self.disk.lose_power_after(dice.within(0..WRITE_STEPS));
        work();
        self.disk.kill();
        if dice.permille(500) {
            self.lose_power();
        }
    }

    /// Power goes and is back. No process may run on it.
    pub fn lose_power(&self) {
        self.disk.lose_power();
    }

    /// Whether the log is lost with what was not synced.
    pub fn has_log(&self) -> bool {
        match self.log {
            Log::Memory(_) => false,
            Log::Files { .. } => true,
        }
    }
}
