//! Finds the next record after a write that failed partway and was repeated.
//!
//! The hypervisor appends the guest's output to the log. On a full disk, a write can store some of
//! its bytes and then fail. Once there is space, the hypervisor repeats the whole write:
//!
//! ```text
//! written  ……|RRRRRR|SSSSSSSS|……          R, S records; the write began at q and was torn at p
//!              q^         ^p
//! found    ……|RRRRRR|SSSSSRRRR|SSSSSSSS|……     the bytes between q and p appear twice
//! ```
//!
//! Guarantees: it returns only complete records with the expected sequence number and a valid
//! checksum. It reads a bounded window and does bounded work, whatever the guest wrote.
//!
//! Does not: repair two torn writes within one record or two adjacent records, or a write that both
//! started and was torn within the first [`HEADER`] bytes of a record. These cases are reported as
//! damage.

use super::{HEADER, MAGIC, PAYLOAD_MAX, RecordHeader};

/// Maximum number of bytes that can appear twice in a log because a partial write was repeated. A
/// guest writes up to 32 KiB at once, and the same write may fail partway twice.
pub const REPEATED_MAX: usize = 64 << 10;
/// Once this many bytes are buffered without the expected log record being found, the repair fails
/// instead of waiting for more input.
const WINDOW: usize = REPEATED_MAX + 2 * (HEADER + PAYLOAD_MAX);
/// Maximum number of bytes to checksum per repair attempt. A hostile guest can write any number of
/// fake record headers.
const CHECKSUM_BUDGET: usize = 8 << 20;

/// The result of a repair attempt.
#[derive(Debug, PartialEq, Eq)]
pub enum Repaired {
    /// An intact copy of the expected log record starts after this many bytes, which a partial
    /// write left behind.
    Behind(usize),
    /// The expected log record is intact once `repeated` duplicated bytes are removed at offset
    /// `at` within the record.
    Within {
        at: usize,
        repeated: usize,
    },
    /// More of the log must be read to decide whether the record can be recovered.
    NotYet,
    Never,
}

/// Searches for the record with sequence number `expected`, which should begin at the start of
/// `bytes` but is not intact there.
pub fn repair(bytes: &[u8], expected: u64) -> Repaired {
    let mut budget = CHECKSUM_BUDGET;
    let found = find_after_duplicate(bytes, expected, &mut budget)
        .or_else(|| find_around_duplicate(bytes, expected, &mut budget));
    match found {
        Some(repaired) => repaired,
        None if budget > 0 && bytes.len() < WINDOW => Repaired::NotYet,
        None => Repaired::Never,
    }
}

fn find_after_duplicate(bytes: &[u8], expected: u64, budget: &mut usize) -> Option<Repaired> {
    for skip in 1..=REPEATED_MAX {
        let rest = bytes.get(skip..)?;
        if !rest.starts_with(&MAGIC) {
            continue;
        }
        let Some(header) = RecordHeader::of(rest).filter(|header| header.sequence == expected)
        else {
            continue;
        };
        // Skip a copy of the record that extends past the buffered bytes. Either more input will
        // complete it, or its write also failed partway and another copy follows.
        let Some(payload) = rest.get(HEADER..header.total_length()) else { continue };
        spend(budget, header.total_length())?;
        if header.matches_checksum(&[payload]) {
            return Some(Repaired::Behind(skip));
        }
    }
    None
}

fn find_around_duplicate(bytes: &[u8], expected: u64, budget: &mut usize) -> Option<Repaired> {
    let header = RecordHeader::of(bytes).filter(|header| header.sequence == expected)?;
    let record_length = header.total_length();
    // The next record's header is displaced by the duplicated bytes, so its distance from the
    // expected position gives their number.
    let repeated = (1..=REPEATED_MAX).find(|repeated| {
        let next = bytes.get(record_length + repeated..).and_then(RecordHeader::of);
        next.is_some_and(|next| next.sequence == expected.wrapping_add(1))
    })?;
    // Find the offset at which the write was cut short and restarted. The bytes just before that
    // offset appear again `repeated` positions later, so look for runs of such matching bytes.
    // Cutting out the duplicate anywhere in one run gives the same payload, so test the checksum
    // once per run.
    let (mut run, mut tried) = (0, false);
    for at in HEADER..=record_length {
        if bytes[at - 1] != bytes[at - 1 + repeated] {
            (run, tried) = (0, false);
            continue;
        }
        run += 1;
        if tried || run < repeated.min(at - HEADER) {
            continue;
        }
        spend(budget, record_length)?;
        tried = true;
        if header.matches_checksum(&[
            &bytes[HEADER..at],
            &bytes[at + repeated..record_length + repeated],
        ]) {
            return Some(Repaired::Within { at, repeated });
        }
    }
    None
}

fn spend(budget: &mut usize, bytes: usize) -> Option<()> {
    match budget.checked_sub(bytes) {
        Some(left) => {
            *budget = left;
            Some(())
        }
        None => {
            *budget = 0;
            None
        }
    }
}
