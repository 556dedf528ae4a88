//! Sign-in through the cell's OpenID Connect provider, and the exchange of one credential for another.

use super::{NewTokenView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The facts that a client needs before it has a credential.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignInView {
    pub cell: String,
    /// The name of the provider. Absent if the cell has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<String>,
    /// The port of this scheduler's Docker API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_port: Option<u16>,
    pub docker_tls: bool,
}

/// The body of `POST /v1/sign-in/start`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignInStartRequest {
    /// Selects the authorization code flow, which returns to this URL. Without it, the device flow is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024), regex(pattern = bounds::TEXT))]
    pub redirect_uri: Option<String>,
}

/// A sign-in that waits for the user.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignInStartView {
    /// The provider's page that the user must open.
    pub url: String,
    /// The PKCE verifier, and any device code. The client keeps it for `POST /v1/sign-in`.
    pub secret: String,
    /// The `state` that the provider must return, or the code that the user must enter in the device flow.
    pub check: String,
    /// In the device flow, the time between two attempts to finish.
    pub interval_seconds: u64,
    /// In the device flow, the time that the user has.
    pub expires_in_seconds: u64,
}

/// The body of `POST /v1/sign-in`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignInRequest {
    #[schemars(length(min = 1, max = 4096), regex(pattern = bounds::TEXT))]
    pub secret: String,
    /// The provider's authorization code. Absent in the device flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 4096), regex(pattern = bounds::TEXT))]
    pub code: Option<String>,
    /// Required with `code`, as it was at the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024), regex(pattern = bounds::TEXT))]
    pub redirect_uri: Option<String>,
    /// The scope of the token: an endpoint, or `system` for the whole cell. Defaults to the scope in which the
    /// user has the highest role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
}

/// The outcome of an attempt to finish a sign-in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignedInView {
    /// Absent while the device flow waits for the user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<NewTokenView>,
    /// Whether the client must wait 5 seconds longer between its attempts.
    pub slow_down: bool,
    /// The scopes that the user's groups have.
    pub endpoints: Vec<String>,
}

/// The body of `POST /v1/caller/certificate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CallerCertificateRequest {
    /// A certificate signing request in PEM. Only its key is used.
    #[schemars(length(min = 64, max = 8192), regex(pattern = bounds::SIGNING_REQUEST))]
    pub signing_request: String,
}
