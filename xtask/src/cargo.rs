//! Runs Cargo to locate the workspace and its target directory, and to build, check and test. It
//! uses the Cargo that started xtask, with the user's settings.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::process::{self, capture, succeed};
use crate::steps::print_progress;

/// The target triple for the guest agent and for fuzzing. An explicit `--target` keeps their
/// `RUSTFLAGS` from applying to build scripts and procedural macros.
pub const HOST_TARGET: &str = "x86_64-unknown-linux-gnu";
const GUEST_FLAGS: &str = "-C target-feature=+crt-static -C relocation-model=static";

/// Cargo features that dev-dependencies turn on. Every development build enables them explicitly,
/// so that `cargo xtask up` and `cargo xtask test` share compiled crates. The test
/// `xtask_up_and_xtask_test_build_dependencies_with_same_features` checks the list.
const DEV_FEATURES: &str = "tokio/test-util,serde_json/unbounded_depth,berth-wire/planted,\
    berth-node/testing,berth-scheduler/testing";

/// Disk space in GiB that a test run needs: from scratch, and with an existing build.
const FRESH_GIB: u64 = 12;
const BUILT_GIB: u64 = 6;

pub struct Workspace {
    pub root: PathBuf,
    pub target: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Like [`Profile::Dev`], but without the benchmarks and simulators.
    Minimal,
    /// The profile for tests: partly optimised, with the system allocator.
    Dev,
    /// Fully optimised, for packages and benchmarks.
    Release,
}

impl Profile {
    fn flags(self) -> Vec<String> {
        let features = match self {
            Profile::Minimal => DEV_FEATURES.to_owned(),
            Profile::Dev => format!("{DEV_FEATURES},berth/bench"),
            Profile::Release => return vec!["--release".to_owned()],
        };
        vec!["--no-default-features".to_owned(), format!("--features={features}")]
    }
}

impl Workspace {
    pub fn find() -> Result<Workspace> {
        let mut cargo = process::command(program());
        cargo.args(["metadata", "--no-deps", "--format-version", "1"]);
        cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
        let metadata: Value = serde_json::from_str(&capture(&mut cargo)?)
            .context("cargo metadata printed invalid JSON")?;
        let path = |key: &str| {
            let text = metadata.get(key).and_then(Value::as_str);
            text.map(PathBuf::from).with_context(|| format!("cargo metadata lacks {key}"))
        };
        Ok(Workspace { root: path("workspace_root")?, target: path("target_directory")? })
    }

    /// Warns if the disk is likely to fill up, because the resulting errors of Cargo and the linker
    /// are hard to recognize.
    pub fn warn_if_low_disk_space(&self) -> Result<()> {
        let built = self.target.join("debug/deps").is_dir();
        let needed = if built { BUILT_GIB } else { FRESH_GIB };
        let disk = rustix::fs::statvfs(&self.root)
            .with_context(|| format!("cannot get the free space of {}", self.root.display()))?;
        let free = (disk.f_bavail * disk.f_frsize) >> 30;
        if free < needed {
            print_progress(&format!(
                "only {free} GiB are free on the disk with the sources, and this needs up to \
                 {needed} GiB; if a step fails unexpectedly, free some space and try again"
            ));
        }
        Ok(())
    }

    /// Builds the statically linked guest agent and returns its path.
    pub fn build_guest(&self) -> Result<PathBuf> {
        let user_flags = env::var("RUSTFLAGS").unwrap_or_default();
        let mut cargo = self.cargo(["build", "--profile", "guest", "--target", HOST_TARGET]);
        // Pass `--quiet`, so that this build's output does not interleave with that of the main
        // build, which runs in parallel.
        cargo.args(["--package", "berth-guest", "--quiet"]);
        cargo.env("RUSTFLAGS", format!("{user_flags} {GUEST_FLAGS}").trim_start());
        succeed(cargo.env_remove("CARGO_ENCODED_RUSTFLAGS"))?;
        Ok(self.target.join(HOST_TARGET).join("guest/berth-guest"))
    }

    /// Builds the `berth` binary and returns its path.
    pub fn build_berth(&self, profile: Profile) -> Result<PathBuf> {
        match profile {
            // A release build embeds the guest agent. Supply a prebuilt agent, or berth's build
            // script would build it a second time.
            Profile::Release => self.build_berth_with_agent(profile),
            Profile::Minimal | Profile::Dev => {
                self.finish_berth(self.cargo(["build", "--package=berth"]), profile)
            }
        }
    }

    /// Like [`Workspace::build_berth`], but embeds the guest agent in every profile.
    pub fn build_berth_with_agent(&self, profile: Profile) -> Result<PathBuf> {
        let mut cargo = self.cargo(["build", "--package=berth"]);
        // The feature gives this build its own artifacts, so that the binary without an agent stays fresh.
        cargo.env("BERTH_AGENT", self.build_guest()?).arg("--features=berth/agent");
        self.finish_berth(cargo, profile)
    }

    fn finish_berth(&self, mut cargo: Command, profile: Profile) -> Result<PathBuf> {
        succeed(self.with_profile(&mut cargo, profile))?;
        let folder = if profile == Profile::Release { "release" } else { "debug" };
        Ok(self.target.join(folder).join("berth"))
    }

