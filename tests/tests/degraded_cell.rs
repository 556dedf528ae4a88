//! The command line on a cell that is full or has broken machines. The hypervisor is simulated.

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::Outcome;
use berth_tests::hosts::send;
use berth_tests::{command_line, wait};
use rustix::process::Signal;
use std::time::Duration;

#[test]
fn cli_works_and_reports_problems_on_degraded_cell() {
    let _claims = Claims::begin();
    let options =
        "--hypervisor simulated --isolation processes --spares 0 --hosts 2 --host-memory-mib 1024";
    let cell = Cell::up_with("dg", 28800, &Vec::from_iter(options.split(' ')));
    cell.docker(1).load(&["busybox"]);
    check_previews(&cell);
    check_growth(&cell);
    check_quick_reboot(&cell);
    check_shutdown_without_room(&cell);
    check_frozen_scheduler(&cell);
    check_broken_hosts(&cell);
}

fn check_previews(cell: &Cell) {
    claim("maintenance and disk moves warn before they lower protection");
    berth(cell, "run -d --name web -m 64m --host h1 --datastore shared busybox forever");
    berth(cell, "unpin web");
    assert!(berth(cell, "maintenance h2 --dry-run").contains("cannot fail over"));
    berth(cell, "stop web");
    for line in ["migrate web --datastore h1-local", "datastore drain shared --to h1-local"] {
        let text = berth(cell, &format!("{line} --dry-run"));
        assert!(
            text.contains("delta-disk") && text.contains("only one host reaches (default/web)"),
            "{text}"
        );
    }

    claim("a blocked datastore drain is predicted, and shows in the status");
    let blocked = run(cell, "datastore drain shared");
    assert!(blocked.code == Some(1) && blocked.stderr.contains("web stays: "), "{blocked:?}");
    assert!(berth(cell, "status").contains("still holds disks"));
    berth(cell, "datastore maintenance shared --off");

    claim("a datastore drain moves a reservation");
    berth(cell, "maintenance h2");
    berth(cell, "place --reserve -m 64m --disk 1g");
    berth(cell, "maintenance h2 --off");
    assert!(berth(cell, "get placements -o json").contains("\"shared\""));
    berth(cell, "datastore drain shared --to h1-local");
    let held = berth(cell, "get placements -o json");
    assert!(held.contains("h1-local") && !held.contains("\"shared\""), "{held}");
    berth(cell, "datastore maintenance shared --off");
}

fn check_growth(cell: &Cell) {
    claim("an update whose larger tasks admission control would refuse stops no task");
    let docker = |line: &str| cell.docker(1).run(&Vec::from_iter(line.split(' ')));
    docker("swarm init").expect_success("swarm init");
    docker("service create -d --no-resolve-image --name api --limit-memory 64m busybox forever")
        .expect_success("service create");
    wait::until(Duration::from_secs(60), "the service is ready", || {
        let list = berth(cell, "get services");
        if list.contains("1/1") { Ok(()) } else { Err(list) }
    });
    berth(cell, "policy set default --tolerate 1");
    berth(cell, "maintenance h2");
    let refused = docker("service update -d --limit-memory 600m api");
    assert!(
        refused.code == Some(1) && refused.stderr.contains("admission control would refuse"),
        "{refused:?}"
    );
    claim("a rollback to larger tasks is refused in the same way");
    berth(cell, "policy set default --tolerate 0");
    for size in ["600m", "64m"] {
        docker(&format!("service update -q --update-monitor 1s --limit-memory {size} api"))
            .expect_success(size);
    }
    berth(cell, "policy set default --tolerate 1");
    let refused = docker("service rollback -d api");
    assert!(
        refused.code == Some(1) && refused.stderr.contains("the rollback would stop"),
        "{refused:?}"
    );
    for line in ["service delete api", "maintenance h2 --off", "policy set default --tolerate 0"] {
        berth(cell, line);
    }
}

