//! Tests of encrypted stores, and of the catalog.

use super::*;

/// Opens the bucket with a key file that repeats each of these bytes.
fn with_keys(server: &MockS3, bytes: &[&str]) -> Result<BackupStore, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), Vec::from_iter(bytes.iter().map(|it| it.repeat(32))).join("\r\n"))
        .unwrap();
    let options = BackupStoreOptions {
        key_file: Some(file.path().into()),
        ..bucket_options(&server.address)
    };
    BackupStores::new(&[options]).unwrap().get("vault")
}

#[actix_rt::test]
async fn backups_stay_readable_when_a_key_is_added_or_changed_and_share_no_chunk_across_keys() {
    let (server, mut disk) = (MockS3::start().await, Disk::new());
    save(&in_bucket(&server), &night(1), None, &mut disk, 0).await.unwrap();
    for (day, keys, reads) in [(2, &["aa"][..], 4), (3, &["aa"], 0), (4, &["bb", "aa"], 4)] {
        let store = with_keys(&server, keys).unwrap();
        save(&store, &night(day), Some(&night(day - 1)), &mut disk, 0).await.unwrap();
        assert_eq!(disk.read.len(), reads);
        for day in 1..=day {
            assert!(load(&store, &night(day)).await.unwrap() == disk.content());
        }
    }
    assert_eq!(server.bucket().objects.keys().filter(|key| key.contains("/chunks/")).count(), 12);
    assert!(
        load(&with_keys(&server, &["bb"]).unwrap(), &night(4)).await.unwrap() == disk.content()
    );
}

#[actix_rt::test]
async fn host_without_the_key_neither_reads_nor_adds_nor_deletes_backups() {
    let (server, mut disk) = (MockS3::start().await, Disk::new());
    save(&with_keys(&server, &["aa"]).unwrap(), &night(1), None, &mut disk, 0).await.unwrap();
    let count = server.bucket().objects.len();
    for store in [in_bucket(&server), with_keys(&server, &["bb"]).unwrap()] {
        assert!(load(&store, &night(1)).await.unwrap_err().contains("the key 60d59de129f5f78f"));
        assert!(
            store
                .remove(ENDPOINT, &format!("volume-1/{}", night(1)), Timestamp(u64::MAX))
                .await
                .is_err()
        );
        assert!(
            save(&store, &night(2), None, &mut disk, 1).await.unwrap_err().contains("key_file")
        );
    }
    assert!(with_keys(&server, &[]).is_err() && with_keys(&server, &["zz"]).is_err());
    assert_eq!(server.bucket().objects.len(), count);
}

#[actix_rt::test]
async fn encrypted_manifest_is_not_valid_under_another_name() {
    let server = MockS3::start().await;
    let store = with_keys(&server, &["aa"]).unwrap();
    save(&store, "old", None, &mut Disk::new(), 0).await.unwrap();
    let key =
        server.bucket().objects.keys().find(|key| key.ends_with("old.json")).cloned().unwrap();
    let manifest = server.bucket().objects.remove(&key).unwrap();
    server.bucket().objects.insert(key.replace("old.json", "new.json"), manifest);
    assert!(verify(&store, "new").await.unwrap_err().ends_with("is damaged"));
}

#[actix_rt::test]
async fn catalog_has_another_endpoint_only_if_it_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let (store, own) = (in_directory(&directory), EndpointId::from_bytes([9; 16]));
    save(&store, &night(1), None, &mut Disk::new(), 0).await.unwrap();
    let id = ENDPOINT.to_string();
    for (other, count) in [(None, 0), (Some("other"), 0), (Some("main"), 1), (Some(&id), 1)] {
        assert_eq!(store.catalog(own, other).await.unwrap().len(), count, "{other:?}");
    }
}

#[actix_rt::test]
async fn equal_sparse_chunks_are_restored_at_each_of_their_places() {
    let (directory, mut disk) = (tempfile::tempdir().unwrap(), Disk::new());
    for (index, at) in [(0, 9), (1, 9), (2, 5000), (3, 9), (4, 9)] {
        disk.write(index, 0);
        disk.chunks.get_mut(&index).unwrap()[at] = 1;
    }
    save(&in_directory(&directory), "first", None, &mut disk, 0).await.unwrap();
    assert!(load(&in_directory(&directory), "first").await.unwrap() == disk.content());
}
