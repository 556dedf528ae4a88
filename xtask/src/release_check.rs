//! `cargo xtask release-check`: starts `tests/releases/check.py`, which calls the other commands.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::process::command;
use crate::test::shares::SHARES;

pub fn run(arguments: Vec<OsString>) -> Result<()> {
    let workspace = Workspace::find()?;
    let mut check = command("python3");
    check.arg("-B").arg(workspace.root.join("tests/releases/check.py")).args(arguments);
    check.arg("--inputs").args([
        std::env::current_exe()?,
        Cache::open()?.path(""),
        workspace.target,
    ]);
    Err(check.arg(SHARES.len().to_string()).exec()).context("cannot run python3")
}
