//! The parts of a test run. Every test is in exactly one part of `--full` and of `--long`.

use anyhow::{Context, Result};

use super::runs::Tests;
use super::shares::{API, INTERFACES, SHARES};
use crate::arguments::{Length, TestOptions};
use crate::images::ImageSet;

#[derive(Debug)]
pub struct Part {
    pub name: &'static str,
    about: &'static str,
    pub work: Work,
}

#[derive(Clone, Copy, Debug)]
pub enum Work {
    Tests(Tests),
    /// The simulator on fixed seeds.
    Seeds,
    /// The fuzz tests under libFuzzer.
    Fuzz,
    /// The guest agent's test cases in `guest/examples/real_guest`.
    AgentCases,
    /// The browser tests of `console`.
    Console,
    /// The examples in doc comments.
    DocTests,
    /// Builds the package, and runs a container from it.
    Package,
}

const UNITS: Part = tests("units", "tests without guests", Tests::Units);
const PARSERS: Part = tests("parsers", "", Tests::Parsers { seconds: 1 });
const CONSOLE: Part =
    Part { name: "console", about: "the web console in Chromium", work: Work::Console };
pub const AGENT: Part =
    Part { name: "agent", about: "the guest agent alone, in real guests", work: Work::AgentCases };
pub const DOC_TESTS: Part =
    Part { name: "doc-tests", about: "the examples in doc comments", work: Work::DocTests };
pub const PACKAGE: Part = Part {
    name: "package",
    about: "a container from the development package",
    work: Work::Package,
};
pub const SWEEPS: Part = tests("sweeps", "the simulators on new seeds", Tests::Sweeps);
const QUICK: &[Part] = &[tests("units", "", Tests::SelfContained), PARSERS];
pub const ORDINARY: &[Part] = &[UNITS, PARSERS, CONSOLE, tests("cells", "", Tests::OutsideShares)];
const NAMED: &[Part] = &[tests("tests", "", Tests::Named)];

/// The parts into which `cargo xtask test --long` is divided. Split a part if it takes much more
/// than 40 minutes on two idle cores.
pub const LONG: &[Part] = &[
    UNITS,
    SWEEPS,
    PACKAGE,
    Part {
        name: "parsers",
        about: "coverage-guided fuzzing: `cargo xtask fuzz`",
        work: Work::Fuzz,
    },
    Part { name: "seeds", about: "the simulator on seeds 1 to 10,000", work: Work::Seeds },
    DOC_TESTS,
    AGENT,
    CONSOLE,
    cells("api", "Schemathesis, with 200 requests per operation", &["placement_api::"]),
    cells(
        "replicas",
        "scheduler faults; the upgrade from the previous release",
        &["chaos::", "process_kills::", "replicas::", "restore::", "rolling_upgrade::"],
    ),
    cells("availability", "five rounds of host failures", &["availability::"]),
    cells("migration", "100 live migrations", &["migration::", "migration_with_disks::"]),
    cells(
        "networks",
        "each network driver and trust level",
        &["networks::", "container_networks::", "many_networks::", "trust::"],
    ),
    cells(
        "volumes",
        "races for volumes, backups, moves and NFS",
        &["shared_volumes::", "volumes::", "volume_jobs::", "volumes_on_nfs::"],
    ),
    cells(
        "projects",
        "the example projects and builds",
        &["projects::", "compose_data::", "builds::"],
    ),
    cells("services", "a stack under load, through updates and failures", &["services::"]),
    cells("databases", "50 power cuts of PostgreSQL", &["databases::"]),
    cells("crowds", "50 containers at once and 1,000 in a row", &["crowds::"]),
    cells(
        "random",
        "random requests, faults and file operations",
        &["pushed_files::", "random_user::"],
    ),
    cells(
        "stories",
        "the feature stories, Compose, durability and released state",
        &["compose::", "durability::", "released_state::", "stories::"],
    ),
    tests("containers", "all other tests with guests", Tests::OutsideLongParts),
];

pub const fn tests(name: &'static str, about: &'static str, tests: Tests) -> Part {
    Part { name, about, work: Work::Tests(tests) }
}

const fn cells(name: &'static str, about: &'static str, modules: &'static [&'static str]) -> Part {
    tests(name, about, Tests::Listed(modules))
}

impl Work {
    /// The container images that these tests need, or `None` if they need no guest fixtures at all.
    pub fn images(self) -> Option<ImageSet> {
        match self {
            Work::Tests(
                Tests::Units | Tests::SelfContained | Tests::Sweeps | Tests::Parsers { .. },
            )
            | Work::Seeds
            | Work::Fuzz
            | Work::DocTests => None,
            Work::Tests(Tests::OutsideShares | Tests::Listed(INTERFACES | API))
            | Work::AgentCases
            | Work::Package
            | Work::Console => Some(ImageSet::Basic),
            Work::Tests(Tests::Listed(_) | Tests::OutsideLongParts | Tests::Named) => {
                Some(ImageSet::All)
            }
        }
    }
}

/// The parts that the options select, in execution order.
pub fn selected(options: &TestOptions) -> Result<Vec<&'static Part>> {
    let all = match options.length {
        _ if !options.filters.is_empty() => NAMED,
        Length::Quick => QUICK,
        Length::Ordinary => ORDINARY,
        Length::Share(number) => SHARES[number - 1].parts,
        Length::Full => {
            return Ok(ORDINARY.iter().chain(SHARES.iter().flat_map(|it| it.parts)).collect());
        }
        Length::Long => LONG,
    };
    if options.parts.is_empty() {
        return Ok(all.iter().collect());
    }
    let find = |name: &String| {
        let found = all.iter().find(|part| part.name == name);
        found.with_context(|| format!("there is no part {name}\n{}", help()))
    };
    options.parts.iter().map(find).collect()
}

/// The test modules that some part of `cargo xtask test --long` lists by name.
pub fn listed() -> Vec<&'static str> {
    let modules = |part: &Part| match part.work {
        Work::Tests(Tests::Listed(modules)) => modules,
        Work::Tests(_)
        | Work::Seeds
        | Work::Fuzz
        | Work::AgentCases
        | Work::Console
        | Work::Package
        | Work::DocTests => &[],
    };
    LONG.iter().flat_map(modules).copied().collect()
}

pub fn help() -> String {
    let rows = LONG.iter().map(|part| format!("  {:25}{}\n", part.name, part.about));
    format!("parts of test --long:\n{}", rows.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_for_unknown_test_part_lists_valid_part_names() {
        let parts = vec!["api".to_owned(), "apl".to_owned()];
        let options = TestOptions { length: Length::Long, parts, filters: vec![] };
        let error = selected(&options).unwrap_err().to_string();
        assert!(error.contains("no part apl") && error.contains("databases"), "{error}");
    }
}
