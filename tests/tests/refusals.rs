//! Impossible requests are refused with an error that names the cause and an alternative, and they
//! leave nothing behind.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_tests::cell::{Cell, files_below};
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, Outcome, finish};
use berth_tests::{from_environment, leftovers};

#[test]
fn invalid_requests_get_clear_errors_and_leave_nothing_behind() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("rf", 17500, &["--spares", "0"]);
    let docker = cell.docker(2);
    let archive = Cell::image_archive("busybox");

    claim("an image that cannot be pulled is refused with advice");
    // The registry address is a closed port on the hosts' own loopback.
    let outcome = docker.run(&["run", "--rm", "127.0.0.1:9/nope", "true"]);
    refused(&outcome, &["127.0.0.1:9/nope:latest", "cannot reach the registry", "docker load"]);
    assert_no_containers(&docker);

    claim("a truncated image archive is refused");
    let bytes = std::fs::read(&archive).expect("the busybox archive");
    let broken = cell.state.path().join("broken.tar");
    std::fs::write(&broken, &bytes[..bytes.len() / 2]).expect("half an archive");
    let outcome = docker.run(&["load", "-i", text(&broken)]);
    refused(&outcome, &["archive"]);
    assert_eq!(docker.ok(&["images", "-q"]), "");

    docker.ok(&["load", "-i", text(&archive)]);
    check_unsupported_options(&docker);

    claim("a full cluster reports how many hosts each filter refused");
    let outcome = docker.run(&["run", "-m", "900g", "busybox", "true"]);
    refused(&outcome, &["0 of 3 hosts fit", "3 refused by capacity", "less memory"]);
    assert_no_containers(&docker);

    claim("a name conflict reports the container that has the name");
    let id = docker.ok(&["create", "--name", "taken", "busybox", "true"]);
    let outcome = docker.run(&["create", "--name", "taken", "busybox", "true"]);
    refused(&outcome, &["/taken", "already in use", &id]);
    docker.ok(&["rm", "taken"]);

    claim("a killed hypervisor stops its container with an error");
    docker.ok(&["run", "-d", "--name", "doomed", "-m", "64m", "busybox", "sleep", "3600"]);
    signal(&cell.hypervisors(), "KILL");
    assert_eq!(docker.ok(&["wait", "doomed"]), "255");
    let error = docker.ok(&["inspect", "-f", "{{.State.Status}} {{.State.Error}}", "doomed"]);
    assert!(error.starts_with("exited ") && error.len() > "exited ".len(), "{error}");
    docker.ok(&["rm", "doomed"]);

    claim("a container can be removed while its hypervisor and guest agent are frozen");
    docker.ok(&["run", "-d", "--name", "hung", "-m", "64m", "busybox", "sleep", "3600"]);
    signal(&cell.hypervisors(), "STOP");
    docker.ok(&["rm", "-f", "hung"]);

    claim("berth up refuses busy ports and a missing kernel before starting anything");
    let elsewhere = tempfile::tempdir().expect("a directory");
    let outcome = up(elsewhere.path(), "rf2", 17500, &from_environment("BERTH_ASSETS"));
    refused(&outcome, &["port 1750", "--port-base"]);
    let outcome = up(elsewhere.path(), "rf3", 17580, text(elsewhere.path()));
    refused(&outcome, &["vmlinuz", "berth assets"]);

    assert!(!elsewhere.path().join("state").exists(), "a state directory was left behind");

    claim("no container, hypervisor, file or template is left");
    assert_no_containers(&docker);
    berth_tests::wait::until(
        std::time::Duration::from_secs(30),
        "all hypervisors have exited",
        || {
            let left = cell.hypervisors();
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        },
    );
    leftovers::await_none(&cell);
    let templates = files_below(&cell.state.path().join("templates"));
    assert!(templates.is_empty(), "templates exist although spares are disabled: {templates:?}");
}

fn check_unsupported_options(docker: &Docker) {
    let cases: &[(&[&str], &[&str])] = &[
        (&["-v", "/etc:/x"], &["berth files push /etc"]),
        (&["--privileged"], &["Privileged"]),
        (&["--network", "host"], &["NetworkMode"]),
        (&["--pid", "host"], &["PidMode"]),
        (&["--network", "nowhere"], &["network nowhere not found"]),
        (&["-p", "80:80/sctp"], &["sctp", "tcp or udp"]),
        (&["--device", "/dev/ttyUSB0"], &["Devices"]),
        (&["--mount", "type=volume,dst=/data,volume-opt=size=1g"], &["\"size\"", "Capacity"]),
        (&["--volume-driver", "nfs", "-v", "data:/data"], &["plugin \"nfs\" not found"]),
        (&["--log-driver", "gelf"], &["gelf", "syslog"]),
        (&["--memory-swap", "32m", "-m", "64m"], &["memoryswap"]),
    ];
    for (options, words) in cases {
        claim(&format!("docker run {}", options.join(" ")));
        let mut run = vec!["run"];
        run.extend_from_slice(options);
        run.extend(["busybox", "true"]);
        refused(&docker.run(&run), words);
        assert_no_containers(docker);
    }
}

fn assert_no_containers(docker: &Docker) {
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
}

fn signal(pids: &BTreeSet<u32>, signal: &str) {
    assert_eq!(pids.len(), 1, "{pids:?}");
    for pid in pids {
        let sent = Command::new("kill").args(["-s", signal, &pid.to_string()]).status();
        assert!(sent.expect("`kill` is on PATH").success());
    }
}

fn refused(outcome: &Outcome, words: &[&str]) {
    assert_ne!(outcome.code, Some(0), "{outcome:?}");
    let output = format!("{}{}", outcome.stdout, outcome.stderr);
    for word in words {
        assert!(output.contains(word), "`{word}` is not in: {output}");
    }
}

/// Runs `berth up`, which is expected to fail.
fn up(state: &Path, name: &str, port_base: u16, assets: &str) -> Outcome {
    let child = Command::new(from_environment("BERTH_BIN"))
        .args(["up", "--assets", assets, "--name", name])
        .args(["--port-base", &port_base.to_string(), "--state"])
        .arg(state.join("state"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("BERTH_BIN names the berth binary");
    finish(child, "berth up")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a text path")
}
