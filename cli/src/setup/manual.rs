//! Man pages, generated from the command-line definition.

use anyhow::{Context, Result};
use clap::Command;
use std::path::Path;

/// Writes a man page for each subcommand into `directory`.
pub fn man_pages(command: Command, directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(command, directory))
        .with_context(|| format!("cannot write in {}", directory.display()))
}
