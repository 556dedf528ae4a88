//! `cargo xtask test`: runs the tests, including those with real guests.
//!
//! [`fixtures`] prepares the guests' prerequisites, [`parts`] and [`shares`] divide the tests,
//! [`budget`] chooses shares for CI, and [`runs`] runs them.
//!
//! Tests get `BERTH_BIN` (the binary), `BERTH_FUZZ` (seconds for each parser) and `BERTH_TEMPLATES`
//! (the directory in which cells share VM templates). With `--long` they also get `BERTH_LONG=1`.
//! Single tests get `BERTH_PREVIOUS` (the previous release), `SEAWEEDFS` (an S3 server),
//! `CEPH_PREFIX` (Ceph's packages) and `SCHEMATHESIS`.

pub mod budget;
mod fixtures;
pub mod parts;
mod runs;
pub mod shares;

use crate::fuzz;
use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context, Result};

use crate::arguments::{Length, TestOptions};
use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::images::ImageSet;
use crate::packages::Apt;
use crate::process::succeed;
use crate::python;
use crate::release;
use crate::seaweedfs;
use crate::steps::{Steps, print_progress};
use crate::{ceph, console, package, tools};
use parts::{Part, Work};
use runs::{Runner, Tests};

type Environment = Vec<(String, OsString)>;

/// Number of random seeds on which the `seeds` part of `--long` runs the simulator.
const SEEDS: u32 = 10_000;
const SEE_CARGO: &str = "see Cargo's messages above";

pub fn test(install: bool, options: &TestOptions) -> Result<()> {
    let mut steps = Steps::new();
    let print_share_hint = || {
        if let Length::Share(number) = options.length {
            print_progress(&format!("to repeat this share: cargo xtask test --share {number}"));
        }
    };
    print_share_hint();
    let outcome = all(&mut steps, install, options, templates()?.path());
    eprintln!("\n{}", steps.table());
    print_share_hint();
    if outcome.is_ok() {
        print_progress("everything passed");
    }
    outcome
}

/// Prints the environment variables that [`test`] would set, for running single tests by hand.
pub fn print_environment(install: bool) -> Result<()> {
    for (name, value) in environment(install)? {
        println!("export {name}='{}'", value.to_string_lossy().replace('\'', r"'\''"));
    }
    Ok(())
}

/// Builds berth and the fixtures, and returns the variables that tests with guests get.
pub fn environment(install: bool) -> Result<Environment> {
    Apt::new(install).ensure(&tools::to_test())?;
    let mut environment =
        prepare(&mut Steps::new(), &Workspace::find()?, install, Some(ImageSet::All))?;
    environment.push(schemathesis()?);
    Ok(environment)
}

fn schemathesis() -> Result<(String, OsString)> {
    Ok(("SCHEMATHESIS".to_owned(), python::SCHEMATHESIS.prepare(&Cache::open()?)?.into()))
}

/// Creates the directory of shared VM templates. It is on the same file system as the test cells'
/// state directories, so that cells can hard-link them.
fn templates() -> Result<tempfile::TempDir> {
    Ok(tempfile::Builder::new().prefix("berth-templates-").tempdir()?)
}

fn all(steps: &mut Steps, install: bool, options: &TestOptions, templates: &Path) -> Result<()> {
    let workspace = Workspace::find()?;
    workspace.warn_if_low_disk_space()?;
    let parts = parts::selected(options)?;
    let images = parts.iter().filter_map(|part| part.work.images()).max();
    if options.length != Length::Quick {
        let tools =
            if images.is_some() { tools::to_test() } else { tools::to_test_without_guests() };
        steps.step("programs", "install the packages named below and try again", || {
            Apt::new(install).ensure(&tools)
        })?;
    }
    let mut environment = prepare(steps, &workspace, install, images)?;
    let runner = steps.step("nextest", SEE_CARGO, || Runner::new(&workspace, &options.filters))?;
    let is_long = options.length == Length::Long;
    environment.push(("BERTH_FUZZ".to_owned(), if is_long { "10" } else { "1" }.into()));
    if is_long {
        environment.push(("BERTH_LONG".to_owned(), "1".into()));
    }
    environment.push(("BERTH_TEMPLATES".to_owned(), templates.into()));
    run_parts(steps, parts, |part| {
        run(&workspace, &runner, install, part, is_long, environment.clone())
    })
}

