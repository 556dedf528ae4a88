//! Tests that ordinary accidents and clean-ups destroy no data.

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::{command_line, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
const SHAPE: &str = "--hosts 2 --replicas 1 --isolation processes --spares 0";

#[test]
fn volumes_read_back_as_created_and_outlive_prunes_while_they_have_an_owner() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("ao", 31_100, &words(&format!("{SHAPE} --hypervisor simulated")));
    cell.docker(1).load(&["busybox"]);

    claim("a volume shows its driver, labels and options as they were created");
    docker(&cell, "volume create -d berth --label berth.capacity=32MB first");
    docker(&cell, "volume create -o Capacity=32MB second");
    for (name, created) in [
        ("first", json!(["berth", {"berth.capacity": "32MB"}, null])),
        ("second", json!(["local", null, {"Capacity": "32MB"}])),
    ] {
        berth(&cell, &format!("volume label {name} keep=yes"));
        docker(&cell, &format!("volume create -o Shared=true --label berth.capacity=64MB {name}"));
        let shown: Value =
            serde_json::from_str(&docker(&cell, &format!("volume inspect {name}"))).expect("JSON");
        assert_eq!(json!([shown[0]["Driver"], shown[0]["Labels"], shown[0]["Options"]]), created);
        let now = &shown[0]["Status"]["berth"];
        assert_eq!(
            (&now["labels"], &now["options"]["Shared"]),
            (&json!({"keep": "yes"}), &json!("true"))
        );
    }

    claim("a prune keeps what services, previous specs, pods and later labels protect");
    for volume in ["old", "db-3", "unused", "--label berth-pod.project=shop shop-pod-data"] {
        docker(&cell, &format!("volume create {volume}"));
    }
    docker(&cell, "swarm init");
    docker(&cell, "network create -d overlay back");
    docker(
        &cell,
        "service create -d --no-resolve-image --name db --replicas 0 --network back --mount src=old,dst=/d busybox top",
    );
    docker(
        &cell,
        "service update -d --no-resolve-image --network-rm back --mount-add src=db-{{.Task.Slot}},dst=/d db",
    );
    let pruned = docker(&cell, "volume prune -af --filter label!=keep");
    assert!(pruned.starts_with("Deleted Volumes:\nunused\n\n"), "{pruned}");
    assert_eq!(docker(&cell, "network prune -f"), "");
    refused(&cell, "network rm back", "in use by service db");
    refused(&cell, "volume rm old", "previous spec of service db");
    docker(&cell, "volume rm db-3 shop-pod-data");
    docker(&cell, "service update -d --no-resolve-image --label-add a=b db");
    docker(&cell, "volume rm old");
}

