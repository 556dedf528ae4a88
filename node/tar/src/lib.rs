//! A streaming tar reader that behaves like Go's `archive/tar`. It reads v7, ustar, star, GNU long
//! names and sparse files, and PAX records with binary values.
//!
//! Guarantees:
//! - A stream that is damaged, or truncated within a header or data, is an error.
//! - Names and attributes are returned byte for byte.
//! - Memory use is bounded, whatever the headers claim.
//! - Holes in a sparse file read as zeros.
//!
//! Global headers are ignored, as in Docker. Names are not checked: the caller that extracts files
//! must handle absolute paths and `..`.
//!
//! The `tar` crate is not used for two reasons. It cuts attribute values at newlines, which file
//! capabilities contain, and it rejects headers that Docker accepts.

mod compat;
mod entry;
mod header;
mod holes;
mod pax;
mod sparse;
mod writer;

pub use entry::{TarEntry, TarKind};
pub use writer::{TarWriter, entry};

use header::{DEVICE_MAJOR, DEVICE_MINOR, GID, Header, MODE, MTIME, SIZE, UID, until_nul};
use pax::Pax;
use sparse::{Next, Sparse};
use std::io::{self, Read};

const BLOCK: u64 = 512;
/// Maximum size of one extension header (long names and attributes) in bytes, as in Go.
const EXTENSION_MAX: u64 = 1 << 20;
/// Maximum size of an extended attribute's value in bytes, as in Linux.
const ATTRIBUTE_MAX: usize = 64 << 10;
/// Maximum number of integers in a sparse file's map of data regions. Each region has two: offset
/// and length.
const MAP_MAX: usize = 1 << 20;

