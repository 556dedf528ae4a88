//! Tests of push, pull, save, commit and garbage collection.

use super::layers::StoredLayer;
use super::tests::{Store, store};
use super::*;
use crate::registry::testing::{Played, credentials};
use crate::testing::{config_of, docker, docker_with, file, gzip, tar_of};
use berth_model::image::registry::{LayerStep, PullOrder, PullSelector, PushOrder};
use berth_model::stream::ImageRecipe;
use berth_model::{BlobDigest, ImageId};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;
use std::time::Duration;

impl Store {
    async fn pull(
        &self,
        registry: &Played,
        tag: &str,
    ) -> Result<(LoadedImage, Vec<TransferEvent>), String> {
        self.pull_to(self.view(), registry, tag).await
    }

    async fn pull_to(
        &self,
        view: TenantImageView,
        registry: &Played,
        tag: &str,
    ) -> Result<(LoadedImage, Vec<TransferEvent>), String> {
        let order = PullOrder {
            datastore: self.datastore.id,
            endpoint: view.endpoint,
            repository: registry.repository("app"),
            wanted: PullSelector::Tag(tag.into()),
            credentials: credentials(),
        };
        let (sender, mut receiver) = mpsc::channel(1000);
        let pulled = self.loader.pull(view, order, sender).await;
        let mut events = Vec::new();
        while let Some(step) = receiver.recv().await {
            events.push(step);
        }
        pulled.map_err(|error| berth_node_base::error_chain::with_causes(&error))?;
        let Some(TransferEvent::Loaded(image)) = events.pop() else { panic!("{events:?}") };
        Ok((*image, events))
    }

    async fn push(
        &self,
        registry: &Played,
        image: ImageId,
        tag: &str,
    ) -> (BlobDigest, Vec<TransferEvent>) {
        let order = PushOrder {
            datastore: self.datastore.id,
            image,
            repository: registry.repository("app"),
            tag: tag.into(),
            related: vec![],
            credentials: credentials(),
        };
        let (sender, mut receiver) = mpsc::channel(1000);
        let pushed = self.loader.push(self.datastore.clone(), order, sender).await.unwrap();
        let mut events = Vec::new();
        while let Some(step) = receiver.recv().await {
            events.push(step);
        }
        (pushed.0, events)
    }

    async fn save(&self, image: ImageId, tags: &[&str]) -> Vec<u8> {
        self.save_as(LayerEncoding::Unpacked, image, tags).await
    }

    async fn save_as(&self, encoding: LayerEncoding, image: ImageId, tags: &[&str]) -> Vec<u8> {
        let tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
        let source = SavedFrom { datastore: self.datastore.clone(), image, tags };
        let (sink, mut pieces) = mpsc::channel(4);
        let writing = blocking(move || SavePlan::prepare(vec![source], encoding)?.write(sink));
        let reading = async {
            let mut archive = Vec::new();
            while let Some(piece) = pieces.recv().await {
                archive.extend(piece);
            }
            archive
        };
        let (written, archive) = tokio::join!(writing, reading);
        written.unwrap();
        archive
    }
}

fn count_steps(events: &[TransferEvent], wanted: &LayerStep) -> usize {
    let is =
        |step: &&TransferEvent| matches!(step, TransferEvent::Layer { step, .. } if step == wanted);
    events.iter().filter(is).count()
}

fn layers() -> [Vec<u8>; 2] {
    [tar_of(&[file("a", &[7; 300_000])]), tar_of(&[file("b", b"2")])]
}

