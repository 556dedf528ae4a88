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

/// Error for a string that is not a valid ID of the expected kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not {kind} id: expected {expected}")]
pub struct IdError {
    kind: &'static str,
    expected: &'static str,
    text: String,
}

/// Compares two IDs lexicographically by their bytes. Works on 16 bytes at a time for speed,
/// because every lookup in a map keyed by ID makes such comparisons.
#[inline]
fn order<const N: usize>(one: &[u8; N], other: &[u8; N]) -> Ordering {
    let (one, _) = one.as_chunks::<16>();
    let (other, _) = other.as_chunks::<16>();
    let words = one.iter().zip(other);
    let mut orders =
        words.map(|(one, other)| u128::from_be_bytes(*one).cmp(&u128::from_be_bytes(*other)));
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

/// A visitor that accepts exactly `N` bytes.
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
            /// Creates an ID from its bytes.
            pub const fn from_bytes(bytes: [u8; $bytes]) -> Self {
                Self(bytes)
            }

            /// Generates a new ID from the caller's RNG.
            pub fn random(source: &mut impl rand::RngCore) -> Self {
                let mut bytes = [0; $bytes];
                source.fill_bytes(&mut bytes);
                Self(bytes)
            }

            pub const fn as_bytes(&self) -> &[u8; $bytes] {
                &self.0
            }

            /// Returns the first twelve hex digits, as shown in tables and logs.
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
    /// Identifies a container VM, from creation to removal.
    ContainerId, 32, "a container", "", "64 hex digits"
);
id!(
    /// Identifies an image: the SHA-256 digest of its config document, without the `sha256:`
    /// prefix.
    ImageId, 32, "an image", "", "64 hex digits"
);
id!(
    /// Identifies an image layer: the SHA-256 digest of its uncompressed tar archive.
    LayerId, 32, "a layer", "", "64 hex digits"
);
id!(
    /// Identifies a blob or manifest in a registry: the SHA-256 digest of its bytes.
    BlobDigest, 32, "a digest", "sha256:", "`sha256:` and 64 hex digits"
);
id!(
    /// Identifies a cell: one Raft group and the objects that it manages.
    CellId, 16, "a cell", "cell-", "cell- and 32 hex digits"
);
id!(
    /// Identifies a cluster: hosts that share datastores, networks and policies.
    ClusterId, 16, "a cluster", "cluster-", "cluster- and 32 hex digits"
);
id!(
    /// Identifies a host: a machine that runs container VMs.
    HostId, 16, "a host", "host-", "host- and 32 hex digits"
);
id!(
    /// Identifies a datastore. The ID is the same on every host that reaches it.
    DatastoreId, 16, "a datastore", "datastore-", "datastore- and 32 hex digits"
);
id!(
    /// Identifies a reservation: capacity that is held on a host and on datastores.
    ReservationId, 16, "a reservation", "reservation-", "reservation- and 32 hex digits"
);
id!(
    /// Identifies a placement rule.
    RuleId, 16, "a rule", "rule-", "rule- and 32 hex digits"
);
id!(
    /// Identifies a gang: placement requests that succeed or fail together.
    GangId, 16, "a gang", "gang-", "gang- and 32 hex digits"
);
id!(
    /// Identifies an endpoint: a tenant's Docker API.
    EndpointId, 16, "an endpoint", "endpoint-", "endpoint- and 32 hex digits"
);
id!(
    /// Identifies a client request in every log line and command that it causes.
    RequestId, 16, "a request", "request-", "request- and 32 hex digits"
);
id!(
    /// A client-supplied key that marks retries of one request, so that the request takes effect
    /// only once.
    IdempotencyKey, 16, "an idempotency key", "key-", "key- and 32 hex digits"
);

id!(
    /// Identifies an API token. The ID does not include the token's secret.
    TokenId, 16, "a token", "token-", "token- and 32 hex digits"
);

id!(
    /// Identifies an exec: an additional process in a container.
    ExecId, 32, "an exec", "", "64 hex digits"
);

id!(
    /// Identifies a volume, from creation to removal.
    VolumeId, 16, "a volume", "volume-", "volume- and 32 hex digits"
);

id!(
    /// Identifies a network, from creation to removal.
    NetworkId, 32, "a network", "", "64 hex digits"
);

id!(
    /// Identifies a service, from creation to removal.
    ServiceId, 32, "a service", "", "64 hex digits"
);

