//! Runs many containers, concurrently and sequentially. No container may fail, no exit code may be
//! lost, and nothing may leak. `BERTH_LONG=1` raises the counts to those of a busy day.

use std::process::{Child, Command};
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, Outcome, finish, spawn};
use berth_tests::{is_long, leftovers, wait};

struct Crowd {
    at_once: usize,
    in_a_row: usize,
    created: usize,
}

fn crowd() -> Crowd {
    if is_long() {
        Crowd { at_once: 50, in_a_row: 1000, created: 500 }
    } else {
        Crowd { at_once: 10, in_a_row: 8, created: 60 }
    }
}

#[test]
fn a_crowd_comes_and_goes() {
    let _claims = Claims::begin();
    let cell = Cell::up("cr", 24300);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    docker.ok(&["run", "--rm", "-m", "64m", "busybox", "true"]);
    let before = open_files(&cell);
    let Crowd { at_once, in_a_row, created } = crowd();

    claim("many start at once, while the endpoint answers");
    run_at_once(&docker, &cell.docker(2), at_once);

    claim("one after the other, each with its own output and exit code");
    let began = wait::now();
    for number in 0..in_a_row {
        let outcome = finish(spawn(run(&docker, number)), "docker run");
        assert_eq!((outcome.code, outcome.stdout), expected(number), "{}", outcome.stderr);
    }
    eprintln!("{in_a_row} in a row: {:.1} s", began.elapsed().as_secs_f64());

    claim("many are made and removed at once");
    let made = in_parallel(created, |number| {
        docker.command(&["create", "--name", &format!("made-{number}"), "busybox", "true"])
    });
    assert!(made.iter().all(|outcome| outcome.code == Some(0)), "{made:?}");
    assert_eq!(docker.ok(&["ps", "-aq"]).lines().count(), created);
    let removed =
        in_parallel(created, |number| cell.docker(2).command(&["rm", &format!("made-{number}")]));
    assert!(removed.iter().all(|outcome| outcome.code == Some(0)), "{removed:?}");

    claim("nothing of them is left");
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
    leftovers::await_none(&cell);
    wait::until(Duration::from_secs(60), "no hypervisor runs", || {
        let left = cell.hypervisors();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    // Allow some slack: spare VMs hold about 50 descriptors in total, and extra spares are kept for
    // a minute after a burst. A leak of one descriptor per container would exceed the slack.
    let few = (at_once + in_a_row + created) * 3 / 4;
    wait::until(Duration::from_secs(120), "its files are closed", || {
        let now = open_files(&cell);
        if now <= before + few { Ok(()) } else { Err(format!("{now} are open, {before} were")) }
    });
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
    let began = wait::now();
    let children: Vec<_> = (0..count).map(|number| spawn(run(docker, number))).collect();
    let mut longest = Duration::ZERO;
    while other.ok(&["ps", "-aq"]).lines().count() > count / 2 {
        for question in [&["ps", "-a"][..], &["info"]] {
            let asked = wait::now();
            other.ok(question);
            longest = longest.max(asked.elapsed());
        }
    }
    for (number, child) in children.into_iter().enumerate() {
        let outcome = finish(child, "docker run");
        assert_eq!((outcome.code, outcome.stdout), expected(number), "{}", outcome.stderr);
    }
    let (all, longest) = (began.elapsed().as_secs_f64(), longest.as_secs_f64());
    eprintln!(
        "{count} at once: {all:.1} s; the longest `docker ps` or `info` meanwhile {longest:.2} s"
    );
}

/// Runs `count` commands, twenty at a time.
fn in_parallel(count: usize, command: impl Fn(usize) -> Command) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let numbers: Vec<usize> = (0..count).collect();
    for some in numbers.chunks(20) {
        let children: Vec<Child> = some.iter().map(|number| spawn(command(*number))).collect();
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
