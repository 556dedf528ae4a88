//! Snapshots and backups of a volume, and a volume with writers on two hosts.

use berth_tests::cell::Cell;
use berth_tests::claims::claim;

use super::{await_output, berth, docker};

pub fn snapshots_and_backups(cell: &Cell) {
    let run = |options: &str, command: &str| {
        docker(cell, &format!("run --rm {options} -w /data busybox {command}"))
    };
    claim("a volume outlives its container, and is mounted on another host");
    run("-v data:/data -l host=h1", "touch first");
    berth(cell, "volume snapshot data early");
    assert_eq!(run("-v data:/data -l host=h2", "mv -v first second"), "'first' -> 'second'");

    claim("a backup and a snapshot each restore the files as they were when it was taken");
    berth(cell, "volume backup data --to backups");
    let backups = berth(cell, "volume backups --endpoint default --from backups");
    let backup = backups.split_whitespace().find(|word| word.starts_with("data/"));
    docker(cell, "volume create copy");
    berth(cell, &format!("volume restore copy --from backups {}", backup.expect(&backups)));
    berth(cell, "volume restore data --snapshot early");
    assert_eq!(
        run("-v data:/data -v copy:/copy", "find /data /copy -type f"),
        "/data/first\n/copy/second"
    );
    docker(cell, "volume rm data copy");
}

pub fn shared_volume(cell: &Cell) {
    claim("writers of a shared volume on two hosts see each other's files");
    docker(cell, "volume create -o Shared=true shared");
    for host in ["h1", "h2"] {
        docker(
            cell,
            &format!("run -d --name on-{host} -l host={host} -v shared:/data busybox sleep 3600"),
        );
        docker(cell, &format!("exec on-{host} touch /data/{host}"));
    }
    for container in ["on-h1", "on-h2"] {
        await_output(cell, container, "ls /data", "h1\nh2");
    }
    docker(cell, "rm -f on-h1 on-h2");
    docker(cell, "volume rm shared");
}
