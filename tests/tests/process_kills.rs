//! Kills a cell's processes with SIGKILL. No acknowledged request may be lost or applied twice, and
//! container VMs must keep running.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts};
use berth_tests::{by_length, wait};

/// Number of times that the leader is killed.
fn rounds() -> usize {
    by_length(3, 20)
}

#[test]
fn killing_leader_neither_loses_nor_duplicates_acknowledged_containers() {
    let cell = Cell::up("ll", 17700);
    let docker = cell.docker(1);
    let archive = Cell::image_archive("busybox");
    docker.ok(&["load", "-i", archive.to_str().expect("a text path")]);

    let mut acknowledged = BTreeSet::new();
    let mut names = 0;
    let mut gaps = Vec::new();
    for round in 0..rounds() {
        let leader = cell.leader();
        let survivors: Vec<u16> = (1..=3).filter(|r| *r != leader).collect();
        // A client that starts container VMs one after the other while the leader dies.
        let runs = std::thread::spawn({
            let docker = cell.docker(survivors[0]);
            move || {
                let mut started = Vec::new();
                for run in 0..2 {
                    let name = format!("run-{round}-{run}");
                    let run = ["run", "-d", "-m", "64m", "--name", &name, "busybox", "true"];
                    let outcome = docker.run(&run);
                    if outcome.code == Some(0) {
                        started.push((name, outcome.stdout.trim().to_owned()));
                    }
                }
                started
            }
        });
        cell.kill_scheduler(leader);
        let killed = wait::now();
        // A surviving replica may return a retryable error, but must never report a false success.
        wait::until(Duration::from_secs(30), "a write is accepted again", || {
            names += 1;
            let name = format!("n{names}");
            let at = survivors[names % survivors.len()];
            let outcome = cell.docker(at).run(&["create", "--name", &name, "busybox", "true"]);
            if outcome.code == Some(0) {
                acknowledged.insert((name, outcome.stdout.trim().to_owned()));
                Ok(())
            } else {
                Err(format!("{outcome:?}"))
            }
        });
        gaps.push(killed.elapsed());
        acknowledged.extend(runs.join().expect("the client's thread ends"));
        cell.await_scheduler(leader);
    }
    let runs = acknowledged.iter().filter(|(name, _)| name.starts_with("run-")).count();
    assert!(runs >= rounds(), "too few `docker run -d` calls succeeded: {acknowledged:?}");
    let run = cell.docker(2).ok(&["run", "-d", "--name", "runs", "busybox", "sleep", "3600"]);
    acknowledged.insert(("runs".to_owned(), run));

    for replica in 1..=3 {
        let listed =
            cell.docker(replica).ok(&["ps", "-a", "--no-trunc", "--format", "{{.Names}} {{.ID}}"]);
        let mut seen = BTreeSet::new();
        for line in listed.lines() {
            let (name, id) = line.split_once(' ').expect("a name and an id");
            assert!(seen.insert((name.to_owned(), id.to_owned())), "{line} twice");
        }
        let names: BTreeSet<&String> = seen.iter().map(|(name, _)| name).collect();
        assert_eq!(names.len(), seen.len(), "duplicate container name: {seen:?}");
        for container in &acknowledged {
            assert!(
                seen.contains(container),
                "{container:?} was acknowledged but is missing: {listed}"
            );
        }
    }
    gaps.sort();
    println_report(&format!(
        "leader loss to next accepted write, {} rounds: median {:.2} s, worst {:.2} s",
        gaps.len(),
        gaps[gaps.len() / 2].as_secs_f64(),
        gaps[gaps.len() - 1].as_secs_f64()
    ));
}

#[test]
fn container_vms_survive_kill_of_all_berth_processes() {
    let mut cell = Cell::up_with("lp", 17800, few_starts());
    let docker = cell.docker(1);
    let archive = Cell::image_archive("busybox");
    docker.ok(&["load", "-i", archive.to_str().expect("a text path")]);
    let script = "i=0; while :; do echo line $i; i=$((i+1)); sleep 0.1; done";
    for name in ["one", "two", "three"] {
        docker.ok(&["run", "-d", "--name", name, "-m", "64m", "busybox", "sh", "-c", script]);
    }
    let before = cell.hypervisors();
    assert_eq!(before.len(), 3, "{before:?}");

    cell.kill_up();
    cell.kill_all_processes();
    assert_eq!(cell.hypervisors(), before, "the hypervisors keep running");
    let lines = |text: &str| text.lines().count();
    let written = cell.output_bytes();
    wait::until(
        Duration::from_secs(30),
        "container VMs keep writing output while berth is down",
        || {
            let now = cell.output_bytes();
            if now > written + 300 { Ok(()) } else { Err(format!("{written} -> {now} bytes")) }
        },
    );

    cell.start();
    assert_eq!(cell.hypervisors(), before, "the VMs must be adopted, not restarted");
    let docker = cell.docker(3);
    for name in ["one", "two", "three"] {
        wait::until(Duration::from_secs(60), "the node has adopted the container", || {
            let status = docker.run(&["inspect", "-f", "{{.State.Status}}", name]);
            if status.stdout.trim() == "running" { Ok(()) } else { Err(format!("{status:?}")) }
        });
        let logs =
            wait::until(Duration::from_secs(60), "the log has more than twenty lines", || {
                let logs = docker.ok(&["logs", name]);
                if lines(&logs) > 20 { Ok(logs) } else { Err(logs) }
            });
        for (number, line) in logs.lines().enumerate() {
            assert_eq!(line, format!("line {number}"), "{name} lost output");
        }
        docker.ok(&["kill", name]);
        assert_eq!(docker.ok(&["wait", name]), "137");
    }
}

/// Prints a measurement. Timings are never asserted.
fn println_report(text: &str) {
    eprintln!("{text}");
}
