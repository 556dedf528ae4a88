//! A cell that has lost every scheduler is restored from a backup, without disturbing the VMs on
//! its hosts.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_tests::cell::{Cell, fetch};
use berth_tests::{command_line, from_environment, wait};
use serde_json::Value;

/// A scheduler that the test started. It is killed on drop, after the cell has been taken down.
struct Scheduler(Option<Child>);

impl Drop for Scheduler {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            // Ignore errors, because the scheduler may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Scheduler {
    /// Starts replica 1 of the cell as the only scheduler, with `data` as its data directory.
    fn start(&mut self, cell: &Cell, data: &Path) {
        let config = write_config_for(cell, data);
        let log = fs::File::create(cell.state.path().join("restored.log")).expect("a log file");
        let child = Command::new(from_environment("BERTH_BIN"))
            .arg("scheduler")
            .arg("--config")
            .arg(config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("BERTH_BIN names the berth binary");
        self.0 = Some(child);
    }
}

/// The configuration that `berth up` wrote for scheduler 1.
fn configuration(cell: &Cell) -> String {
    let description = cell.description();
    let processes = description["processes"].as_array().expect("a list of processes");
    let first = processes.iter().find(|p| p["kind"] == "scheduler" && p["number"] == 1);
    let config =
        first.and_then(|p| p["config"].as_str()).expect("scheduler 1 has a configuration file");
    fs::read_to_string(config).expect("the configuration file is readable")
}

/// The Raft listen address of scheduler 1.
fn address(cell: &Cell) -> String {
    let text = configuration(cell);
    let (_, raft) = text.split_once("[raft]").expect("a [raft] section");
    let listen = raft.lines().find_map(|line| line.strip_prefix("listen = "));
    listen.expect("an address").trim_matches('"').to_owned()
}

/// Writes a copy of scheduler 1's configuration with another data directory, and returns its path.
fn write_config_for(cell: &Cell, data: &Path) -> PathBuf {
    let moved = format!("data = {:?}", data.display().to_string());
    let line = |line: &str| if line.starts_with("data = ") { moved.clone() } else { line.into() };
    let text = configuration(cell).lines().map(line).collect::<Vec<_>>().join("\n");
    let path = cell.state.path().join("restored.toml");
    fs::write(&path, text).expect("the configuration file is writable");
    path
}

fn signal(pid: u32, name: &str) {
    let status = Command::new("kill").args([name, &pid.to_string()]).status();
    assert!(status.expect("`kill` is on PATH").success(), "kill {name} {pid}");
}

fn cell_view(cell: &Cell) -> Result<Value, String> {
    let text = fetch(&format!("{}/v1/cell", cell.api(1)))?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

fn status_of(cell: &Cell, path: &str) -> String {
    let url = format!("{}{path}", cell.api(1));
    let output = Command::new("curl")
        .args(["--silent", "--max-time", "5", "--output", "/dev/null", "--write-out"])
        .args(["%{http_code}", &url])
        .output()
        .expect("`curl` is on PATH");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn restored_cell_adopts_running_vms_and_changes_nothing_during_roll_call() {
    let mut scheduler = Scheduler(None);
    let mut cell = Cell::up("rs", 18000);
    let docker = cell.docker(1);
    let archive = Cell::image_archive("busybox");
    docker.ok(&["load", "-i", archive.to_str().expect("a text path")]);
    for name in ["one", "two", "three"] {
        docker.ok(&["run", "-d", "--name", name, "-m", "64m", "busybox", "sleep", "3600"]);
    }

    docker.ok(&["create", "--name", "idle", "busybox", "true"]);

    // Take the backup under load, through a follower.
    let file = cell.state.path().join("cell.backup");
    let backup = file.to_str().expect("a text path");
    let follower = (1..=3).find(|replica| *replica != cell.leader()).expect("three replicas");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                count += 1;
                docker.ok(&["create", "--name", &format!("load-{count}"), "busybox", "true"]);
            }
        });
        let output = command_line::ok(&cell, follower, &["backup", backup]);
        stop.store(true, Ordering::Relaxed);
        assert!(output.contains("hosts"), "{output}");
    });
    command_line::ok(&cell, 1, &["backup", "--verify", backup]);
    let revision = cell_view(&cell).expect("the cell")["revision"].clone();
    let revision = revision.as_str().expect("a text").to_owned();

    // Make changes that the backup does not contain.
    docker.ok(&["run", "-d", "--name", "later", "-m", "64m", "busybox", "sleep", "3600"]);
    docker.ok(&["kill", "two"]);
    docker.ok(&["wait", "two"]);
    docker.ok(&["start", "two"]);
    let running = cell.hypervisors();
    assert_eq!(running.len(), 4, "{running:?}");

    cell.kill_up();
    for pid in cell.pids("scheduler", None) {
        signal(pid, "-KILL");
    }
    // Stop one node with SIGSTOP, so that it cannot report its VMs to the restored cell during the
    // roll call.
    let absent = cell.pids("node", Some(3))[0];
    signal(absent, "-STOP");
    let data = cell.state.path().join("restored");
    let (data_path, address) = (data.to_str().expect("a text path"), address(&cell));
    let restore = ["restore", backup, "--data", data_path, "--address", &address];
    command_line::ok(&cell, 1, &restore);
    scheduler.start(&cell, &data);

    let host =
        wait::until(Duration::from_secs(60), "the roll call waits for only one host", || {
            let view = cell_view(&cell)?;
            let call = &view["roll_call"];
            let only = call["awaited"] == 1;
            let host = call["hosts"][0].as_str().map(str::to_owned);
            host.filter(|_| only).ok_or_else(|| view.to_string())
        });
    for command in [&["rm", "-f", "one"][..], &["start", "one"], &["stop", "idle"]] {
        let refused = docker.run(command);
        assert!(refused.code != Some(0) && refused.stderr.contains("restored"), "{refused:?}");
    }
    let status = command_line::run(&cell, 1, &["status"]).stdout;
    assert!(status.contains(&format!("berth host give-up {host}")), "{status}");
    assert_eq!(cell.hypervisors(), running, "the running VMs are unaffected");
    command_line::ok(&cell, 1, &["host", "give-up", &host]);
    wait::until(Duration::from_secs(10), "the roll call ends", || {
        let view = cell_view(&cell)?;
        if view["roll_call"].is_null() { Ok(()) } else { Err(view.to_string()) }
    });

    // Resume the stopped node, which the cell no longer waits for after `berth host give-up`. The
    // node must report its running VMs before the cell sends it a list of VMs to run.
    signal(absent, "-CONT");
    let names: BTreeSet<&str> = ["one", "two", "three", "later"].into();
    wait::until(Duration::from_secs(60), "all four containers are listed as running", || {
        let listed = docker.run(&["ps", "--format", "{{.Names}}"]).stdout;
        let listed: BTreeSet<&str> = listed.lines().collect();
        if listed == names { Ok(()) } else { Err(format!("{listed:?}")) }
    });
    assert_eq!(cell.hypervisors(), running, "the VMs must be adopted, not restarted");
    assert_eq!(status_of(&cell, &format!("/v1/events?after={revision}")), "410");

    docker.ok(&["run", "--rm", "-m", "64m", "busybox", "true"]);
    docker.ok(&["rm", "-f", "later"]);
    wait::until(Duration::from_secs(60), "the removed container's VM exits", || {
        let left = cell.hypervisors();
        if left.len() == 3 && left.is_subset(&running) { Ok(()) } else { Err(format!("{left:?}")) }
    });
}
