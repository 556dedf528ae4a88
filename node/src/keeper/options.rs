//! The keeper's configuration.

use berth_model::HostId;
use berth_model::availability::AvailabilityPolicy;
use berth_node_base::validation::{OptionsError, absolute, word};
use berth_node_datastore::DatastoreOptions;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// The same as the node's.
    pub host_id: HostId,
    /// The same as the node's: its runs lie there, and the socket between the two.
    pub run_directory: PathBuf,
    /// A watchdog device, which resets the host where the keeper fails. None unless it is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<PathBuf>,
    /// The same as the node's.
    #[serde(default)]
    pub datastores: Vec<DatastoreOptions>,
    #[serde(default)]
    pub timers: Timers,
}

/// When what is late, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timers {
    /// Renewals of a lease are called slow after so long, 2 to 3,600.
    pub slow_after: u32,
    /// How long a lease lasts until the cell has said that: more than `slow_after`, up to 3,600; with a watchdog
    /// at least 5.
    pub gone_after: u32,
    /// The node is called silent after so long, 2 to 3,600.
    pub node_silent_after: u32,
}

impl Default for Timers {
    fn default() -> Self {
        let gone_after = AvailabilityPolicy::default().lease_seconds;
        Self { slow_after: 3, gone_after, node_silent_after: 5 }
    }
}

impl Options {
    /// Checks everything that can be checked without looking at the machine.
    pub fn validate(&self) -> Result<(), OptionsError> {
        absolute("run_directory", &self.run_directory)?;
        for datastore in &self.datastores {
            word("datastores.name", &datastore.name)?;
            absolute("datastores.path", &datastore.path)?;
        }
        let timers = &self.timers;
        let between = |option, value: u32, low, rule| {
            if (low..=3600).contains(&value) {
                return Ok(());
            }
            Err(OptionsError::Refused { option, value: value.to_string(), rule })
        };
        between("timers.slow_after", timers.slow_after, 2, "must be 2 to 3,600")?;
        let rule = "must be greater than slow_after and at most 3,600";
        between("timers.gone_after", timers.gone_after, timers.slow_after + 1, rule)?;
        if let Some(watchdog) = &self.watchdog {
            absolute("watchdog", watchdog)?;
            between(
                "timers.gone_after",
                timers.gone_after,
                5,
                "must be at least 5 with a watchdog",
            )?;
        }
        between("timers.node_silent_after", timers.node_silent_after, 2, "must be 2 to 3,600")
    }
}
