//! Divides the tests that `--full` adds to the ordinary run into shares (shards), so that each CI
//! run can take one.
//!
//! A test that is in no share belongs to the ordinary run. Keep each share within 20 minutes on two
//! cores.

use anyhow::{Context, Result};

use super::parts::{AGENT, DOC_TESTS, Part, tests};
use super::runs::Tests;
use crate::cargo::Workspace;
use crate::process::{capture, command};
use crate::seaweedfs;

pub const SHARES: [&[Part]; 8] = [
    &[tests("storage", "", Tests::Listed(STORAGE))],
    &[tests("fleet", "", Tests::Listed(FLEET))],
    &[
        tests("workloads", "", Tests::Listed(WORKLOADS)),
        tests("parsers, 10 s each", "", Tests::Parsers { seconds: 10 }),
    ],
    &[DOC_TESTS, AGENT, tests("interfaces", "", Tests::Listed(INTERFACES))],
    &[tests("services", "", Tests::Listed(SERVICES))],
    &[tests("engines", "", Tests::Listed(ENGINES))],
    &[tests("QEMU 10", "", Tests::Listed(ON_QEMU_10))],
    &[tests("recovery", "", Tests::Listed(RECOVERY))],
];

const STORAGE: &[&str] = &[
    "bench::storage_bench",
    "databases::",
    "durability::",
    "pushed_files::",
    "full_disk::",
    "migration_with_disks::",
    "shared_volumes::",
    "volume_jobs::",
    "volumes::volume_is_adopted",
    "volumes::volume_data_survives",
    "volumes_on_nfs::",
];

const FLEET: &[&str] = &[
    "availability::",
    "bench::network_bench",
    "container_networks::",
    "generated_clients::python_client_runs",
    "process_kills::",
    "many_networks::",
    "metrics::prometheus_discovers",
    "migration::",
    "networks::",
    "placement::",
    "restore::",
    "tenants::",
    "trust::",
];

const WORKLOADS: &[&str] = &[
    "compose::",
    "compose_data::data_directory",
    "crowds::",
    "smoke::",
    "guest_environment::",
    "out_of_memory::",
    "programs::",
    "projects::",
    "refusals::",
    "soak::",
];

pub const INTERFACES: &[&str] =
    &["berth-node::power_cut", "berth-node::real_guest", "rolling_upgrade::", seaweedfs::TEST];

const SERVICES: &[&str] = &["placement_api::field_boundary", "services::"];

/// The tests that run a Docker Engine in a guest.
const ENGINES: &[&str] = &["builds::", "compose_data::project_in_a_pod"];

const RECOVERY: &[&str] =
    &["accidents::disks_", "random_user::restore::", "released_state::cell_starts_from"];

/// The tests of other shares that use QEMU's block jobs or migration. They run again on QEMU 10.
pub const ON_QEMU_10: &[&str] =
    &["accidents::disks_", "migration::", "migration_with_disks::", "volume_jobs::"];

/// The tests of all shards, in the entry format of [`Tests::Listed`].
pub fn listed() -> Vec<&'static str> {
    [STORAGE, FLEET, WORKLOADS, INTERFACES, SERVICES, ENGINES, RECOVERY].concat()
}

/// Picks a test shard from the commit hash of `HEAD`, and returns its number, counted from 1.
pub fn of_head(workspace: &Workspace) -> Result<usize> {
    let mut git = command("git");
    let commit = capture(git.args(["rev-parse", "HEAD"]).current_dir(&workspace.root))?;
    of_commit(&commit).with_context(|| format!("`{commit}` is not a commit hash"))
}

fn of_commit(hash: &str) -> Option<usize> {
    Some(usize::from_str_radix(hash.get(..4)?, 16).ok()? % SHARES.len() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_shard_is_selected_by_some_commit_hash() {
        let shares =
            ["0000f", "0001f", "0002f", "0003f", "0004f", "0005f", "0006f", "fffff"].map(of_commit);
        assert_eq!(shares, [1, 2, 3, 4, 5, 6, 7, 8].map(Some));
        assert_eq!(of_commit("HEAD"), None);
    }
}