    /// Builds the binary, the tests and the `serve` example, which a test runs. Returns the
    /// binary's path.
    pub fn build_tests(&self) -> Result<PathBuf> {
        let targets = ["--workspace", "--bin=berth", "--tests", "--example=serve"];
        succeed(self.dev(&["build"]).args(targets))?;
        Ok(self.target.join("debug/berth"))
    }

    /// Builds an example from any crate of the workspace and returns its path.
    pub fn build_example(&self, name: &str) -> Result<PathBuf> {
        succeed(self.dev(&["build"]).args(["--workspace", "--example", name]))?;
        Ok(self.target.join("debug/examples").join(name))
    }

    /// Runs the simulator, fully optimised, with each random seed from 1 to `count`; see
    /// `simulate/src/simulation`.
    pub fn run_seeds(&self, count: u32) -> Result<()> {
        let mut cargo = self.cargo(["run", "--release", "--package=berth-simulate"]);
        succeed(cargo.args(["--example=seeds", "--", "1", &count.to_string()]))
    }

    /// Tests the guest agent in real VMs; see `guest/examples/real_guest`. `busybox` is the
    /// unpacked package. Console output and logs are kept until the next run.
    pub fn run_guest_cases(
        &self,
        busybox: &Path,
        environment: &[(String, OsString)],
    ) -> Result<()> {
        let agent = self.build_guest()?;
        let mut cases = process::command(self.build_example("real_guest")?);
        cases.arg(agent).arg(busybox).arg(self.target.join("tmp/guest")).current_dir(&self.root);
        succeed(cases.envs(environment.iter().map(|(name, value)| (name, value))))
    }

    /// Adds a profile's flags and variables to a command of Cargo or nextest.
    pub fn with_profile<'a>(&self, cargo: &'a mut Command, profile: Profile) -> &'a mut Command {
        if profile != Profile::Release {
            cargo.env("RUSTC_WORKSPACE_WRAPPER", self.root.join("xtask/rustc-wrapper"));
            // Incremental compilation slows the first build down, and triples its size.
            cargo.env("CARGO_INCREMENTAL", env::var_os("CARGO_INCREMENTAL").unwrap_or("0".into()));
        }
        cargo.args(profile.flags())
    }

    /// Returns a Cargo subcommand with the features of the development build. The caller selects
    /// the packages, which must include `berth`.
    pub fn dev(&self, subcommand: &[&str]) -> Command {
        let mut cargo = self.cargo(subcommand);
        self.with_profile(&mut cargo, Profile::Dev);
        cargo
    }

    /// Returns a Cargo command whose stdout is redirected to stderr, because xtask's stdout is
    /// reserved for results.
    pub fn cargo<I: IntoIterator<Item: AsRef<std::ffi::OsStr>>>(&self, arguments: I) -> Command {
        let mut cargo = process::command(program());
        cargo.args(arguments).current_dir(&self.root).stdout(Stdio::from(std::io::stderr()));
        cargo
    }
}

/// Builds the binary of another checkout with that checkout's lock file, and returns its path. To
/// save time, the binary is unoptimised and has no guest agent.
pub fn build_checkout(source: &Path, target: &Path) -> Result<PathBuf> {
    let mut cargo = process::command(program());
    cargo.args(["build", "--locked", "--package=berth", "--no-default-features", "--target-dir"]);
    cargo.arg(target).env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env("CARGO_INCREMENTAL", "0");
    succeed(cargo.current_dir(source).stdout(Stdio::from(std::io::stderr())))?;
    Ok(target.join("debug/berth"))
}

/// Builds the guest assets of another checkout with its own `xtask`, and returns their directory.
pub fn build_checkout_assets(source: &Path, target: &Path) -> Result<PathBuf> {
    let mut cargo = process::command(program());
    cargo.args(["xtask", "assets", "--no-install"]).env("CARGO_TARGET_DIR", target);
    Ok(capture(cargo.current_dir(source))?.trim().into())
}

fn program() -> OsString {
    env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Each package that Cargo would compile, with its features.
    fn packages(profile: Profile, selection: &[&str]) -> BTreeSet<String> {
        let mut cargo = process::command(program());
        cargo.args(["tree", "--prefix=none", "--format={p} [{f}]"]).args(profile.flags());
        let tree = capture(cargo.args(selection).current_dir(Workspace::find().unwrap().root));
        tree.unwrap().lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    }

    #[test]
    fn xtask_up_and_xtask_test_build_dependencies_with_same_features() {
        let up = packages(Profile::Minimal, &["--package=berth", "--edges=normal,build"]);
        let test = packages(Profile::Dev, &["--workspace", "--edges=normal,build,dev"]);
        let twice: Vec<&String> = up.difference(&test).collect();
        assert!(matches!(twice[..], [binary] if binary.starts_with("berth v")), "{twice:?}");
        let has_simulator = |packages: &BTreeSet<String>| {
            packages.iter().any(|package| package.starts_with("berth-simulate "))
        };
        assert!(has_simulator(&test) && !has_simulator(&up));
    }
}