#[test]
fn disks_outlive_restores_and_failovers() {
    let _claims = Claims::begin();
    let mut cell = Cell::up_with("ad", 31_200, &words(SHAPE.trim_end_matches(" --spares 0")));
    cell.docker(1).load(&["busybox"]);
    berth(&cell, "ha set default --lease-seconds 10");

    claim("the restore of a volume keeps its snapshots and its previous disk");
    docker(&cell, "volume create -o Capacity=32MB data");
    shell(&cell, "run --rm -m 64m -v data:/d busybox", "echo monday >/d/f");
    berth(&cell, "volume backup data --to backups");
    assert_eq!(exchange(&cell, "data", "friday"), "monday");
    berth(&cell, "volume snapshot data friday");
    exchange(&cell, "data", "sunday");
    let backups =
        command_line::json(&cell, 1, &words("volume backups --endpoint default --from backups"));
    berth(&cell, &format!("volume restore data --from backups {}", text(&backups[0]["backup"])));
    assert_eq!(exchange(&cell, "data", "-"), "monday");
    berth(&cell, "volume restore data --snapshot friday");
    assert_eq!(exchange(&cell, "data", "-"), "friday");
    bring_back(&cell, "default/data");
    assert_eq!(exchange(&cell, "data", "last"), "sunday");

    claim("a restored cell finds the disks that were moved or created after its backup");
    docker(&cell, "run -d --name app -m 64m --stop-timeout 0 busybox sleep 3600");
    shell(&cell, "exec app", "echo own >/f; sync");
    docker(&cell, "stop app");
    exchange(&cell, "read", "old");
    let backup = cell.state.path().join("cell.backup").display().to_string();
    berth(&cell, &format!("backup {backup}"));
    berth(&cell, "migrate app --datastore h1-local");
    berth(&cell, "volume move data --to h2-local");
    exchange(&cell, "newer", "new");
    docker(&cell, "run -m 64m -v read:/d:ro busybox true");
    docker(&cell, "run -d --name holder -m 64m -v data:/d busybox sleep 3600");
    berth(&cell, "volume snapshot data attached");
    cell.restore(&backup, |_| ());
    docker(&cell, "rm -f holder");
    berth(&cell, "volume restore data --snapshot attached");
    docker(&cell, "start app");
    assert_eq!(docker(&cell, "exec app cat /f"), "own");
    assert_eq!(exchange(&cell, "data", "-"), "last");
    docker(&cell, "volume prune -af");
    assert!(berth(&cell, "hold ls").contains("volume/default/newer"));
    assert_eq!(exchange(&cell, "newer", "-"), "new");
    assert_eq!(exchange(&cell, "read", "-"), "old");

    claim("a delta disk that a failover replaced can be brought back");
    let state = cell.state.path().display();
    berth(&cell, &format!("host kill h1 --state {state}"));
    wait::until(TIMEOUT, "the container runs on a new disk", || {
        let outcome = cell.docker(1).run(&words("exec app test ! -e /f"));
        if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
    });
    berth(&cell, &format!("host revive h1 --state {state}"));
    docker(&cell, "stop app");
    let is_labelled = || docker(&cell, "inspect app").contains("berth.delta-replaced");
    assert!(is_labelled());
    bring_back(&cell, "default/app");
    assert!(!is_labelled());
    docker(&cell, "start app");
    assert_eq!(docker(&cell, "exec app cat /f"), "own");

    claim("a missing delta disk is not replaced by a blank one");
    docker(&cell, "stop app");
    let directory =
        cell.datastore("h1-local").join("containers").join(docker(&cell, "inspect -f {{.Id}} app"));
    std::fs::remove_dir_all(directory).expect("the container's directory");
    refused(&cell, "cp app:/f -", "disks could not be opened");
    for _ in 0..2 {
        refused(&cell, "start app", "disk is missing");
    }
}

#[test]
fn disks_lose_no_write_in_live_moves() {
    let cell = Cell::up_with("am", 31_300, &words(SHAPE));
    cell.docker(1).load(&["busybox"]);
    // The scan at the start of a copy takes longer on a large disk.
    docker(&cell, "volume create -o Capacity=16GB data");
    let script = "yes | dd of=/d/f bs=4k iflag=fullblock oflag=direct; test -s /d/f && \
                  dd if=/d/f bs=1M iflag=direct | tr -d 'y\\n' | wc -c";
    shell(&cell, "run -d --name writer -m 96m -v data:/d busybox", script);
    let local = format!("{}-local", command_line::host_of(&cell, "writer"));
    for datastore in [&local, "shared"].repeat(2) {
        berth(&cell, &format!("volume move data --to {datastore}"));
    }
    cell.docker(1).run(&words("exec writer killall yes"));
    docker(&cell, "wait writer");
    assert_eq!(docker(&cell, "logs writer"), "0", "the number of bytes that were lost");
}

/// Replaces the text in a volume's file, and returns the previous text.
fn exchange(cell: &Cell, volume: &str, text: &str) -> String {
    shell(
        cell,
        &format!("run --rm -m 64m -v {volume}:/d busybox"),
        &format!("cat /d/f; echo {text} >/d/f"),
    )
}

fn bring_back(cell: &Cell, owner: &str) {
    wait::until(TIMEOUT, "the replaced disk is brought back", || {
        let list = command_line::json(cell, 1, &words("replaced-disk ls"));
        let disk = list["items"].as_array().expect("disks").iter().find(|it| it["owner"] == owner);
        let id = text(&disk.ok_or_else(|| list.to_string())?["id"]);
        let outcome = command_line::run(cell, 1, &["replaced-disk", "restore", id]);
        if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
    });
}

fn refused(cell: &Cell, line: &str, reason: &str) {
    let outcome = cell.docker(1).run(&words(line));
    assert!(outcome.code != Some(0) && outcome.stderr.contains(reason), "{line}: {outcome:?}");
}

fn shell(cell: &Cell, line: &str, script: &str) -> String {
    cell.docker(1).ok(&[&words(line)[..], &["sh", "-c", script]].concat())
}

fn docker(cell: &Cell, line: &str) -> String {
    cell.docker(1).ok(&words(line))
}

fn berth(cell: &Cell, line: &str) -> String {
    command_line::ok(cell, 1, &words(line))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}
