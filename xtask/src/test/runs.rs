//! Selects tests, and lists or runs them with cargo-nextest.
//!
//! Tests with cells never run concurrently with other tests, some of which have one-second
//! timeouts.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::{Environment, parts, shares};
use crate::cache::Cache;
use crate::cargo::{Profile, Workspace};
use crate::process::{capture, command, succeed};
use crate::{nextest, seaweedfs};

/// The nextest binary id of the end-to-end tests in `tests/tests`.
const END_TO_END: &str = "berth-tests::whole";
/// End-to-end test modules that need no fixtures.
const LIGHT_MODULES: [&str; 3] = ["tidy::", "manual::", "released_names::"];
/// Tests of the node that need fixtures.
const NODE_TESTS: [&str; 3] = ["berth-node::power_cut", "berth-node::real_guest", seaweedfs::TEST];
const SWEEPS: &str = "test(/::(simulated_cells_pass_every_|feature_mix_seeds_pass_)/)";
/// Modules with unit tests that need root or a program of [`crate::tools::to_test_without_guests`].
const HOST_TESTS: &[&str] = &[
    "(package(berth-guest) & test(/^operation::files::/))",
    "(package(berth-node) & test(/^(connectivity|facts::addresses|keeper(::process)?)::tests::/))",
    "(package(berth-node) & test(/^streams::tests::volume_jobs::/))",
    "(package(berth-node-base) & test(/^qcow2::/))",
    "(package(berth-node-hypervisor) & test(/^qemu::/))",
    "(package(/^berth-node-(images|squashfs)$/) & test(/^(layer_|transfer_)?tests::/))",
    "(package(berth-node-switch) & test(/^(gateway::host_addresses|kernel|migration)::/))",
    "(package(berth-tests) & test(/^released_names::/))",
];
/// The environment variable that passes [`Runner::binaries`] to the test that lists all tests.
const BINARIES_VARIABLE: &str = "BERTH_TEST_BINARIES";
/// Maximum number of test cells that run concurrently. Each cell has a dozen processes, plus its
/// guests.
const CELLS_MAX: usize = 4;
/// Unit tests oversubscribe the CPUs, because they spend two thirds of their time waiting for
/// elections, leases and timeouts.
const UNIT_TESTS_PER_CPU: usize = 3;
/// Fuzz tests oversubscribe the CPUs, because each runs for a fixed time regardless of load.
const FUZZ_TESTS_PER_CPU: usize = 4;

/// A selection of `#[test]` functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tests {
    /// All tests that need no fixtures, except the fuzz tests and the sweeps.
    Units,
    /// The tests of [`Tests::Units`] that need no root and no installed package.
    SelfContained,
    /// The simulators on hundreds of seeds.
    Sweeps,
    /// The fuzz tests, each running for `seconds`.
    Parsers { seconds: u32 },
    /// All tests that need guest fixtures, except the tests that only `--full` adds.
    OutsideShares,
    /// All tests that need guest fixtures and that no other part of `--long` lists.
    OutsideLongParts,
    /// Each entry is a prefix of test names in `tests/tests`. An entry that starts with `berth-`
    /// names another test binary, optionally followed by a space and the name of one test.
    Listed(&'static [&'static str]),
    /// All tests that match the user's filters.
    Named,
}

impl Tests {
    fn filterset(self) -> String {
        let (light, node) = (filterset_of(&LIGHT_MODULES), filterset_of(&NODE_TESTS));
        let heavy = format!("({node} | (binary_id({END_TO_END}) - {light}))");
        let parsers = "(binary(parsers) | test(/(^|::)parsers::/) | package(berth-fuzz))";
        match self {
            Tests::Units => format!("not ({parsers} | {heavy} | {SWEEPS})"),
            Tests::SelfContained => {
                format!("({}) - ({})", Tests::Units.filterset(), HOST_TESTS.join(" | "))
            }
            Tests::Sweeps => SWEEPS.to_owned(),
            Tests::Parsers { .. } => format!("{parsers} - {heavy}"),
            Tests::OutsideShares => format!("{heavy} - {}", filterset_of(&shares::listed())),
            Tests::OutsideLongParts => format!("{heavy} - {}", filterset_of(&parts::listed())),
            Tests::Listed(entries) => filterset_of(entries),
            Tests::Named => "all()".to_owned(),
        }
    }

    fn threads(self) -> usize {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        match self {
            Tests::Units | Tests::SelfContained | Tests::Sweeps => cpus * UNIT_TESTS_PER_CPU,
            Tests::Parsers { .. } => cpus * FUZZ_TESTS_PER_CPU,
            Tests::OutsideShares | Tests::OutsideLongParts | Tests::Listed(_) | Tests::Named => {
                CELLS_MAX.min(cpus + 1)
            }
        }
    }
}

fn filterset_of(entries: &[&str]) -> String {
    let terms = entries.iter().map(|entry| match entry.split_once(' ') {
        Some((program, test)) => format!("(binary_id({program}) & test(={test}))"),
        None if entry.starts_with("berth-") => format!("binary_id({entry})"),
        None => format!("(binary_id({END_TO_END}) & test(/^{entry}/))"),
    });
    format!("({})", terms.collect::<Vec<_>>().join(" | "))
}

