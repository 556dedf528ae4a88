//! The identity of a peer: cell, role and id, from the single `berth://` URI in its certificate's
//! SAN.
//!
//! Guarantees: parsing is strict, so each identity has exactly one spelling.
//!
//! Does not: verify certificates; [`crate::tls`] does that first.

use crate::pki::serial;
use rustls_pki_types::CertificateDer;
use std::fmt;
use std::str::FromStr;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

const SCHEME: &str = "berth://";
/// Starts a second URI, with the name of the person who holds a tenant's certificate.
pub(crate) const HOLDER_SCHEME: &str = "berth-holder:";

/// The role of a certificate's subject in its cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Scheduler,
    Node,
    Keeper,
    Switch,
    /// A person or program that administers the cell.
    Client,
    /// A tenant. The id is the name of the tenant's endpoint.
    Endpoint,
    /// A metrics collector. It reads metrics and service discovery, and nothing else.
    Monitor,
}

impl Role {
    pub const ALL: [Role; 7] = [
        Role::Scheduler,
        Role::Node,
        Role::Keeper,
        Role::Switch,
        Role::Client,
        Role::Endpoint,
        Role::Monitor,
    ];
    /// The certificate roles that listeners accept by default. A listener must explicitly allow the
    /// remaining roles, `Endpoint` (a tenant) and `Monitor`.
    pub const OF_THE_CELL: [Role; 5] =
        [Role::Scheduler, Role::Node, Role::Keeper, Role::Switch, Role::Client];

    pub fn as_str(self) -> &'static str {
        match self {
            Role::Scheduler => "scheduler",
            Role::Node => "node",
            Role::Keeper => "keeper",
            Role::Switch => "switch",
            Role::Client => "client",
            Role::Endpoint => "endpoint",
            Role::Monitor => "monitor",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The identity of a peer, formatted and parsed as `berth://<cell>/<role>/<id>`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    pub cell: String,
    pub role: Role,
    pub id: String,
}

/// An authenticated peer: its identity, and the issue time of the certificate that it presented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub identity: Identity,
    /// Issue time of the certificate in Unix milliseconds, by the CA machine's clock. 0 if the
    /// certificate does not record it.
    pub issued_at_ms: u64,
    pub expires_at_ms: u64,
    pub holder: Option<String>,
}

/// An error from parsing or authorizing a peer's identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error("{0:?} is not an identity of the form berth://<cell>/<role>/<id>")]
    Malformed(String),
    #[error("cannot parse the certificate")]
    Unreadable,
    #[error("certificate has no berth:// identity in its subject alternative names")]
    Missing,
    #[error("certificate has more than one berth:// identity")]
    Ambiguous,
    #[error("peer {peer} belongs to another cell; this cell is {ours}")]
    WrongCell { peer: Identity, ours: String },
    #[error("peer {peer} has a role that is not allowed here")]
    WrongRole { peer: Identity },
}

impl Identity {
    pub fn new(cell: impl Into<String>, role: Role, id: impl Into<String>) -> Self {
        Self { cell: cell.into(), role, id: id.into() }
    }

    fn read(certificate: &X509Certificate<'_>) -> Result<Self, IdentityError> {
        let names = certificate
            .subject_alternative_name()
            .map_err(|_| IdentityError::Unreadable)?
            .ok_or(IdentityError::Missing)?;
        let mut found = None;
        for name in &names.value.general_names {
            if let GeneralName::URI(uri) = name
                && uri.starts_with(SCHEME)
                && found.replace(*uri).is_some()
            {
                return Err(IdentityError::Ambiguous);
            }
        }
        found.ok_or(IdentityError::Missing)?.parse()
    }

    /// Checks that the peer belongs to `cell` and has a role in `allow`.
    pub fn admit(&self, cell: &str, allow: &[Role]) -> Result<(), IdentityError> {
        if self.cell != cell {
            return Err(IdentityError::WrongCell { peer: self.clone(), ours: cell.to_owned() });
        }
        if !allow.contains(&self.role) {
            return Err(IdentityError::WrongRole { peer: self.clone() });
        }
        Ok(())
    }
}

impl Peer {
    /// Reads the peer's identity and the issue time from a certificate, which the caller must
    /// already have verified.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| IdentityError::Unreadable)?;
        let issued_at_ms = serial::issued_at_ms(parsed.raw_serial());
        let expires_at_ms =
            u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0) * 1000;
        let names = parsed.subject_alternative_name().ok().flatten();
        let holder = names.iter().flat_map(|it| &it.value.general_names).find_map(|name| {
            let GeneralName::URI(uri) = name else { return None };
            uri.strip_prefix(HOLDER_SCHEME).filter(|it| is_word(it)).map(str::to_owned)
        });
        Ok(Self { identity: Identity::read(&parsed)?, issued_at_ms, expires_at_ms, holder })
    }

    /// Reads the first certificate of a PEM text, without verifying it.
    pub fn from_pem(pem: &str) -> Result<Self, IdentityError> {
        use rustls_pki_types::pem::PemObject as _;
        Self::from_certificate(
            &CertificateDer::from_pem_slice(pem.as_bytes())
                .map_err(|_| IdentityError::Unreadable)?,
        )
    }

    /// Reads the peer's identity from the certificate chain of a completed TLS handshake. The chain
    /// is not verified here, so the handshake must have used one of berth's TLS configurations that
    /// verify it.
    pub fn of_handshake(
        peer_certificates: Option<&[CertificateDer<'_>]>,
    ) -> Result<Self, IdentityError> {
        let certificate =
            peer_certificates.and_then(|all| all.first()).ok_or(IdentityError::Missing)?;
        Self::from_certificate(certificate)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cell, self.role, self.id)
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let malformed = || IdentityError::Malformed(text.to_owned());
        let mut parts = text.strip_prefix(SCHEME).ok_or_else(malformed)?.split('/');
        let (Some(cell), Some(role), Some(id), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(malformed());
        };
        let role = Role::ALL.into_iter().find(|known| known.as_str() == role);
        match role {
            Some(role) if is_word(cell) && is_word(id) => Ok(Self::new(cell, role, id)),
            Some(_) | None => Err(malformed()),
        }
    }
}

/// Returns whether `text` is 1 to 128 letters, digits, `-`, `_` or `.`, and so is safe in a URI and
/// a file name.
pub(crate) fn is_word(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= 128
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_through_string() {
        for role in Role::ALL {
            let identity = Identity::new("cell-1", role, "a.b_c");
            assert_eq!(identity.to_string().parse(), Ok(identity));
        }
    }

    proptest::proptest! {
        #[test]
        fn accepted_identity_string_is_always_canonical(text in "(berth://)?[a-z0-9/.%-]{0,40}") {
            if let Ok(identity) = text.parse::<Identity>() {
                proptest::prop_assert_eq!(identity.to_string(), text);
            }
        }
    }

    #[test]
    fn non_canonical_identities_are_rejected() {
        for text in [
            "",
            "berth://",
            "berth://c/node",
            "berth://c/node/",
            "berth:///node/1",
            "berth://c/node/1/",
            "berth://c/Node/1",
            "berth://c/root/1",
            "berth://c/node/a b",
            "berth://c/node/%31",
            "Berth://c/node/1",
        ] {
            assert!(text.parse::<Identity>().is_err(), "{text}");
        }
    }
}
