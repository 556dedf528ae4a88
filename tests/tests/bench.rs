//! Tests of `berth bench`: cleanup after an interruption, and the fleet, storage and network benchmarks.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::{command_line, from_environment, wait};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// A fake `fio` for the benchmark's baseline measurement on the host, whose result does not matter
/// here. The real program need not be installed.
const FIO: &str = r#"#!/bin/sh
job='{"read":{"iops":1},"write":{"iops":1}}'
echo "{\"jobs\":[$job,$job,$job,$job,$job]}"
"#;

/// A fake `qperf` for the network benchmark's baseline measurement on the host.
const QPERF: &str = r#"#!/bin/sh
for test in tcp_bw:bw udp_bw:recv_bw tcp_lat:latency udp_lat:latency; do
  printf '%s:\n    %s  =  1 units\n' "${test%:*}" "${test#*:}"
done
"#;

#[test]
fn interrupted_bench_leaves_no_process_or_file() {
    let directory = tempfile::tempdir().expect("a directory");
    for signal in [Signal::INT, Signal::TERM] {
        let mut bench = Command::new(from_environment("BERTH_BIN"))
            .args(["bench", "place", "--http", "--hosts", "3", "--vms", "100000", "--directory"])
            .arg(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("BERTH_BIN names the berth binary");
        wait::until(Duration::from_secs(60), "three schedulers run", || {
            let running = schedulers(directory.path());
            if running.len() == 3 { Ok(()) } else { Err(format!("{running:?}")) }
        });
        kill_process(Pid::from_child(&bench), signal).expect("the child process is running");
        let status = bench.wait().expect("the benchmark exits");
        assert_eq!(status.code(), Some(1), "{signal:?}: {status}");
        assert_eq!(schedulers(directory.path()), [""; 0], "{signal:?}");
        let left = fs::read_dir(directory.path()).expect("the directory is readable").count();
        assert_eq!(left, 0, "{signal:?}");
    }
}

#[test]
fn fleet_bench_recovers_from_a_lost_rack_a_drain_and_a_killed_leader() {
    let bench = Command::new(from_environment("BERTH_BIN"))
        .args([
            "bench",
            "fleet",
            "--json",
            "--hosts=100",
            "--clusters=5",
            "--vms=200",
            "--tenants=20",
        ])
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .expect("BERTH_BIN names the berth binary");
    assert!(bench.status.success(), "{}", String::from_utf8_lossy(&bench.stdout));
    let cases = cases(bench.stdout);
    for case in ["fill", "replace", "read", "lose rack", "drain cluster", "restart replica"] {
        assert!(cases.contains(case), "{case} is not in {cases:?}");
    }
}

#[test]
fn risks_bench_assesses_each_kind_of_cell() {
    let bench = Command::new(from_environment("BERTH_BIN"))
        .args(["bench", "risks", "--json", "--hosts=100", "--vms=200"])
        .output()
        .expect("BERTH_BIN names the berth binary");
    assert!(bench.status.success(), "{bench:?}");
    assert_eq!(Vec::from_iter(cases(bench.stdout)), ["default", "one-cluster", "tolerate-host"]);
}

#[test]
fn storage_bench_leaves_no_container_or_volume() {
    let cell = Cell::up_with("bs", 25800, &["--hosts", "1", "--replicas", "1"]);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("fio").to_str().expect("a text path")]);
    let directory = tempfile::tempdir().expect("a directory");
    let path = with_program(directory.path(), "fio", FIO);
    let bench = || {
        let mut bench = Command::new(from_environment("BERTH_BIN"));
        bench
            .args(["bench", "storage", "--json", "--volumes", "5", "--seconds", "1"])
            .args(["--docker", &docker.host, "--directory"])
            .arg(directory.path())
            .envs([("BERTH_API", &cell.api(1)), ("PATH", &path)])
            .env("DOCKER_CONFIG", &docker.config)
            .stdin(Stdio::null());
        bench
    };
    let left = || docker.ok(&["ps", "-aq"]) + &docker.ok(&["volume", "ls", "-q"]);

    let mut interrupted =
        bench().stdout(Stdio::null()).spawn().expect("BERTH_BIN names the binary");
    wait::until(Duration::from_secs(120), "a container writes a volume", || {
        let found = ["ps", "volume ls"].map(|list| {
            let arguments: Vec<&str> = list.split(' ').chain(["-q"]).collect();
            docker.ok(&arguments)
        });
        if found.iter().any(String::is_empty) { Err(format!("{found:?}")) } else { Ok(()) }
    });
    kill_process(Pid::from_child(&interrupted), Signal::INT).expect("the child process is running");
    assert_eq!(interrupted.wait().expect("the benchmark exits").code(), Some(1));
    assert_eq!(left(), "");

    let completed = bench().stderr(Stdio::inherit()).output().expect("BERTH_BIN names the binary");
    assert!(completed.status.success(), "{completed:?}");
    let expected = [
        "create",
        "first-start",
        "host",
        "own-disk",
        "run",
        "shared-volume",
        "snapshot-idle",
        "snapshot-mounted",
        "volume",
    ];
    assert_eq!(cases(completed.stdout), BTreeSet::from(expected.map(str::to_owned)));
    assert_eq!(left(), "");
}

