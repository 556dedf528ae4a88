//! Tests that the environment inside a container matches Docker Engine's, and that a container
//! restarts after a quick host reboot.

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim, independently};
use berth_tests::docker::Docker;
use berth_tests::hosts::Host;
use berth_tests::{command_line, wait};
use rustix::process::Signal;

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

fn exec(docker: &Docker, script: &str) -> String {
    docker.ok(&["exec", "box", "sh", "-ec", script])
}

#[test]
fn container_environment_matches_docker_engine() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("ge", 29900, &["--hosts", "1", "--replicas", "1", "--spares", "0"]);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    docker.ok(&["network", "create", "front"]);
    docker.ok(&words(
        "run -d --name box --network front --network-alias app -v data:/data --tmpfs /scratch \
         --cap-add NET_ADMIN --cap-add SYS_ADMIN --device /dev/fuse --device /dev/loop-control \
         --device /dev/loop0:/dev/disk busybox sleep 1000",
    ));
    independently(|| check_docker_files(&docker));
    independently(|| check_embedded_dns(&docker));
    independently(|| check_kernel_limits(&docker));
    independently(|| check_devices_and_modules(&docker));
    independently(|| check_quick_host_reboot(&cell, &docker));
    independently(|| check_volume_subpaths(&docker));
}

fn check_docker_files(docker: &Docker) {
    claim("/.dockerenv and /etc/mtab exist but not in docker diff; a new volume is empty");
    assert_eq!(exec(docker, "ls /.dockerenv; readlink /etc/mtab"), "/.dockerenv\n/proc/mounts");
    let changes = docker.ok(&["diff", "box"]);
    assert!(!changes.contains("dockerenv") && !changes.contains("/etc"), "{changes}");
    assert_eq!(exec(docker, "ls -A /data"), "");

    claim("guests of a new cluster have the x86-64-v3 CPU features");
    let flags = exec(docker, "grep -m1 ^flags /proc/cpuinfo");
    for flag in words("abm avx avx2 bmi1 bmi2 f16c fma movbe xsave") {
        assert!(words(&flags).contains(&flag), "{flag} in {flags}");
    }
}

fn check_embedded_dns(docker: &Docker) {
    claim("127.0.0.11 resolves a neighbour over UDP and TCP, and leaves port 53 to the container");
    let address = exec(docker, "hostname -i");
    let output = exec(
        docker,
        "nc -l -p 53 >/dev/null 2>&1 </dev/zero & until netstat -lnt | grep -q ':53 '; do :; done
         nslookup -type=a app. 127.0.0.11",
    );
    assert!(output.contains(&format!("Address: {address}")), "{output}");
    // A raw DNS query for the address of `app`; the address is the last four bytes of the response.
    // The script keeps `nc`'s input open until the response arrives.
    let query = r"\0\25id\1\0\0\1\0\0\0\0\0\0\3app\0\0\1\0\1";
    let script = format!(
        "(printf '{query}'; until [ -s /tmp/answer ]; do :; done) | nc 127.0.0.11 53 >/tmp/answer
         tail -c 4 /tmp/answer | od -An -tu1"
    );
    assert_eq!(words(&exec(docker, &script)).join("."), address);
}

fn check_kernel_limits(docker: &Docker) {
    claim("untouched memory is not counted, and kernel limits match a large host");
    let output = exec(docker, "echo x | dd of=/dev/null bs=1500M 2>&1");
    assert!(output.starts_with("0+1 records in"), "{output}");
    let limits = "cd /proc/sys; cat fs/file-max kernel/threads-max kernel/pid_max \
                  fs/epoll/max_user_watches fs/inotify/max_user_watches vm/max_map_count
                  cut -f1 net/ipv4/tcp_mem net/ipv4/udp_mem; stat -f -c %c /scratch /dev/shm";
    let limits = exec(docker, limits);
    let is_large = |limit: &str| limit.parse::<u64>().is_ok_and(|limit| limit >= 500_000);
    assert!(limits.lines().all(is_large), "{limits}");
    let sizes = exec(docker, "df -k /scratch | tail -1; grep MemTotal /proc/meminfo");
    let sizes: Vec<&str> = sizes.lines().map(|line| words(line)[1]).collect();
    assert_eq!(sizes[0], sizes[1], "a tmpfs without a size may take all memory");
}

