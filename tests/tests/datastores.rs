//! Tests of a missing datastore and a read-only datastore. The fault raises an alarm, new
//! containers are placed elsewhere, and everything returns to normal once the datastore is back. A
//! permanently lost datastore can be forgotten.

use std::path::Path;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::tmpfs::{ReadOnly, Tmpfs};
use berth_tests::{command_line, leftovers, wait};
use serde_json::Value;

const SHARED: &str = "shared";
const FORGET: [&str; 3] = ["datastore", "forget", SHARED];

/// Points the shared datastore's path at `at`, or removes the path if `at` is `None`.
fn link_datastore(state: &Path, at: Option<&Path>) {
    let (path, next) = (state.join("datastores").join(SHARED), state.join("next"));
    match at {
        Some(at) => {
            std::os::unix::fs::symlink(at, &next).expect("a link in the state directory");
            std::fs::rename(next, path).expect("the link replaces the datastore");
        }
        None => std::fs::remove_file(path).expect("the datastore was a link"),
    }
}

fn await_alarm(cell: &Cell, wanted: Option<&str>) {
    wait::until(Duration::from_secs(60), "the datastore's alarm has the expected value", || {
        let datastore = command_line::json(cell, 1, &["get", "datastore", SHARED]);
        let alarm = datastore["alarm"].as_str();
        if alarm == wanted { Ok(()) } else { Err(format!("{alarm:?}")) }
    });
}

/// Runs a container and returns the name of its datastore.
fn run(cell: &Cell, name: &str) -> Value {
    cell.docker(1).ok(&["run", "-d", "--name", name, "busybox", "forever"]);
    command_line::json(cell, 1, &["get", "container-vm", name])["datastore"].clone()
}

#[test]
fn faulty_datastore_raises_alarm_and_is_avoided_until_restored_or_forgotten() {
    let _claims = Claims::begin();
    // Create the tmpfs and its read-only view before the cell, so that they are unmounted after the
    // cell is dropped. The tmpfs is large, so that it raises no low-space alarm.
    let files = Tmpfs::mount(64 << 10);
    let read_only = ReadOnly::view(files.path());
    let small = ["--hosts", "2", "--replicas", "1", "--hypervisor", "simulated"];
    let cell = Cell::up_prepared_with("ds", 26200, &small, |state| {
        std::fs::create_dir(state.join("datastores")).expect("a directory for datastores");
        link_datastore(state, Some(files.path()));
    });
    let (state, docker) = (cell.state.path(), cell.docker(1));
    await_alarm(&cell, None);

    claim("a missing datastore raises an alarm and is avoided");
    link_datastore(state, None);
    await_alarm(&cell, Some("no host can reach it: h1, h2 report it as gone"));
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    assert_ne!(run(&cell, "one"), SHARED);

    claim("a read-only datastore raises an alarm and is avoided");
    link_datastore(state, Some(read_only.path()));
    await_alarm(&cell, Some("no host can reach it: h1, h2 report it as read-only"));
    assert_ne!(run(&cell, "two"), SHARED);

    claim("a restored datastore is used again and cannot be forgotten");
    link_datastore(state, Some(files.path()));
    await_alarm(&cell, None);
    assert_eq!(run(&cell, "three"), SHARED);
    let refused = command_line::run(&cell, 1, &FORGET);
    assert!(refused.stderr.contains(", which is connected to it"), "{refused:?}");
    docker.ok(&["rm", "-f", "one", "two", "three"]);
    leftovers::await_none(&cell);

    claim("a permanently lost datastore can be forgotten");
    link_datastore(state, None);
    await_alarm(&cell, Some("no host can reach it: h1, h2 report it as gone"));
    let refused = command_line::run(&cell, 1, &FORGET);
    assert!(refused.stderr.contains("volume store default"), "{refused:?}");
    command_line::ok(&cell, 1, &["volume-store", "delete", "default", "--endpoint", "default"]);
    command_line::ok(&cell, 1, &["rule", "create", "r", "--select", "a=b", "datastores", SHARED]);
    command_line::ok(&cell, 1, &FORGET);
    let left = command_line::json(&cell, 1, &["get", "datastores"]);
    assert!(!left.to_string().contains("\"shared\""), "{left}");

    claim("the export applies without changes, although a rule had the forgotten datastore");
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, command_line::ok(&cell, 1, &["export"])).expect("a writable file");
    let path = file.path().to_str().expect("a text path");
    let report = command_line::ok(&cell, 1, &["apply", "-f", path]);
    assert!(report.starts_with("0 changed"), "{report}");
}
