//! Man pages and shell completions, generated from the command-line definition.

use crate::verbs::output;
use anyhow::{Context, Result};
use clap::Command;
use clap_complete::Shell;
use std::path::Path;

pub fn completions(mut command: Command, shell: Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "berth", &mut script);
    output::text(&String::from_utf8_lossy(&script))
}

/// Writes a man page for each subcommand into `directory`.
pub fn man_pages(command: Command, directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(command, directory))
        .with_context(|| format!("cannot write in {}", directory.display()))
}
