//! Encoded rows of a table, and the log from which many hosts receive the same rows.

use berth_model::session::FromScheduler;
use berth_model::set_digest::SetDigest;
use berth_model::tables::{Rows, Table, TableCommit};
use berth_wire::codec;
use serde::Serialize;
use std::collections::VecDeque;
use std::sync::Arc;

/// A piece ends, and a message takes no further piece, once it has this many bytes.
const PIECE_BYTES: usize = 16 << 10;
/// A log keeps this many bytes of changes even if its table is smaller.
const TAIL_BYTES_MIN: usize = 4 << 10;

/// Consecutive elements of the list in a [`Rows`].
#[derive(Debug, Default)]
pub(super) struct Piece {
    count: u64,
    bytes: Vec<u8>,
}

pub(super) type Pieces = Vec<Arc<Piece>>;

/// The rows that turn one version of a table into another.
#[derive(Default)]
pub(super) struct Difference {
    pub removed: Pieces,
    pub set: Pieces,
    /// The digest of the rows in `set`.
    pub digest: SetDigest,
}

/// The recent changes to a table. A position is the number of pieces that were ever appended.
#[derive(Debug, Default)]
pub(super) struct RowLog {
    pub digest: SetDigest,
    table_bytes: usize,
    first: u64,
    tail: VecDeque<Arc<Piece>>,
    tail_bytes: usize,
    /// The whole table at a position, which is not before `first`.
    snapshot: Option<(u64, Pieces)>,
}

/// The messages that bring one host's tables up to date. They share their rows with other hosts.
#[derive(Debug)]
pub struct TableUpdate {
    pub(super) rows: VecDeque<(Table, Arc<Piece>)>,
    pub(super) commit: TableCommit,
}

impl Difference {
    /// Each key must occur once.
    pub fn of<K: Serialize, V: Serialize>(
        rows: impl IntoIterator<Item = (K, Option<V>)>,
    ) -> Difference {
        let (mut pieces, mut digest) = (<[Vec<Piece>; 2]>::default(), SetDigest::default());
        for row in rows {
            crate::fleet::visit();
            let bytes = codec::encode(&row);
            if row.1.is_some() {
                digest = digest + SetDigest::of_entry(&bytes);
            }
            let list = &mut pieces[usize::from(row.1.is_some())];
            match list.last_mut().filter(|last| last.bytes.len() < PIECE_BYTES) {
                Some(last) => {
                    last.count += 1;
                    last.bytes.extend(bytes);
                }
                None => list.push(Piece { count: 1, bytes }),
            }
        }
        let share = |mut piece: Piece| {
            piece.bytes.shrink_to_fit();
            Arc::new(piece)
        };
        let [removed, set] = pieces.map(|list| list.into_iter().map(share).collect());
        Difference { removed, set, digest }
    }

    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.set.is_empty()
    }
}

impl RowLog {
    pub fn end(&self) -> u64 {
        self.first + self.tail.len() as u64
    }

    /// Appends `change`. `undo` is the difference in the other direction.
    pub fn append(&mut self, change: Difference, undo: &Difference) {
        self.digest = self.digest + change.digest - undo.digest;
        self.table_bytes = self.table_bytes + bytes(&change.set) - bytes(&undo.set);
        self.tail_bytes += bytes(&change.removed) + bytes(&change.set);
        self.tail.extend(change.removed.into_iter().chain(change.set));
        // A host that is further behind is better served by the whole table.
        while self.tail_bytes > self.table_bytes.max(TAIL_BYTES_MIN)
            && let Some(oldest) = self.tail.pop_front()
        {
            self.first += 1;
            self.tail_bytes -= oldest.bytes.len();
        }
        self.snapshot.take_if(|(position, _)| *position < self.first);
    }

    /// Returns the changes after `position`, if the log still has them.
    pub fn since(&self, position: u64) -> Option<Pieces> {
        let skipped = usize::try_from(position.checked_sub(self.first)?).ok()?;
        Some(self.tail.range(skipped..).cloned().collect())
    }

    /// Returns rows that build the table from nothing. `encode` encodes its current content.
    pub fn whole(&mut self, encode: impl FnOnce() -> Difference) -> Pieces {
        let end = self.end();
        let (position, mut pieces) =
            self.snapshot.get_or_insert_with(|| (end, encode().set)).clone();
        pieces.extend(self.since(position).into_iter().flatten());
        pieces
    }
}

fn bytes(pieces: &Pieces) -> usize {
    pieces.iter().map(|piece| piece.bytes.len()).sum()
}

impl TableUpdate {
    pub fn is_empty(&self) -> bool {
        self.commit.is_empty()
    }

    /// Appends the next encoded [`FromScheduler`] to `buffer`. Call this until [`Self::is_empty`].
    pub fn write_next(&mut self, buffer: &mut Vec<u8>) {
        let Some(&(table, _)) = self.rows.front() else {
            let commit = FromScheduler::Tables(std::mem::take(&mut self.commit));
            return buffer.extend(codec::encode(&commit));
        };
        let (mut taken, mut count, mut size) = (0, 0, 0);
        while let Some((_, piece)) = self.rows.get(taken).filter(|(of, _)| *of == table)
            && size < PIECE_BYTES
        {
            (taken, count, size) = (taken + 1, count + piece.count, size + piece.bytes.len());
        }
        // The list ends the message, so an empty message ends with the list's length.
        buffer.extend(codec::encode(&FromScheduler::Rows(Box::new(Rows::empty(table)))));
        buffer.pop();
        buffer.extend(codec::encode(&count));
        self.rows.drain(..taken).for_each(|(_, piece)| buffer.extend_from_slice(&piece.bytes));
    }
}
