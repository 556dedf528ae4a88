//! The record format of a container's output log. The guest agent writes records to its log port,
//! and readers parse them from the file.
//!
//! ```text
//! magic u32 | stream u8 | 0 u8 x3 | length u32 | sequence u64 | time_ns u64 | crc32 u32 | payload
//! ```
//!
//! All fields are little-endian. The checksum covers everything after the magic except itself.
//! Sequence numbers increase by one across all streams of a log, so gaps are detectable.
//!
//! Guarantees: a [`RecordReader`] can start at any record boundary. A torn tail (the VM died, or
//! the file is still growing) is an incomplete record, not an error. A write that was torn by a
//! full disk and repeated later loses no bytes and duplicates none. Any other invalid data ends the
//! log with an error that gives the position and the reason, because the guest is untrusted. The
//! reader never panics, and buffers at most a few records plus the last input.
//!
//! Does not: resynchronise after other damage, interpret payloads, or do IO.

mod repair;

use repair::{Repaired, repair};

pub const HEADER: usize = 32;
/// Largest payload of one record, in bytes.
pub const PAYLOAD_MAX: usize = 64 << 10;

/// The first bytes of every log record. None is zero, so that a hole in the file never looks like a
/// record.
const MAGIC: [u8; 4] = [0xb7, b'l', b'o', 0x1a];

/// Which stream a record belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Stdout,
    Stderr,
    /// The last record of a log, whose payload is the process's encoded exit status.
    Exit,
}

impl Stream {
    const fn code(self) -> u8 {
        match self {
            Stream::Stdout => 1,
            Stream::Stderr => 2,
            Stream::Exit => 3,
        }
    }

    fn from_code(code: u8) -> Option<Stream> {
        match code {
            1 => Some(Stream::Stdout),
            2 => Some(Stream::Stderr),
            3 => Some(Stream::Exit),
            _ => None,
        }
    }
}

/// One record, with the offset in the log at which it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub stream: Stream,
    pub sequence: u64,
    /// Nanoseconds since 1970 UTC by the guest's clock.
    pub time_ns: u64,
    pub payload: Vec<u8>,
    pub offset: u64,
}

/// Corruption in a log, at an offset where a record should begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("output log is damaged at byte {offset}: {damage}")]
pub struct RecordError {
    pub offset: u64,
    pub damage: Damage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error("no record begins there")]
    NoMagic,
    #[error("unknown stream {0}")]
    UnknownStream(u8),
    #[error("a record of {0} bytes exceeds the limit")]
    TooLong(u32),
    #[error("the checksum is wrong")]
    Checksum,
    #[error("found record {found}, expected record {expected}")]
    Sequence { expected: u64, found: u64 },
}

/// Encodes the records of one log, with consecutive sequence numbers.
#[derive(Debug, Default)]
pub struct RecordEncoder {
    next_sequence: u64,
}

impl RecordEncoder {
    /// Creates an encoder whose first record gets `next_sequence`. A new log starts at 0.
    pub fn starting_at(next_sequence: u64) -> RecordEncoder {
        RecordEncoder { next_sequence }
    }

    /// Appends one record to `out`. Panics if `payload` exceeds [`PAYLOAD_MAX`].
    pub fn encode(&mut self, stream: Stream, time_ns: u64, payload: &[u8], out: &mut Vec<u8>) {
        assert!(payload.len() <= PAYLOAD_MAX, "a record holds at most {PAYLOAD_MAX} bytes");
        let length = u32::try_from(payload.len()).expect("the limit is far below 4 GiB");
        out.reserve(HEADER + payload.len());
        let start = out.len();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&[stream.code(), 0, 0, 0]);
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&self.next_sequence.to_le_bytes());
        out.extend_from_slice(&time_ns.to_le_bytes());
        let checksum = checksum(&out[start + 4..], &[payload]);
        out.extend_from_slice(&checksum.to_le_bytes());
        out.extend_from_slice(payload);
        self.next_sequence += 1;
    }
}

