//! Stateless containers survive a stalled datastore, and the loss of a host in a cell with only local disks.

use std::process::Command;
use std::time::Duration;

use berth_tests::cell::{Cell, fetch};
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::{self, host_of};
use berth_tests::docker::Docker;
use berth_tests::hosts::Host;
use berth_tests::namespaces::ran_as_root;
use berth_tests::tmpfs::Stallable;
use berth_tests::wait;
use rustix::process::Signal;

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn stateless_task_returns_twice_in_a_cell_with_only_local_disks() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let arguments = ["--hosts", "4", "--replicas", "1", "--hypervisor", "simulated"];
    let mut cell = Cell::up_with("nn", 27700, &arguments);
    cell.kill_up();
    let docker = start_service_without_shared_datastore(&cell);
    let await_task = |not_on: &str| {
        wait::until(TIMEOUT, "the task runs on a live host", || {
            let task = docker.ok(&["ps", "-q", "--filter", "status=running"]);
            let host = (!task.is_empty()).then(|| host_of(&cell, &task));
            host.filter(|host| host != not_on).ok_or(task)
        })
    };
    let mut host = await_task("");
    for (round, copies) in [(1, 3), (2, 4)] {
        claim("three live hosts get the image");
        await_copies(&cell, copies);

        claim("the task restarts elsewhere before its host is diagnosed as unheard");
        let victim = Host::all(&cell).into_iter().find(|it| it.name == host).expect("a host");
        let killed_at = wait::now();
        victim.signal(&cell, Signal::KILL);
        host = await_task(&host);
        eprintln!("round {round}: the task is back after {:?}", wait::now() - killed_at);
        let incidents =
            command_line::json(&cell, 1, &["incident", "list", "--host", &victim.name, "--open"]);
        let number = incidents[0]["number"].to_string();
        let incident = command_line::json(&cell, 1, &["incident", "show", &number]);
        let timeline = incident["timeline"].as_array().expect("a timeline");
        let first = timeline
            .iter()
            .find(|it| it["what"] == "decided" || it.to_string().contains("unheard"));
        assert_eq!(first.map(|it| &it["what"]), Some(&"decided".into()), "{incident}");
    }
}

#[test]
fn image_copy_that_is_lost_while_its_host_is_off_is_made_again() {
    let arguments = ["--replicas", "1", "--hypervisor", "simulated"];
    let cell = Cell::up_with("nl", 32_500, &arguments);
    let docker = start_service_without_shared_datastore(&cell);
    await_copies(&cell, 3);
    let home = host_of(&cell, &docker.ok(&["ps", "-q"]));
    let host = if home == "h1" { "h2" } else { "h1" };
    let state = cell.state.path().to_string_lossy();
    let images = cell.datastore(&format!("{host}-local")).join("images");
    let count = || std::fs::read_dir(&images).expect("a directory").count();
    let before = count();
    command_line::ok(&cell, 1, &["host", "kill", host, "--state", &state]);
    std::fs::remove_dir_all(&images).and_then(|()| std::fs::create_dir(&images)).expect("files");
    wait::until(TIMEOUT, "the host is missed", || {
        let view = command_line::json(&cell, 1, &["get", "host", host]);
        if view["state"] == "connected" { Err(view.to_string()) } else { Ok(()) }
    });
    command_line::ok(&cell, 1, &["host", "revive", host, "--state", &state]);
    wait::until(TIMEOUT, "the files are back", || match count() {
        now if now == before => Ok(()),
        now => Err(format!("{now} of {before} entries")),
    });
    await_copies(&cell, 3);
}

fn start_service_without_shared_datastore(cell: &Cell) -> Docker {
    let (docker, shared) = (cell.docker(1), cell.datastore("shared"));
    std::fs::rename(&shared, shared.with_extension("away")).expect("a datastore is a folder");
    wait::until(TIMEOUT, "no host reaches a shared datastore", || {
        let view = command_line::json(cell, 1, &["get", "datastore", "shared"]);
        if view["hosts"][0].is_null() { Ok(()) } else { Err(view.to_string()) }
    });
    docker.load(&["busybox"]);
    docker.ok(&["swarm", "init"]);
    docker.ok(&[
        "service",
        "create",
        "-q",
        "--no-resolve-image",
        "--name=web",
        "busybox",
        "forever",
    ]);
    docker
}

