//! Runs a selection of tests: with cargo-nextest where it is installed, else with `cargo test`.
//!
//! Tests with guests never run beside the others, some of which have timeouts of a second.

use anyhow::{Context, Result};

use super::Environment;
use super::parts::{self, Tests};
use crate::arguments::{Length, TestOptions};
use crate::cargo::Workspace;
use crate::process::{self, capture, succeed};

/// Modules of `tests/tests` that start no guests and need no fixtures.
const LIGHT_MODULES: [&str; 3] = ["tidy", "manual", "released_names"];
/// Tests of `tests/tests` that keep a core busy for minutes. The ordinary run has no time for them.
const LONG_ONLY: [&str; 11] = [
    "builds::builds_use_the_endpoints_images_registries_and_quota",
    "container_networks::with_the_kernel_no_process_is_needed_for_them",
    "many_networks::a_thousand_networks_come_and_go",
    "networks::hosts_with_different_drivers_share_networks",
    "pods::containers_in_a_pod_share_a_network_and_a_directory_through_a_migration",
    "trust::the_kernel_holds_trust_levels_as_well",
    "volume_jobs::a_database_is_backed_up_while_it_works",
    "databases::no_commit_that_was_told_is_lost",
    "bench::a_bench_of_storage_leaves_no_container_and_no_volume",
    "programs::languages_pass_their_own_tests",
    "programs::servers_withstand_their_benchmarks",
];
/// Test programs of the node that need the guest's kernel.
const NODE_GUESTS: [&str; 2] = ["real_guest", "power_cut"];
/// Each cell has a dozen processes and its guests.
const CELLS_MAX: usize = 4;
/// These tests spend two thirds of their time waiting for elections, leases and timeouts.
const UNIT_TESTS_PER_CPU: usize = 3;
/// A fuzz test runs for a fixed time, whatever else runs.
const FUZZ_TESTS_PER_CPU: usize = 4;

pub fn run(
    workspace: &Workspace,
    tests: Tests,
    options: &TestOptions,
    environment: &Environment,
) -> Result<()> {
    let mut commands = Vec::new();
    if process::find("cargo-nextest").is_some() {
        let mut nextest = workspace.dev(&["nextest", "run"]);
        nextest.args(nextest_arguments(tests, options));
        commands.push(nextest);
    } else {
        for arguments in cargo_test_arguments(tests, &options.filters, || cell_tests(workspace))? {
            let mut cargo = workspace.dev(&["test", "--no-fail-fast"]);
            cargo.args(arguments);
            commands.push(cargo);
        }
    }
    if tests == Tests::Units && options.length == Length::Long {
        commands.push(workspace.dev(&["test", "--workspace", "--doc", "--quiet"]));
    }
    let mut outcome = Ok(());
    for mut command in commands {
        command.envs(environment.iter().map(|(name, value)| (name, value)));
        outcome = outcome.and(succeed(&mut command));
    }
    outcome
}

fn nextest_arguments(tests: Tests, options: &TestOptions) -> Vec<String> {
    let modules = |modules: &[&str]| {
        format!("(binary_id(berth-tests::whole) & test(/^({})::/))", modules.join("|"))
    };
    let node = NODE_GUESTS.map(|program| format!("binary_id(berth-node::{program})")).join(" | ");
    let guests =
        format!("({node} | (binary_id(berth-tests::whole) - {}))", modules(&LIGHT_MODULES));
    let parsers =
        format!("((binary(parsers) | test(/(^|::)parsers::/) | package(berth-fuzz)) - {guests})");
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let cells = CELLS_MAX.min(cpus + 1);
    let (filter, threads) = match tests {
        Tests::Units => (format!("not ({parsers} | {guests})"), cpus * UNIT_TESTS_PER_CPU),
        Tests::Parsers => (parsers, cpus * FUZZ_TESTS_PER_CPU),
        Tests::Guests => (format!("{guests} - test(/^({})$/)", LONG_ONLY.join("|")), cells),
        Tests::Cells(names) => (modules(names), cells),
        Tests::OtherCells => (format!("{guests} - {}", modules(&parts::named_modules())), cells),
        Tests::Named => ("all()".to_owned(), cells),
    };
    let profile = if options.length == Length::Long { "long" } else { "default" };
    let mut arguments = words(&format!("--workspace --tests --profile={profile} -j{threads}"));
    arguments.extend(["-E".to_owned(), filter]);
    arguments.extend(options.filters.iter().cloned());
    arguments
}

