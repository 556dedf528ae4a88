//! Credentials and their holders, and the schedulers that sign certificates.

use super::bounds;
use crate::Access;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A valid certificate or token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CredentialView {
    /// `certificate`, `token` or `join-token`. A user whose sign-ins are refused has the entry `removed`.
    pub kind: String,
    /// The name of a token, or the subject of a certificate.
    pub name: String,
    /// Absent for a shared certificate, and for a token of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// Absent for a credential of an earlier release, and for a certificate that was signed outside the cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
    /// Absent for a join token and for a monitor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Access>,
    /// `system` means the whole cell.
    pub endpoint: String,
    pub created_at_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CredentialsView {
    pub items: Vec<CredentialView>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RemovedUserView {
    pub revoked: Vec<CredentialView>,
    /// The credentials that the user may still have: those created for others, and those without a holder.
    pub to_review: Vec<CredentialView>,
    /// Whether a person has signed in under this name, and is now refused. Absent if the cell has no identity provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refuses_sign_in: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{T}WithWarning")]
pub struct WithWarning<T> {
    #[serde(flatten)]
    pub result: T,
    /// Present if the request may not have had the intended effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SigningView {
    /// Whether this scheduler presents its public certificate under `dns_name`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dns_name_public: bool,
    /// Whether schedulers pass the CA's key to each other. Absent until it is set, which means no.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares_key: Option<bool>,
    /// A DNS name for all schedulers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_name: Option<String>,
    /// The URLs of all schedulers that serve TLS.
    pub api: Vec<String>,
    /// A replica number that no replica has had, and that no join token names.
    pub next_replica: u64,
    /// Whether the scheduler that responds has the CA's key.
    pub has_key: bool,
    /// The names in the certificate of the scheduler that responds.
    pub names: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SigningRequest {
    /// Whether every scheduler gets the CA's key, or none. A scheduler keeps a key that it has.
    pub shares_key: bool,
    /// Adds this name to the certificate of every scheduler that has the key. Unchanged if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::CERTIFIED_MAX), regex(pattern = bounds::DNS_NAME))]
    pub dns_name: Option<String>,
}
