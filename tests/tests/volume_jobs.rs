//! Tests backups, snapshots and moves of volumes that are in use, including when guests, schedulers
//! and hosts die.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use berth_tests::cell::{Cell, files_below};
use berth_tests::claims::{Claims, claim, independently};
use berth_tests::command_line::host_of;
use berth_tests::database::{self, query, run_database, transactions};
use berth_tests::docker::Docker;
use berth_tests::{by_length, command_line, wait};
use serde_json::Value;

/// The backup store that `berth up` configures on each host.
const STORE: &str = "backups";
/// A script that verifies the consecutive numbers that earlier runs synced to `/data/log`, and then
/// keeps appending, syncing and printing the next number.
const COUNT: &str = "touch /data/log; n=$(wc -l < /data/log); seq $n | cmp - /data/log && echo found $n; \
                     while :; do n=$((n+1)); echo $n >> /data/log; sync; echo $n; done";

fn load(docker: &Docker, image: &str) {
    docker.ok(&["load", "-i", Cell::image_archive(image).to_str().expect("a text path")]);
}

/// Runs `berth volume` with these arguments, and returns its stdout and stderr.
fn job(cell: &Cell, arguments: &[&str]) -> String {
    let outcome = command_line::run(cell, 1, &[&["volume"][..], arguments].concat());
    assert_eq!(outcome.code, Some(0), "{arguments:?}: {outcome:?}");
    outcome.stdout + &outcome.stderr
}

fn volume(cell: &Cell, name: &str) -> Value {
    command_line::json(cell, 1, &["get", "volume", name])
}

fn snapshots(cell: &Cell, name: &str) -> Vec<String> {
    let volume = volume(cell, name);
    let snapshots = volume["snapshots"].as_array().into_iter().flatten();
    snapshots.map(|one| one["name"].as_str().expect("a name").to_owned()).collect()
}

/// Waits for a job that was started with `--detach`. Tolerates errors while the replica is
/// unavailable.
fn await_job(cell: &Cell, name: &str) {
    wait::until(Duration::from_secs(180), "the job has ended", || {
        let outcome = command_line::run(cell, 1, &["get", "volume", name, "-o", "json"]);
        let volume: Value = serde_json::from_str(&outcome.stdout)
            .map_err(|error| format!("{error}: {outcome:?}"))?;
        match volume["job"]["state"].as_str() {
            Some("done") => Ok(()),
            Some("failed") => panic!("{volume}"),
            _ => Err(volume.to_string()),
        }
    });
}

/// The newest backup of the volume, in the form that `berth volume restore` accepts.
fn newest_backup(cell: &Cell, name: &str) -> String {
    let list = ["volume", "backups", "--endpoint", "default", "--from", STORE];
    let listed = command_line::ok(cell, 1, &list);
    let of_volume = format!("{name}/");
    let backups = listed.split_whitespace().filter(|word| word.starts_with(&of_volume));
    backups.max().unwrap_or_else(|| panic!("no backup of {name} in {listed}")).to_owned()
}

/// The modification time of each chunk in the backup store.
fn chunk_times(cell: &Cell) -> BTreeMap<PathBuf, SystemTime> {
    let mut files = files_below(&cell.state.path().join(STORE));
    files.retain(|file| file.parent().is_some_and(|folder| folder.ends_with("chunks")));
    assert!(!files.is_empty(), "no chunks in the backup store");
    let written = |file: &PathBuf| file.metadata().and_then(|file| file.modified());
    files
        .into_iter()
        .map(|file| (file.clone(), written(&file).expect("a chunk's modification time")))
        .collect()
}

/// Takes a backup, asserts that no existing chunk was uploaded again, and returns the command's
/// output.
fn back_up(cell: &Cell, name: &str) -> String {
    let before = chunk_times(cell);
    let output = job(cell, &["backup", name, "--to", STORE]);
    let after = chunk_times(cell);
    for (chunk, written) in &before {
        assert_eq!(after.get(chunk), Some(written), "{} was sent again", chunk.display());
    }
    output
}

