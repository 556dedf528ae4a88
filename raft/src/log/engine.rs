//! The Raft log on raft-engine, with one group per directory.
//!
//! Guarantees: each write is synced when the call returns, and data found at startup is synced too.
//! A write torn by a crash was never acknowledged, and is discarded at startup. Synced data that
//! has become unreadable is never discarded: opening fails with an error that names the damaged
//! file. After a failed write or sync, all later writes fail, because the disk's content is
//! unknown.
//!
//! Does not: distinguish corruption from a torn write in the very last batch before a power cut, if
//! the kernel had not yet written back [`SYNCED_FILE`]. Syncing that file too would double the
//! latency of every write.

use std::io::{self, Read, Seek, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::eraftpb::Entry;
use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission};
use raft_engine::{
    Command, Config, Engine, Error, LogBatch, MessageExt, ReadableSize, RecoveryMode,
};

use super::block_cache::CacheUser;
use super::damage;
use super::guarded::Guarded;
use super::write_marker::{MARKER_LENGTH, MarkerSecret, WriteMarker};
use super::{Durable, LogError, LogStore};
use crate::clock;
use crate::options::Options;

const GROUP: u64 = 1;
const STATE_KEY: &[u8] = b"state";
const WRITTEN_KEY: &[u8] = b"written";
/// Name of the file in the log directory that records how many batches were synced. It is written
/// after each batch but not synced, so it is exact after a process crash and may be slightly stale
/// after a power cut.
const SYNCED_FILE: &str = "synced";

/// A Raft log that raft-engine stores in a dedicated directory.
pub struct EngineLog<F: FileSystem = DefaultFileSystem> {
    engine: Engine<Guarded<F>>,
    files: Arc<Guarded<F>>,
    cache: CacheUser,
    secret: MarkerSecret,
    synced: Mutex<Synced<F>>,
}

struct Synced<F: FileSystem> {
    written: WriteMarker,
    file: F::Writer,
}

struct EntryCodec;

impl MessageExt for EntryCodec {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

impl EngineLog {
    /// Opens or creates the log in `directory`. Fails while another process has it open.
    pub fn open(directory: &Path, options: &Options) -> Result<Self, LogError> {
        Self::open_on(Arc::new(DefaultFileSystem), directory, options)
    }
}

impl<F: FileSystem + 'static> EngineLog<F> {
    /// Like [`EngineLog::open`], but on a custom file system. raft-engine still lists file names in
    /// the real `directory`.
    pub fn open_on(files: Arc<F>, directory: &Path, options: &Options) -> Result<Self, LogError> {
        let (secret, synced, mut file) = open_synced_file(&*files, &directory.join(SYNCED_FILE))?;
        let guarded = Guarded::new(files, directory.to_owned(), secret, synced.batches);
        let guarded = Arc::new(guarded);
        let engine = open_engine(config(directory, options), &guarded)?;
        guarded.finish_recovery();
        let record = engine.get(GROUP, WRITTEN_KEY);
        let (secret, written) = match record.as_deref().map(WriteMarker::decode) {
            // The log itself stores the newest write marker (its count of written batches) and the
            // markers' secret prefix. Prefer these to the copies in the `synced` file, which may
            // have been lost.
            Some(Some(stored)) => stored,
            Some(None) => {
                return Err(LogError::Damaged("its write marker is incomplete".to_owned()));
            }
            // No write marker is stored: the log is new, or was written by a berth release that did
            // not count its batches.
            None => (secret, WriteMarker::default()),
        };
        if written.batches < synced.batches {
            return Err(LogError::Damaged(format!(
                "writes {} to {} were synced but are missing from {}",
                written.batches + 1,
                synced.batches,
                directory.display()
            )));
        }
        write_marker(&mut file, written, secret)
            .map_err(|error| failed("opened")(Error::Io(error)))?;
        let synced = Mutex::new(Synced { written, file });
        let log = Self { engine, files: guarded, cache: CacheUser::new(), secret, synced };
        if let Some((state, last)) = log.load()? {
            if last < written.last && crc32fast::hash(&state.encode()) == written.state {
                return Err(damage::missing(directory, last + 1, written.last));
            }
            log.synced().written.last = last;
        }
        Ok(log)
    }

