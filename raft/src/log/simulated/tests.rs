//! Tests of the raft-engine log on a simulated disk, with power cuts, IO errors and bit rot.

use super::*;
use crate::log::tests::{entries, options, state};
use crate::log::{Durable, EngineLog, LogError, LogStore};
use proptest::prelude::*;
use raft::eraftpb::Entry;
use raft_engine::env::{FileSystem, Handle};
use std::io::{Read, Write};
use tempfile::TempDir;

/// The content of a Raft log: the durable Raft state and the entries that are not compacted.
type LogContent = Option<(Durable, Vec<Entry>)>;

#[derive(Clone, Debug)]
enum Step {
    /// Overwrites the last `back` entries and appends `count + 1` entries of `bytes` bytes each.
    Append {
        back: u64,
        count: u64,
        bytes: usize,
    },
    Compact {
        behind: u64,
    },
    Reset {
        ahead: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let bytes = prop_oneof![3 => 0..200_usize, 1 => 200..6_000_usize];
    prop_oneof![
        8 => (0..4_u64, 0..6_u64, bytes)
            .prop_map(|(back, count, bytes)| Step::Append { back, count, bytes }),
        2 => (0..9_u64).prop_map(|behind| Step::Compact { behind }),
        1 => (0..30_u64).prop_map(|ahead| Step::Reset { ahead }),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..60)
}

/// A log on a simulated disk, with its expected content.
struct Fixture {
    disk: SimulatedDisk,
    directory: TempDir,
    log: Option<EngineLog<SimulatedFiles>>,
    expected: LogContent,
    term: u64,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        // raft-engine syncs the real directory, which is cheap on tmpfs.
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let disk = SimulatedDisk::new(seed);
        let mut fixture = Self { disk, directory, log: None, expected: None, term: 1 };
        fixture.open().unwrap();
        fixture
    }

    fn open(&mut self) -> Result<(), LogError> {
        // Close the previous log first, to release the directory lock.
        self.log = None;
        let mut options = options();
        (options.log_file_bytes, options.log_purge_bytes) = (16 << 10, 48 << 10);
        options.log_prefill_bytes = 16 << 10;
        let files = Arc::new(self.disk.files());
        self.log = Some(EngineLog::open_on(files, self.directory.path(), &options)?);
        Ok(())
    }

    /// Reads the log's actual content.
    fn read(&self) -> Result<LogContent, LogError> {
        let log = self.log.as_ref().unwrap();
        let Some((state, last)) = log.load()? else { return Ok(None) };
        let first = state.truncated.index + 1;
        let entries =
            if last < first { Vec::new() } else { log.entries(first, last + 1, u64::MAX)? };
        assert_eq!(entries.len() as u64, last + 1 - first);
        Ok(Some((state, entries)))
    }

    /// Performs one test step on the log. Returns the log content expected if the step succeeds,
    /// and the step's result.
    fn perform(&mut self, step: &Step) -> (LogContent, Result<(), LogError>) {
        let log = self.log.as_ref().unwrap();
        let (state, mut expected) =
            self.expected.clone().unwrap_or_else(|| (state(0, (0, 0)), Vec::new()));
        let first = state.truncated.index + 1;
        let last = state.truncated.index + expected.len() as u64;
        let (state, result) = match *step {
            Step::Append { back, count, bytes } => {
                self.term += u64::from(back > 0);
                let from = (last + 1).saturating_sub(back).max(first);
                let mut new = entries(from..=from + count, self.term);
                for entry in &mut new {
                    // Fill the entry with pseudo-random bytes, so that raft-engine's compression
                    // cannot shrink it.
                    let noise =
                        |n: usize| crc32fast::hash(&(entry.index << 16 | n as u64).to_le_bytes());
                    entry.data = (0..bytes).map(|n| noise(n) as u8).collect();
                }
                expected.truncate((from - first) as usize);
                expected.extend(new.iter().cloned());
                let state = Durable { term: self.term, ..state };
                let result = log.append(&new, &state);
                (state, result)
            }
            Step::Compact { behind } => {
                let index = last.saturating_sub(behind).max(state.truncated.index);
                expected.retain(|entry| entry.index > index);
                let compacted = super::super::tests::state(index, (index, self.term));
                let state = Durable { term: self.term, ..compacted };
                let result = log.compact(&state);
                (state, result)
            }
            Step::Reset { ahead } => {
                let index = state.truncated.index + ahead;
                expected.clear();
                let state = super::super::tests::state(index, (index, self.term));
                let result = log.reset(&state);
                (state, result)
            }
        };
        (Some((state, expected)), result)
    }

