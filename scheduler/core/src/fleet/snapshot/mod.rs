//! The snapshot encoding of a fleet, which a replica stores and sends to lagging replicas.
//!
//! Guarantees: decoding an encoded fleet gives an equal fleet. Equal fleets have equal bytes,
//! because objects are written in id order. Names and indexes are not stored; they are rebuilt from
//! the objects. An unknown version is an error. A version is written only if every replica of the
//! cell can read it.

mod v4;
mod v5;
mod v6;
mod v7;
mod v8;
mod v9;

use super::Fleet;
use super::format::FormatError;
use berth_model::FeatureLevel;
use berth_wire::envelope::{self, Format};

const SNAPSHOT: Format = Format(0x0102);

impl Fleet {
    /// The format version that [`Self::encode`] writes.
    pub fn snapshot_version(&self) -> u16 {
        if self.feature_level < FeatureLevel::SNAPSHOT_5 {
            v4::VERSION
        } else if self.feature_level < FeatureLevel::TENANTS {
            v5::VERSION
        } else if self.feature_level < FeatureLevel::API_ADDRESSES {
            v6::VERSION
        } else if self.feature_level < FeatureLevel::EXTENSIONS {
            v7::VERSION
        } else if self.feature_level < FeatureLevel::SERVICES {
            v8::VERSION
        } else {
            v9::VERSION
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let version = self.snapshot_version();
        let payload = match version {
            v4::VERSION => v4::encode(self),
            v5::VERSION => v5::encode(self),
            v6::VERSION => v6::encode(self),
            v7::VERSION => v7::encode(self),
            v8::VERSION => v8::encode(self),
            _ => v9::encode(self),
        };
        envelope::seal(SNAPSHOT, version, &payload)
    }

    pub fn decode(bytes: &[u8]) -> Result<Fleet, FormatError> {
        let (version, payload) = envelope::open(SNAPSHOT, v4::VERSION..=v9::VERSION, bytes)?;
        let mut fleet = match version {
            v4::VERSION => v4::decode(payload)?,
            v5::VERSION => v5::decode(payload)?,
            v6::VERSION => v6::decode(payload)?,
            v7::VERSION => v7::decode(payload)?,
            v8::VERSION => v8::decode(payload)?,
            _ => v9::decode(payload)?,
        };
        fleet.rebuild();
        fleet.check_contents().map_err(FormatError::Contradiction)?;
        Ok(fleet)
    }
}
