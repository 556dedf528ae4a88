//! Tests with stores that archive, corrupt or refuse to delete objects.

use super::*;

/// Creates a disk with one short chunk, so that these tests spend little time hashing.
fn small_disk() -> Disk {
    let mut disk = Disk { chunks: BTreeMap::new(), changed: BTreeSet::new(), read: Vec::new() };
    disk.write(4, 1);
    disk
}

async fn warnings(store: &BackupStore, day: u64, base: Option<&str>, disk: &mut Disk) -> String {
    let (volume, name, client) = (volume(), night(day), JobClient::always_connected());
    let saved = store.save_with_warnings(&volume, &name, base, disk, 1, &client).await;
    disk.changed.clear();
    saved.unwrap().join("; ")
}

#[actix_rt::test]
async fn archived_chunk_is_reported_and_reuploaded_by_next_backup() {
    for base in [Some("first"), None] {
        let server = MockS3::start().await;
        let (store, mut disk) = (in_bucket(&server), small_disk());
        save(&store, "first", None, &mut disk, 0).await.unwrap();
        let chunk = server.bucket().objects.keys().find(|key| key.contains("/chunks/")).cloned();
        server.bucket().archived.extend(chunk);
        let damage = verify(&store, "first").await.unwrap_err();
        assert!(damage.contains("1 cannot be read (restore archived"), "{damage}");
        assert!(damage.contains("InvalidObjectState"), "{damage}");
        if base.is_none() {
            disk.changed.insert(4);
        }
        let warned = warnings(&store, 1, base, &mut disk).await;
        assert!(warned.contains("uploaded again (1)"), "{warned}");
        for name in ["first", &night(1)] {
            verify(&store, name).await.unwrap();
        }
        assert_eq!(warnings(&store, 2, Some(&night(1)), &mut disk).await, "");
    }
}

#[actix_rt::test]
async fn corrupt_chunk_is_replaced_after_verify_or_deleted_with_marker() {
    let directory = tempfile::tempdir().unwrap();
    let (store, mut disk) = (in_directory(&directory), small_disk());
    let chunks = directory.path().join(ENDPOINT.to_string()).join("volume-1/chunks");
    let files = || Vec::from_iter(std::fs::read_dir(&chunks).unwrap().map(|it| it.unwrap().path()));
    let corrupt = async |day| {
        std::fs::write(&files()[0], "junk").unwrap();
        assert!(verify(&store, &night(day)).await.unwrap_err().ends_with("1 is corrupt"));
        assert_eq!(files().len(), 2);
    };
    assert_eq!(warnings(&store, 1, None, &mut disk).await, "");
    corrupt(1).await;
    assert!(warnings(&store, 2, Some(&night(1)), &mut disk).await.contains("uploaded again (1)"));
    verify(&store, &night(2)).await.unwrap();
    assert_eq!(files().len(), 1);
    corrupt(2).await;
    disk.write(4, 2);
    assert_eq!(warnings(&store, 3, Some(&night(2)), &mut disk).await, "");
    assert_eq!(files().len(), 1);
}

#[actix_rt::test]
async fn deletion_falls_back_to_single_deletes_and_reports_failure() {
    let server = MockS3::start().await;
    server.bucket().unsupported.insert("POST", 404);
    let (store, mut disk) = (in_bucket(&server), small_disk());
    for day in 1..=3 {
        disk.write(4, day as u8);
        assert_eq!(warnings(&store, day, None, &mut disk).await, "");
        assert_eq!(server.bucket().objects.len(), 2, "expected one manifest and one chunk");
    }
    assert_eq!(server.bucket().methods.iter().filter(|method| *method == "POST").count(), 1);
    server.bucket().unsupported.insert("DELETE", 405);
    disk.write(4, 4);
    let warned = warnings(&store, 4, None, &mut disk).await;
    assert!(
        warned.starts_with("old backups were not deleted") && warned.contains("405"),
        "{warned}"
    );
    verify(&store, &night(4)).await.unwrap();
}
