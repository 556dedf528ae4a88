//! Decodes the guest agent's replies to guest operations.
//!
//! Guarantees: the guest is not trusted. A decoded reply is bounded in bytes and in entries,
//! however compact its encoding is.

use berth_model::container::guest_operation::{FileChange, PathInfo, ProcessInfo};
use berth_wire::codec::{self, CodecError};
use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;
use std::marker::PhantomData;

/// A reply to a guest operation, with its size limit in bytes.
pub trait GuestReply: DeserializeOwned {
    const SIZE_MAX: usize;

    fn read(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(bytes, Self::SIZE_MAX)
    }
}

pub type Processes = AtMost<ProcessInfo, 65_536>;
pub type Changes = AtMost<FileChange, 1_000_000>;

impl GuestReply for Processes {
    const SIZE_MAX: usize = 32 << 20;
}

impl GuestReply for Changes {
    const SIZE_MAX: usize = 64 << 20;
}

impl GuestReply for PathInfo {
    /// A `PathInfo` reply holds two paths and must fit in an HTTP header.
    const SIZE_MAX: usize = 16 << 10;
}

/// A list whose deserialization fails as soon as it exceeds `MOST` entries.
#[derive(Debug)]
pub struct AtMost<T, const MOST: usize>(pub Vec<T>);

impl<'de, T: Deserialize<'de>, const MOST: usize> Deserialize<'de> for AtMost<T, MOST> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Entries(PhantomData))
    }
}

struct Entries<T, const MOST: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MOST: usize> Visitor<'de> for Entries<T, MOST> {
    type Value = AtMost<T, MOST>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {MOST} entries")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(entry) = entries.next_element()? {
            if items.len() == MOST {
                return Err(A::Error::custom(format_args!("more than {MOST} entries")));
            }
            items.push(entry);
        }
        Ok(AtMost(items))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_longer_than_limit_fails_to_decode() {
        let read = |count: u8| {
            let list: Vec<u8> = (0..count).collect();
            codec::decode::<AtMost<u8, 3>>(&codec::encode(&list), 100).map(|read| read.0)
        };
        assert_eq!(read(3).unwrap(), [0, 1, 2]);
        assert!(read(4).is_err());
    }
}
