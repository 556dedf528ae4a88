//! Channel frames: layout, checksums, and resynchronization in a corrupt stream.
//!
//! ```text
//! magic u32 | kind u8 | flags u8 | 0 u16 | length u32 | sequence u64 | taken u64 | crc32 u32
//! payload
//! ```
//!
//! All fields are little-endian. The checksum covers everything after the magic, except the
//! checksum field. Hello and HelloReply have fixed-length payloads, so a search for them never
//! waits for more than that length.
//!
//! In a summed data frame, the CRC covers two running sums of the payload instead of the payload
//! itself. Without hardware virtualisation, a guest adds eight bytes faster than CRC-32 processes
//! one byte.
//!
//! Guarantees: the decoder never panics on any input, and buffers at most one frame in addition to
//! the most recently pushed bytes.

/// The first bytes of every frame. None is zero, so that the run of zero bytes sent before a Hello
/// never looks like the start of a frame.
const MAGIC: [u8; 4] = [0xb7, b'c', b'h', 0x1a];
pub(super) const HEADER: usize = 32;
/// Maximum payload of a frame. With its header, a frame fits in one buffer of the guest's
/// virtio-serial driver.
pub(super) const CHUNK: usize = 32 * 1024 - HEADER;
/// Number of zero bytes sent before a Hello: enough to complete any truncated frame.
pub(super) const FILLER: usize = HEADER + CHUNK;

const HELLO: usize = 36;
const HELLO_REPLY: usize = 29;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hello {
    /// Random value, new for each handshake. The guest's reply echoes it, so that the host can
    /// ignore replies to earlier Hellos.
    pub nonce: u64,
    /// Identifies the host endpoint across reconnects. Equals the nonce of the endpoint's first
    /// Hello.
    pub incarnation: u64,
    /// Sequence number of the next chunk that the host expects from the guest. Meaningless in the
    /// host's first Hello.
    pub expected: u64,
    /// The host acknowledges all of the guest's chunks whose sequence numbers are below this value.
    pub taken: u64,
    pub protocol_min: u16,
    pub protocol_max: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HelloReply {
    pub nonce: u64,
    /// True if this is the first Hello that the guest has received from this host end. The guest
    /// has then reset `expected` to 0.
    pub fresh: bool,
    /// Sequence number of the next chunk that the guest expects from the host.
    pub expected: u64,
    /// Sequence number of the first chunk that the guest will send after this handshake.
    pub sends_from: u64,
    pub protocol_min: u16,
    pub protocol_max: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Hello(Hello),
    HelloReply(HelloReply),
    Data {
        sequence: u64,
        taken: u64,
        last: bool,
        payload: Vec<u8>,
    },
    Ack {
        taken: u64,
    },
    /// The guest is out of sync and waits for a Hello.
    Lost,
}

/// Selects the frames that the decoder accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Expect consecutive frames. Anything else is corruption.
    InSync,
    /// Skip everything except a complete, valid Hello.
    SeekHello,
    /// Skip everything except a complete, valid HelloReply with this nonce.
    SeekReply(u64),
}

/// The stream has no valid frame at the current position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Damaged;

const KIND_HELLO: u8 = 1;
const KIND_HELLO_REPLY: u8 = 2;
const KIND_DATA: u8 = 3;
const KIND_ACK: u8 = 4;
const KIND_LOST: u8 = 5;
const FLAG_LAST: u8 = 1;
const FLAG_SUMMED: u8 = 2;

/// Appends a Hello frame to `out`.
pub(super) fn write_hello(hello: &Hello, out: &mut Vec<u8>) {
    let mut payload = Vec::with_capacity(HELLO);
    for number in [hello.nonce, hello.incarnation, hello.expected, hello.taken] {
        payload.extend_from_slice(&number.to_le_bytes());
    }
    payload.extend_from_slice(&hello.protocol_min.to_le_bytes());
    payload.extend_from_slice(&hello.protocol_max.to_le_bytes());
    write(KIND_HELLO, 0, 0, 0, &payload, out);
}

