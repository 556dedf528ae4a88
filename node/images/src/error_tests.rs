//! Tests of failing loads: the client gets the reason, and no files are left behind.

use super::tests::{oci, store, store_with};
use super::*;
use crate::testing::{
    Members, archive_of, config_of, docker, docker_members, file, gzip, link, sha, tar_of,
};
use berth_node_base::limits::Limits;
use berth_node_squashfs::tree;
use berth_tar::TarEntry;
use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

#[actix_rt::test]
async fn invalid_archives_are_reported_and_leave_no_files() {
    let layer = tar_of(&[file("a", b"1")]);
    let whole = docker_members(std::slice::from_ref(&layer), "test:1");
    let (layer_name, config_name) = (format!("{}.tar", sha(&layer)), {
        let config = config_of(std::slice::from_ref(&layer));
        format!("{}.json", sha(&config))
    });
    let corrupt = |change: &dyn Fn(&mut Members)| {
        let mut members = whole.clone();
        change(&mut members);
        archive_of(&members)
    };
    let layered = |entries: &[(TarEntry, &[u8])]| docker(&[tar_of(entries)]);
    let mut cut = docker(std::slice::from_ref(&layer));
    cut.truncate(700);
    let mut corrupted = gzip(&docker(std::slice::from_ref(&layer)));
    let middle = corrupted.len() / 2;
    corrupted[middle] ^= 0xff;
    let mut short = gzip(&docker(std::slice::from_ref(&layer)));
    short.truncate(short.len() - 20);
    let two = tar_of(&[file("b", b"2")]);
    // Twenty images reference the same 4 MiB document.
    let repeated = serde_json::json!(vec![serde_json::json!({ "Config": "c" }); 20]).to_string();
    let repeated =
        tar_of(&[file("c", &[b' '; 4 << 20]), file("manifest.json", repeated.as_bytes())]);
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("not an image archive", b"not a tar at all, only words".repeat(40)),
        ("tar is truncated", cut),
        ("invalid gzip data", corrupted),
        ("truncated or invalid", short),
        ("neither manifest.json nor index.json", tar_of(&[file("a", b"1")])),
        ("missing", corrupt(&|m| drop(m.remove(&layer_name)))),
        ("missing", corrupt(&|m| drop(m.remove(&config_name)))),
        ("does not have the digest", corrupt(&|m| drop(m.insert(layer_name.clone(), two.clone())))),
        (
            "does not have the digest",
            corrupt(&|m| {
                let config = String::from_utf8(m[&config_name].clone()).unwrap();
                m.insert(config_name.clone(), config.replace("sh", "id").into_bytes());
            }),
        ),
        ("cannot be parsed", corrupt(&|m| drop(m.insert("manifest.json".into(), b"{".to_vec())))),
        ("`c` is referenced too many times", repeated),
        ("escapes the image root", layered(&[file("a/../../etc/passwd", b"x")])),
        ("escapes the image root", layered(&[link("a", "../../etc/passwd")])),
        ("does not exist", layered(&[link("a", "b")])),
        ("invalid zstd data", b"\x28\xb5\x2f\xfd rest".to_vec()),
        ("invalid xz data", b"\xfd7zXZ\0 rest".to_vec()),
    ];
    let store = store();
    for (expected, archive) in cases {
        let failure = store.load(&archive).await.unwrap_err();
        assert!(failure.contains(expected), "expected `{expected}`: {failure}");
        assert!(
            store.stored_entries().is_empty(),
            "{:?} after `{failure}`",
            store.stored_entries()
        );
    }
}

#[actix_rt::test]
async fn size_limit_applies_to_archive_and_decompressed_data() {
    let archive = docker(&[tar_of(&[file("zeros", &vec![0; 3 << 20])])]);
    let store = store_with(Limits { archive_mib: 1, ..Limits::default() });
    let packed = gzip(&archive);
    assert!(packed.len() < 1 << 20);
    for archive in [archive, packed] {
        let failure = store.load(&archive).await.unwrap_err();
        assert!(failure.contains("larger than the node's limit"), "{failure}");
    }
    let layer = tar_of(&[file("zeros", &vec![0; 3 << 20])]);
    let failure = store.load(&oci(&[layer], true)).await.unwrap_err();
    assert!(failure.contains("limit"), "{failure}");
    assert!(store.stored_entries().is_empty());
}

