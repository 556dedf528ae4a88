//! Reads the members of an image archive as it streams in. `manifests` interprets them.
//!
//! The manifest that identifies the layers comes at the end of an archive. Every member that could
//! be a layer is therefore treated as one and written to the base disk under construction.
//!
//! Guarantees:
//! - A missing member is reported by name.
//! - An invalid member causes an error only if an image needs it.

use super::base_disk::BaseDiskBuilder;
use super::compression::CompressionFormat;
use super::layers::{self, LayerLabel, ReadLayer};
use super::spool::{Spool, SpoolSection, spool_error};
use super::{LoadError, LoadObserver};
use berth_node_squashfs::StoreError;
use berth_tar::{TarError, TarKind, TarStream};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

/// Maximum size of a manifest, index or config, in bytes.
const DOCUMENT_MAX: u64 = 4 << 20;
/// Maximum total bytes of manifests, indexes and configs read from one archive. Repeated reads
/// count, because manifests may reference one document many times.
const DOCUMENTS_MAX: u64 = 64 << 20;
/// Maximum depth to which an archive's hard links, symlinks and nested image indexes are followed.
pub(super) const DEPTH_MAX: usize = 8;
/// Tar block size, and so the minimum size of a tar file.
const BLOCK: u64 = 512;

pub(super) enum Member {
    Document(SpoolSection),
    /// A layer, identified by its index in [`Archive::layers`].
    Layer(usize),
    Alias(String),
}

pub struct Archive {
    pub(super) members: BTreeMap<String, Member>,
    /// The result of reading each archive member that was classified as a layer on arrival.
    layers: Vec<Result<Arc<ReadLayer>, LoadError>>,
    /// Total bytes of manifests, indexes and configs read so far. Limited by [`DOCUMENTS_MAX`].
    read: Cell<u64>,
}

impl Archive {
    /// Reads a whole archive, which may be compressed. `limit` bounds the uncompressed size of the
    /// archive and of each layer, in bytes.
    pub fn read(
        mut from: impl Read + Send,
        limit: u64,
        disk: &BaseDiskBuilder,
        observer: &LoadObserver,
    ) -> Result<Archive, LoadError> {
        let mut start = Vec::new();
        let prefix_read = from.by_ref().take(4).read_to_end(&mut start);
        prefix_read.map_err(|error| LoadError::Archive(TarError::Io(error)))?;
        let compression = CompressionFormat::of(&start);
        let is_compressed = compression != CompressionFormat::Plain;
        let source = compression.unpack(io::Cursor::new(start).chain(from));
        let mut bounded = Bounded { source, left: limit, limit_exceeded: false, read_error: None };
        let read = Archive::members(&mut bounded, limit, disk, observer);
        if is_compressed || read.is_ok() {
            // Read the archive to the end, so that the decompressor verifies its checksum.
            // `bounded` records any error for the `match` below.
            let _ = io::copy(&mut bounded, &mut io::sink());
        }
        match bounded.read_error {
            _ if bounded.limit_exceeded => Err(LoadError::TooLarge { limit }),
            Some(source) if is_compressed => {
                let (what, compression) = ("the archive".to_owned(), compression.name());
                Err(LoadError::Packed { what, packing: compression, source })
            }
            Some(source) => Err(LoadError::Archive(TarError::Io(source))),
            None => read,
        }
    }

    fn members(
        from: impl Read + Send,
        limit: u64,
        disk: &BaseDiskBuilder,
        observer: &LoadObserver,
    ) -> Result<Archive, LoadError> {
        let mut spool = Spool::create(&disk.datastore)?;
        let mut stream = TarStream::new(from);
        let (mut members, mut layers) = (BTreeMap::new(), Vec::new());
        while let Some(entry) = stream.next_entry().map_err(LoadError::Archive)? {
            observer.check_cancelled()?;
            let path = String::from_utf8_lossy(&entry.path).into_owned();
            let refused = |source| LoadError::Tree { layer: path.clone(), source };
            disk.count_entry(&entry).map_err(refused)?;
            let name = normalize_path("", &path);
            let member = match entry.kind {
                TarKind::File => {
                    let mut start = Vec::new();
                    // Ignore errors: a truncated member is detected when the next header is read.
                    let _ = stream.by_ref().take(4).read_to_end(&mut start);
                    let layer = may_be_layer(&start, entry.size);
                    let content = io::Cursor::new(start).chain(&mut stream);
                    if layer {
                        let short = name.rsplit('/').next().unwrap_or(&name);
                        let short = short.chars().take(12).collect();
                        let label = LayerLabel { name: path, short };
                        let result = layers::take(content, None, label, limit, disk, observer);
                        layers.push(result.map(Arc::new));
                        Member::Layer(layers.len() - 1)
                    } else {
                        match spool.keep(content) {
                            Ok(section) => Member::Document(section),
                            Err(StoreError::Write(error)) => {
                                return Err(spool_error(&disk.datastore, error));
                            }
                            Err(StoreError::Read(_)) => continue,
                        }
                    }
                }
                TarKind::Link(target) => {
                    Member::Alias(normalize_path("", &String::from_utf8_lossy(&target)))
                }
                TarKind::Symlink(target) => {
                    let directory = name.rsplit_once('/').map_or("", |(directory, _)| directory);
                    let directory = if target.starts_with(b"/") { "" } else { directory };
                    Member::Alias(normalize_path(directory, &String::from_utf8_lossy(&target)))
                }
                TarKind::Directory
                | TarKind::Character { .. }
                | TarKind::Block { .. }
                | TarKind::Fifo => continue,
            };
            members.insert(name, member);
        }
        Ok(Archive { members, layers, read: Cell::new(0) })
    }

