//! Tests of layers from other tools: many layers, several compression formats, and sparse files.

use super::tests::{oci_of, store};
use crate::testing::{Members, archive_of, config_of, docker, docker_members, file, sha, tar_of};
use berth_model::stream::LoadedImage;
use serde_json::json;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::process::Command;

#[actix_rt::test]
async fn two_hundred_layers_become_one_disk() {
    let layer = |n: usize| {
        let (made, whiteout) = (format!("made-{n}"), format!(".wh.made-{}", n.wrapping_sub(1)));
        let text = n.to_string();
        tar_of(&[file(&made, b""), file(&whiteout, b""), file("last", text.as_bytes())])
    };
    let layers: Vec<Vec<u8>> = (0..200).map(layer).collect();
    let store = store();
    let image = store.load(&docker(&layers)).await.unwrap();
    assert_eq!(image.layers.len(), 200);
    assert_eq!(store.cat(image.id, "last"), b"199");
    let made: Vec<String> = store.names(image.id);
    let made: Vec<&String> = made.iter().filter(|name| name.starts_with("/made")).collect();
    assert_eq!(made, ["/made-199"]);
}

/// Builds an archive with one image per name. Each image has a shared layer, and its own layer with
/// a file of that name.
fn archive_with_images(names: &[&str]) -> Vec<u8> {
    let layer = |name: &str| tar_of(&[file(name, sha(name.as_bytes()).as_bytes())]);
    let mut members = Members::new();
    let mut manifest: Vec<serde_json::Value> = Vec::new();
    for own in names {
        let mut image = docker_members(&[layer("shared"), layer(own)], &format!("{own}:1"));
        let listed = image.remove("manifest.json").unwrap();
        manifest.append(&mut serde_json::from_slice(&listed).unwrap());
        members.append(&mut image);
    }
    members.insert("manifest.json".into(), serde_json::to_vec(&manifest).unwrap());
    archive_of(&members)
}

#[actix_rt::test]
async fn first_image_is_reported_before_last_image_is_built() {
    let (store, elsewhere) = (store(), store());
    let last = elsewhere.load(&archive_with_images(&["two"])).await.unwrap().id;
    let build_key = (store.datastore.id, last, None);
    let guard = store.loader.inner.build_locks.lock_async(build_key).await;
    let mut incoming = store.loader.begin(store.view()).await.unwrap();
    for piece in archive_with_images(&["one", "two"]).chunks(100_000) {
        incoming = incoming.push(piece.to_vec()).await.unwrap();
    }
    let (progress, _) = tokio::sync::mpsc::channel(1);
    let (image_sender, mut images) = tokio::sync::mpsc::unbounded_channel::<LoadedImage>();
    let receive = async {
        let first =
            tokio::time::timeout(berth_node_base::testing::DEADLINE, images.recv()).await.unwrap();
        assert_eq!(first.unwrap().references, ["one:1"]);
        // The last image cannot be built until this lock is released.
        drop(guard);
        assert_eq!(images.recv().await.unwrap().references, ["two:1"]);
    };
    let (finished, ()) = tokio::join!(incoming.finish_each(progress, image_sender), receive);
    finished.unwrap();
}

#[actix_rt::test]
async fn images_from_one_archive_do_not_contain_each_others_data() {
    let store = store();
    let (progress, _) = tokio::sync::mpsc::channel(1);
    let outcome =
        store.load_with(store.view(), &archive_with_images(&["one", "two"]), progress).await;
    assert!(outcome.failure.is_none(), "{outcome:?}");
    for (image, (own, foreign)) in outcome.loaded.iter().zip([("one", "two"), ("two", "one")]) {
        let disk = std::fs::read(store.base(image.id)).unwrap();
        let has = |name: &str| {
            let text = sha(name.as_bytes());
            disk.windows(text.len()).any(|bytes| bytes == text.as_bytes())
        };
        assert!(has("shared") && has(own) && !has(foreign), "{own}");
        assert_eq!(store.cat(image.id, own), sha(own.as_bytes()).as_bytes());
    }
}

