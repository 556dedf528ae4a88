//! Secrets and configs: small files of an endpoint that containers mount.

use super::{MetaView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Pattern for base64 with padding.
const BASE64: &str = "^([A-Za-z0-9+/]+={0,2})$";
/// Length of 1,000 KiB in base64.
const BASE64_MAX: u32 = 1_365_336;

/// A secret or a config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SecretView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub updated_at_ms: u64,
    /// Fingerprint of the key that encrypts a secret. Absent for a config.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_fingerprint: Option<String>,
    /// A config's data in base64. Absent in lists, and always for a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
}

/// The body of `POST /v1/secrets` and `POST /v1/configs`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SecretRequest {
    #[schemars(length(min = 1, max = 64), regex(pattern = bounds::NAME))]
    pub name: String,
    /// Name of the owning endpoint. Defaults to a tenant's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
    /// The data in base64, with padding.
    #[schemars(length(min = 1, max = BASE64_MAX), regex(pattern = BASE64))]
    pub data_base64: String,
}

/// Omits the data.
impl fmt::Debug for SecretRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretRequest").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The result of `POST /v1/secret-key/rotate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SecretRotationView {
    pub cell: String,
    /// The number of secrets that were encrypted again, with the current key.
    pub reencrypted: u32,
}
