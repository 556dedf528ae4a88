//! Tests `berth init`, `join`, `context` and `doctor`, with hosts that run no guests. A script
//! replaces systemctl and runs the `ExecStart` of the units that berth wrote. `cargo xtask lab`
//! tests with real systemd.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_tests::docker::{Outcome, finish};
use berth_tests::install::{refused, text};
use berth_tests::{from_environment, wait};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const SYSTEMCTL: &str = r#"#!/bin/sh
case $1 in
is-system-running) cat "$ROOT/state" 2> /dev/null || echo running ;;
list-jobs) echo '7 reboot.target start waiting' ;;
enable)
    shift 3
    for unit; do
        [ ! -e "$ROOT/$unit.pid" ] || continue
        $(sed -n 's/^ExecStart=//p' "$ROOT/etc/systemd/system/$unit") > "$ROOT/$unit.log" 2>&1 &
        echo $! > "$ROOT/$unit.pid"
    done ;;
esac
"#;
const TIMEOUT: Duration = Duration::from_secs(60);
const HOST: [&str; 2] = ["--set", "hypervisor=simulated"];

/// A simulated machine: a temporary root directory, which is also its user's home. Its services are
/// stopped on drop.
struct Machine {
    root: tempfile::TempDir,
    ports: u16,
}

