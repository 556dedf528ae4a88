//! The LZ4 block functions of `lz4_flex`, compiled in a crate that is always optimised.
//!
//! The functions are all `#[inline]`, so they get the optimisation level of their caller. The node
//! is not optimised in development builds, where LZ4 would take most of the time of an image load.

use lz4_flex::block;
pub use lz4_flex::block::{
    CompressError, DecompressError, get_maximum_output_size, uncompressed_size,
};

#[inline(never)]
pub fn compress(input: &[u8]) -> Vec<u8> {
    block::compress(input)
}

#[inline(never)]
pub fn compress_prepend_size(input: &[u8]) -> Vec<u8> {
    block::compress_prepend_size(input)
}

#[inline(never)]
pub fn compress_into(input: &[u8], output: &mut [u8]) -> Result<usize, CompressError> {
    block::compress_into(input, output)
}

#[inline(never)]
pub fn decompress(input: &[u8], size: usize) -> Result<Vec<u8>, DecompressError> {
    block::decompress(input, size)
}

#[inline(never)]
pub fn decompress_into(input: &[u8], output: &mut [u8]) -> Result<usize, DecompressError> {
    block::decompress_into(input, output)
}