#[actix_rt::test]
async fn image_round_trips_through_registry() {
    let (registry, here, there) = (Played::start(), store(), store());
    let image = here.load(&docker(&layers())).await.unwrap();
    let (digest, events) = here.push(&registry, image.id, "1").await;
    assert_eq!(count_steps(&events, &LayerStep::Pushed), 2, "{events:?}");
    let (again, events) = here.push(&registry, image.id, "2").await;
    assert_eq!((again, count_steps(&events, &LayerStep::Present)), (digest, 2), "{events:?}");

    let (pulled, events) = there.pull(&registry, "1").await.unwrap();
    assert_eq!((pulled.id, &pulled.layers), (image.id, &image.layers));
    let name = format!("{}/app", registry.address);
    assert_eq!(pulled.references, [format!("{name}:1"), format!("{name}@{digest}")]);
    assert_eq!(count_steps(&events, &LayerStep::Pulled), 2);
    assert_eq!(there.cat(pulled.id, "a"), [7; 300_000]);
    // Pushing the pulled image sends the same compressed layer bytes, so the manifest digest is
    // unchanged.
    assert_eq!(there.push(&registry, image.id, "3").await.0, digest);
    let blobs = registry.count("GET /v2/app/blobs/");
    let (_, events) = there.pull(&registry, "2").await.unwrap();
    assert_eq!(count_steps(&events, &LayerStep::Present), 2);
    // The second pull downloads only the config blob, because both layers are already on the
    // datastore.
    assert_eq!(registry.count("GET /v2/app/blobs/"), blobs + 1);
    assert!(there.pull(&registry, "4").await.unwrap_err().contains("manifest unknown"));
    registry.stop().await;
}

#[actix_rt::test]
async fn up_to_date_image_costs_one_head_request() {
    let (registry, here, there) = (Played::start(), store(), store());
    let layer = |name| docker(&[tar_of(&[file(name, b"1")])]);
    let image = here.load(&layer("a")).await.unwrap();
    here.push(&registry, image.id, "1").await;
    let (first, _) = there.pull(&registry, "1").await.unwrap();
    let gets = || registry.count("GET /v2/app/manifests/");
    let before = registry.count("");
    assert_eq!(there.pull(&registry, "1").await.unwrap().0, first);
    assert_eq!((registry.count("") - before, registry.count("HEAD /v2/app/manifests/1")), (1, 1));

    let other =
        TenantImageView { endpoint: berth_model::EndpointId::from_bytes([8; 16]), ..there.view() };
    there.pull_to(other, &registry, "1").await.unwrap();
    assert_eq!(gets(), 2, "another endpoint must fetch the manifest itself");
    for (status, expected) in [(405, 3), (200, 4)] {
        registry.script("HEAD ", 1, status, None);
        assert_eq!(there.pull(&registry, "1").await.unwrap().0, first);
        assert_eq!(gets(), expected, "a HEAD response without a digest causes a GET");
    }
    collect(&there.datastore, &BTreeSet::new(), Duration::ZERO).unwrap();
    assert_eq!(there.pull(&registry, "1").await.unwrap().0, first);
    assert_eq!(there.cat(first.id, "a"), b"1");
    let newer = here.load(&layer("b")).await.unwrap();
    here.push(&registry, newer.id, "1").await;
    assert_eq!(there.pull(&registry, "1").await.unwrap().0.id, newer.id);
    registry.script("/manifests/", 2, 403, None);
    assert!(there.pull(&registry, "1").await.unwrap_err().contains("403"));
    registry.stop().await;
}

#[actix_rt::test]
async fn rate_limited_layer_download_is_retried_with_requested_delay() {
    let (registry, here, there) = (Played::start(), store(), store());
    let image = here.load(&docker(&[tar_of(&[file("a", b"1")])])).await.unwrap();
    here.push(&registry, image.id, "1").await;
    let layer = StoredLayer::find(&here.datastore, image.layers[0].id).unwrap();
    registry.script(
        &layer.known_packed().unwrap().0.to_string(),
        2,
        429,
        Some(("retry-after", "0")),
    );
    let (_, events) = there.pull(&registry, "1").await.unwrap();
    assert_eq!(count_steps(&events, &LayerStep::Retrying { seconds: 0 }), 2, "{events:?}");
    registry.stop().await;
}

