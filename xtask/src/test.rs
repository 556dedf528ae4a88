//! `cargo xtask test`: everything that must pass, real guests included, in one command.
//!
//! The tests that start processes and guests learn by environment variables where things are:
//! `BERTH_BIN` the binary, `BERTH_ASSETS` kernel and initramfs, `BERTH_IMAGES` the directory of image
//! archives, `PROMETHEUS`, `PROMTOOL`, `DOCKER_REGISTRY`, `DOCKER_COMPOSE` (the plugin) and `SCHEMATHESIS`
//! these programs, `NFS_GANESHA` the directories of an NFS server's packages, `PATH` with a docker command
//! line, `BERTH_FUZZ` for how many seconds made-up bytes are thrown at each parser, `BERTH_LONG=1` with
//! `--long`, and for the test that needs it then `BERTH_PREVIOUS`, the binary of the previous release.
//! `BERTH_ACCELERATOR=tcg` is set where the processor cannot virtualise, unless the user has set another.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;

use crate::arguments::TestOptions;
use crate::assets;
use crate::cache::Cache;
use crate::cargo::{Profile, Workspace};
use crate::compose;
use crate::images;
use crate::packages::{self, Apt};
use crate::process::search_path;
use crate::release;
use crate::schemathesis;
use crate::steps::{Steps, say};
use crate::tools;

/// Of the simulator, in a whole run with `--long`; the ordinary one has as many as fit into half a minute.
const STORMS: u32 = 10_000;
/// What `berth up` takes in place of `--accelerator`.
const ACCELERATOR: &str = "BERTH_ACCELERATOR";

pub fn test(install: bool, options: &TestOptions) -> Result<()> {
    let mut steps = Steps::new();
    let outcome = all(&mut steps, install, options);
    eprintln!("\n{}", steps.table());
    if outcome.is_ok() {
        say("everything passed");
    }
    outcome
}

/// Prints what [`test`] would set, for running single tests by hand.
pub fn print_environment(install: bool) -> Result<()> {
    let mut steps = Steps::new();
    let workspace = Workspace::find()?;
    let mut environment = surroundings(&mut steps, &workspace, install)?;
    environment.push(berth(&mut steps, &workspace)?);
    for (name, value) in environment {
        println!("export {name}='{}'", value.to_string_lossy().replace('\'', r"'\''"));
    }
    Ok(())
}

fn all(steps: &mut Steps, install: bool, options: &TestOptions) -> Result<()> {
    let workspace = Workspace::find()?;
    workspace.tell_of_little_room()?;
    steps.step("format", "`cargo fmt --all` mends it", || workspace.check_format())?;
    let mut environment = surroundings(steps, &workspace, install)?;
    let seconds = if options.long { "60" } else { "10" };
    environment.push(("BERTH_FUZZ".to_owned(), seconds.into()));
    if options.long {
        environment.push(("BERTH_LONG".to_owned(), "1".into()));
    }
    if release::is_needed(options) {
        let advice = "it is built from this repository's history";
        let previous = steps.step("previous release", advice, || {
            release::previous(&workspace.root, &Cache::open()?)
        })?;
        environment.push(("BERTH_PREVIOUS".to_owned(), previous));
    }
    steps.step("lints", "see the messages above", || workspace.check_lints())?;
    environment.push(berth(steps, &workspace)?);
    if options.long && options.filters.is_empty() {
        steps.step("guest cases", "guest/README.md says how to run a failed one alone", || {
            let busybox = Apt::new(install).unpacked(&Cache::open()?, "busybox-static", false)?;
            workspace.run_guest_cases(&busybox, &environment)
        })?;
        steps.step("storms", "the last line names the seed that failed", || {
            workspace.run_storms(STORMS)
        })?;
    }
    steps.step("tests", "`cargo xtask test NAME` runs a failed one alone", || {
        workspace.test(options, &environment)
    })
}

