//! The file tree that results from stacking layers: names and inodes, without data. Does no I/O.
//!
//! Guarantees:
//! - Whiteouts and opaque markers hide only entries of lower layers, regardless of their order
//!   within a layer.
//! - A hard link keeps the inode that it referred to when its layer was applied, even if the target
//!   is replaced later.
//! - Symbolic links in parent directories are resolved within the image.
//! - A path that escapes the image root with `..` is rejected.
//! - Memory use is bounded.

use berth_tar::{TarEntry, TarKind};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of paths in one image.
pub const NAMES_MAX: usize = 4 << 20;
/// Maximum total bytes of all paths. Paths are stored in full, so one deep directory can produce
/// many long paths.
pub const BYTES_MAX: usize = 256 << 20;
/// Maximum size of the cache of directories whose lower-layer contents the current layer's
/// whiteouts have already removed.
const HIDDEN_MAX: usize = 64 << 10;
/// Maximum number of symbolic links followed while resolving one path.
const HOPS_MAX: usize = 40;
/// Maximum path length in bytes, as in the kernel.
const PATH_MAX: usize = 4095;
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Prefix of aufs metadata entries, which are ignored.
const AUFS_METADATA_PREFIX: &[u8] = b".wh..wh.";
/// Directory in which aufs stores files that have several hard links.
const AUFS_LINKS: &[u8] = b".wh..wh.plnk";

/// The reason layers cannot be merged into a valid file system.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TreeError {
    #[error("path `{0}` escapes the image root with `..`")]
    Climbs(String),
    #[error("path `{0}` is longer than 4,095 bytes or has a component longer than 255")]
    TooLong(String),
    #[error("a parent of `{0}` is not a directory")]
    BelowFile(String),
    #[error("`{0}` goes through too many symbolic links")]
    Loop(String),
    #[error("hard link `{link}` points to `{target}`, which does not exist")]
    LinkTarget { link: String, target: String },
    #[error("the image has more than 4,194,304 paths, or its paths exceed 256 MiB")]
    TooMany,
}

/// The location from which an inode's data is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InodeSource {
    pub layer: usize,
    /// Zero-based position of the entry in its layer.
    pub ordinal: u64,
}

#[derive(Clone, Debug)]
pub struct Inode {
    pub entry: TarEntry,
    pub source: InodeSource,
}

#[derive(Clone, Copy, Debug)]
struct Name {
    /// Index of the topmost layer that has an entry for this path.
    layer: usize,
    inode: usize,
}

/// A merged file tree. Paths have no leading or trailing slash, and the root's path is empty.
#[derive(Debug)]
pub struct Tree {
    names: BTreeMap<Vec<u8>, Name>,
    /// Total length of all paths.
    bytes: usize,
    inodes: Vec<Inode>,
    /// The current layer's index, and the directories whose lower-layer contents its whiteouts have
    /// already removed. This cache avoids scanning those directories again.
    hidden: (usize, BTreeSet<Vec<u8>>),
    /// Number of tar entries applied so far, and total bytes of their paths, link targets and
    /// extended attributes. Both are limited, because an image may list one layer many times.
    applied: (usize, usize),
    /// Inodes of the files in [`AUFS_LINKS`]. They have no path until a hard link refers to them.
    aufs_links: BTreeMap<Vec<u8>, usize>,
}

impl Default for Tree {
    fn default() -> Self {
        let (names, inodes, hidden) = (BTreeMap::new(), Vec::new(), (0, BTreeSet::new()));
        let aufs_links = BTreeMap::new();
        let mut tree = Tree { names, bytes: 0, inodes, hidden, applied: (0, 0), aufs_links };
        tree.insert(Vec::new(), directory(0), InodeSource { layer: 0, ordinal: u64::MAX });
        tree
    }
}

