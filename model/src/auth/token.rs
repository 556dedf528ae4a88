//! Tokens: API access, and permission for machines to join the cell.
//!
//! A token consists of a public ID and a secret of 256 random bits. The state stores only the
//! secret's digest, so neither the log nor a snapshot grants access. Digests are compared in
//! constant time, and no `Debug` output shows a secret. The secret is not stretched: 256 random
//! bits cannot be guessed, so one SHA-256 is enough.

use crate::ids::{HostId, TokenId};
use crate::meta::Meta;
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use std::fmt;
use std::str::FromStr;
use subtle::ConstantTimeEq as _;

/// The role of an API caller. Each role includes the permissions of those before it.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    /// Reads objects and runs what-if queries.
    Viewer,
    /// Runs container VMs, makes reservations, and takes hosts in and out of service.
    Operator,
    /// Manages permissions and limits: policies, endpoints and tokens.
    Admin,
}

impl Access {
    pub const ALL: [Access; 3] = [Access::Viewer, Access::Operator, Access::Admin];

    pub const fn name(self) -> &'static str {
        match self {
            Access::Viewer => "viewer",
            Access::Operator => "operator",
            Access::Admin => "admin",
        }
    }
}

/// The permission that a token grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grant {
    Api(Access),
    /// Lets new processes join the cell and obtain a certificate. `left` is the number of remaining
    /// uses.
    Join {
        process: Joiner,
        left: u32,
    },
}

/// The kind of process for which a join token issues a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Joiner {
    /// The node of a host that is new to the cell.
    NewHost,
    /// A join token for the node of this already registered host, which has lost its certificate.
    Host(HostId),
    /// A join token for the scheduler replica with this ID.
    Replica(u64),
}

/// A token as stored in the replicated state, with only the digest of its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub id: TokenId,
    /// The token's name, unique in the cell.
    pub name: String,
    pub grant: Grant,
    pub digest: Digest,
    /// `None` means that the token is valid until revoked.
    pub expires_at: Option<Timestamp>,
    /// `meta.endpoint` is the endpoint whose objects the token may access, or `SYSTEM` for the
    /// whole cell.
    pub meta: Meta,
}

impl Token {
    /// `None` for a token that was created below feature level 15.
    pub fn holder(&self) -> Option<&str> {
        self.meta.labels.get(super::credentials::HOLDER_LABEL).map(String::as_str)
    }

    /// Whether a sign-in or a certificate has yielded the token.
    pub fn is_session(&self) -> bool {
        self.meta.labels.contains_key(super::credentials::CERTIFICATE_LABEL)
            || self
                .meta
                .labels
                .get(super::credentials::CREATOR_LABEL)
                .is_some_and(|it| it == super::sign_in::CREATOR)
    }

    /// Whether `presented` matches the token's ID and secret, and the token has not expired.
    pub fn admits(&self, presented: &Credential, now: Timestamp) -> bool {
        let unexpired = self.expires_at.is_none_or(|end| now < end);
        self.id == presented.id && self.digest.matches(&presented.secret) && unexpired
    }
}

/// SHA-256 of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest([u8; 32]);

impl Digest {
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    fn of(secret: &[u8; 32]) -> Self {
        Self(<Sha256 as sha2::Digest>::digest(secret).into())
    }

    fn matches(&self, secret: &[u8; 32]) -> bool {
        self.0.ct_eq(&Self::of(secret).0).into()
    }
}

/// The id and secret that a client presents to use a token.
///
/// As text, it is `berth-<id>-<secret>`, both in hex. It has no `Display`, so the text is available
/// only from [`Credential::reveal`].
#[derive(Clone)]
pub struct Credential {
    id: TokenId,
    secret: [u8; 32],
}

/// Error for a string that is not a valid credential. It omits the input, which may be a mistyped
/// secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid token; expected berth-<32 hex digits>-<64 hex digits>")]
pub struct NoCredential;

const PREFIX: &str = "berth-";

impl Credential {
    /// Generates a new credential. `source` must be cryptographically secure.
    pub fn random(source: &mut impl rand::CryptoRng) -> Self {
        let id = TokenId::random(source);
        let mut secret = [0; 32];
        source.fill_bytes(&mut secret);
        Self { id, secret }
    }

    pub fn id(&self) -> TokenId {
        self.id
    }

    /// Returns the digest of the secret, which is safe to store in the replicated state.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.secret)
    }

    /// Returns the credential's text, including the secret. Give it only to the token's owner, and
    /// never log it.
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}-{}", hex::encode(self.id.as_bytes()), hex::encode(self.secret))
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credential({})", self.id)
    }
}

impl FromStr for Credential {
    type Err = NoCredential;