fn await_copies(cell: &Cell, copies: usize) {
    wait::until(TIMEOUT, "the image is copied", || {
        let images = command_line::json(cell, 1, &["get", "images"]);
        let count = images[0]["datastores"].as_array().map_or(0, Vec::len);
        if count == copies { Ok(()) } else { Err(images.to_string()) }
    });
}

#[test]
fn container_that_prints_answers_during_a_stall_and_keeps_all_output() {
    const PORT: u16 = 27880;
    let _claims = Claims::begin();
    // Mount before creating the cell, so that the file system is dropped after the cell.
    let disk = Stallable::mount(64 << 10);
    let arguments = ["--hosts", "2", "--replicas", "1"];
    let mut cell = Cell::up_prepared_with("sl", 27800, &arguments, |state| {
        std::fs::create_dir(state.join("datastores")).expect("a directory for datastores");
        std::fs::create_dir(disk.path().join("shared")).expect("a datastore");
        std::os::unix::fs::symlink(disk.path().join("shared"), state.join("datastores/shared"))
            .expect("a link in the state directory");
    });
    let docker = cell.docker(1);
    docker.load(&["busybox"]);
    // Each request prints its query and that many KiB, and writes to no disk.
    let script = "mkdir /dev/shm/cgi-bin; cd /dev/shm; \
        printf '#!/bin/sh\\n(echo $QUERY_STRING; yes $(seq -s \"\" 377) | head -n $QUERY_STRING) >/proc/1/fd/1; echo; echo ok' \
        >run; cp run cgi-bin/print; chmod +x cgi-bin/print; exec httpd -f -h /dev/shm";
    let publish = format!("{PORT}:80");
    let run = ["run", "-d", "--name=web", "--read-only", "--tmpfs=/dev/shm:exec", "-p", &publish];
    docker.ok(&[&run[..], &["busybox", "sh", "-c", script]].concat());
    let mut expected = Vec::new();
    let mut print = |kib: usize| {
        wait::until(TIMEOUT, "the server answers", || {
            fetch(&format!("http://127.0.0.1:{PORT}/run"))
        });
        let url = format!("http://127.0.0.1:{PORT}/cgi-bin/print?{kib}");
        let answer = Command::new("curl").args(["-sS", "--max-time", "120", &url]).output();
        let answer = answer.expect("`curl` is on PATH");
        assert_eq!(answer.stdout, b"ok\n", "{answer:?}");
        let line = String::from_iter((1..=377).map(|n| n.to_string()));
        expected.extend([kib.to_string()].into_iter().chain(vec![line; kib]));
    };
    print(1);

    claim("the container answers and prints while its datastore is stalled");
    let stall = disk.stall();
    print(2048);
    print(2);
    drop(stall);

    claim("a container that exits during a stall is not healthy while it waits for its disk");
    let publish = format!("{}:80", PORT + 1);
    let check = ["--health-cmd=netstat -lt | grep LISTEN", "--health-interval=1s", "-p", &publish];
    let run = ["busybox", "sh", "-c", "date >/f; nc -l -p 80 -e true"];
    docker.ok(&[&["run", "-d", "--name=once"], &check[..], &run].concat());
    let await_status = |part: &str| {
        wait::until(TIMEOUT, part, || {
            let status = docker.ok(&["ps", "-a", "--filter=name=once", "--format={{.Status}}"]);
            if status.contains(part) { Ok(()) } else { Err(status) }
        });
    };
    await_status("(healthy)");
    let stall = disk.stall();
    let client = std::net::TcpStream::connect(("127.0.0.1", PORT + 1)).expect("a published port");
    await_status("(health: starting)");
    drop((stall, client));
    await_status("Exited (0)");

    claim("the container answers and prints without a node or a keeper");
    cell.kill_up();
    cell.kill_processes(&["node", "keeper"]);
    print(1024);
    cell.kill_processes(&["scheduler", "switch"]);
    cell.start();

    claim("more output than the buffer holds passes through it, before and after a migration");
    (0..9).for_each(|_| print(4096));
    let home = host_of(&cell, "web");
    command_line::ok(&cell, 1, &["migrate", "web"]);
    assert_ne!(host_of(&cell, "web"), home);
    (0..9).for_each(|_| print(4096));

    claim("the log has every line");
    docker.ok(&["kill", "web"]);
    docker.ok(&["wait", "web"]);
    let log = docker.ok(&["logs", "web"]);
    assert!(log == expected.join("\n"), "{} of {} lines", log.lines().count(), expected.len());
}
