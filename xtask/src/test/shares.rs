//! Divides the tests that `--full` adds to the ordinary run into shares (shards), so that a CI
//! run can take as many as it has time for.
//!
//! A test that is in no share belongs to the ordinary run. Keep each share within 25 minutes on two
//! cores.

use anyhow::{Context, Result};

use super::parts::{AGENT, DOC_TESTS, PACKAGE, Part, SWEEPS, tests};
use super::runs::Tests;
use crate::cargo::Workspace;
use crate::process::{capture, command};
use crate::seaweedfs;

pub struct Share {
    pub name: &'static str,
    /// The estimated duration on two slow cores, with everything built and fetched.
    pub minutes: u32,
    pub parts: &'static [Part],
    /// A change touches the share if a file's path contains one of these words. The files of the
    /// share's own tests need no word.
    pub covers: &'static str,
    /// Like `covers`, but the share then runs even if it exceeds the budget.
    pub required_by: &'static str,
}

pub static SHARES: [Share; 13] = [
    Share {
        name: "storage",
        minutes: 25,
        parts: &[tests("storage", "", Tests::Listed(STORAGE))],
        covers: "volume datastore disk files nfs storage",
        required_by: "",
    },
    Share {
        name: "fleet",
        minutes: 16,
        parts: &[tests("fleet", "", Tests::Listed(FLEET))],
        covers: "availability keeper witness migrat mobility network switch placement raft/ \
                 tenant metrics/",
        required_by: "",
    },
    Share {
        name: "workloads",
        minutes: 20,
        parts: &[
            tests("workloads", "", Tests::Listed(WORKLOADS)),
            tests("parsers, 10 s each", "", Tests::Parsers { seconds: 10 }),
        ],
        covers: "api/docker/ guest/src/ node/images/ node/src/vm/ compose parsers",
        required_by: "",
    },
    Share {
        name: "interfaces",
        minutes: 16,
        parts: &[DOC_TESTS, AGENT, tests("interfaces", "", Tests::Listed(INTERFACES))],
        covers: "guest/ wire/ client/ node/tests/ volumes/backups/ feature_level format",
        required_by: "",
    },
    Share {
        name: "services",
        minutes: 9,
        parts: &[tests("services", "", Tests::Listed(SERVICES))],
        covers: "service secret docker_socket traefik",
        required_by: "",
    },
    Share {
        name: "engines",
        minutes: 13,
        parts: &[tests("engines", "", Tests::Listed(ENGINES))],
        covers: "/build pod",
        required_by: "",
    },
    Share {
        name: "QEMU 10",
        minutes: 13,
        parts: &[tests("QEMU 10", "", Tests::Listed(ON_QEMU_10))],
        covers: "qemu",
        required_by: "",
    },
    Share {
        name: "recovery",
        minutes: 15,
        parts: &[tests("recovery", "", Tests::Listed(RECOVERY))],
        covers: "restore recover backups replaced_disk snapshot tests/releases/",
        required_by: "",
    },
    Share {
        name: "API",
        minutes: 9,
        parts: &[tests("API", "", Tests::Listed(API))],
        covers: "api/v1/ model/src/view/ api/examples/serve schemathesis",
        required_by: "tests/suites/openapi/",
    },
    Share {
        name: "sweeps",
        minutes: 4,
        parts: &[SWEEPS],
        covers: "scheduler/ simulate/ raft/ keeper",
        required_by: "",
    },
    Share {
        name: "package",
        minutes: 9,
        parts: &[PACKAGE],
        covers: "cli/src/setup/",
        required_by: "Cargo.toml Cargo.lock console/package xtask/src/package xtask/src/cargo.rs \
                      cli/build.rs cli/debian/ cli/systemd/ guest/assets/ tests/package/",
    },
    Share {
        name: "installed",
        minutes: 7,
        parts: &[tests("installed", "", Tests::Listed(INSTALLED))],
        covers: "cli/src/setup/ cli/src/daemon/ auth/ pki/ clock signing join notation/",
        required_by: "",
    },
    Share {
        name: "Ceph",
        minutes: 10,
        parts: &[tests("Ceph", "", Tests::Listed(CEPH))],
        covers: "ceph keeper node/datastore/ network_fs",
        required_by: "",
    },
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
    "without_nas::",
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

const INSTALLED: &[&str] = &["installed::", "random_user::installed::", crate::terraform::TEST];

const CEPH: &[&str] = &[crate::ceph::TEST];

const SERVICES: &[&str] = &["services::"];
pub const TRAEFIK: &str = "services::traefik::";

/// Schemathesis, and the clients that are generated from the OpenAPI document.
pub const API: &[&str] = &["generated_clients::clients_pass", "placement_api::"];

/// The tests that run a Docker Engine in a guest.
const ENGINES: &[&str] = &["builds::", "compose_data::project_in_a_pod"];

const RECOVERY: &[&str] = &[
    "accidents::disks_",
    "project_backups::",
    "random_user::restore::",
    "released_state::cell_starts_from",
];

/// The tests of other shares that use QEMU's block jobs or migration. They run again on QEMU 10.
pub const ON_QEMU_10: &[&str] =
    &["accidents::disks_", "migration::", "migration_with_disks::", "volume_jobs::"];

/// The tests of all shards, in the entry format of [`Tests::Listed`].
pub fn listed() -> Vec<&'static str> {
    [STORAGE, FLEET, WORKLOADS, INTERFACES, SERVICES, ENGINES, RECOVERY, API, INSTALLED, CEPH]
        .concat()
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
        for number in 1..=SHARES.len() {
            assert_eq!(of_commit(&format!("{:04x}f", number - 1 + SHARES.len())), Some(number));
        }
        assert_eq!(of_commit("HEAD"), None);
    }
}
