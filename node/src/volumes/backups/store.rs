//! One backup store: its objects and their names. `writing` creates backups, `reading` restores and
//! verifies them, and `deletion` deletes them.
//!
//! A chunk or manifest under its final name is complete, even after a power loss. The volume's job
//! lock serialises backups of one volume.

mod catalog;
pub(super) mod deletion;
mod reading;
mod reuse;
mod writing;

use super::chunks::Digest;
use super::cipher::Cipher;
use super::s3::{Bucket, Settings};
use crate::options::BackupStoreOptions;
use crate::volumes::remove_files;
use berth_model::volume_data::BackupOrigin;
use berth_model::{EndpointId, Timestamp, Volume};
use berth_node_base::files::write_durably;
use berth_wire::keys::{self, Key};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore, PutOptions};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::{JoinSet, spawn_blocking};

const FORMAT: u16 = 1;
const CHUNKS: &str = "chunks";
/// Suffix that turns a chunk's name into the name of its corruption marker.
const CORRUPT: &str = ".corrupt";
/// Maximum number of chunks that are compressed and uploaded, or downloaded, concurrently.
const CHUNKS_IN_FLIGHT: usize = 4;
/// Maximum number of folders that are listed concurrently.
const LISTINGS_IN_FLIGHT: usize = 16;
/// Separator in the name of a temporary file, `<final name>#<random number>`, which holds the data
/// until it is synced. The object_store crate ignores such files.
const DRAFT: char = '#';

#[derive(Clone)]
pub struct BackupStore {
    name: String,
    objects: Arc<dyn ObjectStore>,
    root: Path,
    /// The root directory, if the store is a local directory.
    pub(super) directory: Option<PathBuf>,
    /// The bucket, if the store is an S3 bucket.
    pub(super) bucket: Option<Arc<Bucket>>,
    /// Secrets to redact from errors. Some servers echo keys in their error messages.
    secrets: Vec<String>,
    key_file: Option<PathBuf>,
    cipher: Cipher,
    catalog: Arc<catalog::Cache>,
}

/// The manifest of a backup. Chunks without a manifest are not a backup.
#[derive(Serialize, Deserialize)]
struct BackupManifest {
    format: u16,
    volume: Volume,
    /// Digest of each chunk, by chunk index. Empty chunks are omitted.
    chunks: BTreeMap<u64, Digest>,
    #[serde(default)]
    origin: BackupOrigin,
    /// The key of the manifest and of all its chunks.
    #[serde(skip)]
    key: Option<Key>,
}

/// The objects under `chunks/`.
#[derive(Default)]
struct ChunkListing {
    /// Each stored chunk, with its modification time.
    chunks: BTreeMap<Digest, Timestamp>,
    /// Chunks that have a `.corrupt` marker. The next backup replaces them.
    marked: BTreeSet<Digest>,
}

impl BackupStore {
    pub(super) fn open(options: &BackupStoreOptions) -> Result<BackupStore, String> {
        const URL: &str = "the url must be `s3://bucket/folder` or `file:///directory`";
        let BackupStoreOptions { name, url, options, key_file } = options;
        let (key_file, cipher, catalog) = (key_file.clone(), Cipher::default(), Arc::default());
        let url: reqwest::Url = url.parse().map_err(|_| URL)?;
        let (name, root) = (name.clone(), Path::from_url_path(url.path()).map_err(|_| URL)?);
        match url.scheme() {
            "file" => {
                if let Some(unknown) = options.keys().next() {
                    return Err(format!("unknown option `{unknown}`"));
                }
                let directory = Some(url.to_file_path().map_err(|()| URL)?);
                let (objects, secrets) = (Arc::new(LocalFileSystem::new()), Vec::new());
                Ok(BackupStore {
                    name,
                    objects,
                    root,
                    directory,
                    bucket: None,
                    secrets,
                    key_file,
                    cipher,
                    catalog,
                })
            }
            "s3" => {
                let environment = std::env::vars_os().filter_map(|(name, value)| {
                    name.into_string().ok().zip(value.into_string().ok())
                });
                let settings = Settings::new(options, environment)?;
                if !settings.has_credentials() {
                    tracing::warn!(
                        store = name,
                        "no keys in the options or in AWS_ACCESS_KEY_ID, and AWS profiles are not \
                         read; the instance metadata service will be asked for credentials"
                    );
                }
                let secrets = settings.secrets();
                let bucket = Bucket::open(&url, &settings);
                let bucket = bucket.map_err(|error| redact(error.to_string(), &secrets))?;
                let (objects, bucket) = (Arc::new(bucket.objects.clone()), Some(Arc::new(bucket)));
                Ok(BackupStore {
                    name,
                    objects,
                    root,
                    directory: None,
                    bucket,
                    secrets,
                    key_file,
                    cipher,
                    catalog,
                })
            }
            _ => Err(URL.to_owned()),
        }
    }

