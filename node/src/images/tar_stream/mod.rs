//! Reads a tar stream entry by entry: ustar, GNU long names and sparse files, PAX records with binary
//! values.
//!
//! Promises: a damaged or cut stream is an error, never a shorter one; names and attributes are the
//! bytes that stand there; memory is bounded whatever headers claim; a file with holes reads as one
//! with zeros. Does not: heed global headers, as Docker does not; look at names (absolute paths and `..`
//! are for whoever lays files out). Headers are parsed with the `tar` crate; its iterator is not used
//! because it cuts attribute values at line ends, which file capabilities contain.

mod entry;
mod holes;

pub use entry::{TarEntry, TarKind};

use super::sparse::{Next, Records, Sparse};
use entry::attributes;
use std::io::{self, Read};
use tar::{EntryType, Header};

const BLOCK: u64 = 512;
/// Bound of one extension header in bytes: long names and attributes.
const EXTENSION_MAX: u64 = 1 << 20;
/// Bytes that name, link and attributes of one entry may take together.
const WORDS_MAX: usize = 64 << 10;
/// Bound of a map of holes, in numbers; each part has two.
const MAP_MAX: usize = 1 << 20;

/// Why a stream is not a tar that can be read.
#[derive(Debug, thiserror::Error)]
pub enum TarError {
    #[error("tar is cut off after {0} bytes")]
    Truncated(u64),
    #[error("tar is damaged: header at byte {0} has a wrong checksum")]
    Checksum(u64),
    #[error("tar is damaged: {what} of the header at byte {offset} cannot be read")]
    Field { what: &'static str, offset: u64 },
    #[error("the entry at byte {0} of the tar has more than 64 KiB of names and attributes")]
    Words(u64),
    #[error("tar holds `{path}` in a form that is not supported: {form}")]
    Unsupported { path: String, form: String },
    #[error("cannot read the tar")]
    Io(#[source] io::Error),
}

/// What extension headers say about the entry after them.
#[derive(Default)]
struct Extension {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    uid: Option<u64>,
    gid: Option<u64>,
    mtime: Option<u64>,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    sparse: Records,
}

pub struct TarStream<R> {
    source: R,
    position: u64,
    /// Of the current entry: data not yet read, then padding.
    data_left: u64,
    padding: u64,
    /// Of one with holes.
    sparse: Option<Sparse>,
}

impl<R: Read> TarStream<R> {
    pub fn new(source: R) -> Self {
        Self { source, position: 0, data_left: 0, padding: 0, sparse: None }
    }

    /// The next entry; its data is then read from `self`. `None` at the end of the archive.
    pub fn next_entry(&mut self) -> Result<Option<TarEntry>, TarError> {
        let mut extension = Extension::default();
        loop {
            let Some(header) = self.next_header()? else {
                return Ok(None);
            };
            let kind = header.entry_type();
            if kind.is_gnu_longname() {
                extension.path = Some(until_nul(&self.extension_data()?));
            } else if kind.is_gnu_longlink() {
                extension.link = Some(until_nul(&self.extension_data()?));
            } else if kind.is_pax_local_extensions() {
                let data = self.extension_data()?;
                read_pax(&data, &mut extension).ok_or_else(|| self.field("extension"))?;
            } else if !kind.is_pax_global_extensions() {
                return self.entry(&header, extension).map(Some);
            }
            // Before the next one: there may be any number of them.
            let names = [&extension.path, &extension.link].into_iter().flatten().map(Vec::len);
            if names.sum::<usize>() + attributes(&extension.xattrs) > WORDS_MAX {
                return Err(TarError::Words(self.position));
            }
            if extension.sparse.length() > MAP_MAX {
                return Err(self.field("map of holes"));
            }
        }
    }

    /// Reads to the end of the stream, past what the archive needs.
    pub fn drain(mut self) -> Result<R, TarError> {
        self.skip_entry()?;
        io::copy(&mut self.source, &mut io::sink()).map_err(TarError::Io)?;
        Ok(self.source)
    }

    fn next_header(&mut self) -> Result<Option<Header>, TarError> {
        self.skip_entry()?;
        let mut header = Header::new_old();
        let block = header.as_mut_bytes();
        let mut filled = 0;
        while filled < block.len() {
            let count = read_some(&mut self.source, &mut block[filled..])?;
            if count == 0 {
                break;
            }
            filled += count;
        }
        // Some writers leave the end marks away; a stream that ends between entries is whole.
        if filled == 0 || (filled == block.len() && block.iter().all(|byte| *byte == 0)) {
            return Ok(None);
        }
        self.position += filled as u64;
        if filled < block.len() {
            return Err(TarError::Truncated(self.position));
        }
        let old = header.as_old();
        if number(&old.cksum) != Some(u64::from(checksum(header.as_bytes()))) {
            return Err(TarError::Checksum(self.position - BLOCK));
        }
        let size = number(&old.size).ok_or_else(|| self.field("size"))?;
        self.expect_data(size);
        Ok(Some(header))
    }

    fn expect_data(&mut self, size: u64) {
        self.data_left = size;
        self.padding = (BLOCK - size % BLOCK) % BLOCK;
    }

    fn entry(&mut self, header: &Header, extension: Extension) -> Result<TarEntry, TarError> {
        let holes = extension.sparse;
        let path = holes.name.clone().or(extension.path);
        let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let link = extension
            .link
            .or_else(|| header.link_name_bytes().map(|bytes| bytes.into_owned()))
            .unwrap_or_default();
        let unsupported = |form: String| TarError::Unsupported {
            path: String::from_utf8_lossy(&path).into_owned(),
            form,
        };
        let device = || -> Option<(u32, u32)> {
            // Both ustar and GNU headers have the numbers here.
            let bytes = header.as_bytes();
            let part = |from: usize| u32::try_from(number(&bytes[from..from + 8])?).ok();
            Some((part(329)?, part(337)?))
        };
        // Numbers of types as POSIX and its predecessors have them.
        let kind = match header.entry_type().as_byte() {
            // Before ustar, a directory was a file whose name ends in a slash.
            b'0' | 0 if path.ends_with(b"/") => TarKind::Directory,
            b'0' | 0 | b'7' | b'S' => TarKind::File,
            b'1' => TarKind::Link(link),
            b'2' => TarKind::Symlink(link),
            b'3' => {
                let (major, minor) = device().ok_or_else(|| self.field("device number"))?;
                TarKind::Character { major, minor }
            }
            b'4' => {
                let (major, minor) = device().ok_or_else(|| self.field("device number"))?;
                TarKind::Block { major, minor }
            }
            b'5' => TarKind::Directory,
            b'6' => TarKind::Fifo,
            other => return Err(unsupported(format!("type {:?}", char::from(other)))),
        };
        let size = if kind == TarKind::File { extension.size.unwrap_or(self.data_left) } else { 0 };
        self.expect_data(size);
        self.sparse = None;
        if header.entry_type() == EntryType::GNUSparse {
            self.old_map(header)?;
        } else if holes.any && kind == TarKind::File {
            self.pax_map(&holes)?;
        }
        let size = self.sparse.as_ref().map_or(size, |sparse| sparse.size);
        let old = header.as_old();
        let read = |said: Option<u64>, field: &[u8], what| {
            said.or_else(|| number(field)).ok_or_else(|| self.field(what))
        };
        Ok(TarEntry {
            size,
            offset: self.position,
            mode: read(None, &old.mode, "mode")? as u32 & 0o7777,
            uid: read(extension.uid, &old.uid, "user")?,
            gid: read(extension.gid, &old.gid, "group")?,
            // Times before 1970 and beyond reason do not stop an image from running.
            mtime: extension.mtime.or_else(|| number(&old.mtime)).unwrap_or(0),
            xattrs: extension.xattrs,
            path,
            kind,
        })
    }

    fn extension_data(&mut self) -> Result<Vec<u8>, TarError> {
        if self.data_left > EXTENSION_MAX {
            return Err(self.field("extension's length"));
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
        let left = self.data_left + self.padding;
        let skipped =
            io::copy(&mut (&mut self.source).take(left), &mut io::sink()).map_err(TarError::Io)?;
        self.position += skipped;
        (self.data_left, self.padding, self.sparse) = (0, 0, None);
        if skipped < left {
            return Err(TarError::Truncated(self.position));
        }
        Ok(())
    }

    fn field(&self, what: &'static str) -> TarError {
        TarError::Field { what, offset: self.position.saturating_sub(BLOCK) }
    }
}

impl<R: Read> Read for TarStream<R> {
    /// The current entry's data.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let fit = |count: u64| usize::try_from(count).unwrap_or(usize::MAX).min(buffer.len());
        let most = match self.sparse.as_ref().map(Sparse::next) {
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
        let count = self.source.read(&mut buffer[..most])?;
        if count == 0 && most > 0 {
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

/// Sum of all bytes, those of the checksum itself counted as spaces.
fn checksum(block: &[u8; 512]) -> u32 {
    let plain: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    let field: u32 = block[148..156].iter().map(|byte| u32::from(*byte)).sum();
    plain - field + 8 * 32
}

/// A field of a header: octal digits, or base 256 behind a set first bit; nothing at all is zero.
fn number(field: &[u8]) -> Option<u64> {
    if field.first().is_some_and(|byte| *byte == 0x80) {
        let (high, low) = field.split_at(field.len().saturating_sub(8));
        let small = high.iter().skip(1).all(|byte| *byte == 0);
        // In a field of eight bytes the mark itself is the topmost.
        let fold = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
        return small.then(|| low.iter().fold(0, fold) & !(0x80 << 56));
    }
    let text = std::str::from_utf8(field).ok()?;
    let digits = text.trim_matches(['\0', ' ']);
    let digits = digits.split(['\0', ' ']).next().unwrap_or_default();
    if digits.is_empty() { Some(0) } else { u64::from_str_radix(digits, 8).ok() }
}

fn until_nul(bytes: &[u8]) -> Vec<u8> {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default().to_vec()
}

/// Records of the form `length key=value\n`, where the length counts all of it; `None` if they are
/// not.
fn read_pax(mut data: &[u8], extension: &mut Extension) -> Option<()> {
    while !data.is_empty() {
        let space = data.iter().position(|byte| *byte == b' ')?;
        let length: usize = std::str::from_utf8(&data[..space]).ok()?.parse().ok()?;
        if length <= space + 1 || length > data.len() || data[length - 1] != b'\n' {
            return None;
        }
        let record = &data[space + 1..length - 1];
        data = &data[length..];
        let equals = record.iter().position(|byte| *byte == b'=')?;
        let (key, value) = (&record[..equals], &record[equals + 1..]);
        let text = || std::str::from_utf8(value).ok();
        match key {
            b"path" => extension.path = Some(value.to_vec()),
            b"linkpath" => extension.link = Some(value.to_vec()),
            b"size" => extension.size = Some(text()?.parse().ok()?),
            b"uid" => extension.uid = Some(text()?.parse().ok()?),
            b"gid" => extension.gid = Some(text()?.parse().ok()?),
            b"mtime" => extension.mtime = text()?.split('.').next()?.parse().ok(),
            _ => {
                if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                    extension.xattrs.push((name.to_vec(), value.to_vec()));
                } else if let Some(key) = key.strip_prefix(b"GNU.sparse.") {
                    extension.sparse.take(key, value)?;
                }
            }
        }
    }
    Some(())
}

#[cfg(test)]
mod tests;
