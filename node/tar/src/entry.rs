//! The metadata of one tar entry, merged from all of its headers.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TarEntry {
    pub path: Vec<u8>,
    pub kind: TarKind,
    /// Length of the data in bytes, including holes. Zero for everything except regular files.
    pub size: u64,
    /// Offset of the entry's data in the stream.
    pub offset: u64,
    /// Permission bits with set-id and sticky bits.
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// Modification time in seconds since the Unix epoch.
    pub mtime: u64,
    /// Extended attributes as (name, value) pairs.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TarKind {
    File,
    Directory,
    Symlink(Vec<u8>),
    /// A hard link to an earlier entry.
    Link(Vec<u8>),
    Character {
        major: u32,
        minor: u32,
    },
    Block {
        major: u32,
        minor: u32,
    },
    Fifo,
}

impl TarEntry {
    /// Total length in bytes of the entry's path, link target and extended attributes.
    pub fn metadata_size(&self) -> usize {
        let target = match &self.kind {
            TarKind::Link(target) | TarKind::Symlink(target) => target.len(),
            TarKind::File
            | TarKind::Directory
            | TarKind::Character { .. }
            | TarKind::Block { .. }
            | TarKind::Fifo => 0,
        };
        self.path.len() + target + xattrs_size(&self.xattrs)
    }
}

fn xattrs_size(xattrs: &[(Vec<u8>, Vec<u8>)]) -> usize {
    xattrs.iter().map(|(name, value)| name.len() + value.len()).sum()
}
