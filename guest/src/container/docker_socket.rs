//! Creates and mounts the container's Docker socket. `operation::accept` serves its connections.

use super::secrets::DetachedFile;
use crate::error::{AgentError, ErrorContext as _};
use berth_model::docker_socket::SocketMount;
use berth_model::guest::GuestSpec;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;

const DIRECTORY: &str = "/docker";
const SOCKET: &str = "/docker/socket";

/// Returns `None` if the container does not mount the socket.
pub fn listen(spec: &GuestSpec) -> Result<Option<UnixListener>, AgentError> {
    let create = |_| -> std::io::Result<UnixListener> {
        fs::create_dir_all(DIRECTORY)?;
        mount("tmpfs", DIRECTORY, "tmpfs", MountFlags::empty(), c"mode=700")?;
        let listener = UnixListener::bind(SOCKET)?;
        listener.set_nonblocking(true)?;
        // Scrapers usually do not run as root.
        fs::set_permissions(SOCKET, fs::Permissions::from_mode(0o666))?;
        Ok(listener)
    };
    SocketMount::among(&spec.volumes)
        .next()
        .map(create)
        .transpose()
        .during(|| "create the Docker socket")
}

/// Clones a detached mount for each path, and removes the tmpfs from the caller's mount namespace.
pub fn take(spec: &GuestSpec) -> Result<Vec<DetachedFile>, AgentError> {
    let mounts = SocketMount::among(&spec.volumes).map(|it| DetachedFile::open(SOCKET, it.path));
    let mounts: Vec<_> = mounts.collect::<Result<_, _>>()?;
    if !mounts.is_empty() {
        unmount(DIRECTORY, UnmountFlags::DETACH).during(|| format!("unmount {DIRECTORY}"))?;
    }
    Ok(mounts)
}
