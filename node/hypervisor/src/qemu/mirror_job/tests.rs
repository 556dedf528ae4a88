//! Tests of the mirror jobs in a QEMU without a guest. An NBD client writes in place of the guest.

use super::super::block_node::MirrorState;
use super::*;
use berth_node_base::testing::DEADLINE;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// The QEMU command line for the tests. The source disk's I/O is throttled, so that a test write is
/// always in flight when a mirror job starts.
const QEMU: &str = "exec qemu-system-x86_64 -nodefaults -display none -S \
    -qmp unix:monitor.sock,server=on,wait=off -object throttle-group,id=slow,x-iops-write=8 \
    -blockdev file,node-name=file,filename=source \
    -blockdev throttle,node-name=slow,throttle-group=slow,file=file \
    -blockdev qcow2,node-name=disk,file=slow -device virtio-blk,drive=disk,share-rw=on \
    -blockdev qcow2,node-name=copy,discard=unmap,file.driver=file,file.filename=target \
    -blockdev raw,node-name=target,discard=unmap,file.driver=blkdebug,file.image=copy";
const WRITER: &str = "exec qemu-img bench -q -w -f raw -c 1000 -d 1 -s 512 --pattern 7 \
    nbd+unix:///disk?socket=nbd.sock";

fn shell(directory: &Path, script: &str) -> Child {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(directory).stdout(Stdio::null());
    command.kill_on_drop(true).spawn().unwrap()
}

async fn until<T>(mut found: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            match found().await {
                Some(found) => return found,
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, polling).await.unwrap()
}

async fn check(source_options: &str) {
    let directory = tempfile::tempdir().unwrap();
    let run = |script: &str| shell(directory.path(), script);
    let disks = format!(
        "for disk in blank target '{source_options} source'; do qemu-img create -f qcow2 $disk 3G; done
        qemu-io blank -c 'write -P 1 1M 128k'
        qemu-io target -c 'write -P 2 0 3M' -c 'write -P 2 3071M 1M'
        qemu-io source -c 'write -P 3 0 64k' -c 'write -z 1M 64k'"
    );
    assert!(run(&disks).wait().await.unwrap().success());
    let _qemu = run(QEMU);
    let monitor = until(async || Monitor::connect(directory.path(), DEADLINE).await.ok()).await;
    let execute = async |command, arguments| monitor.execute(command, arguments).await.unwrap();
    let debug = |action| json!({ "command-line": format!("qemu-io target \"{action} first\"") });
    let written = async || {
        let nodes = execute("query-blockstats", json!({ "query-nodes": true })).await;
        find(&nodes, "node-name", "disk").unwrap()["stats"]["wr_highest_offset"].as_u64().unwrap()
    };
    let two_more_writes = async || {
        let before = written().await;
        until(async || (written().await >= before + 1024).then_some(())).await;
    };
    let ready = async |job| {
        let state = async || MirrorJob::find(&monitor, job).await.unwrap();
        until(async || state().await.filter(|it| it.state == MirrorState::InStep)).await
    };
    let address = json!({ "addr": { "type": "unix", "data": { "path": "nbd.sock" } } });
    execute("nbd-server-start", address).await;
    let export = json!({ "type": "nbd", "id": "export", "node-name": "disk", "writable": true });
    execute("block-export-add", export).await;
    let mut writer = run(WRITER);

    begin(&monitor, "disk", "target", 0).await.unwrap();
    ready("target-disk").await;
    two_more_writes().await;
    // Suspend the copy of a qcow2 cluster at a breakpoint, to check that no write to that cluster
    // overtakes the copy. Only on QEMU 7: later versions drain the disk before a debug command, so
    // the breakpoint could not be removed.
    if execute("query-version", Value::Null).await["qemu"]["major"] == 7 {
        execute("human-monitor-command", debug("break write_aio")).await;
    }
    advance(&monitor, "target-disk").await.unwrap();
    let _blocked = tokio::time::timeout(Duration::from_secs(1), two_more_writes()).await;
    execute("human-monitor-command", debug("remove_break")).await;
    two_more_writes().await;
    writer.kill().await.unwrap();
    assert!(ready("target").await.all < Bytes::mib(1), "holes are not copied");
    execute("block-job-cancel", json!({ "device": "target" })).await;
    assert_eq!(MirrorJob::wait_until_concluded(&monitor, "target").await.unwrap(), None);
    assert!(run("qemu-img compare -U source target >&2").wait().await.unwrap().success());
}

#[actix_rt::test]
async fn volume_mirror_keeps_in_flight_writes_and_overwrites_target() {
    check("").await;
}

#[actix_rt::test]
async fn delta_disk_mirror_includes_backing_file() {
    check("-F qcow2 -b blank").await;
}
