//! The `limits` section of the node's configuration.

use serde::{Deserialize, Serialize};

/// Limits on the resources that requests can use on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// The maximum number of streams open to this node for operations such as `exec`, `logs` and
    /// image transfers, 1 to 65,536.
    pub streams: usize,
    /// The maximum number of concurrent image loads from archives, 1 to 64. The same limit applies
    /// separately to pulls from registries.
    pub image_loads: usize,
    /// The maximum size of an image archive to load, and of its decompressed content, in MiB.
    pub archive_mib: u64,
    /// The maximum size of the container output that one run may log to its datastore, in MiB.
    pub log_mib: u64,
    /// The maximum size of one run's output that waits in the run directory for its datastore, in
    /// MiB, 1 to 256.
    pub output_buffer_mib: u64,
    /// How long unused images and layers are retained, in seconds, 60 to 31,536,000.
    pub image_grace_seconds: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            streams: 1024,
            image_loads: 2,
            archive_mib: 64 << 10,
            log_mib: 1024,
            output_buffer_mib: 32,
            image_grace_seconds: 3600,
        }
    }
}
