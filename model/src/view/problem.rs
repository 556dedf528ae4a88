//! Errors in the format of RFC 9457 (`application/problem+json`).

use super::ExplanationView;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProblemView {
    /// `urn:berth:problem:` followed by the code.
    #[serde(rename = "type")]
    pub kind: String,
    /// A summary that is identical for every problem of this type.
    pub title: String,
    pub status: u16,
    /// Description of the error in this request.
    pub detail: String,
    /// Machine-readable code, such as `name-taken` or `no-room`.
    pub code: String,
    pub request_id: String,
    /// Path of the offending field in the body, such as `demand.cpu_millis`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<ExplanationView>,
}