/// Incrementally parses records from a log, fed in chunks of any size.
#[derive(Debug)]
pub struct RecordReader {
    buffer: Vec<u8>,
    start: usize,
    /// Offset of `buffer[start]` in the log.
    offset: u64,
    /// Sequence number of the next record. `None` until the first record if the reader started
    /// mid-log.
    expected_sequence: Option<u64>,
    /// Invalid data at `buffer[start]` that is not reported as an error yet. More input may show
    /// that a full disk cut a write short and the hypervisor repeated it, which the reader can
    /// repair.
    suspected_damage: Option<Damage>,
    failed: Option<RecordError>,
}

impl RecordReader {
    /// Creates a reader at `offset`, which must be a record boundary: 0, or an earlier
    /// [`Self::offset`].
    pub fn starting_at(offset: u64) -> RecordReader {
        let expected = (offset == 0).then_some(0);
        RecordReader {
            buffer: Vec::new(),
            start: 0,
            offset,
            expected_sequence: expected,
            suspected_damage: None,
            failed: None,
        }
    }

    /// Appends the next bytes of the log. After an error, input is discarded.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.failed.is_none() {
            self.buffer.drain(..self.start);
            self.start = 0;
            self.buffer.extend_from_slice(bytes);
        }
    }

    /// Returns the next record, or `None` if more bytes are needed to complete it or to distinguish
    /// corruption from a torn and repeated write. Errors are permanent.
    #[expect(
        clippy::should_implement_trait,
        reason = "None means that more input is needed, not the end"
    )]
    pub fn next(&mut self) -> Result<Option<Record>, RecordError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.suspected_damage = None;
        self.read().map_err(|damage| {
            let error = RecordError { offset: self.offset, damage };
            self.failed = Some(error.clone());
            self.buffer = Vec::new();
            self.start = 0;
            error
        })
    }

    /// Returns the offset of the next record, a boundary at which another reader can start.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the number of buffered bytes after the last complete record. At the end of a log,
    /// these bytes are a partly written final record.
    pub fn pending(&self) -> usize {
        self.buffer.len() - self.start
    }

    /// Like [`Self::next`], for use once the whole log has been pushed. `None` means the end of the
    /// log; a partly written final record is ignored. Invalid data for which `next` would wait for
    /// more input is reported as an error.
    pub fn last(&mut self) -> Result<Option<Record>, RecordError> {
        let next = self.next()?;
        if next.is_some() {
            return Ok(next);
        }
        if let Some(damage) = self.suspected_damage {
            return Err(RecordError { offset: self.offset, damage });
        }
        // The remaining bytes look like an incomplete record. They may instead be the header of a
        // write that was cut short and then repeated, so search for a complete copy of the record
        // after that header.
        let repaired =
            self.expected_sequence.map(|expected| repair(&self.buffer[self.start..], expected));
        if let Some(Repaired::Behind(repeated)) = repaired {
            self.skip(repeated);
            return self.next();
        }
        Ok(None)
    }

    fn skip(&mut self, bytes: usize) {
        self.start += bytes;
        self.offset += bytes as u64;
    }

    fn read(&mut self) -> Result<Option<Record>, Damage> {
        let bytes = &self.buffer[self.start..];
        let (damage, expected) =
            match (first_record_header(bytes, self.expected_sequence), self.expected_sequence) {
                (Ok(None), _) => return Ok(None),
                (Ok(Some(header)), _) => {
                    let payload = bytes[HEADER..header.total_length()].to_vec();
                    return self.take(&header, payload, header.total_length()).map(Some);
                }
                (Err(damage), Some(expected)) if damage.may_be_a_repeated_write() => {
                    (damage, expected)
                }
                (Err(damage), _) => return Err(damage),
            };
        match repair(bytes, expected) {
            Repaired::Behind(repeated) => {
                self.skip(repeated);
                self.read()
            }
            Repaired::Within { at, repeated } => {
                let header = RecordHeader::of(bytes).ok_or(damage)?;
                let tail = at + repeated..header.total_length() + repeated;
                let payload = [&bytes[HEADER..at], &bytes[tail]].concat();
                self.take(&header, payload, header.total_length() + repeated).map(Some)
            }
            Repaired::NotYet => {
                self.suspected_damage = Some(damage);
                Ok(None)
            }
            Repaired::Never => Err(damage),
        }
    }

    /// Builds the record that occupies the next `length` bytes, and advances past it.
    fn take(
        &mut self,
        header: &RecordHeader,
        payload: Vec<u8>,
        length: usize,
    ) -> Result<Record, Damage> {
        let code = header.bytes[4];
        let stream = Stream::from_code(code).ok_or(Damage::UnknownStream(code))?;
        let (sequence, time_ns) = (header.sequence, u64_at(&header.bytes, 20));
        let record = Record { stream, sequence, time_ns, payload, offset: self.offset };
        self.skip(length);
        self.expected_sequence = Some(sequence.wrapping_add(1));
        Ok(record)
    }
}