fn check_devices_and_modules(docker: &Docker) {
    claim("tun, fuse, loop and veth are loaded when they are first used");
    let loaded =
        || exec(docker, "cut -d' ' -f1 /proc/modules | grep -Ex 'tun|fuse|loop|veth' | sort");
    assert_eq!(loaded(), "");
    // Create the tun device node as VPN images do. Docker allows access to tun without `--device`.
    exec(docker, "mkdir /dev/net; mknod /dev/net/tun c 10 200; true <>/dev/net/tun");
    exec(docker, "true <>/dev/fuse; ip link add name pair type veth");
    let script =
        "yes loop | head -c 8192 >/tmp/image; losetup /dev/disk /tmp/image; head -1 /dev/disk";
    assert_eq!(exec(docker, script), "loop");
    assert_eq!(words(&loaded()), ["fuse", "loop", "tun", "veth"]);

    claim("access to other devices is denied");
    for numbers in ["b 7 1", "b 254 0", "c 1 11"] {
        let script = format!("rm -f /dev/x; mknod /dev/x {numbers}; true </dev/x");
        let refused = docker.run(&["exec", "box", "sh", "-c", &script]);
        assert!(refused.stderr.contains("Operation not permitted"), "{refused:?}");
    }
}

fn check_quick_host_reboot(cell: &Cell, docker: &Docker) {
    claim("after a host reboot within its lease, the container restarts with an incident");
    exec(
        docker,
        "mkdir /data/sub; echo in >/data/sub/f; echo top >/data/f; ln -s / /data/out; sync",
    );
    let state = || docker.ok(&["inspect", "-f", "{{.State.Status}} {{.State.StartedAt}}", "box"]);
    let before = state();
    // Freeze the host's processes, kill its hypervisors, and only then kill the node. Otherwise
    // `berth up` could start a new node that finds the guest still alive.
    let host = &Host::all(cell)[0];
    host.signal(cell, Signal::STOP);
    cell.kill_hypervisors();
    host.signal(cell, Signal::KILL);
    wait::until(Duration::from_secs(120), "the container is running again", || {
        let now = state();
        if now != before && now.starts_with("running") { Ok(()) } else { Err(now) }
    });
    assert_eq!(exec(docker, "cat /data/f"), "top");
    let incident = command_line::ok(cell, 1, &["incident", "show", "1"]);
    assert!(
        ["h1 of default restarted", "box", "reported by the host's node"]
            .iter()
            .all(|it| incident.contains(it)),
        "{incident}"
    );
}

fn check_volume_subpaths(docker: &Docker) {
    claim("volume-subpath mounts a directory and a file; 700 kB of env and arguments work");
    docker.ok(&["rm", "-f", "box"]);
    let mount = |subpath, path| format!("--mount=src=data,dst={path},volume-subpath={subpath}");
    let large = "x".repeat(100_000);
    let mut run =
        vec!["run".to_owned(), "--rm".to_owned(), mount("sub", "/d"), mount("f", "/etc/one")];
    run.extend("ABCDEF".chars().map(|name| format!("--env={name}={large}")));
    let script = "cat /d/f /etc/one; echo ${#A} ${#F} ${#0}";
    let run: Vec<&str> = run.iter().map(String::as_str).collect();
    let output = docker.ok(&[&run[..], &["busybox", "sh", "-c", script, &large]].concat());
    assert_eq!(output, "in\ntop\n100000 100000 100000");

    claim("a subpath cannot escape its volume");
    let refused = docker.run(&["run", "--rm", &mount("out", "/d"), "busybox", "true"]);
    assert!(refused.stderr.contains("path out is outside of volume data"), "{refused:?}");
}
