//! Checks that every public name of every release still exists. No test here starts a guest.
//!
//! Each directory in `tests/releases` has the lists of one release. With `BERTH_RECORD=<commit>`
//! the tests first write that release's lists from `BERTH_BIN`; see tests/releases/README.md. The behaviour
//! behind a name is left to the other tests.

mod api;
mod command_line;
mod configuration;
mod docker_routes;
mod labels;
mod list;
mod metrics;
mod rust_paths;
mod rust_paths_85e4e92;
mod rust_paths_fdc6c2a;

use std::process::{Command, Stdio};

use berth_tests::cell::Cell;
use berth_tests::docker::{Outcome, finish};
use berth_tests::from_environment;

/// A cell with one scheduler and one simulated host.
fn simulated_cell(name: &str, port_base: u16) -> Cell {
    let arguments = "--hosts 1 --replicas 1 --hypervisor simulated --isolation processes";
    Cell::up_with(name, port_base, &arguments.split(' ').collect::<Vec<_>>())
}

/// Runs `berth` without a cell.
fn berth(arguments: &[&str]) -> Outcome {
    let child = Command::new(from_environment("BERTH_BIN"))
        .args(arguments)
        // If the arguments under test happen to form a valid command, that command must not reach
        // the developer's own cell.
        .env("BERTH_API", "no-cell")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("BERTH_BIN names the berth binary");
    finish(child, &format!("berth {}", arguments.join(" ")))
}
