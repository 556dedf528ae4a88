//! Health checks: configuration, status and recent results.
//!
//! The guest agent runs the checks. The fleet stores a container's health status. The individual
//! results stay with the agent and the node, and are fetched on demand.

use serde::{Deserialize, Serialize};

/// A command that checks the container's health. Exit code 0 means healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Time from the end of one check to the start of the next.
    pub interval_ms: u64,
    /// A check that runs longer than this fails.
    pub timeout_ms: u64,
    /// Length of the grace period after the container starts. Failed checks in this period are
    /// ignored, unless a check has already succeeded.
    pub start_period_ms: u64,
    /// The interval between checks during the start period.
    pub start_interval_ms: u64,
    /// Number of consecutive failures after which the container is unhealthy.
    pub retries: u32,
}

impl HealthCheck {
    /// Docker's default health check settings.
    pub const INTERVAL_MS: u64 = 30_000;
    pub const TIMEOUT_MS: u64 = 30_000;
    pub const START_INTERVAL_MS: u64 = 5_000;
    pub const RETRIES: u32 = 3;
    /// Number of check results that are retained.
    pub const LOG_MAX: usize = 5;
    /// Maximum bytes of output that are retained per check.
    pub const OUTPUT_MAX: usize = 4096;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// No check has succeeded yet, and fewer than `retries` have failed.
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

/// A container's health status, with its latest check results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    pub health: Health,
    /// Number of consecutive failed health checks.
    pub failing: u32,
    /// The latest results, oldest first. At most [`HealthCheck::LOG_MAX`].
    pub log: Vec<CheckResult>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// Start time by the guest's clock, in nanoseconds since 1970 UTC.
    pub began_ns: u64,
    pub ended_ns: u64,
    /// The exit code, or -1 if the check timed out or could not start.
    pub code: i32,
    /// The first [`HealthCheck::OUTPUT_MAX`] bytes of output.
    pub output: String,
}
