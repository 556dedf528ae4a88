//! What tests with guests need beside the code under test, and the variables that name it.
//!
//! | variable | names |
//! |---|---|
//! | `BERTH_ASSETS` | the directory of kernel and initramfs |
//! | `BERTH_IMAGES` | the directory of image archives |
//! | `PROMETHEUS`, `PROMTOOL`, `DOCKER_REGISTRY`, `DOCKER_COMPOSE`, `SCHEMATHESIS` | these programs |
//! | `NFS_GANESHA` | the directories of an NFS server's packages |
//! | `PATH` | a search path with a `docker` client |
//! | `BERTH_ACCELERATOR` | `tcg` where the processor cannot virtualise, unless the user has set it |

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
use crate::python;
use crate::steps::Steps;

/// What `berth up` takes in place of `--accelerator`.
const ACCELERATOR: &str = "BERTH_ACCELERATOR";

/// Fills the cache. The programs of [`crate::tools::to_test`] must be installed.
pub fn prepare(
    steps: &mut Steps,
    workspace: &Workspace,
    install: bool,
    set: ImageSet,
) -> Result<Environment> {
    let apt = Apt::new(install);
    let cache = Cache::open()?;
    let borrowed = steps.step("borrowed programs", "Debian's archive must be reachable", || {
        TestProgram::prepare(&cache, &apt)
    })?;
    let schemathesis =
        steps.step("schemathesis", "the Python index must be reachable the first time", || {
            python::SCHEMATHESIS.prepare(&cache)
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

/// A program that only tests run. Its Debian package would start a service, so it is unpacked into
/// the cache unless the machine already has it.
struct TestProgram {
    prometheus: PathBuf,
    promtool: PathBuf,
    registry: PathBuf,
    /// Directories, as in `PATH`.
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
