//! Parallel gzip compression.
//!
//! The stream is split into independent chunks, as in `pigz -i`. The result is a single gzip member
//! that any reader accepts. The output does not depend on the number of CPUs.

use flate2::{Compress, Compression, Crc, FlushCompress};
use std::io::{self, Read, Write};

/// Size of each independently compressed chunk.
const PIECE: usize = 1 << 20;
/// Gzip header: deflate, no file name, no mtime, unknown operating system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty final deflate block, needed because no chunk ends with a final block.
const LAST: [u8; 2] = [3, 0];

/// Compresses `source` into `sink`, working on `threads` chunks at a time.
pub fn pack(mut source: impl Read, mut sink: impl Write, threads: usize) -> io::Result<()> {
    sink.write_all(&HEADER)?;
    let mut sum = Crc::new();
    loop {
        let mut pieces = Vec::new();
        for _ in 0..threads.max(1) {
            let mut piece = Vec::with_capacity(PIECE);
            source.by_ref().take(PIECE as u64).read_to_end(&mut piece)?;
            if piece.is_empty() {
                break;
            }
            pieces.push(piece);
        }
        if pieces.is_empty() {
            sink.write_all(&LAST)?;
            sink.write_all(&sum.sum().to_le_bytes())?;
            return sink.write_all(&sum.amount().to_le_bytes());
        }
        let packed: Vec<io::Result<(Vec<u8>, Crc)>> = std::thread::scope(|scope| {
            let begun: Vec<_> =
                pieces.iter().map(|piece| scope.spawn(move || pack_piece(piece))).collect();
            let wait = |thread: std::thread::ScopedJoinHandle<_>| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(io::Error::other("a compression thread panicked")))
            };
            begun.into_iter().map(wait).collect()
        });
        for packed in packed {
            let (bytes, part) = packed?;
            sum.combine(&part);
            sink.write_all(&bytes)?;
        }
    }
}

fn pack_piece(piece: &[u8]) -> io::Result<(Vec<u8>, Crc)> {
    let mut sum = Crc::new();
    sum.update(piece);
    // Incompressible data grows by a few bytes per block of up to 64 KiB.
    let mut packed = Vec::with_capacity(piece.len() + piece.len() / 512 + 1024);
    let mut compress = Compress::new(Compression::default(), false);
    compress.compress_vec(piece, &mut packed, FlushCompress::Sync)?;
    if compress.total_in() < piece.len() as u64 || packed.len() == packed.capacity() {
        return Err(io::Error::other("a compressed chunk overflowed its buffer"));
    }
    Ok((packed, sum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::read::GzDecoder;

    #[test]
    fn what_is_packed_comes_back_and_is_the_same_on_any_machine() {
        let noise = (0..3_000_000_u64).map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as u8);
        let noise: Vec<u8> = noise.collect();
        for data in [Vec::new(), b"few".to_vec(), b"again ".repeat(700_000), noise] {
            let packed = [1, 3].map(|threads| {
                let mut packed = Vec::new();
                pack(data.as_slice(), &mut packed, threads).unwrap();
                packed
            });
            assert!(packed[0] == packed[1]);
            let mut back = Vec::new();
            GzDecoder::new(packed[0].as_slice()).read_to_end(&mut back).unwrap();
            assert!(back == data);
        }
    }
}
