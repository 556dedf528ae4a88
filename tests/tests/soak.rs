//! A soak test that repeats typical container operations. No operation may fail, and the cell's
//! resource usage must not grow. `BERTH_SOAK_MINUTES=120` runs it for two hours.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use berth_tests::cell::{Cell, files_below};
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, finish, spawn};
use berth_tests::{leftovers, wait};

/// The private memory, in KiB, that a process may gain after the first measurement.
///
/// A scheduler gains about 7 MiB by design: 10,000 log entries between two snapshots (4 MiB), and
/// the unfilled part of its buffers for 65,536 fleet events (4 MiB in all) and 8,192 Docker events
/// (3 MiB). Its idempotency keys expire after ten minutes. A node remembers 4,096 execs and as many
/// finished runs (3 MiB). The rest is memory that the allocator retains.
///
/// Two hours have about 800 rounds, so the test detects a leak of 20 KiB per round, or 3 KiB per VM
/// start.
const MEMORY_GROWTH_KIB: u64 = 16 << 10;
/// Allowed growth since the first measurement, both in the number of files in the state directory
/// and in open descriptors. Each of up to 16 spare VMs has six files, and its node holds a few
/// open. The schedulers' logs add some more.
const FILE_GROWTH: usize = 200;

fn duration() -> Duration {
    let minutes = std::env::var("BERTH_SOAK_MINUTES");
    let seconds = minutes.map(|text| 60 * text.parse::<u64>().expect("a number of minutes"));
    Duration::from_secs(seconds.unwrap_or(15))
}

