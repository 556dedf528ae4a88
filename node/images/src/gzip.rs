//! Parallel gzip compression.
//!
//! The stream is split into independent chunks, as in `pigz -i`. The result is a single gzip member
//! that any reader accepts. The output does not depend on the number of CPUs.

use flate2::{Compress, Compression, Crc, FlushCompress};
use std::io::{self, Read, Write};

/// Size of each independently compressed chunk.
const CHUNK_SIZE: usize = 1 << 20;
/// Gzip header: deflate, no file name, no mtime, unknown operating system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty deflate block with the BFINAL bit set. It ends the stream, because no compressed chunk
/// sets that bit.
const FINAL_BLOCK: [u8; 2] = [3, 0];

/// Compresses `source` into `sink`, working on `threads` chunks at a time.
pub fn pack(mut source: impl Read, mut sink: impl Write, threads: usize) -> io::Result<()> {
    sink.write_all(&HEADER)?;
    let mut sum = Crc::new();
    loop {
        let mut chunks = Vec::new();
        for _ in 0..threads.max(1) {
            let mut chunk = Vec::with_capacity(CHUNK_SIZE);
            source.by_ref().take(CHUNK_SIZE as u64).read_to_end(&mut chunk)?;
            if chunk.is_empty() {
                break;
            }
            chunks.push(chunk);
        }
        if chunks.is_empty() {
            sink.write_all(&FINAL_BLOCK)?;
            sink.write_all(&sum.sum().to_le_bytes())?;
            return sink.write_all(&sum.amount().to_le_bytes());
        }
        let compressed: Vec<io::Result<(Vec<u8>, Crc)>> = std::thread::scope(|scope| {
            let workers: Vec<_> =
                chunks.iter().map(|chunk| scope.spawn(move || compress_chunk(chunk))).collect();
            let wait = |thread: std::thread::ScopedJoinHandle<_>| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(io::Error::other("a compression thread panicked")))
            };
            workers.into_iter().map(wait).collect()
        });
        for compressed in compressed {
            let (bytes, part) = compressed?;
            sum.combine(&part);
            sink.write_all(&bytes)?;
        }
    }
}

fn compress_chunk(chunk: &[u8]) -> io::Result<(Vec<u8>, Crc)> {
    let mut sum = Crc::new();
    sum.update(chunk);
    // Incompressible data grows by a few bytes per block of up to 64 KiB.
    let mut compressed = Vec::with_capacity(chunk.len() + chunk.len() / 512 + 1024);
    let mut compress = Compress::new(Compression::default(), false);
    compress.compress_vec(chunk, &mut compressed, FlushCompress::Sync)?;
    if compress.total_in() < chunk.len() as u64 || compressed.len() == compressed.capacity() {
        return Err(io::Error::other("a compressed chunk overflowed its buffer"));
    }
    Ok((compressed, sum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::read::GzDecoder;

    #[test]
    fn output_round_trips_and_is_independent_of_thread_count() {
        let noise = (0..3_000_000_u64).map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as u8);
        let noise: Vec<u8> = noise.collect();
        for data in [Vec::new(), b"few".to_vec(), b"again ".repeat(700_000), noise] {
            let compressed = [1, 3].map(|threads| {
                let mut compressed = Vec::new();
                pack(data.as_slice(), &mut compressed, threads).unwrap();
                compressed
            });
            assert!(compressed[0] == compressed[1]);
            let mut decompressed = Vec::new();
            GzDecoder::new(compressed[0].as_slice()).read_to_end(&mut decompressed).unwrap();
            assert!(decompressed == data);
        }
    }
}
