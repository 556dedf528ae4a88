//! Tests that the current binary opens the state that each release wrote: Raft log and snapshot,
//! cell backup, image, stopped container, and volumes with their snapshot and backup. Releases
//! after the first add a tenant, two clusters, a shared volume and pushed files. From 85e4e92, they
//! also have a service, a secret, a config and a file disk.
//!
//! `tests/releases/record_state.py` created the archives and documents their contents.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_tests::cell::{Cell, files_below};
use berth_tests::docker::{Outcome, finish, spawn};
use berth_tests::{command_line, from_environment, releases, wait};
use serde_json::{Value, json};

const SHAPE: &str =
    "--replicas 1 --isolation processes --host-cpus 2 --host-memory-mib 2048 --spares 0";
const FIRST_RELEASE: &str = "596a65a";
const FILES: &str = "/tmp/berth-recorded";

/// Each run of the image appends this line to its output and to the files named in its arguments.
const LINE: &str = "written by the guest\n";
const EXIT_CODE: i32 = 7;

type Claim = (&'static str, fn(&Cell));

/// The named checks of an old release's state. The order matters: `check_volumes` reads the volumes
/// before `check_stopped_container` writes to them again.
const CLAIMS: [Claim; 5] = [
    ("snapshot", check_snapshot_objects),
    ("log", check_log_objects),
    ("volumes", check_volumes),
    ("image", check_image),
    ("stopped container", check_stopped_container),
];

const LATER_CLAIMS: [Claim; 2] =
    [("tenant", check_tenant), ("shared volume and pushed files", check_shared_and_pushed_files)];

fn shape(release: &Path) -> String {
    let hosts =
        if release.ends_with(FIRST_RELEASE) { "1" } else { "2 --cluster default --cluster west" };
    format!("{SHAPE} --hosts {hosts}")
}

#[test]
fn cell_starts_from_state_of_each_release() {
    for release in releases::all() {
        let cell = Cell::up_prepared_with("rl-state", 29100, &words(&shape(&release)), |state| {
            unpack(&release, state);
            let is_snapshot = |file: &Path| file.extension().is_some_and(|end| end == "snapshot");
            assert!(files_below(&state.join("scheduler-1")).iter().any(|file| is_snapshot(file)));
        });
        let mut failed = CLAIMS.to_vec();
        failed.extend(LATER_CLAIMS.iter().filter(|_| !release.ends_with(FIRST_RELEASE)));
        if ![FIRST_RELEASE, "fdc6c2a"].iter().any(|it| release.ends_with(it)) {
            failed.push(("service, secret and file disk", check_service_and_file_disk));
        }
        failed.retain(|(_, claim)| catch_unwind(AssertUnwindSafe(|| claim(&cell))).is_err());
        let failed: Vec<&str> = failed.iter().map(|(name, _)| *name).collect();
        assert!(failed.is_empty(), "{}: {failed:?}", release.display());
    }
}

#[test]
fn cell_backup_of_each_release_can_be_restored() {
    const PORT_BASE: u16 = 29200;
    for release in releases::all() {
        let arguments = format!("{} --hypervisor simulated", shape(&release));
        let cell = Cell::up_prepared_with("rl-backup", PORT_BASE, &words(&arguments), |state| {
            unpack(&release, state);
            std::fs::remove_dir_all(state.join("scheduler-1")).expect("the replica's files");
            let raft = format!("127.0.0.1:{}", PORT_BASE + 21);
            let mut restore = Command::new(from_environment("BERTH_BIN"));
            restore.args(["restore", "cell.backup", "--data", "scheduler-1", "--address", &raft]);
            succeed(restore.current_dir(state));
        });
        check_snapshot_objects(&cell);
        assert_eq!(quota(&cell, "in-log"), 22);
        let later = if release.ends_with(FIRST_RELEASE) { "" } else { "\nsharing:exited" };
        let listed = docker(&cell, "ps --all --format {{.Names}}:{{.State}}");
        assert_eq!(listed, format!("stopped:exited{later}"));
        let endpoints = berth(&cell, "get endpoints").to_string();
        assert!(!endpoints.contains("after-backup"), "{endpoints}");
        wait::until(Duration::from_secs(30), "the restored cell accepts writes", || {
            let outcome = cell.docker(1).run(&words("create --pull never append:1"));
            if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
        });
    }
}

fn check_snapshot_objects(cell: &Cell) {
    assert_eq!(quota(cell, "in-snapshot"), 11);
    let rule = berth(cell, "get rule in-snapshot");
    assert_eq!((&rule["rule"]["kind"], &rule["rule"]["count"]), (&json!("at-most"), &json!(2)));
    assert_eq!(rule["select"][0]["values"], json!(["web"]));
    assert_eq!(inspect(cell, "network", "front")["IPAM"]["Config"][0]["Subnet"], "10.77.0.0/24");
    assert_eq!(inspect(cell, "volume", "data")["Labels"], json!({ "kept": "yes" }));
    assert_eq!(inspect(cell, "image", "append:1")["Config"]["Entrypoint"], json!(["/append"]));
    assert_eq!(berth(cell, "get volume history")["snapshots"][0]["name"], "first-run");

    let container = inspect(cell, "container", "stopped");
    assert_eq!(container["State"]["Status"], "exited");
    assert_eq!(container["State"]["ExitCode"], EXIT_CODE);
    assert_eq!(container["HostConfig"]["Memory"], 64 << 20);
    assert_eq!(container["Args"], json!(["/written", "/data/file", "/history/file"]));
    let environment = container["Config"]["Env"].as_array().expect("a list of variables");
    assert!(environment.contains(&json!("COLOUR=green")), "{environment:?}");
    assert!(container["NetworkSettings"]["Networks"]["front"].is_object(), "{container}");
}

fn check_log_objects(cell: &Cell) {
    assert_eq!(quota(cell, "in-log"), 22);
    assert_eq!(quota(cell, "after-backup"), 33);
    assert_eq!(inspect(cell, "container", "created")["State"]["Status"], "created");
}

/// Checks the volumes that an old release wrote. Their container ran twice, and the volume snapshot
/// and backup were taken between the two runs.
fn check_volumes(cell: &Cell) {
    let backups = berth(cell, "volume backups --endpoint default --from backups");
    let backup = backups[0]["backup"].as_str().unwrap_or_else(|| panic!("{backups}"));
    docker(cell, "volume create -o Capacity=16MB restored");
    berth(cell, &format!("volume restore restored --from backups {backup}"));
    berth(cell, "volume restore history --snapshot first-run");

    let busybox = Cell::image_archive("busybox");
    cell.docker(1).ok(&["load", "-i", busybox.to_str().expect("a text path")]);
    let found = docker(
        cell,
        "run --rm --pull never -m 64m -v data:/data -v history:/history -v restored:/restored \
         busybox grep -H . /data/file /history/file /restored/file",
    );
    let lines = ["data", "data", "history", "restored"].map(|at| format!("/{at}/file:{LINE}"));
    assert_eq!(found, lines.concat().trim_end());
}

/// Checks the image that an old release stored: `docker save` reads its layers, and a new container
/// reads its base disk.
fn check_image(cell: &Cell) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let saved = directory.path().join("image.tar");
    cell.docker(1).ok(&["save", "-o", saved.to_str().expect("a text path"), "append:1"]);
    let extract = |member: &str| succeed(Command::new("tar").arg("-xOf").arg(&saved).arg(member));
    let manifest: Value = serde_json::from_slice(&extract("manifest.json")).expect("JSON");
    let layer = directory.path().join("layer");
    let bytes = extract(manifest[0]["Layers"][0].as_str().expect("one layer"));
    std::fs::write(&layer, bytes).expect("a file can be written");
    let program = succeed(Command::new("tar").arg("-xOf").arg(&layer).arg("append"));
    assert!(program.starts_with(b"\x7fELF") && program.ends_with(LINE.as_bytes()));

    assert_ran(cell.docker(1).run(&words("run --rm --pull never -m 64m append:1")));
}

