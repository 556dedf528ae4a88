//! A container leaves its host by live migration, by a drain, and by a failover.

use berth_tests::cell::Cell;
use berth_tests::claims::claim;
use berth_tests::command_line::host_of;

use super::{await_output, berth, docker};

pub fn migration_and_drain(cell: &Cell) {
    claim("a container keeps its memory through a live migration");
    docker(cell, "run -d --name mover --tmpfs /memory busybox sleep 3600");
    docker(cell, "exec mover touch /memory/kept");
    let target = if host_of(cell, "mover") == "h1" { "h2" } else { "h1" };
    berth(cell, &format!("migrate mover --to {target}"));
    assert_eq!(host_of(cell, "mover"), target);
    assert_eq!(docker(cell, "exec mover ls /memory"), "kept");

    claim("a drain live-migrates the container to another host");
    berth(cell, &format!("host drain {target}"));
    assert_ne!(host_of(cell, "mover"), target);
    assert_eq!(docker(cell, "exec mover ls /memory"), "kept");
    berth(cell, &format!("host undrain {target}"));
}

/// Tests HA failover. This scenario leaves a host dead, so it must be the last to run on its cell.
pub fn failover(cell: &Cell) {
    claim("when its host dies, a container restarts on another host with its volume");
    let script = "echo start >> /data/log; sync; sleep 3600";
    let run = ["run", "-d", "--name", "db", "-v", "db:/data", "busybox", "sh", "-c", script];
    cell.docker(1).ok(&run);
    await_output(cell, "db", "cat /data/log; sync", "start");
    let host = host_of(cell, "db");
    berth(cell, &format!("host kill {host} --state {}", cell.state.path().display()));
    await_output(cell, "db", "cat /data/log", "start\nstart");
    assert_ne!(host_of(cell, "db"), host);
}
