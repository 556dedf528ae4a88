//! `cargo xtask lint`: formatting, linters and type checkers. Every check runs, even after a failure.

use anyhow::Result;

use crate::cache::Cache;
use crate::cargo::{Profile, Workspace};
use crate::packages::Apt;
use crate::process::{command, succeed};
use crate::steps::Steps;
use crate::{console, python, tools};

const ADVICE: &str = "see its messages above";

pub fn run(install: bool) -> Result<()> {
    let (workspace, cache, mut steps) = (Workspace::find()?, Cache::open()?, Steps::new());
    Apt::new(install).ensure(&tools::to_lint())?;
    let outcome = steps.in_parallel(
        |steps| steps.step("clippy", ADVICE, || clippy(&workspace)),
        |steps| other_checks(steps, &workspace, &cache),
    );
    eprintln!("\n{}", steps.table());
    outcome.map(drop)
}

/// Checks every target, and `berth` again with the features of `cargo xtask up`.
fn clippy(workspace: &Workspace) -> Result<()> {
    let runs = [
        (Profile::Dev, &["--workspace", "--all-targets"][..]),
        (Profile::Minimal, &["--package=berth"]),
    ];
    runs.into_iter().try_for_each(|(profile, selection)| {
        let mut cargo = workspace.cargo(["clippy", "--quiet", "--keep-going"]);
        succeed(
            workspace
                .with_profile(&mut cargo, profile)
                .args(selection)
                .args(["--", "-D", "warnings"]),
        )
    })?;
    // The features of those runs would add the scheduler and the node to the client.
    let mut client =
        workspace.cargo(["clippy", "--quiet", "--package=berth-cli", "--", "-D", "warnings"]);
    succeed(client.env("CARGO_INCREMENTAL", "0"))
}

fn other_checks(steps: &mut Steps, workspace: &Workspace, cache: &Cache) -> Result<()> {
    let format = steps.step("format", "`cargo fmt --all` fixes it", || {
        succeed(&mut workspace.cargo(["fmt", "--all", "--check"]))
    });
    let ruff = steps.step("ruff", ADVICE, || {
        let mut ruff = command(python::RUFF.prepare(cache)?);
        succeed(ruff.args(["check", "--quiet", "--no-cache"]).current_dir(&workspace.root))
    });
    let mypy = steps.step("mypy", ADVICE, || {
        let mut mypy = command(python::MYPY.prepare(cache)?);
        mypy.args([
            "--strict",
            "--no-error-summary",
            "tests/bench",
            "tests/releases/check.py",
            "tests/releases/check_steps.py",
            "xtask/src/conda.py",
            "--cache-dir",
        ]);
        succeed(mypy.arg(workspace.target.join("mypy")).current_dir(&workspace.root))
    });
    let console =
        steps.step("tsc and eslint", ADVICE, || succeed(&mut console::script(workspace, "lint")?));
    format.and(ruff).and(mypy).and(console)
}
