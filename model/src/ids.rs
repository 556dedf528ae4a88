//! All ids of berth, one newtype each.
//!
//! The request handler generates an id and puts it in the command, so apply needs no RNG. In text,
//! container and image ids are 64 hex digits, as in Docker. Most others are the name of their kind
//! followed by 32 hex digits (`host-…`). In binary formats an id is a byte string, which is read in
//! one copy instead of byte by byte.

use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

/// A text that is not an id of the wanted kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not {kind} id: expected {expected}")]
pub struct IdError {
    kind: &'static str,
    expected: &'static str,
    text: String,
}

/// As arrays are ordered, by whole words instead of bytes: maps by id compare all the time.
#[inline]
fn order<const N: usize>(one: &[u8; N], other: &[u8; N]) -> Ordering {
    let (one, _) = one.as_chunks::<16>();
    let (other, _) = other.as_chunks::<16>();
    let words = one.iter().zip(other);
    let mut orders =
        words.map(|(one, other)| u128::from_be_bytes(*one).cmp(&u128::from_be_bytes(*other)));
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

/// Reads the bytes of an id, and no other number of them.
struct IdBytes<const N: usize>;

impl<const N: usize> Visitor<'_> for IdBytes<N> {
    type Value = [u8; N];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{N} bytes")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
        bytes.try_into().map_err(|_| E::invalid_length(bytes.len(), &self))
    }
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $bytes:literal, $kind:literal, $prefix:literal, $expected:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $name([u8; $bytes]);

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                order(&self.0, &other.0)
            }
        }

        impl $name {
            /// The id with these bytes.
            pub const fn from_bytes(bytes: [u8; $bytes]) -> Self {
                Self(bytes)
            }

            /// A fresh id from the caller's source of randomness.
            pub fn random(source: &mut impl rand::RngCore) -> Self {
                let mut bytes = [0; $bytes];
                source.fill_bytes(&mut bytes);
                Self(bytes)
            }

            pub const fn as_bytes(&self) -> &[u8; $bytes] {
                &self.0
            }

            /// The first twelve hex digits, as people read them in tables and logs.
            pub fn short(&self) -> String {
                hex::encode(&self.0[..6])
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let mut digits = [0; 2 * $bytes];
                hex::encode_to_slice(self.0, &mut digits).map_err(|_| fmt::Error)?;
                f.write_str($prefix)?;
                f.write_str(std::str::from_utf8(&digits).map_err(|_| fmt::Error)?)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}:{}", stringify!($name), self.short())
            }
        }

        impl FromStr for $name {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                let wrong = || IdError {
                    kind: $kind,
                    expected: $expected,
                    text: text.chars().take(80).collect(),
                };
                let digits = text.strip_prefix($prefix).ok_or_else(wrong)?;
                let mut bytes = [0; $bytes];
                hex::decode_to_slice(digits, &mut bytes).map_err(|_| wrong())?;
                Ok(Self(bytes))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    serializer.serialize_bytes(&self.0)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
                } else {
                    deserializer.deserialize_bytes(IdBytes).map(Self)
                }
            }
        }
    };
}

id!(
    /// One container VM, from create to rm.
    ContainerId, 32, "a container", "", "64 hex digits"
);
id!(
    /// One image: the SHA-256 digest of its config document, without the `sha256:` in front.
    ImageId, 32, "an image", "", "64 hex digits"
);
id!(
    /// One layer of images: the SHA-256 digest of its uncompressed tar.
    LayerId, 32, "a layer", "", "64 hex digits"
);
id!(
    /// What a registry calls a blob or manifest by: the SHA-256 digest of its bytes.
    BlobDigest, 32, "a digest", "sha256:", "`sha256:` and 64 hex digits"
);
id!(
    /// One Raft group and what it owns.
    CellId, 16, "a cell", "cell-", "cell- and 32 hex digits"
);
id!(
    /// Hosts that share datastores, networks and policies.
    ClusterId, 16, "a cluster", "cluster-", "cluster- and 32 hex digits"
);
id!(
    /// A machine that runs container VMs.
    HostId, 16, "a host", "host-", "host- and 32 hex digits"
);
id!(
    /// A place for files; the same id on every host that reaches it.
    DatastoreId, 16, "a datastore", "datastore-", "datastore- and 32 hex digits"
);
id!(
    /// A place that is held: host, datastores and what they are charged.
    ReservationId, 16, "a reservation", "reservation-", "reservation- and 32 hex digits"
);
id!(
    /// A placement rule.
    RuleId, 16, "a rule", "rule-", "rule- and 32 hex digits"
);
id!(
    /// Requests that are placed all or none.
    GangId, 16, "a gang", "gang-", "gang- and 32 hex digits"
);
id!(
    /// A tenant's Docker API.
    EndpointId, 16, "an endpoint", "endpoint-", "endpoint- and 32 hex digits"
);
id!(
    /// One request of one client, the same in every log line and command that it causes.
    RequestId, 16, "a request", "request-", "request- and 32 hex digits"
);
id!(
    /// A client's word that two requests are the same; one key, one effect.
    IdempotencyKey, 16, "an idempotency key", "key-", "key- and 32 hex digits"
);

