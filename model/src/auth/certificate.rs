//! Certificates in the replicated state: subject, issue time and revocations.
//!
//! A revocation covers all certificates of a subject up to a point in time, because the operator
//! usually cannot identify a lost certificate. Certificates issued later are valid.

use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The subject of a certificate within its cell. Displayed as `client/alice`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CertificateSubject {
    /// `client`, `endpoint`, `node`, …: what `berth ca issue --role` takes.
    pub role: String,
    pub id: String,
}

impl CertificateSubject {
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

impl fmt::Display for CertificateSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role, self.id)
    }
}

/// One certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub holder: CertificateSubject,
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
pub type Revocations = BTreeMap<CertificateSubject, Revocation>;

/// The same as `berth-wire` takes it: by the holder's text, up to when their certificates are revoked.
pub fn by_name(revocations: &Revocations) -> BTreeMap<String, u64> {
    let entries = revocations.iter();
    entries.map(|(holder, revocation)| (holder.to_string(), revocation.at.0)).collect()
}