pub(super) fn write_hello_reply(reply: &HelloReply, out: &mut Vec<u8>) {
    let mut payload = Vec::with_capacity(HELLO_REPLY);
    for number in [reply.nonce, reply.expected, reply.sends_from] {
        payload.extend_from_slice(&number.to_le_bytes());
    }
    payload.extend_from_slice(&reply.protocol_min.to_le_bytes());
    payload.extend_from_slice(&reply.protocol_max.to_le_bytes());
    payload.push(u8::from(reply.fresh));
    write(KIND_HELLO_REPLY, 0, 0, 0, &payload, out);
}

pub(super) fn write_data(sequence: u64, taken: u64, last: bool, payload: &[u8], out: &mut Vec<u8>) {
    write(KIND_DATA, if last { FLAG_LAST } else { 0 }, sequence, taken, payload, out);
}

/// Like [`write_data`], but uses the cheaper sum-based checksum, which the peer must support.
pub(super) fn write_summed_data(
    sequence: u64,
    taken: u64,
    last: bool,
    payload: &[u8],
    out: &mut Vec<u8>,
) {
    let flags = FLAG_SUMMED | if last { FLAG_LAST } else { 0 };
    write(KIND_DATA, flags, sequence, taken, payload, out);
}

pub(super) fn write_ack(taken: u64, out: &mut Vec<u8>) {
    write(KIND_ACK, 0, 0, taken, &[], out);
}

pub(super) fn write_lost(out: &mut Vec<u8>) {
    write(KIND_LOST, 0, 0, 0, &[], out);
}

fn write(kind: u8, flags: u8, sequence: u64, taken: u64, payload: &[u8], out: &mut Vec<u8>) {
    let length = u32::try_from(payload.len()).expect("a chunk is far below 4 GiB");
    let start = out.len();
    out.reserve(HEADER + payload.len());
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&[kind, flags, 0, 0]);
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(&taken.to_le_bytes());
    let checksum = checksum(flags, &out[start + 4..], payload);
    out.extend_from_slice(&checksum.to_le_bytes());
    out.extend_from_slice(payload);
}

fn checksum(flags: u8, header: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    if flags & FLAG_SUMMED == 0 {
        hasher.update(payload);
    } else {
        for sum in sums(payload) {
            hasher.update(&sum.to_le_bytes());
        }
    }
    hasher.finalize()
}

/// Computes a Fletcher-style checksum: the sum of the payload's 64-bit words, and the sum of the
/// running totals, which detects reordering.
fn sums(payload: &[u8]) -> [u64; 2] {
    let (words, rest) = payload.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let (mut plain, mut ordered) = (u64::from_le_bytes(last), 0u64);
    macro_rules! add {
        ($($word:ident)*) => {$(
            plain = plain.wrapping_add(u64::from_le_bytes(*$word));
            ordered = ordered.wrapping_add(plain);
        )*};
    }
    // The summing loop is unrolled by hand: the guest agent is compiled for size, so the compiler
    // would not unroll it, and a jump is expensive under QEMU's software emulation (TCG).
    let (blocks, words) = words.as_chunks::<8>();
    for [a, b, c, d, e, f, g, h] in blocks {
        add!(a b c d e f g h);
    }
    for word in words {
        add!(word);
    }
    [plain, ordered]
}

struct FrameHeader {
    kind: u8,
    flags: u8,
    length: usize,
    sequence: u64,
    taken: u64,
    checksum: u32,
}

impl FrameHeader {
    /// Parses a frame header. Returns `None` if the bytes are not a valid header.
    fn read(bytes: &[u8; HEADER]) -> Option<FrameHeader> {
        if bytes[..4] != MAGIC || bytes[6] != 0 || bytes[7] != 0 {
            return None;
        }
        let header = FrameHeader {
            kind: bytes[4],
            flags: bytes[5],
            length: u32_at(bytes, 8) as usize,
            sequence: u64_at(bytes, 12),
            taken: u64_at(bytes, 20),
            checksum: u32_at(bytes, 28),
        };
        let fits = match header.kind {
            KIND_HELLO => header.length == HELLO,
            KIND_HELLO_REPLY => header.length == HELLO_REPLY,
            KIND_DATA => header.length <= CHUNK,
            KIND_ACK | KIND_LOST => header.length == 0,
            _ => false,
        };
        fits.then_some(header)
    }