#[actix_rt::test]
async fn interrupted_download_resumes() {
    let (registry, here, there) = (Played::start(), store(), store());
    // Use incompressible data, so that the compressed blob is still large when the registry cuts
    // its download off halfway.
    let noise: Vec<u8> =
        (0..2_000_000_u64).map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 53) as u8).collect();
    let image = here.load(&docker(&[tar_of(&[file("a", &noise)])])).await.unwrap();
    here.push(&registry, image.id, "1").await;
    let largest = {
        let content = registry.content.lock().unwrap();
        content.objects.iter().max_by_key(|(_, bytes)| bytes.len()).unwrap().0.clone()
    };
    // The fake registry stores the blob under two keys, and `largest` may be the upload's key,
    // which lacks the `sha256:` prefix.
    let layer = format!("sha256:{}", largest.trim_start_matches("sha256:"));
    registry.content.lock().unwrap().fragile = Some(layer.clone());
    let (pulled, events) = there.pull(&registry, "1").await.unwrap();
    assert_eq!(there.cat(pulled.id, "a"), noise);
    assert_eq!(count_steps(&events, &LayerStep::Retrying { seconds: 2 }), 1, "{events:?}");
    registry.stop().await;
}

#[actix_rt::test]
async fn concurrent_pulls_of_one_image_download_layers_once() {
    let (registry, here, there) = (Played::start(), store(), store());
    let image = here.load(&docker(&layers())).await.unwrap();
    here.push(&registry, image.id, "1").await;
    let pulls = (0..5).map(|_| there.pull(&registry, "1"));
    let pulled = futures_util::future::join_all(pulls).await;
    assert!(pulled.iter().all(|one| one.as_ref().is_ok_and(|(found, _)| found.id == image.id)));
    // Each of the five pulls downloads the config, but the two layers are downloaded only once.
    assert_eq!(registry.count("GET /v2/app/blobs/"), 7);
    registry.stop().await;
}

#[actix_rt::test]
async fn stalled_registry_does_not_block_other_endpoints() {
    let (stuck, quick, here, there) = (Played::start(), Played::start(), store(), store());
    let image = here.load(&docker(&layers())).await.unwrap();
    for registry in [&stuck, &quick] {
        here.push(registry, image.id, "1").await;
    }
    let layer = {
        let mut content = stuck.content.lock().unwrap();
        let is_layer = |(name, bytes): &(&String, &Vec<u8>)| {
            name.starts_with("sha256:") && bytes.starts_with(&[0x1f, 0x8b])
        };
        content.stuck = content.objects.iter().find(is_layer).map(|(name, _)| name.clone());
        content.stuck.clone().unwrap()
    };
    {
        let waiting = there.pull(&stuck, "1");
        let asked = async {
            while stuck.count(&format!("GET /v2/app/blobs/{layer}")) == 0 {
                tokio::task::yield_now().await;
            }
        };
        futures_util::pin_mut!(waiting, asked);
        futures_util::future::select(&mut waiting, asked).await;
        let other = berth_model::EndpointId::from_bytes([8; 16]);
        let pull = there.pull_to(TenantImageView { endpoint: other, ..there.view() }, &quick, "1");
        let pulled = tokio::time::timeout(berth_node_base::testing::DEADLINE, pull).await;
        assert_eq!(pulled.unwrap().unwrap().0.id, image.id);
    }
    stuck.stop().await;
    quick.stop().await;
}

