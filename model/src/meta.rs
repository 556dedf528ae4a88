//! Metadata common to all objects of the fleet.

use crate::ids::EndpointId;
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An object's owner and labels, and the commands that created and last changed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The owning endpoint. `EndpointId::SYSTEM` for objects that belong to the cell itself.
    pub endpoint: EndpointId,
    /// Log index of the command that created the object.
    pub created: u64,
    /// Log index of the command that last changed the object.
    pub modified: u64,
    /// The creation time, by the leader's clock.
    pub created_at: Timestamp,
    pub labels: BTreeMap<String, String>,
}
