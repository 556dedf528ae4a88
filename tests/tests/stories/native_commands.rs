//! Tests `berth run`, `logs` and `exec` with real guests.

use std::io::{Seek, Write};
use std::process::{Command, Stdio};

use berth_tests::cell::Cell;
use berth_tests::claims::{claim, independently};
use berth_tests::docker::{finish, spawn};
use berth_tests::{command_line, from_environment, wait};

use super::{TIMEOUT, berth};

pub fn story(cell: &Cell) {
    independently(|| check_short_run(cell));

    let script = "trap 'echo bye; exit 3' TERM; echo one; echo two; while :; do sleep 1; done";
    let run = spawn(command(cell, &["run", "--name", "native", "busybox", "sh", "-c", script]));
    claim("berth logs prints all lines, or the last lines");
    wait::until(TIMEOUT, "the container has written two lines", || {
        let logs = command_line::run(cell, 2, &["logs", "native"]);
        if logs.stdout == "one\ntwo\n" { Ok(()) } else { Err(format!("{logs:?}")) }
    });
    assert_eq!(berth(cell, "logs --tail 1 native"), "two");
    let follower = spawn(command(cell, &["logs", "-f", "native"]));

    independently(|| check_exec(cell));

    claim("SIGINT stops the container, and berth run returns its output and exit code");
    let interrupt = Command::new("sh").args(["-c", &format!("kill -INT {}", run.id())]).status();
    assert!(interrupt.expect("`sh` is on PATH").success());
    let outcome = finish(run, "berth run");
    assert_eq!(
        (outcome.code, outcome.stdout.as_str()),
        (Some(3), "one\ntwo\nbye\n"),
        "{outcome:?}"
    );
    assert_eq!(finish(follower, "berth logs -f").expect_success("berth logs -f"), "one\ntwo\nbye");
}

fn check_short_run(cell: &Cell) {
    claim("berth run --rm returns all output and the exit code, and leaves no container VM");
    let script = "seq 500; echo no >&2; exit 7";
    let outcome = command_line::run(cell, 1, &["run", "--rm", "busybox", "sh", "-c", script]);
    assert_eq!((outcome.code, outcome.stderr.as_str()), (Some(7), "no\n"), "{outcome:?}");
    assert_eq!(outcome.stdout, (1..=500).map(|i| format!("{i}\n")).collect::<String>());
    assert_eq!(cell.docker(1).ok(&["ps", "-aq"]), "");
}

fn check_exec(cell: &Cell) {
    claim("berth exec forwards stdin and its EOF, obeys -w and -e, and returns the exit code");
    let text: String = (0..50_000).map(|i| format!("line {i}\n")).collect();
    let mut input = tempfile::tempfile().expect("a file");
    input.write_all(text.as_bytes()).and_then(|()| input.rewind()).expect("a writable file");
    let script = "cat; echo $B $PWD >&2; exit 5";
    let mut exec =
        command(cell, &["exec", "-i", "-w", "/tmp", "-e", "B=2", "native", "sh", "-c", script]);
    exec.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    let outcome = finish(exec.spawn().expect("BERTH_BIN names the berth binary"), "berth exec");
    assert_eq!((outcome.code, outcome.stderr.as_str()), (Some(5), "2 /tmp\n"));
    assert!(outcome.stdout == text, "cat must echo its input unchanged");

    claim("berth exec -t runs the command on a terminal");
    assert!(berth(cell, "exec -t native tty").starts_with("/dev/"));
}

fn command(cell: &Cell, arguments: &[&str]) -> Command {
    let mut command = Command::new(from_environment("BERTH_BIN"));
    command.args(arguments).env("BERTH_API", cell.api(1));
    command
}
