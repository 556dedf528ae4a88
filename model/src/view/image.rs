//! Images as their endpoints see them.

use super::{MetaView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImageView {
    pub id: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub references: Vec<String>,
    pub size_bytes: u64,
    /// Names of the datastores that store the image's base disk.
    pub datastores: Vec<String>,
    pub architecture: String,
}

/// The body of `POST /v1/images`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct PullRequest {
    /// The image to pull. The tag defaults to `latest`.
    #[schemars(length(min = 1, max = bounds::IMAGE_MAX), regex(pattern = bounds::IMAGE))]
    pub reference: String,
    /// The endpoint that gets the image. Only a tenant may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry_credentials: Option<RegistryCredentials>,
}

/// Credentials for an image registry: a user name with a password, or a token.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct RegistryCredentials {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::SECRET_MAX))]
    pub username: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::SECRET_MAX))]
    pub password: Option<String>,
    /// An OAuth refresh token, as `docker login` stores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::SECRET_MAX))]
    pub identity_token: Option<String>,
    /// A bearer token that is sent to the registry unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::SECRET_MAX))]
    pub registry_token: Option<String>,
}

impl std::fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryCredentials")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PullPolicy {
    Never,
    /// Pull the image if the endpoint does not have it.
    Missing,
    Always,
}

/// The progress of one layer of a pull.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PullProgressView {
    /// The start of the layer's digest.
    pub layer: String,
    /// `waiting`, `downloading`, `retrying`, `verifying`, `downloaded`, `extracting`, `done`, or
    /// `present` for a layer that is already stored.
    pub step: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
}
