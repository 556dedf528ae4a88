//! The encoding of berth's own types: bincode in its standard configuration, with limits.
//!
//! Guarantees: decoding consumes the whole input. Input over the caller's limit is rejected before
//! it is parsed. A false length prefix cannot cause an allocation much larger than the input.
//!
//! Does not: carry a version. Stored data goes into an [`crate::envelope`], and a link opens with a
//! [`crate::hello`].

mod input;

use bincode::config;
use bincode::error::DecodeError;
use input::Input;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// An error from decoding a value.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("message of {length} bytes exceeds the limit of {limit}")]
    TooLong { length: usize, limit: usize },
    #[error("message has {0} trailing bytes; the two sides disagree about its format")]
    TrailingBytes(usize),
    #[error("message is malformed")]
    Malformed(#[source] DecodeError),
}

/// Encodes a value. Cannot fail, because berth's types contain nothing that bincode rejects.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // Preallocate enough for most values: growing an empty buffer would cost more than the
    // encoding.
    let mut bytes = Vec::with_capacity(512);
    bincode::serde::encode_into_std_write(value, &mut bytes, config::standard())
        .expect("our types hold only what bincode can encode");
    bytes
}

/// Decodes a value that fills `bytes` exactly. `limit` bounds the input in bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> Result<T, CodecError> {
    if bytes.len() > limit {
        return Err(CodecError::TooLong { length: bytes.len(), limit });
    }
    let mut input = Input(bytes);
    let value = T::deserialize(&mut input).map_err(CodecError::Malformed)?;
    if !input.0.is_empty() {
        return Err(CodecError::TrailingBytes(input.0.len()));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Sample {
        number: u64,
        text: String,
        list: Vec<Option<u8>>,
    }

    fn sample() -> Sample {
        Sample { number: 7, text: "seven".into(), list: vec![None, Some(3)] }
    }

    #[test]
    fn value_round_trips() {
        assert_eq!(decode::<Sample>(&encode(&sample()), 100).unwrap(), sample());
    }

    #[test]
    fn every_truncated_encoding_is_rejected() {
        let bytes = encode(&sample());
        for end in 0..bytes.len() {
            assert!(decode::<Sample>(&bytes[..end], 100).is_err(), "prefix of {end} bytes");
        }
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut bytes = encode(&sample());
        bytes.push(0);
        assert!(matches!(decode::<Sample>(&bytes, 100), Err(CodecError::TrailingBytes(1))));
    }

    #[test]
    fn input_over_limit_is_rejected() {
        let bytes = encode(&sample());
        let refused = decode::<Sample>(&bytes, bytes.len() - 1);
        assert!(matches!(refused, Err(CodecError::TooLong { .. })));
    }

    #[test]
    fn huge_length_prefix_is_rejected_without_allocating() {
        let mut bytes = vec![253];
        bytes.extend_from_slice(&u64::MAX.to_le_bytes());
        assert!(matches!(decode::<String>(&bytes, 100), Err(CodecError::Malformed(_))));
        bytes[1..].copy_from_slice(&(1u64 << 40).to_le_bytes());
        assert!(matches!(decode::<Vec<u64>>(&bytes, 100), Err(CodecError::Malformed(_))));
    }

    #[test]
    fn overstated_string_length_in_large_message_is_rejected() {
        let mut bytes = encode(&["a".repeat(1 << 20), String::new()].to_vec());
        // Overwrite the last string's encoded length, so that it falsely claims 100 MiB.
        bytes.pop();
        bytes.push(252);
        bytes.extend_from_slice(&(100_u32 << 20).to_le_bytes());
        let refused = decode::<Vec<String>>(&bytes, 2 << 20);
        assert!(matches!(refused, Err(CodecError::Malformed(DecodeError::UnexpectedEnd { .. }))));
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_decode_or_fail_without_panic(bytes: Vec<u8>) {
            if let Ok(value) = decode::<Sample>(&bytes, 1000) {
                // bincode accepts several encodings of the same number, so re-encoding may not
                // reproduce the input bytes. Compare the decoded values instead.
                proptest::prop_assert_eq!(decode::<Sample>(&encode(&value), 1000).unwrap(), value);
            }
            proptest::prop_assert!(decode::<Vec<Vec<String>>>(&bytes, 0).is_err() || bytes.is_empty());
        }
    }

    #[test]
    fn large_vector_of_varints_decodes_within_input_limit() {
        let many: Vec<u128> = vec![1; 5 << 20];
        assert_eq!(decode::<Vec<u128>>(&encode(&many), 8 << 20).unwrap(), many);
    }
}
