//! Revisions as clients see them: opaque strings that identify a state of one cell's log.
//!
//! A revision encodes the cell, incarnation and log index. A checksum ensures that a truncated or
//! invented string is refused rather than misread. Clients only compare revisions for equality and
//! pass them back.

use crate::ids::{CellId, Epoch};
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The incarnation of a cell. It is set when the cell is created, and increases with each restore
/// or forced recovery. Cells created by the first release started at 0.
///
/// A revision from another incarnation is refused with 410 Gone, and never misread.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Incarnation(pub u32);

impl Incarnation {
    /// Returns the cell's next incarnation number, for a restore or recovery at `now`. The number
    /// is that time in seconds since 1970, so that two restores from the same backup get different
    /// numbers.
    pub fn next(self, now: Timestamp) -> Incarnation {
        let seconds = u32::try_from(now.0 / 1000).unwrap_or(u32::MAX);
        Incarnation(seconds.max(self.0.saturating_add(1)))
    }

    /// Returns the epoch for the next start of a container VM whose last known epoch is `held`.
    ///
    /// A cell that was restored from a backup has no record of the starts after that backup, but
    /// their epochs remain on datastores. The new epoch is therefore at least the restore time in
    /// milliseconds since 1970. That exceeds all earlier epochs, because an epoch grows by one per
    /// start, and no VM starts a thousand times per second.
    pub fn epoch_after(self, held: Epoch) -> Epoch {
        held.next().max(self.first_epoch())
    }

    /// Returns the lowest epoch of this incarnation. Lower epochs belong to earlier incarnations.
    pub fn first_epoch(self) -> Epoch {
        Epoch(u64::from(self.0) * 1000)
    }
}

/// The state of one cell after all log entries up to `index` are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Revision {
    pub cell: CellId,
    pub incarnation: Incarnation,
    pub index: u64,
}

/// Error for a string that is not a revision issued by a replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a revision; use one from an earlier response")]
pub struct RevisionError(String);

impl Revision {
    fn bytes(&self) -> [u8; 20] {
        let mut bytes = [0; 20];
        bytes[..8].copy_from_slice(&self.cell.as_bytes()[..8]);
        bytes[8..12].copy_from_slice(&self.incarnation.0.to_be_bytes());
        bytes[12..].copy_from_slice(&self.index.to_be_bytes());
        bytes
    }

    fn checksum(bytes: &[u8]) -> [u8; 2] {
        use sha2::Digest as _;
        let digest = sha2::Sha256::digest(bytes);
        [digest[0], digest[1]]
    }

    /// Parses `text`, which must have been issued by `cell`.
    ///
    /// The text contains only the first half of the cell's ID, which is enough to distinguish
    /// cells.
    pub fn parse(text: &str, cell: CellId) -> Result<Revision, RevisionError> {
        let invalid = || RevisionError(text.chars().take(80).collect());
        let bytes: [u8; 22] =
            hex::decode(text).ok().and_then(|b| b.try_into().ok()).ok_or_else(invalid)?;
        let (body, checksum) = bytes.split_at(20);
        if checksum != Self::checksum(body) || body[..8] != cell.as_bytes()[..8] {
            return Err(invalid());
        }
        let incarnation = u32::from_be_bytes(body[8..12].try_into().expect("four bytes"));
        let index = u64::from_be_bytes(body[12..].try_into().expect("eight bytes"));
        Ok(Revision { cell, incarnation: Incarnation(incarnation), index })
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.bytes();
        write!(f, "{}{}", hex::encode(bytes), hex::encode(Self::checksum(&bytes)))
    }
}

impl Serialize for Revision {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// A revision of the cell's state, as an opaque string.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(transparent)]
pub struct OpaqueRevision(
    /// The revision string. Empty until the cell has been created.
    #[schemars(regex(pattern = r"^([0-9a-f]{44})?$"))]
    pub String,
);

impl FromStr for OpaqueRevision {
    type Err = std::convert::Infallible;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(OpaqueRevision(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnations_increase_and_never_reuse_epochs() {
        let restored = Timestamp(1_700_000_000_999);
        let first = Incarnation(0).next(restored);
        assert_eq!(first, Incarnation(1_700_000_000));
        assert_eq!(
            first.next(restored),
            Incarnation(1_700_000_001),
            "the incarnation increases even if the clock does not"
        );
        assert_eq!(Incarnation(0).epoch_after(Epoch(7)), Epoch(8));
        assert_eq!(first.epoch_after(Epoch(7)), Epoch(1_700_000_000_000));
        assert_eq!(first.epoch_after(Epoch(1_700_000_000_000)), Epoch(1_700_000_000_001));
    }

    #[test]
    fn revision_round_trips_as_text_and_refuses_other_cells() {
        let cell = CellId::from_bytes([3; 16]);
        let revision = Revision { cell, incarnation: Incarnation(1), index: 77 };
        let text = revision.to_string();
        assert_eq!(Revision::parse(&text, cell).unwrap(), revision);
        assert!(Revision::parse(&text, CellId::from_bytes([4; 16])).is_err());
        assert!(Revision::parse(&text[2..], cell).is_err());
    }
}