/// Pulls an image to a datastore on which a read hangs. Returns once another task on the same
/// thread has run during that read.
async fn pull_to_hung_datastore() {
    let (registry, here, there) = (Played::start(), store(), store());
    let image = here.load(&docker(&layers())).await.unwrap();
    here.push(&registry, image.id, "1").await;
    // Simulate a hung datastore by making the image's record a FIFO: opening it for reading blocks
    // until it has a writer.
    let record = there.datastore.image(image.id).join("image.json");
    std::fs::create_dir_all(record.parent().unwrap()).unwrap();
    assert!(Command::new("mkfifo").arg(&record).status().unwrap().success());
    {
        let waiting = there.pull(&registry, "1");
        let others = async {
            let mut to_write = File::options();
            to_write.write(true).custom_flags(libc::O_NONBLOCK);
            // A non-blocking open for writing fails until the pull has opened the FIFO for reading.
            while to_write.open(&record).is_err() {
                tokio::task::yield_now().await;
            }
        };
        futures_util::pin_mut!(waiting, others);
        futures_util::future::select(waiting, others).await;
    }
    registry.stop().await;
}

#[test]
fn hung_datastore_does_not_block_other_tasks() {
    let (done, finished) = std::sync::mpsc::channel();
    // Run the pull on another thread, so that this thread can still time out if the pull blocks the
    // runtime.
    std::thread::spawn(move || {
        actix_rt::System::new().block_on(pull_to_hung_datastore());
        done.send(())
    });
    finished
        .recv_timeout(berth_node_base::testing::DEADLINE)
        .expect("the pull does not block the runtime's thread");
}

#[actix_rt::test]
async fn blob_with_wrong_digest_is_refused_and_leaves_no_files() {
    let (registry, here, there) = (Played::start(), store(), store());
    let image = here.load(&docker(&layers())).await.unwrap();
    here.push(&registry, image.id, "1").await;
    for (name, bytes) in &mut registry.content.lock().unwrap().objects {
        if name.starts_with("sha256:") && bytes.starts_with(&[0x1f, 0x8b]) {
            let last = bytes.len() - 1;
            bytes[last] ^= 1;
        }
    }
    let refused = there.pull(&registry, "1").await.unwrap_err();
    assert!(refused.contains("does not have the digest"), "{refused}");
    there.wait_until_empty().await;
    registry.stop().await;
}

#[actix_rt::test]
async fn saved_image_reloads_with_same_id_and_saves_identically() {
    let (here, there) = (store(), store());
    let packed = here.load(&super::tests::oci(&layers(), true)).await.unwrap();
    let archive = here.save(packed.id, &["team/app:2", "app:1"]).await;
    let loaded = there.load(&archive).await.unwrap();
    assert_eq!((loaded.id, loaded.layers), (packed.id, packed.layers));
    assert_eq!(loaded.references, ["team/app:2", "app:1"]);
    assert_eq!(there.save(packed.id, &["team/app:2", "app:1"]).await, archive);
    // Simulate a reader of OCI layouts, which ignores `manifest.json`.
    let disk =
        BaseDiskBuilder::create(here.datastore.clone(), HostId::from_bytes([1; 16])).unwrap();
    let observer = LoadObserver::without_progress(Arc::default());
    let read = Archive::read(&*archive, 1 << 30, &disk, &observer).unwrap();
    let found = read.without("manifest.json").candidates().unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].references, ["team/app:2", "app:1"]);
}

#[actix_rt::test]
async fn copied_image_keeps_original_layer_compression() {
    let (here, there) = (store(), store());
    let image = here.load(&super::tests::oci(&layers(), true)).await.unwrap();
    let archive = here.save_as(LayerEncoding::Stored, image.id, &[]).await;
    assert_eq!(there.load(&archive).await.unwrap().id, image.id);
    for layer in image.layers {
        let [one, two] = [&here, &there].map(|on| StoredLayer::find(&on.datastore, layer.id));
        assert_eq!(one.unwrap().record, two.unwrap().record);
    }
}

