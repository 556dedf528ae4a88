//! What is asked of Cargo: where the workspace and its target directory are, and to build, check and
//! test. The same Cargo that runs us is used, with the user's own settings.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::arguments::TestOptions;
use crate::process::{self, capture, succeed};
use crate::steps::say;

/// The one target of the guest agent. It is named even though it is the machine's own, because the
/// flags for static linking must not reach build scripts and procedural macros.
const GUEST_TARGET: &str = "x86_64-unknown-linux-gnu";
const GUEST_FLAGS: &str = "-C target-feature=+crt-static -C relocation-model=static";

/// The package with tests over processes and guests.
const GUEST_TESTS: &str = "berth-tests";
/// Of these at once, at most: each has a cell with a dozen processes and its guests.
const CELLS_MAX: usize = 4;

/// The tests that throw made-up bytes at parsers, as nextest selects them. Each takes its time on the
/// clock whatever else runs, so there are several to a processor.
const FUZZ_TESTS: &str = "binary(parsers) | test(/(^|::)parsers::/) | package(berth-fuzz)";
const FUZZ_TESTS_A_PROCESSOR: usize = 4;

/// What a first run of the tests writes, and one that builds on it.
const FRESH_GIB: u64 = 15;
const BUILT_GIB: u64 = 6;

pub struct Workspace {
    pub root: PathBuf,
    target: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    Dev,
    Release,
}

impl Workspace {
    pub fn find() -> Result<Workspace> {
        let mut cargo = process::command(program());
        cargo.args(["metadata", "--no-deps", "--format-version", "1"]);
        cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
        let answer: Value = serde_json::from_str(&capture(&mut cargo)?)
            .context("cargo metadata answered with something else than JSON")?;
        let path = |key: &str| {
            let text = answer.get(key).and_then(Value::as_str);
            text.map(PathBuf::from).with_context(|| format!("cargo metadata lacks {key}"))
        };
        Ok(Workspace { root: path("workspace_root")?, target: path("target_directory")? })
    }

    /// Says so when the disk is likely to fill up: what Cargo and the linker say then, hardly anybody
    /// takes for that.
    pub fn tell_of_little_room(&self) -> Result<()> {
        let built = self.target.join("debug/deps").is_dir();
        let needed = if built { BUILT_GIB } else { FRESH_GIB };
        let disk = rustix::fs::statvfs(&self.root).with_context(|| {
            format!("cannot ask how full the disk of {} is", self.root.display())
        })?;
        let free = (disk.f_bavail * disk.f_frsize) >> 30;
        if free < needed {
            say(&format!(
                "only {free} GiB are free where the sources are, and this takes up to {needed}: should \
                 something fail oddly, make room and try again"
            ));
        }
        Ok(())
    }

    /// Builds the static agent and returns the file.
    pub fn build_guest(&self) -> Result<PathBuf> {
        let theirs = env::var("RUSTFLAGS").unwrap_or_default();
        let mut cargo = self.cargo(["build", "--profile", "guest", "--target", GUEST_TARGET]);
        cargo.args(["--package", "berth-guest"]);
        cargo.env("RUSTFLAGS", format!("{theirs} {GUEST_FLAGS}").trim_start());
        succeed(cargo.env_remove("CARGO_ENCODED_RUSTFLAGS"))?;
        Ok(self.target.join(GUEST_TARGET).join("guest/berth-guest"))
    }

    /// Builds the binary and returns the file.
    pub fn build_berth(&self, profile: Profile) -> Result<PathBuf> {
        let (arguments, folder) = match profile {
            // With the tests that follow: alone, it would have dependencies of other features, and
            // each of them would be compiled twice.
            Profile::Dev => (&["build", "--workspace", "--bin=berth", "--tests"][..], "debug"),
            Profile::Release => (&["build", "--release", "--package=berth"][..], "release"),
        };
        succeed(&mut self.cargo(arguments))?;
        Ok(self.target.join(folder).join("berth"))
    }

    /// Runs many storms of the simulator, optimised; see `simulate/src/storm`.
    pub fn run_storms(&self, count: u32) -> Result<()> {
        let mut cargo = self.cargo(["run", "--release", "--package=berth-simulate"]);
        succeed(cargo.args(["--example=storms", "--", "1", &count.to_string()]))
    }

    /// Holds the agent to its promises in guests of its own; see `guest/examples/real_guest`.
    /// `busybox` is the unpacked package. Consoles and logs stay until the next time.
    pub fn run_guest_cases(
        &self,
        busybox: &Path,
        environment: &[(String, OsString)],
    ) -> Result<()> {
        let agent = self.build_guest()?;
        let mut cargo = self.cargo(["run", "--package=berth-guest", "--example=real_guest", "--"]);
        cargo.arg(agent).arg(busybox).arg(self.target.join("tmp/guest"));
        succeed(cargo.envs(environment.iter().map(|(name, value)| (name, value))))
    }