/// All that tests need beside the code that they test.
fn surroundings(
    steps: &mut Steps,
    workspace: &Workspace,
    install: bool,
) -> Result<Vec<(String, OsString)>> {
    let apt = Apt::new(install);
    let cache = Cache::open()?;
    steps.step("programs", "install what is named below and try again", || {
        apt.ensure(&tools::to_test())
    })?;
    let borrowed = steps.step("borrowed programs", "Debian's archive must be reachable", || {
        Borrowed::prepare(&cache, &apt)
    })?;
    let schemathesis =
        steps.step("schemathesis", "the Python index must be reachable the first time", || {
            schemathesis::prepare(&cache)
        })?;
    let compose =
        steps.step("compose", "Debian's archive must be reachable the first time", || {
            compose::prepare(&cache)
        })?;
    let assets = assets::prepare(steps, workspace, &cache, &apt, false)?;
    let images =
        steps.step("images", "Debian's archive must be reachable the first time", || {
            images::prepare(&cache, &apt)
        })?;
    let mut environment = vec![
        ("BERTH_ASSETS".to_owned(), assets.into()),
        ("BERTH_IMAGES".to_owned(), images.into()),
        ("PROMETHEUS".to_owned(), borrowed.prometheus.into()),
        ("PROMTOOL".to_owned(), borrowed.promtool.into()),
        ("DOCKER_REGISTRY".to_owned(), borrowed.registry.into()),
        ("DOCKER_COMPOSE".to_owned(), compose.into()),
        ("NFS_GANESHA".to_owned(), borrowed.nfs_server),
        ("SCHEMATHESIS".to_owned(), schemathesis.into()),
        ("PATH".to_owned(), borrowed.path),
    ];
    let processor = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if std::env::var_os(ACCELERATOR).is_none() && !can_virtualise(&processor) {
        // Else each host of each cell would wait for a guest under KVM to hang.
        environment.push((ACCELERATOR.to_owned(), "tcg".into()));
    }
    Ok(environment)
}

/// Whether Intel's or AMD's flag for that is among those of `/proc/cpuinfo`.
fn can_virtualise(processor: &str) -> bool {
    processor.split_whitespace().any(|word| ["vmx", "svm"].contains(&word))
}

fn berth(steps: &mut Steps, workspace: &Workspace) -> Result<(String, OsString)> {
    let berth = steps
        .step("berth", "see Cargo's messages above", || workspace.build_berth(Profile::Dev))?;
    Ok(("BERTH_BIN".to_owned(), berth.into()))
}

/// Programs that only tests call. Their Debian packages would start services, so where the machine
/// does not have them already they are unpacked into the cache and not installed.
struct Borrowed {
    prometheus: PathBuf,
    promtool: PathBuf,
    registry: PathBuf,
    /// Directories, as in `PATH`.
    nfs_server: OsString,
    path: OsString,
}

impl Borrowed {
    fn prepare(cache: &Cache, apt: &Apt) -> Result<Borrowed> {
        let borrow = |program, package| apt.borrow(cache, program, package);
        let prometheus = borrow("prometheus", "prometheus")?;
        let promtool = borrow("promtool", "prometheus")?;
        let registry = borrow("docker-registry", "docker-registry")?;
        let docker = apt.docker(cache)?;
        let mut folders: Vec<PathBuf> = std::env::split_paths(&search_path()).collect();
        folders.extend(docker.parent().map(PathBuf::from));
        let mut seen = BTreeSet::new();
        folders.retain(|folder| seen.insert(folder.clone()));
        let path = std::env::join_paths(folders)?;
        let nfs_server = nfs_server(cache, apt)?;
        Ok(Borrowed { prometheus, promtool, registry, nfs_server, path })
    }
}

/// Unpacked packages: that of the server first, then what lets it serve directories, then libraries that a
/// machine need not have.
fn nfs_server(cache: &Cache, apt: &Apt) -> Result<OsString> {
    let server = "nfs-ganesha";
    let mut names = vec![server.to_owned(), format!("{server}-vfs")];
    for library in ["libdbus-", "libnfsidmap", "libntirpc", "liburcu", "libwbclient"] {
        names.push(apt.with_fresh_lists(|| packages::dependency_of(server, library))?);
    }
    let unpacked = names.iter().map(|name| apt.unpacked(cache, name, false));
    Ok(std::env::join_paths(unpacked.collect::<Result<Vec<_>>>()?)?)
}
