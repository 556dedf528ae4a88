//! Encodes the names, inodes and attributes of a tree as squashfs tables. Pure.
//!
//! Children precede their directory, because a directory records the positions of their inodes.
//! Every inode uses the extended form, which can hold all fields.

use super::NO_INDEX;
use super::data::Extent;
use super::table::{Table, TablePosition};
use crate::tree::{Inode, InodeSource, Tree};
use berth_tar::{TarEntry, TarKind};
use std::collections::BTreeMap;

/// Maximum number of directory entries grouped under one squashfs directory header. During a
/// lookup, the kernel skips whole groups.
const ENTRIES_PER_HEADER: usize = 64;
/// Bytes that the kernel counts for `.` and `..` in a directory's size.
const DOT_ENTRIES_SIZE: u32 = 3;
/// Number added to a basic squashfs inode type to get the corresponding extended inode type.
const EXTENDED_TYPE_OFFSET: u16 = 7;
/// The extended attribute namespaces that squashfs supports, with their ids.
const XATTR_NAMESPACES: [(&[u8], u16); 3] = [(b"user.", 0), (b"trusted.", 1), (b"security.", 2)];

/// The reason a tree cannot be encoded as a squashfs.
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    #[error("`{path}` has user or group id {id}, which is not valid on Linux")]
    Owner { path: String, id: u64 },
    #[error("the image's files belong to more than 65,535 users and groups")]
    Owners,
}

/// The encoded metadata tables, before they are placed on the disk.
#[derive(Default)]
pub struct Catalog {
    pub inodes: Table,
    pub directories: Table,
    /// Position of each inode in the inode table, as a squashfs inode reference. Indexed by inode
    /// number minus one.
    pub places: Vec<u64>,
    pub owners: Vec<u32>,
    pub attributes: Attributes,
    pub root: u64,
    /// Start and length of the data of every file in the tree.
    pub live: Vec<(u64, u64)>,
    known_owners: BTreeMap<u32, u16>,
}

#[derive(Default)]
pub struct Attributes {
    pub values: Table,
    /// One xattr id entry per distinct attribute set: its position, its number of attributes and
    /// the size of its name list.
    pub sets: Vec<[u8; 16]>,
    known: BTreeMap<Vec<u8>, u32>,
}

/// The number, link count and table position of an inode during encoding.
#[derive(Clone, Copy, Default)]
struct Numbered {
    /// Inode number, starting at 1. Zero if no name refers to the inode.
    number: u32,
    link_count: u32,
    place: Option<TablePosition>,
}

struct Child<'t> {
    name: &'t [u8],
    inode: usize,
}

