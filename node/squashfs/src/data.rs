//! The file data area of a squashfs. Layers write to it concurrently, and each file is contiguous.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};

/// Data block size: the unit in which a file is compressed.
pub const BLOCK: usize = 128 << 10;
/// Flag in a block's length that marks the block as uncompressed.
const UNCOMPRESSED: u32 = 1 << 24;
/// Amount of compressed data that is buffered before a write.
const WRITE_SIZE: usize = 1 << 20;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

pub struct DataArea {
    file: File,
    /// Offset at which the next file is written.
    end: AtomicU64,
}

/// The location of one file's data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    pub start: u64,
    /// Compressed length of each block. Zero marks a sparse block, which is not stored.
    pub blocks: Vec<u32>,
    /// Number of the file's bytes in sparse blocks.
    pub holes: u64,
}

impl Extent {
    /// Returns the number of bytes stored on disk.
    pub fn length(&self) -> u64 {
        self.blocks.iter().map(|block| u64::from(block & !UNCOMPRESSED)).sum()
    }
}

/// Distinguishes a failure to read the source from a failure to write the disk.
#[derive(Debug)]
pub enum StoreError {
    Read(io::Error),
    Write(io::Error),
}

impl DataArea {
    pub fn new(file: File) -> DataArea {
        DataArea { file, end: AtomicU64::new(super::DATA_START) }
    }

    /// Compresses and stores a file of `size` bytes.
    pub fn store(&self, data: &mut impl Read, size: u64) -> Result<Extent, StoreError> {
        let mut extent = Extent::default();
        let mut left = size;
        let block_size = usize::try_from(size).unwrap_or(BLOCK).min(BLOCK);
        let mut block = vec![0; block_size];
        let bound = berth_lz4::get_maximum_output_size(block_size);
        let mut compressed: Vec<u8> = Vec::new();
        // A file that needs more than one write reserves a contiguous range of the disk. This holds
        // the next write offset and the end of that range.
        let mut reserved: Option<(u64, u64)> = None;
        while left > 0 {
            let block = &mut block[..block_size.min(usize::try_from(left).unwrap_or(BLOCK))];
            data.read_exact(block).map_err(StoreError::Read)?;
            left -= block.len() as u64;
            if *block == ZEROS[..block.len()] {
                extent.blocks.push(0);
                extent.holes += block.len() as u64;
                continue;
            }
            let before = compressed.len();
            compressed.resize(before + bound, 0);
            match berth_lz4::compress_into(block, &mut compressed[before..]) {
                Ok(count) if count < block.len() => {
                    compressed.truncate(before + count);
                    extent.blocks.push(count as u32);
                }
                Ok(_) | Err(_) => {
                    compressed.truncate(before);
                    compressed.extend_from_slice(block);
                    extent.blocks.push(block.len() as u32 | UNCOMPRESSED);
                }
            }
            if compressed.len() >= WRITE_SIZE && left > 0 {
                let (start, end) = reserved.unwrap_or_else(|| {
                    // Reserve disk space for the worst case, in which the rest of the file is
                    // incompressible.
                    let length = compressed.len() as u64 + left;
                    let start = self.end.fetch_add(length, Ordering::Relaxed);
                    extent.start = start;
                    (start, start + length)
                });
                self.write(&compressed, start).map_err(StoreError::Write)?;
                reserved = Some((start + compressed.len() as u64, end));
                compressed.clear();
            }
        }
        let length = compressed.len() as u64;
        let start = match reserved {
            None => {
                extent.start = self.end.fetch_add(length, Ordering::Relaxed);
                extent.start
            }
            Some((start, end)) => {
                // Release the unused tail of this file's reserved disk range. If another file was
                // allocated after the range, the tail stays a hole in the disk file.
                let (from, to) = (end, start + length);
                let _ = self.end.compare_exchange(from, to, Ordering::Relaxed, Ordering::Relaxed);
                start
            }
        };
        self.write(&compressed, start).map_err(StoreError::Write)?;
        Ok(extent)
    }

    /// Returns the offset after all data.
    pub fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    pub fn write(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, at)?;
        if bytes.len() >= WRITE_SIZE {
            start_writing(&self.file, at, bytes.len() as u64);
        }
        Ok(())
    }

    /// Erases all stored data outside the `live` extents, which are `(start, length)` pairs in any
    /// order.
    pub fn erase_gaps(&self, live: &[(u64, u64)]) -> io::Result<()> {
        let mut live = live.to_vec();
        live.sort_unstable();
        let mut at = super::DATA_START;
        for (start, length) in live.into_iter().chain([(self.end(), 0)]) {
            if start > at {
                self.erase(at, start - at)?;
            }
            at = at.max(start + length);
        }
        Ok(())
    }

    fn erase(&self, at: u64, length: u64) -> io::Result<()> {
        use rustix::fs::FallocateFlags;
        use rustix::io::Errno;
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(&self.file, flags, at, length) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                let (mut at, end) = (at, at + length);
                while at < end {
                    let count = usize::try_from(end - at).unwrap_or(BLOCK).min(BLOCK);
                    self.file.write_all_at(&ZEROS[..count], at)?;
                    at += count as u64;
                }
                Ok(())
            }
            erased => Ok(erased?),
        }
    }

    /// Sets the file's length and syncs it.
    pub fn seal(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)?;
        self.file.sync_all()
    }
}

/// Starts writeback of a file range, so that the final sync has little left to do.
pub fn start_writing(file: &File, at: u64, length: u64) {
    let (Ok(at), Ok(length)) = (i64::try_from(at), i64::try_from(length)) else {
        return;
    };
    let (file, flags) = (file.as_raw_fd(), libc::SYNC_FILE_RANGE_WRITE);
    // SAFETY: the call takes only integers, and the descriptor stays open while `file` is borrowed.
    // The result is ignored, because durability comes from the later sync.
    #[expect(unsafe_code, reason = "sync_file_range has no safe wrapper")]
    unsafe {
        libc::sync_file_range(file, at, length, flags)
    };
}