impl Tree {
    /// Applies the next entry of a layer. Layers must be applied lowest first, and entries in
    /// archive order.
    pub fn lay(&mut self, entry: TarEntry, source: InodeSource) -> Result<(), TreeError> {
        self.applied = (self.applied.0 + 1, self.applied.1 + entry.metadata_size());
        if self.applied.0 > NAMES_MAX || self.applied.1 > BYTES_MAX {
            return Err(TreeError::TooMany);
        }
        let parts = parts(&entry.path)?;
        let Some((last, parents)) = parts.split_last() else {
            // Like Docker, skip a root entry that is not a directory.
            if entry.kind == TarKind::Directory {
                self.insert(Vec::new(), entry, source);
            }
            return Ok(());
        };
        if parents == [AUFS_LINKS] && entry.kind == TarKind::File {
            self.aufs_links.insert(last.to_vec(), self.inodes.len());
            self.inodes.push(Inode { entry, source });
            return Ok(());
        }
        if parents.iter().any(|part| part.starts_with(AUFS_METADATA_PREFIX)) {
            return Ok(());
        }
        let display_path = || show(&entry.path);
        let parent = self.resolve(parents).ok_or_else(|| TreeError::Loop(display_path()))?;
        if parent.len() > PATH_MAX {
            return Err(TreeError::TooLong(display_path()));
        }
        if *last == OPAQUE {
            self.hide_below(&parent, source.layer);
            return Ok(());
        }
        if last.starts_with(AUFS_METADATA_PREFIX) || *last == WHITEOUT {
            return Ok(());
        }
        if let Some(hidden) = last.strip_prefix(WHITEOUT) {
            self.hide(&join(&parent, hidden), source.layer);
            return Ok(());
        }
        if self.names.len() >= NAMES_MAX || self.bytes >= BYTES_MAX {
            return Err(TreeError::TooMany);
        }
        self.make_directories(&parent, source, entry.mtime)
            .map_err(|()| TreeError::BelowFile(display_path()))?;
        let path = join(&parent, last);
        match &entry.kind {
            TarKind::Directory => self.lay_directory(path, entry, source),
            TarKind::Link(target) => {
                let inode = self.link_target(&entry.path, target)?;
                if self.names.get(&path).map(|name| name.inode) != Some(inode) {
                    self.remove(&path);
                }
                self.put(path, Name { layer: source.layer, inode });
            }
            // The kernel can neither create nor read a longer symlink target.
            TarKind::Symlink(target) if target.len() > PATH_MAX => {
                return Err(TreeError::TooLong(show(target)));
            }
            TarKind::File
            | TarKind::Symlink(_)
            | TarKind::Character { .. }
            | TarKind::Block { .. }
            | TarKind::Fifo => {
                self.remove(&path);
                self.insert(path, entry, source);
            }
        }
        Ok(())
    }

    /// Iterates over every path and its inode index, parents before children. The root's path is
    /// empty.
    pub fn names(&self) -> impl DoubleEndedIterator<Item = (&[u8], usize)> {
        self.names.iter().map(|(path, name)| (path.as_slice(), name.inode))
    }

    /// Returns all inodes, including inodes that no path refers to.
    pub fn inodes(&self) -> &[Inode] {
        &self.inodes
    }

    pub fn inode(&self, path: &[u8]) -> Option<usize> {
        self.names.get(path).map(|name| name.inode)
    }

    /// Applies a directory entry. Over an existing directory, it replaces the attributes and keeps
    /// the contents.
    fn lay_directory(&mut self, path: Vec<u8>, entry: TarEntry, source: InodeSource) {
        if !self.is_directory(&path) {
            self.take(&path);
        }
        self.insert(path, entry, source);
    }

    fn insert(&mut self, path: Vec<u8>, entry: TarEntry, source: InodeSource) {
        let inode = self.inodes.len();
        self.inodes.push(Inode { entry, source });
        self.put(path, Name { layer: source.layer, inode });
    }

    fn put(&mut self, path: Vec<u8>, name: Name) {
        let length = path.len();
        if self.names.insert(path, name).is_none() {
            self.bytes += length;
        }
    }

    fn take(&mut self, path: &[u8]) {
        if self.names.remove(path).is_some() {
            self.bytes -= path.len();
        }
    }

    fn link_target(&self, link: &[u8], target: &[u8]) -> Result<usize, TreeError> {
        let parts = parts(target)?;
        let missing = || TreeError::LinkTarget { link: show(link), target: show(target) };
        let (last, parents) = parts.split_last().ok_or_else(missing)?;
        if parents == [AUFS_LINKS] {
            return self.aufs_links.get(*last).copied().ok_or_else(missing);
        }
        let parent = self.resolve(parents).ok_or_else(|| TreeError::Loop(show(target)))?;
        let name = self.names.get(&join(&parent, last)).ok_or_else(missing)?;
        if self.inodes[name.inode].entry.kind == TarKind::Directory {
            return Err(missing());
        }
        Ok(name.inode)
    }

    /// Resolves the symbolic links in a directory path, which need not exist. Returns `None` on a
    /// symlink loop. Stops early if the path becomes too long.
    fn resolve(&self, parts: &[&[u8]]) -> Option<Vec<u8>> {
        let mut pending: Vec<Vec<u8>> = parts.iter().rev().map(|part| part.to_vec()).collect();
        let mut path = Vec::new();
        let mut hops = 0;
        while let Some(part) = pending.pop() {
            if path.len() > PATH_MAX {
                break;
            }
            if part == b".." {
                let parent = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
                path.truncate(parent);
                continue;
            }
            let next = join(&path, &part);
            let Some(TarKind::Symlink(target)) = self.kind(&next) else {
                path = next;
                continue;
            };
            hops += 1;
            if hops > HOPS_MAX {
                return None;
            }
            if target.starts_with(b"/") {
                path.clear();
            }
            let steps = target.split(|byte| *byte == b'/').rev();
            pending.extend(steps.filter(|s| !s.is_empty() && *s != b".").map(<[u8]>::to_vec));
        }
        Some(path)
    }

