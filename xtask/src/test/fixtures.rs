//! Prepares the fixtures for tests with guests, and the environment variables that point to them.
//!
//! | variable | value |
//! |---|---|
//! | `BERTH_ASSETS` | the directory of kernel and initramfs |
//! | `BERTH_IMAGES` | the directory of image archives |
//! | `PROMETHEUS`, `PROMTOOL`, `DOCKER_REGISTRY`, `DOCKER_COMPOSE` | the paths of these programs |
//! | `BERTH_SUITES_CACHE` | the directory for the client generators |
//! | `NFS_GANESHA` | the directories of an NFS server's packages |
//! | `PATH` | a search path with a `docker` client |
//! | `BERTH_ACCELERATOR` | `tcg` if the CPU lacks virtualisation support, unless the user has set it |

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;

use super::Environment;
use crate::assets;
use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::compose;
use crate::images::{self, ImageSet};
use crate::packages::{self, Apt};
use crate::process::search_path;
use crate::steps::Steps;

/// The environment variable equivalent of `berth up --accelerator`.
const ACCELERATOR: &str = "BERTH_ACCELERATOR";

/// Fetches or builds everything that tests with guests need, and returns the environment variables
/// that point to it. The programs of [`crate::tools::to_test`] must be installed.
pub fn prepare(
    steps: &mut Steps,
    workspace: &Workspace,
    install: bool,
    set: ImageSet,
) -> Result<Environment> {
    let apt = Apt::new(install);
    let cache = Cache::open()?;
    let programs = steps.step("borrowed programs", "Debian's archive must be reachable", || {
        TestProgram::prepare(&cache, &apt)
    })?;
    let compose =
        steps.step("compose", "Debian's archive must be reachable the first time", || {
            compose::prepare(&cache)
        })?;
    let assets = assets::prepare(steps, workspace, &cache, &apt, false)?;
    let images =
        steps.step("images", "Debian's archive must be reachable the first time", || {
            images::prepare(&cache, &apt, set)
        })?;
    let mut environment = vec![
        ("BERTH_ASSETS".to_owned(), assets.into()),
        ("BERTH_IMAGES".to_owned(), images.into()),
        ("PROMETHEUS".to_owned(), programs.prometheus.into()),
        ("PROMTOOL".to_owned(), programs.promtool.into()),
        ("DOCKER_REGISTRY".to_owned(), programs.registry.into()),
        ("DOCKER_COMPOSE".to_owned(), compose.into()),
        ("NFS_GANESHA".to_owned(), programs.nfs_server),
        ("BERTH_SUITES_CACHE".to_owned(), cache.path("suites").into()),
        ("PATH".to_owned(), programs.path),
    ];
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if std::env::var_os(ACCELERATOR).is_none() && !can_virtualise(&cpuinfo) {
        // The CPU has no virtualisation support, so select TCG explicitly. Otherwise every host of
        // every test cell would try to boot a probe guest under KVM and wait for it to time out.
        environment.push((ACCELERATOR.to_owned(), "tcg".into()));
    }
    Ok(environment)
}

/// Whether the text of `/proc/cpuinfo` has Intel's or AMD's virtualisation flag.
fn can_virtualise(cpuinfo: &str) -> bool {
    cpuinfo.split_whitespace().any(|word| ["vmx", "svm"].contains(&word))
}

/// Paths of programs that only tests run. Their Debian packages would start services, so the
/// packages are unpacked into the cache unless the programs are already installed.
struct TestProgram {
    prometheus: PathBuf,
    promtool: PathBuf,
    registry: PathBuf,
    /// The NFS server's package directories, joined like `PATH`.
    nfs_server: OsString,
    path: OsString,
}

impl TestProgram {
    fn prepare(cache: &Cache, apt: &Apt) -> Result<TestProgram> {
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
        Ok(TestProgram { prometheus, promtool, registry, nfs_server, path })
    }
}

/// Unpacks the NFS server's packages and returns their directories, in this order: the server, its
/// VFS backend, and libraries that may not be installed.
fn nfs_server(cache: &Cache, apt: &Apt) -> Result<OsString> {
    let server = "nfs-ganesha";
    let mut names = vec![server.to_owned(), format!("{server}-vfs")];
    for library in ["libdbus-", "libnfsidmap", "libntirpc", "liburcu", "libwbclient"] {
        names.push(apt.with_fresh_lists(|| packages::dependency_of(server, library))?);
    }
    let unpacked = names.iter().map(|name| apt.unpacked(cache, name, false));
    Ok(std::env::join_paths(unpacked.collect::<Result<Vec<_>>>()?)?)
}
