//! Socket buffers that use memory only while they hold data.
//!
//! smoltcp cannot resize a buffer. Each buffer therefore has the address space for a full window.
//! The kernel allocates its pages when they are written, and takes them back when it is empty.
#![expect(unsafe_code, reason = "no safe interface discards the pages of a buffer in use")]

use crate::gateway::budget::{Account, Pressure};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};
use smoltcp::socket::tcp::SocketBuffer;
use std::alloc::{Layout, handle_alloc_error};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{ptr, slice};
use tokio::time::Instant;

/// The size of a buffer, and so the maximum TCP window.
pub const SIZE: usize = 256 << 10;
/// The data that a buffer takes while its VM's buffer memory is exhausted.
pub const EXHAUSTED_SIZE: usize = 4 << 10;
/// An empty buffer keeps its pages for this long after the first write, to save page faults.
pub const RETENTION: Duration = Duration::from_secs(1);
/// Buffers are mapped in groups, because Linux limits a process to 65,530 mappings.
const MAPPING_SIZE: usize = 64 * SIZE;

/// The addresses of the unused buffers. Their mappings are never removed.
static FREE: Mutex<Vec<usize>> = Mutex::new(Vec::new());

pub struct Buffer {
    address: usize,
    account: Arc<Account>,
    /// The bytes that were written since the pages were last discarded, and the time of the first.
    written: Option<(usize, Instant)>,
}

impl Buffer {
    pub fn new(account: &Arc<Account>) -> Buffer {
        let mut free = free();
        let address = free.pop().unwrap_or_else(|| {
            let first = map();
            free.extend((first + SIZE..first + MAPPING_SIZE).step_by(SIZE));
            first
        });
        Buffer { address, account: Arc::clone(account), written: None }
    }

    /// Returns the buffer for a socket.
    ///
    /// # Safety
    ///
    /// Call this only once, and do not use the result after dropping `self`.
    pub unsafe fn storage(&self) -> SocketBuffer<'static> {
        let start = ptr::with_exposed_provenance_mut(self.address);
        // SAFETY: the range stays mapped and initialised, and only this buffer has its address.
        SocketBuffer::new(unsafe { slice::from_raw_parts_mut(start, SIZE) })
    }

    /// Whether the buffer may hold no more than [`EXHAUSTED_SIZE`].
    pub fn is_exhausted(&self) -> bool {
        self.account.pressure() == Pressure::Exhausted
    }

    pub fn record_written(&mut self, length: usize) {
        if length > 0 {
            let old = self.resident();
            let (written, _) = self.written.get_or_insert_with(|| (0, Instant::now()));
            *written = SIZE.min(*written + length);
            self.account.resize_buffer(old, self.resident());
        }
    }

    /// Discards the pages of a buffer that holds no data, or returns the delay until that is due.
    pub fn shrink(&mut self) -> Option<Duration> {
        let (_, since) = self.written?;
        let delay = RETENTION.saturating_sub(since.elapsed());
        if !delay.is_zero() && self.account.pressure() == Pressure::Low {
            return Some(delay);
        }
        self.discard();
        None
    }

    /// An estimate of the buffer's memory. The first write may start in the middle of a page.
    fn resident(&self) -> usize {
        let page = rustix::param::page_size();
        self.written.map_or(0, |(written, _)| SIZE.min(written.next_multiple_of(page) + page))
    }

    fn discard(&mut self) {
        if self.written.is_some() {
            let start = ptr::with_exposed_provenance_mut(self.address);
            // SAFETY: the range belongs to this buffer and stays mapped. It then reads as zeros, and
            // the socket reads no byte of an empty buffer before it has written that byte again.
            let _kept = unsafe { madvise(start, SIZE, Advice::LinuxDontNeed) };
            self.account.resize_buffer(self.resident(), 0);
            self.written = None;
        }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.discard();
        free().push(self.address);
    }
}

/// Reserves address space for a group of buffers. Like any allocation, it aborts on failure.
fn map() -> usize {
    let (access, flags) =
        (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE | MapFlags::NORESERVE);
    // SAFETY: the kernel chooses an unused range.
    let mapped = unsafe { mmap_anonymous(ptr::null_mut(), MAPPING_SIZE, access, flags) };
    let start = mapped.unwrap_or_else(|_| handle_alloc_error(Layout::new::<[u8; MAPPING_SIZE]>()));
    // SAFETY: this advice changes no content. It fails only on a kernel without huge pages.
    let _unsupported = unsafe { madvise(start, MAPPING_SIZE, Advice::LinuxNoHugepage) };
    start.expose_provenance()
}

fn free() -> MutexGuard<'static, Vec<usize>> {
    FREE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::budget::{Budget, BudgetOwner, Limits};

    fn resident_bytes(buffer: &Buffer) -> usize {
        let mut pages = [0_u8; SIZE / 4096];
        let start = ptr::with_exposed_provenance_mut(buffer.address);
        // SAFETY: the kernel writes one byte for each page, and no page is smaller than 4 KiB.
        assert_eq!(unsafe { libc::mincore(start, SIZE, pages.as_mut_ptr()) }, 0);
        pages.iter().filter(|page| **page & 1 == 1).count() * rustix::param::page_size()
    }

    #[actix_rt::test]
    async fn buffer_has_pages_only_for_recent_data() {
        tokio::time::pause();
        let account = Budget::new(Limits::default()).account(BudgetOwner::NicSocket("a".into()));
        let mut buffer = Buffer::new(&account);
        // SAFETY: `storage` is dropped first.
        let mut storage = unsafe { buffer.storage() };
        for length in [1, 100_000, SIZE] {
            assert_eq!((resident_bytes(&buffer), account.buffer_bytes()), (0, 0));
            buffer.record_written(storage.enqueue_slice(&vec![7; length]));
            storage.clear();
            assert_eq!(buffer.shrink(), Some(RETENTION));
            assert!((length..=account.buffer_bytes()).contains(&resident_bytes(&buffer)));
            tokio::time::advance(RETENTION).await;
            assert_eq!(buffer.shrink(), None);
        }
    }
}