id!(
    /// Identifies a secret or a config.
    SecretId, 32, "a secret", "", "64 hex digits"
);

impl IdempotencyKey {
    /// Prefix that marks an idempotency key as generated by berth and retained only briefly. A
    /// client's random key has this prefix with a probability of 1 in 2^48.
    const TRANSIENT_PREFIX: [u8; 6] = [0xff; 6];

    /// Generates a short-lived idempotency key for a command whose client sent none. The key
    /// deduplicates only the retries of the process that proposes the command.
    pub fn fleeting(source: &mut impl rand::RngCore) -> Self {
        let mut key = Self::random(source);
        key.0[..Self::TRANSIENT_PREFIX.len()].copy_from_slice(&Self::TRANSIENT_PREFIX);
        key
    }

    pub fn is_fleeting(&self) -> bool {
        self.0.starts_with(&Self::TRANSIENT_PREFIX)
    }
}

impl ReservationId {
    /// The bit in a reservation ID which shows that the reservation was requested without an
    /// idempotency key, so that the request cannot be retried.
    const ONCE: u8 = 0x80;

    /// Returns the ID of reservation number `position` of a request. The first 12 bytes of the ID
    /// identify the request. The reservations of one request are therefore adjacent in every map
    /// keyed by ID, so a batch touches few parts of the map.
    pub fn of_request(request: &[u8; 16], position: u32) -> Self {
        let mut bytes = *request;
        bytes[12..].copy_from_slice(&position.to_be_bytes());
        bytes[12] &= !Self::ONCE;
        Self(bytes)
    }

    /// Returns the ID of the reservation that holds capacity on the target host of migration number
    /// `count`.
    pub fn of_migration(count: u64) -> Self {
        let mut bytes = [0xfe; 16];
        bytes[4..12].copy_from_slice(&count.to_be_bytes());
        Self(bytes).once()
    }

    /// Marks the reservation ID as belonging to a request without an idempotency key. If such a
    /// request is sent again, it counts as a new request and not as a retry.
    pub fn once(mut self) -> Self {
        self.0[12] |= Self::ONCE;
        self
    }

    /// Returns the idempotency key of the request that created this reservation, or `None` if that
    /// request had no such key.
    pub fn request(&self) -> Option<IdempotencyKey> {
        let mut key = self.0;
        key[12..].fill(0);
        (self.0[12] & Self::ONCE == 0).then_some(IdempotencyKey(key))
    }

    /// Returns the idempotency key under which the fleet remembers that this reservation has ended,
    /// so that a retried request does not re-create it. `None` if the reservation was requested
    /// without an idempotency key.
    pub fn ended(&self) -> Option<IdempotencyKey> {
        (self.0[12] & Self::ONCE == 0).then_some(IdempotencyKey(self.0))
    }
}

impl VolumeId {
    /// Returns the volume's virtio-blk serial: `v` followed by the first 19 hex digits.
    pub fn serial(&self) -> String {
        format!("v{}", &hex::encode(self.0)[..19])
    }
}

impl EndpointId {
    /// The endpoint that owns clusters, hosts, datastores and the objects created through `/v1`.
    pub const SYSTEM: EndpointId = EndpointId([0; 16]);
}

/// The fencing number of one run of a container VM. It increases with every start, failover and
/// migration, and never decreases. 0 means never started.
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

/// The sequence number of an assignment. A node refuses an older generation. The value is the log
/// index of the state from which the assignment was computed, so it increases across leader
/// changes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Generation(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_as_text_and_json() {
        let id = HostId::from_bytes([7; 16]);
        assert_eq!(id.to_string().parse::<HostId>().unwrap(), id);
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(serde_json::from_str::<HostId>(&json).unwrap(), id);
    }

    #[test]
    fn id_order_matches_text_order() {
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
    fn volume_serials_are_distinct_and_fit_virtio_blk() {
        let mut bytes = [7; 16];
        let one = VolumeId::from_bytes(bytes).serial();
        assert_eq!(one, "v0707070707070707070");
        // A virtio-blk serial has at most 20 bytes.
        assert_eq!(one.len(), 20);
        bytes[0] = 8;
        assert_ne!(VolumeId::from_bytes(bytes).serial(), one);
    }

    #[test]
    fn id_with_prefix_of_another_object_type_fails_to_parse() {
        let text = HostId::from_bytes([7; 16]).to_string();
        assert!(text.parse::<ClusterId>().is_err());
        assert!("abc".parse::<ContainerId>().is_err());
    }
}
