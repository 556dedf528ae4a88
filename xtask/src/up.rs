//! `cargo xtask up`: takes a fresh clone to a running cell in one command.
//!
//! It prepares the assets and builds berth, then execs `berth up` with a busybox image to preload.
//! `berth up` decides whether hosts are network namespaces or plain processes.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;

use anyhow::{Context, Result};

use crate::assets;
use crate::cache::Cache;
use crate::cargo::{Profile, Workspace};
use crate::images;
use crate::packages::Apt;
use crate::process::command;
use crate::steps::{Steps, print_progress};
use crate::tools;

pub fn up(install: bool, release: bool, arguments: Vec<OsString>) -> Result<()> {
    let mut steps = Steps::new();
    let workspace = Workspace::find()?;
    let cache = Cache::open()?;
    let (profile, mut tools) = match release {
        true => (Profile::Release, tools::to_build_release()),
        false => (Profile::Minimal, Vec::new()),
    };
    tools.extend(tools::to_run());
    steps.step("programs", "install the packages named below and try again", || {
        Apt::new(install).ensure(&tools)
    })?;
    // Build berth and the guest assets in parallel, because neither build keeps two cores busy
    // throughout.
    let (berth, (assets, busybox)) = steps.in_parallel(
        |steps| {
            steps.step("berth", "see Cargo's messages above", || workspace.build_berth(profile))
        },
        |steps| {
            let apt = Apt::new(install);
            let advice = "Debian's archive must be reachable the first time";
            let busybox =
                steps.step("busybox", advice, || images::prepare_busybox(&cache, &apt))?;
            Ok((assets::prepare(steps, &workspace, &cache, &apt, false)?, busybox))
        },
    )?;
    print_progress(&format!("starting {} up", berth.display()));
    let mut run = command(&berth);
    run.arg("up").arg("--assets").arg(assets).arg("--preload").arg(busybox).args(arguments);
    Err(run.exec()).with_context(|| format!("cannot run {}", berth.display()))
}
