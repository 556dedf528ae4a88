//! A squashfs writer (version 4.0, LZ4) that stores file data before the file names are known.
//!
//! ```text
//!  options │ data of files, on arrival   │ inodes │ directories │ lookup │ owners │ attributes
//!  DataArea ◄─ many layers at once         Catalog ◄─ one tree, once the last layer is known
//! ```
//!
//! Guarantees:
//! - The kernel can mount the output.
//! - The data of a file that never gets a name is erased and takes no disk space.
//! - The same data and tree produce the same files.
//!
//! File tails are not packed into fragments, so each file can be erased on its own. The format is
//! described in the kernel's Documentation/filesystems/squashfs.rst and fs/squashfs/squashfs_fs.h.

mod catalog;
mod data;
mod table;
pub mod tree;

pub use catalog::{Catalog, CatalogError};
pub use data::{DataArea, Extent, StoreError, start_writing};

use crate::tree::{InodeSource, Tree};
use std::fs::File;
use std::io;
use std::path::Path;
use table::Table;

const MAGIC: u32 = 0x7371_7368;
const LZ4: u16 = 5;
/// Superblock flags: no fragments, exportable over NFS, compressor options present.
const FLAGS: u16 = 0x10 | 0x80 | 0x400;
/// Superblock value for the offset of a table that is absent. `NO_INDEX` likewise marks an absent
/// fragment or set of extended attributes.
const NONE: u64 = u64::MAX;
const NO_INDEX: u32 = u32::MAX;
/// Compressor options: version 1 of the LZ4 stream format, no flags.
const LZ4_OPTIONS: [u8; 10] = [8, 0x80, 1, 0, 0, 0, 0, 0, 0, 0];
const SUPERBLOCK: usize = 96;
/// Offset in the squashfs file at which file data starts, after the superblock and the compressor
/// options.
const DATA_START: u64 = (SUPERBLOCK + LZ4_OPTIONS.len()) as u64;
/// The disk's length is padded to a multiple of this.
const ALIGNMENT: u64 = 4096;

/// Completes the disk: erases data that belongs to no file, appends the tables, writes the
/// superblock and syncs.
pub fn finish(area: &DataArea, catalog: Catalog) -> io::Result<()> {
    area.erase_gaps(&catalog.live)?;
    let start = area.end();
    let mut tables = Vec::new();
    let at = |tables: &Vec<u8>| start + tables.len() as u64;
    let inodes_at = at(&tables);
    tables.extend(catalog.inodes.finish().0);
    let directories_at = at(&tables);
    tables.extend(catalog.directories.finish().0);
    let inode_references: Vec<u8> =
        catalog.places.iter().flat_map(|place| place.to_le_bytes()).collect();
    let lookup_at = append_indexed_table(&inode_references, &mut tables, start);
    let owners: Vec<u8> = catalog.owners.iter().flat_map(|id| id.to_le_bytes()).collect();
    let owners_at = append_indexed_table(&owners, &mut tables, start);
    let attributes_at = if catalog.attributes.sets.is_empty() {
        NONE
    } else {
        let values_at = at(&tables);
        tables.extend(catalog.attributes.values.finish().0);
        let mut sets = Table::default();
        catalog.attributes.sets.iter().for_each(|set| sets.write(set));
        let (blocks, starts) = sets.finish();
        let blocks_at = at(&tables);
        tables.extend(blocks);
        let index_at = at(&tables);
        tables.extend(values_at.to_le_bytes());
        tables.extend((catalog.attributes.sets.len() as u32).to_le_bytes());
        tables.extend(0_u32.to_le_bytes());
        starts.iter().for_each(|block| tables.extend((blocks_at + block).to_le_bytes()));
        index_at
    };
    let end = at(&tables);
    let mut superblock = Vec::with_capacity(SUPERBLOCK + LZ4_OPTIONS.len());
    let block = u32::try_from(data::BLOCK).unwrap_or_default();
    for word in [MAGIC, catalog.places.len() as u32, 0, block, 0] {
        superblock.extend(word.to_le_bytes());
    }
    for half in [LZ4, block.ilog2() as u16, FLAGS, catalog.owners.len() as u16, 4, 0] {
        superblock.extend(half.to_le_bytes());
    }
    let long = [catalog.root, end, owners_at, attributes_at, inodes_at, directories_at, NONE];
    long.into_iter().chain([lookup_at]).for_each(|long| superblock.extend(long.to_le_bytes()));
    superblock.extend(LZ4_OPTIONS);
    area.write(&tables, start)?;
    area.write(&superblock, 0)?;
    area.seal(end.next_multiple_of(ALIGNMENT))
}

/// Writes a disk that contains only these empty directories. Blocking.
pub fn write_bare(path: &Path, directories: &[&str]) -> io::Result<()> {
    let mut tree = Tree::default();
    for (ordinal, name) in (0..).zip(directories) {
        let created = tree.make_directories(name.as_bytes(), InodeSource { layer: 0, ordinal }, 0);
        created.map_err(|()| io::ErrorKind::NotADirectory)?;
    }
    let catalog = Catalog::new(&tree, |_| None).map_err(io::Error::other)?;
    finish(&DataArea::new(File::create_new(path)?), catalog)
}

/// Appends a table followed by the index of its blocks, and returns the offset of the index.
fn append_indexed_table(content: &[u8], tables: &mut Vec<u8>, start: u64) -> u64 {
    let mut table = Table::default();
    table.write(content);
    let (blocks, starts) = table.finish();
    let blocks_at = start + tables.len() as u64;
    tables.extend(blocks);
    let index_at = start + tables.len() as u64;
    starts.iter().for_each(|block| tables.extend((blocks_at + block).to_le_bytes()));
    index_at
}

#[cfg(test)]
mod tests;
