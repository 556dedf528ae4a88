//! Sparse files in GNU tar: tracks which regions of a file are stored in the archive. Pure.
//!
//! Supports the maps of the old GNU header and of all three PAX formats. A map is rejected if its
//! regions are out of order, extend beyond the file, or do not match the size of the stored data.

use std::collections::VecDeque;

/// The read state of a sparse file: the remaining data regions and the current offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sparse {
    /// Data regions as (offset, length).
    parts: VecDeque<(u64, u64)>,
    pub size: u64,
    at: u64,
}

/// The next region of a sparse file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// A hole of this many zero bytes, which are not stored in the archive.
    Hole(u64),
    /// This many bytes of data from the archive.
    Data(u64),
    End,
}

impl Sparse {
    /// `stored` is the number of data bytes in the archive. Returns `None` if the map is invalid.
    pub fn new(parts: Vec<(u64, u64)>, size: u64, stored: u64) -> Option<Sparse> {
        let mut end = 0_u64;
        let mut sum = 0_u64;
        for (offset, length) in &parts {
            if *offset < end {
                return None;
            }
            end = offset.checked_add(*length)?;
            sum = sum.checked_add(*length)?;
        }
        let parts = parts.into_iter().filter(|(_, length)| *length > 0).collect();
        (end <= size && sum == stored).then_some(Sparse { parts, size, at: 0 })
    }

    pub fn next(&self) -> Next {
        match self.parts.front() {
            Some((offset, _)) if self.at < *offset => Next::Hole(offset - self.at),
            Some((offset, length)) => Next::Data(offset + length - self.at),
            None if self.at < self.size => Next::Hole(self.size - self.at),
            None => Next::End,
        }
    }

    /// Advances the read position by `count` bytes within the next region.
    pub fn advance(&mut self, count: u64) {
        self.at += count;
        if self.parts.front().is_some_and(|(offset, length)| self.at >= offset + length) {
            self.parts.pop_front();
        }
    }
}

/// The `GNU.sparse.*` PAX records of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records {
    numbers: Vec<u64>,
    pub size: Option<u64>,
    pub name: Option<Vec<u8>>,
    major: Option<u64>,
    minor: Option<u64>,
}

/// The location of a file's sparse map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapLocation {
    Records,
    /// The sparse map is at the start of the entry's data.
    Data,
}

impl Records {
    /// Stores one record. `key` is the part after `GNU.sparse.`. Returns `None` if the value is
    /// malformed.
    pub fn set(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let number = || std::str::from_utf8(value).ok()?.parse::<u64>().ok();
        match key {
            b"name" => self.name = Some(value.to_vec()),
            b"size" | b"realsize" => self.size = Some(number()?),
            b"major" => self.major = Some(number()?),
            b"minor" => self.minor = Some(number()?),
            b"offset" | b"numbytes" => self.numbers.push(number()?),
            b"map" => {
                let text = std::str::from_utf8(value).ok()?;
                let numbers = text.split(',').filter(|part| !part.is_empty());
                self.numbers = numbers.map(|part| part.parse().ok()).collect::<Option<_>>()?;
            }
            _ => {}
        }
        Some(())
    }

    /// Returns `None` for a non-sparse file. As in Go, a file with an unknown sparse version counts
    /// as non-sparse.
    pub fn map_location(&self) -> Option<MapLocation> {
        match (self.major, self.minor) {
            (Some(1), Some(0)) => Some(MapLocation::Data),
            (Some(0), Some(0 | 1)) => Some(MapLocation::Records),
            (None, None) if !self.numbers.is_empty() => Some(MapLocation::Records),
            _ => None,
        }
    }

    pub fn parts(&self) -> Option<Vec<(u64, u64)>> {
        pairs(&self.numbers)
    }
}

pub fn pairs(numbers: &[u64]) -> Option<Vec<(u64, u64)>> {
    let (pairs, rest) = numbers.as_chunks::<2>();
    rest.is_empty().then(|| pairs.iter().map(|[offset, length]| (*offset, *length)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_and_data_regions_alternate() {
        let mut sparse = Sparse::new(vec![(10, 5), (20, 0), (30, 2)], 40, 7).unwrap();
        let mut seen = Vec::new();
        loop {
            let next = sparse.next();
            seen.push(next);
            match next {
                Next::Hole(count) | Next::Data(count) => sparse.advance(count),
                Next::End => break,
            }
        }
        use Next::{Data, End, Hole};
        assert_eq!(seen, [Hole(10), Data(5), Hole(15), Data(2), Hole(8), End]);
    }

    #[test]
    fn inconsistent_sparse_map_is_rejected() {
        assert!(Sparse::new(vec![(10, 5), (12, 1)], 40, 6).is_none());
        assert!(Sparse::new(vec![(10, 5)], 14, 5).is_none());
        assert!(Sparse::new(vec![(10, 5)], 40, 6).is_none());
        assert!(Sparse::new(vec![(u64::MAX, 5)], u64::MAX, 5).is_none());
    }
}
