//! Fuzz tests for image archives, which come from any user who may load images, and for layer
//! records.

use super::archive::Archive;
use super::base_disk::BaseDiskBuilder;
use super::flatten::Flattened;
use super::layers::{self, LayerLabel, StoredLayer};
use super::tests::oci;
use super::{LoadError, LoadObserver, config};
use crate::testing::{docker, file, gzip, link, symlink, tar_of};
use berth_fuzz::Fuzz;
use berth_model::HostId;
use berth_node_base::error_chain::with_causes;
use berth_node_datastore::{Datastore, DatastoreOptions};
use std::fs;
use std::sync::Arc;

/// Maximum uncompressed size of an archive, in bytes.
const LIMIT: u64 = 1 << 20;
const HOST: HostId = HostId::from_bytes([1; 16]);

fn datastore(directory: &tempfile::TempDir) -> Arc<Datastore> {
    let path = directory.path().to_owned();
    let options = DatastoreOptions { name: "local".into(), path, ..DatastoreOptions::default() };
    Arc::new(Datastore::register(&options).unwrap())
}

#[test]
fn arbitrary_image_archives_do_not_panic() {
    let directory = tempfile::tempdir().unwrap();
    let datastore = datastore(&directory);
    let lower = tar_of(&[file("bin/sh", b"shell"), symlink("sh", "bin/sh"), link("ash", "bin/sh")]);
    let upper = tar_of(&[file("bin/.wh.sh", b""), file("etc/passwd", b"root:x:0:0")]);
    let plain = docker(&[lower.clone(), upper.clone()]);
    // The memory limit below also holds for the gzip seed, because decompressed data is streamed to
    // disk through a buffer.
    let fuzz = Fuzz::new([gzip(&plain), plain, oci(&[lower, upper], true)]);
    let fuzz =
        fuzz.with_memory(4 << 20, 64).with_words(&["../", "/", "manifest.json", ".wh..wh..opq"]);
    fuzz.run(|input| read(&datastore, input).map_err(|error| with_causes(&error)));
}

/// Fuzzes the metadata files next to a layer, which any host with access to the datastore can
/// write.
#[test]
fn arbitrary_layer_metadata_files_do_not_panic() {
    let directory = tempfile::tempdir().unwrap();
    let datastore = datastore(&directory);
    let disk = BaseDiskBuilder::create(datastore.clone(), HOST).unwrap();
    let label = LayerLabel { name: "layer".into(), short: "layer".into() };
    let (tar, observer) =
        (tar_of(&[file("bin/sh", b"shell")]), LoadObserver::without_progress(Arc::default()));
    let layer = layers::take(&tar[..], None, label, LIMIT, &disk, &observer).unwrap();
    let id = layer.layer.record.id;
    layers::publish(&datastore, &[Arc::new(layer)]).unwrap();
    StoredLayer::find(&datastore, id).unwrap().packed(&datastore).unwrap();
    let files = ["layer.json", "packed.json"].map(|name| datastore.layer(id).join(name));
    let seed = files.each_ref().map(|path| fs::read(path).unwrap()).join(&0);
    let words = ["null", "-1", "65537", "\"gzip\"", "sha256:", "[[[[", "{\"\":", "\0"];
    Fuzz::new([seed]).with_words(&words).run(|input| {
        for (path, content) in files.iter().zip(input.splitn(2, |byte| *byte == 0)) {
            fs::write(path, content).unwrap();
        }
        let found = StoredLayer::find(&datastore, id).ok_or("no layer")?;
        found.known_packed().ok_or("it may pack to anything")
    });
}

/// Performs all steps of loading the image archive `input`, except publishing the images on the
/// datastore.
fn read(datastore: &Arc<Datastore>, input: &[u8]) -> Result<(), LoadError> {
    let observer = LoadObserver::without_progress(Arc::default());
    let disk = BaseDiskBuilder::create(datastore.clone(), HOST)?;
    let mut archive = Archive::read(input, LIMIT, &disk, &observer)?;
    for candidate in archive.candidates()? {
        let image_config = config::describe(candidate.document)?;
        let mut flattened = Flattened::default();
        for name in &candidate.layers {
            flattened.lay(archive.layer(name, LIMIT, &disk, &observer)?, &observer)?;
        }
        disk.finish(&image_config, &flattened)?;
    }
    Ok(())
}
