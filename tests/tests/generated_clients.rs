//! Runs parts of `cargo xtask suites openapi`, which tests clients that stock generators make from
//! the OpenAPI document.

use std::process::Command;

use berth_tests::cell::Cell;

/// Runs the suite with `arguments`, followed by the state directory of `cell`.
fn run_suite(arguments: &[&str], cell: &Cell) {
    let suite = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/openapi/main.py");
    let status = Command::new("python3").arg(suite).args(arguments).arg(cell.state.path()).status();
    assert!(status.expect("python3 is on PATH").success(), "the suite failed; see its output");
}

#[test]
fn clients_pass_type_checks_and_python_parses_every_read() {
    let options = "--hosts 2 --replicas 1 --hypervisor simulated --isolation processes";
    let cell = Cell::up_with("gr", 30100, &options.split(' ').collect::<Vec<_>>());
    run_suite(&["types", "reads", "--simulated-state"], &cell);
}

#[test]
fn python_client_runs_resizes_and_migrates_postgresql() {
    let options = ["--hosts", "2", "--replicas", "1", "--insecure-registry", "10.83.0.0/16"];
    run_suite(&["python", "--state"], &Cell::up_with("gs", 30200, &options));
}
