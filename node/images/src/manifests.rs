//! Finds the images in an archive from its manifests. Reads `manifest.json`, as written by
//! `docker save` and skopeo, and the `index.json` of OCI layouts.
//!
//! Guarantees:
//! - An archive without images is rejected.
//! - A member that is missing or does not match its digest is reported by name.
//! - For a multi-platform image, the best match for the guests is selected.

use super::archive::{Archive, DEPTH_MAX};
use super::{LoadError, config};
use crate::registry::{ImagePlatform, PlatformFit};
use berth_model::image::reference::ImageName;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// One image as described by the archive.
pub struct ArchiveImage {
    pub references: Vec<String>,
    /// The exact bytes of the config document.
    pub document: Vec<u8>,
    /// Member names of the layers, lowest first.
    pub layers: Vec<String>,
}

impl ArchiveImage {
    fn is_foreign(&self) -> bool {
        matches!(config::describe(self.document.clone()), Err(LoadError::Platform { .. }))
    }
}

impl Archive {
    /// Returns every image in the archive. Images for other platforms come last, so that rejecting
    /// them does not prevent the rest from loading.
    pub fn candidates(&self) -> Result<Vec<ArchiveImage>, LoadError> {
        let has_index = self.members.contains_key("index.json");
        if !self.members.contains_key("manifest.json") {
            return if has_index { self.oci() } else { Err(LoadError::NoManifest) };
        }
        let listed = match self.docker() {
            Err(LoadError::NoImage) if has_index => return self.oci(),
            listed => listed?,
        };
        let (foreign, mut native): (Vec<_>, Vec<_>) =
            listed.into_iter().partition(ArchiveImage::is_foreign);
        // `manifest.json` lists only the platform of the host that saved the archive. If that is
        // not the guests' platform, look for a matching image in `index.json`.
        if has_index && !foreign.is_empty() {
            match self.oci() {
                Ok(indexed) => {
                    let indexed = indexed.into_iter().filter(|found| !found.is_foreign());
                    indexed.for_each(|found| merge(&mut native, found));
                }
                // `index.json` has no image for the guests' platform either. Continue with the
                // other platform's image, because rejecting it gives the clearest error.
                Err(LoadError::NoImage | LoadError::Missing(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(with_unmatched_foreign(native, foreign))
    }

    fn docker(&self) -> Result<Vec<ArchiveImage>, LoadError> {
        #[derive(Deserialize)]
        struct Image {
            #[serde(rename = "Config")]
            config: String,
            #[serde(rename = "RepoTags")]
            tags: Option<Vec<String>>,
            #[serde(rename = "Layers")]
            layers: Option<Vec<String>>,
        }
        let images = self.json::<Option<Vec<Image>>>("manifest.json")?.unwrap_or_default();
        if images.is_empty() {
            return Err(LoadError::NoImage);
        }
        let candidate = |image: Image| {
            let document = self.document(&image.config)?;
            // Tools name the config file after its digest, sometimes with a `.json` suffix.
            if let Some(digest) = digest_in(&image.config) {
                check_digest(&image.config, &document, digest)?;
            }
            let layers = image.layers.unwrap_or_default();
            layers.iter().try_for_each(|name| self.member(name).map(drop))?;
            let tags = image.tags.unwrap_or_default();
            let references =
                tags.iter().map(|tag| reference(tag)).collect::<Result<Vec<_>, _>>()?;
            Ok(ArchiveImage { references, document, layers })
        };
        images.into_iter().map(candidate).collect()
    }

    fn oci(&self) -> Result<Vec<ArchiveImage>, LoadError> {
        let index: Index = self.json("index.json")?;
        let (mut native, mut foreign) = (Vec::new(), Vec::new());
        let mut named: BTreeSet<String> = BTreeSet::new();
        for descriptor in best_first(index.manifests) {
            let name = descriptor.reference();
            // Skip this platform variant if an image of the same name was already selected. The
            // descriptors are sorted best match first.
            if name.as_ref().is_some_and(|name| named.contains(name)) {
                continue;
            }
            let Some(mut found) = self.manifest(&descriptor, 0)? else {
                continue;
            };
            found.references.extend(name.clone());
            if found.is_foreign() {
                foreign.push(found);
            } else {
                named.extend(name);
                merge(&mut native, found);
            }
        }
        let candidates = with_unmatched_foreign(native, foreign);
        if candidates.is_empty() {
            return Err(LoadError::NoImage);
        }
        Ok(candidates)
    }

    /// Resolves a descriptor to an image, leaving its names and tags empty. Returns `None` if the
    /// descriptor has no image for the guests' platform.
    fn manifest(
        &self,
        descriptor: &Descriptor,
        depth: usize,
    ) -> Result<Option<ArchiveImage>, LoadError> {
        #[derive(Deserialize)]
        struct Manifest {
            config: Option<Descriptor>,
            layers: Option<Vec<Descriptor>>,
            manifests: Option<Vec<Descriptor>>,
        }
        if depth > DEPTH_MAX {
            return Ok(None);
        }
        let document = self.blob(descriptor)?;
        let manifest: Manifest = parse(&descriptor.digest, &document)?;
        for nested in best_first(manifest.manifests.unwrap_or_default()) {
            // Skip manifests that are missing from the archive: an index also lists platforms that
            // were not saved.
            if self.member(&blob_name(&nested.digest)?).is_err() {
                continue;
            }
            if let Some(found) = self.manifest(&nested, depth + 1)? {
                return Ok(Some(found));
            }
        }
        let Some(config) = manifest.config else {
            return Ok(None);
        };
        let document = self.blob(&config)?;
        let layer = |layer: Descriptor| {
            let name = blob_name(&layer.digest)?;
            self.member(&name).map(|_| name)
        };
        let layers = manifest.layers.unwrap_or_default();
        let layers = layers.into_iter().map(layer).collect::<Result<_, _>>()?;
        Ok(Some(ArchiveImage { references: Vec::new(), document, layers }))
    }

    fn blob(&self, descriptor: &Descriptor) -> Result<Vec<u8>, LoadError> {
        let name = blob_name(&descriptor.digest)?;
        let document = self.document(&name)?;
        if descriptor.size.is_some_and(|size| size != document.len() as u64) {
            return Err(LoadError::Digest { what: name, expected: descriptor.digest.clone() });
        }
        let digest = descriptor.digest.strip_prefix("sha256:").unwrap_or_default();
        check_digest(&name, &document, digest)?;
        Ok(document)
    }

    fn json<T: for<'de> Deserialize<'de>>(&self, name: &str) -> Result<T, LoadError> {
        parse(name, &self.document(name)?)
    }
}

#[derive(Deserialize)]
struct Index {
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    size: Option<u64>,
    platform: Option<ImagePlatform>,
    annotations: Option<BTreeMap<String, String>>,
}

impl Descriptor {
    fn fit(&self) -> Option<PlatformFit> {
        PlatformFit::of(self.platform.as_ref())
    }

    /// Returns the image's name from the annotations. A bare tag such as `latest` is ignored,
    /// because it lacks the repository.
    fn reference(&self) -> Option<String> {
        let annotations = self.annotations.as_ref()?;
        let full = annotations.get("io.containerd.image.name");
        let short = annotations.get("org.opencontainers.image.ref.name");
        let named = full.or_else(|| short.filter(|name| name.contains([':', '/'])))?;
        reference(named).ok()
    }
}

/// Adds an image to `candidates`, merging the names of duplicates. An archive lists an image once
/// for each of its names.
fn merge(candidates: &mut Vec<ArchiveImage>, mut found: ArchiveImage) {
    match candidates.iter_mut().find(|known| known.document == found.document) {
        Some(known) => {
            found.references.retain(|reference| !known.references.contains(reference));
            known.references.extend(found.references);
        }
        None => candidates.push(found),
    }
}

/// Returns the `native` images, followed by each `foreign` (other-platform) image with a name that
/// no native image has. An unnamed foreign image, such as an attestation, is included only if
/// `native` is empty.
fn with_unmatched_foreign(
    mut native: Vec<ArchiveImage>,
    mut foreign: Vec<ArchiveImage>,
) -> Vec<ArchiveImage> {
    let native_names: BTreeSet<&String> = native.iter().flat_map(|one| &one.references).collect();
    foreign.retain(|one| {
        native.is_empty() || one.references.iter().any(|name| !native_names.contains(name))
    });
    native.append(&mut foreign);
    native
}

/// Returns the descriptors that may match the guests' platform, best match first. The sort is
/// stable.
fn best_first(mut entries: Vec<Descriptor>) -> Vec<Descriptor> {
    entries.retain(|entry| entry.fit().is_some());
    entries.sort_by_key(Descriptor::fit);
    entries
}

/// Formats a reference as `name:tag` like Docker, omitting the default registry and `library/`.
fn reference(text: &str) -> Result<String, LoadError> {
    match berth_model::image::reference::parse(text) {
        Some(ImageName { name, tag, digest: None }) => {
            Ok(format!("{name}:{}", tag.as_deref().unwrap_or("latest")))
        }
        Some(_) | None => Err(LoadError::Reference(text.chars().take(80).collect())),
    }
}

fn parse<T: for<'de> Deserialize<'de>>(what: &str, document: &[u8]) -> Result<T, LoadError> {
    serde_json::from_slice(document).map_err(|error| LoadError::Document {
        what: what.to_owned(),
        reason: format!("cannot be parsed: {error}"),
    })
}

fn check_digest(what: &str, content: &[u8], expected: &str) -> Result<(), LoadError> {
    if hex::encode(Sha256::digest(content)) == expected {
        return Ok(());
    }
    Err(LoadError::Digest { what: what.to_owned(), expected: format!("sha256:{expected}") })
}

/// Extracts the digest from a name such as `<digest>.json` or `blobs/sha256/<digest>`.
fn digest_in(name: &str) -> Option<&str> {
    let last = name.rsplit('/').next()?;
    let stem = last.strip_suffix(".json").unwrap_or(last);
    is_digest(stem).then_some(stem)
}

fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn blob_name(digest: &str) -> Result<String, LoadError> {
    match digest.strip_prefix("sha256:").filter(|hex| is_digest(hex)) {
        Some(hex) => Ok(format!("blobs/sha256/{hex}")),
        None => Err(LoadError::Document {
            what: digest.chars().take(80).collect(),
            reason: "is not a sha256 digest".into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_formatted_like_docker() {
        let check = |text| reference(text).unwrap();
        assert_eq!(check("docker.io/library/busybox:1.36"), "busybox:1.36");
        assert_eq!(check("docker.io/me/app"), "me/app:latest");
        assert_eq!(check("registry:5000/app"), "registry:5000/app:latest");
        assert_eq!(check("library/busybox:1"), "busybox:1");
        for invalid in ["a b", "Foo:1", "a..b:1", "host.example/../x:1"] {
            assert!(reference(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn digest_is_extracted_only_from_file_names_that_contain_one() {
        let digest = "a".repeat(64);
        assert_eq!(digest_in(&format!("{digest}.json")), Some(digest.as_str()));
        assert_eq!(digest_in("config.json"), None);
    }
}
