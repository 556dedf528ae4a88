//! The parts of a test run. Every test is in exactly one part of the ordinary run and of the long run.

use anyhow::{Context, Result};

use crate::arguments::{Length, TestOptions};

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
    /// `guest/examples/real_guest`.
    AgentCases,
    /// The lints and browser tests of `console`.
    Console,
}

/// A selection of `#[test]` functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tests {
    /// All without guests, other than the fuzz tests.
    Units,
    /// The fuzz tests.
    Parsers,
    /// All that start guests or whole cells, except those that only the long run has.
    Guests,
    /// The tests with guests in these modules of `tests/tests`.
    Cells(&'static [&'static str]),
    /// The tests with guests that no other part of the long run has.
    OtherCells,
    /// Those that the user named.
    Named,
}

const UNITS: Part =
    tests("units", "tests without guests; the simulator on new seeds", Tests::Units);
const PARSERS: Part = tests("parsers", "", Tests::Parsers);
const CONSOLE: Part =
    Part { name: "console", about: "the web console in Chromium", work: Work::Console };
const QUICK: &[Part] = &[UNITS, PARSERS];
const ORDINARY: &[Part] = &[UNITS, PARSERS, CONSOLE, tests("guests", "", Tests::Guests)];
const NAMED: &[Part] = &[tests("tests", "", Tests::Named)];

/// Each is meant to end within 40 minutes on two cores.
pub const LONG: &[Part] = &[
    UNITS,
    Part {
        name: "parsers",
        about: "coverage-guided fuzzing: `cargo xtask fuzz`",
        work: Work::Fuzz,
    },
    Part { name: "seeds", about: "the simulator on seeds 1 to 10,000", work: Work::Seeds },
    Part { name: "agent", about: "the guest agent alone, in real guests", work: Work::AgentCases },
    CONSOLE,
    cells("api", "schemathesis, with its coverage phase", &["placement_api"]),
    cells(
        "replicas",
        "scheduler faults; the upgrade from the previous release",
        &["chaos", "loss_of_processes", "replicas", "restore", "rolling_upgrade"],
    ),
    cells("availability", "five rounds of host failures", &["availability"]),
    cells("migration", "100 live migrations", &["migration", "migration_with_disks"]),
    cells(
        "networks",
        "each network driver and trust level",
        &["networks", "container_networks", "many_networks", "trust"],
    ),
    cells(
        "volumes",
        "races for volumes, backups, moves and NFS",
        &["shared_volumes", "volumes", "volume_jobs", "volumes_on_nfs"],
    ),
    cells("projects", "the example projects, builds and pods", &["projects", "builds", "pods"]),
    cells("databases", "50 power cuts of PostgreSQL", &["databases"]),
    cells("crowds", "50 containers at once and 1,000 in a row", &["crowds"]),
    tests("containers", "all other tests with guests", Tests::OtherCells),
];

const fn tests(name: &'static str, about: &'static str, tests: Tests) -> Part {
    Part { name, about, work: Work::Tests(tests) }
}

const fn cells(name: &'static str, about: &'static str, modules: &'static [&'static str]) -> Part {
    tests(name, about, Tests::Cells(modules))
}

impl Work {
    pub fn needs_fixtures(self) -> bool {
        !matches!(self, Work::Seeds | Work::Fuzz | Work::Tests(Tests::Units | Tests::Parsers))
    }
}

/// The parts that these options ask for, in the order in which they run.
pub fn selected(options: &TestOptions) -> Result<Vec<&'static Part>> {
    let all = match options.length {
        _ if !options.filters.is_empty() => NAMED,
        Length::Quick => QUICK,
        Length::Ordinary => ORDINARY,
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

/// The modules that have a part of the long run to themselves.
pub fn named_modules() -> Vec<&'static str> {
    let modules = |part: &Part| match part.work {
        Work::Tests(Tests::Cells(modules)) => modules,
        Work::Tests(_) | Work::Seeds | Work::Fuzz | Work::AgentCases | Work::Console => &[],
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
    use std::collections::BTreeSet;

    #[test]
    fn each_named_module_exists_and_is_in_one_part() {
        let program = include_str!("../../../tests/tests/main.rs");
        let mut seen = BTreeSet::new();
        for module in named_modules() {
            assert!(program.contains(&format!("\nmod {module};")), "{module} is gone");
            assert!(seen.insert(module), "{module} is in two parts");
        }
    }

    #[test]
    fn an_unknown_part_is_refused_with_the_known_ones() {
        let parts = vec!["api".to_owned(), "apl".to_owned()];
        let options = TestOptions { length: Length::Long, parts, filters: vec![] };
        let error = selected(&options).unwrap_err().to_string();
        assert!(error.contains("no part apl") && error.contains("databases"), "{error}");
    }
}
