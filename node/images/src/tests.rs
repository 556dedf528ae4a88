//! Tests that load synthetic archives onto a datastore.

use super::*;
use crate::testing::*;
use berth_model::ImageId;
use berth_node_base::limits::Limits;
use berth_node_datastore::{Datastore, DatastoreOptions};
use berth_tar::TarKind;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

const DIRECTORY: TarKind = TarKind::Directory;

pub(super) fn oci(layers: &[Vec<u8>], compress: bool) -> Vec<u8> {
    oci_of(layers, |layer| if compress { gzip(layer) } else { layer.to_vec() })
}

pub(super) fn oci_of(layers: &[Vec<u8>], pack: impl Fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let config = config_of(layers);
    let blobs: Vec<Vec<u8>> = layers.iter().map(|layer| pack(layer)).collect();
    let describe = |blob: &[u8]| {
        let digest = format!("sha256:{}", sha(blob));
        serde_json::json!({ "digest": digest, "size": blob.len() })
    };
    let manifest = serde_json::json!({
        "schemaVersion": 2, "config": describe(&config),
        "layers": blobs.iter().map(|blob| describe(blob)).collect::<Vec<_>>(),
    });
    let manifest = serde_json::to_vec(&manifest).unwrap();
    let mut native = describe(&manifest);
    native["annotations"] =
        serde_json::json!({ "io.containerd.image.name": "docker.io/library/test:oci" });
    native["platform"] = serde_json::json!({ "architecture": "amd64", "os": "linux" });
    let foreign = serde_json::json!({
        "digest": format!("sha256:{}", "0".repeat(64)), "size": 3,
        "platform": { "architecture": "arm64", "os": "linux" },
    });
    let index = serde_json::json!({ "schemaVersion": 2, "manifests": [foreign, native] });
    let mut members = BTreeMap::from([
        ("oci-layout".to_owned(), b"{\"imageLayoutVersion\":\"1.0.0\"}".to_vec()),
        ("index.json".to_owned(), serde_json::to_vec(&index).unwrap()),
    ]);
    for blob in blobs.iter().chain([&config, &manifest]) {
        members.insert(format!("blobs/sha256/{}", sha(blob)), blob.clone());
    }
    archive_of(&members)
}

pub(super) struct Store {
    pub directory: TempDir,
    pub datastore: Arc<Datastore>,
    pub loader: Loader,
}

pub(super) fn store() -> Store {
    store_with(Limits { archive_mib: 64, ..Limits::default() })
}

pub(super) fn store_with(limits: Limits) -> Store {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    let options = DatastoreOptions { name: "local".into(), path, ..DatastoreOptions::default() };
    let datastore = Arc::new(Datastore::register(&options).unwrap());
    let metrics = NodeMetrics::register(&berth_metrics::Registry::new()).unwrap();
    let host = HostId::from_bytes([1; 16]);
    let registries = Registries::new(crate::registry::RegistryOptions::default());
    let loader = Loader::new(host, &limits, registries, metrics);
    Store { directory, datastore, loader }
}

impl Store {
    pub fn view(&self) -> TenantImageView {
        let endpoint = berth_model::EndpointId::from_bytes([9; 16]);
        TenantImageView { datastore: self.datastore.clone(), endpoint }
    }

    pub async fn load(&self, archive: &[u8]) -> Result<LoadedImage, String> {
        self.load_to(self.view(), archive).await
    }

    pub async fn load_to(
        &self,
        view: TenantImageView,
        archive: &[u8],
    ) -> Result<LoadedImage, String> {
        let (sender, mut progress) = mpsc::channel(1000);
        let outcome = self.load_with(view, archive, sender).await;
        while let Some(step) = progress.recv().await {
            assert!(step.current <= step.total, "{step:?}");
        }
        match outcome.failure {
            Some(failure) => Err(berth_node_base::error_chain::with_causes(&failure)),
            None => Ok(outcome.loaded.into_iter().next().unwrap()),
        }
    }

    pub async fn load_with(
        &self,
        view: TenantImageView,
        archive: &[u8],
        progress: mpsc::Sender<Progress>,
    ) -> ArchiveOutcome {
        let mut incoming = self.loader.begin(view).await.unwrap();
        for piece in archive.chunks(100_000) {
            incoming = match incoming.push(piece.to_vec()).await {
                Ok(incoming) => incoming,
                Err(failure) => return ArchiveOutcome { loaded: vec![], failure: Some(failure) },
            };
        }
        incoming.finish(progress).await
    }

