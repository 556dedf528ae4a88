//! The command line of `cargo xtask`. It is parsed by hand, because an argument parser would be the
//! largest dependency to compile.
//!
//! Unknown options are errors, except after `up`, the benchmarks, `suites` and `release-check`, which pass them on.

use std::ffi::OsString;

use anyhow::{Context, Result, bail};

use crate::cargo::Workspace;
use crate::test::shares::{self, SHARES};

pub const USAGE: &str = "\
Build, test and package berth.

usage: cargo xtask COMMAND [--no-install] ...

commands:
  up [--release] [ARGUMENTS]
                           install missing packages, build, and run `berth up ARGUMENTS` with a
                           busybox image; --release builds the optimised binary, with benchmarks
  lint                     check formatting, and run Clippy, ruff, mypy, tsc and eslint
  test                     run the tests without guests, the console's tests, and one story with
                           real guests for each feature
  test FILTERS             run the tests whose names contain one of FILTERS
  test --quick             run the tests that need no root, browser, guest or installed package
  test --full              run every test
  test --share N           run share N, 1 to 13, of what --full adds; `commit` chooses one from the
                           hash of HEAD
  test --long [FILTERS]    run every test with higher counts and durations; takes hours, in the
                           parts listed below
  test --part PART         run one part of --long; can be repeated
  shares [--since COMMIT] [--run [--minutes N]]
                           list the shares, first those that the changes since COMMIT touch; --run
                           runs as many as fit in N minutes, and at least one
  fuzz [PACKAGE...]        fuzz the parsers with coverage feedback, each for BERTH_FUZZ seconds
                           (default 30)
  bench [PART...]          build for release and compare berth with Docker Engine, Nomad and plain
                           QEMU; needs root. See `bench --help` for the parts and options
  bench-etcd [ARGUMENTS]   build for release and compare writes with etcd, which is unpacked into
                           the cache; ARGUMENTS go to `berth bench etcd`, such as --json
  suites [NAME...] [--host tcp://...] [--registry HOST:PORT]
                           run the public suites for Docker's API, the Docker clients, Ansible and
                           Testcontainers against a running endpoint; this removes the endpoint's
                           containers. See `suites --help` for more options
  suites openapi [STEP...] generate clients for /v1 and run them, on cells that it starts itself
  suites --data DIR        run the external data sets in DIR (tests/suites/README.md)
  package [--dev]          build the Debian package and the tarball, and print their paths; --dev
                           packages the slower development build, in a third of the time
  lab [--dev] [--ceph]     install the package on a Debian 13 VM with systemd, NFS, a watchdog and
                           nested KVM, and test it there; --ceph uses CephFS instead; needs root
  release-check [CHECK...] run every check of a release, or continue, and publish the results;
                           takes hours. See `release-check --help`
  images                   build the images busybox, hello-world, debian, redis, nginx, postgres,
                           python, openjdk and fio, and print their directory
  assets [--refresh]       prepare the guest kernel and initramfs, and print their directory;
                           --refresh checks for a newer kernel package
  env                      prepare the test fixtures, and print their variables for a shell to eval

options:
  --no-install             list missing packages instead of installing them. Packages that are only
                           unpacked into the cache are still downloaded.

environment:
  BERTH_CACHE              cache directory; default $XDG_CACHE_HOME/berth or ~/.cache/berth
  CARGO_TARGET_DIR         Cargo's target directory
  BERTH_ACCELERATOR        accelerator for guests in the node's tests: kvm or tcg; default tcg
";

#[derive(Debug, PartialEq, Eq)]
pub enum Command {
    Help,
    Up { install: bool, release: bool, arguments: Vec<OsString> },
    Test { install: bool, options: TestOptions },
    Lint { install: bool },
    Shares { install: bool, options: ShareOptions },
    Fuzz { install: bool, packages: Vec<String> },
    Bench { install: bool, arguments: Vec<OsString> },
    BenchEtcd { install: bool, arguments: Vec<OsString> },
    Suites { install: bool, arguments: Vec<OsString> },
    ReleaseCheck { arguments: Vec<OsString> },
    Env { install: bool },
    Assets { install: bool, refresh: bool },
    Images { install: bool },
    Package { install: bool, dev: bool },
    Lab { install: bool, dev: bool, ceph: bool },
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ShareOptions {
    pub run: bool,
    pub since: Option<String>,
    /// The time budget. It is negative if the caller has already overrun its own.
    pub minutes: Option<i32>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct TestOptions {
    pub length: Length,
    /// The names of the parts of `cargo xtask test --long` to run. Empty means all parts.
    pub parts: Vec<String>,
    /// Substrings of the test names to run. Empty means all tests.
    pub filters: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Length {
    /// Only the tests that need no root and no installed package.
    Quick,
    #[default]
    Ordinary,
    /// Every test.
    Full,
    /// One shard of the tests that `Full` adds to `Ordinary`, numbered from 1.
    Share(usize),
    /// Every test, with more iterations and longer durations than in `Full`.
    Long,
}

impl Command {
    pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Command> {
        let mut arguments = arguments.into_iter();
        let Some(name) = arguments.next() else { return Ok(Command::Help) };
        let rest: Vec<OsString> = arguments.collect();
        match name.to_str() {
            Some("help" | "--help" | "-h") => Ok(Command::Help),
            Some("up") => {
                let (release, rest): (Vec<_>, _) =
                    rest.into_iter().partition(|argument| argument == "--release");
                let (install, arguments) = split_install_flag(rest);
                Ok(Command::Up { install, release: !release.is_empty(), arguments })
            }
            Some("bench") => {
                let (install, arguments) = split_install_flag(rest);
                Ok(Command::Bench { install, arguments })
            }
            Some("bench-etcd") => {
                let (install, arguments) = split_install_flag(rest);
                Ok(Command::BenchEtcd { install, arguments })
            }
            Some("suites") => {
                let (install, arguments) = split_install_flag(rest);
                Ok(Command::Suites { install, arguments })
            }
            Some("release-check") => Ok(Command::ReleaseCheck { arguments: rest }),
            Some("test") => test(rest),
            Some("lint") => flags(rest, &[NO_INSTALL]).map(|on| Command::Lint { install: !on[0] }),
            Some("shares") => share_options(rest),
            Some("fuzz") => {
                let (install, names) = split_install_flag(rest);
                let packages = names.iter().map(|name| name.display().to_string()).collect();
                Ok(Command::Fuzz { install, packages })
            }
            Some("images") => {
                flags(rest, &[NO_INSTALL]).map(|on| Command::Images { install: !on[0] })
            }
            Some("package") => flags(rest, &[NO_INSTALL, "--dev"])
                .map(|on| Command::Package { install: !on[0], dev: on[1] }),
            Some("lab") => flags(rest, &[NO_INSTALL, "--dev", "--ceph"]).map(|on| Command::Lab {
                install: !on[0],
                dev: on[1],
                ceph: on[2],
            }),
            Some("env") => flags(rest, &[NO_INSTALL]).map(|on| Command::Env { install: !on[0] }),
            Some("assets") => flags(rest, &[NO_INSTALL, "--refresh"])
                .map(|on| Command::Assets { install: !on[0], refresh: on[1] }),
            _ => bail!("unknown command {}; `cargo xtask help` lists them", name.display()),
        }
    }
}

const NO_INSTALL: &str = "--no-install";

/// Strips a leading `--no-install`. Returns whether to install missing packages, and the arguments
/// to pass on to the child program.
fn split_install_flag(mut rest: Vec<OsString>) -> (bool, Vec<OsString>) {
    let install = rest.first().is_none_or(|first| first != NO_INSTALL);
    if !install {
        rest.remove(0);
    }
    (install, rest)
}

fn test(rest: Vec<OsString>) -> Result<Command> {
    let mut install = true;
    let mut options = TestOptions::default();
    let mut lengths = Vec::new();
    let mut rest = rest.into_iter().map(|argument| argument.into_string().ok());
    while let Some(argument) = rest.next() {
        let argument = argument.context("test names must be valid UTF-8")?;
        match argument.as_str() {
            NO_INSTALL => install = false,
            "--quick" => lengths.push(Length::Quick),
            "--full" => lengths.push(Length::Full),
            "--share" => lengths.push(Length::Share(share(rest.next().flatten().as_deref())?)),
            "--long" => lengths.push(Length::Long),
            "--part" => {
                let name = rest.next().flatten();
                let name = name.context("--part needs a name; `cargo xtask help` lists them")?;
                options.parts.push(name);
                lengths.push(Length::Long);
            }
            option if option.starts_with('-') => bail!("test: unknown option {option}"),
            _ => options.filters.push(argument),
        }
    }
    lengths.dedup();
    options.length = match lengths[..] {
        [] => Length::Ordinary,
        [length] => length,
        _ => bail!("test: give only one of --quick, --full, --share and --long or --part"),
    };
    let is_subset =
        matches!(options.length, Length::Quick | Length::Share(_)) || !options.parts.is_empty();
    if is_subset && !options.filters.is_empty() {
        bail!("test: filters cannot be combined with --quick, --share or --part");
    }
    Ok(Command::Test { install, options })
}

fn share_options(rest: Vec<OsString>) -> Result<Command> {
    let (mut install, mut options) = (true, ShareOptions::default());
    let mut rest = rest.into_iter().map(|argument| argument.display().to_string());
    while let Some(argument) = rest.next() {
        match argument.as_str() {
            NO_INSTALL => install = false,
            "--run" => options.run = true,
            "--since" => options.since = Some(rest.next().context("--since needs a commit")?),
            "--minutes" => {
                let minutes = rest.next().and_then(|text| text.parse().ok());
                options.minutes = Some(minutes.context("--minutes needs a whole number")?);
            }
            _ => bail!("shares: unknown argument {argument}"),
        }
    }
    if options.minutes.is_some() && !options.run {
        bail!("shares: --minutes needs --run");
    }
    Ok(Command::Shares { install, options })
}

fn share(argument: Option<&str>) -> Result<usize> {
    if argument == Some("commit") {
        return shares::of_head(&Workspace::find()?);
    }
    let number = argument.and_then(|text| text.parse().ok());
    let number = number.filter(|number| (1..=SHARES.len()).contains(number));
    number
        .with_context(|| format!("--share needs a number from 1 to {}, or `commit`", SHARES.len()))
}

/// Returns, for each flag in `known`, whether it was given. Any other argument is an error.
fn flags(rest: Vec<OsString>, known: &[&str]) -> Result<Vec<bool>> {
    let mut on = vec![false; known.len()];
    for argument in rest {
        match known.iter().position(|known| argument == **known) {
            Some(at) => on[at] = true,
            None => bail!("unknown argument {}", argument.display()),
        }
    }
    Ok(on)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Command> {
        Command::parse(line.split_whitespace().map(OsString::from))
    }

    #[test]
    fn arguments_after_up_are_passed_to_berth_up() {
        let arguments = vec!["--hosts".into(), "3".into(), "--no-install".into()];
        assert_eq!(
            parse("up --hosts 3 --no-install").unwrap(),
            Command::Up { install: true, release: false, arguments }
        );
        assert_eq!(
            parse("up --release --no-install --hosts").unwrap(),
            Command::Up { install: false, release: true, arguments: vec!["--hosts".into()] }
        );
    }

    #[test]
    fn test_command_accepts_filters_and_options_in_any_order() {
        let filters = vec!["redis".into(), "attach".into()];
        let options = TestOptions { length: Length::Long, parts: vec![], filters };
        assert_eq!(
            parse("test redis --long attach --no-install").unwrap(),
            Command::Test { install: false, options }
        );
    }

    #[test]
    fn part_option_implies_long_run_and_conflicts_with_quick_and_filters() {
        let options =
            TestOptions { length: Length::Long, parts: vec!["api".into()], filters: vec![] };
        assert_eq!(parse("test --part api").unwrap(), Command::Test { install: true, options });
        for invalid in
            ["--part", "--part api redis", "--part api --quick", "--quick --long", "--quick a"]
        {
            assert!(parse(&format!("test {invalid}")).is_err(), "{invalid}");
        }
    }

    #[test]
    fn share_option_must_be_in_range_and_conflicts_with_full_and_filters() {
        let options = TestOptions { length: Length::Share(5), ..TestOptions::default() };
        assert_eq!(parse("test --share 5").unwrap(), Command::Test { install: true, options });
        for invalid in ["", "0", "14", "one", "1 --share 2", "1 --full", "1 redis"] {
            assert!(parse(&format!("test --share {invalid}")).is_err(), "{invalid}");
        }
    }

    #[test]
    fn error_names_unknown_option_or_command() {
        assert!(parse("test --fast").unwrap_err().to_string().contains("--fast"));
        assert!(parse("images busybox").unwrap_err().to_string().contains("busybox"));
        assert!(parse("tset").unwrap_err().to_string().contains("tset"));
    }

    #[test]
    fn missing_command_prints_usage() {
        assert_eq!(parse("").unwrap(), Command::Help);
    }
}
