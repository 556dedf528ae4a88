//! SeaweedFS, the S3 server that the long run tests backups against. Debian does not have it, so it is
//! fetched from conda-forge into the cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::process::{command, find, succeed};
use crate::steps::say;
use crate::test::parts::Tests;

/// Names the program, for the test and for users who have their own.
pub const VARIABLE: &str = "SEAWEEDFS";
const VERSION: &str = "4.18";
const TEST: &str = "volumes::backups::tests::server::\
                    backups_are_made_verified_repaired_and_deleted_on_an_s3_server";

pub fn is_needed(tests: Tests, filters: &[String]) -> bool {
    tests == Tests::Units || filters.iter().any(|filter| TEST.contains(filter.as_str()))
}

/// The file of the program `weed`.
pub fn prepare(cache: &Cache) -> Result<PathBuf> {
    if let Some(own) = std::env::var_os(VARIABLE) {
        return Ok(own.into());
    }
    let entry = Path::new("seaweedfs").join(VERSION);
    if !cache.path(&entry).is_dir() {
        let micromamba = find("micromamba").with_context(|| {
            format!("the long run needs SeaweedFS: install micromamba, or set {VARIABLE} to `weed`")
        })?;
        say(&format!("fetching SeaweedFS {VERSION} (into the cache, not installed)"));
        cache.publish(&entry, |folder| fetch(&micromamba, folder))?;
    }
    Ok(cache.path(entry).join("weed"))
}

/// The program is statically linked, so nothing else is kept.
fn fetch(micromamba: &Path, folder: &Path) -> Result<()> {
    let work = tempfile::tempdir_in(folder)?;
    let prefix = work.path().join("prefix");
    let mut create = command(micromamba);
    create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]);
    create.arg("--root-prefix").arg(work.path().join("root")).arg("--prefix").arg(&prefix);
    succeed(create.arg(format!("seaweedfs={VERSION}")).stdout(Stdio::from(std::io::stderr())))?;
    fs::copy(prefix.join("bin/weed"), folder.join("weed"))?;
    Ok(())
}
