//! Live migration with storage. A container whose disks and image are on a local datastore moves to
//! another host and back while it writes. Its data, output and execs must lose nothing, and no
//! files may be left behind, even if a migration fails.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts, files_below};
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::{self, host_of};
use berth_tests::docker::finish;
use berth_tests::tmpfs::Tmpfs;
use berth_tests::wait;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::migration::clients::{self, Download, Echo, Terminal};

const PORT_BASE: u16 = 27900;
const TIMEOUT: Duration = Duration::from_secs(90);
/// The nominal size of each tmpfs, large enough for placement's space accounting. It is never
/// filled.
const ROOMY_MIB: u64 = 64 << 10;
const HOSTS: [&str; 2] = ["h1", "h2"];

/// Writes a large file to each disk, then writes a counter to the delta disk, the volume and
/// standard output.
const SCRIPT: &str = "going=true; trap going=false TERM; \
    dd if=/dev/urandom of=/tmp/piece bs=1M count=1 2>/dev/null; \
    for d in / /data; do for i in 1 2 3 4 5 6 7 8; do cat /tmp/piece; done > $d/large; done; sync; \
    i=0; while $going; do echo $i >> /count; echo $i >> /data/count; sync; echo $i; i=$((i+1)); \
    sleep 0.05; done";
/// Verifies the files that `SCRIPT` wrote. It runs in a new VM with an empty page cache, so it
/// reads from the disks.
const CHECK: &str = "for d in / /data; do for i in 1 2 3 4 5 6 7 8; do cat /tmp/piece; done \
    | cmp - $d/large || exit 1; done; cmp /count /data/count && cat /count";

struct Scenario {
    cell: Cell,
}

