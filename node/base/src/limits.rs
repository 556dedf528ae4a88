//! The `limits` section of the node's configuration.

use serde::{Deserialize, Serialize};

/// Bounds on what others make this node do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Streams open at once, 1 to 65,536.
    pub streams: usize,
    /// Images of archives that are completed at once, and as many of registries beside them, 1 to 64.
    pub image_loads: usize,
    /// Size of one archive, and of its content when it is compressed, in MiB.
    pub archive_mib: u64,
    /// Output that one run may leave on its datastore, in MiB.
    pub log_mib: u64,
    /// For so long images and layers stay that nobody needs any more, 60 to 31,536,000.
    pub image_grace_seconds: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            streams: 1024,
            image_loads: 2,
            archive_mib: 64 << 10,
            log_mib: 1024,
            image_grace_seconds: 3600,
        }
    }
}
