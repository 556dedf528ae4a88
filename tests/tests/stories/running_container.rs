//! Tests operations on a running container with the stock Docker client and a real guest: exec, cp,
//! diff, top, stats, pause and rename.

use std::process::{Child, Stdio};
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{claim, independently};
use berth_tests::docker::{Docker, finish};
use berth_tests::wait;

pub fn story(cell: &Cell) {
    let docker = cell.docker(1);
    let script = "trap 'exit 3' TERM; while :; do sleep 1; done";
    docker.ok(&["run", "-d", "--name", "box", "-e", "A=1", "busybox", "sh", "-c", script]);

    independently(|| check_exec(&docker, &cell.docker(2)));
    independently(|| check_exec_terminal(&docker));
    independently(|| check_concurrent_execs(&docker));
    independently(|| check_cp_and_diff(&docker));
    independently(|| check_top_and_stats(&docker));
    check_pause_and_rename(&docker);

    claim("execs are killed when the container stops");
    let exec = docker.command(&["exec", "other", "sleep", "1000"]);
    let exec = piped(exec).spawn().expect("the `docker` client is on PATH");
    wait::until(Duration::from_secs(30), "the exec's process is running", || {
        let top = docker.ok(&["top", "other", "-o", "args"]);
        if top.contains("sleep 1000") { Ok(()) } else { Err(top) }
    });
    docker.ok(&["stop", "other"]);
    assert_eq!(docker.ok(&["inspect", "-f", "{{.State.ExitCode}}", "other"]), "3");
    assert_eq!(finish(exec, "docker exec").code, Some(137));
    let refused = docker.run(&["exec", "other", "true"]);
    assert!(refused.code == Some(1) && refused.stderr.contains("is not running"), "{refused:?}");
}

