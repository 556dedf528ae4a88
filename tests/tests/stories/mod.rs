//! One short scenario ("story") with real guests for each feature, on three shared cells with
//! default settings.
//!
//! `cargo xtask test` runs these scenarios. The other tests with guests are more thorough, and need
//! `--full`.

mod engine;
mod images;
mod mobility;
mod native_commands;
mod networks;
mod pods;
mod projects;
mod running_container;
mod services;
mod volumes;

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, independently};
use berth_tests::namespaces::ran_as_root;
use berth_tests::{command_line, wait};

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn images_and_containers_work_with_stock_docker_client() {
    let cell = || Cell::up_with_defaults("sc", 23000, &["--insecure-registry", "10.83.0.0/16"]);
    let stories = [
        images::story,
        running_container::story,
        engine::story,
        native_commands::story,
        services::story,
    ];
    run(cell, &stories);
}

#[test]
fn networks_volumes_migration_and_failover_work_across_hosts() {
    if ran_as_root() {
        return;
    }
    let cell = || Cell::up_with_defaults("sh", 17200, &["--uplink", "lan=br-lan"]);
    let stories = [
        networks::bridge_networks,
        networks::trust_levels,
        volumes::snapshots_and_backups,
        volumes::shared_volume,
        mobility::migration_and_drain,
        mobility::failover,
    ];
    run(cell, &stories);
}

#[test]
fn pods_builds_and_compose_work_with_real_guests() {
    run(|| Cell::up_with_defaults("sp", 25500, &[]), &[pods::story, projects::story]);
}

/// Runs the stories on one cell. Each starts without containers, and a failure does not hide the
/// failures of later stories.
fn run(up: impl FnOnce() -> Cell, stories: &[fn(&Cell)]) {
    let _claims = Claims::begin();
    let cell = up();
    let docker = cell.docker(1);
    docker.install_plugins();
    for host in ["h1", "h2", "h3"] {
        berth(&cell, &format!("rule create on-{host} --select host={host} hosts {host}"));
    }
    for story in stories {
        for container in docker.ok(&["ps", "-aq"]).lines() {
            docker.ok(&["rm", "-f", container]);
        }
        docker.load(&["busybox"]);
        independently(|| story(&cell));
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn berth(cell: &Cell, line: &str) -> String {
    command_line::ok(cell, 1, &words(line))
}

fn docker(cell: &Cell, line: &str) -> String {
    cell.docker(1).ok(&words(line))
}

/// Repeats a shell script in a container until it prints `expected`.
fn await_output(cell: &Cell, container: &str, script: &str, expected: &str) {
    wait::until(TIMEOUT, &format!("`{script}` prints `{expected}` in {container}"), || {
        let outcome = cell.docker(1).run(&["exec", container, "sh", "-c", script]);
        if outcome.stdout.trim() == expected { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
}
