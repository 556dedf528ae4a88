//! Write markers, which record how far the log was written. Each batch contains a marker, and the
//! `synced` file holds a copy of the newest.
//!
//! A batch torn by a power cut looks the same as a batch that was corrupted later. A batch starts
//! only after the previous batch is synced, so a later marker proves corruption.
//!
//! ```text
//!   batches   … 7 ✓   8 ✗   9 ✓        9 was started, so 8 was synced: 8 is corrupt
//!             … 7 ✓   8 ✗              8 is torn, unless the `synced` file records 8
//! ```
//!
//! Guarantees: a marker can be found among arbitrary bytes, including client data, because it
//! starts with a secret number that is stored only in this log's directory.

/// A marker that records how far the log was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteMarker {
    /// Number of batches written so far.
    pub(super) batches: u64,
    /// Index of the last log entry after the write batch that contains this marker.
    pub(super) last: u64,
    /// CRC-32 of the Raft state record that was written in the same batch as this marker. Detects a
    /// later state record from an older berth release, which writes no markers.
    pub(super) state: u32,
}

/// The secret number at the start of every write marker of one log. It distinguishes markers from
/// client data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MarkerSecret(pub(super) u64);

pub(super) const MARKER_LENGTH: usize = 32;

impl WriteMarker {
    pub(super) fn encode(self, secret: MarkerSecret) -> [u8; MARKER_LENGTH] {
        let mut bytes = [0; MARKER_LENGTH];
        bytes[..8].copy_from_slice(&secret.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.batches.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.last.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.state.to_le_bytes());
        let checksum = crc32fast::hash(&bytes[..28]);
        bytes[28..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns `None` unless `bytes` starts with a complete marker with a valid checksum.
    pub(super) fn decode(bytes: &[u8]) -> Option<(MarkerSecret, Self)> {
        let (body, checksum) = bytes.get(..MARKER_LENGTH)?.split_at(MARKER_LENGTH - 4);
        if crc32fast::hash(body).to_le_bytes() != checksum {
            return None;
        }
        let number = |at: usize| body[at..].first_chunk().copied().map(u64::from_le_bytes);
        let state = u32::from_le_bytes(*body.last_chunk()?);
        Some((MarkerSecret(number(0)?), Self { batches: number(8)?, last: number(16)?, state }))
    }

    /// Returns the highest batch count of any marker in `bytes`, or 0 if there is no marker.
    pub(super) fn newest(bytes: &[u8], secret: MarkerSecret) -> u64 {
        let [first, rest @ ..] = secret.0.to_le_bytes();
        let mut newest = 0;
        let mut remaining = bytes;
        while let Some(at) = remaining.iter().position(|byte| *byte == first) {
            let found = &remaining[at..];
            if found[1..].starts_with(&rest)
                && let Some((_, written)) = Self::decode(found)
            {
                newest = newest.max(written.batches);
            }
            remaining = &found[1..];
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: MarkerSecret = MarkerSecret(0x1122_3344_5566_7788);

    #[test]
    fn markers_are_found_among_unrelated_bytes() {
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