    /// Performs steps until a step fails. Returns the content that the failed step would have
    /// produced.
    fn run(&mut self, steps: &[Step]) -> Option<LogContent> {
        for step in steps {
            let (content_if_written, result) = self.perform(step);
            if result.is_err() {
                return Some(content_if_written);
            }
            self.expected = content_if_written;
        }
        None
    }
}

proptest! {
    /// Crashes and reopens the log several times, because writing must also work after a recovery.
    /// After a process crash, the recovered data may be only in the page cache when the next power
    /// cut occurs.
    #[test]
    fn power_cut_at_any_step_preserves_synced_data(
        seed in any::<u64>(),
        rounds in prop::collection::vec((steps(), 0..150_u64, any::<bool>()), 1..4),
    ) {
        let mut fixture = Fixture::new(seed);
        for (steps, cut, is_power_cut) in rounds {
            fixture.disk.lose_power_after(cut);
            let torn = fixture.run(&steps);
            if is_power_cut {
                fixture.disk.lose_power();
            } else {
                fixture.disk.kill();
            }
            fixture.open().unwrap();
            let found = fixture.read().unwrap();
            prop_assert!(found == fixture.expected || Some(&found) == torn.as_ref());
            fixture.expected = found;
        }
    }

    /// The injected sync failure may hit either the write of a batch or the rotation of a full log
    /// file.
    #[test]
    fn log_recovers_and_continues_after_failed_sync(
        seed in any::<u64>(),
        rounds in prop::collection::vec((steps(), step(), steps()), 1..4),
    ) {
        let mut fixture = Fixture::new(seed);
        for (before, last, after) in rounds {
            prop_assert!(fixture.run(&before).is_none());
            fixture.disk.fail_sync();
            let (content_if_written, failed) = fixture.perform(&last);
            prop_assert!(failed.is_err());
            fixture.disk.kill();
            fixture.open().unwrap();
            let found = fixture.read().unwrap();
            prop_assert!(found == fixture.expected || found == content_if_written);
            fixture.expected = found;
            prop_assert!(fixture.run(&after).is_none());
            fixture.disk.lose_power();
            fixture.open().unwrap();
            prop_assert_eq!(&fixture.read().unwrap(), &fixture.expected);
        }
    }

    #[test]
    fn flipped_bit_is_never_mistaken_for_torn_write(
        seed in any::<u64>(),
        steps in steps(),
        is_power_cut in any::<bool>(),
    ) {
        let mut fixture = Fixture::new(seed);
        prop_assert!(fixture.run(&steps).is_none());
        if is_power_cut {
            fixture.disk.write_back();
            fixture.disk.lose_power();
        } else {
            fixture.disk.kill();
        }
        let file = fixture.disk.flip_bit().unwrap();
        // Open the log twice: if the first open reports corruption, the second must report it too.
        for _ in 0..2 {
            match fixture.open().and_then(|()| fixture.read()) {
                // If the log opens, the flipped bit must have been in obsolete data.
                Ok(found) => prop_assert_eq!(&found, &fixture.expected),
                Err(LogError::Damaged(text)) => {
                    prop_assert!(text.contains(&*file.to_string_lossy()), "{file:?}: {text}");
                }
                Err(error) => prop_assert!(false, "{error:?}"),
            }
            fixture.disk.kill();
        }
    }

    #[test]
    fn full_disk_closes_log_without_data_loss(
        seed in any::<u64>(),
        steps in steps(),
        capacity in (64_u64 << 10)..(200 << 10),
    ) {
        let mut fixture = Fixture::new(seed);
        fixture.disk.set_room(Some(capacity));
        let torn = fixture.run(&steps);
        fixture.disk.set_room(None);
        if torn.is_some() {
            let (_, again) = fixture.perform(&Step::Compact { behind: 0 });
            prop_assert!(matches!(again, Err(LogError::Ended)));
        }
        fixture.disk.kill();
        fixture.open().unwrap();
        let found = fixture.read().unwrap();
        prop_assert!(found == fixture.expected || Some(found) == torn);
    }
}