#[test]
fn database_under_load_is_backed_up_and_restored() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("vj", 25600, &["--hosts", "2"]);
    let docker = cell.docker(1);
    load(&docker, "postgres");
    run_database(&docker, "db", "tables");
    database::create_tables(&docker, "db");
    database::put_under_load(&docker, "db");
    database::await_transactions(&docker, "db", 20);

    claim("a backup contains all earlier commits and can be restored into a new volume");
    let committed = transactions(&docker, "db");
    let output = job(&cell, &["backup", "tables", "--to", STORE]);
    assert!(
        output.contains("a full backup, because backups has no backup to base it on"),
        "{output}"
    );
    let first = newest_backup(&cell, "tables");
    job(&cell, &["verify", "tables", "--from", STORE, &first]);
    docker.ok(&["volume", "create", "copy"]);
    job(&cell, &["restore", "copy", "--from", STORE, &first]);
    run_database(&docker, "other", "copy");
    let found = transactions(&docker, "other");
    assert!(found >= committed, "found {found} transactions, but {committed} were committed");
    database::check_transactions(&docker, "other");
    database::check_files(&docker, "other");
    docker.ok(&["rm", "-f", "other"]);

    claim("after a clean stop and a move to another host, the next backup is incremental");
    let before = host_of(&cell, "db");
    docker.ok(&["stop", "db"]);
    docker.ok(&["rm", "db"]);
    command_line::ok(&cell, 1, &["maintenance", &before]);
    run_database(&docker, "db", "tables");
    assert_ne!(host_of(&cell, "db"), before);
    let output = back_up(&cell, "tables");
    assert!(output.contains("changed since manual-"), "{output}");

    claim("after a power cut, the backup is reported as full but uploads no chunk twice");
    cell.kill_hypervisors();
    assert_eq!(docker.ok(&["wait", "db"]), "255");
    docker.ok(&["start", "db"]);
    query(&docker, "db", "select 1");
    let output = back_up(&cell, "tables");
    assert!(output.contains("a full backup, because the previous backup was deleted"), "{output}");

    claim("a backup completes although the leader is killed");
    query(&docker, "db", "create table kept as select generate_series(1, 100000) as n");
    let leader = cell.leader();
    job(&cell, &["backup", "tables", "--to", STORE, "--detach"]);
    cell.kill_scheduler(leader);
    cell.await_scheduler(1);
    await_job(&cell, "tables");
    docker.ok(&["volume", "create", "late"]);
    job(&cell, &["restore", "late", "--from", STORE, &newest_backup(&cell, "tables")]);
    docker.ok(&["rm", "-f", "db"]);
    run_database(&docker, "db", "late");
    assert_eq!(query(&docker, "db", "select count(*) from kept"), "100000");
    check_retired_datastore(&cell, &docker);
}

/// Needs the running database `db` on the volume `late`.
fn check_retired_datastore(cell: &Cell, docker: &Docker) {
    claim(
        "a database under load moves to a named datastore, and is drained off it with a stopped container",
    );
    database::put_under_load(docker, "db");
    database::await_transactions(docker, "db", transactions(docker, "db") + 20);
    let (mut committed, log) = (transactions(docker, "db"), docker.run(&["logs", "db"]).stderr);
    for host in ["h1", "h2"] {
        command_line::ok(cell, 1, &["maintenance", host, "--off"]);
    }
    let delta = || docker.ok(&["inspect", "-f", "{{.Berth.Datastore}}", "db"]);
    let local = if host_of(cell, "db") == "h1" { "h2-local" } else { "h1-local" };
    command_line::ok(cell, 1, &["migrate", "db", "--datastore", local]);
    assert_eq!(
        [delta(), volume(cell, "late")["datastore"].as_str().expect("a name").to_owned()],
        [local; 2]
    );
    docker.ok(&["run", "--name", "idle", "postgres", "sh", "-c", "echo run >> /runs; cat /runs"]);
    command_line::ok(cell, 1, &["migrate", "idle", "--datastore", local]);
    await_job(cell, "late");
    database::await_transactions(docker, "db", committed + 20);
    command_line::ok(cell, 1, &["datastore", "drain", local, "--to", "shared"]);
    assert_eq!(delta(), "shared");

    claim("the drained datastore's disks can be destroyed, and no commit is lost");
    let description = cell.description();
    let all = description["datastores"].as_array().expect("a list");
    let path = all.iter().find(|it| it["name"] == local).and_then(|it| it["path"].as_str());
    let path = PathBuf::from(path.expect("a path"));
    wait::until(Duration::from_secs(60), "the old disks are deleted", || {
        let left = ["containers", "volumes"].map(|kind| files_below(&path.join(kind))).concat();
        let disks: Vec<_> =
            left.iter().filter(|it| it.extension().is_some_and(|it| it == "qcow2")).collect();
        if disks.is_empty() { Ok(()) } else { Err(format!("{disks:?}")) }
    });
    for file in files_below(&path.join("images")) {
        std::fs::write(file, "").expect("the file is truncated");
    }
    database::await_transactions(docker, "db", transactions(docker, "db") + 20);
    committed = transactions(docker, "db");
    cell.kill_hypervisors();
    docker.ok(&["wait", "db"]);
    docker.ok(&["start", "db"]);
    assert!(transactions(docker, "db") >= committed);
    database::check_transactions(docker, "db");
    database::check_files(docker, "db");
    assert!(docker.run(&["logs", "db"]).stderr.starts_with(&log), "the log has moved too");
    assert_eq!(docker.ok(&["start", "-a", "idle"]), "run\nrun");
}