impl Catalog {
    /// Encodes `tree`. `extent` returns the location of a file's data.
    pub fn new<'t>(
        tree: &'t Tree,
        extent: impl Fn(InodeSource) -> Option<&'t Extent>,
    ) -> Result<Catalog, CatalogError> {
        let mut catalog = Catalog::default();
        let mut numbered = vec![Numbered::default(); tree.inodes().len()];
        let mut children: BTreeMap<&[u8], Vec<Child>> = BTreeMap::new();
        let mut count = 0;
        for (path, inode) in tree.names() {
            let found = &mut numbered[inode];
            if found.number == 0 {
                count += 1;
                found.number = count;
            }
            found.link_count += 1;
            if !path.is_empty() {
                let (parent, name) = split(path);
                children.entry(parent).or_default().push(Child { name, inode });
            }
        }
        catalog.places = vec![0; count as usize];
        // A path sorts after its parent directory, so reverse order visits children first.
        for (path, inode) in tree.names().rev() {
            let Inode { entry, source } = &tree.inodes()[inode];
            if numbered[inode].place.is_some() {
                continue;
            }
            let place = if entry.kind == TarKind::Directory {
                let listed = children.remove(path).unwrap_or_default();
                let parent = tree.inode(split(path).0).map_or(0, |above| numbered[above].number);
                catalog.directory(
                    path,
                    entry,
                    (numbered[inode].number, parent),
                    &listed,
                    |child| (numbered[child], &tree.inodes()[child].entry.kind),
                )?
            } else {
                let extent = extent(*source);
                catalog.leaf(path, entry, numbered[inode], extent)?
            };
            numbered[inode].place = Some(place);
            catalog.places[numbered[inode].number as usize - 1] = place.reference();
            catalog.root = place.reference();
        }
        Ok(catalog)
    }

    fn leaf(
        &mut self,
        path: &[u8],
        entry: &TarEntry,
        Numbered { number, link_count: names, .. }: Numbered,
        extent: Option<&Extent>,
    ) -> Result<TablePosition, CatalogError> {
        let attributes = self.attributes.index(&entry.xattrs);
        let mut inode = self.head(path, entry, number)?;
        let device = |major: u32, minor: u32| minor & 0xff | major << 8 | (minor & !0xff) << 12;
        match &entry.kind {
            TarKind::File => {
                let empty = Extent::default();
                let extent = extent.unwrap_or(&empty);
                self.live.push((extent.start, extent.length()));
                for long in [extent.start, entry.size, extent.holes] {
                    inode.extend(long.to_le_bytes());
                }
                push_u32s(&mut inode, &[names, NO_INDEX, 0, attributes]);
                push_u32s(&mut inode, &extent.blocks);
            }
            TarKind::Symlink(target) => {
                push_u32s(&mut inode, &[names, target.len() as u32]);
                inode.extend(target);
                push_u32s(&mut inode, &[attributes]);
            }
            TarKind::Character { major, minor } | TarKind::Block { major, minor } => {
                push_u32s(&mut inode, &[names, device(*major, *minor), attributes]);
            }
            // Only `Fifo` occurs here: a hard link has no inode of its own, and directories are
            // encoded separately.
            TarKind::Fifo | TarKind::Link(_) | TarKind::Directory => {
                push_u32s(&mut inode, &[names, attributes]);
            }
        }
        let place = self.inodes.place();
        self.inodes.write(&inode);
        Ok(place)
    }

    /// Encodes a directory. `number` and `parent` are the inode numbers of the directory and its
    /// parent.
    fn directory<'t>(
        &mut self,
        path: &[u8],
        entry: &TarEntry,
        (number, parent): (u32, u32),
        children: &[Child<'t>],
        lookup: impl Fn(usize) -> (Numbered, &'t TarKind),
    ) -> Result<TablePosition, CatalogError> {
        let start = self.directories.place();
        let (mut length, mut subdirectories, mut indexed) = (0_u32, 0, start.block);
        let (mut index, mut entries) = (Vec::new(), 0_u16);
        let mut rest = children;
        while let Some(first) = rest.first() {
            let base = lookup(first.inode).0;
            let block = base.place.unwrap_or_default().block;
            let delta = |inode: u32| i16::try_from(i64::from(inode) - i64::from(base.number)).ok();
            // All directory entries under one header must have their inodes in the same metadata
            // block, and inode numbers whose difference from the first entry's fits in an `i16`.
            let fits = |child: &&Child| {
                let (other, _) = lookup(child.inode);
                other.place.unwrap_or_default().block == block && delta(other.number).is_some()
            };
            let (part, later) =
                rest.split_at(rest.iter().take(ENTRIES_PER_HEADER).take_while(fits).count());
            rest = later;
            let at = self.directories.place();
            if at.block != indexed && entries < u16::MAX {
                indexed = at.block;
                entries += 1;
                push_u32s(&mut index, &[length, at.block, first.name.len() as u32 - 1]);
                index.extend(first.name);
            }
            let mut listed = Vec::new();
            push_u32s(&mut listed, &[part.len() as u32 - 1, block, base.number]);
            for child in part {
                let (other, kind) = lookup(child.inode);
                subdirectories += u32::from(*kind == TarKind::Directory);
                listed.extend(other.place.unwrap_or_default().offset.to_le_bytes());
                listed.extend(delta(other.number).unwrap_or_default().to_le_bytes());
                listed.extend(type_of(kind).to_le_bytes());
                listed.extend((child.name.len() as u16 - 1).to_le_bytes());
                listed.extend(child.name);
            }
            length += listed.len() as u32;
            self.directories.write(&listed);
        }
        let attributes = self.attributes.index(&entry.xattrs);
        let mut inode = self.head(path, entry, number)?;
        push_u32s(
            &mut inode,
            &[2 + subdirectories, length + DOT_ENTRIES_SIZE, start.block, parent],
        );
        inode.extend(entries.to_le_bytes());
        inode.extend(start.offset.to_le_bytes());
        push_u32s(&mut inode, &[attributes]);
        inode.extend(index);
        let place = self.inodes.place();
        self.inodes.write(&inode);
        Ok(place)
    }

    /// Encodes the header common to all inodes.
    fn head(
        &mut self,
        path: &[u8],
        entry: &TarEntry,
        number: u32,
    ) -> Result<Vec<u8>, CatalogError> {
        let (user, group) = (self.owner(path, entry.uid)?, self.owner(path, entry.gid)?);
        // Symlinks always have mode 0777, regardless of the mode in the archive.
        let is_link = matches!(entry.kind, TarKind::Symlink(_));
        let mode = if is_link { 0o777 } else { entry.mode as u16 };
        let mut head = Vec::with_capacity(64);
        for half in [type_of(&entry.kind) + EXTENDED_TYPE_OFFSET, mode, user, group] {
            head.extend(half.to_le_bytes());
        }
        push_u32s(&mut head, &[u32::try_from(entry.mtime).unwrap_or(u32::MAX), number]);
        Ok(head)
    }

    fn owner(&mut self, path: &[u8], id: u64) -> Result<u16, CatalogError> {
        let display_path = || String::from_utf8_lossy(path).chars().take(200).collect();
        let id = u32::try_from(id).map_err(|_| CatalogError::Owner { path: display_path(), id })?;
        if let Some(known) = self.known_owners.get(&id) {
            return Ok(*known);
        }
        let next = u16::try_from(self.owners.len()).ok().filter(|next| *next < u16::MAX);
        let next = next.ok_or(CatalogError::Owners)?;
        self.owners.push(id);
        self.known_owners.insert(id, next);
        Ok(next)
    }
}

