//! Waits for a file descriptor to become ready.

use std::io;
use std::os::fd::OwnedFd;
use tokio::io::unix::AsyncFd;

/// Registers a file descriptor with the current runtime.
pub fn register(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` is open, stays the same descriptor, and is closed only when it is
    // dropped, which happens after the registration ends because the `AsyncFd` owns it.
    #[expect(unsafe_code, reason = "registration is unsafe for owners that may close early")]
    let registered = unsafe { AsyncFd::register(descriptor) };
    Ok(registered?)
}
