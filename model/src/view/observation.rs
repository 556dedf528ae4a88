//! API views of a container VM's output, its resource usage, and the reasons for its placement on
//! its host.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogsView {
    /// The log lines, oldest first.
    pub lines: Vec<LogLineView>,
    /// Whether a line was cut after 4,096 bytes.
    pub truncated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLineView {
    /// Milliseconds since 1970 UTC.
    pub at_ms: u64,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The line's text, without the line feed. Invalid UTF-8 is replaced.
    pub text: String,
}

/// One measurement inside the guest. Counters start at 0 with each run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SampleView {
    /// Milliseconds since 1970 UTC, by the guest's clock.
    pub at_ms: u64,
    /// The run that was measured.
    pub epoch: u64,
    pub cpu_microseconds: u64,
    /// Memory in use, excluding inactive file cache, as in `docker stats`.
    pub memory_bytes: u64,
    pub memory_limit_bytes: u64,
    pub processes: u64,
    pub disk_read_bytes: u64,
    pub disk_written_bytes: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// Why a container VM is on its host, or why it has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlacementReasonsView {
    /// Human-readable sentences, the most important first.
    pub reasons: Vec<String>,
}
