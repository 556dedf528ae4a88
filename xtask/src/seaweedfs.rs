//! SeaweedFS, the S3 server that backups are tested against. Debian does not have it, so it is
//! fetched from conda-forge into the cache.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::conda;

/// The environment variable with the path of `weed`. The test reads it, and users can set it to
/// their own copy.
pub const VARIABLE: &str = "SEAWEEDFS";
const VERSION: &str = "4.18";
/// The only unit test that needs SeaweedFS.
pub const TEST: &str = "berth-node volumes::backups::tests::server::\
                        backup_lifecycle_works_on_seaweedfs";

/// Returns the path of the program `weed`.
pub fn prepare(cache: &Cache) -> Result<PathBuf> {
    if let Some(own) = std::env::var_os(VARIABLE) {
        return Ok(own.into());
    }
    conda::program(cache, "seaweedfs", VERSION, "weed").with_context(|| {
        format!("a test needs SeaweedFS: make conda-forge reachable, or set {VARIABLE} to `weed`")
    })
}
