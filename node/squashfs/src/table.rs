//! A squashfs metadata table: blocks of 8 KiB, each compressed if that makes it smaller. Pure.

const BLOCK: usize = 8192;
/// Flag in a block's length that marks the block as uncompressed.
const RAW: u16 = 0x8000;

#[derive(Default)]
pub struct Table {
    packed: Vec<u8>,
    open: Vec<u8>,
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
    /// Returns the position of the next write. The casts are lossless, because the limit on an
    /// image's names keeps a table far below 4 GiB.
    pub fn place(&self) -> TablePosition {
        TablePosition { block: self.packed.len() as u32, offset: self.open.len() as u16 }
    }

    pub fn write(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(BLOCK - self.open.len()));
            self.open.extend_from_slice(now);
            bytes = later;
            if self.open.len() == BLOCK {
                self.close_block();
            }
        }
    }

    /// Returns the compressed table and the offset of each of its blocks.
    pub fn finish(mut self) -> (Vec<u8>, Vec<u64>) {
        if !self.open.is_empty() {
            self.close_block();
        }
        (self.packed, self.starts)
    }

    fn close_block(&mut self) {
        self.starts.push(self.packed.len() as u64);
        let packed = berth_lz4::compress(&self.open);
        let (length, bytes) = if packed.len() < self.open.len() {
            (packed.len() as u16, &packed)
        } else {
            (self.open.len() as u16 | RAW, &self.open)
        };
        self.packed.extend(length.to_le_bytes());
        self.packed.extend(bytes);
        self.open.clear();
    }
}
