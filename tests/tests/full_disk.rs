//! Tests of a full datastore and a full delta disk. Each gives a clear error and leaves no partial
//! files, and running containers resume once there is space.

use std::time::Duration;

use berth_tests::cell::{Cell, fetch, few_starts};
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line;
use berth_tests::docker::Docker;
use berth_tests::exposition::Targets;
use berth_tests::tmpfs::{Tmpfs, put_datastores_on};
use berth_tests::{leftovers, wait};
use serde_json::Value;

/// The nominal size of the tmpfs, large enough for placement's space accounting. It is never
/// filled, so it may exceed the test machine's memory.
const ROOMY_MIB: u64 = 64 << 10;

#[test]
fn full_disk_is_reported_and_stalled_vms_resume_without_loss() {
    let _claims = Claims::begin();
    // Mount before creating the cell, so that the tmpfs is dropped after the cell.
    let disk = Tmpfs::mount(ROOMY_MIB);
    let cell =
        Cell::up_prepared_with("fd", 17600, few_starts(), |state| put_datastores_on(&disk, state));
    let docker = cell.docker(3);
    let busybox = Cell::image_archive("busybox");
    docker.ok(&["load", "-i", busybox.to_str().expect("a text path")]);

    claim("a full delta disk gives the program ENOSPC, and the container keeps running");
    let script = "dd if=/dev/zero of=/big bs=1M count=200; echo exit $?; rm /big; echo room > /small && cat /small";
    let outcome =
        docker.run(&["run", "--rm", "--storage-opt", "size=64m", "busybox", "sh", "-c", script]);
    assert_eq!(outcome.stdout, "exit 1\nroom\n", "{outcome:?}");
    assert!(outcome.stderr.contains("No space left on device"), "{outcome:?}");

    let blocks = "dd if=/dev/zero of=/big bs=1M count=24 conv=fsync 2>/dev/null && echo written";
    start_on_signal(&docker, "writer", blocks);
    start_on_signal(&docker, "talker", "seq 400000");

    claim("an image archive that does not fit is refused and leaves no image");
    disk.shrink_to_free_mib(2);
    let redis = Cell::image_archive("redis");
    let outcome = docker.run(&["load", "-i", redis.to_str().expect("a text path")]);
    assert_ne!(outcome.code, Some(0), "{outcome:?}");
    assert!(outcome.stderr.contains("no space left on datastore"), "{outcome:?}");
    assert_eq!(docker.ok(&["images", "--format", "{{.Repository}}"]), "busybox");

    claim("a new container is refused once the nodes report the datastores as full");
    wait::until(Duration::from_secs(60), "the datastores are reported as full", || {
        let text = fetch(&format!("{}/v1/datastores", cell.api(1)))?;
        let answer: Value = serde_json::from_str(&text).map_err(|e| e.to_string())?;
        let items = answer["items"].as_array().ok_or_else(|| text.clone())?;
        let known = items.iter().all(|item| item["free_bytes"] == 0);
        if known { Ok(()) } else { Err(text) }
    });
    let outcome = docker.run(&["run", "--rm", "busybox", "true"]);
    assert_ne!(outcome.code, Some(0), "{outcome:?}");
    for word in ["0 of 3 hosts fit", "has no free space"] {
        assert!(outcome.stderr.contains(word), "{outcome:?}");
    }

    claim("a container VM that cannot write is paused until there is space");
    let targets = Targets::of(&cell);
    docker.ok(&["kill", "-s", "USR1", "writer"]);
    docker.ok(&["kill", "-s", "USR1", "talker"]);
    wait::until(Duration::from_secs(60), "a container VM stalls", || {
        let stalls = targets.sum_over_nodes("berth_node_vm_stalls_total")?;
        if stalls > 0.0 { Ok(()) } else { Err(format!("{stalls} stalls")) }
    });
    wait::until(Duration::from_secs(60), "the status lists the paused VM", || {
        let status = command_line::ok(&cell, 1, &["status"]);
        if status.contains("a disk cannot be written") { Ok(()) } else { Err(status) }
    });
    let running = docker.ok(&["ps", "--format", "{{.Names}}"]);
    assert!(running.lines().any(|name| name == "writer"), "{running}");

    claim("paused VMs resume when there is space, and no written data is lost");
    disk.grow_to_mib(ROOMY_MIB);
    assert_eq!(docker.ok(&["wait", "writer", "talker"]), "0\n0");
    assert_eq!(docker.ok(&["logs", "writer"]), "ready\nwritten");
    let want: Vec<String> = (1..=400_000).map(|n: u32| n.to_string()).collect();
    wait::until(Duration::from_secs(60), "the buffered output is stored", || {
        let logs = docker.ok(&["logs", "talker"]);
        let is_complete = logs == format!("ready\n{}", want.join("\n"));
        is_complete.then_some(()).ok_or(format!("{} bytes of output", logs.len()))
    });
    wait::until(Duration::from_secs(60), "containers are placed again", || {
        let outcome = docker.run(&["run", "--rm", "busybox", "true"]);
        if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
    });

    docker.ok(&["rm", "writer", "talker"]);
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
    leftovers::await_none(&cell);
}

