//! The first message on every link between berth's processes: the protocol versions that a side
//! supports.
//!
//! Guarantees: both sides agree on the highest common version, or get an error with the reason.
//!
//! Does not: negotiate the optional features that a Hello lists. The code that uses the link checks
//! the peer's features itself.

use serde::{Deserialize, Serialize};

/// The first message that each side of a link sends. The layout must never change, because every
/// release must be able to decode it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub protocol_min: u16,
    pub protocol_max: u16,
    /// Human-readable identifier of the sender's build.
    pub build: String,
    /// Names of the optional features that the sender supports.
    pub features: Vec<String>,
}

/// A failure to negotiate a protocol version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    #[error(
        "no protocol version in common: this build supports {our_min} to {our_max}, build \
         {build:?} supports {their_min} to {their_max}; upgrade the older side"
    )]
    NoCommonVersion { our_min: u16, our_max: u16, their_min: u16, their_max: u16, build: String },
    #[error("hello has an empty range of protocol versions, {0} to {1}")]
    EmptyRange(u16, u16),
}

/// Returns the highest protocol version that both sides support.
pub fn agree(ours: &Hello, theirs: &Hello) -> Result<u16, HelloError> {
    for hello in [ours, theirs] {
        if hello.protocol_min > hello.protocol_max {
            return Err(HelloError::EmptyRange(hello.protocol_min, hello.protocol_max));
        }
    }
    let highest = ours.protocol_max.min(theirs.protocol_max);
    if highest < ours.protocol_min.max(theirs.protocol_min) {
        return Err(HelloError::NoCommonVersion {
            our_min: ours.protocol_min,
            our_max: ours.protocol_max,
            their_min: theirs.protocol_min,
            their_max: theirs.protocol_max,
            build: theirs.build.clone(),
        });
    }
    Ok(highest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(protocol_min: u16, protocol_max: u16) -> Hello {
        Hello { protocol_min, protocol_max, build: "test".into(), features: vec![] }
    }

    #[test]
    fn highest_common_version_is_chosen() {
        assert_eq!(agree(&hello(1, 4), &hello(2, 3)), Ok(3));
        assert_eq!(agree(&hello(2, 3), &hello(3, 9)), Ok(3));
    }

    #[test]
    fn disjoint_version_ranges_are_rejected() {
        let refused = agree(&hello(1, 2), &hello(3, 4));
        assert!(matches!(refused, Err(HelloError::NoCommonVersion { .. })));
    }

    #[test]
    fn empty_version_range_is_rejected() {
        assert_eq!(agree(&hello(1, 2), &hello(2, 1)), Err(HelloError::EmptyRange(2, 1)));
    }

    #[test]
    fn hello_encoding_is_stable() {
        let hello = Hello {
            protocol_min: 1,
            protocol_max: 300,
            build: "b".into(),
            features: vec!["f".into()],
        };
        let bytes = crate::codec::encode(&hello);
        assert_eq!(bytes, [1, 251, 44, 1, 1, b'b', 1, 1, b'f']);
        assert_eq!(crate::codec::decode::<Hello>(&bytes, 100).unwrap(), hello);
    }
}
