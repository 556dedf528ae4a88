//! Unpacks the guest kernel once on the host instead of in every guest.
//!
//! A `vmlinuz` is a small loader around a compressed kernel. A TCG guest spends a quarter of a
//! second unpacking it and keeps both forms in private memory. The unpacked file is mapped by all
//! QEMU processes and started through its PVH entry point.
//!
//! Guarantees:
//! - A kernel that cannot be unpacked, or has no PVH entry point, is used as it is.
//! - The file appears atomically, under a name that changes with the kernel.
//!
//! The kernel is not validated further. The header layout is in Linux's
//! Documentation/arch/x86/boot.rst.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Upper bound on the size of an unpacked kernel.
const UNPACKED_MAX: usize = 512 << 20;
/// Uncompressed block size of the legacy LZ4 format. The last block may be smaller.
const LZ4_BLOCK: usize = 8 << 20;
const LZ4_LEGACY: [u8; 4] = [0x02, 0x21, 0x4c, 0x18];
const GZIP: [u8; 2] = [0x1f, 0x8b];
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Headers of the Xen ELF note for the PVH entry point: name size 4, value size 4 or 8, type 18.
const PVH_NOTES: [[u8; 16]; 2] =
    [*b"\x04\0\0\0\x04\0\0\0\x12\0\0\0Xen\0", *b"\x04\0\0\0\x08\0\0\0\x12\0\0\0Xen\0"];

/// Returns the path of the unpacked form of `vmlinuz`, creating it next to `vmlinuz` or else in
/// `state_directory`. Returns `None` if the kernel cannot be unpacked.
pub fn unpacked(vmlinuz: &Path, state_directory: &Path) -> io::Result<Option<PathBuf>> {
    let metadata = std::fs::metadata(vmlinuz)?;
    let name =
        format!("vmlinux-{}-{}.{:09}", metadata.len(), metadata.mtime(), metadata.mtime_nsec());
    let shared_path = vmlinuz.with_file_name(&name);
    let private_path = state_directory.join(&name);
    for candidate in [&shared_path, &private_path] {
        if candidate.is_file() {
            return Ok(Some(candidate.clone()));
        }
    }
    let Some(kernel) = unpack(&std::fs::read(vmlinuz)?) else { return Ok(None) };
    // Prefer to write the unpacked kernel next to `vmlinuz`, where all nodes on the host share it.
    // That directory may be read-only, so fall back to this node's state directory.
    let modified = metadata.modified()?;
    match write(&shared_path, &kernel, modified) {
        Ok(()) => Ok(Some(shared_path)),
        Err(_) => write(&private_path, &kernel, modified).map(|()| Some(private_path)),
    }
}

/// Writes the unpacked kernel atomically and sets its modification time to `modified`. VM templates
/// are looked up by the kernel's modification time, so that time must not depend on which node
/// unpacked the kernel last.
fn write(path: &Path, kernel: &[u8], modified: SystemTime) -> io::Result<()> {
    let temporary = path.with_extension(berth_node_base::randomness::word());
    let written = std::fs::write(&temporary, kernel)
        .and_then(|()| File::open(&temporary))
        .and_then(|file| file.set_modified(modified).and_then(|()| file.sync_all()))
        .and_then(|()| std::fs::rename(&temporary, path));
    if written.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    written
}

fn unpack(image: &[u8]) -> Option<Vec<u8>> {
    let kernel = decompress(payload(image)?)?;
    has_pvh_entry(&kernel)?.then_some(kernel)
}

/// Whether the notes of a 64-bit ELF file contain a PVH entry point. Returns `None` for an invalid
/// file.
fn has_pvh_entry(kernel: &[u8]) -> Option<bool> {
    const NOTE: usize = 4;
    if !kernel.starts_with(b"\x7fELF\x02\x01") {
        return None;
    }
    let (table, size) = (u64_at(kernel, 0x20)?, usize::from(u16_at(kernel, 0x36)?));
    for segment in 0..usize::from(u16_at(kernel, 0x38)?) {
        let header = kernel.get(table.checked_add(segment * size)?..)?;
        if u32_at(header, 0)? != NOTE {
            continue;
        }
        let (start, length) = (u64_at(header, 8)?, u64_at(header, 32)?);
        let notes = kernel.get(start..start.checked_add(length)?)?;
        if notes.windows(16).any(|note| PVH_NOTES.iter().any(|pvh| note == pvh)) {
            return Some(true);
        }
    }
    Some(false)
}

/// Returns the compressed kernel inside a `vmlinuz`. Requires boot protocol 2.08 or later.
fn payload(image: &[u8]) -> Option<&[u8]> {
    if image.get(0x202..0x206)? != b"HdrS" || u16_at(image, 0x206)? < 0x208 {
        return None;
    }
    let sectors = match *image.get(0x1f1)? {
        0 => 4,
        sectors => usize::from(sectors),
    };
    let start = (sectors + 1) * 512 + u32_at(image, 0x248)?;
    image.get(start..start.checked_add(u32_at(image, 0x24c)?)?)
}