/// Builds an OCI layout of one image for several CPU variants, each with a file that names the
/// variant. The manifests are in a nested index if `nested`, and otherwise in the top-level index.
fn multi_variant_archive(variants: &[&str], nested: bool) -> Vec<u8> {
    let mut members = Members::new();
    let mut add_blob = |blob: Vec<u8>| {
        let (digest, size) = (sha(&blob), blob.len());
        members.insert(format!("blobs/sha256/{digest}"), blob);
        json!({"digest": format!("sha256:{digest}"), "size": size})
    };
    let mut entries = Vec::new();
    for variant in variants {
        let layer = tar_of(&[file("variant", variant.as_bytes())]);
        let config = add_blob(config_of(std::slice::from_ref(&layer)));
        let layer = add_blob(layer);
        let mut entry =
            add_blob(json!({"config": config, "layers": [layer]}).to_string().into_bytes());
        entry["platform"] = json!({"architecture": "amd64", "os": "linux", "variant": variant});
        entries.push(entry);
    }
    if nested {
        entries = vec![add_blob(json!({"manifests": entries}).to_string().into_bytes())];
    }
    for entry in &mut entries {
        entry["annotations"] = json!({"io.containerd.image.name": "docker.io/library/test:1"});
    }
    let index = json!({"manifests": entries}).to_string().into_bytes();
    members.insert("index.json".into(), index);
    archive_of(&members)
}

#[actix_rt::test]
async fn multi_variant_archive_loads_cpu_variant_that_all_guests_support() {
    for nested in [true, false] {
        let store = store();
        let (progress, _) = tokio::sync::mpsc::channel(1);
        let archive = multi_variant_archive(&["v3", "v2", "v4"], nested);
        let outcome = store.load_with(store.view(), &archive, progress).await;
        let [image] = &outcome.loaded[..] else { panic!("{outcome:?}") };
        assert_eq!(image.references, ["test:1"]);
        assert_eq!(store.cat(image.id, "variant"), b"v2");
    }
}

#[actix_rt::test]
async fn bzip2_archives_and_layers_are_read() {
    let pack = |data: &[u8]| {
        let mut packed = Vec::new();
        let mut encoder = bzip2::read::BzEncoder::new(data, bzip2::Compression::fast());
        encoder.read_to_end(&mut packed).unwrap();
        packed
    };
    let store = store();
    let archive = pack(&oci_of(&[tar_of(&[file("a", &[3; 100_000])])], pack));
    let image = store.load(&archive).await.unwrap();
    assert_eq!(store.cat(image.id, "a"), [3; 100_000]);
}

#[actix_rt::test]
async fn zstd_layers_are_read() {
    let layer = tar_of(&[file("a", &[3; 100_000])]);
    let level = ruzstd::encoding::CompressionLevel::Fastest;
    let pack = |layer: &[u8]| ruzstd::encoding::compress_to_vec(layer, level);
    let store = store();
    let image = store.load(&oci_of(&[layer], pack)).await.unwrap();
    assert_eq!(store.cat(image.id, "a"), [3; 100_000]);
}

/// Covers every sparse format that GNU tar writes.
#[actix_rt::test]
async fn sparse_file_holes_are_read_as_zeros_in_all_formats() {
    let directory = tempfile::tempdir().unwrap();
    let mut holey = File::create(directory.path().join("holey")).unwrap();
    // Write more data segments than the sparse map in an old GNU tar header can list.
    for part in 1..40_u64 {
        holey.seek(SeekFrom::Start(part * (64 << 10))).unwrap();
        holey.write_all(&[part as u8; 4096]).unwrap();
    }
    holey.set_len(3 << 20).unwrap();
    std::fs::write(directory.path().join("next"), "after").unwrap();
    let whole = std::fs::read(directory.path().join("holey")).unwrap();
    for format in [
        &["--format=gnu"][..],
        &["--format=pax", "--sparse-version=0.0"],
        &["--format=pax", "--sparse-version=0.1"],
        &["--format=pax", "--sparse-version=1.0"],
    ] {
        let packed = Command::new("tar")
            .args(["--sparse", "-c"])
            .args(format)
            .arg("-C")
            .arg(directory.path())
            .args(["holey", "next"])
            .output()
            .unwrap();
        assert!(packed.status.success(), "{packed:?}");
        assert!(packed.stdout.len() < whole.len() / 2, "{format:?}: the archive is not sparse");
        let store = store();
        let image = store.load(&docker(&[packed.stdout])).await.unwrap();
        assert!(store.cat(image.id, "holey") == whole, "{format:?}");
        assert_eq!(store.cat(image.id, "next"), b"after", "{format:?}");
    }
}
