//! Shared volumes: writers on several hosts, locks, migrations, and the loss of the file server's host.

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::Docker;
use berth_tests::{command_line, wait};

const TIMEOUT: Duration = Duration::from_secs(240);

/// A Compose project whose service `writer` holds a lock, appends a number to a file, syncs the
/// file, and only then prints the number.
const PROJECT: &str = r#"
services:
  writer:
    image: debian
    mem_limit: 128m
    init: true
    labels: {role: client}
    volumes: ["data:/data"]
    command:
      - flock
      - /data/lock
      - sh
      - -c
      - |
        n=1
        while echo $$n | dd of=/data/log oflag=append conv=notrunc,fsync status=none; do
          echo $$n; n=$$((n + 1)); sleep 0.5
        done
  other:
    image: debian
    mem_limit: 128m
    init: true
    network_mode: none
    volumes: ["data:/data", "second:/etc/apt"]
    command: sleep infinity
volumes:
  data: {}
  second:
    driver_opts: {Shared: "true"}
"#;

#[test]
fn shared_volume_keeps_locks_and_synced_writes_across_migration_and_failover() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("sv", 25400, &["--replicas", "1"]);
    let berth = |line: &str| command_line::ok(&cell, 1, &line.split(' ').collect::<Vec<_>>());
    berth("ha set default --lease-seconds 10");
    berth("rule create clients --select role=client hosts h1 h2");
    berth("rule create server --select berth.file-server=app_data hosts h2 h3");
    let docker = cell.docker(1);
    for image in ["debian", "busybox"] {
        docker.ok(&["load", "-i", Cell::image_archive(image).to_str().expect("a text path")]);
    }
    docker.install_plugins();
    let file = cell.state.path().join("compose.yaml");
    std::fs::write(&file, PROJECT).expect("a Compose file");
    let compose = ["compose", "-f", file.to_str().expect("a text path"), "-p", "app"];
    let other = |script: &str| docker.run(&["exec", "app-other-1", "sh", "-c", script]);
    let is_locked = || {
        let outcome = other("flock -n /data/lock echo free || echo locked");
        outcome.expect_success("flock") == "locked"
    };
    let move_to = |name: &str, host: &str| {
        if command_line::host_of(&cell, name) != host {
            berth(&format!("migrate {name} --to {host}"));
        }
    };

    claim(
        "a volume that two services use is shared with a warning; its file server and storage NIC are hidden",
    );
    let up = docker.run(&[&compose[..], &["up", "-d"]].concat());
    assert!(up.code == Some(0) && up.stderr.contains("also writes volume app_data"), "{up:?}");
    assert_eq!(
        docker.ok(&["volume", "inspect", "-f", "{{.Status.berth.options.Shared}}", "app_data"]),
        "true"
    );
    assert_eq!(docker.ok(&["ps", "-aq"]).lines().count(), 2);
    assert_eq!(docker.ok(&["network", "ls", "-q", "--filter", "type=custom"]).lines().count(), 1);
    assert!(!other("ls /sys/class/net").expect_success("ls").contains("vlan"));
    other("test -f /etc/apt/apt.conf.d/01autoremove")
        .expect_success("the image fills a new volume");
    await_write(&docker);
    assert!(is_locked());

    claim("a read-only client cannot write, even if it remounts the volume");
    let script = "head -1 /data/log; mount -o remount,bind,rw -t none /data /data && echo remounted; touch /data/new";
    let reader = ["run", "--rm", "-m", "128m", "--cap-add", "SYS_ADMIN", "-v", "app_data:/data:ro"];
    let refused = docker.run(&[&reader[..], &["busybox", "sh", "-c", script]].concat());
    assert_eq!(refused.stdout.trim(), "1\nremounted", "{refused:?}");
    assert!(refused.stderr.contains("Read-only file system"), "{refused:?}");

    claim("a writer and the file server migrate");
    let server = holder(&docker, "app_data");
    let other_host = if command_line::host_of(&cell, "app-writer-1") == "h1" { "h2" } else { "h1" };
    for host in [other_host, "h1"] {
        move_to("app-writer-1", host);
    }
    for host in ["h2", "h3"] {
        move_to(&server, host);
    }
    await_write(&docker);
    assert!(is_locked());

    claim("after the file server's host dies, the writer keeps its lock and resumes");
    move_to("app-other-1", "h2");
    berth(&format!("host kill h3 --state {}", cell.state.path().display()));
    wait::until(TIMEOUT, "the file server fails over", || {
        let vm = command_line::json(&cell, 1, &["get", "container-vm", &server]);
        if vm["host"] == "h2" && vm["state"]["phase"] == "running" {
            Ok(())
        } else {
            Err(vm.to_string())
        }
    });
    await_write(&docker);
    assert!(is_locked());

    claim("no synced write is lost, and the lock is released when its container stops");
    docker.ok(&["stop", "app-writer-1"]);
    let log = other("cat /data/log").expect_success("cat");
    let stored: Vec<usize> = log.lines().map(|line| line.parse().expect("a number")).collect();
    assert_eq!(stored, (1..=stored.len()).collect::<Vec<_>>());
    assert!(stored.len() >= writes(&docker));
    assert!(!is_locked());

    claim("docker cp on a stopped container works, except on its shared volume");
    assert!(docker.ok(&["cp", "app-writer-1:/etc/debian_version", "-"]).contains("debian_version"));
    let refused = docker.run(&["cp", "app-writer-1:/data/log", "-"]);
    assert!(refused.stderr.contains("is on shared volume app_data"), "{refused:?}");
    let refused = docker.run(&["cp", compose[2], "app-writer-1:/data/copied"]);
    assert!(refused.stderr.contains("is on shared volume app_data"), "{refused:?}");

    claim("file servers run only while their volumes are in use");
    docker.ok(&["stop", "app-other-1"]);
    let await_count = |kind: &str, count: usize| {
        wait::until(TIMEOUT, kind, || {
            let list = command_line::json(&cell, 1, &["get", kind]);
            let items = list.get("items").unwrap_or(&list).as_array().expect("a list");
            if items.len() == count { Ok(()) } else { Err(list.to_string()) }
        });
    };
    await_count("container-vms", 2);
    docker.ok(&["start", "app-other-1"]);
    assert_eq!(other("cat /data/log").expect_success("cat"), log);
    docker.ok(&[&compose[..], &["down", "-v"]].concat());
    await_count("container-vms", 0);
    await_count("volumes", 0);
}

/// The name of the container VM that the volume's disk is attached to.
fn holder(docker: &Docker, volume: &str) -> String {
    docker.ok(&["volume", "inspect", "-f", "{{.Status.berth.holder}}", volume])
}

/// The number of writes that the writer has synced.
fn writes(docker: &Docker) -> usize {
    docker.ok(&["logs", "app-writer-1"]).lines().count()
}

fn await_write(docker: &Docker) {
    let before = writes(docker);
    // Wait for two more lines of output, because the first may report a write that was synced
    // before this call.
    wait::until(TIMEOUT, "the writer resumes writing", || {
        if writes(docker) > before + 1 { Ok(()) } else { Err(format!("{before} writes")) }
    });
}