    /// Writes and syncs `batch` together with `state` and a write marker. `last` is the last
    /// entry's index after the write.
    fn write(&self, mut batch: LogBatch, state: &Durable, last: u64) -> Result<(), LogError> {
        let mut synced = self.synced();
        let state = state.encode();
        let batches = synced.written.batches + 1;
        let written = WriteMarker { batches, last, state: crc32fast::hash(&state) };
        let record = written.encode(self.secret).to_vec();
        batch.put(GROUP, STATE_KEY.to_vec(), state).map_err(failed("written"))?;
        batch.put(GROUP, WRITTEN_KEY.to_vec(), record).map_err(failed("written"))?;
        self.run_write("written", || self.engine.write(&mut batch, true))?;
        synced.written = written;
        self.run_write("written", || {
            let Synced { written, file } = &mut *synced;
            write_marker(file, *written, self.secret)
        })
    }

    /// Runs a disk write, unless an earlier write failed. After any failure, the log refuses all
    /// further writes.
    fn run_write<T, E: Into<Error>>(
        &self,
        verb: &'static str,
        work: impl FnOnce() -> Result<T, E>,
    ) -> Result<(), LogError> {
        if self.files.ended() {
            return Err(LogError::Ended);
        }
        let outcome = work().map_err(Into::into);
        let synced = self.files.take_failure().map_or(Ok(()), |error| Err(Error::Io(error)));
        synced.and(outcome.map(drop)).map_err(|error| {
            self.files.end();
            failed(verb)(error)
        })
    }

    fn synced(&self) -> MutexGuard<'_, Synced<F>> {
        self.synced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn last_index(&self) -> Option<u64> {
        self.engine.last_index(GROUP)
    }

    /// Returns the last entry's index, according to the current write marker.
    fn last(&self) -> u64 {
        self.synced().written.last
    }
}

fn config(directory: &Path, options: &Options) -> Config {
    let prefill = options.log_prefill_bytes >= options.log_file_bytes;
    Config {
        dir: directory.to_string_lossy().into_owned(),
        // raft-engine's strictest recovery mode could not open the log after a power cut, because
        // recycled files have stale data after the last batch. So tolerate a corrupt tail here. The
        // `Guarded` file system layer checks that no synced data is discarded.
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        target_file_size: ReadableSize(options.log_file_bytes),
        purge_threshold: ReadableSize(options.log_purge_bytes),
        enable_log_recycle: true,
        prefill_for_recycle: prefill,
        prefill_limit: prefill.then_some(ReadableSize(options.log_prefill_bytes)),
        recovery_threads: 2,
        ..Config::default()
    }
}

/// Opens raft-engine. Catches the panic that raft-engine raises if the stored entries have a gap in
/// their indexes.
fn open_engine<F: FileSystem>(
    config: Config,
    files: &Arc<Guarded<F>>,
) -> Result<Engine<Guarded<F>>, LogError> {
    let directory = PathBuf::from(&config.dir);
    let open = || Engine::open_with_file_system(config, files.clone());
    let opened = catch_unwind(AssertUnwindSafe(open));
    if let Some(damage) = files.take_damage() {
        return Err(LogError::Damaged(damage));
    }
    match opened {
        Ok(Ok(engine)) => Ok(engine),
        Ok(Err(Error::Io(error))) => Err(failed("opened")(Error::Io(error))),
        Ok(Err(Error::Corruption(detail))) => Err(damage::unreadable(&directory, files, &detail)),
        Ok(Err(error)) => Err(failed("opened")(error)),
        Err(_) => Err(damage::unreadable(&directory, files, "entries are missing")),
    }
}

/// Opens or creates the `synced` file, which holds a copy of the newest write marker (the count of
/// batches written to the log). Returns the secret prefix that identifies markers in log files, the
/// stored marker (zero for a new file) and a writer.
fn open_synced_file<F: FileSystem>(
    files: &F,
    path: &Path,
) -> Result<(MarkerSecret, WriteMarker, F::Writer), LogError> {
    let read = || -> io::Result<_> {
        let file = match files.open(path, Permission::ReadWrite) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => files.create(path)?,
            opened => opened?,
        };
        let file = Arc::new(file);
        let mut bytes = Vec::with_capacity(MARKER_LENGTH);
        files.new_reader(file.clone())?.read_to_end(&mut bytes)?;
        let mut writer = files.new_writer(file.clone())?;
        if let Some((secret, written)) = WriteMarker::decode(&bytes) {
            return Ok((secret, written, writer));
        }
        if !bytes.is_empty() {
            tracing::warn!(path = %path.display(), "file is unreadable; recreating it");
        }
        let (secret, written) = (MarkerSecret(clock::start_nonce()), WriteMarker::default());
        write_marker(&mut writer, written, secret)?;
        file.sync()?;
        Ok((secret, written, writer))
    };
    read().map_err(|error| failed("opened")(Error::Io(error)))
}