/// raft-engine has no checksum over the 16 bytes of a batch header.
#[test]
fn every_bit_flip_in_batch_header_is_detected() {
    /// Offset of the first batch, after the file header.
    const FIRST_BATCH_OFFSET: usize = 69;
    let name = "0000000000000001.raftlog";
    // raft-engine compresses the 6,000-byte entries, so both batch encodings are tested.
    for (bytes, bit) in [9, 6_000].into_iter().flat_map(|it| (0..128).map(move |bit| (it, bit))) {
        let mut fixture = Fixture::new(1);
        let batches = [bytes, 9].map(|bytes| Step::Append { back: 0, count: 2, bytes });
        assert!(fixture.run(&batches).is_none());
        fixture.disk.kill();
        {
            let mut content = fixture.disk.content();
            let file = content.names[&fixture.directory.path().join(name)];
            let file = content.files.get_mut(&file).unwrap();
            file.current[FIRST_BATCH_OFFSET + bit / 8] ^= 1 << (bit % 8);
            file.synced[FIRST_BATCH_OFFSET + bit / 8] ^= 1 << (bit % 8);
        }
        let read = fixture.open().and_then(|()| fixture.read());
        let is_named = matches!(&read, Err(LogError::Damaged(text)) if text.contains(name));
        assert!(is_named, "bit {bit} before {bytes} bytes: {:?}", read.map(drop));
    }
}

#[test]
fn failed_sync_closes_log_and_is_not_retried() {
    let mut fixture = Fixture::new(1);
    let append = Step::Append { back: 0, count: 2, bytes: 9 };
    assert!(fixture.run(&[append.clone(), append.clone()]).is_none());
    fixture.disk.fail_sync();
    let (_, failed) = fixture.perform(&append);
    assert!(matches!(failed, Err(LogError::Engine { verb: "written", .. })), "{failed:?}");
    // The log must refuse further writes: a second sync would succeed and hide the data that the
    // failed sync lost.
    let (_, again) = fixture.perform(&append);
    assert!(matches!(again, Err(LogError::Ended)), "{again:?}");
    fixture.disk.lose_power();
    fixture.open().unwrap();
    assert_eq!(fixture.read().unwrap(), fixture.expected);
}

#[test]
fn failed_sync_loses_data_but_keeps_file_length_changes() {
    let disk = SimulatedDisk::new(1);
    let mut file = disk.files().create("file").unwrap();
    file.write_all(b"whole").unwrap();
    file.sync().unwrap();
    file.write_all(b" and more").unwrap();
    Handle::truncate(&file, 7).unwrap();
    disk.fail_sync();
    assert!(file.sync().is_err());
    file.sync().unwrap();
    disk.lose_power();
    let mut bytes = Vec::new();
    disk.files().open_read_only(Path::new("file")).unwrap().read_to_end(&mut bytes).unwrap();
    assert_eq!(bytes, b"whole\0\0");
}

