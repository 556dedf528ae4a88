//! Compressed archives from clients. gzip is decompressed while streaming, and other formats are
//! refused.

use crate::OperationError;
use flate2::write::MultiGzDecoder;
use std::io::Write as _;

/// Number of compressed bytes to decode at once. The output is at most about 1,000 times as large.
const CHUNK_SIZE: usize = 4 << 10;
const GZIP: &[u8] = b"\x1f\x8b\x08";
/// Magic numbers of xz and zstd. A tar archive begins with a file name, which is not expected to
/// match these.
const UNSUPPORTED_MAGIC: [&[u8]; 2] = [b"\xfd7zXZ\0", b"\x28\xb5\x2f\xfd"];

/// Detects gzip from the first bytes of an archive. Fails for unsupported compression formats.
pub fn is_gzip(start: &[u8]) -> Result<bool, OperationError> {
    let is_bzip2 = matches!(start, [b'B', b'Z', b'h', b'1'..=b'9', ..]);
    if is_bzip2 || UNSUPPORTED_MAGIC.iter().any(|magic| start.starts_with(magic)) {
        return Err(OperationError::bad(
            "archives compressed with bzip2, xz or zstd are not supported; send a plain or \
             gzip-compressed tar archive",
        ));
    }
    Ok(start.starts_with(GZIP))
}

/// The compression of an archive, detected from its first bytes.
#[derive(Default)]
pub enum ArchiveCompression {
    #[default]
    Unknown,
    Plain,
    Gzip(Box<MultiGzDecoder<Vec<u8>>>),
}

impl ArchiveCompression {
    /// Decompresses the next chunk of input into chunks of the tar archive. Only the first chunk
    /// determines the format, since a later chunk may begin with a compressed file inside the
    /// archive.
    pub fn unpack(&mut self, data: &[u8]) -> Result<Vec<Vec<u8>>, OperationError> {
        if data.is_empty() {
            return Ok(Vec::new());
        }
        if matches!(self, ArchiveCompression::Unknown) {
            *self = match is_gzip(data)? {
                true => ArchiveCompression::Gzip(Box::new(MultiGzDecoder::new(Vec::new()))),
                false => ArchiveCompression::Plain,
            };
        }
        let ArchiveCompression::Gzip(decoder) = self else { return Ok(vec![data.to_vec()]) };
        let mut chunks = Vec::new();
        for part in data.chunks(CHUNK_SIZE) {
            decoder.write_all(part).map_err(|error| broken(&error))?;
            chunks.push(std::mem::take(decoder.get_mut()));
        }
        chunks.retain(|chunk| !chunk.is_empty());
        Ok(chunks)
    }

    /// Returns the remaining decompressed bytes. Fails if the gzip stream is truncated.
    pub fn finish(self) -> Result<Vec<u8>, OperationError> {
        match self {
            ArchiveCompression::Gzip(decoder) => decoder.finish().map_err(|error| broken(&error)),
            ArchiveCompression::Unknown | ArchiveCompression::Plain => Ok(Vec::new()),
        }
    }
}

fn broken(error: &std::io::Error) -> OperationError {
    OperationError::bad(format!("the compressed archive is corrupt: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(chunks: &[&[u8]]) -> Result<Vec<u8>, String> {
        let mut compression = ArchiveCompression::default();
        let mut out = Vec::new();
        for chunk in chunks {
            out.extend(compression.unpack(chunk).map_err(|error| error.message)?.concat());
        }
        out.extend(compression.finish().map_err(|error| error.message)?);
        Ok(out)
    }

    #[test]
    fn gzip_is_decompressed_across_chunk_boundaries() {
        let text: Vec<u8> = (0..100_000).map(|n| (n % 251) as u8).collect();
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&text).unwrap();
        let compressed = encoder.finish().unwrap();
        let chunks: Vec<&[u8]> = compressed.chunks(777).collect();
        assert!(check(&chunks).unwrap() == text);
        assert!(check(&chunks[..chunks.len() / 2]).unwrap_err().contains("corrupt"));
    }

    #[test]
    fn plain_archive_passes_through_and_bzip2_is_refused() {
        assert_eq!(check(&[b"name", b"\x1f\x8b\x08"]).unwrap(), b"name\x1f\x8b\x08");
        assert!(check(&[b"BZh9..."]).unwrap_err().contains("gzip"));
        assert_eq!(check(&[]).unwrap(), b"");
    }
}