#[test]
fn full_datastore_is_named_in_error() {
    let store = store();
    let host = HostId::from_bytes([1; 16]);
    let disk =
        BaseDiskBuilder::on(store.datastore.clone(), host, std::path::Path::new("/dev/full"))
            .unwrap();
    let archive = docker(&[tar_of(&[file("a", &[9; 3_000_000])])]);
    let observer = LoadObserver::without_progress(Arc::default());
    let mut read = Archive::read(&*archive, 1 << 30, &disk, &observer).unwrap();
    let name = read.candidates().unwrap().remove(0).layers.remove(0);
    let failure = read.layer(&name, 1 << 30, &disk, &observer).err().unwrap().to_string();
    assert!(failure.contains("no space left on datastore `local`"), "{failure}");
    drop((read, disk));
    assert!(store.stored_entries().is_empty());
}

#[test]
fn memory_for_layer_entries_is_bounded() {
    let store = store();
    let disk =
        BaseDiskBuilder::create(store.datastore.clone(), HostId::from_bytes([1; 16])).unwrap();
    let (entry, _) = file(&"x".repeat(1 << 20), b"");
    for _ in 0..tree::BYTES_MAX >> 20 {
        disk.count_entry(&entry).unwrap();
    }
    assert_eq!(disk.count_entry(&entry), Err(tree::TreeError::TooMany));
}

#[test]
fn flattening_stops_when_load_is_cancelled() {
    let store = store();
    let disk =
        BaseDiskBuilder::create(store.datastore.clone(), HostId::from_bytes([1; 16])).unwrap();
    let observer = LoadObserver::without_progress(Arc::default());
    let archive = docker(&[tar_of(&[file("a", b"1")])]);
    let mut read = Archive::read(&*archive, 1 << 30, &disk, &observer).unwrap();
    let name = read.candidates().unwrap().remove(0).layers.remove(0);
    let layer = read.layer(&name, 1 << 30, &disk, &observer).unwrap();
    assert!(Flattened::default().lay(layer.clone(), &observer).is_ok());
    let cancelled = LoadObserver::without_progress(Arc::new(true.into()));
    assert!(matches!(Flattened::default().lay(layer, &cancelled), Err(LoadError::Cancelled)));
}

#[actix_rt::test]
async fn client_disconnect_cancels_load() {
    let archive = docker(&[tar_of(&[file("a", &vec![5; 8 << 20])])]);
    let store = store();
    let (sender, mut progress) = mpsc::channel(1);
    {
        let load = store.load_with(store.view(), &archive, sender);
        futures_util::pin_mut!(load);
        let started = async { progress.recv().await.unwrap() };
        futures_util::pin_mut!(started);
        futures_util::future::select(load, started).await;
    }
    // The progress channel closes once the cancelled load has released all of its resources.
    while progress.recv().await.is_some() {}
    let spool = store.directory.path().join("spool");
    let finished = store.stored_entries().iter().all(|path| !path.starts_with(&spool));
    assert!(finished, "{:?}", store.stored_entries());
}

#[actix_rt::test]
async fn sweep_removes_only_own_hosts_staging_directories() {
    let store = store();
    let (ours, theirs) = (HostId::from_bytes([1; 16]), HostId::from_bytes([2; 16]));
    for host in [ours, theirs] {
        std::fs::create_dir(store.datastore.spool().join(format!("base-{host}-0"))).unwrap();
    }
    assert_eq!(sweep(&store.datastore, ours).unwrap(), 1);
    assert_eq!(store.stored_entries().len(), 1);
}

#[test]
fn staging_directories_of_lost_hosts_are_collected() {
    let store = store();
    let draft = |byte| {
        let host = HostId::from_bytes([byte; 16]);
        let path = store.datastore.spool().join(format!("base-{host}-0"));
        std::fs::create_dir(&path).unwrap();
        (path, store.datastore.lease(host))
    };
    let [(lost, silent), (slow, renewed), (young, _)] = [1, 2, 3].map(draft);
    for lease in [&silent, &renewed] {
        File::create(lease).unwrap();
    }
    for path in [&lost, &silent, &slow] {
        let file = File::open(path).unwrap();
        let now = file.metadata().unwrap().modified().unwrap();
        file.set_modified(now - Duration::from_secs(2 * 86_400)).unwrap();
    }
    collect(&store.datastore, &BTreeSet::new(), Duration::ZERO).unwrap();
    assert!(!lost.exists() && slow.exists() && young.exists());
}
