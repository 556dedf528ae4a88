//! Tests container options with the stock Docker client and real guests: capabilities, limits,
//! mounts, health checks, restart policies and updates.

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{claim, independently};
use berth_tests::docker::Docker;
use berth_tests::wait;

pub fn story(cell: &Cell) {
    let docker = cell.docker(1);
    independently(|| check_kernel_options(&docker));
    independently(|| check_init(&docker));
    independently(|| check_health(&docker));
    independently(|| check_update(&docker));
    independently(|| check_restart_policies(&docker, cell));
    independently(|| check_stopped_container_files(&docker));
}

fn check_kernel_options(docker: &Docker) {
    claim("the requested capabilities, limits, sysctls and mounts are applied");
    let script = "grep -E 'CapEff|NoNewPrivs' /proc/self/status; ulimit -n; cat /proc/sys/net/core/somaxconn; \
                  cat /proc/self/oom_score_adj; id -G; cat /sys/fs/cgroup/pids.max; touch /x; \
                  df -k /scratch | tail -1; cat /sys/fs/cgroup/cpuset.cpus; grep options /etc/resolv.conf; \
                  grep far /etc/hosts";
    let options = [
        "run",
        "--rm",
        "--cap-add",
        "SYS_TIME",
        "--cap-drop",
        "CHOWN",
        "--ulimit",
        "nofile=77:88",
        "--sysctl",
        "net.core.somaxconn=99",
        "--oom-score-adj",
        "5",
        "--group-add",
        "123",
        "--pids-limit",
        "44",
        "--read-only",
        "--tmpfs",
        "/scratch:size=3m",
        "--cpuset-cpus",
        "0",
        "--dns-option",
        "ndots:3",
        "--add-host",
        "far:192.0.2.7",
        "--security-opt",
        "no-new-privileges",
        "busybox",
        "sh",
        "-c",
        script,
    ];
    let outcome = docker.run(&options);
    for expected in [
        "CapEff:\t00000000aa0425fa",
        "NoNewPrivs:\t1",
        "\n77\n",
        "\n99\n",
        "\n5\n",
        " 123",
        "\n44\n",
        "3072",
        "ndots:3",
        "192.0.2.7\tfar",
    ] {
        assert!(outcome.stdout.contains(expected), "{expected:?} in {outcome:?}");
    }
    assert!(outcome.stderr.contains("Read-only file system"), "{outcome:?}");

    claim("an unknown sysctl is refused, and the error names it");
    let outcome = docker.run(&["run", "--rm", "--sysctl", "net.no.such=1", "busybox", "true"]);
    assert_eq!(
        outcome.code,
        Some(127),
        "the client interprets the error text as a missing program"
    );
    assert!(outcome.stderr.contains("net.no.such"), "{outcome:?}");
}

fn check_init(docker: &Docker) {
    claim("--init runs as PID 1, forwards the stop signal and reaps orphaned processes");
    let script = "trap 'exit 7' USR1; (sleep 0.1 &); echo set; while :; do sleep 0.2; done";
    let run = ["run", "-d", "--init", "--stop-signal", "USR1", "--name", "init", "busybox"];
    docker.ok(&[&run[..], &["sh", "-c", script]].concat());
    wait::until(Duration::from_secs(30), "the container has installed its trap", || {
        let logs = docker.ok(&["logs", "init"]);
        if logs == "set" { Ok(()) } else { Err(logs) }
    });
    wait::until(Duration::from_secs(30), "no zombie processes remain", || {
        let states = docker.ok(&["top", "init", "-o", "pid,stat,args"]);
        let zombie = states.lines().any(|line| line.split_whitespace().nth(1) == Some("Z"));
        assert!(
            states.contains("/sbin/docker-init -- sh -c"),
            "process 1 must be docker-init: {states}"
        );
        if zombie { Err(states) } else { Ok(()) }
    });
    docker.ok(&["stop", "init"]);
    assert_eq!(docker.ok(&["inspect", "-f", "{{.State.ExitCode}}", "init"]), "7");
    docker.ok(&["rm", "init"]);
}