/// An error from reading a tar stream.
#[derive(Debug, thiserror::Error)]
pub enum TarError {
    #[error("tar is truncated after {0} bytes")]
    Truncated(u64),
    #[error("tar is damaged: header at byte {0} has a wrong checksum")]
    Checksum(u64),
    #[error("tar is damaged: {what} of the header at byte {offset} cannot be read")]
    Field { what: &'static str, offset: u64 },
    #[error("the entry at byte {0} of the tar has an extended attribute of more than 64 KiB")]
    Attribute(u64),
    #[error("tar entry `{path}` has an unsupported format: {form}")]
    Unsupported { path: String, form: String },
    #[error("cannot read the tar")]
    Io(#[source] io::Error),
}

/// The extension headers (GNU long name, GNU long link and PAX) that apply to the next entry. If
/// one of these occurs twice, the later header is used.
#[derive(Default)]
struct Extension {
    long_name: Option<Vec<u8>>,
    long_link: Option<Vec<u8>>,
    pax: Pax,
}

pub struct TarStream<R> {
    source: R,
    position: u64,
    /// Unread data bytes of the current entry. `padding` more bytes follow them.
    data_left: u64,
    padding: u64,
    /// Set if the current entry is a sparse file.
    sparse: Option<Sparse>,
    mtime_nanos: u32,
}

impl<R: Read> TarStream<R> {
    pub fn new(source: R) -> Self {
        Self { source, position: 0, data_left: 0, padding: 0, sparse: None, mtime_nanos: 0 }
    }

    /// Returns the next entry, whose data can then be read from `self`. Returns `None` at the end
    /// of the archive.
    pub fn next_entry(&mut self) -> Result<Option<TarEntry>, TarError> {
        let mut extension = Extension::default();
        loop {
            let Some(header) = self.next_header()? else {
                return Ok(None);
            };
            match header.type_flag() {
                b'L' => extension.long_name = self.long_name(&header)?,
                b'K' => extension.long_link = self.long_name(&header)?,
                b'x' => {
                    let pax = Pax::parse(&self.extension_data(&header)?);
                    extension.pax = pax.ok_or_else(|| self.field_error("extension"))?;
                }
                // Go treats a PAX global header as an entry, so preceding extension headers apply
                // to it and not to the next file. Discard them too.
                b'g' => {
                    self.expect_data(self.size(&header)?);
                    extension = Extension::default();
                }
                _ => return self.entry(&header, extension).map(Some),
            }
        }
    }

    /// Returns the nanoseconds of the current entry's modification time, from its PAX header.
    pub fn mtime_nanos(&self) -> u32 {
        self.mtime_nanos
    }

    /// Discards the rest of the stream, including any bytes after the end of the archive.
    pub fn drain(mut self) -> Result<R, TarError> {
        self.skip_entry()?;
        io::copy(&mut self.source, &mut io::sink()).map_err(TarError::Io)?;
        Ok(self.source)
    }

    fn next_header(&mut self) -> Result<Option<Header>, TarError> {
        self.skip_entry()?;
        let mut block = [0; BLOCK as usize];
        let mut filled = 0;
        while filled < block.len() {
            let count = read_some(&mut self.source, &mut block[filled..])?;
            if count == 0 {
                break;
            }
            filled += count;
        }
        // Some writers omit the end-of-archive blocks, so a stream that ends between entries is
        // complete.
        if filled == 0 || (filled == block.len() && block.iter().all(|byte| *byte == 0)) {
            return Ok(None);
        }
        self.position += filled as u64;
        if filled < block.len() {
            return Err(TarError::Truncated(self.position));
        }
        let header = Header(block);
        if !header.has_valid_checksum() {
            return Err(TarError::Checksum(self.position - BLOCK));
        }
        Ok(Some(header))
    }

    fn size(&self, header: &Header) -> Result<u64, TarError> {
        let size = header.number(SIZE).and_then(|size| u64::try_from(size).ok());
        size.ok_or_else(|| self.field_error("size"))
    }

    fn expect_data(&mut self, size: u64) {
        self.data_left = size;
        self.padding = (BLOCK - size % BLOCK) % BLOCK;
    }

    fn entry(&mut self, header: &Header, extension: Extension) -> Result<TarEntry, TarError> {
        let Extension { long_name, long_link, pax } = extension;
        let is_sparse = pax.sparse.map_location().is_some();
        let sparse_name = pax.sparse.name.clone().filter(|_| is_sparse);
        let path = sparse_name.or(long_name).or(pax.path).unwrap_or_else(|| header.path());
        let link = long_link.or(pax.link).unwrap_or_else(|| header.link());
        // Only regular files have data. The size field of other entries is ignored.
        let size = pax.size.map_or_else(|| self.size(header), Ok);
        let kind = self.kind(header, &path, link, matches!(size, Ok(0)))?;
        let size = if kind == TarKind::File { size? } else { 0 };
        let read = |pax_value: Option<i64>, field, what| {
            pax_value.or_else(|| header.number(field)).ok_or_else(|| self.field_error(what))
        };
        let mode = read(None, MODE, "mode")? as u32 & 0o7777;
        let (uid, gid) = (owner(read(pax.uid, UID, "user")?), owner(read(pax.gid, GID, "group")?));
        // A negative or unreadable mtime becomes 0, so that it does not stop an image from running.
        let mtime = pax.mtime.or_else(|| header.number(MTIME)).unwrap_or(0).max(0).unsigned_abs();
        self.mtime_nanos = pax.mtime_nanos;
        let xattrs: Vec<_> = pax.xattrs.into_iter().collect();
        if xattrs.iter().any(|(name, value)| (name.len() + 1).max(value.len()) > ATTRIBUTE_MAX) {
            return Err(TarError::Attribute(self.position - BLOCK));
        }
        self.expect_data(size);
        if header.type_flag() == b'S' {
            self.old_map(header)?;
        } else if is_sparse && kind == TarKind::File {
            self.pax_map(&pax.sparse)?;
        }
        let size = self.sparse.as_ref().map_or(size, |sparse| sparse.size);
        Ok(TarEntry { path, kind, size, offset: self.position, mode, uid, gid, mtime, xattrs })
    }

    fn kind(
        &self,
        header: &Header,
        path: &[u8],
        link: Vec<u8>,
        is_empty: bool,
    ) -> Result<TarKind, TarError> {
        let device = |field| {
            let number = header.number(field).ok_or_else(|| self.field_error("device number"));
            number.map(|number| number as u32)
        };
        // Type flags as defined by POSIX and older tar formats.
        Ok(match header.type_flag() {
            // Before ustar, a directory was a file whose name ends in a slash.
            0 if path.ends_with(b"/") => TarKind::Directory,
            b'0' if path.ends_with(b"/") && is_empty => TarKind::Directory,
            b'0' | 0 | b'7' | b'S' => TarKind::File,
            b'1' => TarKind::Link(link),
            b'2' => TarKind::Symlink(link),
            b'3' => {
                TarKind::Character { major: device(DEVICE_MAJOR)?, minor: device(DEVICE_MINOR)? }
            }
            b'4' => TarKind::Block { major: device(DEVICE_MAJOR)?, minor: device(DEVICE_MINOR)? },
            b'5' => TarKind::Directory,
            b'6' => TarKind::Fifo,
            other => {
                let path = String::from_utf8_lossy(path).chars().take(200).collect();
                let form = format!("type {:?}", char::from(other));
                return Err(TarError::Unsupported { path, form });
            }
        })
    }

    /// Reads a GNU long name. Returns `None` if the name is empty.
    fn long_name(&mut self, header: &Header) -> Result<Option<Vec<u8>>, TarError> {
        let name = until_nul(&self.extension_data(header)?).to_vec();
        Ok(Some(name).filter(|name| !name.is_empty()))
    }

    fn extension_data(&mut self, header: &Header) -> Result<Vec<u8>, TarError> {
        self.expect_data(self.size(header)?);
        if self.data_left > EXTENSION_MAX {
            return Err(self.field_error("extension's length"));
        }
        let length = self.data_left;
        let mut data = Vec::new();
        self.take(length).read_to_end(&mut data).map_err(TarError::Io)?;
        if (data.len() as u64) < length {
            return Err(TarError::Truncated(self.position));
        }
        Ok(data)
    }

    fn skip_entry(&mut self) -> Result<(), TarError> {
        let (data, left) = (self.data_left, self.data_left.saturating_add(self.padding));
        let skipped =
            io::copy(&mut (&mut self.source).take(left), &mut io::sink()).map_err(TarError::Io)?;
        self.position += skipped;
        (self.data_left, self.padding, self.sparse) = (0, 0, None);
        // Missing padding is tolerated, because some writers end the stream directly after the last
        // file's data.
        if skipped < data {
            return Err(TarError::Truncated(self.position));
        }
        Ok(())
    }

    fn field_error(&self, what: &'static str) -> TarError {
        TarError::Field { what, offset: self.position.saturating_sub(BLOCK) }
    }
}

impl<R: Read> Read for TarStream<R> {
    /// Reads the current entry's data.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let fit = |count: u64| usize::try_from(count).unwrap_or(usize::MAX).min(buffer.len());
        let limit = match self.sparse.as_ref().map(Sparse::next) {
            None => fit(self.data_left),
            Some(Next::End) => return Ok(0),
            Some(Next::Data(count)) => fit(count),
            Some(Next::Hole(count)) => {
                let count = fit(count);
                buffer[..count].fill(0);
                self.sparse.iter_mut().for_each(|sparse| sparse.advance(count as u64));
                return Ok(count);
            }
        };
        let count = self.source.read(&mut buffer[..limit])?;
        if count == 0 && limit > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.data_left -= count as u64;
        self.position += count as u64;
        self.sparse.iter_mut().for_each(|sparse| sparse.advance(count as u64));
        Ok(count)
    }
}

fn read_some(source: &mut impl Read, buffer: &mut [u8]) -> Result<usize, TarError> {
    loop {
        match source.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => return other.map_err(TarError::Io),
        }
    }
}

/// Converts a user or group id as `lchown` does when Docker extracts a file: the kernel uses the
/// low 32 bits, and -1 leaves the file owned by root.
fn owner(id: i64) -> u64 {
    match id as u32 {
        u32::MAX => 0,
        id => id.into(),
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod variant_tests;