    fn from_str(text: &str) -> Result<Self, NoCredential> {
        let parts = text.strip_prefix(PREFIX).and_then(|rest| rest.split_once('-'));
        let (id, digits) = parts.ok_or(NoCredential)?;
        let (mut bytes, mut secret) = ([0; 16], [0; 32]);
        hex::decode_to_slice(id, &mut bytes).map_err(|_| NoCredential)?;
        hex::decode_to_slice(digits, &mut secret).map_err(|_| NoCredential)?;
        Ok(Self { id: TokenId::from_bytes(bytes), secret })
    }
}

/// The token with which a new machine joins the cell: the digest of the certificate authority to
/// trust, and a credential.
///
/// As text, it is `BERTH-1-<digest>-<id>-<secret>`, all in hex.
#[derive(Clone, Debug)]
pub struct JoinToken {
    /// SHA-256 of the authority's certificate.
    pub authority: [u8; 32],
    pub credential: Credential,
}

const JOIN_PREFIX: &str = "BERTH-1-";

impl JoinToken {
    /// Returns the token's text, including the secret.
    pub fn reveal(&self) -> String {
        let credential = self.credential.reveal();
        let id_and_secret = credential.trim_start_matches(PREFIX);
        format!("{JOIN_PREFIX}{}-{id_and_secret}", hex::encode(self.authority))
    }
}

/// Error for a string that is not a valid join token. It omits the input, which may contain a
/// secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid join token; create one with `berth token create --join node` (it starts with \
         BERTH-1-)"
)]
pub struct NoJoinToken;

impl FromStr for JoinToken {
    type Err = NoJoinToken;

    fn from_str(text: &str) -> Result<Self, NoJoinToken> {
        let parts = text.strip_prefix(JOIN_PREFIX).and_then(|rest| rest.split_once('-'));
        let (digest, id_and_secret) = parts.ok_or(NoJoinToken)?;
        let mut authority = [0; 32];
        hex::decode_to_slice(digest, &mut authority).map_err(|_| NoJoinToken)?;
        let credential = format!("{PREFIX}{id_and_secret}").parse().map_err(|_| NoJoinToken)?;
        Ok(Self { authority, credential })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::EndpointId;

    fn token(credential: &Credential, expires_at: Option<Timestamp>) -> Token {
        Token {
            id: credential.id(),
            name: "ci".to_owned(),
            grant: Grant::Api(Access::Viewer),
            digest: credential.digest(),
            expires_at,
            meta: Meta {
                endpoint: EndpointId::SYSTEM,
                created: 1,
                modified: 1,
                created_at: Timestamp(1),
                labels: Default::default(),
            },
        }
    }

    #[test]
    fn token_accepts_only_matching_credential_until_expiry() {
        let (own, other) =
            (Credential::random(&mut rand::rng()), Credential::random(&mut rand::rng()));
        let stored = token(&own, Some(Timestamp(10)));
        assert!(stored.admits(&own, Timestamp(9)));
        assert!(!stored.admits(&own, Timestamp(10)));
        assert!(!stored.admits(&other, Timestamp(9)));
        let wrong_secret = Credential { id: own.id, secret: other.secret };
        assert!(!stored.admits(&wrong_secret, Timestamp(9)));
        assert!(token(&own, None).admits(&own, Timestamp(u64::MAX)));
    }

    #[test]
    fn credential_round_trips_as_text_without_leaking_secret() {
        let original = Credential::random(&mut rand::rng());
        let text = original.reveal();
        let read: Credential = text.parse().unwrap();
        assert_eq!((read.id, read.secret), (original.id, original.secret));
        let secret = text.rsplit('-').next().unwrap();
        assert!(!format!("{original:?} {:?}", original.digest()).contains(secret));
        for invalid in ["", "berth-", &text[1..], &text[..text.len() - 1], &format!("{text}0")] {
            let error = invalid.parse::<Credential>().unwrap_err().to_string();
            assert!(!error.contains(secret), "{error}");
        }
    }

    #[test]
    fn join_token_round_trips_as_text() {
        let credential = Credential::random(&mut rand::rng());
        let original = JoinToken { authority: [7; 32], credential };
        let text = original.reveal();
        assert!(text.starts_with("BERTH-1-0707"), "{text}");
        let read: JoinToken = text.parse().unwrap();
        assert_eq!(read.authority, original.authority);
        assert_eq!(read.credential.reveal(), original.credential.reveal());
        for invalid in [&text[1..], "BERTH-1-", &original.credential.reveal()] {
            assert!(invalid.parse::<JoinToken>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn roles_are_ordered_by_privilege() {
        assert!(Access::ALL.is_sorted());
        assert_eq!(Access::ALL.map(Access::name), ["viewer", "operator", "admin"]);
    }
}
