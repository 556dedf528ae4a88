//! Tests shared by the in-memory and raft-engine log stores, and tests of the raft-rs storage.

use super::storage::RaftStorage;
use super::*;
use crate::options::Options;
use bytes::Bytes;
use raft::{GetEntriesContext, Storage};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Size of the in-memory entry cache, in bytes.
const CACHE_BYTES: usize = 32 << 20;

pub(super) fn options() -> Options {
    let address = ([127, 0, 0, 1], 7001).into();
    let mut options = Options::new(1, BTreeMap::from([(1, address)]), address, "unused".into());
    options.log_file_bytes = 256 << 10;
    options.log_purge_bytes = 1 << 20;
    options.log_prefill_bytes = 0;
    options
}

/// Runs a test on a memory log and on an engine log. The test gets a function that opens or reopens
/// the log.
fn with_both_stores(test_body: impl Fn(&dyn Fn() -> Arc<dyn LogStore>)) {
    let memory = MemoryLog::default();
    test_body(&|| Arc::new(memory.clone()));
    let directory = tempfile::tempdir().unwrap();
    test_body(&|| open(directory.path()));
}

fn open(path: &Path) -> Arc<dyn LogStore> {
    Arc::new(EngineLog::open(path, &options()).unwrap())
}

pub(super) fn state(commit: u64, truncated: (u64, u64)) -> Durable {
    let truncated = Position { index: truncated.0, term: truncated.1 };
    let peers = (1..=3).map(|id| (id, ([127, 0, 0, 1], 7000 + id as u16).into())).collect();
    Durable {
        cell: "cell-1".into(),
        replica: 1,
        members: Members::initial(&peers),
        term: 5,
        vote: 2,
        commit,
        truncated,
        snapshot: (truncated.index > 0).then_some(truncated),
        unproven: false,
    }
}

pub(super) fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    let entry = |index: u64| Entry {
        index,
        term,
        data: Bytes::from(format!("{index}/{term}")),
        ..Entry::default()
    };
    indexes.map(entry).collect()
}

fn terms(log: &dyn LogStore, low: u64, high: u64) -> Vec<(u64, u64)> {
    let read = log.entries(low, high, u64::MAX).unwrap();
    read.iter().map(|entry| (entry.index, entry.term)).collect()
}

#[test]
fn state_record_encoding_is_stable() {
    let bytes = state(7, (3, 2)).encode();
    assert_eq!(bytes[..4], [1, 0x52, 2, 0]);
    assert_eq!(bytes[8..16], [6, b'c', b'e', b'l', b'l', b'-', b'1', 1]);
    // Locate the membership bytes instead of spelling them out: a separate test covers their
    // encoding.
    let members = bytes.len() - 8;
    assert_eq!(bytes[16..members], codec::encode(&state(7, (3, 2)).members));
    assert_eq!(bytes[members..], [5, 2, 7, 3, 2, 1, 3, 2]);
    assert_eq!(Durable::decode(&bytes).unwrap(), state(7, (3, 2)));
    let unproven = Durable { unproven: true, ..state(7, (3, 2)) };
    let unproven_bytes = unproven.encode();
    assert_eq!((unproven_bytes[2], &unproven_bytes[8..]), (3, &bytes[8..]));
    assert_eq!(Durable::decode(&unproven_bytes).unwrap(), unproven);
}

#[test]
fn new_log_is_empty() {
    with_both_stores(|open| assert!(open().load().unwrap().is_none()));
}

#[test]
fn appended_entries_survive_reopening() {
    with_both_stores(|open| {
        let log = open();
        log.append(&entries(1..=3, 1), &state(0, (0, 0))).unwrap();
        log.append(&entries(4..=5, 2), &state(3, (0, 0))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap(), Some((state(3, (0, 0)), 5)));
        assert_eq!(terms(&*log, 2, 6), [(2, 1), (3, 1), (4, 2), (5, 2)]);
        assert_eq!(log.entries(2, 3, 0).unwrap().len(), 1);
    });
}

#[test]
fn append_overwrites_conflicting_suffix() {
    with_both_stores(|open| {
        let log = open();
        log.append(&entries(1..=9, 1), &state(0, (0, 0))).unwrap();
        log.append(&entries(4..=5, 2), &state(0, (0, 0))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap().unwrap().1, 5);
        assert_eq!(terms(&*log, 3, 6), [(3, 1), (4, 2), (5, 2)]);
    });
}

