//! `cargo xtask bench`: prepares the release build, the systems that it is compared with, and the
//! images. `tests/bench` does the measuring. Docker Engine is only unpacked, because installing its
//! package would start a service.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::cache::Cache;
use crate::cargo::{Profile, Workspace};
use crate::packages::{Apt, is_root};
use crate::process::{capture, command, find, search_path};
use crate::steps::Steps;
use crate::{assets, conda, images, tools};

const NOMAD: &str = "1.11.3";

pub fn run(install: bool, arguments: Vec<OsString>) -> Result<()> {
    let (workspace, cache, apt) = (Workspace::find()?, Cache::open()?, Apt::new(install));
    let script = workspace.root.join("tests/bench/main.py");
    let mut steps = Steps::new();
    // Check the arguments first. Without `--inputs`, the benchmark script measures nothing and only
    // prints its help, or the selected benchmarks and the binary of `--berth`.
    let checked = capture(command("python3").arg("-B").arg(&script).args(&arguments))?;
    let Some(selection) = checked.strip_prefix("parts:") else {
        println!("{checked}");
        return Ok(());
    };
    let (parts, given) = match selection.split_once("\nberth: ") {
        Some((parts, path)) => (parts, Some(PathBuf::from(path.trim_end()))),
        None => (selection, None),
    };
    ensure!(is_root(), "the benchmarks create network namespaces; run them as root");
    let advice = "Debian's archive must be reachable the first time";
    let unpacked = |package| apt.unpacked(&cache, package, false);
    let mut folders: Vec<PathBuf> = std::env::split_paths(&search_path()).collect();
    steps.step("programs", advice, || {
        apt.ensure(&tools::to_bench())?;
        folders.extend(apt.docker(&cache)?.parent().map(PathBuf::from));
        for package in ["docker.io", "containerd", "runc"] {
            let root = unpacked(package)?;
            folders.extend([root.join("usr/bin"), root.join("usr/sbin")]);
        }
        Ok(())
    })?;
    if (parts.contains("placement") || parts.contains("services")) && find("nomad").is_none() {
        let advice =
            "install Nomad or micromamba, or leave out the parts `placement` and `services`";
        let nomad =
            steps.step("nomad", advice, || conda::program(&cache, "nomad", NOMAD, "nomad"))?;
        folders.extend(nomad.parent().map(PathBuf::from));
    }
    let busybox = unpacked("busybox-static")?;
    let busybox = ["usr/bin/busybox", "bin/busybox"].map(|file| busybox.join(file));
    let inputs = [
        steps.step("berth", "see Cargo's messages above", || {
            given.map_or_else(|| workspace.build_berth(Profile::Release), Ok)
        })?,
        assets::prepare(&mut steps, &workspace, &cache, &apt, false)?,
        steps.step("images", advice, || images::prepare(&cache, &apt, images::ImageSet::All))?,
        busybox.into_iter().find(|file| file.exists()).context("busybox-static lacks busybox")?,
    ];
    let mut bench = command("unshare");
    bench.args(["--net", "--mount", "python3", "-B"]).arg(script).args(arguments);
    bench.arg("--inputs").args(inputs).env("PATH", std::env::join_paths(folders)?);
    bench.env("PYTHONPATH", unpacked("python3-msgpack")?.join("usr/lib/python3/dist-packages"));
    Err(bench.exec()).context("cannot run unshare")
}
