//! The result of applying declarative settings.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The changes that `POST /v1/settings/apply` made, or would make in a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApplyView {
    pub cell: String,
    pub dry_run: bool,
    pub changes: Vec<ObjectChangeView>,
    /// The number of listed objects that already had the requested settings.
    pub unchanged: u32,
}

/// A change to one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObjectChangeView {
    /// `create`, `update`, `replace` or `remove`. Or `wait`, if the object needs hosts that have not joined.
    pub action: String,
    /// The kind of object, such as `cluster` or `volume-store`.
    pub kind: String,
    /// The object's name, as `endpoint/name` if it belongs to an endpoint.
    pub name: String,
    pub fields: Vec<FieldChangeView>,
}

/// A change to one field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FieldChangeView {
    /// Path of the field, such as `quota.cpu_millis`.
    pub field: String,
    /// The old value as JSON text. Absent if the field was not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// The new value as JSON text. Absent if the field is no longer set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}