#[test]
fn soak_test_leaks_no_memory_files_or_processes() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("so", 24800, &["--hosts", "2"]);
    let clients = [1, 2, 3].map(|replica| cell.docker(replica));
    clients[0].ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    let directory = tempfile::tempdir().expect("a directory");
    let processes = own_processes(&cell);

    claim("rounds of mixed container operations succeed through all replicas");
    let (time, start_time) = (duration(), wait::now());
    let (mut round, mut due, mut samples) = (0, time / 10, Vec::new());
    while round < 2 || start_time.elapsed() < time {
        let [docker, other] = [round, round + 1].map(|at| &clients[at % clients.len()]);
        run_round(docker, other, round, directory.path());
        round += 1;
        if start_time.elapsed() >= due {
            due = start_time.elapsed() + time / 10;
            let sample = Usage::sample(&cell);
            eprintln!("{round} rounds: {sample}");
            samples.push(sample);
        }
    }

    claim("no container, process, file or memory is leaked");
    leftovers::await_none(&cell);
    wait::until(Duration::from_secs(60), "only spare VMs are running", || {
        let started = children(&cell);
        let spares = cell.spare_hypervisors();
        let left: Vec<&u32> = started.difference(&spares).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    assert_eq!(own_processes(&cell), processes, "no berth process was restarted");
    let first = &samples[0];
    let last = wait::until(
        Duration::from_secs(120),
        "resource usage returns to its initial level",
        || {
            let now = Usage::sample(&cell);
            if now.has_outgrown(first) {
                Err(format!("{now} {:?}; at first {first} {:?}", now.memory, first.memory))
            } else {
                Ok(now)
            }
        },
    );
    eprintln!("{round} rounds, idle: {last}");
}

/// Runs one round of typical container operations. Changes made through one replica (`docker`) are
/// checked through another (`other`).
fn run_round(docker: &Docker, other: &Docker, round: usize, directory: &Path) {
    let keep = format!("echo {round} > /kept/number; {}", script(round));
    let run = ["run", "--rm", "-m", "64m", "-v", "kept:/kept", "busybox", "sh", "-c", &keep];
    assert_script_result(spawn(docker.command(&run)), round);

    exercise_container(docker, other, round, directory);
    docker.ok(&["volume", "rm", "kept"]);
    kill_attached_clients(docker, other);

    docker.ok(&["run", "-d", "--name", "gone", "-m", "64m", "busybox", "sleep", "1000"]);
    other.ok(&["rm", "-f", "gone"]);

    docker.ok(&["create", "--name", "made", "-m", "64m", "busybox", "true"]);
    copy_in_and_out(docker, other, "made", directory);
    other.ok(&["rm", "made"]);
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
}

fn exercise_container(docker: &Docker, other: &Docker, round: usize, directory: &Path) {
    let main = "trap 'echo bye; exit 3' TERM; echo up; while :; do sleep 0.2; done";
    let run = ["run", "-d", "--name", "box", "-m", "64m", "-v", "kept:/kept", "busybox"];
    docker.ok(&[&run[..], &["sh", "-c", main]].concat());
    await_logs(other, "box", "up\n");
    assert_eq!(other.ok(&["exec", "box", "cat", "/kept/number"]), round.to_string());

    let exec = |number: usize| {
        let client = [docker, other][number % 2];
        spawn(client.command(&["exec", "box", "sh", "-c", &script(number)]))
    };
    let execs: Vec<Child> = (0..4).map(exec).collect();
    execs.into_iter().enumerate().for_each(|(number, exec)| assert_script_result(exec, number));
    let outcome = other.run(&["exec", "-t", "box", "sh", "-c", "tty; exit 5"]);
    assert_eq!(outcome.code, Some(5), "{outcome:?}");
    assert!(outcome.stdout.starts_with("/dev/pts/"), "{outcome:?}");
    copy_in_and_out(docker, other, "box", directory);

    docker.ok(&["restart", "box"]);
    await_logs(other, "box", "up\nbye\nup\n");
    docker.ok(&["stop", "box"]);
    assert_eq!(other.ok(&["logs", "box"]), "up\nbye\nup\nbye");
    assert_eq!(other.ok(&["inspect", "-f", "{{.State.ExitCode}}", "box"]), "3");
    docker.ok(&["rm", "box"]);
}

/// Kills clients while they are attached, and checks that the container keeps running.
fn kill_attached_clients(docker: &Docker, other: &Docker) {
    let run = ["run", "--name", "left", "-m", "64m", "busybox", "sh", "-c", "echo up; sleep 1000"];
    let mut run = spawn(docker.command(&run));
    await_logs(other, "left", "up\n");
    let mut exec = spawn(other.command(&["exec", "left", "sleep", "999"]));
    wait::until(Duration::from_secs(30), "the exec's process is running", || {
        let top = docker.ok(&["top", "left", "-o", "args"]);
        if top.contains("sleep 999") { Ok(()) } else { Err(top) }
    });
    for client in [&mut run, &mut exec] {
        client.kill().expect("the child process can be killed");
        client.wait().expect("the killed child process exits");
    }
    assert_eq!(docker.ok(&["inspect", "-f", "{{.State.Status}}", "left"]), "running");
    docker.ok(&["kill", "left"]);
    assert_eq!(other.ok(&["wait", "left"]), "137");
    docker.ok(&["rm", "left"]);
}

fn copy_in_and_out(docker: &Docker, other: &Docker, container: &str, directory: &Path) {
    let [from, to] = ["from", "to"].map(|name| directory.join(name));
    let inside = format!("{container}:/copied");
    std::fs::write(&from, container).expect("a file can be written");
    docker.ok(&["cp", from.to_str().expect("a text path"), &inside]);
    other.ok(&["cp", &inside, to.to_str().expect("a text path")]);
    assert_eq!(std::fs::read_to_string(&to).expect("the file was copied back"), container);
}

/// A script whose output and exit code are derived from `number`.
fn script(number: usize) -> String {
    format!("echo {number}; exit {}", number % 100)
}

/// Waits for the client of the container that runs `script(number)`, and checks its result.
///
/// # Panics
/// If the client's output or exit code does not match [`script`].
fn assert_script_result(client: Child, number: usize) {
    let outcome = finish(client, "docker");
    let expected = (i32::try_from(number % 100).ok(), format!("{number}\n"));
    assert_eq!((outcome.code, outcome.stdout), expected, "{}", outcome.stderr);
}

fn await_logs(docker: &Docker, container: &str, expected: &str) {
    wait::until(Duration::from_secs(60), "the container has written the expected output", || {
        let logs = docker.run(&["logs", container]);
        if logs.stdout == expected { Ok(()) } else { Err(format!("{logs:?}")) }
    });
}

/// A sample of a cell's resource usage.
struct Usage {
    processes: usize,
    /// The number of hypervisors, which are also counted in `processes`.
    hypervisors: usize,
    open_files: usize,
    /// Private memory in KiB of each process that `berth up` started, with its kind.
    memory: Vec<(&'static str, u64)>,
    /// The number of files in the state directory.
    files: usize,
    containers: usize,
}

impl Usage {
    fn sample(cell: &Cell) -> Usage {
        let own = own_processes(cell);
        Usage {
            processes: own.len() + children(cell).len(),
            hypervisors: cell.hypervisors().len() + cell.spare_hypervisors().len(),
            open_files: own.iter().map(|(_, pid)| open_files(*pid)).sum(),
            memory: own.iter().map(|(kind, pid)| (*kind, private_kib(*pid))).collect(),
            files: files_below(cell.state.path()).len(),
            containers: cell.docker(1).ok(&["ps", "-aq"]).lines().count(),
        }
    }

    fn has_outgrown(&self, first: &Usage) -> bool {
        let mut memory = self.memory.iter().zip(&first.memory);
        memory.any(|((_, now), (_, then))| *now > then + MEMORY_GROWTH_KIB)
            || self.open_files > first.open_files + FILE_GROWTH
            || self.files > first.files + FILE_GROWTH
    }

    fn mib(&self, kind: &str) -> u64 {
        let of_kind = self.memory.iter().filter(|(of, _)| *of == kind);
        of_kind.map(|(_, kib)| kib).sum::<u64>() >> 10
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Usage { processes, hypervisors, open_files, files, containers, .. } = self;
        let (schedulers, nodes) = (self.mib("scheduler"), self.mib("node"));
        write!(
            f,
            "{processes} processes, {hypervisors} of them hypervisors; {open_files} open files; \
             schedulers have {schedulers} MiB, nodes {nodes} MiB; {files} files; {containers} containers"
        )
    }
}

/// The kind and PID of each process that `berth up` started.
fn own_processes(cell: &Cell) -> Vec<(&'static str, u32)> {
    let kinds = ["scheduler", "node", "keeper", "switch"].into_iter();
    kinds.flat_map(|kind| cell.pids(kind, None).into_iter().map(move |pid| (kind, pid))).collect()
}

/// PIDs of the children of the cell's processes, including zombies.
fn children(cell: &Cell) -> BTreeSet<u32> {
    let own: BTreeSet<u32> = own_processes(cell).into_iter().map(|(_, pid)| pid).collect();
    let processes = std::fs::read_dir("/proc").expect("the kernel lists processes").flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse().ok());
    pids.filter(|pid| parent(*pid).is_some_and(|parent| own.contains(&parent))).collect()
}

/// The parent's PID, or `None` if the process has exited.
fn parent(pid: u32) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Skip the process name, which is in parentheses and may contain any character.
    let (_, fields) = stat.rsplit_once(") ")?;
    fields.split_whitespace().nth(1)?.parse().ok()
}

fn open_files(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}

fn private_kib(pid: u32) -> u64 {
    let path = format!("/proc/{pid}/smaps_rollup");
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let line = text.lines().find_map(|line| line.strip_prefix("Private_Dirty:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    kib.unwrap_or_else(|| panic!("{path} lacks the expected field: {text}"))
}