/// Validates the record at the start of `bytes` and returns its header, or `None` if the record is
/// incomplete.
fn first_record_header(
    bytes: &[u8],
    expected: Option<u64>,
) -> Result<Option<RecordHeader>, Damage> {
    let known = bytes.len().min(MAGIC.len());
    if bytes[..known] != MAGIC[..known] {
        return Err(Damage::NoMagic);
    }
    let Some(header) = RecordHeader::of(bytes) else {
        let Some(header) = bytes.first_chunk::<HEADER>() else { return Ok(None) };
        return Err(Damage::TooLong(u32_at(header, 8)));
    };
    let Some(payload) = bytes.get(HEADER..header.total_length()) else { return Ok(None) };
    if !header.matches_checksum(&[payload]) {
        return Err(Damage::Checksum);
    }
    match expected {
        Some(expected) if expected != header.sequence => {
            Err(Damage::Sequence { expected, found: header.sequence })
        }
        Some(_) | None => Ok(Some(header)),
    }
}

impl Damage {
    /// Returns whether this kind of corruption can result from a write that a full disk cut short
    /// and that the hypervisor then repeated. See `repair`.
    fn may_be_a_repeated_write(self) -> bool {
        match self {
            Damage::NoMagic | Damage::TooLong(_) | Damage::Checksum => true,
            Damage::Sequence { expected, found } => found < expected,
            Damage::UnknownStream(_) => false,
        }
    }
}

/// The parsed header of a record.
#[derive(Clone, Copy)]
struct RecordHeader {
    bytes: [u8; HEADER],
    length: usize,
    sequence: u64,
}

impl RecordHeader {
    /// Parses the header at the start of `bytes`. Returns `None` if it is incomplete, or its magic
    /// or length is invalid.
    fn of(bytes: &[u8]) -> Option<RecordHeader> {
        let bytes = *bytes.first_chunk::<HEADER>()?;
        let length = u32_at(&bytes, 8) as usize;
        (bytes.starts_with(&MAGIC) && length <= PAYLOAD_MAX).then(|| RecordHeader {
            bytes,
            length,
            sequence: u64_at(&bytes, 12),
        })
    }

    /// Returns the length of the record, including the header.
    fn total_length(&self) -> usize {
        HEADER + self.length
    }

    /// Returns whether the concatenated `payload` slices match the header's checksum.
    fn matches_checksum(&self, payload: &[&[u8]]) -> bool {
        checksum(&self.bytes[4..28], payload) == u32_at(&self.bytes, 28)
    }
}

fn checksum(header: &[u8], payload: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    for piece in payload {
        hasher.update(piece);
    }
    hasher.finalize()
}

fn u32_at(bytes: &[u8; HEADER], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

fn u64_at(bytes: &[u8; HEADER], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

#[cfg(test)]
mod tests;