#[test]
fn compaction_drops_prefix_and_keeps_suffix() {
    with_both_stores(|open| {
        let log = open();
        log.append(&entries(1..=9, 1), &state(9, (0, 0))).unwrap();
        log.compact(&state(9, (6, 1))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap(), Some((state(9, (6, 1)), 9)));
        assert_eq!(terms(&*log, 7, 10), [(7, 1), (8, 1), (9, 1)]);
        log.compact(&state(9, (9, 1))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap(), Some((state(9, (9, 1)), 9)));
        log.append(&entries(10..=10, 1), &state(9, (9, 1))).unwrap();
        assert_eq!(terms(&*log, 10, 11), [(10, 1)]);
    });
}

#[test]
fn reset_to_snapshot_beyond_last_index_drops_all_entries() {
    with_both_stores(|open| {
        let log = open();
        log.append(&entries(1..=9, 1), &state(9, (0, 0))).unwrap();
        log.reset(&state(50, (50, 3))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap(), Some((state(50, (50, 3)), 50)));
        log.append(&entries(51..=52, 3), &state(50, (50, 3))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap().unwrap().1, 52);
        assert_eq!(terms(&*log, 51, 53), [(51, 3), (52, 3)]);
    });
}

#[test]
fn reset_to_snapshot_within_log_leaves_no_stale_entries() {
    with_both_stores(|open| {
        let log = open();
        log.append(&entries(1..=9, 1), &state(2, (0, 0))).unwrap();
        log.reset(&state(5, (5, 3))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap(), Some((state(5, (5, 3)), 5)));
        log.append(&entries(6..=7, 3), &state(5, (5, 3))).unwrap();
        drop(log);
        let log = open();
        assert_eq!(log.load().unwrap().unwrap().1, 7);
        assert_eq!(terms(&*log, 6, 8), [(6, 3), (7, 3)]);
    });
}

#[test]
fn purge_bounds_log_size_and_keeps_live_entries() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path());
    let mut next = 1;
    let mut largest = 0;
    for round in 1..=40u64 {
        let mut batch = entries(next..=next + 9, 1);
        for entry in &mut batch {
            // Fill the entry with pseudo-random bytes, so that raft-engine's compression cannot
            // shrink it.
            let noise = |n: u64| crc32fast::hash(&(entry.index * 10_000 + n).to_le_bytes());
            entry.data = (0..4000).flat_map(|n| noise(n).to_le_bytes()).collect();
        }
        next += 10;
        log.append(&batch, &state(next - 1, (0, 0))).unwrap();
        let truncated = (next - 1).saturating_sub(20);
        log.compact(&state(next - 1, (truncated, 1))).unwrap();
        if round > 20 {
            largest = largest.max(log.used_bytes());
        }
    }
    assert!(largest < 4 << 20, "the log grew to {largest} bytes");
    drop(log);
    let log = open(directory.path());
    assert_eq!(log.load().unwrap().unwrap().1, next - 1);
    assert_eq!(terms(&*log, next - 20, next).len(), 20);
}

#[test]
fn entries_are_readable_before_being_persisted() {
    let log: Arc<dyn LogStore> = Arc::new(MemoryLog::default());
    log.append(&entries(1..=3, 1), &state(3, (0, 0))).unwrap();
    let mut storage = RaftStorage::open(log, &state(3, (0, 0)), 3, CACHE_BYTES).unwrap();
    storage.append(&entries(4..=6, 2), 1);
    let read = storage.entries(2, 7, None, GetEntriesContext::empty(false)).unwrap();
    assert_eq!(read.len(), 5);
    assert_eq!((storage.first_index().unwrap(), storage.last_index().unwrap()), (1, 6));
    assert_eq!((storage.term(3).unwrap(), storage.term(4).unwrap()), (1, 2));
    storage.append(&entries(5..=5, 3), 2);
    assert_eq!((storage.last_index().unwrap(), storage.term(5).unwrap()), (5, 3));
    assert!(storage.term(6).is_err());
}

