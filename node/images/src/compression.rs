//! Detects the compression of archives and layers from their first bytes, and decompresses them:
//! none, gzip, bzip2, xz or zstd.
//!
//! Decompression uses bounded memory, whatever the stream requests.

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, Read};

const BUFFER: usize = 256 << 10;
/// Magic number of a zstd skippable frame. The low four bits may vary.
const ZSTD_SKIPPABLE_MAGIC: u32 = 0x184d_2a50;
/// Memory limit for the xz decoder, enough for the dictionary of `xz -9` plus overhead.
const XZ_MEMORY_KIB: u32 = 96 << 10;

/// Magic bytes at the start of each compressed format.
const MAGICS: [(CompressionFormat, &[u8]); 4] = [
    (CompressionFormat::Gzip, &[0x1f, 0x8b]),
    (CompressionFormat::Zstd, &[0x28, 0xb5, 0x2f, 0xfd]),
    (CompressionFormat::Xz, &[0xfd, b'7', b'z']),
    (CompressionFormat::Bzip2, b"BZh"),
];

/// A compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CompressionFormat {
    Plain,
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

impl CompressionFormat {
    /// Detects the format from the first bytes of the data.
    pub fn of(start: &[u8]) -> CompressionFormat {
        if start
            .first_chunk()
            .is_some_and(|magic| u32::from_le_bytes(*magic) & !0xf == ZSTD_SKIPPABLE_MAGIC)
        {
            return CompressionFormat::Zstd;
        }
        let found = MAGICS.iter().find(|(_, magic)| start.starts_with(magic));
        found.map_or(CompressionFormat::Plain, |(format, _)| *format)
    }

    pub const fn name(self) -> &'static str {
        match self {
            CompressionFormat::Plain => "plain",
            CompressionFormat::Gzip => "gzip",
            CompressionFormat::Zstd => "zstd",
            CompressionFormat::Xz => "xz",
            CompressionFormat::Bzip2 => "bzip2",
        }
    }

    pub fn unpack<'s>(self, source: impl Read + Send + 's) -> Box<dyn Read + Send + 's> {
        let source = BufReader::with_capacity(BUFFER, source);
        match self {
            CompressionFormat::Plain => Box::new(source),
            CompressionFormat::Gzip => {
                Box::new(Streams::new(source, GzDecoder::new, GzDecoder::into_inner))
            }
            CompressionFormat::Zstd => Box::new(Zstd::Between(source)),
            CompressionFormat::Xz => {
                let reader = XzReader::new_mem_limit(source, true, XZ_MEMORY_KIB);
                // The xz reader treats a read into an empty buffer as the end of a block.
                // `BufReader` shields it from such reads.
                Box::new(BufReader::with_capacity(BUFFER, reader))
            }
            CompressionFormat::Bzip2 => {
                Box::new(Streams::new(source, BzDecoder::new, BzDecoder::into_inner))
            }
        }
    }
}

/// Decompresses all concatenated gzip or bzip2 streams of a file.
struct Streams<R, D> {
    /// Decoder of the current compressed stream. `None` after the last stream.
    decoder: Option<D>,
    open: fn(R) -> D,
    close: fn(D) -> R,
}

impl<R, D> Streams<R, D> {
    fn new(source: R, open: fn(R) -> D, close: fn(D) -> R) -> Self {
        Streams { decoder: Some(open(source)), open, close }
    }
}

impl<R: BufRead, D: Read> Read for Streams<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = self.decoder.as_mut().filter(|_| !buffer.is_empty()) {
            let count = decoder.read(buffer)?;
            if count > 0 {
                return Ok(count);
            }
            if let Some(mut source) = self.decoder.take().map(self.close)
                && has_more(&mut source)?
            {
                self.decoder = Some((self.open)(source));
            }
        }
        Ok(0)
    }
}

/// Whether more data follows, after skipping the zeros with which bsdtar and tape tools pad their
/// output to whole blocks.
fn has_more(source: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let buffered = source.fill_buf()?;
        let zeros = buffered.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            return Ok(!buffered.is_empty());
        }
        source.consume(zeros);
    }
}

/// Decompresses all concatenated zstd frames of a file.
enum Zstd<R: Read> {
    Between(R),
    Within(Box<StreamingDecoder<Frame<R>, FrameDecoder>>),
    /// End of input, or an error occurred.
    Over,
}

/// A frame's input: the four magic bytes that were already read, followed by the source.
type Frame<R> = io::Chain<io::Cursor<[u8; 4]>, R>;

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        loop {
            match std::mem::replace(self, Zstd::Over) {
                Zstd::Over => return Ok(0),
                Zstd::Between(source) => *self = next_frame(source)?,
                Zstd::Within(mut frame) => match frame.read(buffer)? {
                    0 => *self = Zstd::Between(frame.into_inner().into_inner().1),
                    count => {
                        *self = Zstd::Within(frame);
                        return Ok(count);
                    }
                },
            }
        }
    }
}

