//! Tests that memory and disk space freed by a guest are returned to the host.

use super::*;
use std::os::unix::fs::MetadataExt as _;

/// Polls until `is_free` returns true.
async fn wait_until_freed(is_free: impl Fn() -> bool) {
    let freed = async {
        let mut interval = tokio::time::interval(Duration::from_millis(100));
        while !is_free() {
            interval.tick().await;
        }
    };
    tokio::time::timeout(TIMEOUT, freed).await.expect("the freed space is returned in time");
}

#[actix_rt::test]
async fn memory_freed_by_guest_returns_to_host() {
    check_memory_is_returned(&mut Host::new().await, Bytes::mib(256), 125).await;
}

#[actix_rt::test]
async fn memory_freed_by_clone_returns_to_host() {
    let mut host = clones::host().await;
    check_memory_is_returned(&mut host, Bytes::mib(56), 40).await;
    assert!(host.has_metric_line("berth_node_vm_boots_total{boot=\"spare\"} 1"));
    host.hypervisor.close().await;
}

/// Runs a container with memory limit `limit` that allocates `mib` MiB and then frees them.
async fn check_memory_is_returned(host: &mut Host, limit: Bytes, mib: u64) {
    let script = format!(
        "head -c {mib}m /dev/zero > /dev/shm/file; echo full; read line; rm /dev/shm/file; \
         echo empty; read line"
    );
    let mut settings = host.settings(1, &["sh", "-c", &script]);
    let spec = Arc::make_mut(&mut settings.order.spec);
    spec.demand.memory = limit;
    spec.shm_size = Bytes::mib(128);
    let handle = host.start(&settings);
    host.started().await;
    let mut reader = Reader::open(&settings.directory, Epoch(1), OutputFrom::Start).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "full\n").await;
    let full = handle.usage().unwrap().resident;
    handle.write_stdin("on\n".into()).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "empty\n").await;
    // Expect less than `mib` to be returned: the guest reports free memory to the host only in
    // whole blocks, and with 2 MiB blocks about 20 MiB stay resident.
    let expected_freed = Bytes::mib(mib - (mib / 5).max(20));
    wait_until_freed(|| full.saturating_sub(handle.usage().unwrap().resident) >= expected_freed)
        .await;
    handle.write_stdin("end\n".into()).await.unwrap();
    assert_eq!(host.ended(&handle).await.code, 0);
}

#[actix_rt::test]
async fn disk_space_freed_by_guest_returns_to_datastore() {
    let mut host = Host::new().await;
    let script = "for file in /file /data/file; do head -c 30m /dev/zero > $file; done; sync; echo full; \
                  read line; rm /file /data/file; sync; read line";
    let mut settings = host.settings(1, &["sh", "-c", script]);
    let volume = host.volume(1);
    volumes::mount(&mut settings, "/data", &volume);
    let handle = host.start(&settings);
    host.started().await;
    let mut reader = Reader::open(&settings.directory, Epoch(1), OutputFrom::Start).await.unwrap();
    read_until(&mut reader, OutputStream::Stdout, "full\n").await;
    let disks = [settings.plan().delta, volume.path()];
    let allocated = || disks.each_ref().map(|disk| Bytes(disk.metadata().unwrap().blocks() * 512));
    let full = allocated();
    assert!(full.iter().all(|allocated| *allocated >= Bytes::mib(30)), "{full:?}");
    handle.write_stdin("on\n".into()).await.unwrap();
    // Wait before letting the container exit: the guest kernel discards freed disk blocks in the
    // background, and stops doing so once the disk is unmounted.
    wait_until_freed(|| {
        allocated().iter().zip(&full).all(|(now, full)| *now + Bytes::mib(20) < *full)
    })
    .await;
    handle.write_stdin("end\n".into()).await.unwrap();
    assert_eq!(host.ended(&handle).await.code, 0);
}
