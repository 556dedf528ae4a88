//! Tests volumes from the user's side. A volume's data outlives containers, hosts, power cuts and
//! cells, and a volume never has two writers at once.

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim, independently};
use berth_tests::docker::{Docker, finish, spawn};
use berth_tests::{by_length, command_line, leftovers, wait};

const SMALL: [&str; 4] = ["--hosts", "1", "--replicas", "1"];
/// The names of the two containers that compete for one volume.
const NAMES: [&str; 2] = ["one", "two"];
/// The host of each container in `NAMES`. The hosts differ, so that whenever the other container
/// takes over the volume, the volume also changes hosts.
const HOSTS: [&str; 2] = ["h1", "h2"];

fn load(docker: &Docker, image: &str) {
    docker.ok(&["load", "-i", Cell::image_archive(image).to_str().expect("a text path")]);
}

/// Creates both containers, each pinned to its host.
fn create_apart(cell: &Cell, docker: &Docker, command: &[&str]) {
    for (name, host) in NAMES.into_iter().zip(HOSTS) {
        let select = format!("who={name}");
        let rule = ["rule", "create", name, "--select", &select, "hosts", host];
        command_line::ok(cell, 1, &rule);
        let create = ["create", "--name", name, "--hostname", name, "-l", &select];
        let image = ["-v", "data:/data", "busybox"];
        docker.ok(&[&create[..], &image, command].concat());
    }
}

/// Starts the two containers that share a volume concurrently through different schedulers,
/// `rounds` times. Exactly one must run, on its own host, and the other must be refused because the
/// volume is in use. `inspect` is called with the container that runs.
fn race(cell: &Cell, rounds: usize, inspect: impl Fn(&str, usize)) {
    let clients = [cell.docker(1), cell.docker(2)];
    for round in 1..=rounds {
        let start = |at: usize| spawn(clients[at].command(&["start", NAMES[at]]));
        let [one, two] = [start(0), start(1)].map(|start| finish(start, "docker start"));
        let (at, refused) = match (one.code, two.code) {
            (Some(0), Some(1)) => (0, two),
            (Some(1), Some(0)) => (1, one),
            _ => panic!("round {round}: {one:?}, {two:?}"),
        };
        let winner = NAMES[at];
        let reason = format!("volume data is held by container {winner}");
        assert!(refused.stderr.contains(&reason), "round {round}: {refused:?}");
        assert_eq!(command_line::host_of(cell, winner), HOSTS[at], "round {round}");
        inspect(winner, round);
        clients[0].ok(&["kill", winner]);
        clients[1].ok(&["wait", winner]);
    }
}

#[test]
fn concurrent_starts_on_two_hosts_give_volume_to_exactly_one() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("vr", 24900, &["--hypervisor", "simulated"]);
    let docker = cell.docker(3);
    load(&docker, "busybox");
    create_apart(&cell, &docker, &["forever"]);
    race(&cell, by_length(40, 1000), |_, _| ());
}

#[test]
fn volume_data_survives_containers_host_changes_and_power_cuts() {
    let _claims = Claims::begin();
    let cell = Cell::up("vo", 25000);
    let docker = cell.docker(1);
    load(&docker, "busybox");
    independently(|| check_create_and_remove(&docker));
    independently(|| check_locking(&docker));
    independently(|| check_writer_race(&cell, &docker));
    independently(|| check_power_cuts(&cell, &docker));
    independently(|| check_online_resize(&cell, &docker));

    claim("removing the volumes leaves no files on the datastores");
    let names = docker.ok(&["volume", "ls", "-q"]);
    docker.ok(&["volume", "rm"].into_iter().chain(names.lines()).collect::<Vec<&str>>());
    leftovers::await_none(&cell);
}

