//! Certificates that were revoked before they expire.

use super::bounds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The cell's certificate revocations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevocationsView {
    pub cell: String,
    pub items: Vec<RevocationView>,
    /// The revocations of monitor certificates.
    #[serde(default)]
    pub monitors: Vec<super::MonitorRevocationView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevocationView {
    pub role: CertifiedRole,
    pub id: String,
    /// Certificates issued up to this time are revoked. Milliseconds since 1970 UTC.
    pub issued_until_ms: u64,
    /// When the last revoked certificate expires and this entry is removed.
    pub ends_at_ms: u64,
}

/// The body of `POST /v1/revocations`: a certificate subject and a cutoff time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevocationRequest {
    pub role: CertifiedRole,
    /// The id of the certificate's subject, as in `berth ca issue --id`.
    #[schemars(length(min = 1, max = bounds::CERTIFIED_MAX), regex(pattern = bounds::CERTIFIED))]
    pub id: String,
    /// Revoke certificates issued up to this time, so that a newer one stays valid. Milliseconds
    /// since 1970 UTC. Defaults to now, and is never later than now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_until_ms: Option<u64>,
}

/// The role of a certificate's subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CertifiedRole {
    Scheduler,
    Node,
    Keeper,
    Switch,
    Client,
    Endpoint,
}