#[actix_rt::test]
async fn derived_image_adds_one_layer_to_parent() {
    let store = store();
    let parent = store.load(&docker(&layers())).await.unwrap();
    let document = parent.document.replace("\"sh\"", "\"new\"");
    let recipe = ImageRecipe {
        datastore: store.datastore.id,
        endpoint: store.view().endpoint,
        document,
        references: vec!["made:1".into()],
    };
    let layer = gzip(&tar_of(&[file("c", b"3"), file(".wh.b", b"")]));
    let derived = store.loader.make(store.view(), recipe).await.unwrap();
    let made = derived.push(layer).await.unwrap().finish().await.unwrap();
    assert_eq!(made.layers.len(), 3);
    assert_eq!(made.layers[..2], parent.layers);
    assert_eq!(made.config.command, ["new"]);
    assert_eq!(store.cat(made.id, "c"), b"3");
    assert!(!store.names(made.id).contains(&"/b".to_owned()));
}

#[actix_rt::test]
async fn damaged_layer_is_restored_by_reloading() {
    for archive in [docker(&layers()), super::tests::oci(&layers(), true)] {
        let store = store();
        let image = store.load(&archive).await.unwrap();
        let recipe = ImageRecipe {
            datastore: store.datastore.id,
            endpoint: store.view().endpoint,
            document: image.document,
            references: vec![],
        };
        let make = async || {
            let derived = store.loader.make(store.view(), recipe.clone()).await?;
            derived.push(tar_of(&[file("c", b"3")])).await?.finish().await
        };
        let blob = store.datastore.layer(image.layers[0].id).join("blob");
        let mut bytes = std::fs::read(&blob).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle..].iter_mut().for_each(|byte| *byte ^= 1);
        std::fs::write(&blob, bytes).unwrap();
        let damaged = make().await.map(|_| ()).unwrap_err();
        assert!(matches!(damaged, LoadError::LayerDamaged(_)), "{damaged:?}");
        store.load(&archive).await.unwrap();
        make().await.unwrap();
    }
}

#[actix_rt::test]
async fn digest_alone_gives_no_access_to_another_endpoints_layer() {
    let store = store();
    let image = store.load(&docker(&layers())).await.unwrap();
    let thief =
        TenantImageView { endpoint: berth_model::EndpointId::from_bytes([8; 16]), ..store.view() };
    // Forge an archive that has the image's real config, but empty layers.
    let hollow = [tar_of(&[]), tar_of(&[])];
    let archive = docker_with(config_of(&layers()), &hollow);
    let refused = store.load_to(thief.clone(), &archive).await.unwrap_err();
    assert!(refused.contains("does not have the digest"), "{refused}");
    // Once the endpoint has loaded the real layers, the archive with empty layers is accepted too,
    // because the stored layers are reused.
    assert_eq!(store.load_to(thief.clone(), &docker(&layers())).await.unwrap().id, image.id);
    assert_eq!(store.load_to(thief, &archive).await.unwrap().id, image.id);
}

#[actix_rt::test]
async fn unused_images_are_collected_after_grace_but_shared_layers_stay() {
    let store = store();
    let [one, two] = layers();
    let first = store.load(&docker(&[one.clone(), two])).await.unwrap();
    let second = store.load(&docker(&[one])).await.unwrap();
    let needed = BTreeSet::from([second.id]);
    let hour = Duration::from_secs(3600);
    assert_eq!(collect(&store.datastore, &needed, hour).unwrap(), Collected::default());
    let done = collect(&store.datastore, &needed, Duration::ZERO).unwrap();
    assert_eq!((done.images, done.layers), (1, 1));
    assert!(done.bytes > 0);
    assert!(!store.base(first.id).exists() && store.base(second.id).exists());
    // Loading the collected image again restores it, and a collection keeps it once it is listed as
    // needed.
    let both = BTreeSet::from([first.id, second.id]);
    store.load(&docker(&layers())).await.unwrap();
    assert_eq!(collect(&store.datastore, &both, Duration::ZERO).unwrap(), Collected::default());
    assert_eq!(store.cat(first.id, "b"), b"2");
    collect(&store.datastore, &BTreeSet::new(), Duration::ZERO).unwrap();
    assert!(store.stored_entries().is_empty(), "{:?}", store.stored_entries());
}
