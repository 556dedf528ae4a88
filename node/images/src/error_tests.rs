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
async fn what_is_broken_is_named_and_leaves_nothing_behind() {
    let layer = tar_of(&[file("a", b"1")]);
    let whole = docker_members(std::slice::from_ref(&layer), "test:1");
    let (layer_name, config_name) = (format!("{}.tar", sha(&layer)), {
        let config = config_of(std::slice::from_ref(&layer));
        format!("{}.json", sha(&config))
    });
    let spoil = |change: &dyn Fn(&mut Members)| {
        let mut members = whole.clone();
        change(&mut members);
        archive_of(&members)
    };
    let layered = |entries: &[(TarEntry, &[u8])]| docker(&[tar_of(entries)]);
    let mut cut = docker(std::slice::from_ref(&layer));
    cut.truncate(700);
    let mut bent = gzip(&docker(std::slice::from_ref(&layer)));
    let middle = bent.len() / 2;
    bent[middle] ^= 0xff;
    let mut short = gzip(&docker(std::slice::from_ref(&layer)));
    short.truncate(short.len() - 20);
    let two = tar_of(&[file("b", b"2")]);
    // Twenty images reference the same 4 MiB document.
    let again = serde_json::json!(vec![serde_json::json!({ "Config": "c" }); 20]).to_string();
    let again = tar_of(&[file("c", &[b' '; 4 << 20]), file("manifest.json", again.as_bytes())]);
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("not an image archive", b"not a tar at all, only words".repeat(40)),
        ("tar is truncated", cut),
        ("invalid gzip data", bent),
        ("truncated or invalid", short),
        ("neither manifest.json nor index.json", tar_of(&[file("a", b"1")])),
        ("missing", spoil(&|m| drop(m.remove(&layer_name)))),
        ("missing", spoil(&|m| drop(m.remove(&config_name)))),
        ("does not have the digest", spoil(&|m| drop(m.insert(layer_name.clone(), two.clone())))),
        (
            "does not have the digest",
            spoil(&|m| {
                let config = String::from_utf8(m[&config_name].clone()).unwrap();
                m.insert(config_name.clone(), config.replace("sh", "id").into_bytes());
            }),
        ),
        ("cannot be parsed", spoil(&|m| drop(m.insert("manifest.json".into(), b"{".to_vec())))),
        ("`c` is referenced too many times", again),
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
        assert!(store.left().is_empty(), "{:?} after `{failure}`", store.left());
    }
}

#[actix_rt::test]
async fn an_archive_over_the_limit_is_refused_also_when_it_unpacks_to_more() {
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
    assert!(store.left().is_empty());
}

#[test]
fn a_datastore_that_fills_up_is_named() {
    let store = store();
    let host = HostId::from_bytes([1; 16]);
    let disk =
        BaseDiskBuilder::on(store.datastore.clone(), host, std::path::Path::new("/dev/full"))
            .unwrap();
    let archive = docker(&[tar_of(&[file("a", &[9; 3_000_000])])]);
    let watcher = LoadObserver::unheard(Arc::default());
    let mut read = Archive::read(&*archive, 1 << 30, &disk, &watcher).unwrap();
    let name = read.candidates().unwrap().remove(0).layers.remove(0);
    let failure = read.layer(&name, 1 << 30, &disk, &watcher).err().unwrap().to_string();
    assert!(failure.contains("no space left on datastore `local`"), "{failure}");
    drop((read, disk));
    assert!(store.left().is_empty());
}

#[test]
fn what_is_held_of_all_layers_of_an_image_is_bounded() {
    let store = store();
    let disk =
        BaseDiskBuilder::create(store.datastore.clone(), HostId::from_bytes([1; 16])).unwrap();
    let (entry, _) = file(&"x".repeat(1 << 20), b"");
    for _ in 0..tree::BYTES_MAX >> 20 {
        disk.hold(&entry).unwrap();
    }
    assert_eq!(disk.hold(&entry), Err(tree::TreeError::TooMany));
}

#[test]
fn layers_are_laid_over_each_other_only_while_somebody_waits() {
    let store = store();
    let disk =
        BaseDiskBuilder::create(store.datastore.clone(), HostId::from_bytes([1; 16])).unwrap();
    let watcher = LoadObserver::unheard(Arc::default());
    let archive = docker(&[tar_of(&[file("a", b"1")])]);
    let mut read = Archive::read(&*archive, 1 << 30, &disk, &watcher).unwrap();
    let name = read.candidates().unwrap().remove(0).layers.remove(0);
    let layer = read.layer(&name, 1 << 30, &disk, &watcher).unwrap();
    assert!(Flattened::default().lay(layer.clone(), &watcher).is_ok());
    let left = LoadObserver::unheard(Arc::new(true.into()));
    assert!(matches!(Flattened::default().lay(layer, &left), Err(LoadError::Cancelled)));
}

#[actix_rt::test]
async fn a_client_that_leaves_stops_the_work() {
    let archive = docker(&[tar_of(&[file("a", &vec![5; 8 << 20])])]);
    let store = store();
    let (sender, mut progress) = mpsc::channel(1);
    {
        let load = store.load_with(store.shelf(), &archive, sender);
        futures_util::pin_mut!(load);
        let started = async { progress.recv().await.unwrap() };
        futures_util::pin_mut!(started);
        futures_util::future::select(load, started).await;
    }
    // The channel closes once the work has released all of its resources.
    while progress.recv().await.is_some() {}
    let spool = store.directory.path().join("spool");
    let finished = store.left().iter().all(|path| !path.starts_with(&spool));
    assert!(finished, "{:?}", store.left());
}

#[actix_rt::test]
async fn what_a_killed_node_left_in_the_spool_is_swept() {
    let store = store();
    let (ours, theirs) = (HostId::from_bytes([1; 16]), HostId::from_bytes([2; 16]));
    for host in [ours, theirs] {
        std::fs::create_dir(store.datastore.spool().join(format!("base-{host}-0"))).unwrap();
    }
    assert_eq!(sweep(&store.datastore, ours).unwrap(), 1);
    assert_eq!(store.left().len(), 1);
}

#[test]
fn what_a_lost_host_left_in_the_spool_is_collected_by_others() {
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
