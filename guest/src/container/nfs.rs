//! NFS volumes. The container's process mounts them during its setup, so an unreachable server
//! blocks only that process and not the agent.

use super::mounts::c_string;
use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use crate::{clock, network};
use berth_model::ids::ContainerId;
use berth_model::shared_volume::{DIRECTORY, StorageLink};
use berth_model::volume::{NfsExport, Volume};
use rustix::fs::{FlockOperation, Gid, Uid, flock};
use rustix::mount::MountFlags;
use rustix::thread::{Timespec, nanosleep, set_thread_res_gid, set_thread_res_uid};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::chown;
use std::path::Path;
use std::time::Duration;

/// Timeout for the connection attempt that checks the NFS server before a mount. The mount call
/// itself would wait forever.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Module parameter that, together with the host name, identifies this client to NFS servers. Host
/// names are chosen by the user and may collide. A server treats two clients with the same identity
/// as one restarted client, and drops the first client's locks.
const UNIQUE_ID_PARAMETER: &str = "/sys/module/nfs/parameters/nfs4_unique_id";

const FILE_SERVER_PROBE: Duration = Duration::from_secs(1);
const FILE_SERVER_TIMEOUT_NS: u64 = 120_000_000_000;
/// Mount options for shared volumes. A client reconnects within the grace period of a restarted
/// server, sees new files immediately, and sees changed attributes within a second.
const SHARED_OPTIONS: &str = "timeo=50,retrans=2,actimeo=1,lookupcache=positive";

/// Mounts the export at `home`.
pub fn mount(export: &NfsExport, home: &Path, container: &ContainerId) -> Result<(), AgentError> {
    let server = export.server;
    berth_wire::nfs::ping(server, CONNECT_TIMEOUT)
        .during(|| format!("NFS server {server} does not respond"))?;
    mount_with(export, home, container, options(export))
}

/// Mounts the export of a shared volume's file server at `home`. The server may still be starting.
pub fn mount_shared(
    volume: &Volume,
    link: StorageLink,
    export: &NfsExport,
    home: &Path,
    container: &ContainerId,
) -> Result<(), AgentError> {
    let name = &volume.name;
    network::storage::in_namespace(volume.id, link, || {
        let deadline = clock::uptime_ns() + FILE_SERVER_TIMEOUT_NS;
        while let Err(error) = berth_wire::nfs::ping(export.server, FILE_SERVER_PROBE) {
            if clock::uptime_ns() > deadline {
                let text = format!("the file server of volume {name} does not respond: {error}");
                return Err(AgentError::new(text));
            }
            // The attempt to connect to the server may fail immediately, so sleep to avoid a busy
            // loop.
            let _interrupted = nanosleep(&Timespec { tv_sec: 0, tv_nsec: 100_000_000 });
        }
        mount_with(export, home, container, format!("{},{SHARED_OPTIONS}", options(export)))?;
        // The volume's directory is a submount of the server's NFS root. Read it now, because the
        // client creates the submount on first access.
        fs::read_dir(home.join(DIRECTORY)).map(drop).during(|| format!("open volume {name}"))
    })
}

fn mount_with(
    export: &NfsExport,
    home: &Path,
    container: &ContainerId,
    options: String,
) -> Result<(), AgentError> {
    let server = export.server;
    if let Err(error) = fs::write(UNIQUE_ID_PARAMETER, container.short()) {
        log_to_console(&format!("write {UNIQUE_ID_PARAMETER}: {error}"));
    }
    fs::create_dir_all(home).during(|| format!("create {}", home.display()))?;
    let source = format!("{server}:{}", export.path);
    let options = c_string(options)?;
    rustix::mount::mount(&source, home, "nfs4", MountFlags::NOATIME, options.as_c_str())
        .during(|| format!("mount {source} (NFS)"))
}

fn options(export: &NfsExport) -> String {
    // `noresvport`, because the host's NAT does not preserve privileged source ports.
    format!("addr={},vers=4.{},noresvport,hard", export.server, export.minor)
}

/// Creates `directory` in the export that is mounted at `home`, unless it exists.
pub fn make(export: &NfsExport, home: &Path, directory: &str) -> Result<(), AgentError> {
    let mut path = home.to_path_buf();
    for part in directory.split('/') {
        path.push(part);
        if path.is_dir() {
            continue;
        }
        let result = as_owner_or_root(export, || {
            fs::create_dir(&path)?;
            // Ignore a failed chown: an NFS server that squashes all users to one UID keeps that
            // UID as the directory's owner.
            let _best_effort = chown(&path, Some(export.uid), Some(export.gid));
            Ok(())
        });
        match result {
            // Another container created the directory first.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            outcome => outcome.during(|| format!("create {directory} on {}", export.server))?,
        }
    }
    Ok(())
}

/// Locks an NFS volume's directory, so that no other container populates it from an image at the
/// same time. The lock is held until the returned file is closed.
pub fn lock(export: &NfsExport, directory: &Path) -> Result<File, AgentError> {
    let locking = || format!("lock {} on {}", name(directory), export.server);
    let file = open_lock_file(export, directory).during(locking)?;
    flock(&file, FlockOperation::LockExclusive).during(locking)?;
    Ok(file)
}

/// Opens a file on the NFS mount that contains `directory`. This is the directory itself or, if
/// only the container's user may read the directory, its lock file.
pub fn open(export: &NfsExport, directory: &Path) -> Result<File, AgentError> {
    let opened = File::open(directory).or_else(|_| open_lock_file(export, directory));
    opened.during(|| format!("open {} on {}", name(directory), export.server))
}

fn open_lock_file(export: &NfsExport, directory: &Path) -> io::Result<File> {
    // The lock file is next to the directory, not inside it, because some programs require an empty
    // directory.
    let path = directory.with_file_name(format!(".{}.lock", name(directory)));
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    as_owner_or_root(export, || options.open(&path))
}

fn name(directory: &Path) -> std::ffi::os_str::Display<'_> {
    directory.file_name().unwrap_or_default().display()
}

/// Runs `make` as the export's configured owner, and retries as root if permission is denied. A
/// server may accept only one of the two users.
fn as_owner_or_root<T>(export: &NfsExport, make: impl Fn() -> io::Result<T>) -> io::Result<T> {
    act_as(Uid::from_raw(export.uid), Gid::from_raw(export.gid))?;
    let result = make();
    act_as(Uid::ROOT, Gid::ROOT)?;
    match result {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => make(),
        result => result,
    }
}

/// Sets the thread's effective user and group IDs. The real IDs stay root, so that the thread can
/// switch back to root.
fn act_as(user: Uid, group: Gid) -> io::Result<()> {
    set_thread_res_gid(Gid::ROOT, group, Gid::ROOT)?;
    set_thread_res_uid(Uid::ROOT, user, Uid::ROOT)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn mount_options_include_address_and_version() {
        let server = Ipv4Addr::new(10, 0, 0, 5);
        let export = NfsExport { server, path: "/srv".to_owned(), uid: 0, gid: 0, minor: 2 };
        assert_eq!(options(&export), "addr=10.0.0.5,vers=4.2,noresvport,hard");
    }
}
