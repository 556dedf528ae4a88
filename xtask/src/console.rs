//! The npm scripts of the web console.

use std::process::Command;

use anyhow::Result;

use crate::cargo::Workspace;
use crate::process::{command, succeed};

/// Installs the console's dependencies, and returns the command that runs a script.
pub fn script(workspace: &Workspace, name: &str) -> Result<Command> {
    let npm = |arguments: &[&str]| {
        let mut npm = command("npm");
        npm.args(arguments).current_dir(workspace.root.join("console")).stdout(std::io::stderr());
        npm
    };
    succeed(&mut npm(&["ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]))?;
    Ok(npm(&["run", name]))
}
