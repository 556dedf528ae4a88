//! Events, in log order.

use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One change of one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventView {
    pub revision: OpaqueRevision,
    /// Milliseconds since 1970 UTC, by the leader's clock.
    pub at_ms: u64,
    /// Name of the endpoint that owns the object.
    pub endpoint: String,
    /// `cluster`, `host`, `datastore`, `endpoint`, `image`, `container-vm`, `placement` or `rule`.
    pub kind: String,
    pub id: String,
    /// The object's name, if it still has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Event type: `created`, `changed`, `removed`, `state`, `refused`, `displaced`, `expired`,
    /// `connected`, `silent`, `maintenance-began`, `maintenance-ended`, `host-found`,
    /// `host-fenced`, `lost`, `delta-replaced`, `brake-engaged`, `brake-released`,
    /// `migration-began`, `migrated`, `migration-failed`, `drain-began`, `writes-may-be-lost`.
    pub what: String,
    /// For `state`, the phase that the container VM entered. For `host-found`, the host's
    /// condition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// For `changed`, the changed part: for example `labels`, `capacity` or `placement-policy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// All events of one revision. This is the data of one stream message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevisionView {
    pub revision: OpaqueRevision,
    pub events: Vec<EventView>,
}

/// A page of events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventPageView {
    pub cell: String,
    pub items: Vec<EventView>,
    /// Pass this as `after` to get the next page.
    pub after: OpaqueRevision,
    /// Whether more events are already available.
    pub more: bool,
}
