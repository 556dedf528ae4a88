//! How far the log was written: a record in each of its batches, and once more beside the log.
//!
//! A batch that a power cut tore in two and one that was damaged later look alike. What tells them
//! apart is whether anything came after it: a batch is only begun when the one before it is synced.
//!
//! ```text
//!   batches   … 7 ✓   8 ✗   9 ✓        9 was begun, so 8 was synced: it is damaged
//!             … 7 ✓   8 ✗              8 is torn, unless the file beside the log knows of 8
//! ```
//!
//! Guarantees: a record is recognised among any other bytes, also those of a client, for it begins with
//! a number that only this log's directory knows.

/// A marker that records how far the log was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteMarker {
    /// Batches so far.
    pub(super) batches: u64,
    /// Index of the last entry after this one.
    pub(super) last: u64,
    /// Checksum of the state in the same batch. An older release writes states without records.
    pub(super) state: u32,
}

/// The number with which all markers of one log start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MarkerSecret(pub(super) u64);

pub(super) const LENGTH: usize = 32;

impl WriteMarker {
    pub(super) fn encode(self, secret: MarkerSecret) -> [u8; LENGTH] {
        let mut bytes = [0; LENGTH];
        bytes[..8].copy_from_slice(&secret.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.batches.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.last.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.state.to_le_bytes());
        let checksum = crc32fast::hash(&bytes[..28]);
        bytes[28..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// `None` if the bytes are no whole record.
    pub(super) fn decode(bytes: &[u8]) -> Option<(MarkerSecret, Self)> {
        let (body, checksum) = bytes.get(..LENGTH)?.split_at(LENGTH - 4);
        if crc32fast::hash(body).to_le_bytes() != checksum {
            return None;
        }
        let number = |at: usize| body[at..].first_chunk().copied().map(u64::from_le_bytes);
        let state = u32::from_le_bytes(*body.last_chunk()?);
        Some((MarkerSecret(number(0)?), Self { batches: number(8)?, last: number(16)?, state }))
    }

    /// The highest number of batches that any record in `bytes` tells of; 0 if there is none.
    pub(super) fn newest(bytes: &[u8], secret: MarkerSecret) -> u64 {
        let [first, rest @ ..] = secret.0.to_le_bytes();
        let mut newest = 0;
        let mut left = bytes;
        while let Some(at) = left.iter().position(|byte| *byte == first) {
            let found = &left[at..];
            if found[1..].starts_with(&rest)
                && let Some((_, written)) = Self::decode(found)
            {
                newest = newest.max(written.batches);
            }
            left = &found[1..];
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: MarkerSecret = MarkerSecret(0x1122_3344_5566_7788);

    #[test]
    fn records_are_found_among_other_bytes() {
        let record = |batches| WriteMarker { batches, last: 5, state: 6 }.encode(SECRET).to_vec();
        let foreign =
            WriteMarker { batches: 99, last: 5, state: 6 }.encode(MarkerSecret(1)).to_vec();
        let mut broken = record(88);
        broken[9] ^= 1;
        let bytes = [vec![0x88; 3], record(7), foreign, record(3), broken, record(9)].concat();
        assert_eq!(WriteMarker::newest(&bytes, SECRET), 9);
        assert_eq!(WriteMarker::newest(&bytes[..bytes.len() - 1], SECRET), 7);
        assert_eq!(WriteMarker::newest(&[], SECRET), 0);
    }
}