impl Machine {
    fn new(ports: u16) -> Machine {
        let machine = Machine { root: tempfile::tempdir().expect("a directory"), ports };
        let script = machine.path("systemctl");
        fs::write(&script, SYSTEMCTL).expect("a script");
        fs::set_permissions(script, fs::Permissions::from_mode(0o755))
            .expect("the script's mode can be set");
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Outcome {
        let root = text(self.root.path());
        let mut command = Command::new(program);
        command.env_clear().args(arguments).env("HOME", root).env("ROOT", root);
        command.env("PATH", format!("{root}:{}", from_environment("PATH"))).stdin(Stdio::null());
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        finish(child.expect("the program exists"), &arguments.join(" "))
    }

    fn berth(&self, arguments: &[&str]) -> Outcome {
        self.run(&from_environment("BERTH_BIN"), arguments)
    }

    /// Runs a `berth` command with `--root` set to this machine's directory.
    fn local(&self, arguments: &[&str]) -> Outcome {
        self.berth(&[arguments, &["--root", text(self.root.path())]].concat())
    }

    fn set_up(&self, command: &[&str], more: &[&str]) -> Outcome {
        let ports = self.ports.to_string();
        self.local(&[command, more, &["--advertise", "localhost", "--port-base", &ports]].concat())
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let printed = self.berth(&[arguments, &["-o", "json"]].concat()).expect_success("a list");
        serde_json::from_str(&printed).expect("JSON")
    }

    fn stop(&self, unit: &str) {
        let file = self.path(&format!("berth-{unit}.service.pid"));
        let Ok(pid) = fs::read_to_string(&file) else { return };
        let pid = pid.trim().parse().ok().and_then(Pid::from_raw).expect("a pid");
        let _ended_by_itself = kill_process(pid, Signal::KILL);
        wait::until(TIMEOUT, "the service exits", || {
            let is_alive = berth_tests::cell::alive(pid.as_raw_nonzero().get().unsigned_abs());
            if is_alive { Err(unit.to_owned()) } else { Ok(()) }
        });
        fs::remove_file(file).expect("the PID file exists");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        ["node", "keeper", "switch", "scheduler"].into_iter().for_each(|unit| self.stop(unit));
    }
}

/// Extracts the `berth join` commands from the output of `berth init`, without the program name.
fn join_commands(printed: &str) -> Vec<Vec<&str>> {
    let commands = printed.lines().filter_map(|line| line.trim().strip_prefix("berth "));
    commands.map(|command| command.split(' ').collect()).collect()
}

#[test]
fn init_and_join_create_cell_that_docker_reaches_over_tls() {
    let [first, host, second, third] = [30_700, 30_100, 30_200, 30_300].map(Machine::new);
    let printed = first.set_up(&["init", "--name", "h1"], &HOST).expect_success("init");
    let [as_host, as_second, as_third] = &join_commands(&printed)[..] else { panic!("{printed}") };
    host.set_up(as_host, &["--name", "h2", HOST[0], HOST[1]]).expect_success("a host joins");
    // A join token can be used only once. Neither a rejected join nor a join with `--no-start` may
    // consume it.
    let as_no_scheduler: Vec<&str> =
        as_second.iter().copied().filter(|it| *it != "--scheduler").collect();
    refused(&second.set_up(&as_no_scheduler, &HOST), "with --scheduler");
    second.set_up(as_second, &["--no-start"]).expect_success("its configuration");
    second.set_up(as_second, &[]).expect_success("a scheduler joins");
    third.set_up(as_third, &[]).expect_success("another joins");
    let hosts = first.berth(&["get", "hosts"]).expect_success("hosts");
    assert_eq!(hosts.matches(" connected ").count(), 2, "{hosts}");
    let replicas = first.berth(&["replica", "list"]).expect_success("replicas");
    assert_eq!(replicas.matches(" voter ").count(), 2, "{replicas}");
    for machine in [&first, &host, &second] {
        machine.local(&["doctor"]).expect_success("doctor");
    }

    first.run("docker", &["--context", "berth", "volume", "create", "data"]).expect_success("own");
    let archive = first.path("bob.tar");
    first
        .local(&["context", "create", "--user", "bob", "--file", text(&archive)])
        .expect_success("bob");
    host.run("docker", &["context", "import", "cell", text(&archive)]).expect_success("import");
    let volumes = host.run("docker", &["--context", "cell", "volume", "ls", "-q"]);
    assert_eq!(volumes.expect_success("imported").trim(), "data");

    // A tenant's certificate selects its endpoint, and its token gives access only to that
    // endpoint.
    let team = first.path("team");
    first.berth(&["endpoint", "create", "team", "--directory", text(&team)]).expect_success("team");
    host.run("docker", &["context", "import", "team", text(&team.join("context.tar"))])
        .expect_success("import");
    for selection in [["--context", "team"], ["--config", text(&team)]] {
        let docker = |words: &[&str]| host.run("docker", &[&selection, words].concat());
        assert_eq!(docker(&["info", "-f", "{{.Name}}"]).expect_success("info"), "team");
        docker(&["volume", "create", "own"]).expect_success("a volume in the default store");
        assert_eq!(docker(&["volume", "ls", "-q"]).expect_success("volumes"), "own");
    }
    let output = first.berth(&["endpoint", "show", "--token-file", text(&team.join("token"))]);
    assert!(output.expect_success("show").contains("default (any datastore)"));

    refused(&first.set_up(&["init"], &[]), "already has a cell");
    refused(&host.set_up(as_host, &[]), "has already joined");
    second.local(&["context", "create"]).expect_success("every scheduler signs");
    refused(&host.local(&["context", "create"]), "authority");
    host.stop("keeper");
    host.stop("node");
    let diagnosis = host.local(&["doctor"]);
    assert!(
        diagnosis.code == Some(1) && diagnosis.stdout.contains("systemctl start berth-node"),
        "{diagnosis:?}"
    );
}

#[test]
fn reinstalled_machine_creates_no_second_cell_and_hosts_follow_only_an_operator() {
    let [first, host] = [31_400, 31_500].map(Machine::new);
    let printed = first.set_up(&["init", "--no-host"], &[]).expect_success("init");
    host.set_up(&join_commands(&printed)[0], &HOST).expect_success("a host joins");
    let await_text = |what: &str, read: &dyn Fn() -> String| {
        wait::until(TIMEOUT, what, || {
            Some(read()).filter(|it| !it.contains(what)).map_or(Ok(()), Err)
        });
    };
    let hosts = || first.berth(&["get", "hosts"]).stdout;
    let node_log = || fs::read_to_string(host.path("berth-node.service.log")).unwrap_or_default();
    let restart_node = || {
        host.stop("node");
        let start = ["enable", "", "", "berth-node.service"];
        host.run(text(&host.path("systemctl")), &start).expect_success("the node starts");
    };
    let followed = || {
        format!(
            "{:?}",
            fs::read(host.path("var/lib/berth/node/obeyed")).map(|it| it[25..30].to_vec())
        )
    };
    await_text("Ok", &followed);
    let original = followed();
    let [data, saved, config] =
        ["var/lib/berth/scheduler", "saved", "etc/berth/scheduler.toml"].map(|it| first.path(it));

    // The configuration is restored, as an earlier release wrote it, and then only the CA.
    first.stop("scheduler");
    fs::rename(&data, &saved).expect("the replica's files");
    fs::remove_file(first.path("etc/berth/scheduler-1.started")).expect("the record of the start");
    refused(&first.berth(&["scheduler", "--config", text(&config)]), "rejoin");
    refused(&first.local(&["init"]), "second cell");
    fs::remove_file(&config).expect("the configuration");
    refused(&first.set_up(&["init", "--no-host"], &[]), "rejoin");

    first.set_up(&["init", "--no-host", "--unused-ca"], &[]).expect_success("a second cell");
    await_text("berth host rejoin", &node_log);
    assert_eq!(followed(), original);

    first.stop("scheduler");
    fs::remove_dir_all(&data).expect("the second cell");
    first
        .berth(&[
            "recover",
            "--without-backup",
            "--i-know-that-writes-may-be-lost",
            "--data",
            text(&data),
        ])
        .expect_success("recover");
    first.local(&["init"]).expect_success("an empty cell");
    await_text(" connected ", &hosts);
    await_text("true", &|| (followed() != original).to_string());
    // The lost schedulers' numbers are not used again.
    first.local(&["init"]).expect_success("new join commands");
    await_text("scheduler-102", &|| first.berth(&["token", "list"]).stdout);

    first.stop("scheduler");
    fs::remove_dir_all(&data).and_then(|()| fs::rename(&saved, &data)).expect("the first cell");
    first.local(&["init"]).expect_success("the first cell");
    host.berth(&[
        "host",
        "rejoin",
        "127.0.0.1:31431",
        "--config",
        text(&host.path("etc/berth/node.toml")),
    ])
    .expect_success("rejoin");
    restart_node();
    await_text(&original, &followed);
    await_text(" connected ", &hosts);
}

#[test]
fn failed_preflight_check_makes_init_write_no_files() {
    let machine = Machine::new(30_400);
    let _taken = std::net::TcpListener::bind("127.0.0.1:30411").expect("a free port");
    refused(&machine.set_up(&["init"], &HOST), "127.0.0.1:30411 is in use");
    fs::write(machine.path("state"), "offline").expect("a file");
    refused(&machine.set_up(&["init"], &HOST), "--no-start");
    assert!(!machine.path("etc").exists() && !machine.path("var").exists());
}

#[test]
fn certificates_auto_renew_and_host_shutdown_enters_maintenance() {
    let machine = Machine::new(30_500);
    machine.set_up(&["init", "--name", "h1", "--no-start"], &HOST).expect_success("init");
    let (etc, config) = (machine.path("etc/berth"), machine.path("etc/berth/node.toml"));
    let node = fs::read_to_string(&config).expect("the node's configuration");
    let id = node.lines().find_map(|line| line.strip_prefix("host_id = ")).expect("an id");
    let short = [("scheduler", "1"), ("node", id.trim_matches('"'))].map(|(role, id)| {
        let holder = ["ca", "issue", "--role", role, "--id", id, "--days", "30"];
        let pki = etc.join("pki");
        let place = ["--directory", text(&pki), "--out", text(&etc)];
        machine.berth(&[&holder[..], &place].concat()).expect_success("a short certificate");
        let file = etc.join(format!("{role}-{id}.pem"));
        (fs::read(&file).expect("the certificate exists"), file)
    });
    machine.local(&["init"]).expect_success("the start");
    for (before, file) in short {
        wait::until(TIMEOUT, "the certificate is renewed", || {
            if fs::read(&file).is_ok_and(|now| now != before) {
                Ok(())
            } else {
                Err(text(&file).to_owned())
            }
        });
    }

    let is_in_maintenance = || {
        machine.berth(&["shutdown-hook", "--config", text(&config)]).expect_success("the hook");
        machine.json(&["get", "host", "h1"])["maintenance"] == true
    };
    assert!(!is_in_maintenance(), "stopping only the unit must not start maintenance");
    fs::write(machine.path("state"), "stopping").expect("a file");
    assert!(is_in_maintenance());
    let status = machine.json(&["host", "status", "h1"]);
    assert_eq!(status["shutdown"], "freeze", "{status}");
}

#[test]
fn scheduled_backup_is_not_written_into_an_unmounted_directory() {
    let (nas, machine) = (berth_tests::tmpfs::Tmpfs::mount(16), Machine::new(31_900));
    machine.set_up(&["init", "--name", "h1"], &HOST).expect_success("init");
    machine.stop("scheduler");
    let (file, directory) = (machine.path("etc/berth/scheduler.toml"), nas.path().join("backups"));
    let read = |file: &PathBuf| fs::read_to_string(file).unwrap_or_default();
    fs::write(&file, format!("{}\n[backup]\ndirectory = {directory:?}\n", read(&file)))
        .expect("a file");
    let run_until = |message: &str| {
        machine
            .run("systemctl", &["enable", "--now", "--quiet", "berth-scheduler.service"])
            .expect_success("a start");
        wait::until(TIMEOUT, message, || {
            let log = read(&machine.path("berth-scheduler.service.log"));
            if log.contains(message) { Ok(()) } else { Err(log) }
        });
        machine.stop("scheduler");
    };
    run_until("backup written");
    drop(nas);
    run_until("is not mounted");
    assert!(!directory.exists());
}