fn write_marker(
    file: &mut (impl Write + Seek),
    written: WriteMarker,
    secret: MarkerSecret,
) -> io::Result<()> {
    file.rewind()?;
    file.write_all(&written.encode(secret))
}

impl<F: FileSystem + 'static> LogStore for EngineLog<F> {
    fn load(&self) -> Result<Option<(Durable, u64)>, LogError> {
        let Some(bytes) = self.engine.get(GROUP, STATE_KEY) else {
            return match self.last_index() {
                None => Ok(None),
                Some(last) => Err(LogError::Damaged(format!(
                    "it has entries up to {last} but no state record"
                ))),
            };
        };
        let state = Durable::decode(&bytes)?;
        let Some(mut last) = self.last_index() else {
            let last = state.truncated.index;
            return Ok(Some((state, last)));
        };
        let first = self.engine.first_index(GROUP).unwrap_or(last);
        if first > state.truncated.index + 1 {
            let directory = Path::new(self.engine.path());
            return Err(damage::missing(directory, state.truncated.index + 1, first - 1));
        }
        // If the last entry has term 0, it is not a Raft entry but the sentinel that `reset` wrote
        // to truncate stale entries. Exclude it from the log.
        let newest = self.entries(last, last + 1, u64::MAX)?;
        if newest.first().is_some_and(|entry| entry.term == 0) {
            last -= 1;
        }
        let last = last.max(state.truncated.index);
        Ok(Some((state, last)))
    }

    fn append(&self, entries: &[Entry], state: &Durable) -> Result<(), LogError> {
        let mut batch = LogBatch::default();
        batch.add_entries::<EntryCodec>(GROUP, entries).map_err(failed("written"))?;
        self.write(batch, state, entries.last().map_or_else(|| self.last(), |entry| entry.index))
    }

    fn compact(&self, state: &Durable) -> Result<(), LogError> {
        if state.truncated.index >= self.last() {
            self.reset(state)?;
        } else {
            let mut batch = LogBatch::default();
            batch.add_command(GROUP, Command::Compact { index: state.truncated.index + 1 });
            self.write(batch, state, self.last())?;
        }
        let engine = &self.engine;
        self.run_write("purged", || self.cache.read(|| engine.purge_expired_files()))
    }

    /// Discards all entries after a snapshot was installed. raft-engine's compaction only removes a
    /// prefix of the log, so this truncates the entries after the snapshot by appending a sentinel
    /// entry of term 0, which Raft never creates.
    ///
    /// The sentinel is written even if no entry seems to follow the snapshot. Otherwise raft-engine
    /// can resurrect old entries at startup: entries that it copied to a rewrite file and that were
    /// later overwritten reappear if their replacements are compacted and no entry follows.
    fn reset(&self, state: &Durable) -> Result<(), LogError> {
        let next = state.truncated.index + 1;
        let mut batch = LogBatch::default();
        // Discard the entries up to the snapshot before appending the sentinel entry. Otherwise
        // there could be a gap in the indexes between the old entries and the sentinel.
        batch.add_command(GROUP, Command::Compact { index: next });
        let sentinel = Entry { index: next, ..Entry::default() };
        batch.add_entries::<EntryCodec>(GROUP, &[sentinel]).map_err(failed("written"))?;
        self.write(batch, state, state.truncated.index)
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::new();
        let max = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let engine = &self.engine;
        let fetch =
            || engine.fetch_entries_to::<EntryCodec>(GROUP, low, high, Some(max), &mut entries);
        // Catch panics, and report them and decoding errors as log damage. No checksum covers a
        // batch's compression flag, so a corrupt flag makes raft-engine fail to decompress or
        // decode the batch, or panic.
        let detail = match catch_unwind(AssertUnwindSafe(|| self.cache.read(fetch))) {
            Ok(Ok(_)) => return Ok(entries),
            Ok(Err(Error::Corruption(detail))) => detail,
            Ok(Err(Error::Other(_) | Error::Protobuf(_))) | Err(_) => {
                "a batch cannot be decoded".to_owned()
            }
            Ok(Err(error)) => return Err(failed("read")(error)),
        };
        let file = self.files.last_read();
        let path = file.as_deref().unwrap_or(Path::new(engine.path())).display();
        Err(LogError::Damaged(format!("{path} cannot be read for entries from {low} on: {detail}")))
    }

    fn used_bytes(&self) -> u64 {
        self.engine.get_used_size() as u64
    }
}

fn failed(verb: &'static str) -> impl Fn(raft_engine::Error) -> LogError {
    move |source| LogError::Engine { verb, source }
}