fn check_stopped_container(cell: &Cell) {
    assert_eq!(docker(cell, "logs stopped"), LINE.repeat(2).trim_end());
    assert_ran(cell.docker(1).run(&words("start --attach stopped")));
    assert_eq!(docker(cell, "logs stopped"), LINE.repeat(3).trim_end());

    // Two of the file's three lines were written under the old release.
    let copy = cell.state.path().join("written");
    cell.docker(1).ok(&["cp", "stopped:/written", copy.to_str().expect("a text path")]);
    assert_eq!(std::fs::read_to_string(copy).expect("the copied file"), LINE.repeat(3));
}

fn check_tenant(cell: &Cell) {
    assert_eq!(quota(cell, "tenant"), 44);
    let as_tenant = |line: &str| {
        let mut command = cell.docker(1).command(&words(line));
        command.env("DOCKER_CUSTOM_HEADERS", "Berth-Endpoint=tenant");
        finish(spawn(command), line)
    };
    assert_eq!(as_tenant("ps --all --format {{.Names}}").stdout, "theirs\n");
    assert_ran(as_tenant("start --attach theirs"));
    assert!(as_tenant("cp theirs:/data/file -").stdout.contains(&format!("\0{LINE}{LINE}\0")));
    let vm = berth(cell, "get container-vm theirs");
    assert_eq!((&vm["endpoint"], &vm["host"]), (&json!("tenant"), &json!("h2")), "{vm}");
}