impl Attributes {
    /// Returns the index in `sets` of this set of extended attributes, adding the set if it is new.
    /// Attributes in namespaces that squashfs does not support are dropped.
    fn index(&mut self, attributes: &[(Vec<u8>, Vec<u8>)]) -> u32 {
        let (mut set, mut count, mut listed) = (Vec::new(), 0_u32, 0);
        for (name, value) in attributes {
            let space = XATTR_NAMESPACES.iter().find_map(|(prefix, space)| {
                name.strip_prefix(*prefix).map(|short| (short, *space))
            });
            let Some((short, space)) = space.filter(|(short, _)| !short.is_empty()) else {
                continue;
            };
            set.extend(space.to_le_bytes());
            set.extend((short.len() as u16).to_le_bytes());
            set.extend(short);
            push_u32s(&mut set, &[value.len() as u32]);
            set.extend(value);
            count += 1;
            listed += name.len() as u32 + 1;
        }
        if count == 0 {
            return NO_INDEX;
        }
        if let Some(known) = self.known.get(&set) {
            return *known;
        }
        let number = self.sets.len() as u32;
        let mut entry = [0; 16];
        entry[..8].copy_from_slice(&self.values.place().reference().to_le_bytes());
        entry[8..12].copy_from_slice(&count.to_le_bytes());
        entry[12..].copy_from_slice(&listed.to_le_bytes());
        self.values.write(&set);
        self.sets.push(entry);
        self.known.insert(set, number);
        number
    }
}

/// Splits a path into its parent and its last component.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

fn push_u32s(to: &mut Vec<u8>, push_u32s: &[u32]) {
    push_u32s.iter().for_each(|word| to.extend(word.to_le_bytes()));
}

/// Returns the basic inode type, as used in directory entries.
const fn type_of(kind: &TarKind) -> u16 {
    match kind {
        TarKind::Directory => 1,
        TarKind::File | TarKind::Link(_) => 2,
        TarKind::Symlink(_) => 3,
        TarKind::Block { .. } => 4,
        TarKind::Character { .. } => 5,
        TarKind::Fifo => 6,
    }
}