    /// Creates the implied directories of `path` that no layer lists. As in overlayfs, a directory
    /// replaces a file of a lower layer. Fails if a file of the same layer has that path.
    pub(crate) fn make_directories(
        &mut self,
        path: &[u8],
        source: InodeSource,
        mtime: u64,
    ) -> Result<(), ()> {
        let mut missing = Vec::new();
        let mut ancestor = path;
        while !ancestor.is_empty() && !self.is_directory(ancestor) {
            if self.names.get(ancestor).is_some_and(|name| name.layer == source.layer) {
                return Err(());
            }
            missing.push(ancestor);
            ancestor = &ancestor[..ancestor.iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
        }
        for path in missing.into_iter().rev() {
            self.insert(path.to_vec(), directory(mtime), source);
        }
        Ok(())
    }

    /// Removes a path and everything below it, from all layers.
    fn remove(&mut self, path: &[u8]) {
        self.take(path);
        let below: Vec<Vec<u8>> = self.below(path).map(|(path, _)| path.clone()).collect();
        for path in below {
            self.take(&path);
        }
    }

    /// Applies a whiteout: removes the entries at and below `path` that come from layers below
    /// `layer`.
    fn hide(&mut self, path: &[u8], layer: usize) {
        self.hide_below(path, layer);
        let needed = self.below(path).next().is_some();
        if let Some(name) = self.names.get_mut(path).filter(|name| name.layer < layer) {
            if needed {
                name.layer = layer;
            } else {
                self.take(path);
            }
        }
    }

    fn hide_below(&mut self, path: &[u8], layer: usize) {
        if self.hidden.0 != layer || self.hidden.1.len() >= HIDDEN_MAX {
            self.hidden = (layer, BTreeSet::new());
        }
        // An empty directory has no contents to remove, so keep it out of the `hidden` cache.
        let empty = self.below(path).next().is_none();
        if empty || !self.hidden.1.insert(path.to_vec()) {
            return;
        }
        let lower: Vec<Vec<u8>> = self
            .below(path)
            .filter(|(_, name)| name.layer < layer)
            .map(|(path, _)| path.clone())
            .collect();
        // Remove lower-layer paths deepest first, and only if they have no children left. A
        // directory that contains an entry of the current layer is thus kept.
        for path in lower.into_iter().rev() {
            if self.below(&path).next().is_none() {
                self.take(&path);
            }
        }
    }

    fn below(&self, path: &[u8]) -> impl Iterator<Item = (&Vec<u8>, &Name)> {
        let mut first = path.to_vec();
        if !path.is_empty() {
            first.push(b'/');
        }
        let prefix = first.clone();
        self.names
            .range(first..)
            .take_while(move |(path, _)| path.starts_with(&prefix))
            .filter(|(path, _)| !path.is_empty())
    }

    fn kind(&self, path: &[u8]) -> Option<&TarKind> {
        self.names.get(path).map(|name| &self.inodes[name.inode].entry.kind)
    }

    fn is_directory(&self, path: &[u8]) -> bool {
        self.kind(path) == Some(&TarKind::Directory)
    }
}

/// Splits a path into components relative to the image root, dropping `.` and empty components and
/// resolving `..`.
fn parts(path: &[u8]) -> Result<Vec<&[u8]>, TreeError> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                // In an absolute path, `..` at the root stays at the root.
                if parts.pop().is_none() && !path.starts_with(b"/") {
                    return Err(TreeError::Climbs(show(path)));
                }
            }
            part => parts.push(part),
        }
    }
    if path.len() > PATH_MAX || parts.iter().any(|part| part.len() > 255) {
        return Err(TreeError::TooLong(show(path)));
    }
    Ok(parts)
}

fn join(parent: &[u8], part: &[u8]) -> Vec<u8> {
    if parent.is_empty() { part.to_vec() } else { [parent, b"/", part].concat() }
}

fn show(path: &[u8]) -> String {
    String::from_utf8_lossy(path).chars().take(200).collect()
}

fn directory(mtime: u64) -> TarEntry {
    TarEntry {
        path: Vec::new(),
        kind: TarKind::Directory,
        size: 0,
        offset: 0,
        mode: 0o755,
        uid: 0,
        gid: 0,
        mtime,
        xattrs: Vec::new(),
    }
}

#[cfg(test)]
mod tests;