fn check_health(docker: &Docker) {
    claim("the health status follows the check's result, and the check's output is logged");
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "well",
        "--health-cmd",
        "echo looked; test -e /tmp/ok",
        "--health-interval",
        "500ms",
        "--health-retries",
        "2",
        "busybox",
        "sleep",
        "1000",
    ]);
    let await_health = |wanted: &str| {
        wait::until(Duration::from_secs(60), wanted, || {
            let health = docker.ok(&["inspect", "-f", "{{.State.Health.Status}}", "well"]);
            if health == wanted { Ok(()) } else { Err(health) }
        });
    };
    await_health("unhealthy");
    docker.ok(&["exec", "well", "touch", "/tmp/ok"]);
    await_health("healthy");
    let log =
        docker.ok(&["inspect", "-f", "{{range .State.Health.Log}}{{.Output}}{{end}}", "well"]);
    assert!(log.contains("looked"), "{log}");
    // Poll, because a container's health status reaches the fleet, which `docker ps` reads, shortly
    // after it changes on the node.
    wait::until(Duration::from_secs(60), "docker ps lists the container as healthy", || {
        let listed = docker.ok(&["ps", "--filter", "health=healthy"]);
        if listed.contains("(healthy)") { Ok(()) } else { Err(listed) }
    });
}

fn check_update(docker: &Docker) {
    claim("docker update changes a running container's limits, up to the size of its VM");
    docker.ok(&["update", "--pids-limit", "33", "--cpus", "0.5", "well"]);
    wait::until(Duration::from_secs(30), "the guest has its new limits", || {
        let limits = docker.ok(&[
            "exec",
            "well",
            "cat",
            "/sys/fs/cgroup/pids.max",
            "/sys/fs/cgroup/cpu.max",
        ]);
        if limits == "33\n50000 100000" { Ok(()) } else { Err(limits) }
    });
    let refused = docker.run(&["update", "-m", "8g", "--memory-swap", "8g", "well"]);
    assert!(refused.stderr.contains("stop it first"), "{refused:?}");
    docker.ok(&["rm", "-f", "well"]);
}

fn check_restart_policies(docker: &Docker, cell: &Cell) {
    claim("a restart policy restarts a container even if the leader is killed");
    let script = "while ! rm /fall 2>/dev/null; do sleep 0.2; done; exit 1";
    let run = ["run", "-d", "--restart", "always", "--name", "back", "busybox", "sh", "-c", script];
    docker.ok(&run);
    docker.ok(&["exec", "back", "touch", "/fall"]);
    let leader = cell.leader();
    cell.kill_scheduler(leader);
    let other = cell.docker(leader % 3 + 1);
    wait::until(Duration::from_secs(120), "the container is running again", || {
        let state = other.run(&["inspect", "-f", "{{.RestartCount}} {{.State.Status}}", "back"]);
        if state.stdout.trim() == "1 running" { Ok(()) } else { Err(format!("{state:?}")) }
    });
    cell.await_scheduler(leader);
    other.ok(&["rm", "-f", "back"]);

    claim("on-failure stops at its retry limit, and docker logs shows every run");
    docker.ok(&[
        "run",
        "-d",
        "--restart",
        "on-failure:2",
        "--name",
        "fails",
        "busybox",
        "sh",
        "-c",
        "echo run; exit 3",
    ]);
    wait::until(Duration::from_secs(120), "the container has been started three times", || {
        let state = docker.ok(&["inspect", "-f", "{{.RestartCount}} {{.State.Status}}", "fails"]);
        if state == "2 exited" { Ok(()) } else { Err(state) }
    });
    assert_eq!(docker.ok(&["logs", "fails"]), "run\nrun\nrun");
    docker.ok(&["rm", "fails"]);
}

fn check_stopped_container_files(docker: &Docker) {
    claim("docker cp and diff work on a stopped container, before and after its first start");
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("file");
    std::fs::write(&file, "text\n").expect("a file can be written");
    docker.ok(&["create", "--name", "still", "busybox", "cat", "/put/file"]);
    docker.ok(&["cp", directory.path().to_str().expect("a text path"), "still:/put"]);
    assert_eq!(docker.ok(&["start", "-a", "still"]), "text");
    let back = directory.path().join("back");
    docker.ok(&["cp", "still:/put/file", back.to_str().expect("a text path")]);
    assert_eq!(std::fs::read_to_string(back).expect("the file was copied back"), "text\n");
    assert!(docker.ok(&["diff", "still"]).contains("A /put/file"));
    docker.ok(&["rm", "still"]);
}
