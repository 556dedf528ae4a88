//! Tests that this build reads the command log and the matching backup of earlier releases. Both
//! files are in `releases/` and never change. Later releases are in `tests/releases`.

use super::read;
use berth_model::{Epoch, Incarnation, Timestamp};
use berth_scheduler_core::fleet::testing::vm_id;
use berth_scheduler_core::fleet::{Fleet, format};
use berth_wire::codec;
use std::fs;
use std::path::{Path, PathBuf};

const RELEASES: [&str; 1] = ["0.1"];

type Log = Vec<(u64, u64, Vec<u8>)>;

fn file(release: &str, kind: &str) -> PathBuf {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/backup/releases");
    releases.join(format!("{release}.{kind}"))
}

#[test]
fn logs_and_backups_of_every_release_are_readable() {
    for release in RELEASES {
        let bytes = fs::read(file(release, "log")).unwrap();
        let log: Log = codec::decode(&bytes, bytes.len()).unwrap();
        let mut replayed = Fleet::default();
        for (index, time, command) in log {
            let command = format::decode_command(&command).unwrap();
            // Ignore rejections. The log also contains commands that the state machine rejected
            // when they were first applied.
            let _ = replayed.apply(index, Timestamp(time), command);
        }
        let backup = read(fs::File::open(file(release, "backup")).unwrap()).unwrap();
        assert_eq!(backup.fleet.state_hash(), replayed.state_hash(), "{release}");
        assert_eq!((backup.header.index, backup.fleet.hosts().len()), (replayed.index(), 3));

        // Check that a cell can be restored from the backup.
        let mut fleet = backup.fleet;
        fleet.start_new_incarnation(fleet.index() + 1, Incarnation(9));
        assert_eq!(fleet.roll_call().unwrap().awaited.len(), 3);
        let running = fleet.container(vm_id(2)).unwrap();
        assert_eq!(fleet.incarnation().epoch_after(running.epoch), Epoch(9000));
    }
}
