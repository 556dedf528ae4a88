//! API tokens, join tokens and certificate requests.

use super::{CertifiedRole, MetaView, bounds};
use crate::auth::token::Access;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A token without its secret. The secret is returned only once, on creation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenView {
    pub id: String,
    pub name: String,
    /// `endpoint` is the token's scope. `system` means the whole cell.
    #[serde(flatten)]
    pub meta: MetaView,
    pub grant: GrantView,
    /// Milliseconds since 1970 UTC. Absent if the token lasts until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// The response to `POST /v1/tokens`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewTokenView {
    #[serde(flatten)]
    pub token: TokenView,
    /// The secret that clients send. It is never returned again.
    pub secret: String,
}

impl std::fmt::Debug for NewTokenView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewTokenView").field("token", &self.token).finish_non_exhaustive()
    }
}

/// The permission that a token grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum GrantView {
    /// Allows API requests with this role.
    Api { role: Access },
    /// Grants node certificates to new hosts, or one certificate to the named host.
    JoinNode {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(length(min = 37, max = 37), regex(pattern = bounds::HOST_ID))]
        host: Option<String>,
        /// Number of machines that may join with the token.
        #[serde(default = "once")]
        #[schemars(range(min = 1, max = bounds::USES_MAX))]
        uses: u32,
    },
    /// A certificate for the replica with this number.
    JoinScheduler {
        #[schemars(range(min = 1, max = u64::MAX))]
        replica: u64,
    },
}

const fn once() -> u32 {
    1
}

/// The body of `POST /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// The token's name, unique among the tokens of its endpoint, or of the whole cell.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    pub grant: GrantView,
    /// Limit the token to this endpoint's objects. The whole cell if absent or `system`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    /// If absent, the token lasts until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HOLD_MAX))]
    pub lifetime_seconds: Option<u64>,
}

/// The body of `POST /v1/join`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// A join token, without the CA digest.
    #[schemars(length(min = 103, max = 103), regex(pattern = bounds::CREDENTIAL))]
    pub token: String,
    /// A certificate signing request in PEM. Only its key is used.
    #[schemars(length(min = 64, max = 8192), regex(pattern = bounds::SIGNING_REQUEST))]
    pub signing_request: String,
}

impl std::fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinRequest").finish_non_exhaustive()
    }
}

/// The credentials and addresses that a machine needs to join the cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JoinedView {
    /// The joining machine's new identity: `berth://<cell>/<role>/<id>`.
    pub identity: String,
    /// The issued certificate, in PEM.
    pub certificate: String,
    /// The CA certificates to trust, in PEM.
    pub authorities: String,
    /// Addresses at which nodes reach the schedulers, by replica.
    #[serde(default)]
    pub schedulers: BTreeMap<String, String>,
    /// Names of the cell's clusters.
    #[serde(default)]
    pub clusters: Vec<String>,
    /// Names of the clusters in which at most half of the hosts use the network driver `switch`. In
    /// any other cluster, a new host needs `switch` to take part in live migrations.
    #[serde(default)]
    pub kernel_driver_clusters: Vec<String>,
}

/// The body of `POST /v1/certificates`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateRequest {
    pub role: CertifiedRole,
    /// The id of the certificate's subject, as in `berth ca issue --id`.
    #[schemars(length(min = 1, max = bounds::CERTIFIED_MAX), regex(pattern = bounds::CERTIFIED))]
    pub id: String,
    /// A certificate signing request in PEM. Only its key is used.
    #[schemars(length(min = 64, max = 8192), regex(pattern = bounds::SIGNING_REQUEST))]
    pub signing_request: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateView {
    /// The issued certificate, in PEM.
    pub certificate: String,
}
