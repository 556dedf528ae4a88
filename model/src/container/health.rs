//! Health checks: configuration, status and recent results.
//!
//! The guest agent runs the checks. The fleet stores a container's health status. The individual
//! results stay with the agent and the node, and are fetched on demand.

use serde::{Deserialize, Serialize};

/// A command that says whether the container is well: it is if the code is 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// Program and arguments.
    pub command: Vec<String>,
    /// From the end of one check to the next.
    pub interval_ms: u64,
    /// A check that takes longer has failed.
    pub timeout_ms: u64,
    /// Failures in this time after the start do not count, until one check succeeded.
    pub start_period_ms: u64,
    /// In place of the interval during that time.
    pub start_interval_ms: u64,
    /// So many failures in a row make it unhealthy.
    pub retries: u32,
}

impl HealthCheck {
    /// Docker's, where nothing is said.
    pub const INTERVAL_MS: u64 = 30_000;
    pub const TIMEOUT_MS: u64 = 30_000;
    pub const START_INTERVAL_MS: u64 = 5_000;
    pub const RETRIES: u32 = 3;
    /// Checks that are remembered.
    pub const LOG_MAX: usize = 5;
    /// Of what each said.
    pub const OUTPUT_MAX: usize = 4096;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// No check has succeeded yet, and too few have failed.
    #[default]
    Starting,
    Healthy,
    Unhealthy,
}

impl Health {
    pub const fn name(self) -> &'static str {
        match self {
            Health::Starting => "starting",
            Health::Healthy => "healthy",
            Health::Unhealthy => "unhealthy",
        }
    }
}

/// How a container stands, with the last checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    pub health: Health,
    /// Failures in a row.
    pub failing: u32,
    /// Oldest first, at most [`HealthCheck::LOG_MAX`].
    pub log: Vec<CheckResult>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// By the guest's clock, nanoseconds since 1970 UTC.
    pub began_ns: u64,
    pub ended_ns: u64,
    /// -1 if it was given up.
    pub code: i32,
    /// The first [`HealthCheck::OUTPUT_MAX`] bytes.
    pub output: String,
}