fn check_create_and_remove(docker: &Docker) {
    claim("an unknown volume name creates a volume, filled from the image's directory");
    let run = ["run", "--rm", "-v", "mail:/var/spool", "busybox", "sh", "-c"];
    docker.ok(&[&run[..], &["echo kept > /var/spool/mail/new"]].concat());
    let read_only_run = ["run", "--rm", "-v", "mail:/other:ro", "busybox", "sh", "-c"];
    let output =
        docker.ok(&[&read_only_run[..], &["cat /other/mail/new; stat -c %u /other/mail"]].concat());
    assert_eq!(output, "kept\n8");
    assert_eq!(docker.ok(&["volume", "ls", "-q"]), "mail");

    claim("docker volume inspect reports the disk usage");
    wait::until(Duration::from_secs(30), "a host reports the volume's disk usage", || {
        let usage = docker.run(&["volume", "inspect", "-f", "{{.UsageData.Size}}", "mail"]);
        let has_usage = usage.stdout.trim().parse::<u64>().is_ok_and(|bytes| bytes > 0);
        if has_usage { Ok(()) } else { Err(format!("{usage:?}")) }
    });

    claim("a volume in use cannot be removed, and rm -v removes anonymous volumes");
    docker.ok(&["create", "--name", "user", "-v", "mail:/mail", "-v", "/own", "busybox", "true"]);
    assert_eq!(docker.ok(&["volume", "ls", "-q"]).lines().count(), 2);
    let used = docker.run(&["volume", "rm", "mail"]);
    assert!(used.code == Some(1) && used.stderr.contains("volume is in use"), "{used:?}");
    docker.ok(&["rm", "-v", "user"]);
    assert_eq!(docker.ok(&["volume", "ls", "-q"]), "mail");
    docker.ok(&["volume", "rm", "mail"]);

    claim("a new volume stays empty with nocopy");
    let bare = ["run", "--rm", "-v", "bare:/var/spool:nocopy", "busybox", "ls", "/var/spool"];
    assert_eq!(docker.ok(&bare), "");
}

fn check_locking(docker: &Docker) {
    claim("a volume allows either one writer or any number of readers");
    let run = |name: &str, mount: &str| {
        docker.run(&["run", "-d", "--name", name, "-v", mount, "busybox", "sleep", "1000"])
    };
    run("writer", "papers:/papers").expect_success("the first");
    for mount in ["papers:/papers", "papers:/papers:ro"] {
        let refused = run("late", mount);
        assert!(refused.stderr.contains("is held by container writer"), "{refused:?}");
        assert_eq!(
            refused.code,
            Some(125),
            "expected Docker's exit code for a container that cannot be run"
        );
        docker.ok(&["rm", "late"]);
    }
    docker.ok(&["rm", "-f", "writer"]);
    for name in ["reader", "other"] {
        run(name, "papers:/papers:ro").expect_success(name);
    }
    let write = docker.run(&["exec", "reader", "touch", "/papers/new"]);
    assert!(write.stderr.contains("Read-only file system"), "{write:?}");
    docker.ok(&["rm", "-f", "reader", "other"]);
}

fn check_writer_race(cell: &Cell, docker: &Docker) {
    claim("one of two racing containers on two hosts wins and sees all earlier writes");
    let script = "hostname >> /data/log; exec sleep 1000";
    create_apart(cell, docker, &["sh", "-c", script]);
    race(cell, by_length(3, 20), |winner, round| {
        wait::until(
            Duration::from_secs(30),
            "the winning container has written to the volume",
            || {
                let log = docker.run(&["exec", winner, "cat", "/data/log"]);
                let written = log.stdout.lines().count() == round
                    && log.stdout.ends_with(&format!("{winner}\n"));
                if written { Ok(()) } else { Err(format!("round {round}: {log:?}")) }
            },
        );
    });
    for name in NAMES {
        docker.ok(&["rm", name]);
        command_line::ok(cell, 1, &["rule", "delete", name]);
    }
}