    /// Reads the key file. That happens at each use, so that a new key needs no restart.
    pub(super) fn with_keys(self) -> Result<BackupStore, String> {
        let Some(path) = &self.key_file else { return Ok(self) };
        let text = fs::read_to_string(path).map_err(|error| error.to_string());
        let keys = text.and_then(|text| match keys::parse(&text) {
            Ok(keys) if keys.is_empty() => Err("it has no key".to_owned()),
            keys => keys.map_err(|line| format!("line {line} is not a key of 64 hex digits")),
        });
        let keys = keys.map_err(|why| {
            self.describe_error(&format!("cannot read {}: {why}", path.display()))
        })?;
        Ok(BackupStore { cipher: Cipher(keys.into()), ..self })
    }

    /// Returns whether a backup named `name` exists and was made from this volume, not from another
    /// volume of the same name.
    pub async fn has(&self, volume: &Volume, name: &str) -> Result<bool, String> {
        let manifest =
            self.read_manifest(&self.folder(volume.endpoint(), &volume.name), name).await?;
        Ok(manifest.is_some_and(|manifest| manifest.volume.id == volume.id))
    }

    /// Lists the endpoint's backups as `volume/name`, in ascending order.
    pub async fn list(&self, endpoint: EndpointId) -> Result<Vec<String>, String> {
        let endpoint = self.root.clone().join(endpoint.to_string());
        let volumes = self.objects.list_with_delimiter(Some(&endpoint)).await;
        let volumes = volumes.map_err(|error| self.describe_error(&error))?.common_prefixes;
        let mut backups = Vec::new();
        for volumes in volumes.chunks(LISTINGS_IN_FLIGHT) {
            let names = try_join_all(volumes.iter().map(|volume| self.names(volume))).await?;
            for (volume, names) in volumes.iter().zip(names) {
                let volume = volume.filename().unwrap_or_default();
                backups.extend(names.into_iter().map(|name| format!("{volume}/{name}")));
            }
        }
        backups.sort_unstable();
        Ok(backups)
    }

    /// Looks up the backup `volume/name`. Returns the folder that holds its chunks, and the
    /// backup's manifest.
    async fn find(
        &self,
        endpoint: EndpointId,
        backup: &str,
    ) -> Result<(Path, BackupManifest), String> {
        if let Some((volume, name)) = backup.split_once('/') {
            let folder = self.folder(endpoint, volume);
            if let Some(manifest) = self.read_manifest(&folder, name).await? {
                return Ok((folder, manifest));
            }
        }
        Err(format!("no backup {backup} in {}", self.name))
    }

    fn folder(&self, endpoint: EndpointId, volume: &str) -> Path {
        self.root.clone().join(endpoint.to_string()).join(volume)
    }

    async fn read_manifest(
        &self,
        folder: &Path,
        name: &str,
    ) -> Result<Option<BackupManifest>, String> {
        let path = manifest_path(folder, name);
        let text = self.get(&path).await.map_err(|error| self.describe_error(&error))?;
        let Some(text) = text else { return Ok(None) };
        let opened = self.cipher.open(&manifest_name(folder, name), &text);
        let manifest = opened.and_then(|(text, key)| Ok(BackupManifest { key, ..parse(&text)? }));
        manifest.map(Some).map_err(|why| format!("{path} in {}: {why}", self.name))
    }

    /// Lists the names of the backups in a volume's folder, in ascending order.
    async fn names(&self, folder: &Path) -> Result<Vec<String>, String> {
        let listed = self.objects.list_with_delimiter(Some(folder)).await;
        let objects = listed.map_err(|error| self.describe_error(&error))?.objects;
        let names = objects.iter().filter_map(|object| object.location.filename());
        let names = names.filter_map(|name| name.strip_suffix(".json"));
        let mut names: Vec<_> = names.map(str::to_owned).collect();
        names.sort_unstable();
        Ok(names)
    }