/// Runs every part of the test run, even after one has failed, and returns the first failure.
fn run_parts(
    steps: &mut Steps,
    parts: Vec<&Part>,
    run: impl Fn(&Part) -> Result<()> + Sync,
) -> Result<()> {
    let mut outcome = Ok(());
    let step = |steps: &mut Steps, part: &Part| {
        let advice = match part.work {
            Work::Console => "see \"The console\" in CONTRIBUTING.md",
            Work::Tests(_) => "`cargo xtask test NAME` runs a failed test alone",
            Work::Seeds | Work::Fuzz | Work::AgentCases | Work::Package | Work::DocTests => {
                "see the output above"
            }
        };
        steps.step(part.name, advice, || run(part))
    };
    let mut parts = parts.into_iter().peekable();
    while let Some(part) = parts.next() {
        let is_fuzzing = matches!(part.work, Work::Tests(Tests::Parsers { .. }));
        let result = match parts.next_if(|next| is_fuzzing && matches!(next.work, Work::Console)) {
            // Run the fuzz tests alongside the web console's tests. The fuzz tests have no
            // timeouts, so they can run at low priority and use only idle CPU time.
            Some(console) => {
                let fuzz = |steps: &mut Steps| {
                    lower_priority(10)?;
                    step(steps, part)
                };
                steps.in_parallel(|steps| step(steps, console), fuzz).map(drop)
            }
            None => step(steps, part),
        };
        outcome = outcome.and(result);
    }
    outcome
}

/// Raises the nice value. On Linux, this affects only the calling thread and its child processes.
fn lower_priority(increment: i32) -> Result<()> {
    rustix::process::nice(increment)?;
    Ok(())
}

/// Builds the tests. In parallel, prepares the guest fixtures unless `images` is `None`.
fn prepare(
    steps: &mut Steps,
    workspace: &Workspace,
    install: bool,
    images: Option<ImageSet>,
) -> Result<Environment> {
    let (berth, mut environment) = steps.in_parallel(
        |steps| steps.step("build", SEE_CARGO, || workspace.build_tests()),
        |steps| {
            images.map_or(Ok(Vec::new()), |set| fixtures::prepare(steps, workspace, install, set))
        },
    )?;
    environment.push(("BERTH_BIN".to_owned(), berth.into()));
    Ok(environment)
}

fn run(
    workspace: &Workspace,
    runner: &Runner<'_>,
    install: bool,
    part: &Part,
    is_long: bool,
    mut environment: Environment,
) -> Result<()> {
    match part.work {
        Work::Seeds => workspace.run_seeds(SEEDS),
        Work::Fuzz => fuzz::run(workspace, install, &[]),
        Work::Console => succeed(console::script(workspace, "test:all")?.envs(environment)),
        Work::Package => {
            let (_, path) = environment.iter().find(|it| it.0 == "PATH").context("no fixtures")?;
            package::test(workspace, install, path)
        }
        Work::AgentCases => {
            let busybox = Apt::new(install).unpacked(&Cache::open()?, "busybox-static", false)?;
            workspace.run_guest_cases(&busybox, &environment)
        }
        Work::DocTests => succeed(&mut workspace.dev(&["test", "--workspace", "--doc", "--quiet"])),
        Work::Tests(tests) => {
            let selected = runner.list(tests)?;
            if selected.iter().any(|test| test.starts_with(release::TEST)) {
                let previous = release::previous(&workspace.root, &Cache::open()?)?;
                environment.extend(previous);
            }
            if selected.iter().any(|test| test.contains(" placement_api::")) {
                environment.push(schemathesis()?);
            }
            if selected.iter().any(|test| test.contains(crate::terraform::TEST)) {
                environment.extend(crate::terraform::prepare(&Cache::open()?)?);
            }
            if selected.iter().any(|test| test.contains(ceph::TEST)) {
                let packages = ceph::prepare(&Cache::open()?, &Apt::new(install))?;
                environment.push((ceph::VARIABLE.to_owned(), packages.into()));
            }
            if selected.iter().any(|test| test.contains(shares::TRAEFIK)) {
                let program =
                    crate::conda::program(&Cache::open()?, "traefik", "3.7.1", "traefik")?;
                environment.push(("BERTH_TRAEFIK".to_owned(), program.into()));
            }
            if selected
                .iter()
                .any(|test| test == seaweedfs::TEST || test.contains(" project_backups::"))
            {
                let program = seaweedfs::prepare(&Cache::open()?)?;
                environment.push((seaweedfs::VARIABLE.to_owned(), program.into()));
            }
            if matches!(tests, Tests::Listed(shares::ON_QEMU_10))
                && let Some(first) = crate::qemu::prepare_version_10(&Cache::open()?)?
            {
                // A template works only with the QEMU that built it.
                for (_, path) in environment.iter_mut().filter(|it| it.0 == "BERTH_TEMPLATES") {
                    path.push("/qemu-10");
                }
                for (_, path) in environment.iter_mut().filter(|(name, _)| name == "PATH") {
                    *path = std::env::join_paths(
                        [first.clone()].into_iter().chain(std::env::split_paths(path)),
                    )?;
                }
            }
            runner.run(tests, if is_long { "long" } else { "default" }, &environment)
        }
    }
}
