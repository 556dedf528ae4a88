//! The backup file format: a fleet in a file that can be verified without a cell.
//!
//! ```text
//! "berth backup\n" | record: header | record: chunk 0 | … | record: end
//! record = length u32, little-endian | envelope (format, version, checksum) | payload
//! ```
//!
//! The chunks are consecutive pieces of the fleet's snapshot. The end record holds the number of
//! chunks and a digest of all of them.
//!
//! Guarantees: a truncated or damaged file is rejected, and the error gives the position. A fleet
//! that [`read`] returns was one state of the cell and passes the fleet's own checks.
//!
//! Does not: contain the disks of container VMs, images, certificates or configuration.

mod errors;
#[cfg(test)]
mod releases;
pub mod restore;
pub mod schedule;

pub use errors::BackupError;

use berth_model::{CellId, Incarnation, Timestamp};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::fleet::format::FormatError;
use berth_wire::codec;
use berth_wire::envelope::{self, EnvelopeError, Format};
use serde::{Deserialize, Serialize};
use sha2::Digest as _;
use std::io::{ErrorKind, Read};

#[doc(hidden)]
pub use crate::compat::in_backup::*;

const MAGIC: &[u8] = b"berth backup\n";
const HEADER: Format = Format(0x0103);
const CHUNK: Format = Format(0x0104);
const END: Format = Format(0x0105);
const VERSION: u16 = 1;
/// Number of bytes of the fleet snapshot in one chunk of a backup file.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of a record in a backup file: one snapshot chunk, plus its sequence number and its
/// envelope (format, version, checksum).
const RECORD_MAX: usize = CHUNK_BYTES + 64;

/// The first record of a backup file, which identifies the cell state that the file holds. This is
/// format version 1, whose layout must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    pub cell: CellId,
    pub incarnation: Incarnation,
    /// Index of the last Raft log entry included in the backup.
    pub index: u64,
    /// The leader's timestamp on the last included log entry.
    pub time: Timestamp,
    /// Format version of the fleet snapshot.
    pub format: u16,
    /// The berth release that wrote the backup.
    pub build: String,
}

/// The last record of a backup. This is format version 1, whose layout must never change.
#[derive(Serialize, Deserialize)]
struct BackupTrailer {
    chunks: u32,
    sha256: [u8; 32],
}

/// A backup that was read completely and verified.
#[derive(Clone, Debug)]
pub struct Backup {
    pub header: BackupHeader,
    pub fleet: Fleet,
}