#[test]
fn network_bench_leaves_no_containers_networks_or_placement_rules() {
    let cell = Cell::up_with("bn", 27400, &["--hosts", "2", "--replicas", "1"]);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("qperf").to_str().expect("a text path")]);
    let directory = tempfile::tempdir().expect("a directory");
    let path = with_program(directory.path(), "qperf", QPERF);
    let bench = Command::new(from_environment("BERTH_BIN"))
        .args(["bench", "network", "--json", "--networks", "5", "--seconds", "1"])
        .args(["--pair", "a=h1,h2", "--docker", &docker.host])
        .envs([("BERTH_API", &cell.api(1)), ("PATH", &path)])
        .env("DOCKER_CONFIG", &docker.config)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .expect("BERTH_BIN names the berth binary");
    assert!(bench.status.success(), "{bench:?}");
    let expected = ["a-published", "a-same-host", "a-two-hosts", "networks"];
    assert_eq!(cases(bench.stdout), BTreeSet::from(expected.map(str::to_owned)));
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
    assert_eq!(docker.ok(&["network", "ls", "-q", "--filter", "type=custom"]), "");
    let rules = command_line::json(&cell, 1, &["get", "rules"]);
    assert!(!rules.to_string().contains("berth-bench"), "{rules}");
}

/// Writes a script into `directory`, and returns a `PATH` that starts with that directory.
fn with_program(directory: &Path, name: &str, text: &str) -> String {
    let file = directory.join(name);
    fs::write(&file, text).expect("the directory is writable");
    fs::set_permissions(&file, Permissions::from_mode(0o755)).expect("the file's mode can be set");
    format!("{}:{}", directory.display(), from_environment("PATH"))
}

/// The case names in a benchmark's JSON output.
fn cases(stdout: Vec<u8>) -> BTreeSet<String> {
    let figures = String::from_utf8(stdout).expect("text");
    let cases = figures.lines().map(|line| {
        let figure: Value = serde_json::from_str(line).expect("JSON");
        figure["case"].as_str().expect("a case").to_owned()
    });
    cases.collect()
}

/// The command lines of the processes whose configuration file is below `directory`.
fn schedulers(directory: &Path) -> Vec<String> {
    let below = format!("--config\0{}/", directory.display());
    let processes = fs::read_dir("/proc").expect("the kernel lists processes").flatten();
    // Skip unreadable entries, because a process may exit while `/proc` is being scanned.
    let lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    let lines = lines.map(|line| String::from_utf8_lossy(&line).into_owned());
    lines.filter(|line| line.contains(&below)).collect()
}
