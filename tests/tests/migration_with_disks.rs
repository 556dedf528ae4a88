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
const LIMIT: Duration = Duration::from_secs(90);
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

struct Story {
    cell: Cell,
}

#[test]
fn a_container_vm_takes_its_disks_along_and_leaves_nothing_behind() {
    let _claims = Claims::begin();
    // Mount before creating the cell, so that the file systems are dropped after the cell.
    let disks = HOSTS.map(|_| Tmpfs::mount(ROOMY_MIB));
    let arguments = [&["--replicas", "1", "--hosts", "2"], few_starts()].concat();
    let cell = Cell::up_prepared_with("md", PORT_BASE, &arguments, |state| {
        fs::create_dir(state.join("datastores")).expect("a folder in the state directory");
        for (host, disk) in HOSTS.iter().zip(&disks) {
            let link = state.join(format!("datastores/{host}-local"));
            std::os::unix::fs::symlink(disk.path(), link).expect("a link there");
        }
    });
    let story = Story { cell };
    let away = story.start_where_the_image_is();
    let (home, other) = (HOSTS[1 - away], HOSTS[away]);
    let docker = story.cell.docker(1);
    story.ask(&["ha", "set", "default", "--migration-bandwidth", "1m"]);
    story.goes_on_at(home);
    story.it_stays_whatever_dies(home, other);
    let followed = story.cell.state.path().join("followed");
    let mut following = docker.command(&["logs", "-f", "counter"]);
    following.stdin(Stdio::null()).stdout(File::create(&followed).expect("a file"));
    let following = following.spawn().expect("the `docker` client is on PATH");
    let (echo, terminal) =
        (Echo::start(&story.cell, &docker, "counter"), Terminal::start(&docker, "counter"));
    echo.await_more();

    claim("one that is cancelled has told how far it was, and leaves it where it is");
    story.begin_slowly(other);
    assert_eq!(story.ask(&["migrate", "counter", "--cancel"])[0]["state"], "cancelled");
    story.goes_on_at(home);
    echo.await_more();

    claim("so does a target whose datastore gets full");
    let number = story.begin_slowly(other);
    disks[away].shrink_to_free_mib(3);
    let ended = story.await_migration(number, "it ends", |one| !one["ended_at_ms"].is_null());
    let why = ended["why"].as_str().unwrap_or_default();
    assert!(ended["state"] == "failed" && why.contains("target's datastore is full"), "{ended}");
    disks[away].grow_to_mib(ROOMY_MIB);
    story.goes_on_at(home);

    claim("it goes there, and an exec and a copy out of it go on");
    let download = Download::start(&docker, "counter");
    story.ask(&["ha", "set", "default", "--migration-bandwidth", "unlimited"]);
    wait::until(LIMIT, "the target is known to have room again", || {
        let outcome = command_line::run(&story.cell, 1, &["migrate", "counter", "--no-wait"]);
        if outcome.code == Some(0) { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
    let moved = story.await_migration(number + 1, "it ends", |one| !one["ended_at_ms"].is_null());
    assert_eq!(moved["state"], "moved", "{moved}");
    story.goes_on_at(other);
    echo.await_more();
    download.finish();
    let has_image = |file: &PathBuf| file.ends_with("base.squashfs");
    assert!(files_below(&story.local(other).join("images")).iter().any(has_image));

    claim("a drain takes it back, while execs come and go");
    clients::while_execs_come_and_go(&docker, "counter", || {
        let drained = story.ask(&["host", "drain", other]);
        assert!(drained["left"][0].is_null(), "{drained}");
    });
    story.goes_on_at(home);
    eprintln!("{}", command_line::ok(&story.cell, 1, &["get", "migrations"]));

    claim("execs that were open throughout have every byte, their terminal and their exit code");
    echo.await_more();
    echo.finish();
    terminal.resize_and_await_its_end();

    claim("its output and both of its disks have every line");
    docker.ok(&["stop", "-t", "60", "counter"]);
    finish(following, "a client that follows the log");
    let log = docker.run(&["logs", "counter"]).stdout;
    assert!(log.lines().enumerate().all(|(number, line)| line == number.to_string()), "{log}");
    assert_eq!(fs::read_to_string(&followed).expect("what the client wrote"), log);
    assert_eq!(docker.run(&["start", "-a", "counter"]).stdout, log);
    story.a_volume_goes_along_alone(home, other, &log);
}

impl Story {
    /// Disables the shared datastore and starts the container on the host that has the image.
    /// Returns the index of the other host.
    fn start_where_the_image_is(&self) -> usize {
        let shared = self.cell.datastore("shared");
        fs::rename(&shared, shared.with_extension("away")).expect("a datastore is a folder");
        wait::until(LIMIT, "no host reaches the datastore that was shared", || {
            let shown = self.ask(&["get", "datastore", "shared"]);
            if shown["hosts"][0].is_null() { Ok(()) } else { Err(shown.to_string()) }
        });
        let (docker, busybox) = (self.cell.docker(1), Cell::image_archive("busybox"));
        docker.ok(&["load", "-i", busybox.to_str().expect("a text path")]);
        let has_none = |host: &&str| files_below(&self.local(host).join("images")).is_empty();
        let away = HOSTS.iter().position(has_none).expect("the image is on one datastore");
        let local = format!("{}-local", HOSTS[1 - away]);
        let set = ["volume-store", "set", "local", "--endpoint", "default", "--datastore", &local];
        command_line::ok(&self.cell, 1, &set);
        docker.ok(&["volume", "create", "-o", "VolumeStore=local", "-o", "Capacity=64MB", "data"]);
        let script = format!("if [ -e /count ]; then {CHECK}; else {SCRIPT}; fi");
        let run =
            ["run", "-d", "--name", "counter", "-v", "data:/data", "--storage-opt", "size=64m"];
        docker.ok(&[&run[..], &["busybox", "sh", "-c", &script]].concat());
        away
    }

    fn it_stays_whatever_dies(&self, home: &str, other: &str) {
        let stays = |number| {
            let ended =
                self.await_migration(number, "it ends", |one| !one["ended_at_ms"].is_null());
            assert_ne!(ended["state"], "moved", "{ended}");
            self.goes_on_at(home);
        };
        claim("it stays where the target's machine is killed");
        let own = self.cell.hypervisors();
        let number = self.begin_slowly(other);
        for pid in self.cell.hypervisors().difference(&own) {
            let pid = i32::try_from(*pid).ok().and_then(Pid::from_raw).expect("a process");
            kill_process(pid, Signal::KILL).expect("it is this user's");
        }
        stays(number);

        claim("and where both nodes are");
        let number = self.begin_slowly(other);
        self.cell.kill_processes(&["node"]);
        stays(number);
        assert_eq!(self.cell.hypervisors(), own);
    }

    /// Must be called after the counter container has stopped.
    fn a_volume_goes_along_alone(&self, home: &str, other: &str, counted: &str) {
        claim("a volume goes along though the delta is shared");
        let (docker, shared) = (self.cell.docker(1), self.cell.datastore("shared"));
        fs::rename(shared.with_extension("away"), shared).expect("it was put there");
        wait::until(LIMIT, "both hosts reach the shared datastore", || {
            let shown = self.ask(&["get", "datastore", "shared"]);
            if shown["hosts"][1].is_null() { Err(shown.to_string()) } else { Ok(()) }
        });
        self.ask(&["host", "undrain", other]);
        command_line::ok(&self.cell, 1, &["datastore", "maintenance", &format!("{home}-local")]);
        docker.ok(&["rm", "counter"]);
        let script = "while :; do date > /data/now; sync; sleep 0.05; done";
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "next",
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
    fn begin_slowly(&self, to: &str) -> u64 {
        let begun: Value = wait::until(LIMIT, "an earlier copy is known to be gone", || {
            let migrate = ["migrate", "counter", "--to", to, "--no-wait", "-o", "json"];
            let outcome = command_line::run(&self.cell, 1, &migrate);
            if outcome.stderr.contains("is still being deleted") {
                return Err(outcome.stderr);
            }
            Ok(serde_json::from_str(&outcome.expect_success("berth migrate")).expect("JSON"))
        });
        let number = begun[0]["number"].as_u64().expect("a number");
        let shown = self.await_migration(number, "it has copied some of its disks", |one| {
            let (left, total) = (one["left_bytes"].as_u64(), one["total_bytes"].as_u64());
            left < total || !one["ended_at_ms"].is_null()
        });
        assert_eq!(shown["state"], "going", "{shown}");
        number
    }

    fn await_migration(&self, number: u64, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        wait::until(LIMIT, what, || {
            let shown = self.ask(&["get", "migration", &number.to_string()]);
            if is_so(&shown) { Ok(shown) } else { Err(shown.to_string()) }
        })
    }

    /// Asserts that the container keeps counting on `host` with exactly one hypervisor, and that
    /// the other host has none of its files.
    fn goes_on_at(&self, host: &str) {
        assert_eq!(host_of(&self.cell, "counter"), host);
        let said = || self.cell.docker(1).run(&["logs", "counter"]).stdout.len();
        let before = said();
        wait::until(LIMIT, "it counts on", || {
            if said() > before { Ok(()) } else { Err(format!("{before} bytes")) }
        });
        let other = self.local(HOSTS[usize::from(host == HOSTS[0])]);
        wait::until(LIMIT, "nothing of it is on the other host", || {
            let left = ["containers", "volumes"].map(|folder| files_below(&other.join(folder)));
            let left: BTreeSet<PathBuf> = left.into_iter().flatten().collect();
            let (volume, machines) =
                (self.ask(&["get", "volume", "data"]), self.cell.hypervisors());
            let is_clear = left.is_empty() && volume["job"]["kind"] != "clear";
            match is_clear && machines.len() == 1 {
                true => Ok(()),
                false => Err(format!("{left:?} {machines:?} {volume}")),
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
