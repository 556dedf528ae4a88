//! `cargo xtask suites`: runs the public test suites for Docker's API against a running endpoint.
//!
//! This module prepares images and programs. `tests/suites/run.py` fetches the suites, runs them
//! and counts the results. With `--data`, the external data sets are run instead; see [`data`].
//! The suites `openapi`, for generated clients of `/v1`, `terraform` and `traefik` start their own cells.

mod data;

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;

use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::images;
use crate::packages::Apt;
use crate::process::{command, search_path, succeed};
use crate::steps::Steps;
use crate::tools;

pub fn run(install: bool, arguments: Vec<OsString>) -> Result<()> {
    if arguments.iter().any(|argument| argument.to_string_lossy().starts_with(data::OPTION)) {
        return data::run(&arguments);
    }
    if let Some((_, options)) = arguments.split_first().filter(|(name, _)| *name == "openapi") {
        let mut suite = command("python3");
        suite.arg(Workspace::find()?.root.join("tests/suites/openapi/main.py")).args(options);
        return succeed(suite.envs(crate::test::environment(install)?));
    }
    let own = [("terraform", crate::terraform::TEST), ("traefik", crate::test::shares::TRAEFIK)];
    if let Some((_, test)) = own.iter().find(|(name, _)| arguments == [*name]) {
        return run_tests(install, &[test]);
    }
    let is_all = arguments.is_empty();
    let mut steps = Steps::new();
    let apt = Apt::new(install);
    let cache = Cache::open()?;
    let advice = "Debian's archive must be reachable the first time";
    let (registry, docker) = steps.step("programs", advice, || {
        apt.ensure(&tools::to_run_suites())?;
        let registry = apt.borrow(&cache, "docker-registry", "docker-registry")?;
        Ok((registry, apt.docker(&cache)?))
    })?;
    let images =
        steps.step("images", advice, || images::prepare(&cache, &apt, images::ImageSet::All))?;
    let mut folders: Vec<PathBuf> = std::env::split_paths(&search_path()).collect();
    folders.extend(docker.parent().map(PathBuf::from));
    let mut suites = command("python3");
    suites.arg(Workspace::find()?.root.join("tests/suites/run.py"));
    suites.arg("--cache").arg(cache.path("suites")).arg("--images").arg(images).args(arguments);
    suites.env("PATH", std::env::join_paths(folders)?).env("DOCKER_REGISTRY", registry);
    let result = succeed(&mut suites);
    if is_all { result.and(run_tests(install, &own.map(|it| it.1))) } else { result }
}

fn run_tests(install: bool, filters: &[&str]) -> Result<()> {
    let mut test = command(std::env::current_exe()?);
    succeed(test.arg("test").args((!install).then_some("--no-install")).args(filters))
}