fn check_power_cuts(cell: &Cell, docker: &Docker) {
    claim("synced data is intact after a power cut");
    let script = "touch /data/log; n=$(wc -l < /data/log); seq $n | cmp - /data/log && echo found $n; \
                  while :; do n=$((n+1)); echo $n >> /data/log; sync; echo $n; done";
    let run = ["run", "-d", "--name", "busy", "-v", "counted:/data", "busybox", "sh", "-c", script];
    docker.ok(&run);
    let mut synced = 0;
    for starts in 1.. {
        let log = || docker.ok(&["logs", "busy"]);
        let found: u64 =
            wait::until(Duration::from_secs(60), "the container resumes counting", || {
                let log = log();
                let runs: Vec<&str> = log.split("found ").skip(1).collect();
                match runs.last().filter(|last| runs.len() == starts && last.lines().count() > 10) {
                    Some(last) => {
                        Ok(last.lines().next().and_then(|n| n.parse().ok()).expect("a number"))
                    }
                    None => Err(format!("{} runs, {:?} lately", runs.len(), log.lines().last())),
                }
            });
        assert!(found >= synced, "start {starts} found {found} entries, but {synced} were synced");
        if starts > by_length(2, 50) {
            break;
        }
        cell.kill_hypervisors();
        assert_eq!(docker.ok(&["wait", "busy"]), "255");
        synced = log().lines().last().and_then(|n| n.parse().ok()).expect("a number");
        docker.ok(&["start", "busy"]);
    }
    docker.ok(&["rm", "-f", "busy"]);
}

fn check_online_resize(cell: &Cell, docker: &Docker) {
    claim("a volume grows while its container runs");
    docker.ok(&["volume", "create", "-o", "Capacity=64MB", "small"]);
    docker.ok(&["run", "-d", "--name", "user", "-v", "small:/small", "busybox", "sleep", "1000"]);
    let mib = || -> u64 {
        let output = docker.ok(&["exec", "user", "df", "-m", "/small"]);
        let size =
            output.lines().last().and_then(|line| line.split_whitespace().nth(1)?.parse().ok());
        size.unwrap_or_else(|| panic!("no size in {output}"))
    };
    assert!((40..=64).contains(&mib()), "{} MiB", mib());
    command_line::ok(cell, 2, &["volume", "resize", "small", "256MiB"]);
    let await_more_than = |least: u64| {
        wait::until(Duration::from_secs(60), "the volume has grown", || {
            let now = mib();
            if now > least { Ok(()) } else { Err(format!("{now} MiB")) }
        });
    };
    await_more_than(200);
    claim("a volume can also be grown with a label, using only the Docker client");
    docker.ok(&["volume", "create", "--label", "berth.capacity=384MB", "small"]);
    await_more_than(300);
    docker.ok(&["rm", "-f", "user"]);
}

#[test]
fn volume_is_adopted_by_another_cell() {
    let _claims = Claims::begin();
    let (first, second) = (Cell::up_with("va", 25100, &SMALL), Cell::up_with("vb", 25200, &SMALL));
    let [old, new] = [&first, &second].map(|cell| cell.docker(1));
    for docker in [&old, &new] {
        load(docker, "busybox");
    }
    let run = |docker: &Docker, script: &str| {
        docker.run(&["run", "--rm", "-v", "data:/data", "busybox", "sh", "-c", script])
    };
    run(&old, "echo first > /data/file").expect_success("the first cell writes");

    claim("a second cell adopts a volume with its name and content");
    let [from, to] = [&first, &second].map(|cell| cell.datastore("shared").join("volumes"));
    std::fs::create_dir_all(&to).expect("a directory for volumes");
    std::os::unix::fs::symlink(from.join("default"), to.join("default")).expect("a link");
    let adopt = ["volume", "adopt", "--endpoint", "default", "--store", "default"];
    command_line::ok(&second, 1, &adopt);
    assert_eq!(new.ok(&["volume", "ls", "-q"]), "data");
    let output = run(&new, "cat /data/file; echo second > /data/file").expect_success("the second");
    assert_eq!(output, "first");

    claim("the first cell is refused when it mounts the adopted volume, and can forget it");
    let late = run(&old, "echo late > /data/file");
    assert!(late.code != Some(0) && late.stderr.contains("was written under"), "{late:?}");
    command_line::ok(&first, 1, &["volume", "forget", "data"]);
    assert_eq!(old.ok(&["volume", "ls", "-q"]), "");
    assert_eq!(run(&new, "cat /data/file").expect_success("the second again"), "second");
}
