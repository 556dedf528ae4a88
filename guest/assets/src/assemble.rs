//! Assembles the files that a host needs to start a container VM: `vmlinuz`, `initramfs.img`,
//! `modules/<kernel release>/` and `assets.json`. `assets.json` records the inputs:
//! `{kernel_release, kernel_sha256, agent_sha256}`.
//!
//! The directory is named after its content. Assets therefore never change under a running
//! container VM, and are rebuilt only when the kernel, the agent or the modules change.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::cache::Cache;
use crate::elf;
use crate::initramfs;
use crate::kernel::Kernel;
use crate::kernel_modules::{ModuleTree, parse_wanted};

/// Layout version. Increment it when the layout of the directory or of the initramfs changes.
const LAYOUT: u32 = 4;

/// Creates the assets directory in the cache unless it exists, and returns its path. `agent` is the
/// statically linked guest agent.
pub fn assemble(cache: &Cache, kernel: &Kernel, agent: &[u8]) -> Result<PathBuf> {
    let boot = parse_wanted(include_str!("../../modules.txt"));
    let nfs = parse_wanted(include_str!("../../modules-nfs.txt"));
    assemble_with(cache, kernel, agent, &boot, &nfs)
}

fn assemble_with(
    cache: &Cache,
    kernel: &Kernel,
    agent: &[u8],
    boot: &[String],
    nfs: &[String],
) -> Result<PathBuf> {
    let image = read(&kernel.image)?;
    if !elf::is_static_program(agent) {
        bail!("the guest agent is not statically linked, so a guest cannot start it");
    }
    let manifest = json!({
        "kernel_release": kernel.release,
        "kernel_sha256": hex::encode(Sha256::digest(&image)),
        "agent_sha256": hex::encode(Sha256::digest(agent)),
    });
    let manifest = format!("{manifest:#}\n");
    let key = Sha256::digest(format!("{LAYOUT}\n{manifest}{boot:?}{nfs:?}"));
    let entry = Path::new("assets").join(hex::encode(&key[..8]));
    if cache.path(&entry).is_dir() {
        return Ok(cache.path(&entry));
    }
    let tree = ModuleTree::read(&kernel.modules)?;
    let (boot, mut nfs) = (tree.load_order(boot)?, tree.load_order(nfs)?);
    nfs.retain(|module| boot.iter().all(|loaded| loaded.name != module.name));
    cache.publish(&entry, |folder| {
        let index = tree.export(&folder.join("modules").join(&kernel.release))?;
        let initramfs = initramfs::build(agent, &boot, &nfs, &index)?;
        let files = [
            ("vmlinuz", image.as_slice()),
            ("initramfs.img", &initramfs),
            ("assets.json", manifest.as_bytes()),
        ];
        for (name, bytes) in files {
            let file = folder.join(name);
            fs::write(&file, bytes).with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(())
    })
}

fn read(file: &Path) -> Result<Vec<u8>> {
    fs::read(file).with_context(|| format!("cannot read {}", file.display()))
}
