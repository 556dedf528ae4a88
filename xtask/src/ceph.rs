//! Unpacks Debian's Ceph into the cache, for `tests/suites/ceph.sh`.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::cache::Cache;
use crate::packages::Apt;
use crate::process::{capture, command};

pub const TEST: &str = "cephfs::";
pub const VARIABLE: &str = "CEPH_PREFIX";
const FIRST: &str = "ceph-mon";
const OTHERS: [&str; 7] =
    ["ceph-osd", "ceph-mds", "ceph-mgr", "ceph-fuse", "ceph-base", "ceph-common", "jq"];

/// Returns the directory with Ceph and with each of its dependencies that is not installed.
pub fn prepare(cache: &Cache, apt: &Apt) -> Result<PathBuf> {
    let folder = Path::new("packages/ceph");
    if let Some(path) = cache.newest(folder) {
        return Ok(path);
    }
    let plan = apt.with_fresh_lists(|| {
        let mut plan = command("apt-get");
        plan.args(["install", "--simulate", "--reinstall", "--no-install-recommends", FIRST]);
        capture(plan.args(OTHERS))
    })?;
    let names = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    let more: Vec<String> = names.filter(|name| *name != FIRST).map(str::to_owned).collect();
    apt.fetch_with(cache, folder, FIRST, &more)
}