#[test]
fn volume_moves_and_datastore_drains_lose_no_data() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("vm", 25700, &["--hosts", "2", "--replicas", "1"]);
    let docker = cell.docker(1);
    load(&docker, "busybox");
    independently(|| check_move_in_use(&cell, &docker));
    independently(|| check_cancelled_move(&cell, &docker));
    independently(|| check_datastore_drain(&cell, &docker));
    independently(|| check_snapshot_schedule(&cell, &docker));
}

/// Waits until the container that runs `COUNT` has started `runs` times and is counting again.
/// Returns the number of lines that the latest run found in its log file at startup, and the
/// current number.
fn await_counter(docker: &Docker, runs: usize) -> (u64, u64) {
    wait::until(Duration::from_secs(60), "the container keeps counting", || {
        let log = docker.ok(&["logs", "busy"]);
        let found: Vec<&str> = log.split("found ").skip(1).collect();
        let newest: Option<Vec<u64>> = found
            .last()
            .filter(|_| found.len() == runs)
            .map(|lines| lines.lines().filter_map(|line| line.parse().ok()).collect());
        match newest.as_deref() {
            Some([found, .., now]) if *now > found + 10 => Ok((*found, *now)),
            _ => Err(format!("{} runs, {:?} lately", found.len(), log.lines().last())),
        }
    })
}

/// Kills the hypervisor during the first run of the container that runs `COUNT`, and restarts the
/// container. Returns the number of lines that the second run found in its log file.
fn check_after_a_power_cut(cell: &Cell, docker: &Docker) -> u64 {
    cell.kill_hypervisors();
    assert_eq!(docker.ok(&["wait", "busy"]), "255");
    let log = docker.ok(&["logs", "busy"]);
    let synced: u64 = log.lines().last().and_then(|n| n.parse().ok()).expect("a number");
    docker.ok(&["start", "busy"]);
    let (found, _) = await_counter(docker, 2);
    assert!(found >= synced, "found {found} entries, but {synced} were synced");
    found
}

fn check_move_in_use(cell: &Cell, docker: &Docker) {
    claim("a volume moves while in use and survives a power cut right after the move");
    docker.ok(&["run", "-d", "--name", "busy", "-v", "data:/data", "busybox", "sh", "-c", COUNT]);
    await_counter(docker, 1);
    let local = format!("{}-local", host_of(cell, "busy"));
    job(cell, &["move", "data", "--to", &local]);
    assert_eq!(volume(cell, "data")["datastore"], local.as_str());
    let found = check_after_a_power_cut(cell, docker);

    claim("a container starts while its volume moves");
    docker.ok(&["kill", "busy"]);
    docker.ok(&["wait", "busy"]);
    job(cell, &["move", "data", "--to", "shared", "--detach"]);
    wait::until(Duration::from_secs(60), "the container starts", || {
        let start = docker.run(&["start", "busy"]);
        match start.code {
            Some(0) => Ok(()),
            // Retry on this error: the fleet records the volume's new datastore only shortly after
            // the disk has moved.
            _ if start.stderr.contains("was just moved") => Err(start.stderr),
            _ => panic!("{start:?}"),
        }
    });
    await_job(cell, "data");
    assert_eq!(volume(cell, "data")["datastore"], "shared");
    let (again, _) = await_counter(docker, 3);
    assert!(again >= found, "found {again} entries, but there were {found} before");
    docker.ok(&["rm", "-f", "busy"]);
}

fn check_cancelled_move(cell: &Cell, docker: &Docker) {
    claim("a cancelled move leaves the volume in place and no files on the target datastore");
    let mount = ["-v", "large:/data", "busybox"];
    // Make the volume large enough that copying it takes seconds.
    let fill = ["dd", "if=/dev/zero", "of=/data/much", "bs=1M", "count=512"];
    docker.ok(&[&["run", "--rm"][..], &mount, &fill].concat());
    let count = ["sh", "-c", COUNT];
    docker.ok(&[&["run", "-d", "--name", "busy"][..], &mount, &count].concat());
    await_counter(docker, 1);
    let local = format!("{}-local", host_of(cell, "busy"));
    let copies = || files_below(&cell.datastore(&local).join("volumes"));
    assert!(copies().is_empty(), "{:?}", copies());
    job(cell, &["move", "large", "--to", &local, "--detach"]);
    wait::until(Duration::from_secs(60), "the volume copy has started", || {
        let copies = copies();
        let has_started = copies.iter().any(|file| file.ends_with("volume.qcow2"));
        if has_started { Ok(()) } else { Err(format!("{copies:?}")) }
    });
    job(cell, &["cancel", "large"]);
    wait::until(Duration::from_secs(180), "the move has ended", || {
        let volume = volume(cell, "large");
        match volume["job"]["state"].as_str() {
            Some("failed") => Ok(()),
            Some("done") => panic!("the move was not cancelled in time: {volume}"),
            _ => Err(volume.to_string()),
        }
    });
    assert_eq!(volume(cell, "large")["datastore"], "shared");
    assert!(copies().is_empty(), "{:?}", copies());
    check_after_a_power_cut(cell, docker);
    docker.ok(&["rm", "-f", "busy"]);
    docker.ok(&["volume", "rm", "large"]);
}