/// After a failed sync, the data is still readable from the page cache and later syncs succeed.
#[test]
fn reopening_after_failed_sync_makes_cached_data_durable() {
    let mut fixture = Fixture::new(1);
    let append = Step::Append { back: 0, count: 2, bytes: 9 };
    assert!(fixture.run(&[append.clone(), append.clone()]).is_none());
    fixture.disk.fail_sync();
    let (content_if_written, failed) = fixture.perform(&append);
    assert!(failed.is_err());
    fixture.disk.kill();
    // Opening the log fails while syncs still fail.
    fixture.disk.fail_sync();
    assert!(matches!(fixture.open(), Err(LogError::Engine { verb: "opened", .. })));
    fixture.disk.kill();
    fixture.open().unwrap();
    assert_eq!(fixture.read().unwrap(), content_if_written);
    fixture.disk.lose_power();
    fixture.open().unwrap();
    assert_eq!(fixture.read().unwrap(), content_if_written);
}

/// At the power cut, the disk had written the whole batch except the first sector, which also
/// contains the file header.
#[test]
fn log_with_torn_first_batch_opens_empty() {
    let mut fixture = Fixture::new(1);
    // Cut the power after two disk operations: the file preallocation and the batch write succeed,
    // but the sync fails.
    fixture.disk.lose_power_after(2);
    assert!(fixture.run(&[Step::Append { back: 0, count: 0, bytes: 2_000 }]).is_some());
    let path = fixture.directory.path().join("0000000000000001.raftlog");
    {
        let mut content = fixture.disk.content();
        let file = content.names[&path];
        let bytes = content.files.get_mut(&file).unwrap();
        let mut first = bytes.synced.clone();
        first.resize(SECTOR, 0);
        bytes.current[..SECTOR].copy_from_slice(&first);
    }
    fixture.disk.kill();
    fixture.open().unwrap();
    assert_eq!(fixture.read().unwrap(), None);
}

#[test]
fn power_cut_leaves_sector_in_some_earlier_state() {
    for seed in 0..64 {
        let disk = SimulatedDisk::new(seed);
        let mut file = disk.files().create("file").unwrap();
        file.sync().unwrap();
        file.write_all(b"head").unwrap();
        file.write_all(b" and more").unwrap();
        disk.lose_power();
        let mut bytes = Vec::new();
        disk.files().open_read_only(Path::new("file")).unwrap().read_to_end(&mut bytes).unwrap();
        assert!([&b""[..], b"head", b"head and more"].contains(&&bytes[..]), "{bytes:?}");
    }
}

#[test]
fn disk_that_drops_synced_writes_is_detected() {
    let mut fixture = Fixture::new(2);
    let append = Step::Append { back: 0, count: 2, bytes: 9 };
    assert!(fixture.run(&[append.clone(), append.clone(), append]).is_none());
    // Erase the end of the newest log file. The `synced` file, which records how far the log was
    // written, stays unchanged.
    let name = "0000000000000001.raftlog";
    let path = fixture.directory.path().join(name);
    {
        let mut content = fixture.disk.content();
        let file = content.names[&path];
        let bytes = content.files.get_mut(&file).unwrap();
        let end = bytes.current.iter().rposition(|byte| *byte != 0).unwrap();
        bytes.current[end - 300..].fill(0);
    }
    fixture.disk.kill();
    let refused = fixture.open().unwrap_err().to_string();
    assert!(refused.contains(name) && refused.contains("docs/replicas.md"), "{refused}");
}

/// Overwritten Raft entries remain in a raft-engine rewrite file, while the entries that replaced
/// them are compacted away.
#[test]
fn replaced_entries_do_not_reappear_after_restart() {
    for end in [Step::Compact { behind: 0 }, Step::Reset { ahead: 1 }] {
        let mut fixture = Fixture::new(1);
        // Each of these appends fills a log file.
        let full = Step::Append { back: 0, count: 2, bytes: 6_000 };
        let replace = Step::Append { back: 2, count: 0, bytes: 9 };
        let mut steps = vec![full; 4];
        steps.extend([Step::Compact { behind: 2 }, replace, end]);
        assert!(fixture.run(&steps).is_none());
        fixture.disk.kill();
        fixture.open().unwrap();
        assert_eq!(fixture.read().unwrap(), fixture.expected);
    }
}
