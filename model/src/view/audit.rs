//! The audit log. Each replica records the requests that it serves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One line of the audit log. It never contains a request body, a header or a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditEntry {
    /// When the response was sent, by the replica's clock.
    pub at_ms: u64,
    pub replica: u64,
    /// The `X-Request-Id` of the response.
    pub request_id: String,
    /// `local`, `token/<id>`, the holder of a certificate, or `anonymous`.
    pub principal: String,
    /// The name of the principal's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The client's IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The endpoint of a tenant's credential, or else the endpoint that the request concerns, or
    /// else `system`.
    pub endpoint: String,
    pub endpoint_id: String,
    /// `docker` or `v1`.
    pub api: String,
    /// The method and route, such as `POST /containers/{id}/exec`.
    pub action: String,
    /// The names in the request's path and query, or the id of the object that it created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// `ok`, `denied`, `throttled`, `failed`, or `interrupted` if the client left before the response.
    pub result: String,
    /// The HTTP status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditView {
    pub cell: String,
    /// The replica whose log this is.
    pub replica: u64,
    /// The number of replicas in the cell.
    pub replicas: u32,
    /// The newest matching entries, oldest first.
    pub items: Vec<AuditEntry>,
    /// Whether older entries match too.
    pub more: bool,
}

/// One line of the audit log. It never contains a request body, a header or a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AuditEntry")]
pub struct NamedAuditEntry {
    #[serde(flatten)]
    pub entry: AuditEntry,
    /// The holder of the certificate or token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AuditView")]
pub struct NamedAuditView {
    pub cell: String,
    /// The replica whose log this is.
    pub replica: u64,
    /// The number of replicas in the cell.
    pub replicas: u32,
    /// The newest matching entries, oldest first.
    pub items: Vec<NamedAuditEntry>,
    /// Whether older entries match too.
    pub more: bool,
}
