//! Archives with images for several platforms, as Docker's containerd image store saves them.

use super::tests::store;
use crate::testing::{Members, archive_of, file, sha, tar_of};
use serde_json::{Value, json};

#[derive(Default)]
struct Layout {
    members: Members,
    /// The entries of `manifest.json`. The field `index` holds the entries of `index.json`.
    docker: Vec<Value>,
    index: Vec<Value>,
}

impl Layout {
    /// Adds an image whose index lists `platforms`. Only the platforms in `saved` are in the
    /// archive, and only the first of them is in `manifest.json`.
    fn with(mut self, name: &str, platforms: &[&str], saved: &[&str]) -> Layout {
        let mut entries = Vec::new();
        for architecture in platforms {
            let layer = tar_of(&[file(name, architecture.as_bytes())]);
            let rootfs = json!({"diff_ids": [format!("sha256:{}", sha(&layer))]});
            let config = json!({"os": "linux", "architecture": architecture, "rootfs": rootfs});
            let config = config.to_string().into_bytes();
            let manifest = json!({"config": describe(&config), "layers": [describe(&layer)]});
            let manifest = manifest.to_string().into_bytes();
            let mut entry = describe(&manifest);
            entry["platform"] = json!({"os": "linux", "architecture": architecture});
            entries.push(entry);
            if saved[0] == *architecture {
                let (config, layer) = (path(&config), path(&layer));
                self.docker.push(json!({"Config": config, "RepoTags": [name], "Layers": [layer]}));
            }
            if saved.contains(architecture) {
                self.members.extend([layer, config, manifest].map(|blob| (path(&blob), blob)));
            }
        }
        let nested = json!({"manifests": entries}).to_string().into_bytes();
        let mut entry = describe(&nested);
        entry["annotations"] = json!({"io.containerd.image.name": name});
        self.index.push(entry);
        self.members.insert(path(&nested), nested);
        self
    }

    /// Loads the archive. Returns `reference architecture` for each loaded image, and the error, if
    /// any.
    async fn load(mut self) -> (Vec<String>, Option<String>) {
        let index = json!({"manifests": self.index});
        for (name, document) in [("manifest.json", json!(self.docker)), ("index.json", index)] {
            self.members.insert(name.to_owned(), document.to_string().into_bytes());
        }
        let (store, (progress, _)) = (store(), tokio::sync::mpsc::channel(1));
        let outcome = store.load_with(store.view(), &archive_of(&self.members), progress).await;
        let loaded = outcome.loaded.iter();
        let loaded = loaded
            .map(|image| format!("{} {}", image.references.join(","), image.config.architecture));
        (loaded.collect(), outcome.failure.map(|failure| failure.to_string()))
    }
}

fn describe(blob: &[u8]) -> Value {
    json!({"digest": format!("sha256:{}", sha(blob)), "size": blob.len()})
}

fn path(blob: &[u8]) -> String {
    format!("blobs/sha256/{}", sha(blob))
}

const BOTH: &[&str] = &["arm64", "amd64"];

#[actix_rt::test]
async fn index_is_used_when_manifest_lists_another_platform() {
    let layout = Layout::default().with("both:1", BOTH, BOTH).with("one:1", BOTH, &["amd64"]);
    assert_eq!(layout.load().await, (vec!["one:1 amd64".into(), "both:1 amd64".into()], None));
    let mut layout = Layout::default().with("both:1", BOTH, BOTH);
    layout.docker.clear();
    assert_eq!(layout.load().await, (vec!["both:1 amd64".into()], None));
}

#[actix_rt::test]
async fn foreign_image_is_refused_after_native_images_are_loaded() {
    let layout = Layout::default().with("arm:1", BOTH, &["arm64"]).with("both:1", BOTH, BOTH);
    let (loaded, failure) = layout.load().await;
    assert_eq!(loaded, ["both:1 amd64"]);
    assert!(
        failure.as_ref().is_some_and(|text| text.contains("is for linux/arm64")),
        "{failure:?}"
    );
}

#[actix_rt::test]
async fn attestation_in_index_is_ignored() {
    let mut layout = Layout::default().with("both:1", BOTH, BOTH);
    let config = br#"{"os": "unknown", "architecture": "unknown"}"#.to_vec();
    let manifest = json!({"config": describe(&config)}).to_string().into_bytes();
    layout.index.insert(0, describe(&manifest));
    layout.members.extend([config, manifest].map(|blob| (path(&blob), blob)));
    assert_eq!(layout.load().await, (vec!["both:1 amd64".into()], None));
}