    pub fn check_format(&self) -> Result<()> {
        succeed(&mut self.cargo(["fmt", "--all", "--check"]))
    }

    pub fn check_lints(&self) -> Result<()> {
        let mut cargo = self.cargo(["clippy", "--workspace", "--all-targets"]);
        succeed(cargo.args(["--", "-D", "warnings"]))
    }

    /// Runs the tests, with nextest where it is installed. A run that fails does not keep the others
    /// from being made; the first failure is the answer.
    pub fn test(&self, options: &TestOptions, environment: &[(String, OsString)]) -> Result<()> {
        let mut outcome = Ok(());
        for arguments in test_runs(process::find("cargo-nextest").is_some(), options) {
            let mut cargo = self.cargo(arguments);
            cargo.envs(environment.iter().map(|(name, value)| (name, value)));
            outcome = outcome.and(succeed(&mut cargo));
        }
        outcome
    }

    /// Standard output of ours is for answers alone, so Cargo's goes elsewhere.
    fn cargo<I: IntoIterator<Item: AsRef<std::ffi::OsStr>>>(&self, arguments: I) -> Command {
        let mut cargo = process::command(program());
        cargo.args(arguments).current_dir(&self.root).stdout(Stdio::from(std::io::stderr()));
        cargo
    }
}

/// Builds the binary of another checkout, as it is locked there; returns the file.
pub fn build_elsewhere(source: &Path, target: &Path) -> Result<PathBuf> {
    let mut cargo = process::command(program());
    cargo.args(["build", "--locked", "--package=berth", "--target-dir"]).arg(target);
    succeed(cargo.current_dir(source).stdout(Stdio::from(std::io::stderr())))?;
    Ok(target.join("debug/berth"))
}

fn program() -> OsString {
    env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

/// The command lines that together run every test once. Those with cells have a run of their own: their
/// guests would hold up the threads of the others, some of which count on a second being enough.
fn test_runs(nextest: bool, options: &TestOptions) -> Vec<Vec<String>> {
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<String>>();
    if !nextest {
        let mut runs = vec![
            words(&format!("test --workspace --exclude {GUEST_TESTS} --no-fail-fast --")),
            words(&format!("test --package {GUEST_TESTS} --no-fail-fast -- --test-threads=1")),
        ];
        runs.iter_mut().for_each(|run| run.extend(options.filters.iter().cloned()));
        return runs;
    }
    let profile = if options.long { "long" } else { "default" };
    let run = words(&format!("nextest run --workspace --profile {profile}"));
    if !options.filters.is_empty() {
        return vec![[run, options.filters.clone()].concat()];
    }
    let selecting = |expression: String| [run.clone(), vec!["-E".to_owned(), expression]].concat();
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let mut fuzzing = selecting(FUZZ_TESTS.to_owned());
    fuzzing.push(format!("--test-threads={}", processors * FUZZ_TESTS_A_PROCESSOR));
    // One more than processors, for tests spend part of their time waiting: for leases, elections and silence.
    let mut others = selecting(format!("not ({FUZZ_TESTS} | package({GUEST_TESTS}))"));
    others.push(format!("--test-threads={}", processors + 1));
    let mut cells = selecting(format!("package({GUEST_TESTS})"));
    cells.push(format!("--test-threads={}", CELLS_MAX.min(processors + 1)));
    vec![
        // Nextest does not run the examples in documentation.
        words("test --workspace --doc --quiet"),
        fuzzing,
        others,
        cells,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(nextest: bool, long: bool, filters: &[&str]) -> Vec<String> {
        let filters = filters.iter().map(|filter| (*filter).to_owned()).collect();
        let runs = test_runs(nextest, &TestOptions { long, filters });
        runs.into_iter().map(|run| run.join(" ")).collect()
    }

    #[test]
    fn with_nextest_parsers_and_cells_have_runs_of_their_own_and_nothing_is_left_out() {
        let runs = check(true, false, &[]);
        let [documentation, parsers, others, cells] = &runs[..] else { panic!("{runs:?}") };
        let run = "nextest run --workspace --profile default -E";
        assert!(parsers.starts_with(&format!("{run} {FUZZ_TESTS} --test-threads=")), "{parsers}");
        let rest = format!("{run} not ({FUZZ_TESTS} | package(berth-tests)) --test-threads=");
        assert!(others.starts_with(&rest), "{others}");
        assert!(
            cells.starts_with(&format!("{run} package(berth-tests) --test-threads=")),
            "{cells}"
        );
        assert_eq!(documentation, "test --workspace --doc --quiet");
        assert_eq!(check(true, true, &["redis"]), ["nextest run --workspace --profile long redis"]);
    }

    #[test]
    fn without_nextest_guests_run_one_at_a_time() {
        assert_eq!(
            check(false, false, &["redis", "attach"]),
            [
                "test --workspace --exclude berth-tests --no-fail-fast -- redis attach",
                "test --package berth-tests --no-fail-fast -- --test-threads=1 redis attach"
            ]
        );
    }
}
