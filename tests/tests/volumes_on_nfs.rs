//! Tests volumes on an NFS server. Several containers can write one volume, and a hung server
//! blocks only the containers that use it.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, finish_within, spawn};
use berth_tests::namespaces::ran_as_root;
use berth_tests::nfs::NfsServer;
use berth_tests::{command_line, leftovers, wait};

#[test]
fn containers_share_nfs_volume_and_survive_server_hang() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let cell = Cell::up_with("nf", 25300, &["--hosts", "2", "--replicas", "1"]);
    let server = NfsServer::start(&cell);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);

    claim("an NFS store gives each volume its own directory with the configured owner");
    let export = format!("{}?uid=1000&gid=100&vers=4.1", server.url);
    let set = ["volume-store", "set", "files", "--endpoint", "default", "--nfs", &export];
    command_line::ok(&cell, 1, &set);
    let sized = docker.run(&["volume", "create", "-o", "VolumeStore=files", "-o", "Capacity=1GB"]);
    assert!(sized.stderr.contains("volumes have no Capacity"), "{sized:?}");
    docker.ok(&["volume", "create", "-o", "VolumeStore=files", "shared"]);

    claim("two containers on two hosts write the volume concurrently");
    // The loop keeps writing to a file that stays open, so that the guest has cached data for that
    // file wherever the loop may block on the NFS server.
    let write = "while :; do echo; date +%s%N > /shared/$0; sleep 0.1; done > /shared/$0.open";
    let mount = ["-m", "64m", "-v", "shared:/shared", "busybox"];
    for (name, host) in [("one", "h1"), ("two", "h2")] {
        let select = format!("who={name}");
        let rule = ["rule", "create", name, "--select", &select, "hosts", host];
        command_line::ok(&cell, 1, &rule);
        let run = ["run", "-d", "--name", name, "-l", &select];
        docker.ok(&[&run[..], &mount, &["sh", "-c", write, name]].concat());
        assert_eq!(command_line::host_of(&cell, name), host);
    }
    await_new_data(&docker, "one", "two");
    await_new_data(&docker, "two", "one");
    let metadata =
        std::fs::metadata(server.files().join("default/shared")).expect("the volume's directory");
    assert_eq!((metadata.uid(), metadata.gid()), (1000, 100));

    claim("other operations keep working while the NFS server hangs");
    let state = || docker.ok(&["volume", "inspect", "-f", "{{.Status.berth.server}}", "shared"]);
    assert_eq!(state(), "answers");
    server.pause();
    assert_eq!(state(), "does not answer");
    assert_eq!(docker.ok(&["ps", "-q"]).lines().count(), 2);
    assert_eq!(docker.ok(&["run", "--rm", "-m", "64m", "busybox", "echo", "here"]), "here");
    let stop = spawn(docker.command(&["stop", "-t", "1", "one"]));

    claim("a start that needs the hung server fails with a clear error");
    let late = docker.run(&[&["run", "--name", "late"][..], &mount, &["true"]].concat());
    let address = server.url.split('/').nth(2).expect("an address");
    let reason = format!("NFS server {address} does not respond");
    assert!(late.code != Some(0) && late.stderr.contains(&reason), "{late:?}");

    claim("a stop ends at the flush deadline, and an event says that writes may be lost");
    finish_within(stop, "docker stop", Duration::from_secs(300)).expect_success("docker stop");
    let filter = "event=writes-may-be-lost";
    let format = "{{.Actor.Attributes.name}}";
    let events =
        ["events", "--since", "1", "--until", "0s", "--filter", filter, "--format", format];
    let error = docker.ok(&["inspect", "-f", "{{.State.Error}}", "one"]);
    assert!(error.contains("120 s") && error.contains("writes may be lost"), "{error}");
    wait::until(Duration::from_secs(30), "the event is listed among past events", || {
        Some(docker.ok(&events)).filter(|names| names != "one").map_or(Ok(()), Err)
    });
    assert!(command_line::ok(&cell, 1, &["events"]).contains("writes-may-be-lost"));
    server.resume();

    claim("blocked containers resume when the server responds again");
    await_new_data(&docker, "two", "two");
    docker.ok(&["rm", "-f", "one", "two", "late"]);
    docker.ok(&["volume", "rm", "shared"]);
    leftovers::await_none(&cell);
}

/// Waits until the container `reader` sees new data from the container `writer`.
fn await_new_data(docker: &Docker, reader: &str, writer: &str) {
    let file = format!("/shared/{writer}");
    let read = || docker.run(&["exec", reader, "cat", &file]);
    let before = read().stdout;
    wait::until(Duration::from_secs(120), "the reader sees new data from the writer", || {
        let now = read();
        let has_new_data = !now.stdout.is_empty() && now.stdout != before;
        if has_new_data { Ok(()) } else { Err(format!("{now:?}")) }
    });
}
