//! Length-prefixed framing of a byte stream.
//!
//! ```text
//! length u32 | payload | crc32 u32 (of length and payload)       little-endian
//! ```
//!
//! Guarantees: a frame over the link's limit is rejected from its header, before its payload is
//! buffered. A length prefix alone cannot cause a large allocation. A corrupt frame is an error and
//! ends the stream, because later frame boundaries are unknown.
//!
//! Performs no I/O.

use bytes::{Buf, BufMut, Bytes, BytesMut};

const HEADER: usize = 4;
const TRAILER: usize = 4;
/// For a frame up to this size, as nearly all frames are, the whole buffer is allocated as soon as
/// the frame's header arrives.
const PREALLOCATION_MAX: usize = 1 << 20;

/// A framing error. The stream is unusable afterwards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("frame of {length} bytes exceeds the link's limit of {limit}")]
    TooLong { length: usize, limit: usize },
    #[error("frame is damaged (checksum mismatch)")]
    Damaged,
}

/// Encodes a payload as a frame. Panics if the payload exceeds 4 GiB, which no link limit allows.
pub fn frame(payload: &[u8]) -> Bytes {
    let bytes = Vec::with_capacity(HEADER + payload.len() + TRAILER);
    let mut batch = FrameBatch { bytes, longest: 0 };
    batch.push_with(|buffer| buffer.extend_from_slice(payload));
    batch.bytes.into()
}

/// Frames for one write.
#[derive(Debug, Default)]
pub struct FrameBatch {
    bytes: Vec<u8>,
    /// The length of the longest payload.
    longest: usize,
}

impl FrameBatch {
    pub fn push<T: serde::Serialize>(&mut self, message: &T) {
        self.push_with(|buffer| buffer.extend(crate::codec::encode(message)));
    }

    /// Adds a frame with the payload that `write` appends to its argument. Panics like [`frame`].
    pub fn push_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        self.bytes.put_u32_le(0);
        write(&mut self.bytes);
        let length = self.bytes.len() - start - HEADER;
        self.longest = self.longest.max(length);
        let length = u32::try_from(length).expect("link limits are far below 4 GiB");
        self.bytes[start..][..HEADER].copy_from_slice(&length.to_le_bytes());
        let checksum = crc32fast::hash(&self.bytes[start..]);
        self.bytes.put_u32_le(checksum);
    }

    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    pub fn longest(&self) -> usize {
        self.longest
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Splits a byte stream into frames. Buffers at most one frame plus any bytes received after it.
#[derive(Debug)]
pub struct FrameDecoder {
    buffer: BytesMut,
    limit: usize,
}

impl FrameDecoder {
    /// Creates a decoder. `limit` is the maximum payload of a frame, in bytes.
    pub fn new(limit: usize) -> Self {
        Self { buffer: BytesMut::new(), limit }
    }

    /// Changes the payload limit for all frames not yet returned.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the input buffer, so that a reader can append to it directly instead of calling
    /// [`Self::push`].
    pub fn buffer_mut(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Returns whether no bytes are buffered, so that the stream could end without truncating a
    /// frame.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the payload of the next complete frame, or `None` if more bytes are needed.
    #[expect(
        clippy::should_implement_trait,
        reason = "None means that more input is needed, not the end"
    )]
    pub fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(header) = self.buffer.first_chunk::<HEADER>() else {
            return Ok(None);
        };
        let length = u32::from_le_bytes(*header) as usize;
        if length > self.limit {
            return Err(FrameError::TooLong { length, limit: self.limit });
        }
        let frame_length = HEADER + length + TRAILER;
        if self.buffer.len() < frame_length {
            // Reserve space for the rest of the frame to avoid repeated copies. For a large frame,
            // do so only once half of it has arrived, so that a false length in the header cannot
            // cause a large allocation. Until then, the buffer grows by doubling.
            let missing = frame_length - self.buffer.len();
            if missing <= self.buffer.len().max(PREALLOCATION_MAX) {
                self.buffer.reserve(missing);
            }
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(frame_length).freeze();
        let expected = crc32fast::hash(&frame[..HEADER + length]);
        if (&frame[HEADER + length..]).get_u32_le() != expected {
            return Err(FrameError::Damaged);
        }
        frame.advance(HEADER);
        frame.truncate(length);
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_decode_for_any_chunk_size() {
        let mut stream = Vec::new();
        let payloads = [b"one".to_vec(), Vec::new(), vec![7; 1000]];
        for payload in &payloads {
            stream.extend_from_slice(&frame(payload));
        }
        for step in [1, 2, 3, 7, 64, stream.len()] {
            let mut decoder = FrameDecoder::new(1000);
            let mut out = Vec::new();
            for piece in stream.chunks(step) {
                decoder.push(piece);
                while let Some(payload) = decoder.next().unwrap() {
                    out.push(payload.to_vec());
                }
            }
            assert_eq!(out, payloads, "in steps of {step}");
            assert!(decoder.is_empty());
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_yield_frames_within_limit_or_error(
            bytes: Vec<u8>, limit in 0usize..64, step in 1usize..16,
        ) {
            let mut decoder = FrameDecoder::new(limit);
            'stream: for piece in bytes.chunks(step) {
                decoder.push(piece);
                loop {
                    match decoder.next() {
                        Ok(Some(payload)) => proptest::prop_assert!(payload.len() <= limit),
                        Ok(None) => break,
                        Err(_) => break 'stream,
                    }
                }
            }
        }
    }

    #[test]
    fn oversized_frame_is_rejected_from_header() {
        let mut decoder = FrameDecoder::new(10);
        decoder.push(&11u32.to_le_bytes());
        assert_eq!(decoder.next(), Err(FrameError::TooLong { length: 11, limit: 10 }));
    }

    #[test]
    fn length_prefix_alone_causes_no_large_allocation() {
        const LIMIT: usize = 32 << 20;
        let mut decoder = FrameDecoder::new(LIMIT);
        decoder.push(&(LIMIT as u32).to_le_bytes());
        assert_eq!(decoder.next(), Ok(None));
        assert!(decoder.buffer.capacity() < 2 * PREALLOCATION_MAX);
    }

    #[test]
    fn large_frame_is_reassembled() {
        let payload = vec![7_u8; 5 * PREALLOCATION_MAX];
        let mut decoder = FrameDecoder::new(payload.len());
        let encoded = frame(&payload);
        let (last, pieces) = encoded.split_last().unwrap();
        for piece in pieces.chunks(100_000) {
            decoder.push(piece);
            assert_eq!(decoder.next(), Ok(None));
        }
        decoder.push(&[*last]);
        assert!(decoder.next() == Ok(Some(payload.into())));
    }

    #[test]
    fn truncated_frame_stays_buffered() {
        let encoded = frame(b"payload");
        let mut decoder = FrameDecoder::new(100);
        decoder.push(&encoded[..encoded.len() - 1]);
        assert_eq!(decoder.next(), Ok(None));
        assert!(!decoder.is_empty());
    }

    #[test]
    fn bit_flip_never_yields_frame() {
        let encoded = frame(b"payload");
        for bit in 0..encoded.len() * 8 {
            let mut damaged = encoded.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let mut decoder = FrameDecoder::new(1000);
            decoder.push(&damaged);
            assert!(!matches!(decoder.next(), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn frame_encoding_is_stable() {
        assert_eq!(&frame(b"hi")[..], [2, 0, 0, 0, b'h', b'i', 251, 56, 64, 101]);
    }
}
