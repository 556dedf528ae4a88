//! What a tar says of one of its entries, whichever headers said it.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TarEntry {
    pub path: Vec<u8>,
    pub kind: TarKind,
    /// Bytes of data that follow, holes included; zero for all but files.
    pub size: u64,
    /// Where they start in the stream.
    pub offset: u64,
    /// Permission bits with set-id and sticky bits.
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// Seconds since 1970.
    pub mtime: u64,
    /// Names and values.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TarKind {
    File,
    Directory,
    Symlink(Vec<u8>),
    /// Another name of a file that came before.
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
    /// Bytes of its name, link and attributes.
    pub fn words(&self) -> usize {
        let target = match &self.kind {
            TarKind::Link(target) | TarKind::Symlink(target) => target.len(),
            TarKind::File
            | TarKind::Directory
            | TarKind::Character { .. }
            | TarKind::Block { .. }
            | TarKind::Fifo => 0,
        };
        self.path.len() + target + attributes(&self.xattrs)
    }
}

fn attributes(of: &[(Vec<u8>, Vec<u8>)]) -> usize {
    of.iter().map(|(name, value)| name.len() + value.len()).sum()
}