fn check_datastore_drain(cell: &Cell, docker: &Docker) {
    claim("a datastore drain moves volumes with their snapshots, also one that is being written");
    let set = ["volume-store", "set", "local", "--endpoint", "default", "--datastore", "h1-local"];
    command_line::ok(cell, 1, &set);
    for name in ["rests", "held"] {
        let options = ["-o", "VolumeStore=local", "-o", "Capacity=64MB"];
        docker.ok(&[&["volume", "create"][..], &options, &[name]].concat());
    }
    let run = |script: &str| {
        docker.ok(&["run", "--rm", "-v", "rests:/data", "busybox", "sh", "-c", script])
    };
    run("echo first > /data/file");
    job(cell, &["snapshot", "rests", "one"]);
    run("echo second > /data/file");
    let held = ["run", "-d", "--name", "busy", "--stop-timeout", "1", "-v", "held:/data"];
    docker.ok(&[&held[..], &["busybox", "sh", "-c", COUNT]].concat());
    await_counter(docker, 1);
    docker.ok(&["exec", "busy", "sh", "-c", "echo first > /data/file"]);
    job(cell, &["snapshot", "held", "two"]);
    docker.ok(&["exec", "busy", "sh", "-c", "echo second > /data/file"]);

    command_line::ok(cell, 1, &["datastore", "drain", "h1-local", "--to", "shared"]);
    assert_eq!(volume(cell, "rests")["datastore"], "shared");
    assert_eq!(snapshots(cell, "rests"), ["one"]);
    assert_eq!(run("cat /data/file"), "second");
    job(cell, &["restore", "rests", "--snapshot", "one"]);
    assert_eq!(run("cat /data/file"), "first");

    claim("the volume that moved in use has every write, and its snapshot can be restored");
    assert_eq!(volume(cell, "held")["datastore"], "shared");
    check_after_a_power_cut(cell, docker);

    claim("a cold migration moves a running container's disks and snapshots without a second host");
    let local = format!("{}-local", host_of(cell, "busy"));
    command_line::ok(cell, 1, &["datastore", "maintenance", &local, "--off"]);
    command_line::ok(cell, 1, &["migrate", "busy", "--datastore", &local, "--allow-cold"]);
    await_counter(docker, 3);
    await_job(cell, "held");
    assert_eq!(volume(cell, "held")["datastore"], local.as_str());
    assert_eq!(docker.ok(&["exec", "busy", "cat", "/data/file"]), "second");
    docker.ok(&["rm", "-f", "busy"]);
    job(cell, &["restore", "held", "--snapshot", "two"]);
    assert_eq!(
        docker.ok(&["run", "--rm", "-v", "held:/data", "busybox", "cat", "/data/file"]),
        "first"
    );
}

/// Checks a snapshot schedule. The first snapshot is taken immediately, and later snapshots every
/// five minutes. Only with `BERTH_LONG=1` does the test wait until retention deletes the oldest.
fn check_snapshot_schedule(cell: &Cell, docker: &Docker) {
    claim("a schedule snapshots the volumes that it selects and keeps the newest two");
    let wanted = by_length(1, 3);
    docker.ok(&["volume", "create", "--label", "app=db", "-o", "Capacity=64MB", "watched"]);
    docker.ok(&["run", "--rm", "-v", "watched:/data", "busybox", "true"]);
    let set = ["volume", "schedule", "set", "often", "--endpoint", "default"];
    let how = ["--select", "app=db", "--every", "5m", "--keep", "2"];
    command_line::ok(cell, 1, &[&set[..], &how].concat());
    let mut seen = BTreeSet::new();
    wait::until(
        Duration::from_secs(400 * wanted),
        "the schedule has created the expected snapshots",
        || {
            let now = snapshots(cell, "watched");
            assert!(now.len() <= 2 && now.iter().all(|name| name.starts_with("often-")), "{now:?}");
            seen.extend(now);
            if seen.len() as u64 == wanted { Ok(()) } else { Err(format!("{seen:?}")) }
        },
    );
    assert_eq!(snapshots(cell, "rests"), ["one"], "the schedule does not select this volume");
}
