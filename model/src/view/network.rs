//! External networks, identified by their names in the host configurations.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkView {
    pub cell: String,
    pub name: String,
    /// Names of the hosts that reach the network.
    pub hosts: Vec<String>,
}
