//! The content of one Raft log entry: a batch of commands with the leader's timestamp.
//!
//! Guarantees: a batch carries its format version, and decoding an unknown version is an error.

use berth_wire::codec::{self, CodecError};
use berth_wire::envelope::{self, EnvelopeError, Format};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const FORMAT: Format = Format(0x5202);
const VERSION: u16 = 1;
/// Maximum size of a log entry in bytes. A leader creates far smaller entries.
const LIMIT: usize = 64 << 20;

/// Bytes that serialize as one byte string instead of element by element.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Blob(pub(crate) Bytes);

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = Blob;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Blob, E> {
                Ok(Blob(Bytes::copy_from_slice(bytes)))
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Blob, E> {
                Ok(Blob(Bytes::from(bytes)))
            }
        }
        deserializer.deserialize_byte_buf(Visitor)
    }
}

/// The content of a log entry. This is format version 1, whose layout must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) time_ms: u64,
    pub(crate) commands: Vec<Blob>,
}

/// An error decoding a log entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BatchError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// The context of an entry whose timestamp counts even if it is earlier than the last.
pub(crate) const REWINDS: &[u8] = &[1];

impl Batch {
    /// Applies the commands of `entry`, and updates `time_ms` to their time. Returns their responses.
    pub(crate) fn apply(
        &self,
        entry: &raft::eraftpb::Entry,
        time_ms: &mut u64,
        machine: &mut impl crate::StateMachine,
    ) -> Vec<Vec<u8>> {
        if &entry.context[..] == REWINDS && self.time_ms < *time_ms {
            *time_ms = self.time_ms;
            machine.rewind(entry.index, self.time_ms);
        }
        // A new leader may have timestamped this entry before it applied an earlier entry with a later timestamp.
        *time_ms = self.time_ms.max(*time_ms);
        self.commands
            .iter()
            .map(|command| machine.apply(entry.index, *time_ms, &command.0))
            .collect()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        envelope::seal(FORMAT, VERSION, &codec::encode(self))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, BatchError> {
        let (_, payload) = envelope::open(FORMAT, VERSION..=VERSION, bytes)?;
        Ok(codec::decode(payload, LIMIT)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_one_encoding_is_stable() {
        let batch = Batch { time_ms: 300, commands: vec![Blob(Bytes::from_static(b"ab"))] };
        let bytes = batch.encode();
        assert_eq!(bytes[..4], [2, 0x52, 1, 0]);
        assert_eq!(bytes[8..], [251, 44, 1, 1, 2, b'a', b'b']);
        assert_eq!(Batch::decode(&bytes).unwrap(), batch);
    }

    #[test]
    fn batch_of_newer_version_is_rejected() {
        let newer = envelope::seal(FORMAT, 2, b"");
        assert!(matches!(
            Batch::decode(&newer),
            Err(BatchError::Envelope(EnvelopeError::UnknownVersion { .. }))
        ));
    }
}