/// Reads the start of the next frame, if any, and returns the new decoder state.
fn next_frame<R: BufRead>(mut source: R) -> io::Result<Zstd<R>> {
    if !has_more(&mut source)? {
        return Ok(Zstd::Over);
    }
    let mut start = [0; 4];
    source.read_exact(&mut start)?;
    if u32::from_le_bytes(start) & !0xf == ZSTD_SKIPPABLE_MAGIC {
        // A skippable frame holds data for other programs.
        let mut length = [0; 4];
        source.read_exact(&mut length)?;
        let length = u64::from(u32::from_le_bytes(length));
        io::copy(&mut (&mut source).take(length), &mut io::sink())?;
        return Ok(Zstd::Between(source));
    }
    let damaged = |error| io::Error::new(io::ErrorKind::InvalidData, format!("zstd: {error}"));
    let frame = StreamingDecoder::new(io::Cursor::new(start).chain(source)).map_err(damaged)?;
    Ok(Zstd::Within(Box::new(frame)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    /// The text `one two`, compressed by `xz` and, below, by `bzip2`.
    const XZ: &str = "fd377a585a000004e6d6b4460200210116000000742fe5a30100066f6e652074776f\
                      0000383264958b58237c00011f07162eb8731fb6f37d010000000004595a";
    const BZIP2: &str = "425a6839314159265359818432890000019180400002018480200021800c013835\
                         dc5dc914e142420610ca24";
    /// Like `XZ`, but with a header that demands 3 GiB to decompress.
    const GREEDY_XZ: &str = "fd377a585a000004e6d6b4460200210127000000b0b072eb0100066f6e652074776f\
                             0000383264958b58237c00011f07162eb8731fb6f37d010000000004595a";

    /// Decompresses with a zero-length read in the middle, as the tar reader does at the end of an
    /// entry.
    fn unpack(compressed: &[u8]) -> io::Result<String> {
        let mut reader = CompressionFormat::of(compressed).unpack(compressed);
        let mut first = [0; 3];
        reader.read_exact(&mut first)?;
        assert_eq!(reader.read(&mut [])?, 0);
        let mut text = String::from_utf8_lossy(&first).into_owned();
        reader.read_to_string(&mut text)?;
        Ok(text)
    }

    #[test]
    fn concatenated_xz_and_bzip2_streams_are_decompressed() {
        for compressed in [XZ, BZIP2] {
            let compressed = hex::decode(compressed).unwrap();
            assert_eq!(unpack(&compressed.repeat(2)).unwrap(), "one twoone two");
            assert!(unpack(&compressed[..compressed.len() - 2]).is_err());
        }
        let greedy = unpack(&hex::decode(GREEDY_XZ).unwrap()).unwrap_err();
        assert_eq!(greedy.kind(), io::ErrorKind::OutOfMemory);
    }

    #[test]
    fn only_zero_padding_may_follow_last_stream() {
        let zstd = compress_to_vec(&b"one two"[..], CompressionLevel::Fastest);
        let gzip = crate::testing::gzip(b"one two");
        for compressed in [gzip, zstd, hex::decode(BZIP2).unwrap(), hex::decode(XZ).unwrap()] {
            let padded = [&compressed[..], &compressed, &[0; 1000]].concat();
            assert_eq!(unpack(&padded).unwrap(), "one twoone two");
            assert!(unpack(&[&padded[..], b"not compressed at all"].concat()).is_err());
        }
    }

    #[test]
    fn zstd_may_begin_with_a_skippable_frame() {
        let frame = compress_to_vec(&b"one two"[..], CompressionLevel::Fastest);
        let whole = [&ZSTD_SKIPPABLE_MAGIC.to_le_bytes()[..], &[1, 0, 0, 0, 9], &frame].concat();
        assert_eq!(unpack(&whole).unwrap(), "one two");
    }

    #[test]
    fn zstd_reads_all_frames_and_ignores_skippable_frames() {
        let pack = |text: &str| compress_to_vec(text.as_bytes(), CompressionLevel::Fastest);
        let skipped = [&0x184d_2a53_u32.to_le_bytes()[..], &[3, 0, 0, 0], b"xyz"].concat();
        let whole = [pack("one "), skipped, pack("two")].concat();
        let mut text = String::new();
        Zstd::Between(whole.as_slice()).read_to_string(&mut text).unwrap();
        assert_eq!(text, "one two");
        let cut = &whole[..whole.len() - 2];
        assert!(Zstd::Between(cut).read_to_string(&mut text).is_err());
    }
}
