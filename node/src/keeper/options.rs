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
    /// ID of this host. Must match the host ID in the node's configuration.
    pub host_id: HostId,
    /// Must match the node's run directory, which holds the runs and the keeper's socket.
    pub run_directory: PathBuf,
    /// Watchdog device that resets the host if the keeper fails. By default no watchdog is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<PathBuf>,
    /// The datastores on which the keeper renews leases. Must match the datastores in the node's
    /// configuration.
    #[serde(default)]
    pub datastores: Vec<DatastoreOptions>,
    #[serde(default)]
    pub timers: Timers,
}

/// The keeper's timeouts, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timers {
    /// Time without a successful renewal after which a lease is reported as slow. Range: 2 to
    /// 3,600.
    pub slow_after: u32,
    /// Lease duration used until the cell sends its own value. Must be greater than `slow_after`
    /// and at most 3,600, and at least 5 with a watchdog.
    pub gone_after: u32,
    /// Time without a heartbeat after which the node is reported as silent. Range: 2 to 3,600.
    pub node_silent_after: u32,
}

impl Default for Timers {
    fn default() -> Self {
        let gone_after = AvailabilityPolicy::default().lease_seconds;
        Self { slow_after: 3, gone_after, node_silent_after: 5 }
    }
}

impl Options {
    /// Runs all checks that do not need to inspect the host.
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