id!(
    /// A token of the API; the secret that goes with it is no part of its id.
    TokenId, 16, "a token", "token-", "token- and 32 hex digits"
);

id!(
    /// A process that was started beside a container's main one.
    ExecId, 32, "an exec", "", "64 hex digits"
);

id!(
    /// One volume, from create to rm.
    VolumeId, 16, "a volume", "volume-", "volume- and 32 hex digits"
);

id!(
    /// One network, from create to rm.
    NetworkId, 32, "a network", "", "64 hex digits"
);

impl IdempotencyKey {
    /// No client's key begins like this, but one in 280,000,000,000,000.
    const FLEETING: [u8; 6] = [0xff; 6];

    /// A short-lived key for a command whose client sent none. It only deduplicates the proposer's
    /// own retries.
    pub fn fleeting(source: &mut impl rand::RngCore) -> Self {
        let mut key = Self::random(source);
        key.0[..Self::FLEETING.len()].copy_from_slice(&Self::FLEETING);
        key
    }

    pub fn is_fleeting(&self) -> bool {
        self.0.starts_with(&Self::FLEETING)
    }
}

impl ReservationId {
    /// A bit that marks those whose request nobody can repeat.
    const ONCE: u8 = 0x80;

    /// Number `position` of a request's reservations; the first 12 of the request's bytes tell it apart.
    /// Those of one request are neighbours in every map by id, so that a batch changes few places in it.
    pub fn of_request(request: &[u8; 16], position: u32) -> Self {
        let mut bytes = *request;
        bytes[12..].copy_from_slice(&position.to_be_bytes());
        bytes[12] &= !Self::ONCE;
        Self(bytes)
    }

    /// Of the room that the migration with this count holds on its target.
    pub fn of_migration(count: u64) -> Self {
        let mut bytes = [0xfe; 16];
        bytes[4..12].copy_from_slice(&count.to_be_bytes());
        Self(bytes).once()
    }

    /// Marks the key as belonging to a request without an idempotency key. Sending such a request
    /// again makes a new request.
    pub fn once(mut self) -> Self {
        self.0[12] |= Self::ONCE;
        self
    }

    /// Stands for the request that it was made for; `None` if that cannot come again.
    pub fn request(&self) -> Option<IdempotencyKey> {
        let mut key = self.0;
        key[12..].fill(0);
        (self.0[12] & Self::ONCE == 0).then_some(IdempotencyKey(key))
    }

    /// Under which it is remembered once it has ended; `None` if nobody can ask for it again.
    pub fn ended(&self) -> Option<IdempotencyKey> {
        (self.0[12] & Self::ONCE == 0).then_some(IdempotencyKey(self.0))
    }
}

impl VolumeId {
    /// virtio-blk serial: `v` and the first 19 hex digits.
    pub fn serial(&self) -> String {
        format!("v{}", &hex::encode(self.0)[..19])
    }
}

impl EndpointId {
    /// The endpoint of what is made through `/v1`, and of clusters, hosts and datastores.
    pub const SYSTEM: EndpointId = EndpointId([0; 16]);
}

/// One start of a container VM: the fencing number. Rises with every start, restart elsewhere
/// and migration, and never falls; 0 means never started.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);

impl Epoch {
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}", self.0)
    }
}

/// The number of an assignment; a node refuses an older one. It is the index in the log of the
/// state that the assignment was computed from, so it rises over leaders.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Generation(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_survives_its_text_form() {
        let id = HostId::from_bytes([7; 16]);
        assert_eq!(id.to_string().parse::<HostId>().unwrap(), id);
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(serde_json::from_str::<HostId>(&json).unwrap(), id);
    }

    #[test]
    fn ids_are_ordered_as_their_text_is() {
        let mut bytes = [7; 32];
        let middle = ContainerId::from_bytes(bytes);
        for position in 0..32 {
            bytes[position] = 8;
            let greater = ContainerId::from_bytes(bytes);
            bytes[position] = 7;
            assert!(middle < greater && middle.to_string() < greater.to_string());
        }
        assert_eq!(middle.cmp(&middle), std::cmp::Ordering::Equal);
    }

    #[test]
    fn volumes_have_serials_of_their_own() {
        let mut bytes = [7; 16];
        let one = VolumeId::from_bytes(bytes).serial();
        assert_eq!(one, "v0707070707070707070");
        // virtio-blk has room for 20 bytes.
        assert_eq!(one.len(), 20);
        bytes[0] = 8;
        assert_ne!(VolumeId::from_bytes(bytes).serial(), one);
    }

    #[test]
    fn an_id_of_another_kind_is_refused() {
        let text = HostId::from_bytes([7; 16]).to_string();
        assert!(text.parse::<ClusterId>().is_err());
        assert!("abc".parse::<ContainerId>().is_err());
    }
}