/// The arguments of each `cargo test`. `cell_tests` lists the tests of `tests/tests`, which are selected by
/// their whole names: a filter would also match the end of another module's name.
fn cargo_test_arguments(
    tests: Tests,
    filters: &[String],
    cell_tests: impl FnOnce() -> Result<Vec<String>>,
) -> Result<Vec<Vec<String>>> {
    let crates = "--workspace --exclude=berth-tests";
    let node = NODE_GUESTS.map(|program| format!("--test={program}")).join(" ");
    let lines = match tests {
        // `cargo test` cannot leave the fuzz tests out by program, so they run here.
        Tests::Units => vec![
            "--workspace --lib --bins --".to_owned(),
            format!("{crates} --test=golden --test=http --test=parsers --test=whole --"),
        ],
        Tests::Guests | Tests::OtherCells => vec![format!("{crates} {node} -- --test-threads=2")],
        Tests::Named => vec![format!("{crates} --tests --")],
        Tests::Cells(_) => Vec::new(),
        Tests::Parsers => return Ok(Vec::new()),
    };
    let mut runs: Vec<_> = lines.iter().map(|line| [&words(line), filters].concat()).collect();
    let named = parts::named_modules();
    let is_selected = |name: &String| {
        let module = name.split("::").next().unwrap_or_default();
        let is_light = LIGHT_MODULES.contains(&module);
        let in_part = match tests {
            Tests::Units => is_light,
            Tests::Parsers => false,
            Tests::Guests => !is_light && !LONG_ONLY.contains(&name.as_str()),
            Tests::Cells(modules) => modules.contains(&module),
            Tests::OtherCells => !is_light && !named.contains(&module),
            Tests::Named => true,
        };
        in_part && (filters.is_empty() || filters.iter().any(|filter| name.contains(filter)))
    };
    let names: Vec<String> = cell_tests()?.into_iter().filter(is_selected).collect();
    if !names.is_empty() {
        runs.push([words(&format!("{WHOLE} -- --test-threads=1 --exact")), names].concat());
    }
    Ok(runs)
}

/// Selects the program of `tests/tests`.
const WHOLE: &str = "--package=berth --package=berth-tests --test=whole";

fn cell_tests(workspace: &Workspace) -> Result<Vec<String>> {
    let mut cargo = workspace.dev(&["test", "--quiet"]);
    cargo.args(words(WHOLE)).args(["--", "--list"]).stdout(std::process::Stdio::piped());
    let list = capture(&mut cargo).context("cannot list the tests")?;
    Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::parts::{LONG, Work};

    const CELL_TESTS: [&str; 4] = ["tidy::a", "networks::b", "many_networks::c", "engine::d"];

    fn without_nextest(tests: Tests, filters: &[&str]) -> Vec<String> {
        let filters: Vec<String> = filters.iter().map(|filter| (*filter).to_owned()).collect();
        let listed = || Ok(CELL_TESTS.map(str::to_owned).into());
        cargo_test_arguments(tests, &filters, listed).unwrap().concat()
    }

    #[test]
    fn without_nextest_each_test_with_a_cell_runs_once() {
        let long = LONG.iter().filter_map(|part| match part.work {
            Work::Tests(tests) => Some(tests),
            Work::Seeds | Work::Fuzz | Work::AgentCases | Work::Console => None,
        });
        for parts in [long.collect(), vec![Tests::Units, Tests::Parsers, Tests::Guests]] {
            let all: Vec<_> = parts.iter().flat_map(|tests| without_nextest(*tests, &[])).collect();
            for name in CELL_TESTS.into_iter().chain(["--test=real_guest"]) {
                assert_eq!(all.iter().filter(|word| *word == name).count(), 1, "{name}: {all:?}");
            }
        }
    }

    #[test]
    fn without_nextest_a_name_selects_the_tests_that_contain_it() {
        let words = without_nextest(Tests::Named, &["networks"]);
        let chosen: Vec<_> = words.iter().filter(|word| word.contains("::")).collect();
        assert_eq!(chosen, ["networks::b", "many_networks::c"]);
    }

    /// `cargo test` is told each test program by name.
    #[test]
    fn without_nextest_no_test_program_is_left_out() {
        let mut cargo = process::command("cargo");
        cargo.args(["metadata", "--no-deps", "--format-version=1"]);
        let metadata: serde_json::Value =
            serde_json::from_str(&capture(&mut cargo).unwrap()).unwrap();
        let words = [Tests::Units, Tests::Guests].map(|tests| without_nextest(tests, &[])).concat();
        let packages = metadata["packages"].as_array().unwrap();
        let targets = packages.iter().flat_map(|package| package["targets"].as_array().unwrap());
        for target in targets.filter(|target| target["kind"][0] == "test") {
            let name = target["name"].as_str().unwrap();
            assert!(words.contains(&format!("--test={name}")), "{name} is not run");
        }
    }
}
