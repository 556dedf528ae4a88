//! An ordered log of the numbers of changed rows. Each reader catches up from its own position.
//!
//! Guarantees: the size is bounded. A reader that lags too far behind gets `None` and must rebuild.
//!
//! Does not: record the content of a change.

#[derive(Clone, Debug, Default)]
pub struct Journal {
    entries: Vec<u32>,
    /// The journal position of `entries[0]`, which equals the number of entries trimmed so far.
    base: usize,
    /// For each host or datastore row, the journal position of its latest change.
    latest: Vec<usize>,
}

impl Journal {
    /// Creates a journal for row numbers below `size`.
    pub fn new(size: usize) -> Journal {
        Journal { entries: Vec::new(), base: 0, latest: vec![0; size] }
    }

    /// The journal position at which the next change will be recorded.
    pub fn end(&self) -> usize {
        self.base + self.entries.len()
    }

    pub fn add(&mut self, number: usize) {
        if self.entries.len() > 2 * self.latest.len() + 1024 {
            let half = self.entries.len() / 2;
            self.entries.drain(..half);
            self.base += half;
        }
        self.latest[number] = self.end();
        self.entries.push(number as u32);
    }

    /// Yields each row number that changed since `position`, once. Returns `None` if `position` was
    /// already trimmed.
    pub fn since(&self, position: usize) -> Option<impl Iterator<Item = usize> + '_> {
        let from = position.checked_sub(self.base)?;
        let entries = self.entries.get(from..)?.iter().enumerate();
        Some(entries.filter_map(move |(at, number)| {
            let number = *number as usize;
            (self.latest[number] == position + at).then_some(number)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_changed_twice_is_reported_once() {
        let mut journal = Journal::new(3);
        for number in [0, 1, 0, 2, 0] {
            journal.add(number);
        }
        let since = |at| journal.since(at).map(Iterator::collect::<Vec<_>>);
        assert_eq!(since(0), Some(vec![1, 2, 0]));
        assert_eq!(since(4), Some(vec![0]));
        assert_eq!(since(5), Some(vec![]));
    }

    #[test]
    fn reader_behind_trimmed_entries_must_rebuild() {
        let mut journal = Journal::new(1);
        for _ in 0..5000 {
            journal.add(0);
        }
        assert!(journal.since(0).is_none());
        assert_eq!(journal.since(journal.end() - 3).map(Iterator::count), Some(1));
    }
}
