//! Tests of the raft-engine log on a simulated disk, with power cuts, IO errors and bit rot.

use super::*;
use crate::log::tests::{entries, options, state};
use crate::log::{Durable, EngineLog, LogError, LogStore};
use proptest::prelude::*;
use raft::eraftpb::Entry;
use raft_engine::env::{FileSystem, Handle};
use std::io::{Read, Write};
use tempfile::TempDir;

/// The content of a log: its state and the entries that are not compacted.
type Held = Option<(Durable, Vec<Entry>)>;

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
struct Bench {
    disk: SimulatedDisk,
    directory: TempDir,
    log: Option<EngineLog<SimulatedFiles>>,
    held: Held,
    term: u64,
}

impl Bench {
    fn new(seed: u64) -> Self {
        // raft-engine syncs the real directory, which is cheap on tmpfs.
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let disk = SimulatedDisk::new(seed);
        let mut bench = Self { disk, directory, log: None, held: None, term: 1 };
        bench.open().unwrap();
        bench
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
    fn read(&self) -> Result<Held, LogError> {
        let log = self.log.as_ref().unwrap();
        let Some((state, last)) = log.load()? else { return Ok(None) };
        let first = state.truncated.index + 1;
        let entries =
            if last < first { Vec::new() } else { log.entries(first, last + 1, u64::MAX)? };
        assert_eq!(entries.len() as u64, last + 1 - first);
        Ok(Some((state, entries)))
    }

    /// Performs a step. Returns the content expected if the step succeeds, and the step's result.
    fn take(&mut self, step: &Step) -> (Held, Result<(), LogError>) {
        let log = self.log.as_ref().unwrap();
        let (state, mut held) = self.held.clone().unwrap_or_else(|| (state(0, (0, 0)), Vec::new()));
        let first = state.truncated.index + 1;
        let last = state.truncated.index + held.len() as u64;
        let (state, done) = match *step {
            Step::Append { back, count, bytes } => {
                self.term += u64::from(back > 0);
                let from = (last + 1).saturating_sub(back).max(first);
                let mut new = entries(from..=from + count, self.term);
                for entry in &mut new {
                    // Use incompressible data.
                    let noise =
                        |n: usize| crc32fast::hash(&(entry.index << 16 | n as u64).to_le_bytes());
                    entry.data = (0..bytes).map(|n| noise(n) as u8).collect();
                }
                held.truncate((from - first) as usize);
                held.extend(new.iter().cloned());
                let state = Durable { term: self.term, ..state };
                let done = log.append(&new, &state);
                (state, done)
            }
            Step::Compact { behind } => {
                let index = last.saturating_sub(behind).max(state.truncated.index);
                held.retain(|entry| entry.index > index);
                let compacted = super::super::tests::state(index, (index, self.term));
                let state = Durable { term: self.term, ..compacted };
                let done = log.compact(&state);
                (state, done)
            }
            Step::Reset { ahead } => {
                let index = state.truncated.index + ahead;
                held.clear();
                let state = super::super::tests::state(index, (index, self.term));
                let done = log.reset(&state);
                (state, done)
            }
        };
        (Some((state, held)), done)
    }

    /// Performs steps until a step fails. Returns the content that the failed step would have
    /// produced.
    fn run(&mut self, steps: &[Step]) -> Option<Held> {
        for step in steps {
            let (then, done) = self.take(step);
            if done.is_err() {
                return Some(then);
            }
            self.held = then;
        }
        None
    }
}

proptest! {
    /// Runs several rounds, because the log must also continue from recovered data. After a process
    /// crash, that data may be only in the page cache when the next power cut occurs.
    #[test]
    fn a_power_cut_at_any_moment_loses_nothing_that_was_synced(
        seed in any::<u64>(),
        rounds in prop::collection::vec((steps(), 0..150_u64, any::<bool>()), 1..4),
    ) {
        let mut bench = Bench::new(seed);
        for (steps, cut, power) in rounds {
            bench.disk.lose_power_after(cut);
            let torn = bench.run(&steps);
            if power {
                bench.disk.lose_power();
            } else {
                bench.disk.kill();
            }
            bench.open().unwrap();
            let found = bench.read().unwrap();
            prop_assert!(found == bench.held || Some(&found) == torn.as_ref());
            bench.held = found;
        }
    }

    /// The failed sync may be for a batch or for the rotation of a full file.
    #[test]
    fn a_log_goes_on_from_what_a_failed_sync_left(
        seed in any::<u64>(),
        rounds in prop::collection::vec((steps(), step(), steps()), 1..4),
    ) {
        let mut bench = Bench::new(seed);
        for (before, last, after) in rounds {
            prop_assert!(bench.run(&before).is_none());
            bench.disk.fail_sync();
            let (then, failed) = bench.take(&last);
            prop_assert!(failed.is_err());
            bench.disk.kill();
            bench.open().unwrap();
            let found = bench.read().unwrap();
            prop_assert!(found == bench.held || found == then);
            bench.held = found;
            prop_assert!(bench.run(&after).is_none());
            bench.disk.lose_power();
            bench.open().unwrap();
            prop_assert_eq!(&bench.read().unwrap(), &bench.held);
        }
    }

    #[test]
    fn a_flipped_bit_is_never_taken_for_a_torn_write(
        seed in any::<u64>(),
        steps in steps(),
        power in any::<bool>(),
    ) {
        let mut bench = Bench::new(seed);
        prop_assert!(bench.run(&steps).is_none());
        if power {
            bench.disk.write_back();
            bench.disk.lose_power();
        } else {
            bench.disk.kill();
        }
        let file = bench.disk.flip_bit().unwrap();
        // Open twice: a log that was rejected once must be rejected again.
        for _ in 0..2 {
            match bench.open().and_then(|()| bench.read()) {
                // The flipped bit was in obsolete data.
                Ok(found) => prop_assert_eq!(&found, &bench.held),
                Err(LogError::Damaged(text)) => {
                    prop_assert!(text.contains(&*file.to_string_lossy()), "{file:?}: {text}");
                }
                Err(error) => prop_assert!(false, "{error:?}"),
            }
            bench.disk.kill();
        }
    }

    #[test]
    fn a_full_disk_ends_the_log_and_loses_nothing(
        seed in any::<u64>(),
        steps in steps(),
        room in (64_u64 << 10)..(200 << 10),
    ) {
        let mut bench = Bench::new(seed);
        bench.disk.set_room(Some(room));
        let torn = bench.run(&steps);
        bench.disk.set_room(None);
        if torn.is_some() {
            let (_, again) = bench.take(&Step::Compact { behind: 0 });
            prop_assert!(matches!(again, Err(LogError::Ended)));
        }
        bench.disk.kill();
        bench.open().unwrap();
        let found = bench.read().unwrap();
        prop_assert!(found == bench.held || Some(found) == torn);
    }
}

/// raft-engine has no checksum over the 16 bytes of a batch header.
#[test]
fn every_flipped_bit_in_the_header_of_a_batch_is_noticed() {
    /// Offset of the first batch, after the file header.
    const BATCH: usize = 69;
    let name = "0000000000000001.raftlog";
    // The larger batch is compressed.
    for (bytes, bit) in [9, 6_000].into_iter().flat_map(|it| (0..128).map(move |bit| (it, bit))) {
        let mut bench = Bench::new(1);
        let batches = [bytes, 9].map(|bytes| Step::Append { back: 0, count: 2, bytes });
        assert!(bench.run(&batches).is_none());
        bench.disk.kill();
        {
            let mut content = bench.disk.content();
            let file = content.names[&bench.directory.path().join(name)];
            let file = content.files.get_mut(&file).unwrap();
            file.now[BATCH + bit / 8] ^= 1 << (bit % 8);
            file.synced[BATCH + bit / 8] ^= 1 << (bit % 8);
        }
        let read = bench.open().and_then(|()| bench.read());
        let is_named = matches!(&read, Err(LogError::Damaged(text)) if text.contains(name));
        assert!(is_named, "bit {bit} before {bytes} bytes: {:?}", read.map(drop));
    }
}

#[test]
fn a_failed_sync_ends_the_log_and_is_not_tried_again() {
    let mut bench = Bench::new(1);
    let append = Step::Append { back: 0, count: 2, bytes: 9 };
    assert!(bench.run(&[append.clone(), append.clone()]).is_none());
    bench.disk.fail_sync();
    let (_, failed) = bench.take(&append);
    assert!(matches!(failed, Err(LogError::Engine { verb: "written", .. })), "{failed:?}");
    // Another sync would succeed, although the earlier data is lost.
    let (_, again) = bench.take(&append);
    assert!(matches!(again, Err(LogError::Ended)), "{again:?}");
    bench.disk.lose_power();
    bench.open().unwrap();
    assert_eq!(bench.read().unwrap(), bench.held);
}

#[test]
fn a_failed_sync_loses_bytes_and_no_length() {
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
    disk.files().look(Path::new("file")).unwrap().read_to_end(&mut bytes).unwrap();
    assert_eq!(bytes, b"whole\0\0");
}

/// After a failed sync, the data is still readable from the page cache and later syncs succeed.
#[test]
fn what_a_failed_sync_did_not_bring_to_the_disk_is_there_before_it_is_believed() {
    let mut bench = Bench::new(1);
    let append = Step::Append { back: 0, count: 2, bytes: 9 };
    assert!(bench.run(&[append.clone(), append.clone()]).is_none());
    bench.disk.fail_sync();
    let (then, failed) = bench.take(&append);
    assert!(failed.is_err());
    bench.disk.kill();
    // Opening the log fails while syncs still fail.
    bench.disk.fail_sync();
    assert!(matches!(bench.open(), Err(LogError::Engine { verb: "opened", .. })));
    bench.disk.kill();
    bench.open().unwrap();
    assert_eq!(bench.read().unwrap(), then);
    bench.disk.lose_power();
    bench.open().unwrap();
    assert_eq!(bench.read().unwrap(), then);
}

/// At the power cut, the disk had written the whole batch except the first sector, which also
/// contains the file header.
#[test]
fn a_log_whose_very_first_batch_is_torn_opens_and_is_empty() {
    let mut bench = Bench::new(1);
    // Allow the preallocation and the batch write, but not the sync.
    bench.disk.lose_power_after(2);
    assert!(bench.run(&[Step::Append { back: 0, count: 0, bytes: 2_000 }]).is_some());
    let path = bench.directory.path().join("0000000000000001.raftlog");
    {
        let mut content = bench.disk.content();
        let file = content.names[&path];
        let bytes = content.files.get_mut(&file).unwrap();
        let mut first = bytes.synced.clone();
        first.resize(SECTOR, 0);
        bytes.now[..SECTOR].copy_from_slice(&first);
    }
    bench.disk.kill();
    bench.open().unwrap();
    assert_eq!(bench.read().unwrap(), None);
}

#[test]
fn a_sector_is_left_as_it_was_at_some_moment() {
    for seed in 0..64 {
        let disk = SimulatedDisk::new(seed);
        let mut file = disk.files().create("file").unwrap();
        file.sync().unwrap();
        file.write_all(b"head").unwrap();
        file.write_all(b" and more").unwrap();
        disk.lose_power();
        let mut bytes = Vec::new();
        disk.files().look(Path::new("file")).unwrap().read_to_end(&mut bytes).unwrap();
        assert!([&b""[..], b"head", b"head and more"].contains(&&bytes[..]), "{bytes:?}");
    }
}

#[test]
fn a_disk_that_lies_about_its_syncs_is_found_out() {
    let mut bench = Bench::new(2);
    let append = Step::Append { back: 0, count: 2, bytes: 9 };
    assert!(bench.run(&[append.clone(), append.clone(), append]).is_none());
    // Erase the end of the newest log file, but leave the `synced` file unchanged.
    let name = "0000000000000001.raftlog";
    let path = bench.directory.path().join(name);
    {
        let mut content = bench.disk.content();
        let file = content.names[&path];
        let bytes = content.files.get_mut(&file).unwrap();
        let end = bytes.now.iter().rposition(|byte| *byte != 0).unwrap();
        bytes.now[end - 300..].fill(0);
    }
    bench.disk.kill();
    let refused = bench.open().unwrap_err().to_string();
    assert!(refused.contains(name) && refused.contains("docs/replicas.md"), "{refused}");
}

/// The replaced entries are in a raft-engine rewrite file, and their replacements are compacted.
#[test]
fn entries_that_were_replaced_do_not_come_back() {
    for end in [Step::Compact { behind: 0 }, Step::Reset { ahead: 1 }] {
        let mut bench = Bench::new(1);
        // Each of these appends fills a log file.
        let full = Step::Append { back: 0, count: 2, bytes: 6_000 };
        let replace = Step::Append { back: 2, count: 0, bytes: 9 };
        let mut steps = vec![full; 4];
        steps.extend([Step::Compact { behind: 2 }, replace, end]);
        assert!(bench.run(&steps).is_none());
        bench.disk.kill();
        bench.open().unwrap();
        assert_eq!(bench.read().unwrap(), bench.held);
    }
}