    async fn chunks(&self, folder: &Path) -> Result<ChunkListing, String> {
        let mut objects = self.objects.list(Some(&folder.clone().join(CHUNKS)));
        let mut listing = ChunkListing::default();
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.describe_error(&error))?;
            let name = object.location.filename().unwrap_or_default();
            if let Some(name) = name.strip_suffix(CORRUPT) {
                listing.marked.extend(Digest::try_from(name.to_owned()).ok());
            } else if let Ok(digest) = Digest::try_from(name.to_owned()) {
                let modified_ms =
                    u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0);
                listing.chunks.insert(digest, Timestamp(modified_ms));
            }
        }
        Ok(listing)
    }

    async fn get(&self, path: &Path) -> Result<Option<bytes::Bytes>, Error> {
        let got = match self.objects.get_opts(path, GetOptions::default()).await {
            Ok(object) => object.bytes().await,
            Err(error) => Err(error),
        };
        match got {
            Ok(content) => Ok(Some(content)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn put(&self, path: &Path, content: Vec<u8>) -> Result<(), String> {
        if let Some(file) = self.file_of(path) {
            let written = blocking(move || write_file(&file, &content)).await;
            return written.map_err(|error| format!("backup store {}: {error}", self.name));
        }
        let put = self.objects.put_opts(path, content.into(), PutOptions::default()).await;
        put.map(drop).map_err(|error| self.describe_error(&error))
    }

    /// Returns the local file for `path`, if the store is a directory.
    fn file_of(&self, path: &Path) -> Option<PathBuf> {
        let mut file = self.directory.clone()?;
        let parts = path.prefix_match(&self.root)?;
        file.extend(parts.map(|part| AsRef::<str>::as_ref(&part).to_owned()));
        Some(file)
    }

    /// Removes temporary files that were left when a node or a host crashed during a write.
    async fn remove_drafts(&self, folder: &Path) -> Result<(), String> {
        let Some(folder) = self.file_of(folder) else { return Ok(()) };
        let remove = move || {
            remove_files(&folder, |name| name.contains(DRAFT))?;
            remove_files(&folder.join(CHUNKS), |name| name.contains(DRAFT))
        };
        blocking(remove).await.map_err(|error| format!("backup store {}: {error}", self.name))
    }

    /// Makes all writes to a directory store durable. Fails if the directory does not exist.
    async fn sync(&self) -> Result<(), String> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let synced = blocking(move || Ok(rustix::fs::syncfs(File::open(directory)?)?));
        synced.await.map_err(|error| format!("backup store {}: {error}", self.name))
    }

    fn describe_error(&self, error: &impl std::fmt::Display) -> String {
        redact(format!("backup store {}: {error}", self.name), &self.secrets)
    }
}

/// Writes a file durably. The object_store crate would rename the file into place before its data
/// is synced, so a power loss could leave a truncated chunk that the next backup relies on. Each
/// write uses its own temporary file, because an abandoned backup attempt may still be writing the
/// same chunk.
fn write_file(path: &std::path::Path, content: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut draft = path.as_os_str().to_owned();
    draft.push(format!("{DRAFT}{}", berth_node_base::randomness::number()));
    let written = write_durably(draft.as_ref(), content).and_then(|()| fs::rename(&draft, path));
    if written.is_err() {
        // Ignore errors: the next backup removes any temporary file that is left.
        let _ = fs::remove_file(&draft);
    }
    written
}

fn redact(text: String, secrets: &[String]) -> String {
    secrets.iter().fold(text, |text, secret| text.replace(secret, "…"))
}

fn parse(text: &[u8]) -> Result<BackupManifest, String> {
    #[derive(Deserialize)]
    struct ManifestHead {
        format: u16,
    }
    let ManifestHead { format } =
        serde_json::from_slice(text).map_err(|error| error.to_string())?;
    if format != FORMAT {
        return Err(format!("unsupported format {format}, this build reads {FORMAT}"));
    }
    serde_json::from_slice(text).map_err(|error| error.to_string())
}

/// Returns `volume/name`, to which an encrypted manifest is bound.
fn manifest_name(folder: &Path, name: &str) -> String {
    format!("{}/{name}", folder.filename().unwrap_or_default())
}

fn manifest_path(folder: &Path, name: &str) -> Path {
    folder.clone().join(format!("{name}.json"))
}

fn chunk_path(folder: &Path, digest: Digest) -> Path {
    folder.clone().join(CHUNKS).join(digest.to_string())
}

fn marker_path(folder: &Path, digest: Digest) -> Path {
    folder.clone().join(CHUNKS).join(format!("{digest}{CORRUPT}"))
}

async fn next_of<T: 'static>(
    in_flight: &mut JoinSet<Result<T, String>>,
) -> Result<Option<T>, String> {
    match in_flight.join_next().await {
        None => Ok(None),
        Some(Ok(outcome)) => outcome.map(Some),
        Some(Err(panic)) => Err(panic.to_string()),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let done = spawn_blocking(work).await;
    done.unwrap_or_else(|panic| Err(io::Error::other(panic))).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_of_same_chunk_all_succeed() {
        let directory = tempfile::tempdir().unwrap();
        let chunk = directory.path().join("piece");
        let write = || (0..20).try_for_each(|_| write_file(&chunk, &[7; 4096]));
        std::thread::scope(|scope| {
            let writers = [(); 4].map(|()| scope.spawn(write));
            writers.into_iter().for_each(|writer| writer.join().unwrap().unwrap());
        });
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
