//! A cluster's availability policy: failover, migration limits and balancing.

use crate::rejection::Rejection;
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::ops::RangeInclusive;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvailabilityPolicy {
    /// Whether automatic failover is on. If false, hosts are still monitored and incidents
    /// recorded, but hosts are fenced and VMs migrated only at an operator's request.
    pub armed: bool,
    /// How long a host's lease on a datastore lasts without renewal. 5 to 600.
    pub lease_seconds: u32,
    /// Seconds before VMs with the at-least-one HA guarantee fail over from an unresponsive host
    /// whose leases no other host can read. Ranges from `lease_seconds` to 86,400.
    pub unheard_seconds: u32,
    /// The action for container VMs on a host that is alive but isolated from the network. A
    /// container's `berth.ha.isolation` label overrides it.
    pub isolation: IsolationResponse,
    /// Addresses that a host probes to decide whether it is isolated from the network. A TCP
    /// response from any of them means that it is not. At most 8.
    pub isolation_addresses: Vec<SocketAddr>,
    /// Maximum concurrent HA restarts of VMs per surviving host. 1 to 256.
    pub restarts_per_host: u32,
    /// Maximum concurrent HA restarts of VMs per datastore. 1 to 4,096.
    pub restarts_per_datastore: u32,
    pub shutdown: ShutdownPolicy,
    /// Whether VMs that were moved off a host for its maintenance return to that host when the
    /// maintenance ends.
    pub move_back: bool,
    pub migration: MigrationLimits,
    pub balancing: Balancing,
}

/// The action for a container VM whose host is alive but isolated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum IsolationResponse {
    /// Leave the VM running.
    Leave,
    /// Stop the VM as `docker stop` would, and start it on another host.
    ShutDown,
    /// Power the VM off, and start it on another host.
    PowerOff,
}

/// The action for the container VMs of a host that an operator is about to power off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ShutdownPolicy {
    /// Acts as `freeze` if the host is rebooting, and otherwise as `failover`.
    Conditional,
    /// Stop the VMs, and restart them on the same host when it returns.
    Freeze,
    /// Stop the VMs, and start them on other hosts.
    Failover,
    /// Live-migrate the VMs to other hosts.
    Migrate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationLimits {
    /// Maximum concurrent migrations from or to one host. 1 to 32.
    pub per_host: u32,
    /// Maximum concurrent migrations of container VMs on one datastore. 1 to 256.
    pub per_datastore: u32,
    /// Maximum concurrent migrations in the cluster, whose network they share. 1 to 1,024.
    pub per_cluster: u32,
    /// Bandwidth limit of each migration, in bytes per second. At least 1 MiB. `None` means no
    /// limit.
    pub bandwidth: Option<Bytes>,
    /// Timeout after which a migration is aborted. 5 to 86,400.
    pub seconds: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balancing {
    pub mode: BalancingMode,
    pub goal: BalancingGoal,
    /// How aggressively to balance, from 1 to 5. At 1, VMs move only for a large improvement in
    /// balance. At 5, they also move for a small improvement.
    pub threshold: u8,
    /// How long the load on the cluster's hosts must stay unbalanced before any VM is migrated to
    /// balance it. 0 to 86,400.
    pub hold_seconds: u32,
    /// Maximum number of balancing moves of one container VM per hour. 1 to 60.
    pub moves_per_hour: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BalancingMode {
    Off,
    /// Propose migrations for an operator to start.
    Advise,
    Automatic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BalancingGoal {
    /// Equalize the resources allocated on the hosts.
    Reservations,
    /// Equalize the hosts' measured load.
    Use,
    /// Use as few hosts as possible.
    Pack,
}

impl AvailabilityPolicy {
    /// The policy of a cluster for which none was configured.
    pub const DEFAULT: AvailabilityPolicy = AvailabilityPolicy {
        armed: true,
        lease_seconds: 10,
        unheard_seconds: 60,
        isolation: IsolationResponse::ShutDown,
        isolation_addresses: Vec::new(),
        restarts_per_host: 8,
        restarts_per_datastore: 64,
        shutdown: ShutdownPolicy::Conditional,
        move_back: false,
        migration: MigrationLimits {
            per_host: 2,
            per_datastore: 16,
            per_cluster: 32,
            bandwidth: None,
            seconds: 300,
        },
        balancing: Balancing {
            mode: BalancingMode::Advise,
            goal: BalancingGoal::Reservations,
            threshold: 3,
            hold_seconds: 60,
            moves_per_hour: 2,
        },
    };

    /// Checks all bounds. The error names the first value that is out of range.
    pub fn validate(&self) -> Result<(), Rejection> {
        let (migration, balancing) = (&self.migration, &self.balancing);
        let addresses = u32::try_from(self.isolation_addresses.len()).unwrap_or(u32::MAX);
        within("lease in seconds", self.lease_seconds, 5..=600)?;
        within("unheard time in seconds", self.unheard_seconds, self.lease_seconds..=86_400)?;
        within("number of isolation addresses", addresses, 0..=8)?;
        within("number of restarts per host", self.restarts_per_host, 1..=256)?;
        within("number of restarts per datastore", self.restarts_per_datastore, 1..=4096)?;
        within("number of migrations per host", migration.per_host, 1..=32)?;
        within("number of migrations per datastore", migration.per_datastore, 1..=256)?;
        within("number of migrations per cluster", migration.per_cluster, 1..=1024)?;
        within("time limit of a migration in seconds", migration.seconds, 5..=86_400)?;
        within("balancing threshold", balancing.threshold.into(), 1..=5)?;
        within("hold time in seconds", balancing.hold_seconds, 0..=86_400)?;
        within("number of moves per hour", balancing.moves_per_hour, 1..=60)?;
        match migration.bandwidth {
            Some(bandwidth) if bandwidth < Bytes::mib(1) => Err(Rejection::Invalid {
                what: "bandwidth of a migration".to_owned(),
                value: bandwidth.to_string(),
                rule: "at least 1 MiB a second".to_owned(),
            }),
            Some(_) | None => Ok(()),
        }
    }
}

impl Default for AvailabilityPolicy {
    fn default() -> Self {
        Self::DEFAULT
    }
}

fn within(what: &str, value: u32, bounds: RangeInclusive<u32>) -> Result<(), Rejection> {
    if bounds.contains(&value) {
        return Ok(());
    }
    let rule = format!("{} to {}", bounds.start(), bounds.end());
    Err(Rejection::Invalid { what: what.to_owned(), value: value.to_string(), rule })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_value_error_names_field_and_bounds() {
        assert_eq!(AvailabilityPolicy::DEFAULT.validate(), Ok(()));
        let long = AvailabilityPolicy { lease_seconds: 90, ..AvailabilityPolicy::DEFAULT };
        let error = long.validate().unwrap_err().to_string();
        assert_eq!(error, "`60` is not a valid unheard time in seconds: 90 to 86400");
    }
}