fn check_quick_reboot(cell: &Cell) {
    claim("a reboot ends even if the leader has not missed the host");
    berth(cell, "host reboot h1");
    for verb in ["kill", "revive"] {
        berth(cell, &format!("host {verb} h1 --state {}", cell.state.path().display()));
    }
    wait::until(Duration::from_secs(60), "h1 is back in service", || {
        let host = command_line::json(cell, 1, &["get", "host", "h1"]);
        if host["condition"] == "connected" { Ok(()) } else { Err(host.to_string()) }
    });
}

fn check_shutdown_without_room(cell: &Cell) {
    // With overcommit, each host has room for three.
    for (host, names) in [("h2", ["v1", "v2"]), ("h1", ["older", "newer"])] {
        for name in names {
            berth(
                cell,
                &format!(
                    "run -d --name {name} -m 512m --host {host} --datastore shared busybox forever"
                ),
            );
            berth(cell, &format!("unpin {name}"));
        }
    }
    claim("a shutdown names each container that may go down, and fails if one does");
    let outcome = run(cell, "host shutdown h1");
    assert_eq!(outcome.code, Some(1), "{outcome:?}");
    for text in
        ["newer will be down", "may be down instead: older", "1 of its container VMs did not start"]
    {
        assert!(outcome.stderr.contains(text), "{text}: {outcome:?}");
    }
}

fn check_frozen_scheduler(cell: &Cell) {
    claim("reads and writes pass a frozen scheduler, and the status names it");
    let frozen = cell.leader() % 3 + 1;
    let (pid, api) = (
        cell.pids("scheduler", Some(frozen))[0],
        format!("--api {},{}", cell.api(frozen), cell.api(frozen % 3 + 1)),
    );
    send(pid, Signal::STOP);
    berth(cell, &format!("host undrain h1 {api}"));
    await_status(cell, &api, &[&format!("scheduler {frozen} is unreachable")]);
    send(pid, Signal::CONT);
}

fn check_broken_hosts(cell: &Cell) {
    claim("every scheduler lists a rejected host and a frozen keeper");
    let (config, keeper) =
        (cell.state.path().join("config/node-h2.toml"), cell.pids("keeper", Some(1))[0]);
    let text = std::fs::read_to_string(&config).expect("the node's configuration");
    std::fs::write(&config, text.replace("\"h2\"", "\"h1\"")).expect("a writable file");
    send(cell.pids("node", Some(2))[0], Signal::KILL);
    send(keeper, Signal::STOP);
    for replica in 1..=3 {
        await_status(
            cell,
            &format!("--api {}", cell.api(replica)),
            &["the host name `h1` is in use", "its keeper is down", "(incident "],
        );
    }
    send(keeper, Signal::CONT);

    claim("a dry run is refused like its command");
    let refused = run(cell, "cluster upgrade-hosts default --dry-run");
    assert!(refused.code == Some(1) && refused.stderr.contains("h2"), "{refused:?}");

    claim("the preview of a drain names the files that no host can list");
    let text = berth(cell, "datastore drain h2-local --dry-run");
    assert!(text.contains("replaced/ stays"), "{text}");
}

fn await_status(cell: &Cell, api: &str, problems: &[&str]) {
    wait::until(Duration::from_secs(90), "the status lists the problems", || {
        let outcome = run(cell, &format!("status -o json {api}"));
        let status: serde_json::Value =
            serde_json::from_str(&outcome.stdout).map_err(|_| outcome.stderr)?;
        let listed = status["attention"].to_string();
        if problems.iter().all(|it| listed.contains(it)) { Ok(()) } else { Err(listed) }
    });
}

fn berth(cell: &Cell, line: &str) -> String {
    run(cell, line).expect_success(line)
}

fn run(cell: &Cell, line: &str) -> Outcome {
    command_line::run(cell, 1, &Vec::from_iter(line.split(' ')))
}
