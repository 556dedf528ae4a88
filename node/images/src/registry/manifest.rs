//! Image manifests and manifest lists, in Docker and OCI formats.
//!
//! Guarantees:
//! - A manifest matches its digest.
//! - From a list, the best match for linux/amd64 is selected.
//!
//! The schema 1 format, which registries have dropped, is not supported.

use super::platform::{ImagePlatform, PLATFORM, PlatformFit};
use super::session::read_document;
use super::{RegistryError, RegistrySession};
use berth_model::image::registry::{Distribution, Platform};
use berth_model::{BlobDigest, Bytes};
use reqwest::Method;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Maximum size of a manifest or config document, in bytes.
pub const DOCUMENT_MAX: usize = 4 << 20;
const ACCEPTED: &str = "application/vnd.docker.distribution.manifest.v2+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json";
const DIGEST_HEADER: &str = "docker-content-digest";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub size: u64,
    pub digest: BlobDigest,
    #[serde(default, skip_serializing)]
    platform: Option<ImagePlatform>,
}

impl Descriptor {
    pub fn new(media_type: &str, digest: BlobDigest, size: u64) -> Descriptor {
        Descriptor { media_type: media_type.to_owned(), size, digest, platform: None }
    }
}

/// The image manifest that a tag or digest resolves to.
pub struct Manifest {
    /// Digest that the image's tag resolves to. For a multi-platform image this is the digest of
    /// the manifest list, and otherwise of this manifest.
    pub digest: BlobDigest,
    pub config: Descriptor,
    /// Layer descriptors, lowest first.
    pub layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    #[serde(default)]
    media_type: String,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

impl Document {
    /// If this document is a manifest list, returns the entry that best matches the guests'
    /// platform.
    fn best_entry(&self) -> Result<Option<BlobDigest>, RegistryError> {
        let Some(entries) = &self.manifests else { return Ok(None) };
        let fitting = entries.iter().filter_map(|entry| {
            let fit = PlatformFit::of(entry.platform.as_ref())?;
            Some((fit, entry))
        });
        // If several manifest list entries match the platform equally well, the first is chosen.
        let best_entry = fitting.min_by_key(|(fit, _)| *fit);
        best_entry
            .map(|(_, best_entry)| Some(best_entry.digest))
            .ok_or(RegistryError::NoPlatform(PLATFORM))
    }

    fn image(self, reference: &str, digest: BlobDigest) -> Result<Manifest, RegistryError> {
        match (self.config, self.layers) {
            (Some(config), Some(layers)) => Ok(Manifest { digest, config, layers }),
            (None, _) | (_, None) => Err(RegistryError::Answer(format!(
                "the manifest of {reference} does not describe an image"
            ))),
        }
    }
}

struct FetchedManifest {
    digest: BlobDigest,
    size: u64,
    media_type: String,
    document: Document,
}

impl FetchedManifest {
    /// Verifies and parses a manifest. `content_type` is the response's media type.
    fn read(
        reference: &str,
        content_type: String,
        body: &[u8],
    ) -> Result<FetchedManifest, RegistryError> {
        let digest = BlobDigest::from_bytes(Sha256::digest(body).into());
        if reference.parse().is_ok_and(|expected: BlobDigest| expected != digest) {
            let (what, expected) = ("the registry's manifest".to_owned(), reference.to_owned());
            return Err(RegistryError::Digest { what, expected });
        }
        let document: Document = serde_json::from_slice(body)
            .map_err(|error| RegistryError::Answer(format!("manifest of {reference}: {error}")))?;
        let stated = &document.media_type;
        let media_type = if stated.is_empty() { content_type } else { stated.clone() };
        Ok(FetchedManifest { digest, size: body.len() as u64, media_type, document })
    }
}

impl RegistrySession {
    /// Fetches the image manifest for a tag or digest.
    pub async fn manifest(&self, reference: &str) -> Result<Manifest, RegistryError> {
        let top = self.fetch(reference).await?;
        let document = match top.document.best_entry()? {
            None => top.document,
            Some(best_entry) => self.fetch(&best_entry.to_string()).await?.document,
        };
        document.image(reference, top.digest)
    }

    /// Whether `reference` (a tag or digest) still resolves to `digest`. Uses HEAD, which Docker
    /// Hub does not count as a pull. Also returns `false` if HEAD is inconclusive, so that the
    /// caller sends a GET, whose body holds the manifest or the error.
    pub async fn is_unchanged(
        &self,
        reference: &str,
        digest: BlobDigest,
    ) -> Result<bool, RegistryError> {
        let accept = |request: reqwest::RequestBuilder| request.header(ACCEPT, ACCEPTED);
        let response = match self.object(Method::HEAD, "manifests", reference, accept).await {
            Ok(response) => response,
            Err(error) if error.is_rejection() || self.has_mirror() => return Ok(false),
            Err(error) => return Err(error),
        };
        let header = response.headers().get(DIGEST_HEADER).and_then(|value| value.to_str().ok());
        Ok(header.unwrap_or(reference) == digest.to_string())
    }

