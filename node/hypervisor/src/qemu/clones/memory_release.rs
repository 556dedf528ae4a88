//! Returns the memory that a clone's guest frees to the host.
//!
//! The guest reports free pages to its balloon device. For each range, QEMU first punches a hole in
//! the file that backs the guest's memory, and then discards its private pages. A clone's backing
//! file is its sealed template, so the hole is refused and nothing is discarded. A seccomp filter
//! therefore makes `fallocate` on that one descriptor succeed without effect. Discarded pages
//! revert to the template's contents, which is harmless for pages that the guest has freed.
//!
//! The filter is installed before QEMU starts and identifies descriptors only by number. Inherited
//! descriptors are moved to high numbers ([`super::super::process::move_to_high_fd`]), so all
//! clones of a template open it under the same number. The first clone reveals that number.
//!
//! A VM never resumes if its filter matches any file but its template. On a disk, a faked hole
//! would lose a write of zeros.

use rustix::thread::CapabilitySet;
use std::fs;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::fs::MetadataExt as _;

/// Used in place of the descriptor number under which QEMU opens a template's memory file, while
/// that number is unknown. Matches no file descriptor.
pub const UNKNOWN: RawFd = -1;

/// Whether this node can inspect the open files of its QEMU processes. A root node runs QEMU as
/// other users, so it needs `CAP_SYS_PTRACE`.
pub fn is_possible() -> bool {
    let can_ptrace = |capabilities: CapabilitySet| capabilities.contains(CapabilitySet::SYS_PTRACE);
    !rustix::process::geteuid().is_root()
        || rustix::thread::capabilities(None)
            .is_ok_and(|capabilities| can_ptrace(capabilities.effective))
}

/// Returns the descriptors under which process `pid` has `file` open.
pub fn descriptors_of(file: &fs::Metadata, pid: u32) -> io::Result<Vec<RawFd>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        // The descriptor may have been closed since the directory was read.
        let Ok(open) = fs::metadata(entry.path()) else { continue };
        if (open.dev(), open.ino()) == (file.dev(), file.ino()) {
            numbers.extend(entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok()));
        }
    }
    Ok(numbers)
}

/// Installs a seccomp filter that makes `fallocate` on `descriptor` succeed without effect, for the
/// calling thread and its future children. Does not allocate or take locks.
pub fn stub_fallocate(descriptor: RawFd) -> io::Result<()> {
    const X86_64: u32 = 0xc000_003e;
    // Offsets in `struct seccomp_data`.
    const CALL: u32 = 0;
    const ARCHITECTURE: u32 = 4;
    const FIRST_ARGUMENT: u32 = 16;
    let instruction = |code: u32, k, jf| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0);
    let skip_unless_equal =
        |value, skip| instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, value, skip);
    let return_action = |action| instruction(libc::BPF_RET | libc::BPF_K, action, 0);
    let mut instructions = [
        load(ARCHITECTURE),
        skip_unless_equal(X86_64, 5),
        load(CALL),
        skip_unless_equal(libc::SYS_fallocate as u32, 3),
        load(FIRST_ARGUMENT),
        skip_unless_equal(descriptor.cast_unsigned(), 1),
        // `SECCOMP_RET_ERRNO` with an errno of 0 makes the system call succeed without running.
        return_action(libc::SECCOMP_RET_ERRNO),
        return_action(libc::SECCOMP_RET_ALLOW),
    ];
    let program =
        libc::sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true)?;
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel copies the program, which lives until the call returns.
    #[expect(unsafe_code, reason = "rustix has no API for seccomp filters")]
    let set = unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{FallocateFlags, fallocate};
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::FileExt as _;

    #[test]
    fn fallocate_is_stubbed_for_one_descriptor_only() {
        let files = [(); 2].map(|()| tempfile::tempfile().unwrap());
        // Use a separate thread, because the filter lasts until its thread exits.
        let first_bytes = std::thread::spawn(move || {
            stub_fallocate(files[0].as_raw_fd()).unwrap();
            files.map(|mut file| {
                file.write_all(&[7; 8192]).unwrap();
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(&file, hole, 0, 4096).unwrap();
                let mut byte = [1];
                file.read_exact_at(&mut byte, 0).unwrap();
                byte[0]
            })
        });
        assert_eq!(first_bytes.join().unwrap(), [7, 0]);
    }

    #[test]
    fn all_open_file_descriptors_of_a_file_are_found() {
        let file = tempfile::tempfile().unwrap();
        let duplicate = file.try_clone().unwrap();
        let mut found = descriptors_of(&file.metadata().unwrap(), std::process::id()).unwrap();
        let mut open = [file.as_raw_fd(), duplicate.as_raw_fd()];
        found.sort_unstable();
        open.sort_unstable();
        assert_eq!(found, open);
    }
}
