//! Tests of the volume requests that schedulers send.

use super::*;
use crate::test_host::write_disk;
use crate::volumes::{claim, describe};
use berth_model::recovery::FoundDisk;
use berth_model::stream::{DiskRequest, VolumeStreamRequest};
use berth_model::{Bytes, Volume};

async fn ask(host: &Host, ask: VolumeStreamRequest) -> Client {
    let (datastore, folder) = (host.machine.datastore.id, "main".to_owned());
    host.ask(StreamRequest::Volumes { datastore, folder, ask }).await
}

async fn find(host: &Host) -> Vec<Volume> {
    response(ask(host, VolumeStreamRequest::Find).await).await
}

async fn response<T: serde::de::DeserializeOwned>(mut client: Client) -> T {
    client.accepted().await;
    let mut all = Vec::new();
    loop {
        match client.next().await {
            Some(FromNode::Output { data, .. }) => all.extend(data),
            end => {
                assert_eq!(end, Some(FromNode::End));
                return berth_wire::codec::decode(&all, all.len()).unwrap();
            }
        }
    }
}

#[actix_rt::test]
async fn volumes_are_listed_measured_and_removed_idempotently() {
    let host = Host::new().await;
    assert_eq!(find(&host).await, []);
    let disks = [host.machine.volume(1, 3)];
    describe(&disks).unwrap();
    write_disk(&disks[0], Bytes::gib(1), 0);
    claim(&disks, container(1), Epoch(1)).unwrap();
    let volume = disks[0].volume.id;
    let found = find(&host).await;
    assert_eq!((found.len(), found[0].id, found[0].epoch), (1, volume, Epoch(3)));

    let missing = host.machine.volume(2, 1).volume.id;
    let mut sizes = ask(&host, VolumeStreamRequest::Sizes(vec![missing, volume])).await;
    sizes.accepted().await;
    let Some(FromNode::DiskUse(sizes)) = sizes.next().await else { panic!("expected DiskUse") };
    assert!(sizes[0] == Bytes::ZERO && sizes.len() == 2, "{sizes:?}");

    let mut early = ask(&host, VolumeStreamRequest::Remove { volume, epoch: Epoch(2) }).await;
    let refused = early.next().await;
    assert!(matches!(refused, Some(FromNode::Refused(StreamRefusal::Other(_)))), "{refused:?}");
    for _ in 0..2 {
        let mut removal = ask(&host, VolumeStreamRequest::Remove { volume, epoch: Epoch(3) }).await;
        removal.accepted().await;
        assert_eq!(removal.next().await, Some(FromNode::End));
        assert!(!disks[0].directory.exists());
    }
    assert_eq!(std::fs::read_dir(host.machine.datastore.trash()).unwrap().count(), 0);
}

#[actix_rt::test]
async fn scan_marks_a_volume_whose_snapshots_cannot_be_listed() {
    let host = Host::new().await;
    let disks = [host.machine.volume(1, 3)];
    describe(&disks).unwrap();
    write_disk(&disks[0], Bytes::gib(1), 0);
    let scan = async || {
        let request =
            StreamRequest::Disks { datastore: host.machine.datastore.id, ask: DiskRequest::Scan };
        response::<Vec<FoundDisk>>(host.ask(request).await).await.remove(0)
    };
    assert!(matches!(scan().await, FoundDisk::Volume(_)));
    // The header now counts one snapshot, and the file has no snapshot table.
    let mut header = std::fs::read(disks[0].path()).unwrap();
    header[63] = 1;
    std::fs::write(disks[0].path(), header).unwrap();
    assert!(matches!(scan().await, FoundDisk::SnapshotsUnread(_)));
}

#[actix_rt::test]
async fn scan_omits_an_image_without_its_base_disk() {
    let (host, image) = (Host::new().await, berth_model::ImageId::from_bytes([0xab; 32]));
    let datastore = &host.machine.datastore;
    let is_listed = async || {
        let request = StreamRequest::Disks { datastore: datastore.id, ask: DiskRequest::Scan };
        response::<Vec<FoundDisk>>(host.ask(request).await).await.contains(&FoundDisk::Image(image))
    };
    std::fs::create_dir_all(datastore.image(image)).unwrap();
    assert!(!is_listed().await);
    std::fs::write(datastore.base(image), "").unwrap();
    assert!(is_listed().await);
}
