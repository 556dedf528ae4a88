//! Runs a program to completion and returns its output.

use anyhow::{Context, Result, bail};
use berth_cli_base::tools;
use std::io::Write;
use std::process::{Command, Stdio};

/// Runs a program and returns its stdout. On failure, the error includes its stderr.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    run_with_input(program, arguments, "")
}

/// Like [`run`], with `input` on stdin.
pub fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let path = tools::find(program).with_context(|| format!("{program} is not installed"))?;
    let command_line = || format!("{program} {}", arguments.join(" "));
    let mut child = Command::new(path)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run `{}`", command_line()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore a broken pipe: a program that exits early reports its own error.
        let _closed = stdin.write_all(input.as_bytes());
    }
    let output =
        child.wait_with_output().with_context(|| format!("cannot run `{}`", command_line()))?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("`{}` failed: {}", command_line(), error.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