    pub fn base(&self, image: ImageId) -> PathBuf {
        self.datastore.base(image)
    }

    /// Returns the lines of `unsquashfs -lln` without timestamps: `mode owner size name`.
    fn listing(&self, image: ImageId) -> Vec<String> {
        let output = Command::new("unsquashfs").arg("-lln").arg(self.base(image)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        let line = |line: &str| {
            let words: Vec<_> = line.split_whitespace().collect();
            let date = words.iter().position(|word| word.starts_with("20") && word.len() == 10)?;
            let name = words[date + 2..].join(" ").replacen("squashfs-root", "", 1);
            Some(format!("{} {}", words[..date].join(" "), name))
        };
        text.lines().filter_map(line).collect()
    }

    pub fn names(&self, image: ImageId) -> Vec<String> {
        let name = |line: &String| line.split(' ').find(|w| w.starts_with('/')).map(str::to_owned);
        self.listing(image).iter().filter_map(name).collect()
    }

    pub fn cat(&self, image: ImageId, name: &str) -> Vec<u8> {
        let base = self.base(image);
        let output = Command::new("unsquashfs").arg("-cat").arg(base).arg(name).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    }

    /// Lists everything on the datastore except its fixed directories and marker file.
    pub fn stored_entries(&self) -> Vec<PathBuf> {
        let mut stored_entries = Vec::new();
        for directory in ["images", "layers", "spool", "trash"] {
            let entries = std::fs::read_dir(self.directory.path().join(directory)).unwrap();
            stored_entries.extend(entries.map(|entry| entry.unwrap().path()));
        }
        stored_entries
    }

    /// Waits until a cancelled load has removed all of its files from the datastore.
    pub async fn wait_until_empty(&self) {
        let empty = async {
            while !self.stored_entries().is_empty() {
                tokio::task::yield_now().await;
            }
        };
        let emptied = tokio::time::timeout(berth_node_base::testing::DEADLINE, empty).await;
        assert!(emptied.is_ok(), "{:?}", self.stored_entries());
    }
}

#[actix_rt::test]
async fn flattening_handles_whiteouts_links_devices_and_xattrs() {
    let mut suid = file("bin/su", b"elf");
    suid.0.mode = 0o4755;
    (suid.0.uid, suid.0.gid) = (1000, 70_000);
    suid.0.xattrs = vec![
        (b"security.capability".to_vec(), b"\x01\0\0\x02\0\n\0\0\0\0\0\0\0\0\0\0\0\0\0\0".to_vec()),
        (b"user.note".to_vec(), b"kept".to_vec()),
        (b"trusted.overlay.opaque".to_vec(), b"y".to_vec()),
    ];
    let mut sticky = other("tmp", DIRECTORY);
    sticky.0.mode = 0o1777;
    let long = format!("{}/{}", "d".repeat(150), "f".repeat(200));
    let lower = tar_of(&[
        other("./", DIRECTORY),
        other("bin/", DIRECTORY),
        suid,
        file("bin/one", b"first"),
        link("bin/two", "bin/one"),
        symlink("bin/sh", "/bin/one"),
        sticky,
        file("tmp/gone", b"x"),
        other("etc", DIRECTORY),
        file("etc/old", b"x"),
        file("etc/kept", b"hidden by opaque"),
        other("dev/null", TarKind::Character { major: 1, minor: 3 }),
        other("run/pipe", TarKind::Fifo),
        file(&long, b"deep"),
    ]);
    let upper = tar_of(&[
        file("bin/one", b"second"),
        file("tmp/.wh.gone", b""),
        file("etc/.wh..wh..opq", b""),
        file("etc/new", b"new"),
        link("etc/alias", "bin/two"),
    ]);
    let store = store();
    let image = store.load(&docker(&[lower.clone(), upper.clone()])).await.unwrap();
    assert_eq!(image.references, ["test:1"]);
    assert_eq!(image.config.command, ["sh"]);
    assert_eq!(image.size, Bytes((lower.len() + upper.len()) as u64));

    let listing = store.listing(image.id);
    let has = |line: &str| assert!(listing.iter().any(|l| l == line), "{line}: {listing:#?}");
    has("-rwsr-xr-x 1000/70000 3 /bin/su");
    has("drwxrwxrwt 0/0 3 /tmp");
    has("lrwxrwxrwx 0/0 8 /bin/sh -> /bin/one");
    has("crw-r--r-- 0/0 1, 3 /dev/null");
    has("prw-r--r-- 0/0 0 /run/pipe");
    let names = store.names(image.id);
    assert!(!names.iter().any(|name| name.contains("gone") || name.contains("etc/old")));
    assert!(names.contains(&format!("/{long}")));
    assert_eq!(store.cat(image.id, "bin/one"), b"second");
    // The upper layer replaced `bin/one`, but its hard links `bin/two` and `etc/alias` keep the
    // lower layer's content.
    assert_eq!(store.cat(image.id, "bin/two"), b"first");
    assert_eq!(store.cat(image.id, "etc/alias"), b"first");
    assert_eq!(store.cat(image.id, &long), b"deep");

    let unpacked = store.directory.path().join("unpacked");
    let unpack = Command::new("unsquashfs")
        .args(["-no-progress", "-d"])
        .args([&unpacked, &store.base(image.id)])
        .output()
        .unwrap();
    assert!(unpack.status.success(), "{unpack:?}");
    let mut value = [0_u8; 64];
    let su = unpacked.join("bin/su");
    let length = rustix::fs::getxattr(&su, "user.note", &mut value[..]).unwrap();
    assert_eq!(&value[..length], b"kept");
    let length = rustix::fs::getxattr(&su, "security.capability", &mut value[..]).unwrap();
    assert_eq!(length, 20);
    assert!(rustix::fs::getxattr(&su, "trusted.overlay.opaque", &mut value[..]).is_err());
    use std::os::unix::fs::MetadataExt as _;
    let inode = |name: &str| std::fs::metadata(unpacked.join(name)).unwrap().ino();
    assert_eq!(inode("bin/two"), inode("etc/alias"));
}

#[actix_rt::test]
async fn gzip_oci_layout_and_docker_archive_give_same_disk() {
    let layers = [
        tar_of(&[other("etc", DIRECTORY), file("etc/a", b"1")]),
        tar_of(&[file("etc/b", &[7; 300_000])]),
    ];
    let (one, two) = (store(), store());
    let plain = one.load(&docker(&layers)).await.unwrap();
    let packed = two.load(&oci(&layers, true)).await.unwrap();
    assert_eq!(plain.id, packed.id);
    assert_eq!(packed.references, ["test:oci"]);
    assert_eq!(one.listing(plain.id), two.listing(plain.id));
    assert_eq!(two.cat(plain.id, "etc/a"), b"1");
    assert_eq!(two.cat(plain.id, "etc/b"), [7; 300_000]);
    let three = store();
    assert_eq!(three.load(&gzip(&oci(&layers, false))).await.unwrap().id, plain.id);
}

#[actix_rt::test]
async fn symlinked_archive_members_are_resolved() {
    let layer = tar_of(&[file("a", b"1")]);
    let mut members = docker_members(std::slice::from_ref(&layer), "test:1");
    let name = format!("{}.tar", sha(&layer));
    let content = members.remove(&name).unwrap();
    let mut entries = vec![
        file("real/layer.tar", &content),
        symlink("other/layer.tar", "/real/layer.tar"),
        symlink(&name, "./other/layer.tar"),
    ];
    entries.extend(members.iter().map(|(name, data)| file(name, data)));
    store().load(&tar_of(&entries)).await.unwrap();
}

#[actix_rt::test]
async fn reloading_an_image_reuses_its_base_disk() {
    let archive = docker(&[tar_of(&[file("a", b"1")])]);
    let store = store();
    let first = store.load(&archive).await.unwrap();
    use std::os::unix::fs::MetadataExt as _;
    let inode = std::fs::metadata(store.base(first.id)).unwrap().ino();
    let again = store.load(&archive).await.unwrap();
    assert_eq!(first, again);
    assert_eq!(std::fs::metadata(store.base(first.id)).unwrap().ino(), inode);
}

#[actix_rt::test]
async fn concurrent_loads_of_one_image_succeed_and_store_one_copy() {
    let archive = docker(&[tar_of(&[file("a", &[1; 2_000_000])])]);
    let store = store_with(Limits { image_loads: 4, ..Limits::default() });
    let loads = (0..4).map(|_| store.load(&archive));
    let images = futures_util::future::join_all(loads).await;
    assert!(images.iter().all(|image| image.is_ok()), "{images:?}");
    // The datastore holds only one image and one layer.
    assert_eq!(store.stored_entries().len(), 2);
}

#[actix_rt::test]
async fn image_without_layers_gives_empty_disk() {
    let store = store();
    let image = store.load(&docker(&[])).await.unwrap();
    assert_eq!(store.names(image.id), [""; 0]);
}
