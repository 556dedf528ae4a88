//! Writes cached data back to NFS servers after the container's exit, and then unmounts them.
//!
//! ```text
//!  Syncing ─ done ─► Unmounting ─ done, or timeout ─► finished
//!     └─ timeout ─────────────────────────────────────► finished, with an error
//! ```
//!
//! Closing a file flushes it, but pages that were written through a mapping outlive the process. A
//! server may never answer, so each step runs in a child process, with a timeout.

use super::SECOND;
use crate::container::NfsMount;
use crate::error::{AgentError, ErrorContext as _, os_error_text};
use crate::{clock, power, syscalls};
use berth_model::guest::{ExitCause, FLUSH_SECONDS};
use rustix::fd::{AsRawFd as _, RawFd};
use std::io;

/// Timeout for unmounting NFS volumes. It is short, because unmounting only makes the server
/// release this client's state sooner.
const UNMOUNT_TIMEOUT: u64 = 2 * SECOND;

#[derive(Default)]
pub(super) struct Flush {
    /// The NFS mounts to flush. Empty once the unmount has started.
    mounts: Vec<NfsMount>,
    /// The PID of the child process that runs the current step (sync or unmount), and the step's
    /// deadline as guest uptime.
    child: Option<(u32, u64)>,
    /// The reason why writes to an NFS volume may have been lost.
    pub error: Option<String>,
}

impl Flush {
    pub fn begin(mounts: Vec<NfsMount>) -> Flush {
        let mut flush = Flush { mounts, ..Flush::default() };
        if flush.mounts.is_empty() {
            return flush;
        }
        let synced = spawn(&flush.descriptors(), || {
            // Sync local disks first, because the NFS sync below may hang on an unresponsive
            // server. Errors are ignored here: the agent syncs local disks again later and reports
            // them then.
            let _ = power::sync_disks();
            // `sync` also flushes submounts of the NFS volumes, but reports no errors. The `syncfs`
            // calls below report them.
            rustix::fs::sync();
            let failed = flush.mounts.iter().filter_map(|it| rustix::fs::syncfs(&it.file).err());
            failed.map(rustix::io::Errno::raw_os_error).max().unwrap_or(0)
        });
        match synced {
            Ok(pid) => flush.child = Some((pid, clock::uptime_ns() + FLUSH_SECONDS * SECOND)),
            Err(error) => flush.fail(&error.text()),
        }
        flush
    }

    pub fn is_finished(&self) -> bool {
        self.child.is_none()
    }

    pub fn deadline(&self) -> Option<u64> {
        self.child.map(|(_, deadline)| deadline)
    }

    pub fn child_ended(&mut self, pid: i32, cause: ExitCause) {
        if self.child.take_if(|(own, _)| i64::from(*own) == i64::from(pid)).is_none()
            || self.mounts.is_empty()
        {
            return;
        }
        match cause {
            ExitCause::Code(0) => {}
            ExitCause::Code(errno) => {
                self.fail(&os_error_text(&io::Error::from_raw_os_error(errno.into())));
            }
            ExitCause::Signal(signal) => self.fail(&format!("interrupted by signal {signal}")),
        }
        super::log_failure(self.unmount());
    }

    /// Returns whether the sync or unmount step has just timed out. After a timeout the NFS mounts
    /// stay open, because closing them would block.
    pub fn expire(&mut self) -> bool {
        let expired = self.child.take_if(|(_, deadline)| clock::uptime_ns() >= *deadline).is_some();
        if expired && !self.mounts.is_empty() {
            self.fail(&format!("the NFS server did not accept them within {FLUSH_SECONDS} s"));
        }
        expired
    }

    fn fail(&mut self, reason: &str) {
        let names: Vec<&str> = self.mounts.iter().map(|mount| mount.volume.as_str()).collect();
        self.error =
            Some(format!("cannot flush writes to volume {}: {reason}", names.join(" or ")));
    }

    /// Unmounts the NFS mounts in a child process. Closing the last descriptor of a mount unmounts
    /// it, so the child closes its copies after the agent has closed the originals.
    fn unmount(&mut self) -> Result<(), AgentError> {
        let (released, release) = rustix::pipe::pipe().during(|| "create a pipe")?;
        let keep_open = [self.descriptors(), vec![released.as_raw_fd()]].concat();
        let pid = spawn(&keep_open, || rustix::io::read(&released, &mut [0]).is_err().into())?;
        self.mounts.clear();
        drop(release);
        self.child = Some((pid, clock::uptime_ns() + UNMOUNT_TIMEOUT));
        Ok(())
    }

    fn descriptors(&self) -> Vec<RawFd> {
        self.mounts.iter().map(|mount| mount.file.as_raw_fd()).collect()
    }
}

/// Runs `work` in a child that closes all descriptors except `keep_open`. The result of `work` is
/// the child's exit code.
pub(super) fn spawn(keep_open: &[RawFd], work: impl FnOnce() -> i32) -> Result<u32, AgentError> {
    let pid = syscalls::fork().during(|| "fork to flush writes")?;
    if pid == 0 {
        syscalls::exit_now(syscalls::close_all_but(keep_open).map_or(libc::EBADF, |()| work()));
    }
    Ok(pid)
}
