//! A squashfs metadata table: blocks of 8 KiB, each compressed if that makes it smaller. Pure.

const BLOCK: usize = 8192;
/// Flag in a block's length that marks the block as uncompressed.
const UNCOMPRESSED: u16 = 0x8000;

#[derive(Default)]
pub struct Table {
    compressed: Vec<u8>,
    current_block: Vec<u8>,
    starts: Vec<u64>,
}

/// A position in a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TablePosition {
    /// Offset of the block in the compressed table.
    pub block: u32,
    /// Offset within the uncompressed block.
    pub offset: u16,
}

impl TablePosition {
    pub fn reference(self) -> u64 {
        u64::from(self.block) << 16 | u64::from(self.offset)
    }
}

impl Table {
    /// Returns the position in the table at which the next write starts. The casts are lossless,
    /// because the limit on the number of paths in an image keeps a table far below 4 GiB.
    pub fn place(&self) -> TablePosition {
        TablePosition {
            block: self.compressed.len() as u32,
            offset: self.current_block.len() as u16,
        }
    }

    pub fn write(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(BLOCK - self.current_block.len()));
            self.current_block.extend_from_slice(now);
            bytes = later;
            if self.current_block.len() == BLOCK {
                self.close_block();
            }
        }
    }

    /// Returns the compressed table and the offset of each of its blocks.
    pub fn finish(mut self) -> (Vec<u8>, Vec<u64>) {
        if !self.current_block.is_empty() {
            self.close_block();
        }
        (self.compressed, self.starts)
    }

    fn close_block(&mut self) {
        self.starts.push(self.compressed.len() as u64);
        let compressed = berth_lz4::compress(&self.current_block);
        let (length, bytes) = if compressed.len() < self.current_block.len() {
            (compressed.len() as u16, &compressed)
        } else {
            (self.current_block.len() as u16 | UNCOMPRESSED, &self.current_block)
        };
        self.compressed.extend(length.to_le_bytes());
        self.compressed.extend(bytes);
        self.current_block.clear();
    }
}
