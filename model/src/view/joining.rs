//! The facts with which a machine checks its configuration before and after a change.

use super::{MemberView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JoinCheckRequest {
    /// A join token, without the CA digest. A node or scheduler presents its certificate instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 103, max = 103), regex(pattern = bounds::CREDENTIAL))]
    pub token: Option<String>,
    /// The name of the machine's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub host: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct JoinCheckView {
    /// The replica number that the token grants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<u64>,
    pub replicas: Vec<MemberView>,
    pub clusters: Vec<String>,
    /// The IDs of the datastores, by name.
    pub datastores: BTreeMap<String, String>,
    /// The host that has the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<JoinedHostView>,
    /// The reason why the cell has rejected a node of that name within the last minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejection: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct JoinedHostView {
    /// Whether the token or the certificate is for this host.
    pub is_own: bool,
    pub is_connected: bool,
    pub cluster: String,
    /// The address at which it serves streams.
    pub address: String,
    pub datastores: Vec<String>,
}