    /// Returns the layer stored in the archive member `name`. If reading the layer failed, only the
    /// first call returns that error, which suffices to fail the whole load.
    pub fn layer(
        &mut self,
        name: &str,
        limit: u64,
        disk: &BaseDiskBuilder,
        observer: &LoadObserver,
    ) -> Result<Arc<ReadLayer>, LoadError> {
        let missing = || LoadError::Missing(name.to_owned());
        let number = match self.member(name)? {
            Member::Layer(number) => *number,
            // This layer was misclassified as a JSON document on arrival, so read it as a layer
            // now.
            Member::Document(section) => {
                let label =
                    LayerLabel { name: name.to_owned(), short: name.chars().take(12).collect() };
                let result = layers::take(section.clone(), None, label, limit, disk, observer);
                return result.map(Arc::new);
            }
            Member::Alias(_) => return Err(missing()),
        };
        match &mut self.layers[number] {
            Ok(layer) => Ok(layer.clone()),
            failed @ Err(_) => std::mem::replace(failed, Err(missing())),
        }
    }

    /// Removes a member, to simulate an incomplete archive.
    #[cfg(test)]
    pub fn without(mut self, name: &str) -> Archive {
        self.members.remove(name);
        self
    }

    /// Returns the contents of a member that is not a layer.
    pub(super) fn document(&self, name: &str) -> Result<Vec<u8>, LoadError> {
        let refuse = |reason| LoadError::Document { what: name.to_owned(), reason };
        let Member::Document(section) = self.member(name)? else {
            return Err(refuse("cannot be parsed: not JSON".to_owned()));
        };
        if section.len() > DOCUMENT_MAX {
            return Err(refuse(format!("is larger than {} MiB", DOCUMENT_MAX >> 20)));
        }
        // Count each document as at least one tar block against [`DOCUMENTS_MAX`], because reading
        // an empty document takes time too.
        self.read.set(self.read.get() + section.len().max(BLOCK));
        if self.read.get() > DOCUMENTS_MAX {
            return Err(refuse("is referenced too many times".to_owned()));
        }
        let mut document = Vec::new();
        section.clone().read_to_end(&mut document).map_err(|source| LoadError::Io {
            what: format!("read `{name}` from the archive"),
            source,
        })?;
        Ok(document)
    }

    /// Returns the archive member `name`, following hard links and symlinks.
    pub(super) fn member(&self, name: &str) -> Result<&Member, LoadError> {
        let mut found = normalize_path("", name);
        for _ in 0..DEPTH_MAX {
            match self.members.get(&found) {
                Some(Member::Alias(target)) => found = target.clone(),
                Some(member) => return Ok(member),
                None => break,
            }
        }
        Err(LoadError::Missing(name.to_owned()))
    }
}

/// Guesses from an archive member's first bytes and size whether it is a layer or a document (JSON
/// or short text). A layer mistaken for a document can still be read later, but a document mistaken
/// for a layer cannot.
fn may_be_layer(start: &[u8], size: u64) -> bool {
    let is_compressed = CompressionFormat::of(start) != CompressionFormat::Plain;
    let json = start.trim_ascii_start().first().is_none_or(|first| b"{[".contains(first));
    is_compressed || (size >= BLOCK && !json)
}

/// A reader with a size limit. Records whether the limit or a read error stopped it.
struct Bounded<R> {
    source: R,
    left: u64,
    limit_exceeded: bool,
    read_error: Option<io::Error>,
}

impl<R: Read> Read for Bounded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.limit_exceeded || self.read_error.is_some() {
            return Err(io::Error::other("cannot read the rest of the archive"));
        }
        match self.source.read(buffer) {
            Ok(count) if count as u64 > self.left => {
                self.limit_exceeded = true;
                Err(io::ErrorKind::FileTooLarge.into())
            }
            Ok(count) => {
                self.left -= count as u64;
                Ok(count)
            }
            Err(error) => {
                let kind = error.kind();
                self.read_error = Some(error);
                Err(kind.into())
            }
        }
    }
}

/// Normalizes a member's path by resolving `.`, `..` and double slashes. The result never escapes
/// the archive's root.
fn normalize_path(directory: &str, name: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in directory.split('/').chain(name.split('/')) {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_paths_are_normalized() {
        assert_eq!(normalize_path("", "./a//b"), "a/b");
        assert_eq!(normalize_path("x", "../y/layer.tar"), "y/layer.tar");
        assert_eq!(normalize_path("", "../../etc/passwd"), "etc/passwd");
    }
}
