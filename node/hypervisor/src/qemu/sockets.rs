//! Unix sockets in a run directory, whose path may be too long for a socket address.
//!
//! The node binds and listens, then passes the sockets to QEMU. A connection can be made at once
//! and waits in the backlog, so nothing polls for a socket to appear. Paths go through a directory
//! descriptor, because a socket address holds 107 bytes and a container id alone takes 64.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use tokio::net::UnixStream;

pub const AGENT: &str = "agent.sock";
pub const MONITOR: &str = "monitor.sock";
pub const DEBUG_MONITOR: &str = "debug-monitor.sock";
/// Socket of the NBD server that exports disks.
pub const EXPORT: &str = "shown.sock";

/// Binds and listens on `name` in `directory`, replacing any existing socket.
pub fn listen(directory: &Path, name: &str) -> io::Result<OwnedFd> {
    match std::fs::remove_file(directory.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let (_handle, short) = short_path(directory, name)?;
    Ok(UnixListener::bind(short)?.into())
}

pub async fn connect(directory: &Path, name: &str) -> io::Result<UnixStream> {
    let (_handle, short) = short_path(directory, name)?;
    UnixStream::connect(short).await
}

/// Connects directly to the guest agent of a VM that no running node process manages, as during a
/// host shutdown.
pub async fn connect_to_agent(run_directory: &Path) -> io::Result<UnixStream> {
    connect(run_directory, AGENT).await
}

/// Returns a short path for `directory/name`, valid while the returned descriptor is open.
fn short_path(directory: &Path, name: &str) -> io::Result<(OwnedFd, PathBuf)> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let handle = rustix::fs::open(directory, flags, Mode::empty())?;
    let short = PathBuf::from(format!("/proc/self/fd/{}/{name}", handle.as_raw_fd()));
    Ok((handle, short))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_under_long_path_is_reachable() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("x".repeat(200));
        std::fs::create_dir(&directory).unwrap();
        let listener = listen(&directory, AGENT).unwrap();
        connect(&directory, AGENT).await.unwrap();
        drop(listener);
        assert!(connect(&directory, AGENT).await.is_err());
        listen(&directory, AGENT).unwrap();
    }
}
