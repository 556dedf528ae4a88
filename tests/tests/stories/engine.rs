//! Tests container options with the stock Docker client and real guests: capabilities, limits,
//! mounts, health checks, restart policies and updates.

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{claim, independently};
use berth_tests::docker::Docker;
use berth_tests::wait;

pub fn story(cell: &Cell) {
    let docker = cell.docker(1);
    independently(|| the_kernel_obeys(&docker));
    independently(|| an_init_reaps(&docker));
    independently(|| health_is_checked(&docker));
    independently(|| what_runs_is_updated(&docker));
    independently(|| policies_hold(&docker, cell));
    independently(|| files_of_stopped_ones_are_there(&docker));
}

fn the_kernel_obeys(docker: &Docker) {
    claim("capabilities, limits, settings and mounts are those that were asked for");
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

    claim("a setting that the kernel does not have is refused with its name");
    let outcome = docker.run(&["run", "--rm", "--sysctl", "net.no.such=1", "busybox", "true"]);
    assert_eq!(outcome.code, Some(127), "the client takes the text for a missing program");
    assert!(outcome.stderr.contains("net.no.such"), "{outcome:?}");
}

fn an_init_reaps(docker: &Docker) {
    claim(
        "--init is process 1, passes the container's stop signal on and reaps what is left behind",
    );
    let script = "trap 'exit 7' USR1; (sleep 0.1 &); echo set; while :; do sleep 0.2; done";
    let run = ["run", "-d", "--init", "--stop-signal", "USR1", "--name", "init", "busybox"];
    docker.ok(&[&run[..], &["sh", "-c", script]].concat());
    wait::until(Duration::from_secs(30), "its trap is set", || {
        let said = docker.ok(&["logs", "init"]);
        if said == "set" { Ok(()) } else { Err(said) }
    });
    wait::until(Duration::from_secs(30), "nothing is left unreaped", || {
        let states = docker.ok(&["top", "init", "-o", "pid,stat,args"]);
        let zombie = states.lines().any(|line| line.split_whitespace().nth(1) == Some("Z"));
        assert!(states.contains("/sbin/docker-init -- sh -c"), "process 1 has a name: {states}");
        if zombie { Err(states) } else { Ok(()) }
    });
    docker.ok(&["stop", "init"]);
    assert_eq!(docker.ok(&["inspect", "-f", "{{.State.ExitCode}}", "init"]), "7");
    docker.ok(&["rm", "init"]);
}

fn health_is_checked(docker: &Docker) {
    claim("a health check follows the container's state, and keeps what it said");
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
    let becomes = |wanted: &str| {
        wait::until(Duration::from_secs(60), wanted, || {
            let health = docker.ok(&["inspect", "-f", "{{.State.Health.Status}}", "well"]);
            if health == wanted { Ok(()) } else { Err(health) }
        });
    };
    becomes("unhealthy");
    docker.ok(&["exec", "well", "touch", "/tmp/ok"]);
    becomes("healthy");
    let log =
        docker.ok(&["inspect", "-f", "{{range .State.Health.Log}}{{.Output}}{{end}}", "well"]);
    assert!(log.contains("looked"), "{log}");
    // The node learns the health status before the fleet does.
    wait::until(Duration::from_secs(60), "docker ps finds it healthy", || {
        let listed = docker.ok(&["ps", "--filter", "health=healthy"]);
        if listed.contains("(healthy)") { Ok(()) } else { Err(listed) }
    });
}

fn what_runs_is_updated(docker: &Docker) {
    claim("docker update changes limits of what runs, as far as its machine goes");
    docker.ok(&["update", "--pids-limit", "33", "--cpus", "0.5", "well"]);
    wait::until(Duration::from_secs(30), "the guest has its new limits", || {
        let seen = docker.ok(&[
            "exec",
            "well",
            "cat",
            "/sys/fs/cgroup/pids.max",
            "/sys/fs/cgroup/cpu.max",
        ]);
        if seen == "33\n50000 100000" { Ok(()) } else { Err(seen) }
    });
    let refused = docker.run(&["update", "-m", "8g", "--memory-swap", "8g", "well"]);
    assert!(refused.stderr.contains("stop it first"), "{refused:?}");
    docker.ok(&["rm", "-f", "well"]);
}

fn policies_hold(docker: &Docker, cell: &Cell) {
    claim("a restart policy brings a container back, whoever answers for it");
    let script = "while ! rm /fall 2>/dev/null; do sleep 0.2; done; exit 1";
    let run = ["run", "-d", "--restart", "always", "--name", "back", "busybox", "sh", "-c", script];
    docker.ok(&run);
    docker.ok(&["exec", "back", "touch", "/fall"]);
    let leader = cell.leader();
    cell.kill_scheduler(leader);
    let other = cell.docker(leader % 3 + 1);
    wait::until(Duration::from_secs(120), "it runs again", || {
        let shown = other.run(&["inspect", "-f", "{{.RestartCount}} {{.State.Status}}", "back"]);
        if shown.stdout.trim() == "1 running" { Ok(()) } else { Err(format!("{shown:?}")) }
    });
    cell.await_scheduler(leader);
    other.ok(&["rm", "-f", "back"]);

    claim("on-failure tries as often as it says, and docker logs has every run");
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
    wait::until(Duration::from_secs(120), "it was tried three times", || {
        let shown = docker.ok(&["inspect", "-f", "{{.RestartCount}} {{.State.Status}}", "fails"]);
        if shown == "2 exited" { Ok(()) } else { Err(shown) }
    });
    assert_eq!(docker.ok(&["logs", "fails"]), "run\nrun\nrun");
    docker.ok(&["rm", "fails"]);
}

fn files_of_stopped_ones_are_there(docker: &Docker) {
    claim("docker cp and diff work on what does not run, before and after its first start");
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("file");
    std::fs::write(&file, "text\n").expect("a file can be written");
    docker.ok(&["create", "--name", "still", "busybox", "cat", "/put/file"]);
    docker.ok(&["cp", directory.path().to_str().expect("a text path"), "still:/put"]);
    assert_eq!(docker.ok(&["start", "-a", "still"]), "text");
    let back = directory.path().join("back");
    docker.ok(&["cp", "still:/put/file", back.to_str().expect("a text path")]);
    assert_eq!(std::fs::read_to_string(back).expect("the file came back"), "text\n");
    assert!(docker.ok(&["diff", "still"]).contains("A /put/file"));
    docker.ok(&["rm", "still"]);
}