#[test]
fn replaced_disk_is_not_lost_to_an_exchange_on_a_full_datastore_or_to_a_drain() {
    let disk = Tmpfs::mount(ROOMY_MIB);
    let options = [&["--hosts", "1", "--replicas", "1"], few_starts()].concat();
    let cell =
        Cell::up_prepared_with("fr", 31_800, &options, |state| put_datastores_on(&disk, state));
    let docker = cell.docker(1);
    docker.load(&["busybox"]);
    let berth = |line: &str| command_line::run(&cell, 1, &line.split(' ').collect::<Vec<_>>());
    let ok = |line: &str| command_line::ok(&cell, 1, &line.split(' ').collect::<Vec<_>>());
    let field = |line: &str, pointer: &str| {
        let view: Value = serde_json::from_str(&ok(&format!("{line} -o json"))).expect("JSON");
        view.pointer(pointer).and_then(Value::as_str).expect("a text").to_owned()
    };
    let shell = |script| {
        docker.ok(&["run", "--rm", "-m", "64m", "-v", "data:/d", "busybox", "sh", "-c", script])
    };
    docker.ok(&["volume", "create", "-o", "Capacity=32MB", "data"]);
    shell("true");
    ok("volume move data --to h1-local");
    ok("volume backup data --to backups");
    let backup = field("volume backups --endpoint default --from backups", "/0/backup");
    ok(&format!("volume restore data --from backups {backup}"));
    shell("head -c 16000000 /dev/urandom >/d/f");
    let id = field("replaced-disk ls", "/items/0/id");

    let fill = "head -c 16000000 /dev/urandom >/f";
    docker.ok(&["run", "--name", "big", "-m", "64m", "busybox", "sh", "-c", fill]);
    let (time, _) = id.split_once('-').expect("a time and an owner");
    let delta = format!("{time}-{}", docker.ok(&["inspect", "-f", "{{.Id}}", "big"]));
    let folder = cell.datastore("shared").join("replaced").join(&delta);
    std::fs::create_dir_all(&folder).expect("a directory");
    std::fs::write(folder.join("delta.qcow2"), "old").expect("a file");

    // A full datastore of this size keeps 5 MiB of replaced disks: the old disk, but not the new.
    let filler = cell.datastore("shared").join("filler");
    std::fs::write(&filler, vec![0; 1 << 30]).expect("a large file");
    disk.shrink_to_free_mib(8);
    for id in [&id, &delta] {
        let refused = berth(&format!("replaced-disk restore {id}"));
        assert!(refused.code == Some(1) && refused.stderr.contains("too full"), "{refused:?}");
    }
    disk.grow_to_mib(ROOMY_MIB);
    docker.ok(&["rm", "big"]);

    let drain = "datastore drain h1-local --to shared";
    wait::until(Duration::from_secs(120), "only the replaced disk remains", || {
        let outcome = berth(drain);
        if outcome.code == Some(1)
            && outcome.stdout.lines().count() == 2
            && outcome.stdout.contains(&id)
        {
            Ok(())
        } else {
            Err(format!("{outcome:?}"))
        }
    });
    let left = fetch(&format!("{}/v1/datastores/h1-local/drain", cell.api(1))).expect("a response");
    assert!(left.contains(&format!("replaced/{id}")), "{left}");
    ok(&format!("replaced-disk delete {id}"));
    ok(drain);
    assert_eq!(shell("wc -c </d/f"), "16000000");

    let (volumes, hidden) = (cell.datastore("shared").join("volumes"), disk.path().join("hidden"));
    std::fs::rename(&volumes, &hidden).expect("a directory");
    assert_eq!(
        docker.run(&["run", "--rm", "-m", "64m", "-v", "data:/d", "busybox", "true"]).code,
        Some(125)
    );
    assert!(berth("status").stdout.contains("volume default/data"), "{:?}", berth("status"));
    ok(&format!("volume restore data --from backups {backup}"));
    assert!(!berth("status").stdout.contains("default/data"), "{:?}", berth("status"));
}

/// Starts a container that runs `then` on SIGUSR1. Returns once the signal handler is installed.
fn start_on_signal(docker: &Docker, name: &str, then: &str) {
    let script = format!(
        "go=; trap go=1 USR1; echo ready; while [ -z \"$go\" ]; do sleep 0.1; done; {then}"
    );
    docker.ok(&["run", "-d", "--name", name, "-m", "64m", "busybox", "sh", "-c", &script]);
    wait::until(Duration::from_secs(30), "the container has installed its signal handler", || {
        let logs = docker.ok(&["logs", name]);
        if logs == "ready" { Ok(()) } else { Err(logs) }
    });
}