#[test]
fn migration_moves_local_disks_and_leaves_no_files_behind() {
    let _claims = Claims::begin();
    // Mount before creating the cell, so that the file systems are dropped after the cell.
    let disks = HOSTS.map(|_| Tmpfs::mount(ROOMY_MIB));
    let arguments = [&["--replicas", "1", "--hosts", "2"], few_starts()].concat();
    let cell = Cell::up_prepared_with("md", PORT_BASE, &arguments, |state| {
        fs::create_dir(state.join("datastores")).expect("a folder in the state directory");
        for (host, disk) in HOSTS.iter().zip(&disks) {
            let link = state.join(format!("datastores/{host}-local"));
            std::os::unix::fs::symlink(disk.path(), link).expect("a link in the state directory");
        }
    });
    let scenario = Scenario { cell };
    let other_index = scenario.start_on_local_datastore();
    let (home, other) = (HOSTS[1 - other_index], HOSTS[other_index]);
    let docker = scenario.cell.docker(1);
    scenario.ask(&["ha", "set", "default", "--migration-bandwidth", "1m"]);
    scenario.assert_running_on(home);
    scenario.check_process_failures(home, other);
    let followed = scenario.cell.state.path().join("followed");
    let mut following = docker.command(&["logs", "-f", "counter"]);
    following.stdin(Stdio::null()).stdout(File::create(&followed).expect("a file"));
    let following = following.spawn().expect("the `docker` client is on PATH");
    let (echo, terminal) =
        (Echo::start(&scenario.cell, &docker, "counter"), Terminal::start(&docker, "counter"));
    echo.await_more();

    claim("a cancelled migration has reported progress and leaves the VM on its source");
    scenario.start_slow_migration(other);
    assert_eq!(scenario.ask(&["migrate", "counter", "--cancel"])[0]["state"], "cancelled");
    scenario.assert_running_on(home);
    echo.await_more();

    claim("a migration fails and leaves the VM on its source if the target datastore fills");
    let number = scenario.start_slow_migration(other);
    disks[other_index].shrink_to_free_mib(3);
    let ended = scenario.await_migration(number, "it ends", |one| !one["ended_at_ms"].is_null());
    let why = ended["why"].as_str().unwrap_or_default();
    assert!(ended["state"] == "failed" && why.contains("target's datastore is full"), "{ended}");
    disks[other_index].grow_to_mib(ROOMY_MIB);
    scenario.assert_running_on(home);

    claim("the VM migrates while an exec and a docker cp out of it continue");
    let download = Download::start(&docker, "counter");
    scenario.ask(&["ha", "set", "default", "--migration-bandwidth", "unlimited"]);
    wait::until(TIMEOUT, "the target is reported to have free space again", || {
        let outcome = command_line::run(&scenario.cell, 1, &["migrate", "counter", "--no-wait"]);
        if outcome.code == Some(0) { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
    let moved =
        scenario.await_migration(number + 1, "it ends", |one| !one["ended_at_ms"].is_null());
    assert_eq!(moved["state"], "moved", "{moved}");
    scenario.assert_running_on(other);
    echo.await_more();
    download.finish();
    let has_image = |file: &PathBuf| file.ends_with("base.squashfs");
    assert!(files_below(&scenario.local(other).join("images")).iter().any(has_image));

    claim("a drain moves the VM back while short execs run");
    clients::with_concurrent_execs(&docker, "counter", || {
        let drained = scenario.ask(&["host", "drain", other]);
        assert!(drained["left"][0].is_null(), "{drained}");
    });
    scenario.assert_running_on(home);
    eprintln!("{}", command_line::ok(&scenario.cell, 1, &["get", "migrations"]));

    claim("execs that stayed open keep all output, their terminal and their exit code");
    echo.await_more();
    echo.finish();
    terminal.resize_and_await_exit();

    claim("the log and both disks contain every line");
    docker.ok(&["stop", "-t", "60", "counter"]);
    finish(following, "a client that follows the log");
    let log = docker.run(&["logs", "counter"]).stdout;
    assert!(log.lines().enumerate().all(|(number, line)| line == number.to_string()), "{log}");
    assert_eq!(fs::read_to_string(&followed).expect("the client's output file"), log);
    scenario.check_offline_moves([home, other], &disks[other_index], &log);
    scenario.check_volume_only_migration(home, other, &log);
    scenario.check_image_reader(other);
}

impl Scenario {
    /// Disables the shared datastore and starts the container on the host that has the image.
    /// Returns the index of the other host.
    fn start_on_local_datastore(&self) -> usize {
        let shared = self.cell.datastore("shared");
        fs::rename(&shared, shared.with_extension("away")).expect("a datastore is a folder");
        wait::until(TIMEOUT, "no host reaches the formerly shared datastore", || {
            let view = self.ask(&["get", "datastore", "shared"]);
            if view["hosts"][0].is_null() { Ok(()) } else { Err(view.to_string()) }
        });
        let (docker, busybox) = (self.cell.docker(1), Cell::image_archive("busybox"));
        docker.ok(&["load", "-i", busybox.to_str().expect("a text path")]);
        let has_none = |host: &&str| files_below(&self.local(host).join("images")).is_empty();
        let other_index = HOSTS.iter().position(has_none).expect("the image is on one datastore");
        let local = format!("{}-local", HOSTS[1 - other_index]);
        let set = ["volume-store", "set", "local", "--endpoint", "default", "--datastore", &local];
        command_line::ok(&self.cell, 1, &set);
        docker.ok(&["volume", "create", "-o", "VolumeStore=local", "-o", "Capacity=64MB", "data"]);
        let script = format!("if [ -e /count ]; then {CHECK}; else {SCRIPT}; fi");
        let run =
            ["run", "-d", "--name", "counter", "-v", "data:/data", "--storage-opt", "size=64m"];
        docker.ok(&[&run[..], &["busybox", "sh", "-c", &script]].concat());
        other_index
    }

    fn check_process_failures(&self, home: &str, other: &str) {
        let assert_not_moved = |number| {
            let ended =
                self.await_migration(number, "it ends", |one| !one["ended_at_ms"].is_null());
            assert_ne!(ended["state"], "moved", "{ended}");
            self.assert_running_on(home);
        };
        claim("the VM stays on its source if the target hypervisor is killed");
        let own = self.cell.hypervisors();
        let number = self.start_slow_migration(other);
        for pid in self.cell.hypervisors().difference(&own) {
            let pid = i32::try_from(*pid).ok().and_then(Pid::from_raw).expect("a process");
            kill_process(pid, Signal::KILL).expect("the process belongs to this user");
        }
        assert_not_moved(number);

        claim("the VM stays on its source if both nodes are killed");
        let number = self.start_slow_migration(other);
        self.cell.kill_processes(&["node"]);
        assert_not_moved(number);
        assert_eq!(self.cell.hypervisors(), own);
    }

    /// Moves the stopped container's disks to `other`, and its volume back. No host reaches both datastores.
    fn check_offline_moves(&self, [home, other]: [&str; 2], target: &Tmpfs, log: &str) {
        let (docker, local) = (self.cell.docker(1), format!("{other}-local"));
        let ended =
            |number| self.await_migration(number, "it ends", |one| !one["ended_at_ms"].is_null());
        self.ask(&["host", "undrain", other]);
        self.ask(&["ha", "set", "default", "--migration-bandwidth", "1m"]);

        claim(
            "a start cancels the move of a stopped container's disks, which docker cp must await",
        );
        let number = self.start_slow_migration(other);
        let refused = docker.run(&["cp", "counter:/count", "-"]);
        assert!(refused.stderr.contains("migrat"), "{refused:?}");
        assert_eq!(docker.run(&["start", "-a", "counter"]).stdout, log);
        assert_eq!(ended(number)["state"], "cancelled");
        self.await_no_files_on(other);

        claim("the move of a stopped container's disks fails if the target datastore fills");
        let number = self.start_slow_migration(other);
        target.shrink_to_free_mib(3);
        assert_eq!(ended(number)["why"], "the target's datastore is full");
        target.grow_to_mib(ROOMY_MIB);
        self.await_no_files_on(other);

        claim("the move completes although the scheduler and both nodes are killed");
        self.ask(&["ha", "set", "default", "--migration-bandwidth", "4m"]);
        wait::until(TIMEOUT, "the target is reported to have free space again", || {
            let view = self.ask(&["get", "datastore", &local]);
            if view["free_bytes"].as_u64() > Some(1 << 30) { Ok(()) } else { Err(view.to_string()) }
        });
        let number = self.start_slow_migration(other);
        self.cell.kill_processes(&["node", "scheduler"]);
        self.cell.await_scheduler(1);
        if ended(number)["state"] != "moved" {
            // A node that returns late counts as lost, which cancels the move.
            assert_eq!(ended(number)["state"], "cancelled");
            assert_eq!(ended(self.start_slow_migration(other))["state"], "moved");
        }
        self.await_no_files_on(home);
        assert_eq!(docker.run(&["logs", "counter"]).stdout, log.repeat(2));
        assert_eq!(docker.run(&["start", "-a", "counter"]).stdout, log);

        claim("an unused volume moves between datastores that no single host reaches");
        self.ask(&["ha", "set", "default", "--migration-bandwidth", "unlimited"]);
        docker.ok(&["rm", "counter"]);
        command_line::ok(
            &self.cell,
            1,
            &["volume", "move", "data", "--to", &format!("{home}-local")],
        );
        self.await_no_files_on(other);
    }

    /// Needs a shared datastore that lacks the image, and `host` as the only one whose local datastore is in service.
    fn check_image_reader(&self, host: &str) {
        claim("a datastore drain migrates a container that only reads its image there");
        let (docker, local) = (self.cell.docker(1), format!("{host}-local"));
        docker.ok(&["kill", "next"]);
        docker.ok(&["wait", "next"]);
        docker.ok(&["start", "next"]);
        assert_eq!(host_of(&self.cell, "next"), host);
        command_line::ok(&self.cell, 1, &["datastore", "drain", &local, "--to", "shared"]);
        assert_ne!(host_of(&self.cell, "next"), host);
        assert_eq!(self.ask(&["get", "volume", "data"])["datastore"], "shared");
    }

    fn await_no_files_on(&self, host: &str) {
        wait::until(TIMEOUT, "the datastore has none of the container's files", || {
            let left = ["containers", "volumes"]
                .map(|folder| files_below(&self.local(host).join(folder)))
                .concat();
            let volume = self.ask(&["get", "volume", "data"]);
            if left.is_empty() && volume["job"]["kind"] != "clear" {
                Ok(())
            } else {
                Err(format!("{left:?} {volume}"))
            }
        });
    }

    /// Migrates a container whose only disk on a local datastore is a volume. Must be called after
    /// the container that runs `SCRIPT` was removed.
    fn check_volume_only_migration(&self, home: &str, other: &str, counted: &str) {
        claim("a local volume is migrated even if the delta disk is on a shared datastore");
        let (docker, shared) = (self.cell.docker(1), self.cell.datastore("shared"));
        fs::rename(shared.with_extension("away"), shared)
            .expect("the datastore was renamed earlier");
        wait::until(TIMEOUT, "both hosts reach the shared datastore", || {
            let view = self.ask(&["get", "datastore", "shared"]);
            if view["hosts"][1].is_null() { Err(view.to_string()) } else { Ok(()) }
        });
        command_line::ok(&self.cell, 1, &["datastore", "maintenance", &format!("{home}-local")]);
        let script = "while :; do date > /data/now; sync; sleep 0.05; done";
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "next",
            "--label=berth.ha=off",
            "-v",
            "data:/data",
            "busybox",
            "sh",
            "-c",
            script,
        ]);
        assert_eq!(self.ask(&["get", "container-vm", "next"])["datastore"], "shared");
        self.ask(&["migrate", "next", "--to", other]);
        assert_ne!(self.ask(&["get", "volume", "data"])["datastore"], format!("{home}-local"));
        assert_eq!(docker.ok(&["exec", "next", "cat", "/data/count"]), counted.trim());
    }

    /// Starts a migration and waits until disks are being copied. Returns the migration's number.
    fn start_slow_migration(&self, to: &str) -> u64 {
        let response: Value =
            wait::until(TIMEOUT, "the earlier copy is reported as deleted", || {
                let migrate = ["migrate", "counter", "--to", to, "--no-wait", "-o", "json"];
                let outcome = command_line::run(&self.cell, 1, &migrate);
                if outcome.stderr.contains("is still being deleted") {
                    return Err(outcome.stderr);
                }
                Ok(serde_json::from_str(&outcome.expect_success("berth migrate")).expect("JSON"))
            });
        let number = response[0]["number"].as_u64().expect("a number");
        let view = self.await_migration(number, "it has copied some of its disks", |one| {
            let (left, total) = (one["left_bytes"].as_u64(), one["total_bytes"].as_u64());
            left < total || !one["ended_at_ms"].is_null()
        });
        assert_eq!(view["state"], "going", "{view}");
        number
    }

    fn await_migration(
        &self,
        number: u64,
        what: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        wait::until(TIMEOUT, what, || {
            let view = self.ask(&["get", "migration", &number.to_string()]);
            if predicate(&view) { Ok(view) } else { Err(view.to_string()) }
        })
    }

    /// Asserts that the container runs on `host` with exactly one hypervisor and keeps incrementing
    /// its counter, and that the other host has none of its files.
    fn assert_running_on(&self, host: &str) {
        assert_eq!(host_of(&self.cell, "counter"), host);
        let log_length = || self.cell.docker(1).run(&["logs", "counter"]).stdout.len();
        let before = log_length();
        wait::until(TIMEOUT, "the container keeps counting", || {
            if log_length() > before { Ok(()) } else { Err(format!("{before} bytes")) }
        });
        let other = self.local(HOSTS[usize::from(host == HOSTS[0])]);
        wait::until(TIMEOUT, "the other host has none of the container's files", || {
            let left = ["containers", "volumes"].map(|folder| files_below(&other.join(folder)));
            let left: BTreeSet<PathBuf> = left.into_iter().flatten().collect();
            let (volume, hypervisors) =
                (self.ask(&["get", "volume", "data"]), self.cell.hypervisors());
            let is_clear = left.is_empty() && volume["job"]["kind"] != "clear";
            match is_clear && hypervisors.len() == 1 {
                true => Ok(()),
                false => Err(format!("{left:?} {hypervisors:?} {volume}")),
            }
        });
        let local = format!("{host}-local");
        assert_eq!(self.ask(&["get", "volume", "data"])["datastore"], local);
        assert_eq!(self.ask(&["get", "container-vm", "counter"])["datastore"], local);
    }

    fn local(&self, host: &str) -> PathBuf {
        self.cell.datastore(&format!("{host}-local"))
    }

    fn ask(&self, arguments: &[&str]) -> Value {
        command_line::json(&self.cell, 1, arguments)
    }
}