/// Checks the shared volume and pushed files that an old release stored. Requires the busybox
/// image, which `check_volumes` loads.
fn check_shared_and_pushed_files(cell: &Cell) {
    let list = format!("files ls {FILES}/conf {FILES}/live -o json");
    let listed = cell.docker(1).run_in(cell.state.path(), &from_environment("BERTH_BIN"), &list);
    let listed: Vec<Value> = serde_json::from_str(&listed.expect_success(&list)).expect("JSON");
    let states: Vec<_> =
        listed.iter().map(|file| file["state"].as_str().expect("a state")).collect();
    assert_eq!(states, ["pushed", "pushed", "pushed", "pushed", "written"]);
    assert_ran(cell.docker(1).run(&words("start --attach sharing")));
    let found = docker(
        cell,
        "run --rm --pull never -m 64m --volumes-from sharing busybox \
         cat /conf/pushed /live/pushed /live/written /shared/file",
    );
    assert_eq!(found, format!("second push\nfirst push\n{}", LINE.repeat(4).trim_end()));
}

/// Requires the busybox image, which `check_volumes` loads.
fn check_service_and_file_disk(cell: &Cell) {
    let service = inspect(cell, "service", "db");
    let versions =
        ["Spec", "PreviousSpec"].map(|it| &service[it]["TaskTemplate"]["ContainerSpec"]["Env"][0]);
    assert_eq!(versions, ["VERSION=2", "VERSION=1"]);
    docker(cell, "service update -d --no-resolve-image --image busybox --args top --replicas 1 db");
    let task = wait::until(Duration::from_secs(90), "the service has a task", || {
        Some(docker(cell, "ps -q -f name=db -f status=running"))
            .filter(|it| !it.is_empty())
            .ok_or_else(|| docker(cell, "service ps --no-trunc db"))
    });
    assert_eq!(
        docker(cell, &format!("exec {task} cat /run/secrets/password /settings")),
        "recorded secret\nrecorded config"
    );
    assert!(docker(cell, "volume ls -q").contains("berth-files-"));
    assert_eq!(
        docker(
            cell,
            &format!("run --rm --pull never -m 64m -v {FILES}/disk:/disk busybox cat /disk/file")
        ),
        LINE.trim_end()
    );
}

fn assert_ran(outcome: Outcome) {
    assert_eq!((outcome.code, outcome.stdout.as_str()), (Some(EXIT_CODE), LINE), "{outcome:?}");
}

fn quota(cell: &Cell, endpoint: &str) -> Value {
    berth(cell, &format!("get endpoint {endpoint}"))["quota"]["container_vms"].take()
}

fn inspect(cell: &Cell, kind: &str, name: &str) -> Value {
    let text = docker(cell, &format!("{kind} inspect {name}"));
    serde_json::from_str::<Value>(&text).expect("docker inspect prints JSON")[0].take()
}

fn berth(cell: &Cell, line: &str) -> Value {
    command_line::json(cell, 1, &words(line))
}

fn docker(cell: &Cell, line: &str) -> String {
    cell.docker(1).ok(&words(line))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn unpack(release: &Path, state: &Path) {
    succeed(Command::new("tar").arg("-xzf").arg(release.join("state.tar.gz")).arg("-C").arg(state));
}

/// Runs a command, asserts that it succeeds, and returns its standard output.
fn succeed(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}
