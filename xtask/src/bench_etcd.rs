//! `cargo xtask bench-etcd`: compares the write performance of a cell with etcd's, on the same host
//! and disk.
//!
//! etcd comes from Debian and is only unpacked, because installing its package would start a
//! service.

use std::ffi::OsString;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::cargo::{Profile, Workspace};
use crate::packages::Apt;
use crate::process::{command, find, succeed};
use crate::steps::Steps;
use crate::tools;

const PACKAGE: &str = "etcd-server";

pub fn run(install: bool, arguments: Vec<OsString>) -> Result<()> {
    let mut steps = Steps::new();
    let etcd = steps.step("etcd", "Debian's archive must be reachable the first time", || {
        if let Some(installed) = find("etcd") {
            return Ok(installed);
        }
        let unpacked = Apt::new(install).unpacked(&Cache::open()?, PACKAGE, false)?;
        let file = unpacked.join("usr/bin/etcd");
        file.exists().then_some(file).with_context(|| format!("{PACKAGE} does not contain etcd"))
    })?;
    let berth = steps.step("berth", "see Cargo's messages above", || {
        Apt::new(install).ensure(&tools::to_build_release())?;
        Workspace::find()?.build_berth(Profile::Release)
    })?;
    succeed(command(berth).args(["bench", "etcd", "--program"]).arg(etcd).args(arguments))
}
