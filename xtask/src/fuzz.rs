//! `cargo xtask fuzz`: the parser tests under libFuzzer, through bolero; see `fuzz/src/guided.rs`.
//!
//! The instrumented build is in `target/fuzz`. Each parser has a directory in `target/fuzz/parsers`
//! with its corpus, which later runs extend, its log, and any input that made it fail.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cargo::{HOST_TARGET, Workspace};
use crate::packages::Apt;
use crate::process::{capture, command};
use crate::steps::print_progress;
use crate::tools;

/// The rustc flags that `cargo bolero` passes for libFuzzer without a sanitizer. They all work on
/// stable Rust. The last flag ignores unresolved symbols, so that test programs without the fuzz
/// harness still link; those programs lack libFuzzer and are never run.
const FLAGS: &str = "--cfg fuzzing --cfg fuzzing_libfuzzer -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares \
    -Clink-arg=-Wl,--unresolved-symbols=ignore-all";
/// Large packages without fuzz tests.
const NO_PARSERS: [&str; 7] = [
    "berth",
    "berth-api",
    "berth-cli-base",
    "berth-local-cell",
    "berth-simulate",
    "berth-tests",
    "xtask",
];
/// Default fuzzing time per parser, in seconds. `BERTH_FUZZ` overrides it.
const SECONDS: &str = "30";

/// A test program, and the directory that Cargo would run it in.
struct Program {
    name: String,
    file: PathBuf,
    package: PathBuf,
}

/// Fuzzes the parsers of `packages`, or of all packages if the list is empty.
pub fn run(workspace: &Workspace, install: bool, packages: &[String]) -> Result<()> {
    Apt::new(install).ensure(&tools::to_fuzz())?;
    let (mut parsers, mut failures) = (0, Vec::new());
    for program in build(workspace, packages)? {
        if !has_harness(&program.file)? {
            continue;
        }
        let list = capture(command(&program.file).arg("--list"))?;
        let tests = list.lines().filter_map(|line| line.strip_suffix(": test"));
        let is_parser = |test: &&str| {
            program.name == "parsers" || test.split("::").any(|module| module == "parsers")
        };
        for test in tests.filter(is_parser) {
            let package = program.package.file_name().unwrap_or_default().display();
            for target in 0.. {
                let name = format!("{package}.{}.{target}", test.replace("::", "."));
                let directory = workspace.target.join("fuzz/parsers").join(&name);
                let passed = fuzz(&program, test, target, &directory)?;
                if !passed {
                    failures.push(directory.join("log").display().to_string());
                }
                // The harness writes a dictionary for each parser that it fuzzes, so a missing
                // dictionary means that the test has no parser with this index.
                if !directory.join("dictionary").exists() {
                    if passed {
                        fs::remove_dir_all(&directory)?;
                    }
                    break;
                }
                parsers += 1;
                print_progress(&format!("{name}: {}", if passed { "passed" } else { "FAILED" }));
            }
        }
    }
    ensure!(failures.is_empty(), "fuzzing failed; see\n{}", failures.join("\n"));
    ensure!(parsers > 0, "these packages have no fuzz tests");
    print_progress(&format!("{parsers} parsers passed"));
    Ok(())
}

fn build(workspace: &Workspace, packages: &[String]) -> Result<Vec<Program>> {
    // With an explicit `--target`, the fuzzing `RUSTFLAGS` do not apply to build scripts and
    // procedural macros.
    let mut cargo = workspace.cargo(["test", "--tests", "--no-run", "--target", HOST_TARGET]);
    cargo.args(["--message-format=json-render-diagnostics", "--target-dir"]);
    cargo.arg(workspace.target.join("fuzz"));
    if packages.is_empty() {
        cargo.arg("--workspace").args(NO_PARSERS.map(|package| format!("--exclude={package}")));
    }
    cargo.args(packages.iter().map(|package| format!("--package={package}")));
    cargo
        .env("RUSTFLAGS", FLAGS)
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .env("CARGO_INCREMENTAL", "0");
    let messages = capture(cargo.stdout(Stdio::piped()))?;
    let program = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        message["profile"]["test"].as_bool().filter(|is_test| *is_test)?;
        Some(Program {
            name: message["target"]["name"].as_str()?.to_owned(),
            file: message["executable"].as_str()?.into(),
            package: Path::new(message["manifest_path"].as_str()?).parent()?.to_owned(),
        })
    };
    Ok(messages.lines().filter_map(program).collect())
}

fn has_harness(program: &Path) -> Result<bool> {
    let bytes = fs::read(program).with_context(|| format!("cannot read {}", program.display()))?;
    Ok(String::from_utf8_lossy(&bytes).contains("BERTH_FUZZ_TARGET"))
}

/// Fuzzes the parser with index `target` in `test`. Returns whether the test passed.
fn fuzz(program: &Program, test: &str, target: u32, directory: &Path) -> Result<bool> {
    fs::create_dir_all(directory)?;
    let _ = fs::remove_file(directory.join("dictionary"));
    let seconds = std::env::var("BERTH_FUZZ").unwrap_or_else(|_| SECONDS.to_owned());
    let at = directory.display();
    let arguments = format!(
        "{at}/corpus -dict={at}/dictionary -artifact_prefix={at}/ -timeout=30 \
         -max_total_time={seconds}"
    );
    let log = File::create(directory.join("log"))?;
    let mut run = command(&program.file);
    run.args(["--exact", test, "--nocapture"]).current_dir(&program.package);
    run.env("BOLERO_LIBFUZZER_ARGS", arguments).env("BERTH_FUZZ_DIRECTORY", directory);
    run.env("BERTH_FUZZ_TARGET", target.to_string()).stdout(log.try_clone()?).stderr(log);
    Ok(run.status().with_context(|| format!("cannot run {}", program.file.display()))?.success())
}