fn piped(mut command: std::process::Command) -> std::process::Command {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn check_exec(docker: &Docker, other: &Docker) {
    claim("docker exec separates stdout and stderr, returns the exit code, obeys -u -w -e");
    let script = "echo $A $B; pwd; id -u; echo no >&2; exit 7";
    let exec = ["exec", "-u", "nobody", "-w", "/tmp", "-e", "B=2", "box", "sh", "-c", script];
    let outcome = docker.run(&exec);
    assert_eq!(outcome.code, Some(7), "{outcome:?}");
    assert_eq!((outcome.stdout.as_str(), outcome.stderr.as_str()), ("1 2\n/tmp\n65534\n", "no\n"));

    claim("stdin and its EOF reach an exec through another replica");
    let input: Vec<u8> = (0..50_000).flat_map(|i| format!("line {i}\n").into_bytes()).collect();
    let outcome = other.run_with_input(&["exec", "-i", "box", "cat"], Some(&input));
    assert_eq!(outcome.code, Some(0), "{}", outcome.stderr);
    assert!(outcome.stdout.as_bytes() == input, "cat must echo its input unchanged");

    claim("an exec gets extra capabilities only with --privileged");
    let capabilities = |more: &[&str]| {
        let status = ["box", "sh", "-c", "grep CapEff /proc/self/status"];
        docker.ok(&[&["exec"], more, &status].concat())
    };
    assert!(capabilities(&[]).ends_with("00000000a80425fb"));
    assert!(capabilities(&["--privileged"]).ends_with("000001ffffffffff"));

    claim("an exec of a missing program exits with 127, and of a directory with 126");
    let missing = docker.run(&["exec", "box", "no-such-program"]);
    assert_eq!(missing.code, Some(127), "{missing:?}");
    let output = format!("{}{}", missing.stdout, missing.stderr);
    assert!(output.contains("executable file not found in $PATH"), "{missing:?}");
    assert_eq!(docker.run(&["exec", "box", "/etc"]).code, Some(126));
    docker.ok(&["exec", "box", "sh", "-c", "echo true > /tmp/script; chmod +x /tmp/script"]);
    // Repeat to exercise a race in the guest agent: the failed exec's error message usually, but
    // not always, arrives before the agent sees the process exit.
    for _ in 0..5 {
        let failed = docker.run(&["exec", "box", "/tmp/script"]);
        assert!(failed.stderr.contains("exec format error"), "{failed:?}");
    }

    claim("docker exec -d runs the process in the background");
    assert_eq!(docker.ok(&["exec", "-d", "box", "sh", "-c", "echo made > /made"]), "");
    wait::until(Duration::from_secs(30), "the detached exec has written its file", || {
        let outcome = docker.run(&["exec", "box", "cat", "/made"]);
        if outcome.stdout == "made\n" { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
}

fn check_exec_terminal(docker: &Docker) {
    claim("docker exec -it has a terminal with the client's size");
    let run = "stty rows 33 cols 101; docker exec -it box sh -c \
               'until [ \"$(stty size)\" = \"33 101\" ]; do :; done; tty; exit 5'";
    let child = std::process::Command::new("script")
        .args(["-qec", run, "/dev/null"])
        .env("DOCKER_HOST", &docker.host)
        .env("DOCKER_CONFIG", &docker.config)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("`script` of util-linux is on PATH");
    let outcome = finish(child, "docker exec -it");
    assert_eq!(outcome.code, Some(5), "{outcome:?}");
    assert!(outcome.stdout.contains("/dev/pts/"), "{outcome:?}");
}

fn check_concurrent_execs(docker: &Docker) {
    claim("100 execs run concurrently in one container VM");
    let script = "read line; echo $line; exit 9";
    let mut children = Vec::new();
    for number in 0..100 {
        let mut exec = docker.command(&["exec", "-i", "box", "sh", "-c", script]);
        exec.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        children.push((number, exec.spawn().expect("the `docker` client is on PATH")));
    }
    wait::until(Duration::from_secs(300), "all 100 processes run", || {
        let exited = |(_, child): &mut (_, Child)| child.try_wait().is_ok_and(|it| it.is_some());
        if let Some(index) = children.iter_mut().position(exited) {
            panic!("a client exited early: {:?}", finish(children.remove(index).1, "docker exec"));
        }
        let running = docker.ok(&["top", "box", "-o", "args"]).matches("read line").count();
        if running == 100 { Ok(()) } else { Err(format!("{running} run")) }
    });
    for (number, child) in &mut children {
        let mut stdin = child.stdin.take().expect("stdin is piped");
        std::io::Write::write_all(&mut stdin, format!("{number}\n").as_bytes())
            .expect("the client reads its input");
    }
    for (number, child) in children {
        let outcome = finish(child, "docker exec -i");
        assert_eq!((outcome.code, outcome.stdout), (Some(9), format!("{number}\n")));
    }
}

fn check_cp_and_diff(docker: &Docker) {
    claim("docker cp copies files in and out, and docker diff lists the changes");
    let directory = tempfile::tempdir().expect("a directory");
    let (from, to) = (directory.path().join("from"), directory.path().join("to"));
    std::fs::create_dir_all(from.join("inner")).expect("a directory can be created");
    std::fs::write(from.join("inner/file"), "text").expect("a file can be written");
    std::os::unix::fs::symlink("/etc/passwd", from.join("link")).expect("a link can be created");
    // Every 512-byte block starts with the gzip magic, so any chunk of the tar stream looks like a
    // compressed archive.
    let block = [b"\x1f\x8b\x08".as_slice(), &[7; 509]].concat();
    std::fs::write(from.join("file.gz"), block.repeat(400)).expect("a file can be written");
    docker.ok(&["cp", from.to_str().expect("a text path"), "box:/copied"]);
    let output =
        docker.ok(&["exec", "box", "sh", "-c", "cat /copied/inner/file; readlink /copied/link"]);
    assert_eq!(output, "text/etc/passwd");
    docker.ok(&["cp", "box:/copied", to.to_str().expect("a text path")]);
    let text = std::fs::read_to_string(to.join("inner/file")).expect("the file was copied back");
    assert_eq!(text, "text");
    let packed = std::fs::read(to.join("file.gz")).expect("the gzip-like file was copied back");
    assert!(packed == block.repeat(400));
    let missing = docker.run(&["cp", "box:/missing", "-"]);
    assert!(missing.stderr.contains("Could not find the file /missing"), "{missing:?}");

    let changes = docker.ok(&["diff", "box"]);
    for line in ["A /copied", "A /copied/inner", "A /copied/inner/file", "A /made"] {
        assert!(changes.lines().any(|change| change == line), "{changes}");
    }
    docker.ok(&["exec", "box", "rm", "/bin/vi"]);
    assert!(docker.ok(&["diff", "box"]).lines().any(|change| change == "D /bin/vi"));
}

fn check_top_and_stats(docker: &Docker) {
    claim("docker top and stats report the container's processes");
    let top = docker.ok(&["top", "box"]);
    assert!(top.starts_with("UID") && top.contains("trap"), "{top}");
    let format = "{{.Name}} {{.CPUPerc}} {{.MemUsage}} {{.PIDs}}";
    let stats = docker.ok(&["stats", "--no-stream", "--format", format, "box"]);
    let words: Vec<&str> = stats.split_whitespace().collect();
    assert_eq!(words.first(), Some(&"box"), "{stats}");
    assert!(words[1] != "--" && words.last().is_some_and(|pids| *pids != "0"), "{stats}");
}

fn check_pause_and_rename(docker: &Docker) {
    claim("docker pause freezes the processes, unpause resumes them, and rename works");
    docker.ok(&["exec", "-d", "box", "sh", "-c", "while :; do date +%s%N > /beat; done"]);
    wait::until(Duration::from_secs(30), "the heartbeat file is written", || {
        let outcome = docker.run(&["exec", "box", "cat", "/beat"]);
        if outcome.stdout.len() > 10 { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
    let beat = || docker.run(&["cp", "box:/beat", "-"]).stdout;
    docker.ok(&["pause", "box"]);
    assert!(docker.ok(&["ps", "--format", "{{.Status}}"]).ends_with("(Paused)"));
    let paused_beat = beat();
    assert_eq!(beat(), paused_beat, "a paused process writes nothing");
    let refused = docker.run(&["exec", "box", "true"]);
    assert!(refused.stderr.contains("is paused, unpause the container before exec"), "{refused:?}");
    assert!(docker.run(&["pause", "box"]).stderr.contains("is already paused"));
    docker.ok(&["unpause", "box"]);
    wait::until(Duration::from_secs(30), "the heartbeat file is updated again", || {
        if beat() == paused_beat { Err("the same beat".to_owned()) } else { Ok(()) }
    });
    docker.ok(&["rename", "box", "other"]);
    assert_eq!(docker.ok(&["ps", "--format", "{{.Names}}"]), "other");
    assert_eq!(docker.run(&["inspect", "box"]).code, Some(1));

    claim("restarting a paused container leaves it running");
    docker.ok(&["pause", "other"]);
    docker.ok(&["restart", "-t", "20", "other"]);
    assert_eq!(docker.ok(&["inspect", "-f", "{{.State.Status}}", "other"]), "running");
}