fn decompress(payload: &[u8]) -> Option<Vec<u8>> {
    fn read_all(decoder: impl io::Read) -> Option<Vec<u8>> {
        let mut kernel = Vec::new();
        decoder.take(UNPACKED_MAX as u64).read_to_end(&mut kernel).ok().map(|_| kernel)
    }
    if payload.starts_with(&GZIP) {
        return read_all(flate2::read::GzDecoder::new(payload));
    }
    if payload.starts_with(&ZSTD) {
        let mut decoder = ruzstd::decoding::FrameDecoder::new();
        // Raise the decoder's limit on the zstd window size, because Linux kernels are compressed
        // with a window of 128 MiB.
        decoder.set_max_window_size(UNPACKED_MAX as u64);
        return read_all(
            ruzstd::decoding::StreamingDecoder::new_with_decoder(payload, decoder).ok()?,
        );
    }
    // Strip the LZ4 magic number, and the last four bytes, which hold the kernel's unpacked length.
    let mut blocks = payload.strip_prefix(&LZ4_LEGACY)?.split_last_chunk::<4>()?.0;
    let mut kernel = Vec::new();
    let mut block = vec![0; LZ4_BLOCK];
    while !blocks.is_empty() {
        let length = u32_at(blocks, 0)?;
        let packed = blocks.get(4..length.checked_add(4)?)?;
        let count = berth_lz4::decompress_into(packed, &mut block).ok()?;
        if kernel.len() + count > UNPACKED_MAX {
            return None;
        }
        kernel.extend_from_slice(&block[..count]);
        blocks = &blocks[4 + length..];
    }
    Some(kernel)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    let number = bytes.get(at..)?.first_chunk()?;
    Some(u16::from_le_bytes(*number))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<usize> {
    let number = bytes.get(at..)?.first_chunk()?;
    usize::try_from(u64::from_le_bytes(*number)).ok()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    let number = bytes.get(at..)?.first_chunk()?;
    usize::try_from(u32::from_le_bytes(*number)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a `vmlinuz` that contains `kernel`, LZ4-compressed as in Debian.
    fn image(kernel: &[u8]) -> Vec<u8> {
        let mut payload = LZ4_LEGACY.to_vec();
        for block in kernel.chunks(LZ4_BLOCK) {
            let packed = berth_lz4::compress(block);
            payload.extend_from_slice(&u32::try_from(packed.len()).unwrap().to_le_bytes());
            payload.extend_from_slice(&packed);
        }
        payload.extend_from_slice(&u32::try_from(kernel.len()).unwrap().to_le_bytes());
        let mut image = vec![0; 1024];
        image[0x1f1] = 1;
        image[0x202..0x206].copy_from_slice(b"HdrS");
        image[0x206..0x208].copy_from_slice(&0x20f_u16.to_le_bytes());
        let length = u32::try_from(payload.len()).unwrap();
        image[0x24c..0x250].copy_from_slice(&length.to_le_bytes());
        image.extend_from_slice(&payload);
        image
    }

    /// Builds an ELF file with one segment, which contains `note`.
    fn kernel(note: &[u8]) -> Vec<u8> {
        let mut kernel = vec![0; 64 + 56];
        kernel[..6].copy_from_slice(b"\x7fELF\x02\x01");
        kernel[0x20] = 64;
        kernel[0x36] = 56;
        kernel[0x38] = 1;
        kernel.resize(LZ4_BLOCK + 1000, 7);
        kernel[64] = 4;
        let start = (kernel.len() as u64).to_le_bytes();
        kernel[64 + 8..64 + 16].copy_from_slice(&start);
        kernel[64 + 32] = u8::try_from(note.len()).unwrap();
        kernel.extend_from_slice(note);
        kernel
    }

    #[test]
    fn kernel_is_unpacked_once_and_reused() {
        let (assets, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let vmlinuz = assets.path().join("vmlinuz");
        std::fs::write(&vmlinuz, image(&kernel(&PVH_NOTES[1]))).unwrap();
        let made = unpacked(&vmlinuz, state.path()).unwrap().unwrap();
        assert_eq!(made.parent(), Some(assets.path()));
        assert!(std::fs::read(&made).unwrap() == kernel(&PVH_NOTES[1]));
        assert_eq!(unpacked(&vmlinuz, state.path()).unwrap(), Some(made));
    }

    #[test]
    fn unpacked_kernel_keeps_modification_time_of_vmlinuz() {
        let assets = tempfile::tempdir().unwrap();
        let vmlinuz = assets.path().join("vmlinuz");
        std::fs::write(&vmlinuz, image(&kernel(&PVH_NOTES[1]))).unwrap();
        let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
        File::open(&vmlinuz).unwrap().set_modified(time).unwrap();
        let made = unpacked(&vmlinuz, assets.path()).unwrap().unwrap();
        assert_eq!(made.metadata().unwrap().modified().unwrap(), time);
    }

    #[test]
    fn invalid_truncated_or_non_pvh_kernel_is_not_unpacked() {
        assert!(unpack(&image(&kernel(b"\x04\0\0\0\x04\0\0\0\x07\0\0\0Xen\0"))).is_none());
        assert!(unpack(b"not a kernel").is_none());
        let whole = image(&kernel(&PVH_NOTES[1]));
        for length in [0x1f1, 0x206, 0x24c, 1024, 1030, whole.len() - 1] {
            assert!(unpack(&whole[..length]).is_none(), "{length} bytes");
        }
    }

    #[test]
    fn zstd_compressed_kernel_is_decompressed() {
        let level = ruzstd::encoding::CompressionLevel::Fastest;
        let mut payload = ruzstd::encoding::compress_to_vec(&b"kernel"[..], level);
        payload.extend(6_u32.to_le_bytes());
        assert_eq!(decompress(&payload).unwrap(), b"kernel");
    }
}
