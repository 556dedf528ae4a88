//! Prepares the guest assets: the agent built from this checkout, and the kernel from the cache.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use berth_assets::{assemble, kernel};

use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::packages::Apt;
use crate::steps::Steps;

/// Fetches the guest kernel, builds the guest agent, and returns the directory of the guest assets.
pub fn prepare(
    steps: &mut Steps,
    workspace: &Workspace,
    cache: &Cache,
    apt: &Apt,
    refresh: bool,
) -> Result<PathBuf> {
    if !cfg!(all(target_arch = "x86_64", target_os = "linux")) {
        bail!("berth runs on x86-64 Linux only");
    }
    let kernel =
        steps.step("guest kernel", "Debian's archive must be reachable the first time", || {
            kernel::prepare(cache, apt, refresh)
        })?;
    let agent =
        steps.step("guest agent", "fix the crate berth-guest", || workspace.build_guest())?;
    steps.step("initramfs", "see the module or file named below", || {
        let bytes = fs::read(&agent).with_context(|| format!("cannot read {}", agent.display()))?;
        assemble(cache, &kernel, &bytes)
    })
}