/// Returns a backup of `fleet` as a sequence of byte buffers, or `None` if the cell is not
/// initialized. Encodes the whole fleet first, which takes a second for 1,000,000 container VMs.
pub fn write(fleet: &Fleet) -> Option<impl Iterator<Item = Vec<u8>> + Send + use<>> {
    let header = BackupHeader {
        cell: fleet.cell()?,
        incarnation: fleet.incarnation(),
        index: fleet.index(),
        time: fleet.time(),
        format: fleet.snapshot_version(),
        build: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let snapshot = fleet.encode();
    let sha256 = sha2::Sha256::digest(&snapshot).into();
    let chunks = u32::try_from(snapshot.len().div_ceil(CHUNK_BYTES)).unwrap_or(u32::MAX);
    let mut first = MAGIC.to_vec();
    first.extend(record(HEADER, &codec::encode(&header)));
    let pieces = (0..chunks).map(move |number| {
        let start = number as usize * CHUNK_BYTES;
        let end = snapshot.len().min(start + CHUNK_BYTES);
        let mut payload = number.to_le_bytes().to_vec();
        payload.extend_from_slice(&snapshot[start..end]);
        record(CHUNK, &payload)
    });
    let last = record(END, &codec::encode(&BackupTrailer { chunks, sha256 }));
    Some(std::iter::once(first).chain(pieces).chain(std::iter::once(last)))
}

/// Reads and verifies a complete backup.
pub fn read(mut input: impl Read) -> Result<Backup, BackupError> {
    let mut magic = [0; MAGIC.len()];
    fill(&mut input, &mut magic, 0)?;
    if magic != MAGIC {
        return Err(BackupError::Other);
    }
    let mut at = MAGIC.len() as u64;
    let payload = next(&mut input, HEADER, &mut at)?;
    let header: BackupHeader = codec::decode(&payload, RECORD_MAX).map_err(FormatError::from)?;
    let mut snapshot = Vec::new();
    let mut chunks = 0_u32;
    let end: BackupTrailer = loop {
        let from = at;
        let record = next_record(&mut input, &mut at)?;
        match open(CHUNK, &record, from) {
            Ok(payload) => {
                let Some((number, bytes)) = payload.split_first_chunk::<4>() else {
                    return Err(BackupError::Damaged { at: from });
                };
                if u32::from_le_bytes(*number) != chunks {
                    return Err(BackupError::Damaged { at: from });
                }
                chunks += 1;
                snapshot.extend_from_slice(bytes);
            }
            Err(BackupError::Envelope(EnvelopeError::WrongFormat { .. })) => {
                let payload = open(END, &record, from)?;
                break codec::decode(payload, RECORD_MAX).map_err(FormatError::from)?;
            }
            Err(error) => return Err(error),
        }
    };
    let sha256: [u8; 32] = sha2::Sha256::digest(&snapshot).into();
    if end.chunks != chunks || end.sha256 != sha256 {
        return Err(BackupError::Damaged { at });
    }
    if input.read(&mut [0])? != 0 {
        return Err(BackupError::Longer { at });
    }
    let fleet = Fleet::decode(&snapshot)?;
    if fleet.cell() != Some(header.cell) || fleet.index() != header.index {
        return Err(BackupError::Damaged { at: MAGIC.len() as u64 });
    }
    Ok(Backup { header, fleet })
}

fn record(format: Format, payload: &[u8]) -> Vec<u8> {
    let sealed = envelope::seal(format, VERSION, payload);
    let mut record = (sealed.len() as u32).to_le_bytes().to_vec();
    record.extend(sealed);
    record
}

fn next(input: &mut impl Read, format: Format, at: &mut u64) -> Result<Vec<u8>, BackupError> {
    let from = *at;
    let record = next_record(input, at)?;
    open(format, &record, from).map(<[u8]>::to_vec)
}

fn next_record(input: &mut impl Read, at: &mut u64) -> Result<Vec<u8>, BackupError> {
    let mut length = [0; 4];
    fill(input, &mut length, *at)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > RECORD_MAX {
        return Err(BackupError::Damaged { at: *at });
    }
    let mut record = vec![0; length];
    fill(input, &mut record, *at)?;
    *at += 4 + length as u64;
    Ok(record)
}

fn open(format: Format, record: &[u8], at: u64) -> Result<&[u8], BackupError> {
    match envelope::open(format, VERSION..=VERSION, record) {
        Ok((_, payload)) => Ok(payload),
        Err(EnvelopeError::Damaged(_) | EnvelopeError::Truncated(_)) => {
            Err(BackupError::Damaged { at })
        }
        Err(error @ (EnvelopeError::WrongFormat { .. } | EnvelopeError::UnknownVersion { .. })) => {
            Err(BackupError::Envelope(error))
        }
    }
}

fn fill(input: &mut impl Read, buffer: &mut [u8], at: u64) -> Result<(), BackupError> {
    let failed = |error: std::io::Error| {
        let cut = error.kind() == ErrorKind::UnexpectedEof;
        if cut { BackupError::Truncated { at } } else { BackupError::Io(error) }
    };
    input.read_exact(buffer).map_err(failed)
}

#[cfg(test)]
mod parsers;

#[cfg(test)]
mod tests {
    use super::*;
    use berth_scheduler_core::fleet::testing::Cell;

    fn backup(fleet: &Fleet) -> Vec<u8> {
        write(fleet).unwrap().flatten().collect()
    }

    pub(super) fn cell() -> Cell {
        let mut cell = Cell::shared(2);
        cell.run(1, 1);
        cell.create(2, 100, berth_scheduler_core::fleet::testing::demand());
        cell
    }

    #[test]
    fn backup_round_trips_fleet_and_header() {
        let cell = cell();
        let bytes = backup(&cell.fleet);
        let Backup { header, fleet } = read(&bytes[..]).unwrap();
        assert_eq!(fleet.state_hash(), cell.fleet.state_hash());
        assert_eq!((Some(header.cell), header.index), (cell.fleet.cell(), cell.index));
        assert!(write(&Fleet::default()).is_none());
    }

    #[test]
    fn every_truncation_and_bit_flip_is_detected() {
        let intact = backup(&cell().fleet);
        for end in 0..intact.len() {
            let cut = read(&intact[..end]);
            assert!(matches!(cut, Err(BackupError::Truncated { .. })), "{end} bytes: {cut:?}");
        }
        let mut longer = intact.clone();
        longer.push(0);
        assert!(matches!(read(&longer[..]), Err(BackupError::Longer { .. })));
        for bit in 0..intact.len() * 8 {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged[..]).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn reordered_chunks_are_rejected() {
        let mut cell = cell();
        for n in 3..250 {
            cell.apply(berth_scheduler_core::fleet::testing::new_container(n, big())).unwrap();
        }
        let mut pieces: Vec<Vec<u8>> = write(&cell.fleet).unwrap().collect();
        assert!(pieces.len() > 4, "{} pieces", pieces.len());
        pieces.swap(1, 2);
        let swapped: Vec<u8> = pieces.concat();
        assert!(matches!(read(&swapped[..]), Err(BackupError::Damaged { .. })));
    }

    fn big() -> berth_model::ContainerSpec {
        let mut spec = berth_scheduler_core::fleet::testing::spec(
            berth_scheduler_core::fleet::testing::demand(),
        );
        spec.docker_request = "x".repeat(4000);
        spec
    }
}
