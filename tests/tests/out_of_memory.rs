//! A container that exceeds its memory limit exits and is reported as OOM-killed. It never hangs.

use std::time::Duration;

use berth_tests::cell::{Cell, few_starts};
use berth_tests::{by_length, wait};

#[test]
fn container_over_memory_limit_is_oom_killed_without_hanging() {
    let cell =
        Cell::up_with("om", 17900, &[&["--hosts", "1", "--replicas", "1"], few_starts()].concat());
    let docker = cell.docker(1);
    let archive = Cell::image_archive("busybox");
    docker.ok(&["load", "-i", archive.to_str().expect("a text path")]);

    // The guest kernel's OOM killer ends some of these containers immediately. Others thrash: the
    // kernel keeps evicting their program's pages and counts that as successful reclaim, so the
    // guest agent must kill them.
    let script = "head -c 100m /dev/zero | tail >/dev/null";
    let names: Vec<String> =
        (0..by_length(3, 6)).map(|number| format!("starved-{number}")).collect();
    for name in &names {
        docker.ok(&["run", "-d", "-m", "32m", "--name", name, "busybox", "sh", "-c", script]);
    }
    for name in &names {
        let state = ["inspect", "-f", "{{.State.Status}} {{.State.OOMKilled}}", name];
        let ended =
            wait::until(Duration::from_secs(240), "the out-of-memory container exits", || {
                let status = docker.ok(&state);
                if status.starts_with("exited") {
                    Ok(status)
                } else {
                    Err(format!("{name}: {status}"))
                }
            });
        assert_eq!(ended, "exited true", "{name}");
    }
}