pub struct Runner<'a> {
    workspace: &'a Workspace,
    nextest: PathBuf,
    /// Files that describe the built test programs and the workspace, so that nextest does not run
    /// Cargo for each selection.
    binaries: NamedTempFile,
    metadata: NamedTempFile,
    /// Substrings of the test names to run. Empty means all tests.
    filters: &'a [String],
}

impl<'a> Runner<'a> {
    pub fn new(workspace: &'a Workspace, filters: &'a [String]) -> Result<Runner<'a>> {
        let nextest = nextest::prepare(workspace, &Cache::open()?)?;
        let binaries = NamedTempFile::with_prefix("berth-test-binaries-")?;
        if let Some(inherited) = env::var_os(BINARIES_VARIABLE) {
            fs::copy(inherited, &binaries)?;
        } else {
            let mut list = command(&nextest);
            workspace.with_profile(
                list.args(["nextest", "list", "--workspace", "--tests"]),
                Profile::Dev,
            );
            list.args(["--list-type=binaries-only", "--message-format=json", "--cargo-quiet"]);
            succeed(list.current_dir(&workspace.root).stdout(binaries.reopen()?))?;
        }
        let metadata = NamedTempFile::with_prefix("berth-test-metadata-")?;
        succeed(
            workspace
                .cargo(["metadata", "--format-version=1", "--no-deps"])
                .stdout(metadata.reopen()?),
        )?;
        Ok(Runner { workspace, nextest, binaries, metadata, filters })
    }

    pub fn run(&self, tests: Tests, profile: &str, environment: &Environment) -> Result<()> {
        let mut nextest = self.command("run", tests);
        nextest.args([format!("--profile={profile}"), format!("-j{}", tests.threads())]);
        nextest.envs(environment.iter().map(|(name, value)| (name, value)));
        nextest.env(BINARIES_VARIABLE, self.binaries.path());
        if let Tests::Parsers { seconds } = tests {
            nextest.env("BERTH_FUZZ", seconds.to_string());
        }
        succeed(nextest.stdout(std::io::stderr()))
    }

    /// Lists the selected tests as `<binary id> <test name>`.
    pub fn list(&self, tests: Tests) -> Result<BTreeSet<String>> {
        let mut nextest = self.command("list", tests);
        let listing = capture(nextest.arg("--message-format=json"))?;
        let listing: Value = serde_json::from_str(&listing)?;
        let mut names = BTreeSet::new();
        for (program, suite) in
            listing["rust-suites"].as_object().context("nextest lists no tests")?
        {
            for (name, test) in suite["testcases"].as_object().into_iter().flatten() {
                if test["filter-match"]["status"] == "matches" {
                    names.insert(format!("{program} {name}"));
                }
            }
        }
        Ok(names)
    }

    fn command(&self, verb: &str, tests: Tests) -> Command {
        let mut nextest = command(&self.nextest);
        nextest.args(["nextest", verb, "--binaries-metadata"]).arg(self.binaries.path());
        nextest.arg("--cargo-metadata").arg(self.metadata.path());
        nextest.args(["-E", &tests.filterset()]).args(self.filters);
        nextest.current_dir(&self.workspace.root);
        nextest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::release;
    use crate::test::parts::{LONG, ORDINARY, Part, Work};
    use crate::test::shares::SHARES;

    /// Asserts that `parts` run each test in `missing` exactly once.
    fn assert_each_runs_once<'a>(
        runner: &Runner<'_>,
        mut missing: BTreeSet<String>,
        parts: impl Iterator<Item = &'a Part>,
    ) {
        for part in parts {
            let tests = match part.work {
                Work::Tests(tests) => tests,
                Work::Fuzz => Tests::Parsers { seconds: 0 },
                Work::Seeds | Work::AgentCases | Work::Console | Work::Package | Work::DocTests => {
                    continue;
                }
            };
            for test in runner.list(tests).unwrap() {
                assert!(missing.remove(&test), "{test} runs a second time in part {}", part.name);
            }
        }
        assert!(missing.is_empty(), "these tests never run: {missing:?}");
    }

    #[test]
    fn each_test_runs_exactly_once_in_full_and_long_runs() {
        let workspace = Workspace::find().unwrap();
        let runner = Runner::new(&workspace, &[]).unwrap();
        let all = runner.list(Tests::Named).unwrap();
        // Ignore the fuzz tests in the shards of `--full`: one shard deliberately repeats them for
        // longer than the ordinary run does. Another repeats tests on QEMU 10.
        let is_new = |part: &&Part| {
            !matches!(
                part.work,
                Work::Tests(Tests::Parsers { .. } | Tests::Listed(shares::ON_QEMU_10))
            )
        };
        let shares = SHARES.iter().flat_map(|it| it.parts).filter(is_new);
        assert_each_runs_once(&runner, all.clone(), ORDINARY.iter().chain(shares));
        assert_each_runs_once(&runner, all.clone(), LONG.iter());

        for entry in
            [shares::listed(), parts::listed(), shares::ON_QEMU_10.to_vec(), vec![release::TEST]]
                .concat()
        {
            let starts = [entry.to_owned(), format!("{END_TO_END} {entry}")];
            let matches = |test: &String| starts.iter().any(|start| test.starts_with(start));
            assert!(all.iter().any(matches), "`{entry}` matches no test");
        }
    }
}