#[test]
fn storage_keeps_term_of_last_compacted_entry() {
    let log: Arc<dyn LogStore> = Arc::new(MemoryLog::default());
    log.append(&entries(1..=4, 1), &state(6, (0, 0))).unwrap();
    log.append(&entries(5..=6, 2), &state(6, (0, 0))).unwrap();
    let mut storage = RaftStorage::open(log.clone(), &state(6, (0, 0)), 6, CACHE_BYTES).unwrap();
    let compacted = state(6, (4, 1));
    log.compact(&compacted).unwrap();
    storage.compact(&compacted);
    assert_eq!(storage.first_index().unwrap(), 5);
    assert_eq!((storage.term(4).unwrap(), storage.term(5).unwrap()), (1, 2));
    assert!(storage.term(3).is_err());
    assert!(storage.entries(4, 6, None, GetEntriesContext::empty(false)).is_err());
    assert_eq!(storage.snapshot(0, 2).unwrap().get_metadata().index, 4);
    let reset = state(9, (9, 3));
    storage.reset(&reset);
    assert_eq!((storage.last_index().unwrap(), storage.term(9).unwrap()), (9, 3));
}

/// Requests entries as raft-rs does for a follower, and returns their terms. Returns `None` if a
/// background read is needed.
fn to_send(storage: &RaftStorage, low: u64, high: u64) -> Option<Vec<u64>> {
    match storage.entries(low, high, None, GetEntriesContext::empty(true)) {
        Ok(entries) => Some(entries.iter().map(|entry| entry.term).collect()),
        Err(raft::Error::Store(raft::StorageError::LogTemporarilyUnavailable)) => None,
        Err(error) => panic!("{error}"),
    }
}

/// If the Raft loop read the entries itself, a hung disk would block the thread that sends
/// heartbeats.
#[test]
fn old_entries_for_follower_are_read_in_background() {
    let log: Arc<dyn LogStore> = Arc::new(MemoryLog::default());
    log.append(&entries(1..=6, 1), &state(6, (0, 0))).unwrap();
    let mut storage = RaftStorage::open(log.clone(), &state(6, (0, 0)), 6, 0).unwrap();
    assert_eq!(to_send(&storage, 2, 5), None);
    assert_eq!(to_send(&storage, 2, 5), None);
    let fetch = storage.fetches.take().unwrap();
    assert!(storage.fetches.take().is_none(), "the entries are fetched only once");
    storage.fetches.put(fetch.read(&*log));
    assert_eq!(to_send(&storage, 2, 5), Some(vec![1; 3]));
    assert_eq!(to_send(&storage, 4, 5), Some(vec![1]));

    // A new leader overwrites these entries while their background read is in flight.
    assert_eq!(to_send(&storage, 5, 7), None);
    let fetch = storage.fetches.take().unwrap();
    let stale = fetch.read(&*log);
    log.append(&entries(5..=6, 2), &state(4, (0, 0))).unwrap();
    storage.append(&entries(5..=6, 2), 1);
    storage.evict(1);
    storage.fetches.put(stale);
    assert_eq!(to_send(&storage, 5, 7), None);
    let fetch = storage.fetches.take().unwrap();
    storage.fetches.put(fetch.read(&*log));
    assert_eq!(to_send(&storage, 5, 7), Some(vec![2; 2]));
}

#[test]
fn log_missing_committed_entries_is_rejected() {
    let log: Arc<dyn LogStore> = Arc::new(MemoryLog::default());
    log.append(&entries(1..=3, 1), &state(5, (0, 0))).unwrap();
    let refused = RaftStorage::open(log.clone(), &state(5, (0, 0)), 3, CACHE_BYTES);
    assert!(matches!(refused, Err(LogError::Damaged(_))));
    let ahead = Durable { snapshot: Some(Position { index: 3, term: 1 }), ..state(2, (0, 0)) };
    assert!(matches!(RaftStorage::open(log, &ahead, 3, CACHE_BYTES), Err(LogError::Damaged(_))));
}

#[test]
fn logs_with_same_file_offsets_do_not_share_cached_entries() {
    let directories = [1, 2].map(|term| (term, tempfile::tempdir().unwrap()));
    for (term, directory) in &directories {
        let log = open(directory.path());
        log.append(&entries(1..=1, *term), &state(0, (0, 0))).unwrap();
        assert_eq!(terms(&*log, 1, 2), [(1, *term)]);
    }
}