    async fn fetch(&self, reference: &str) -> Result<FetchedManifest, RegistryError> {
        let accept = |request: reqwest::RequestBuilder| request.header(ACCEPT, ACCEPTED);
        let get = || self.object(Method::GET, "manifests", reference, accept);
        let (content_type, body) = read_document(get).await?;
        FetchedManifest::read(reference, content_type, &body)
    }

    /// Uploads a manifest under `tag`.
    pub async fn put_manifest(
        &self,
        tag: &str,
        manifest: &PushedManifest,
    ) -> Result<(), RegistryError> {
        let put = |request: reqwest::RequestBuilder| {
            request.header(CONTENT_TYPE, DOCKER_MANIFEST).body(manifest.bytes.clone())
        };
        self.object(Method::PUT, "manifests", tag, put).await.map(drop)
    }
}

/// Fetches the descriptor and platforms for a tag or digest, without downloading the image.
pub async fn distribution(
    session: &RegistrySession,
    reference: &str,
) -> Result<Distribution, RegistryError> {
    let found = session.fetch(reference).await?;
    let platforms = match (&found.document.manifests, &found.document.config) {
        (Some(entries), _) => entries.iter().filter_map(|entry| entry.platform.clone()).collect(),
        (None, Some(config)) => {
            vec![platform_of(&session.small_blob(config).await?)?]
        }
        (None, None) => Vec::new(),
    };
    let to_platform = |platform: ImagePlatform| {
        let ImagePlatform { architecture, os, variant } = platform;
        Platform { architecture, os, variant }
    };
    Ok(Distribution {
        media_type: found.media_type,
        digest: found.digest,
        size: Bytes(found.size),
        platforms: platforms.into_iter().map(to_platform).collect(),
    })
}

/// Parses the platform from an image's config document.
fn platform_of(config: &[u8]) -> Result<ImagePlatform, RegistryError> {
    serde_json::from_slice(config)
        .map_err(|error| RegistryError::Answer(format!("image config: {error}")))
}

/// A manifest serialized exactly as Docker Engine does it, so that an image has the same digest
/// whether berth or Docker pushes it.
pub struct PushedManifest {
    bytes: Vec<u8>,
    pub digest: BlobDigest,
    pub size: u64,
}

impl PushedManifest {
    pub fn new(config: Descriptor, layers: Vec<Descriptor>) -> PushedManifest {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct PushedDescriptor {
            schema_version: u8,
            media_type: &'static str,
            config: Descriptor,
            layers: Vec<Descriptor>,
        }
        let written =
            PushedDescriptor { schema_version: 2, media_type: DOCKER_MANIFEST, config, layers };
        let mut bytes = Vec::new();
        let indent = serde_json::ser::PrettyFormatter::with_indent(b"   ");
        let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, indent);
        written
            .serialize(&mut serializer)
            .expect("serializing strings and numbers to memory cannot fail");
        let digest = BlobDigest::from_bytes(Sha256::digest(&bytes).into());
        PushedManifest { digest, size: bytes.len() as u64, bytes }
    }
}

#[cfg(test)]
mod parsers {
    use super::*;
    use berth_fuzz::Fuzz;

    const WORDS: [&str; 6] = ["null", "-1", "sha256:", "amd64", "[[[[", "{\"\":"];

    #[test]
    fn arbitrary_manifests_do_not_panic() {
        let descriptor = |size| Descriptor::new("a/b", BlobDigest::from_bytes([1; 32]), size);
        let image = PushedManifest::new(descriptor(7), vec![descriptor(300), descriptor(0)]);
        let of = |os: &str| {
            let digest = BlobDigest::from_bytes([2; 32]).to_string();
            let platform = serde_json::json!({"os": os, "architecture": "amd64", "variant": "v1"});
            serde_json::json!({"size": 1, "digest": digest, "platform": platform})
        };
        let list = serde_json::json!({"mediaType": "a/b", "manifests": [of("other"), of("linux")]});
        let seeds = [image.bytes, list.to_string().into_bytes()];
        Fuzz::new(seeds).with_words(&WORDS).run(|input| -> Result<(), RegistryError> {
            let read = FetchedManifest::read("latest", "a/b".to_owned(), input)?;
            match read.document.best_entry()? {
                Some(_) => Ok(()),
                None => read.document.image("latest", read.digest).map(drop),
            }
        });
    }

    #[test]
    fn arbitrary_image_config_platforms_do_not_panic() {
        let config = r#"{"os": "linux", "architecture": "arm", "variant": "v7", "rootfs": {}}"#;
        Fuzz::new([config.into()]).with_words(&WORDS).run(platform_of);
    }
}
