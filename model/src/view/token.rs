//! Tokens: who may ask the API for what, and which machines may join the cell.

use super::{CertifiedRole, MetaView, bounds};
use crate::auth::token::Access;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A token without its secret, which is shown once, to whoever made it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenView {
    pub id: String,
    pub name: String,
    /// `endpoint` is whose objects it reaches; `system` for those of the whole cell.
    #[serde(flatten)]
    pub meta: MetaView,
    pub grant: GrantView,
    /// Milliseconds since 1970 UTC; absent where it lasts until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// The answer to `POST /v1/tokens`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewTokenView {
    #[serde(flatten)]
    pub token: TokenView,
    /// What its holder shows. It is shown here and never again.
    pub secret: String,
}

impl std::fmt::Debug for NewTokenView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewTokenView").field("token", &self.token).finish_non_exhaustive()
    }
}

/// What a token is good for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum GrantView {
    /// Requests of the API.
    Api { role: Access },
    /// Certificates for the nodes of new hosts; or, once, for that of the host that is named.
    JoinNode {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(length(min = 37, max = 37), regex(pattern = bounds::HOST_ID))]
        host: Option<String>,
        /// Machines that may join with it.
        #[serde(default = "once")]
        #[schemars(range(min = 1, max = bounds::USES_MAX))]
        uses: u32,
    },
    /// A certificate for the replica of this number.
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
    /// Unique in the cell.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    pub grant: GrantView,
    /// Whose objects it reaches; those of the whole cell if absent or `system`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    /// Without it, the token lasts until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HOLD_MAX))]
    pub lifetime_seconds: Option<u64>,
}

/// The body of `POST /v1/join`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// A token to join with, without the digest of the authority.
    #[schemars(length(min = 103, max = 103), regex(pattern = bounds::CREDENTIAL))]
    pub token: String,
    /// A certificate signing request in PEM. Its key is all that counts of it.
    #[schemars(length(min = 64, max = 8192), regex(pattern = bounds::SIGNING_REQUEST))]
    pub signing_request: String,
}

impl std::fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinRequest").finish_non_exhaustive()
    }
}

/// What a machine needs to be one of the cell's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JoinedView {
    /// Who it is now: `berth://<cell>/<role>/<id>`.
    pub identity: String,
    /// In PEM.
    pub certificate: String,
    /// Whom it is to trust, in PEM.
    pub authorities: String,
    /// Where nodes reach the schedulers, by replica.
    #[serde(default)]
    pub schedulers: BTreeMap<String, String>,
    /// Names of the cell's clusters.
    #[serde(default)]
    pub clusters: Vec<String>,
}

/// The body of `POST /v1/certificates`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateRequest {
    pub role: CertifiedRole,
    /// As in `berth ca issue --id`.
    #[schemars(length(min = 1, max = bounds::CERTIFIED_MAX), regex(pattern = bounds::CERTIFIED))]
    pub id: String,
    /// A certificate signing request in PEM. Only its key is used.
    #[schemars(length(min = 64, max = 8192), regex(pattern = bounds::SIGNING_REQUEST))]
    pub signing_request: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateView {
    /// In PEM.
    pub certificate: String,
}
