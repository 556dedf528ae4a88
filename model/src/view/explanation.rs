//! Explanations of why no host fits a request.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExplanationView {
    /// A human-readable summary in one line.
    pub summary: String,
    pub considered: u32,
    /// Number of hosts refused by each filter.
    pub refused: BTreeMap<String, u32>,
    /// The reason for each host, up to the requested number of hosts.
    pub hosts: Vec<HostRefusalView>,
    /// The smallest change that would make the request fit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relaxation: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostRefusalView {
    pub host: String,
    pub filter: String,
    pub reason: String,
}
