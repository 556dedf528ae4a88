//! Tests of both ends of an offline disk copy, with the test as the leader.

use super::*;
use crate::test_host::write_disk;
use crate::vm::copy_markers::is_spared;
use crate::volumes::{describe, find, mirror_copy};
use berth_model::Bytes;
use berth_model::disk_copy::{DiskCopy, FileChunk, StoredDisk, failed_copy_epoch};
use berth_wire::codec::encode;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

fn order(disk: StoredDisk, [source, target]: [&Host; 2], token: &str) -> Box<DiskCopy> {
    let (from, to) = (source.machine.datastore.id, target.machine.datastore.id);
    Box::new(DiskCopy { disk, from, to, token: token.to_owned() })
}

fn delta() -> StoredDisk {
    StoredDisk::Delta { container: container(1), size: Bytes::mib(16) }
}

/// Opens a stream and returns it with the first frame after `Accepted`.
async fn open(host: &Host, request: StreamRequest) -> (Client, FromNode) {
    let mut client = host.ask(request).await;
    client.accepted().await;
    let first = client.next().await.unwrap();
    (client, first)
}

/// Copies a disk, and returns the target's last frame.
async fn relay(copy: &DiskCopy, [source, target]: [&Host; 2]) -> FromNode {
    let (mut receiving, first) =
        open(target, StreamRequest::ReceiveDisk(copy.clone().into())).await;
    let FromNode::Progress { .. } = first else { return first };
    let (mut sending, _) = open(source, StreamRequest::SendDisk(copy.clone().into())).await;
    sending.send(ToNode::Eof).await;
    while let Some(FromNode::Output { data, .. }) = sending.next().await {
        receiving.send(ToNode::Data(data)).await;
    }
    receiving.send(ToNode::Eof).await;
    receiving.next().await.unwrap()
}

#[actix_rt::test]
async fn complete_copy_keeps_holes_and_is_never_replaced() {
    let source = Host::new().await;
    let target = source.new_peer(2).await;
    let hosts = [&source, &target];
    let [old, new] = hosts.map(|host| host.machine.datastore.container(container(1)));
    fs::create_dir_all(&old).unwrap();
    let disk = File::create(old.join("delta.qcow2")).unwrap();
    disk.write_all_at(&[7; 300_000], 4 << 20).unwrap();
    disk.set_len(16 << 20).unwrap();
    fs::write(old.join("log.1"), "output").unwrap();
    assert_eq!(relay(&order(delta(), hosts, "a"), hosts).await, FromNode::End);
    for name in ["delta.qcow2", "log.1"] {
        assert!(fs::read(old.join(name)).unwrap() == fs::read(new.join(name)).unwrap(), "{name}");
    }
    assert!(fs::metadata(new.join("delta.qcow2")).unwrap().blocks() * 512 < 1 << 20);

    fs::write(new.join("delta.qcow2"), "written since").unwrap();
    for token in ["a", ""] {
        assert_eq!(relay(&order(delta(), hosts, token), hosts).await, FromNode::End);
    }
    let other = relay(&order(delta(), hosts, "b"), hosts).await;
    assert!(matches!(&other, FromNode::Failed(why) if why.contains("already holds")), "{other:?}");
    assert_eq!(fs::read_to_string(new.join("delta.qcow2")).unwrap(), "written since");
    let spares = |epoch| is_spared(&new, epoch).unwrap();
    assert_eq!(
        [failed_copy_epoch(b"a"), failed_copy_epoch(b"b"), Epoch(1)].map(spares),
        [false, true, false]
    );
}

#[actix_rt::test]
async fn target_takes_one_attempt_at_a_time_and_deletes_a_failed_one() {
    let host = Host::new().await;
    let request = || StreamRequest::ReceiveDisk(order(delta(), [&host; 2], "a"));
    let (mut first, _) = open(&host, request()).await;
    assert!(matches!(host.ask(request()).await.next().await, Some(FromNode::Refused(_))));
    for name in ["log.1", "../log.1"] {
        first
            .send(ToNode::Data(encode(&FileChunk {
                name: name.to_owned(),
                offset: 0,
                bytes: vec![1],
            })))
            .await;
    }
    assert!(matches!(first.next().await, Some(FromNode::Failed(_))));
    assert_eq!(fs::read_dir(host.machine.datastore.path.join("containers")).unwrap().count(), 0);
}

#[actix_rt::test]
async fn copied_volume_is_complete_and_can_be_cleared_until_it_is_kept() {
    let source = Host::new().await;
    let target = source.new_peer(2).await;
    let (hosts, disk) = ([&source, &target], source.machine.volume(1, 1));
    describe(std::slice::from_ref(&disk)).unwrap();
    write_disk(&disk, Bytes::mib(16), 0);
    let copy = order(StoredDisk::Volume(disk.volume.clone().into()), hosts, "a");
    let writer = File::open(disk.path()).unwrap();
    berth_node_datastore::locks::lock_byte(&writer, 101).unwrap();
    let refused = source.ask(StreamRequest::SendDisk(copy.clone())).await.next().await;
    assert_eq!(
        refused,
        Some(FromNode::Refused(StreamRefusal::Other("the disk is in use".to_owned())))
    );
    drop(writer);

    assert_eq!(relay(&copy, hosts).await, FromNode::End);
    assert_eq!(find(&target.machine.datastore, "main").unwrap()[0].id, disk.volume.id);
    let new = target.machine.datastore.volume("main", disk.volume.id);
    assert!(mirror_copy::has_left(&disk.directory, copy.to).unwrap());
    assert!(mirror_copy::has_left(&new, copy.from).unwrap());
    assert!(!mirror_copy::has_left(&new, copy.to).unwrap());
    let ask = berth_model::stream::VolumeStreamRequest::KeepCopy {
        volume: disk.volume.id,
        source: copy.from,
    };
    let keep = StreamRequest::Volumes { datastore: copy.to, folder: "main".to_owned(), ask };
    assert_eq!(open(&target, keep).await.1, FromNode::End);
    assert!(!mirror_copy::has_left(&new, copy.from).unwrap(), "a restored cell cannot clear it");
}
