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
    /// The role as passed to `berth ca issue --role`, such as `client`, `endpoint` or `node`.
    pub role: String,
    pub id: String,
}

impl CertificateSubject {
    /// Maximum length of a role or ID, in bytes.
    const WORD_MAX: usize = 128;

    pub fn new(role: impl Into<String>, id: impl Into<String>) -> Self {
        Self { role: role.into(), id: id.into() }
    }

    /// The subject whose revocation covers all certificates of a user.
    pub fn of_user(name: &str) -> Self {
        Self::new("client", name)
    }

    /// Adds the holder of a tenant's certificate to its ID.
    #[must_use]
    pub fn held_by(self, user: Option<&str>) -> Self {
        let Some(user) = user else { return self };
        Self { id: format!("{}/{user}", self.id), ..self }
    }

    /// The ID without a holder.
    pub fn name(&self) -> &str {
        self.id.split_once('/').map_or(&self.id, |(name, _)| name)
    }

    /// The token for which a certificate with this subject stands.
    pub fn token(&self) -> Option<crate::TokenId> {
        self.id
            .parse()
            .ok()
            .filter(|id: &crate::TokenId| self.role == "endpoint" && id.to_string() == self.id)
    }

    /// `None` for a process, and for a certificate that the users of an endpoint share.
    pub fn user(&self) -> Option<&str> {
        if self.role == "client" { Some(&self.id) } else { Some(self.id.split_once('/')?.1) }
    }

    /// The subjects whose revocation covers this one.
    pub fn revocable_as(&self) -> impl Iterator<Item = Self> {
        [Self::new(&self.role, self.name())].into_iter().chain(self.user().map(Self::of_user))
    }

    /// Whether the subject's role and ID are valid for use in a certificate.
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

/// Identifies a certificate by its subject (`holder`) and issue time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub holder: CertificateSubject,
    /// The issue time, by the clock of the certificate authority's host.
    pub issued_at: Timestamp,
}

/// Revokes the certificates of one subject up to a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// Certificates issued up to this time are revoked.
    pub at: Timestamp,
    /// The time by which all certificates that this revocation covers have expired. The revocation
    /// may be deleted from then on.
    pub ends: Timestamp,
}

/// All revocations, by subject.
pub type Revocations = BTreeMap<CertificateSubject, Revocation>;

/// Converts revocations to the form that `berth-wire` uses: a map from the subject's text to the
/// revocation time.
pub fn by_name(revocations: &Revocations) -> BTreeMap<String, u64> {
    let entries = revocations.iter();
    entries.map(|(holder, revocation)| (holder.to_string(), revocation.at.0)).collect()
}
