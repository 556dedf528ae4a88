//! Runs many containers, concurrently and sequentially. No container may fail, no exit code may be
//! lost, and nothing may leak. `BERTH_LONG=1` raises the counts to those of a busy day.

use std::process::{Child, Command};
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, Outcome, finish, spawn};
use berth_tests::{is_long, leftovers, wait};

struct Counts {
    at_once: usize,
    in_a_row: usize,
    created: usize,
}

fn counts() -> Counts {
    if is_long() {
        Counts { at_once: 50, in_a_row: 1000, created: 500 }
    } else {
        Counts { at_once: 10, in_a_row: 8, created: 60 }
    }
}

#[test]
fn many_containers_run_and_are_removed_without_leaks() {
    let _claims = Claims::begin();
    let cell = Cell::up("cr", 24300);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    docker.ok(&["run", "--rm", "-m", "64m", "busybox", "true"]);
    let before = open_files(&cell);
    let Counts { at_once, in_a_row, created } = counts();

    claim("many containers start concurrently while the endpoint stays responsive");
    run_at_once(&docker, &cell.docker(2), at_once);

    claim("sequential containers each have their own output and exit code");
    let started = wait::now();
    for number in 0..in_a_row {
        let outcome = finish(spawn(run(&docker, number)), "docker run");
        assert_eq!((outcome.code, outcome.stdout), expected(number), "{}", outcome.stderr);
    }
    eprintln!("{in_a_row} in a row: {:.1} s", started.elapsed().as_secs_f64());

    claim("many containers are created and removed concurrently");
    let creations = in_parallel(created, |number| {
        docker.command(&["create", "--name", &format!("made-{number}"), "busybox", "true"])
    });
    assert!(creations.iter().all(|outcome| outcome.code == Some(0)), "{creations:?}");
    assert_eq!(docker.ok(&["ps", "-aq"]).lines().count(), created);
    let removed =
        in_parallel(created, |number| cell.docker(2).command(&["rm", &format!("made-{number}")]));
    assert!(removed.iter().all(|outcome| outcome.code == Some(0)), "{removed:?}");

    claim("no container, hypervisor or file descriptor is leaked");
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
    leftovers::await_none(&cell);
    wait::until(Duration::from_secs(60), "no hypervisor runs", || {
        let left = cell.hypervisors();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    // Allow more open file descriptors than before the test: spare VMs hold about 50 in total, and
    // extra spares are kept for a minute after a burst of starts. A leak of one descriptor per
    // container would still exceed this margin.
    let slack = (at_once + in_a_row + created) * 3 / 4;
    wait::until(
        Duration::from_secs(120),
        "the cell has closed the containers' file descriptors",
        || {
            let now = open_files(&cell);
            if now <= before + slack {
                Ok(())
            } else {
                Err(format!("{now} are open, {before} were"))
            }
        },
    );
}

/// A `docker run` command whose output and exit code are derived from `number`.
fn run(docker: &Docker, number: usize) -> Command {
    let script = format!("echo {number}; exit {}", number % 100);
    docker.command(&["run", "--rm", "-m", "64m", "busybox", "sh", "-c", &script])
}

fn expected(number: usize) -> (Option<i32>, String) {
    (i32::try_from(number % 100).ok(), format!("{number}\n"))
}

fn run_at_once(docker: &Docker, other: &Docker, count: usize) {
    let started = wait::now();
    let children: Vec<_> = (0..count).map(|number| spawn(run(docker, number))).collect();
    let mut longest = Duration::ZERO;
    while other.ok(&["ps", "-aq"]).lines().count() > count / 2 {
        for arguments in [&["ps", "-a"][..], &["info"]] {
            let request_started = wait::now();
            other.ok(arguments);
            longest = longest.max(request_started.elapsed());
        }
    }
    for (number, child) in children.into_iter().enumerate() {
        let outcome = finish(child, "docker run");
        assert_eq!((outcome.code, outcome.stdout), expected(number), "{}", outcome.stderr);
    }
    let (all, longest) = (started.elapsed().as_secs_f64(), longest.as_secs_f64());
    eprintln!(
        "{count} at once: {all:.1} s; the longest `docker ps` or `info` meanwhile {longest:.2} s"
    );
}

/// Runs `count` commands, twenty at a time.
fn in_parallel(count: usize, command: impl Fn(usize) -> Command) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let numbers: Vec<usize> = (0..count).collect();
    for batch in numbers.chunks(20) {
        let children: Vec<Child> = batch.iter().map(|number| spawn(command(*number))).collect();
        outcomes.extend(children.into_iter().map(|child| finish(child, "docker")));
    }
    outcomes
}

/// The total number of open file descriptors of the cell's processes.
fn open_files(cell: &Cell) -> usize {
    let pids = ["scheduler", "node", "keeper", "switch"]
        .into_iter()
        .flat_map(|kind| cell.pids(kind, None));
    pids.map(|pid| std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)).sum()
}
