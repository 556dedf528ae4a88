//! Tests of the backup lifecycle on S3 servers: a mock and SeaweedFS.

use super::*;
use crate::volumes::backups::s3::{Bucket, Settings};
use berth_node_base::testing::reserved_port;
use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore as _, PutOptions};
use reqwest::Method;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::process::{Child, Command};

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A SeaweedFS process that listens only on loopback. It is killed when this value is dropped.
struct SeaweedFs {
    address: String,
    _process: Child,
    _ports: Vec<tokio::net::TcpSocket>,
    _directory: tempfile::TempDir,
}

impl SeaweedFs {
    /// Starts the server and waits until the bucket accepts objects.
    async fn start(program: std::ffi::OsString) -> SeaweedFs {
        let directory = tempfile::tempdir().unwrap();
        let keys = serde_json::json!([{"accessKey": "hush-id", "secretKey": "hush-key"}]);
        let user = serde_json::json!({"name": "test", "credentials": keys, "actions": ["Admin"]});
        let users = serde_json::json!({"identities": [user]});
        std::fs::write(directory.path().join("s3.json"), users.to_string()).unwrap();
        let arguments = include_str!("../../../../../tests/suites/seaweedfs-arguments.txt");
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).current_dir(directory.path()).env_clear();
        let (mut ports, mut address) = (Vec::new(), String::new());
        for server in ["master", "volume", "filer", "s3"] {
            let [(http, at), (grpc, grpc_at)] = [reserved_port(), reserved_port()];
            command.arg(format!("-{server}.port={}", at.port()));
            command.arg(format!("-{server}.port.grpc={}", grpc_at.port()));
            ports.extend([http, grpc]);
            address = format!("http://{at}");
        }
        let mut process = command.kill_on_drop(true).spawn().unwrap();
        let bucket = direct(&address);
        let ready = async {
            let mut poll = tokio::time::interval(Duration::from_millis(200));
            for path in ["", "ready"].map(Path::from) {
                while !bucket.send(Method::PUT, &path).await.is_ok_and(|it| it.is_success()) {
                    assert_eq!(process.try_wait().unwrap(), None, "SeaweedFS exited");
                    poll.tick().await;
                }
            }
        };
        tokio::time::timeout(START_TIMEOUT, ready)
            .await
            .expect("SeaweedFS accepts objects in time");
        SeaweedFs { address, _process: process, _ports: ports, _directory: directory }
    }
}

/// Opens the bucket directly, bypassing the backup store.
fn direct(address: &str) -> Bucket {
    let BackupStoreOptions { url, options, .. } = bucket_options(address);
    Bucket::open(&url.parse().unwrap(), &Settings::new(&options, []).unwrap()).unwrap()
}

async fn stored_chunks(bucket: &Bucket) -> Vec<Path> {
    let folder = Path::from(format!("cell-1/{ENDPOINT}/volume-1/chunks"));
    bucket.objects.list(Some(&folder)).map_ok(|object| object.location).try_collect().await.unwrap()
}

#[actix_rt::test]
async fn backup_lifecycle_works_on_mock_s3_server() {
    check(&MockS3::start().await.address).await;
}

#[actix_rt::test]
async fn backup_lifecycle_works_on_seaweedfs() {
    let program = std::env::var_os("SEAWEEDFS").expect("`cargo xtask test seaweedfs` sets it");
    check(&SeaweedFs::start(program).await.address).await;
}

async fn check(address: &str) {
    let (store, bucket) = (BackupStore::open(&bucket_options(address)).unwrap(), direct(address));
    assert_eq!(store.list(ENDPOINT).await.unwrap(), [""; 0]);
    let mut disk = Disk::new();
    // A chunk that does not compress, so that the server gets an object of full size.
    let mut noise = vec![0; PIECE as usize];
    rand::fill(&mut noise[..]);
    disk.chunks.insert(1, noise);
    save(&store, &night(1), None, &mut disk, 2).await.unwrap();
    for day in 2..=3 {
        disk.write(0, 100 + day as u8);
        save(&store, &night(day), Some(&night(day - 1)), &mut disk, 2).await.unwrap();
        assert_eq!(disk.read, [0]);
    }
    let kept = [2, 3].map(|day| format!("volume-1/{}", night(day)));
    assert_eq!(store.list(ENDPOINT).await.unwrap(), kept);
    assert_eq!(stored_chunks(&bucket).await.len(), 5);
    store.remove(ENDPOINT, &kept[0], Timestamp(u64::MAX)).await.unwrap();
    assert!(!store.bucket.as_ref().unwrap().lacks_bulk_delete.load(Ordering::Relaxed));

    let chunks = stored_chunks(&bucket).await;
    assert_eq!(chunks.len(), 4);
    bucket.delete_each(vec![chunks[0].clone(); 2]).await.unwrap();
    bucket.objects.put_opts(&chunks[1], "junk".into(), PutOptions::default()).await.unwrap();
    let damage = verify(&store, &night(3)).await.unwrap_err();
    assert!(damage.ends_with("1 chunk is missing, 1 is corrupt"), "{damage}");
    save(&store, &night(4), Some(&night(3)), &mut disk, 2).await.unwrap();
    assert_eq!(disk.read.len(), 2);
    assert_eq!(stored_chunks(&bucket).await, chunks, "the damage marker was removed");
    assert!(load(&store, &night(3)).await.unwrap() == disk.content());

    for day in 3..=4 {
        let backup = format!("volume-1/{}", night(day));
        store.remove(ENDPOINT, &backup, Timestamp(u64::MAX)).await.unwrap();
    }
    assert_eq!(store.list(ENDPOINT).await.unwrap(), [""; 0]);
    assert_eq!(stored_chunks(&bucket).await, []);
}
