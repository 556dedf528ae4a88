//! Disk chunks in a backup store: compressed, and named by the digest of their contents. Pure.

use berth_node_hypervisor::PIECE;
use berth_wire::keys::Key;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::fmt;

/// SHA-256 of a chunk's uncompressed contents. In an encrypted backup it is keyed, so that the name of
/// a chunk confirms no guess of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest([u8; 32]);

impl Digest {
    pub fn of(content: &[u8], key: Option<&Key>) -> Digest {
        // Without the CPU's SHA extensions, ring is about twice as fast as sha2.
        let mut plain = [0; 32];
        plain.copy_from_slice(digest(&SHA256, content).as_ref());
        Digest(key.map_or(plain, |key| key.derive(b"backup chunk names").derive(&plain).0))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> String {
        digest.to_string()
    }
}

impl TryFrom<String> for Digest {
    type Error = hex::FromHexError;

    fn try_from(text: String) -> Result<Digest, Self::Error> {
        let mut digest = [0; 32];
        hex::decode_to_slice(text, &mut digest)?;
        Ok(Digest(digest))
    }
}

pub fn pack(content: &[u8]) -> Vec<u8> {
    berth_lz4::compress_prepend_size(content)
}

/// Decompresses a chunk. Returns `None` if it is malformed or does not match `digest`.
pub fn unpack(packed: &[u8], digest: Digest, key: Option<&Key>) -> Option<Vec<u8>> {
    let (size, packed) = berth_lz4::uncompressed_size(packed).ok()?;
    // Reject an oversized chunk before decompressing it. Otherwise anyone who can write to the
    // backup store could exhaust the node's memory.
    if size as u64 > PIECE {
        return None;
    }
    let content = berth_lz4::decompress(packed, size).ok()?;
    (Digest::of(&content, key) == digest).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_round_trips_and_corruption_is_detected() {
        let content = b"what a disk holds".repeat(1000);
        let (digest, packed) = (Digest::of(&content, None), pack(&content));
        assert!(packed.len() < content.len() / 10);
        assert_eq!(unpack(&packed, digest, None), Some(content));
        assert_eq!(unpack(&packed, Digest::of(b"else", None), None), None);
        for length in 0..packed.len() {
            assert_eq!(
                unpack(&packed[..length], digest, None),
                None,
                "truncated to {length} bytes"
            );
        }
    }

    #[test]
    fn oversized_length_is_refused_before_allocation() {
        let mut packed = pack(b"small");
        packed[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(unpack(&packed, Digest::of(b"small", None), None), None);
    }

    #[test]
    fn digest_without_a_key_is_sha256() {
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::of(b"abc", None).to_string(), expected);
    }

    #[test]
    fn digest_round_trips_through_hex() {
        let digest = Digest::of(b"", None);
        assert_eq!(Digest::try_from(digest.to_string()), Ok(digest));
        assert!(Digest::try_from("../../etc/passwd".to_owned()).is_err());
    }
}