    fn frame(&self, payload: &[u8]) -> Option<Frame> {
        Some(match self.kind {
            KIND_HELLO => Frame::Hello(Hello {
                nonce: u64_at(payload, 0),
                incarnation: u64_at(payload, 8),
                expected: u64_at(payload, 16),
                taken: u64_at(payload, 24),
                protocol_min: u16_at(payload, 32),
                protocol_max: u16_at(payload, 34),
            }),
            KIND_HELLO_REPLY => Frame::HelloReply(HelloReply {
                nonce: u64_at(payload, 0),
                expected: u64_at(payload, 8),
                sends_from: u64_at(payload, 16),
                protocol_min: u16_at(payload, 24),
                protocol_max: u16_at(payload, 26),
                fresh: payload[28] != 0,
            }),
            KIND_DATA => Frame::Data {
                sequence: self.sequence,
                taken: self.taken,
                last: self.flags & FLAG_LAST != 0,
                payload: payload.to_vec(),
            },
            KIND_ACK => Frame::Ack { taken: self.taken },
            KIND_LOST => Frame::Lost,
            _ => return None,
        })
    }
}

/// Splits a byte stream into frames.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    buffer: Vec<u8>,
    start: usize,
}

impl Decoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.start);
        self.start = 0;
        self.buffer.extend_from_slice(bytes);
    }

    pub fn clear(&mut self) {
        self.buffer = Vec::new();
        self.start = 0;
    }

    #[cfg(test)]
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next frame that `mode` accepts, or `None` if more bytes are needed.
    ///
    /// On `Damaged`, the corrupt frame is skipped, using the length in its header.
    pub fn next(&mut self, mode: Mode) -> Result<Option<Frame>, Damaged> {
        loop {
            let bytes = &self.buffer[self.start..];
            // Skip a run of zero bytes in one step. The host sends such a run before each Hello, so
            // zeros are most of the input during resynchronization.
            if bytes.first() == Some(&0) {
                self.start += bytes.iter().take_while(|byte| **byte == 0).count();
                continue;
            }
            let Some(first) = bytes.first_chunk::<HEADER>() else {
                // Report corruption as soon as a partial header cannot match the magic, without
                // waiting for more bytes.
                let known = bytes.len().min(MAGIC.len());
                if bytes[..known] == MAGIC[..known] {
                    return Ok(None);
                }
                self.start += 1;
                if mode == Mode::InSync {
                    return Err(Damaged);
                }
                continue;
            };
            let Some(header) = FrameHeader::read(first).filter(|header| is_accepted(header, mode))
            else {
                self.start += 1;
                if mode == Mode::InSync {
                    return Err(Damaged);
                }
                continue;
            };
            let Some(payload) = bytes.get(HEADER..HEADER + header.length) else {
                return Ok(None);
            };
            let is_checksum_valid =
                checksum(header.flags, &first[4..28], payload) == header.checksum;
            let frame = if is_checksum_valid { header.frame(payload) } else { None };
            match (frame, mode) {
                (Some(frame), Mode::InSync | Mode::SeekHello) => {
                    self.start += HEADER + header.length;
                    return Ok(Some(frame));
                }
                (Some(Frame::HelloReply(reply)), Mode::SeekReply(nonce))
                    if reply.nonce == nonce =>
                {
                    self.start += HEADER + header.length;
                    return Ok(Some(Frame::HelloReply(reply)));
                }
                (None, Mode::InSync) => {
                    self.start += HEADER + header.length;
                    return Err(Damaged);
                }
                (None, Mode::SeekHello) | (_, Mode::SeekReply(_)) => self.start += 1,
            }
        }
    }
}

fn is_accepted(header: &FrameHeader, mode: Mode) -> bool {
    match mode {
        Mode::InSync => true,
        Mode::SeekHello => header.kind == KIND_HELLO,
        Mode::SeekReply(_) => header.kind == KIND_HELLO_REPLY,
    }
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}
