//! A scheduler's simulated storage. Snapshots are stored on a simulated disk. In half of all runs
//! the Raft log is too, using raft-engine; otherwise the log is kept in memory.
//!
//! Guarantees: synced data survives a crash intact. A crash may interrupt a write. Half of the
//! crashes kill only the process: the next process reads everything that was written, and a later
//! power cut may still lose unsynced data. The other crashes are power cuts, which keep an
//! arbitrary part of the unsynced data. The disk may be temporarily full.
//!
//! Does not: corrupt synced data. A replica refuses to start in that case, which the raft crate's
//! tests cover.

use crate::simulation::rng::SimRng;
use berth_raft::Options;
use berth_raft::log::{EngineLog, Failing, MemoryLog, SimulatedDisk};
use berth_raft::stepped::SteppedDisk;
use std::error::Error;
use tempfile::TempDir;

/// One in this many seeds stores the Raft log with raft-engine, which is slightly slower than the
/// in-memory log.
const RAFT_ENGINE_ONE_IN: u64 = 2;
/// Approximate number of simulated disk operations in one log write.
const WRITE_STEPS: u64 = 8;
/// Free space in bytes below which a scheduler refuses non-urgent commands.
const LOW_WATER: u64 = 256 << 10;

pub struct Drive {
    disk: SimulatedDisk,
    log: Log,
    /// Limit on the total size of all files, while a full disk is simulated.
    capacity: Option<u64>,
}

enum Log {
    Memory(MemoryLog),
    Files {
        /// A real temporary directory with an empty placeholder for each log file, because
        /// raft-engine lists its files there. Created at the replica's first start.
        names: Option<TempDir>,
    },
}

impl Drive {
    /// Creates a replica's storage. `seed` is the seed of the whole run.
    pub fn new(seed: u64, replica: u64) -> Self {
        let log = if seed.is_multiple_of(RAFT_ENGINE_ONE_IN) {
            Log::Files { names: None }
        } else {
            Log::Memory(MemoryLog::default())
        };
        Self { disk: SimulatedDisk::new(seed ^ replica << 32), log, capacity: None }
    }

    /// Opens the storage for a starting process. No other process may be using it.
    pub fn open(&mut self, options: &Options) -> Result<SteppedDisk, Box<dyn Error>> {
        let names = match &mut self.log {
            Log::Memory(log) => return Ok(SteppedDisk::new(log.clone(), self.disk.clone())),
            Log::Files { names } => names,
        };
        let directory = match names {
            Some(names) => names,
            // Prefer a directory on tmpfs, where raft-engine's fsync of the directory costs
            // nothing.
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

    /// Makes the next write fail. With the in-memory log and `persisted` set, the data is stored
    /// despite the error.
    pub fn fail_write(&self, persisted: bool) {
        match &self.log {
            Log::Memory(log) if persisted => log.fail_once(Failing::Everything),
            Log::Memory(log) => log.fail_once(Failing::Nothing),
            Log::Files { .. } => self.disk.fail_sync(),
        }
    }

    /// Limits the free space to `bytes`. `None` removes the limit.
    pub fn limit_free_space(&mut self, bytes: Option<u64>) {
        self.capacity = bytes.map(|bytes| self.disk.used() + bytes);
        self.disk.set_room(self.capacity);
    }

    /// Returns whether a scheduler's free-space check would report low space.
    pub fn is_low(&self) -> bool {
        self.capacity.is_some_and(|capacity| capacity < self.disk.used() + LOW_WATER)
    }

    /// Returns whether an I/O operation of the current process has failed, which may make the
    /// process exit.
    pub fn has_failed(&self) -> bool {
        let log_failed = match &self.log {
            Log::Memory(log) => log.has_failed(),
            Log::Files { .. } => false,
        };
        log_failed || self.disk.has_failed()
    }

    /// Clears all injected write failures and the space limit.
    pub fn repair(&mut self) {
        if let Log::Memory(log) = &self.log {
            log.mend();
        }
        self.disk.mend();
        self.limit_free_space(None);
    }

    /// Simulates a crash of the scheduler process, possibly in the middle of the disk writes that
    /// `work` performs. Half of the crashes are power cuts.
    pub fn crash(&self, rng: &mut SimRng, work: impl FnOnce()) {
        self.disk.lose_power_after(rng.within(0..WRITE_STEPS));
        work();
        self.disk.kill();
        if rng.permille(500) {
            self.lose_power();
        }
    }

    /// Simulates a power cut. No process may be using the storage.
    pub fn lose_power(&self) {
        self.disk.lose_power();
    }

    /// Returns whether the log is stored on the simulated disk, where unsynced writes can be lost.
    pub fn has_log(&self) -> bool {
        match self.log {
            Log::Memory(_) => false,
            Log::Files { .. } => true,
        }
    }
}
