//! Tests that change the kernel's networks: each runs once more, where it is root and has a network
//! namespace for itself.

use std::process::Command;

/// Set there.
const ALONE: &str = "BERTH_TEST_ALONE";

/// Whether this is there; else the test has run there by now. `module` is its `module_path!()`.
///
/// # Panics
/// If it failed there.
pub fn is_alone(module: &str, test: &str) -> bool {
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let (_, module) = module.split_once("::").unwrap();
    let mut command = Command::new("unshare");
    command.arg("--net").env(ALONE, "1");
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.arg(std::env::current_exe().unwrap());
    let output = command.args(["--exact", &format!("{module}::{test}")]).output();
    let output = output.expect("`unshare` is on PATH");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
    false
}
