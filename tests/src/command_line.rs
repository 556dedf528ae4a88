//! Runs the `berth` command line against one replica of a cell.

use std::process::{Command, Stdio};

use serde_json::Value;

use crate::cell::Cell;
use crate::docker::{Outcome, finish};
use crate::from_environment;

/// Runs the command to completion, with a timeout of 120 s.
pub fn run(cell: &Cell, replica: u16, arguments: &[&str]) -> Outcome {
    let child = Command::new(from_environment("BERTH_BIN"))
        .args(arguments)
        .env("BERTH_API", cell.api(replica))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("BERTH_BIN names the berth binary");
    finish(child, &format!("berth {}", arguments.join(" ")))
}

/// Runs the command and returns its trimmed standard output.
///
/// # Panics
/// If the command fails.
pub fn ok(cell: &Cell, replica: u16, arguments: &[&str]) -> String {
    run(cell, replica, arguments).expect_success(&format!("berth {}", arguments.join(" ")))
}

/// Runs the command with `-o json` and returns the parsed output.
///
/// # Panics
/// If the command fails or its output is not JSON.
pub fn json(cell: &Cell, replica: u16, arguments: &[&str]) -> Value {
    let mut all = arguments.to_vec();
    // For `create`, insert `-o json` directly after the subcommand, because arguments after the
    // image are the container's command.
    let end = if arguments[0] == "create" { 1 } else { all.len() };
    all.splice(end..end, ["-o", "json"]);
    let text = ok(cell, replica, &all);
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{all:?}: {error}: {text}"))
}

/// The name of the host that a container VM runs on, or last ran on.
///
/// # Panics
/// If the VM has never run.
pub fn host_of(cell: &Cell, container: &str) -> String {
    let vm = json(cell, 1, &["get", "container-vm", container]);
    vm["host"].as_str().unwrap_or_else(|| panic!("no host in {vm}")).to_owned()
}
