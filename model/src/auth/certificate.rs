//! Certificates, as the state knows them: whom one names, when it was issued, and which count no
//! longer.
//!
//! A holder's certificates are revoked together, all that were issued until then: whoever has to
//! revoke one has mostly lost it, and could not tell which it was. What is issued afterwards is good.

use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Whom a certificate names in its cell. Shown as `client/alice`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Holder {
    /// `client`, `endpoint`, `node`, …: what `berth ca issue --role` takes.
    pub role: String,
    pub id: String,
}

impl Holder {
    /// Longest role or id, in bytes.
    const WORD_MAX: usize = 128;

    pub fn new(role: impl Into<String>, id: impl Into<String>) -> Self {
        Self { role: role.into(), id: id.into() }
    }

    /// Whether a certificate could name it.
    pub fn is_well_formed(&self) -> bool {
        [&self.role, &self.id].into_iter().all(|word| {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            !word.is_empty() && word.len() <= Self::WORD_MAX && word.bytes().all(is_plain)
        })
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role, self.id)
    }
}

/// One certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub holder: Holder,
    /// By the clock of the authority's machine.
    pub issued_at: Timestamp,
}

/// Which of a holder's certificates count no longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// Those that were issued up to then.
    pub at: Timestamp,
    /// When the last of them has expired by itself, and this is forgotten.
    pub ends: Timestamp,
}

/// All that count no longer.
pub type Revocations = BTreeMap<Holder, Revocation>;

/// The same as `berth-wire` takes it: by the holder's text, up to when their certificates are revoked.
pub fn by_name(revocations: &Revocations) -> BTreeMap<String, u64> {
    let entries = revocations.iter();
    entries.map(|(holder, revocation)| (holder.to_string(), revocation.at.0)).collect()
}
